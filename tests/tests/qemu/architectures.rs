//! Records Debian's Linux with typed input and a disk on each architecture, replays it whole and in spans,
//! and steps it backwards. The results must match the table in `docs/qemu-machines.md`.

mod upstream;

use heddle_tests::gdb::{Session, values};
use heddle_tests::{Embedded, boot_options, count, is_full, leave_out, qemu_path, root, run, skip};
use std::path::{Path, PathBuf};
use std::process::Command;

/// How well a recording replays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replays {
    /// Replays from power-on and from every snapshot.
    InSpans,
    /// Replays from only some snapshots, depending on the guest's state at the snapshot.
    InPart,
    /// Replays only from power-on, because QEMU's snapshots lack some of the machine's state.
    Whole,
    /// The events replay, but QEMU cannot save a snapshot.
    Events,
    /// Does not replay.
    No,
}

use Replays::{Events, InPart, InSpans, No, Whole};

/// Debian's name of each architecture, QEMU's target and arguments, and the expected result.
const ARCHITECTURES: [(&str, &str, Replays); 6] = [
    ("arm64", "aarch64 -M virt -cpu cortex-a57 -append console=ttyAMA0", InSpans),
    ("armhf", "arm -M virt,highmem=off -append console=ttyAMA0", InSpans),
    ("i386", "i386 -M pc -append console=ttyS0", InSpans),
    ("ppc64el", "ppc64 -M pseries -append console=hvc0", InSpans),
    ("mips64el", "mips64el -M malta -cpu 5KEc -append console=ttyS0", Whole),
    ("s390x", "s390x -M s390-ccw-virtio -append console=ttysclp0", InPart),
];

/// The number of instructions to step, enough for a branch, its delay slot and its target.
const STEPS: usize = 3;

/// Returns the path of the QEMU for a target, if it is installed. Uses QEMU 10 for boards that 7.2 cannot
/// record or snapshot, for the newest pseries, and for Linux on MIPS, where 7.2 can hang when the guest sets
/// the timer.
fn qemu_program(arch: &str, board: &str, is_linux: bool) -> Option<PathBuf> {
    let is_newer = |word| ["s390-ccw-virtio", "pseries", "powernv", "clipper"].contains(&word);
    let program = if board.split(' ').any(is_newer) || (is_linux && arch.starts_with("mips")) {
        root().join(format!("target/qemu10/qemu-system-{arch}"))
    } else {
        qemu_path(arch).into()
    };
    Some(program).filter(|program| program.exists())
}

/// Builds an architecture's kernel and initramfs if necessary, and returns their directory.
fn linux_dir(name: &str) -> PathBuf {
    run(Command::new(root().join("tests/foreign-guests")).arg(name), b"").expect(0);
    root().join("target/guests").join(name)
}

/// Determines how well the recording `guest` replays.
fn replays(embedded: &Embedded, qemu: &Path) -> Replays {
    let heddle = |line: &str| {
        run(
            embedded.command_with_qemu(qemu).args(line.split(' ')).args(["--timeout", "400", "-o", "json"]),
            b"",
        )
    };
    let whole = heddle("replay guest");
    if whole.code != 0 {
        println!("{} {}", whole.out, whole.err);
        return No;
    }
    // Without a final snapshot, only RAM and registers are compared.
    if whole.json()["not_compared"].as_array().unwrap().contains(&"final device and system registers".into())
    {
        return Events;
    }
    heddle("index guest --snapshots 2").expect(0);
    let output = heddle("replay guest --spans 3").expect(0);
    print!("{}", output.err);
    let spans = output.json();
    let spans = spans["spans"].as_array().unwrap();
    // A span that diverges when replayed from its snapshot is replayed again from power-on, and its `from`
    // field is then 0.
    let from_snapshots = spans.iter().filter(|span| span["from"] != 0).count();
    assert_eq!(output.err.contains("again from power-on"), from_snapshots + 1 < spans.len());
    match from_snapshots {
        0 => Whole,
        _ if from_snapshots + 1 < spans.len() => InPart,
        _ => InSpans,
    }
}

