//! Tests monitor commands that use the disks of a guest that is being recorded.

use heddle_tests::{CommandOutput, Embedded, count, packaged, root, run};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use tempfile::TempDir;

/// A paused machine whose monitor reads standard input.
const QEMU: &str = "qemu-system-x86_64 -m 16 -nodefaults -display none -S -monitor stdio";

/// Runs a shell script under `heddle exec`, with `$QEMU` and an empty image `d.qcow2`.
fn exec(dir: &TempDir, script: &str) -> CommandOutput {
    let embedded = Embedded::default();
    let mut command = embedded.command();
    command.current_dir(dir).env("QEMU", QEMU).env("TMPDIR", dir.path());
    let script = format!("qemu-img create -q -f qcow2 d.qcow2 1M; {script}");
    run(command.args(["exec", "--strict", "--", "sh", "-ec", &script]), b"").expect(0)
}

fn assert_starts_with(dir: &TempDir, image: &str, byte: u8) {
    let read = format!("read -P {byte} 0 512");
    run(Command::new("qemu-io").current_dir(dir).args(["-r", "-c", &read, image]), b"").expect(0);
}

#[test]
fn commands_that_wait_for_disk_requests_work() {
    let dir = TempDir::new().unwrap();
    let script = r#"{
        printf '%s\n' 'qemu-io d "write -P 65 0 512"' 'drive_backup -f d copy.img raw'
        until grep -qs 'No active jobs' out; do echo 'info block-jobs'; sleep 0.1; done
        printf '%s\n' 'snapshot_blkdev d top.qcow2' 'qemu-io d "write -P 66 0 512"' quit
    } | $QEMU -drive file=d.qcow2,if=virtio,id=d > out"#;
    let summary = exec(&dir, script).err;
    assert!(summary.contains("may not replay past that point"), "{summary}");
    for (image, byte) in [("d.qcow2", 65), ("copy.img", 65)] {
        assert_starts_with(&dir, image, byte);
    }
    let rebase = "rebase -u -F qcow2 -b d.qcow2 top.qcow2";
    run(Command::new("qemu-img").current_dir(&dir).args(rebase.split(' ')), b"").expect(0);
    assert_starts_with(&dir, "top.qcow2", 66);

    let script = r#"printf '%s\n' 'qemu-io d "write 0 512"' quit | $QEMU -drive file=d.qcow2,if=virtio,id=d -snapshot"#;
    let summary = exec(&dir, script).err;
    assert!(summary.contains("do not use it") && !summary.contains("rebase"), "{summary}");
}

/// The firmware is idle at each reset, so the vCPU thread often advances the clock between the request and the reset.
/// The recording ends before the first interrupt after the last reset.
#[test]
fn resets_of_an_idle_guest_replay() {
    let script = r#"for n in $(seq 12); do
        until [ "$(grep -sc 'No bootable device' log)" = $n ]; do sleep 0.02; done; echo system_reset
    done | { cat; echo quit; } | ${QEMU% -S*} -monitor stdio -debugcon file:log -global isa-debugcon.iobase=0x402"#;
    let dir = TempDir::new().unwrap();
    let embedded = Embedded::default();
    let mut exec = embedded.command();
    exec.current_dir(&dir).env("QEMU", QEMU).args(["exec", "--strict", "--verify", "--", "sh", "-c", script]);
    run(&mut exec, b"").expect(0);
    let events = embedded.heddle(&["events", "guest"]).expect(0).out;
    assert!(events.matches("ResetRequested").count() >= 12);
}

/// Without an APIC, some resets coincide with an interrupt. With one, which blocks the interrupts, the vCPU often goes idle
/// directly after a timer.
#[test]
fn resets_between_frequent_timers_replay() {
    let script = r#"as "$SOURCE" -o bios.o; objcopy -O binary -j .text bios.o bios
        { for n in $(seq 500); do sleep 0.003; echo system_reset; done; echo quit; } |
            ${QEMU% -S*} -monitor stdio -icount shift=3 -bios bios -cpu qemu64,apic=$APIC > out"#;
    for apic in (0..count(1, 10)).flat_map(|_| ["on", "off"]) {
        let dir = TempDir::new().unwrap();
        let embedded = Embedded::default();
        let mut exec = embedded.command();
        exec.current_dir(&dir).env("QEMU", QEMU).env("APIC", apic);
        exec.env("SOURCE", root().join("tests/guests/fast_timer.s"));
        run(exec.args(["exec", "--strict", "--verify", "--", "sh", "-ec", script]), b"").expect(0);
        assert!(embedded.heddle(&["events", "bios"]).expect(0).out.contains("ResetRequested"));
    }
}

