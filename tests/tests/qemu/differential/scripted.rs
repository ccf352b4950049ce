//! Tests shared folders, virtio serial input, and a guest that is controlled from outside, with fixed lists of requests.

use super::case::{Bus, Step};
use super::{build_guest, shell};
use heddle_tests::{Child, CommandOutput, Embedded, Processes, run, until};
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const QEMU: &str = "qemu-system-x86_64 -m 16 -nodefaults -display none -kernel guest.elf -icount shift=4 \
                    -device isa-debug-exit,iobase=0xf4,iosize=4";
const FOLDER: &str = "-serial stdio -virtfs local,path=folder,mount_tag=folder,security_model=none";
const POWER_OFF: &[u8] = b"P\0\0\0\0\0\0\0";
/// The size of the largest request.
const SECTORS: u32 = 512;
const REQUEST_BYTES: usize = SECTORS as usize * 512;

/// An embedded cluster, and a directory with the guest and the file `folder/shared`.
struct Site {
    embedded: Embedded,
    dir: TempDir,
    contents: Vec<u8>,
}

impl Site {
    /// Creates a file that cannot be compressed, and that takes this number of requests to read.
    fn new(requests: usize) -> Site {
        let dir = build_guest();
        let mut contents = vec![0; requests * REQUEST_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut contents);
        std::fs::create_dir(dir.path().join("folder")).unwrap();
        std::fs::write(dir.path().join("folder/shared"), &contents).unwrap();
        Site { embedded: Embedded::default(), dir, contents }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.embedded.command();
        command.current_dir(&self.dir).args(line.split_whitespace());
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    fn record(&self, options: &str, requests: &[u8]) -> CommandOutput {
        run(
            &mut self.command(&format!("record qemu {options} -- {QEMU} {FOLDER}")),
            &[requests, POWER_OFF].concat(),
        )
    }

    /// Returns the requests that read the whole file.
    fn reads(&self) -> Vec<u8> {
        let count = (self.contents.len() / REQUEST_BYTES) as u32;
        (0..count).flat_map(|number| request('r', Bus::Folder, number * SECTORS)).collect()
    }

    /// Returns the guest's greeting, and its answers to requests that read all of `contents` in order.
    fn answers(&self) -> Vec<u8> {
        let checksum = |part: &[u8]| {
            let words = part.as_chunks().0.iter().copied().map(u32::from_le_bytes);
            words.fold(0u32, |sum, word| sum.wrapping_mul(31).wrapping_add(word))
        };
        let sums = [0].into_iter().chain(self.contents.chunks(REQUEST_BYTES).map(checksum));
        sums.flat_map(|sum| [[0; 4], sum.to_le_bytes()]).flatten().collect()
    }

    fn stored_bytes(&self) -> usize {
        let listed = shell(&self.embedded.path(), "du -s --block-size=1 .");
        listed.split_whitespace().next().unwrap().parse().unwrap()
    }
}

fn request(operation: char, bus: Bus, sector: u32) -> Vec<u8> {
    Step::Guest { operation, bus, sector, count: SECTORS, pattern: 1 }.request()
}

#[test]
fn files_are_stored_once_and_replay_without_the_folder() {
    // The file exceeds the tap's ring.
    let site = Site::new(160);
    let answers = String::from_utf8_lossy(&site.answers()).into_owned();
    assert_eq!(
        site.record("--name first --snapshot-every 40M --verify", &site.reads()).expect(0).out,
        answers
    );
    let before = site.stored_bytes();
    site.record("--name second", &site.reads()).expect(0);
    let added = site.stored_bytes() - before;
    assert!(
        before > site.contents.len() && added < site.contents.len() / 10,
        "{before} bytes, then {added} more"
    );

    shell(site.dir.path(), "rm -r folder");
    let replayed = site.heddle("replay first --spans 3 -o json").expect(0).json();
    assert_eq!(replayed["spans"].as_array().map(Vec::len), Some(3), "{replayed}");
    site.heddle("delete recording first").expect(0);
    site.heddle("export second --to second.heddle").expect(0);
    let site = Site { embedded: Embedded::default(), ..site };
    site.heddle("import second.heddle").expect(0);
    assert!(site.heddle("replay second --console").expect(0).out.starts_with(&answers));
    assert!(site.heddle("export second --qemu-log log").err.contains("plain QEMU cannot replay"));
}

#[test]
fn only_a_single_recording_writes_unless_asked() {
    let site = Site::new(1);
    let exists = |name: &str| site.dir.path().join("folder").join(name).exists();
    site.record("--name once", &request('c', Bus::Folder, 0)).expect(0);
    assert!(exists("fa"));
    shell(site.dir.path(), "rm folder/fa");
    site.heddle("replay once").expect(0);
    let rerun = site.heddle("rerun once");
    assert!(format!("{}{}", rerun.out, rerun.err).contains("the folder is not stored"), "{}", rerun.err);
    let repeated = site.record("--repeat 2", &request('c', Bus::Folder, 0)).expect(0);
    assert!(repeated.err.contains("pass --write-shared"), "{}", repeated.err);
    assert!(!exists("fa"));
    site.record("--repeat 1 --write-shared", &request('c', Bus::Folder, 0)).expect(0);
    assert!(exists("fa"));
    assert!(site.record("--on-cluster", b"").expect(2).err.contains("the folder is not stored"));
}

#[test]
fn kept_end_of_a_run_replays() {
    let site = Site::new(40);
    site.record("--name end --keep-last 10M", &site.reads()).expect(0);
    site.heddle("replay end").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_survive_a_killed_recorder() {
    let site = Site::new(2);
    let cluster = Processes::start(1, 20_000).await;
    let heddle = |line: &str| {
        let mut command = cluster.command();
        command.current_dir(&site.dir).env("XDG_DATA_HOME", site.dir.path()).args(line.split_whitespace());
        command
    };
    let mut record = heddle(&format!("record qemu --name cut --outbox outbox -- {QEMU} {FOLDER}"));
    let mut recorder = Child::spawn(record.stdin(Stdio::piped()).stdout(Stdio::piped()));
    recorder.write_input(&site.reads()).unwrap();
    let mut answers = site.answers();
    recorder.stdout().read_exact(&mut answers).unwrap();
    recorder.kill();
    // The next recording recovers what the first has left behind.
    run(&mut heddle(&format!("record qemu --outbox outbox -- {QEMU} -serial stdio")), POWER_OFF).expect(0);
    until("the recovery", async || cluster.row("cut").await.filter(|row| row.state == "cut")).await;
    // The last byte may have been printed, but not logged yet.
    let expected = String::from_utf8_lossy(&site.answers()[..16]).into_owned();
    assert!(run(&mut heddle("replay cut --console"), b"").expect(0).out.starts_with(&expected));
}

#[test]
fn virtio_port_loses_no_input_with_buffers_of_any_size() {
    let site = Site::new(4);
    let port = "-device virtio-serial-pci -device virtconsole,chardev=p -chardev";
    let requests = [4096, 100, 5000, 70_000].map(|bytes| request('r', Bus::Port, bytes)).concat();
    // The input comes from a socket, and then from standard input.
    for (backend, input) in [("socket,id=p,path=port", &[][..]), ("stdio,id=p", &site.contents)] {
        let listener = UnixListener::bind(site.dir.path().join("port")).unwrap();
        let serial = UnixListener::bind(site.dir.path().join("serial")).unwrap();
        let line = format!("exec --strict --verify -- {QEMU} -serial unix:serial {port} {backend}");
        std::thread::scope(|scope| {
            let recording = scope.spawn(|| run(&mut site.command(&line), input).expect(0));
            if input.is_empty() {
                scope.spawn(|| listener.accept().unwrap().0.write_all(&site.contents).unwrap());
            }
            let mut serial = serial.accept().unwrap().0;
            serial.write_all(&[&requests, POWER_OFF].concat()).unwrap();
            let mut answers = site.answers();
            serial.read_exact(&mut answers).unwrap();
            assert_eq!(answers, site.answers(), "{backend}");
            recording.join().unwrap();
        });
        shell(site.dir.path(), "rm port serial");
    }
}

#[test]
fn resets_from_the_monitor_replay_with_open_files() {
    let site = Site::new(1);
    let listener = UnixListener::bind(site.dir.path().join("qmp")).unwrap();
    let mut exec = site.command(&format!("exec --strict --verify -- {QEMU} {FOLDER} -qmp unix:qmp"));
    let mut harness = Child::spawn(exec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    let mut qmp = BufReader::new(listener.accept().unwrap().0);
    let mut monitor = |command: &str| {
        writeln!(qmp.get_mut(), r#"{{"execute": "{command}"}}"#).unwrap();
        (&mut qmp).lines().map(Result::unwrap).find(|line| line.starts_with(r#"{"return""#)).unwrap();
    };
    monitor("qmp_capabilities");
    for commands in [&["system_reset"][..], &["system_powerdown", "stop", "system_reset", "cont"], &[]] {
        let mut answers = site.answers();
        harness.stdout().read_exact(&mut answers[..8]).unwrap();
        harness.write_input(&site.reads()).unwrap();
        harness.stdout().read_exact(&mut answers[8..]).unwrap();
        assert_eq!(answers, site.answers());
        commands.iter().for_each(|command| monitor(command));
    }
    harness.write_input(POWER_OFF).unwrap();
    let ended = harness.wait_with_output();
    let summary = String::from_utf8_lossy(&ended.stderr);
    assert!(
        ended.status.success() && summary.contains("verified") && !summary.contains("may not replay"),
        "{summary}"
    );
}

#[test]
fn only_an_attached_debugger_causes_a_warning() {
    let site = Site::new(0);
    let idle = format!("exec --strict --verify -- {QEMU} -serial stdio -gdb unix:gdb,server,nowait,");
    assert!(!run(&mut site.command(&idle), POWER_OFF).expect(0).err.contains("debugger"));

    let listener = UnixListener::bind(site.dir.path().join("debugger")).unwrap();
    let attached =
        format!("record qemu -- {QEMU} -serial stdio -S -chardev socket,id=d,path=debugger -gdb chardev:d");
    let debugger = std::thread::spawn(move || {
        let mut stub = listener.accept().unwrap().0;
        stub.write_all(b"+$c#63").unwrap();
        stub
    });
    let output = run(&mut site.command(&attached), POWER_OFF).expect(0);
    assert!(output.err.contains("a debugger was attached"), "{}", output.err);
    debugger.join().unwrap();
}
