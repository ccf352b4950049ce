//! Tests `--keep-last`, which keeps only the end of a recording.

use heddle_proto::{Manifest, RecordingId, v1};
use heddle_tests::{Embedded, Processes, run, until};
use std::process::Stdio;

/// Returns the number of recordings.
fn count(heddle: &Embedded) -> usize {
    heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json().as_array().unwrap().len()
}

// The built-in guests here are interpreted. With the JIT, they end before the next recording has been opened.
#[test]
fn only_the_tail_is_kept_and_replays() {
    let heddle = Embedded::default();
    let record = "record builtin --interpret --name soak --keep-last 60M --snapshot-every 10M -o json";
    let output = heddle.heddle(&record.split(' ').collect::<Vec<_>>()).expect(0).json();
    let (begin, end) = (output["begins_at"].as_u64().unwrap(), output["instructions"].as_u64().unwrap());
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
    heddle.heddle(&["rerun", "soak"]).expect(0);
    // A guest that exits within the limit is kept in full.
    let output = heddle.heddle(&["record", "builtin", "--keep-last", "1h", "-o", "json"]).expect(0).json();
    assert_eq!(output["begins_at"], 0);
}

#[test]
fn limit_can_be_given_in_bytes() {
    let heddle = Embedded::default();
    for (size, is_trimmed) in [("100KB", true), ("1GB", false)] {
        let record = format!(
            "record builtin --interpret --name {size} --keep-last {size} --snapshot-every 10M -o json"
        );
        let output = heddle.heddle(&record.split(' ').collect::<Vec<_>>()).expect(0).json();
        assert_eq!(output["begins_at"] != 0, is_trimmed, "{output}");
    }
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
    let p = Processes::start(1, 800).await;
    let mut command: tokio::process::Command = p.command().into();
    // With the JIT, the guest could end before the recorder is killed.
    let options = "record builtin --name soak --keep-last 40M --snapshot-every 10M --interpret";
    let mut recorder =
        command.args(options.split(' ')).stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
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
    recorder.kill().await.unwrap();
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
