//! Tests `--keep-last`, which keeps only the end of a recording.

use heddle_proto::{Manifest, RecordingId, v1};
use heddle_tests::gated_guest::GatedGuest;
use heddle_tests::{Embedded, Processes, run, until};
use serde_json::Value;
use std::path::PathBuf;

/// Returns the number of recordings.
fn count(heddle: &Embedded) -> usize {
    heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json().as_array().unwrap().len()
}

/// Records the gated guest until `--keep-last` has dropped the first recording, and returns the JSON summary.
async fn record_until_rotated(heddle: &Embedded, guest: &GatedGuest, name: &str, length: &str) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("record builtin --name {name} --keep-last {length} --snapshot-every 10M -o json");
    let mut command = heddle.command();
    command.args(line.split(' ')).arg("--outbox").arg(dir.path());
    let recorder = guest.record(command);
    // Each recording has its own outbox, which the recorder removes when it drops that recording.
    let outbox: PathBuf = until("a recording to be opened", async || {
        let mut paths = std::fs::read_dir(dir.path()).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
        paths.find(|path| path.extension().is_some_and(|extension| extension == "outbox"))
    })
    .await;
    until("the recording to be dropped", async || (!outbox.exists()).then_some(())).await;
    recorder.release().await.expect(0).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_tail_is_kept_and_replays() {
    let Some(guest) = GatedGuest::new() else { return };
    let heddle = Embedded::default();
    let output = record_until_rotated(&heddle, &guest, "soak", "60M").await;
    let begin = output["begins_at"].as_u64().unwrap();
    let end = output["instructions"].as_u64().unwrap();
    assert!(end - begin >= 60_000_000 && begin >= 60_000_000, "{output}");
    assert_eq!(count(&heddle), 1);

    let whole = heddle.heddle(&["replay", "soak", "-o", "json"]).expect(0).json();
    assert_eq!(
        (&whole["instructions"], &whole["digest"]),
        (&(end - begin).into(), &output["digest"]),
        "{whole}"
    );
    heddle.heddle(&["replay", "soak", "--spans", "4"]).expect(0);
    heddle.heddle(&["index", "soak", "--snapshots", "5"]).expect(0);
    heddle.heddle(&["replay", "soak", "--spans", "9"]).expect(0);
    // Positions in the kept end of the recording are accessible, and earlier positions are not.
    let first = heddle.heddle(&["state", "soak", "--at", "0", "-o", "json"]).expect(0).json();
    assert_eq!(first["icount"], begin);
    heddle.heddle(&["state", "soak", "--at", "end-1M"]).expect(0);
    let refused = heddle.heddle(&["state", "soak", "--at", "5M"]).expect(2);
    assert!(refused.err.contains("before the beginning"), "{}", refused.err);
    // A rerun starts at power-on.
    heddle.heddle(&["rerun", "soak", "--success-code", "0", "--max-instructions", "1000G"]).expect(0);
    // A guest that exits within the limit is kept in full.
    let output = heddle.heddle(&["record", "builtin", "--keep-last", "1h", "-o", "json"]).expect(0).json();
    assert_eq!(output["begins_at"], 0);
}

#[test]
fn qemu_guest_with_few_events_keeps_its_tail() {
    let Some(assembler) = heddle_tests::assembler::Assembler::new() else { return };
    // The guest prints 150 dots, and so is still within the events that every tail repeats when the first tail starts.
    let code = "li s0, 150; li s1, 0x10000000; li s2, 46; 1: li t0, 2000000; 2: addi t0, t0, -1; bnez t0, 2b; sb s2, (s1)
                addi s0, s0, -1; bnez s0, 1b; li t0, 0x100000; li t1, 0x5555; sw t1, (t0)";
    let elf = assembler.elf("dots", 0x8000_0000, code);
    let line = format!(
        "record qemu --name dots --keep-last 10M -o json -- qemu-system-riscv64 -M virt -bios none -nographic -nic none \
         -icount shift=7 -kernel {}",
        elf.display()
    );
    let heddle = Embedded::default();
    let recorded = heddle.heddle(&Vec::from_iter(line.split(' '))).expect(0).json();
    assert_eq!(count(&heddle), 1, "{recorded}");
    heddle.heddle(&["replay", "dots"]).expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_can_be_given_in_bytes() {
    let Some(guest) = GatedGuest::new() else { return };
    let heddle = Embedded::default();
    let trimmed = record_until_rotated(&heddle, &guest, "100KB", "100KB").await;
    assert_ne!(trimmed["begins_at"], 0, "{trimmed}");
    // The interpreter is slow enough that a wrongly started rotation would finish before the guest ends.
    let record = "record builtin --interpret --name 1GB --keep-last 1GB --snapshot-every 10M -o json";
    let whole = heddle.heddle(&record.split(' ').collect::<Vec<_>>()).expect(0).json();
    assert_eq!(whole["begins_at"], 0, "{whole}");
    heddle.heddle(&["replay", "100KB"]).expect(0);
    assert_eq!(count(&heddle), 2);
}

/// A guest that computes for a few seconds and then resets the machine.
const BUSY: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $0x200000,%edi\nmov $200,%ebx\n\
                    1: mov $1000000,%ecx\n2: add %ecx,(%edi,%ecx,4)\ndec %ecx\njnz 2b\nmov $0x3f8,%dx\n\
                    mov $0x2e,%al\nout %al,%dx\ndec %ebx\njnz 1b\nmov $0xfe,%al\nout %al,$0x64\n3: hlt\njmp 3b\n";

#[test]
fn tail_of_a_qemu_recording_replays() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    heddle_tests::multiboot(dir.path(), BUSY);
    let line = "record qemu --name soak --keep-last 150M -o json -- qemu-system-x86_64 -M pc -m 16 -no-reboot \
                -display none -nic none -serial null -kernel k.elf -icount shift=5";
    let mut command = heddle.command();
    let output = run(command.current_dir(dir.path()).args(line.split_whitespace()), b"").expect(0).json();
    assert!(output["begins_at"].as_u64().unwrap() > 0, "{output}");
    heddle.heddle(&["replay", "soak", "--timeout", "60"]).expect(0);
    heddle.heddle(&["index", "soak", "--snapshots", "2"]).expect(0);
    heddle.heddle(&["replay", "soak", "--spans", "3", "--timeout", "60"]).expect(0);
    assert_eq!(count(&heddle), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_recorder_leaves_a_replayable_tail() {
    let Some(guest) = GatedGuest::new() else { return };
    let p = Processes::start(1, 800).await;
    let mut command = p.command();
    command.args("record builtin --name soak --keep-last 40M --snapshot-every 10M".split(' '));
    let recorder = guest.record(command);
    let all = async || p.client.store.list().await.unwrap_or_default();
    let is_tail = |row: &v1::RecordingRow| Manifest::decode(&row.manifest).unwrap().is_tail;
    until("a tail recording to start", async || {
        all()
            .await
            .iter()
            .any(|row| is_tail(row) && row.committed_events > 0 && row.snapshots.len() > 1)
            .then_some(())
    })
    .await;
    recorder.kill();
    let left = until("the remaining recordings to be sealed", async || {
        Some(all().await).filter(|all| all.iter().all(|row| row.state != "recording"))
    })
    .await;
    assert!(left.iter().any(is_tail));
    for row in left.iter().filter(|row| !row.snapshots.is_empty()) {
        let id = RecordingId::from_slice(&row.recording).unwrap().to_string();
        p.heddle(&["replay", &id]).await.expect(0);
    }
    p.cluster.stop().await;
}