#[test]
fn snapshot_from_savevm_is_kept_and_loads() {
    let dir = TempDir::new().unwrap();
    let script = r#"qemu-io -c 'write -P 65 0 512' d.qcow2
        printf '%s\n' 'savevm mine' 'qemu-io d "write -P 66 0 512"' quit | $QEMU -drive file=d.qcow2,if=virtio,id=d"#;
    let summary = exec(&dir, script).err;
    assert_eq!(summary.matches("from savevm").count(), 1, "{summary}");
    let kept = summary.split_whitespace().find(|word| word.ends_with("/disk0.qcow2")).expect(&summary);
    let load = format!("{QEMU} -drive file={kept},if=virtio -loadvm mine");
    exec(&TempDir::new().unwrap(), &format!("echo quit | {load}"));
    let mut plain = Command::new("sh");
    plain.args(["-c", &format!("{load} -icount shift=auto")]);
    assert_eq!(run(&mut plain, b"quit\n").expect(0).err, "");
    assert_starts_with(&dir, kept, 65);
    assert_starts_with(&dir, "d.qcow2", 66);
}

#[test]
fn commit_loses_no_write_and_drives_have_their_default_names() {
    let dir = TempDir::new().unwrap();
    let script = r#"qemu-img create -q -f qcow2 -F qcow2 -b d.qcow2 top.qcow2; qemu-img create -q -f qcow2 ide.qcow2 1M
        printf '%s\n' 'qemu-io virtio0 "write -P 65 0 512"' 'commit all' 'qemu-io ide0-hd1 "write -P 66 0 512"' \
            'snapshot_blkdev_internal ide0-hd1 mine' quit | $QEMU -drive file=top.qcow2,if=virtio -hdb ide.qcow2"#;
    let summary = exec(&dir, script).err;
    assert_eq!(summary.matches("the internal snapshot").count(), 1, "{summary}");
    assert!(summary.contains("the writes are in top.qcow2 itself"), "{summary}");
    assert_starts_with(&dir, "top.qcow2", 65);
    assert_starts_with(&dir, "ide.qcow2", 66);
}

#[test]
fn commit_never_changes_a_backing_file_and_says_so() {
    let dir = TempDir::new().unwrap();
    let script = r#"qemu-img create -q -f qcow2 -F qcow2 -b d.qcow2 top; qemu-io -c 'write -P 65 0 512' top
        printf '%s\n' 'commit all' quit | $QEMU -drive file=top,if=virtio"#;
    let summary = exec(&dir, script).err;
    assert!(summary.contains("to move them, run: qemu-img commit top"), "{summary}");
    assert_starts_with(&dir, "top", 65);
    assert_starts_with(&dir, "d.qcow2", 0);
}

#[test]
fn commit_does_not_change_an_earlier_snapshot() {
    let dir = TempDir::new().unwrap();
    let script = r#"printf '%s\n' 'savevm mine' 'qemu-io d "write -P 65 0 512"' 'commit all' 'loadvm mine' quit |
        $QEMU -drive file=d.qcow2,if=virtio,id=d"#;
    let summary = exec(&dir, script).err;
    let kept = summary.split_whitespace().find(|word| word.ends_with("/disk0.qcow2")).expect(&summary);
    assert_starts_with(&dir, kept, 0);
    assert_starts_with(&dir, "d.qcow2", 0);
}