fn record_and_classify(name: &str, line: &str) -> Option<Replays> {
    let (arch, line) = line.split_once(' ').unwrap();
    let qemu = qemu_program(arch, line, true)?;
    let guest = linux_dir(name);
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    std::fs::File::create(dir.path().join("disk.img")).unwrap().set_len(16 << 20).unwrap();
    let mut record = heddle.command_with_qemu(&qemu);
    record.current_dir(dir.path()).args([
        "record",
        "qemu",
        "--name",
        "guest",
        "--prompt",
        "type a line",
        "--",
    ]);
    let (board, console) = line.rsplit_once(' ').unwrap();
    record.arg(&qemu).args(board.split(' ')).arg(format!(
        "{console} {} rounds={}",
        boot_options(),
        count(1, 6)
    ));
    record.args(["-m", "512", "-nographic", "-no-reboot", "-nic", "none"]);
    record.args(["-drive", "file=disk.img,format=raw,if=virtio"]);
    record.arg("-kernel").arg(guest.join("kernel")).arg("-initrd").arg(guest.join("initrd"));
    let recorded = run(&mut record, b"warp and weft\n").expect(0);
    for text in ["you typed warp and weft", "guest: block 3", "guest: done"] {
        assert!(recorded.out.contains(text), "{name}: no {text:?} in {}", recorded.out);
    }
    let found = replays(&heddle, &qemu);
    let described = heddle.heddle(&["describe", "recording", "guest", "-o", "json"]).expect(0).json();
    // Choose a position at which the kernel is running. For ppc64 it must be later, because most of a pseries
    // boot runs in the firmware, which is big-endian.
    let at = described["committed_icount"].as_u64().unwrap() / 100 * if arch == "ppc64" { 95 } else { 70 };
    check_reverse_steps(&heddle, &qemu, at);
    Some(found)
}

/// Steps gdb forwards from icount `at` of the recording `guest`, and checks that stepping back visits the
/// same addresses.
fn check_reverse_steps(heddle: &Embedded, qemu: &Path, at: u64) {
    let session = Session::start(heddle.command_with_qemu(qemu), "guest", at, &[]);
    let on = ["stepi", "p/x $pc"].repeat(STEPS);
    let back = ["reverse-stepi", "p/x $pc"].repeat(STEPS);
    let output = session.gdb_after(&[], &[vec!["p/x $pc"], on, back].concat());
    let pc = session.pc();
    let pcs = values(&output);
    assert!(pcs.len() == 2 * STEPS + 1 && pcs[0] == pc, "{qemu:?} at {pc}: {output}");
    assert!(pcs.iter().any(|next| *next != pc) && pcs.iter().eq(pcs.iter().rev()), "{qemu:?}: {output}");
}

/// Checks rows of a table: the quick rows by default, all rows with `--full`, or the rows that `HEDDLE_ROWS`
/// names.
fn check(rows: impl IntoIterator<Item = (&'static str, Replays, bool, impl Fn() -> Option<Replays>)>) {
    let named = std::env::var("HEDDLE_ROWS").ok();
    let mut mismatches = vec![];
    let mut tried = 0;
    for (name, expected, is_quick, found) in rows {
        if !named.as_ref().map_or(is_full() || is_quick, |named| named.split(',').any(|row| row == name)) {
            continue;
        }
        tried += 1;
        let first = found();
        // On some machines only some snapshots can be replayed from. Both snapshots of this recording may be
        // unusable by chance, so record once more.
        let found = if (first, expected) == (Some(Whole), InPart) { found() } else { first };
        match found.inspect(|found| println!("{name}: {found:?}")) {
            None => skip(format!("no QEMU for {name} is installed")),
            Some(InSpans) if expected == InPart => {}
            Some(InPart) if expected == Whole => {}
            Some(found) if found != expected => {
                mismatches.push(format!("{name}: {found:?}, not {expected:?}"))
            }
            Some(_) => {}
        }
    }
    if tried == 0 {
        leave_out("no row is selected: use --full or HEDDLE_ROWS");
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn architectures_replay_as_documented() {
    check(ARCHITECTURES.map(|(name, line, expected)| {
        (name, expected, name == "arm64", move || record_and_classify(name, line))
    }));
}
