//! The conformance test of the `Backend` trait: the same checks run against the built-in machine and QEMU.

use heddle_node::backend::{Emulators, Recording, Rerun, SpanRequest, TaskContext};
use heddle_node::control::Control;
use heddle_node::control::console::{Console, Watermarks};
use heddle_node::control::gdb_server::DebugOptions;
use heddle_proto::run::GuestPlan;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{RecordingId, Verdict};
use heddle_tests::{Processes, multiboot, run};
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;

/// A PC guest that prints 20 dots, with a delay loop before each, and then resets the machine.
const DOTS: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $20,%ebx\n\
                    1: mov $1000000,%ecx\n2: dec %ecx\njnz 2b\nmov $0x3f8,%dx\nmov $0x2e,%al\nout %al,%dx\n\
                    dec %ebx\njnz 1b\nmov $0xfe,%al\nout %al,$0x64\n3: hlt\njmp 3b\n";

#[tokio::test(flavor = "multi_thread")]
async fn builtin_backend_conforms() {
    let dir = tempfile::tempdir().unwrap();
    check_backend(dir.path(), "record builtin --snapshot-every 0 -o json").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_backend_conforms() {
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), DOTS);
    let record = "record qemu -o json -- qemu-system-x86_64 -M pc -m 16 -no-reboot -display none -nic none \
                  -serial stdio -kernel k.elf -icount shift=5";
    check_backend(dir.path(), record).await;
}

/// Records a guest with the command line `record`, and calls every method of the recording's backend.
async fn check_backend(dir: &Path, record: &str) {
    let processes = Processes::start(1, 3000).await;
    let summary =
        run(processes.command().current_dir(dir).args(record.split_whitespace()), b"").expect(0).json();
    let id: RecordingId = serde_json::from_value(summary["id"].clone()).unwrap();
    let client = &processes.client;
    let emulators = Emulators::Local { qemu_programs: vec![] };
    let context = TaskContext::new(
        client.store.clone(),
        client.coordinator.clone(),
        client.file.coordinator.clone(),
        emulators,
    );
    let recording = Recording::open(&context, id).await.unwrap();
    let backend = recording.backend();
    let end = recording.row.committed_icount;

    let replayed = recording
        .replay(None, Control { collect_console_icounts: true, ..Control::default() })
        .await
        .unwrap();
    assert_eq!(matching(&replayed.result).instructions, end);
    let icounts = backend.console_icounts(&recording, &replayed).await.unwrap();
    assert!(!icounts.is_empty() && icounts.is_sorted());
    assert_eq!(icounts.len(), replayed.console.len());

    let early = backend.icount_at_time(&recording, Duration::from_millis(1)).await.unwrap();
    assert!(early.is_some_and(|icount| icount < end), "{early:?}");
    assert_eq!(backend.icount_at_time(&recording, Duration::from_secs(86_400)).await.unwrap(), None);

    let comparison =
        backend.compare(&recording, SpanRequest::default(), false, Control::default()).await.unwrap();
    assert!(comparison.finding.is_none(), "{comparison:?}");

    let snapshots = backend.index(&recording, SpanRequest::default(), 2, Control::default()).await.unwrap();
    assert_eq!(snapshots.len(), 2);
    let recording = Recording::open(&context, id).await.unwrap();
    for icount in &snapshots {
        assert!(recording.row.snapshots.iter().any(|snapshot| snapshot.icount == *icount), "{icount}");
    }

    let options = DebugOptions { listen: None, notify: Box::new(|notice| eprintln!("{notice}")) };
    let server = backend.debug(&recording, snapshots[0] + 1000, options).await.unwrap();
    assert_eq!(server.target.icount, snapshots[0] + 1000);
    // Connect once and send gdb's `k` (kill) packet, because the built-in server's thread ends in no other way.
    let mut gdb = std::os::unix::net::UnixStream::connect(&server.target.address).unwrap();
    std::io::Write::write_all(&mut gdb, b"+$k#6b").unwrap();
    server.serve_until(std::future::pending()).await.unwrap();

    let (_typing, input) = mpsc::channel(1);
    let (_stopping, stop) = mpsc::unbounded_channel();
    let console = Console { input, output: Box::new(|_| {}), stop };
    let scratch = tempfile::tempdir().unwrap();
    let rerun = Rerun {
        plan: &GuestPlan::default(),
        options: &Default::default(),
        max_instructions: None,
        script: None,
        against: None,
        is_control: false,
        number: 0,
        job: "conformance",
        dir: scratch.path(),
    };
    let recorded = backend.record(&recording, &rerun, console, Watermarks::default()).await.unwrap();
    let second = Recording::open(&context, recorded.id).await.unwrap();
    assert_eq!(
        matching(&second.replay(None, Control::default()).await.unwrap().result).digest,
        recorded.digest
    );
}

/// Returns the verdict of a replay that matched, and panics for any other result.
fn matching(result: &TaskResult) -> &Verdict {
    match result {
        TaskResult::Replay(verdict) if verdict.is_match() => verdict,
        other => panic!("the replay did not match: {other:?}"),
    }
}