#[test]
fn no_commit_changes_an_image_without_write_back() {
    let commands = [
        r#"{"execute": "qmp_capabilities"}"#,
        r#"{"execute": "human-monitor-command", "arguments": {"command-line": "qemu-io d \"write -P 65 0 512\""}}"#,
        r#"{"execute": "human-monitor-command", "arguments": {"command-line": "commit all"}}"#,
        r#"{"execute": "block-commit", "arguments": {"device": "d"}}"#,
        r#"{"execute": "quit"}"#,
    ];
    for (format, snapshot) in [("raw", "off"), ("raw", "on"), ("qcow2", "off"), ("qcow2", "on")] {
        let dir = TempDir::new().unwrap();
        let embedded = Embedded::default();
        let image = dir.path().join("image");
        run(Command::new("qemu-img").args(["create", "-f", format]).arg(&image).arg("1M"), b"").expect(0);
        let original = std::fs::read(&image).unwrap();
        let listener = UnixListener::bind(dir.path().join("qmp")).unwrap();
        let client = std::thread::spawn(move || {
            let mut qmp = BufReader::new(listener.accept().unwrap().0);
            commands.map(|command| {
                writeln!(qmp.get_mut(), "{command}").unwrap();
                let is_answer = |line: &String| line.starts_with("{\"return") || line.starts_with("{\"error");
                (&mut qmp).lines().map_while(Result::ok).find(is_answer).unwrap_or_default()
            })
        });
        let qemu = QEMU.replace("-monitor stdio", "-qmp unix:qmp");
        let line = format!(
            "record qemu -- {qemu} -drive file=image,format={format},snapshot={snapshot},if=virtio,id=d"
        );
        let err = run(embedded.command().current_dir(&dir).args(line.split(' ')), b"").expect(0).err;
        let answers = client.join().unwrap();
        assert!(answers[2].contains(r#""return": """#) && answers[3].contains("error"), "{answers:?}");
        assert!(err.contains("wrote to image, but the image is unchanged"), "{err}");
        assert!(std::fs::read(&image).unwrap() == original);
    }
}

#[test]
fn users_files_are_not_taken_for_those_of_heddle() {
    let dir = TempDir::new().unwrap();
    std::fs::copy(packaged("/usr/share/seabios/bios.bin"), dir.path().join("original")).unwrap();
    let script = r#"cp original firmware; truncate -s 1M file0 disk0
        for name in file0 disk0; do
            echo "drive_add 0 if=none,id=$name,format=raw,file=$name"; echo "qemu-io $name \"write -P 65 0 512\""
        done > commands
        echo quit | cat commands - | $QEMU -bios firmware -drive file=d.qcow2,if=virtio
        cmp firmware original"#;
    exec(&dir, script);
    for (image, byte) in [("file0", 65), ("disk0", 65), ("d.qcow2", 0)] {
        assert_starts_with(&dir, image, byte);
    }
}

#[test]
fn snapshot_from_before_a_resize_is_left_to_plain_qemu() {
    let dir = TempDir::new().unwrap();
    let embedded = Embedded::default();
    let qemu = format!("{QEMU} -drive file=d.qcow2,if=virtio");
    let setup = format!(
        "qemu-img create -f qcow2 d.qcow2 2M; printf 'savevm mine\nquit\n' | {qemu} -icount shift=auto
        qemu-img resize --shrink d.qcow2 1M"
    );
    run(Command::new("sh").current_dir(&dir).args(["-ec", &setup]), b"").expect(0);
    let line = format!("exec -- {qemu} -icount shift=auto -loadvm mine");
    let summary = run(embedded.command().current_dir(&dir).args(line.split(' ')), b"quit\n").expect(0).err;
    assert!(summary.contains("d.qcow2 was resized after snapshot mine"), "{summary}");
}

#[test]
fn snapshot_loads_with_a_directory_as_a_later_drive() {
    let script = r#"mkdir dir
        QEMU="$QEMU -icount shift=auto -drive file=d.qcow2,if=virtio -drive file=fat:dir,format=raw,if=virtio,readonly=on"
        printf '%s\n' 'savevm mine' quit | PATH=${PATH#*:} $QEMU
        echo quit | $QEMU -loadvm mine"#;
    let summary = exec(&TempDir::new().unwrap(), script).err;
    assert!(summary.contains("recorded 1 of 1 guest"), "{summary}");
}
