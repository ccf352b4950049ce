//! Debian's Linux on the architectures that QEMU emulates: typed at, with a disk, replayed whole and in spans, stepped
//! backwards. The table of `docs/qemu-machines.md` is this one.

mod upstream;

use heddle_tests::gdb::{Session, values};
use heddle_tests::{Embedded, leave_out, root, run};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What of a recording replays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replays {
    /// Whole, and from snapshots.
    InSpans,
    /// From some snapshots: it depends on where the guest stood.
    InPart,
    /// From power-on alone: QEMU's snapshots lack some of the machine's state.
    Whole,
    /// Its events, and no state at its end.
    Events,
    /// It does not.
    No,
}

use Replays::{Events, InPart, InSpans, No, Whole};

/// Debian's name, and QEMU's target and command line.
const ARCHITECTURES: [(&str, &str, Replays); 6] = [
    ("arm64", "aarch64 -M virt -cpu cortex-a57 -append console=ttyAMA0", InSpans),
    ("armhf", "arm -M virt,highmem=off -append console=ttyAMA0", InSpans),
    ("i386", "i386 -M pc -append console=ttyS0", InSpans),
    ("ppc64el", "ppc64 -M pseries -append console=hvc0", InSpans),
    ("mips64el", "mips64el -M malta -cpu 5KEc -append console=ttyS0", Whole),
    ("s390x", "s390x -M s390-ccw-virtio -append console=ttysclp0", InPart),
];

/// Enough for a branch, its delay slot and its target.
const STEPS: usize = 3;

/// The QEMU of a target, if it is installed. It is QEMU 10 for the boards that 7.2 can't record or save, for the newest
/// pseries, and for a MIPS whose guest sets the timer, in which 7.2 can hang.
fn program_of(arch: &str, board: &str, is_linux: bool) -> Option<PathBuf> {
    let is_newer = |word| ["s390-ccw-virtio", "pseries", "powernv", "clipper"].contains(&word);
    let dir = if board.split(' ').any(is_newer) || (is_linux && arch.starts_with("mips")) {
        root().join("target/qemu10")
    } else {
        "/usr/bin".into()
    };
    Some(dir.join(format!("qemu-system-{arch}"))).filter(|program| program.exists())
}

/// The directory of an architecture's kernel and initramfs.
fn linux_of(name: &str) -> PathBuf {
    run(Command::new(root().join("tests/foreign-guests")).arg(name), b"").expect(0);
    root().join("target/guests").join(name)
}

/// How the recording `guest` replays.
fn replays(embedded: &Embedded, qemu: &Path) -> Replays {
    let heddle = |line: &str| {
        run(embedded.finding(qemu).args(line.split(' ')).args(["--timeout", "400", "-o", "json"]), b"")
    };
    let whole = heddle("replay guest");
    if whole.code != 0 {
        println!("{} {}", whole.out, whole.err);
        return No;
    }
    if whole.json()["spans"][0]["digest"].is_null() {
        let said = run(embedded.finding(qemu).args(["replay", "guest"]), b"").expect(0).out;
        assert!(said.contains("only events were compared"), "{said}");
        return Events;
    }
    heddle("index guest --snapshots 2").expect(0);
    let said = heddle("replay guest --spans 3").expect(0);
    print!("{}", said.err);
    let spans = said.json();
    let spans = spans["spans"].as_array().unwrap();
    // A span that diverges behind a snapshot and not from power-on begins there.
    let cut = spans.iter().filter(|span| span["from"] != 0).count();
    assert_eq!(said.err.contains("were replayed from power-on"), cut + 1 < spans.len());
    match cut {
        0 => Whole,
        _ if cut + 1 < spans.len() => InPart,
        _ => InSpans,
    }
}

fn found(name: &str, line: &str) -> Option<Replays> {
    let (arch, line) = line.split_once(' ').unwrap();
    let (qemu, guest) = (program_of(arch, line, true)?, linux_of(name));
    let (heddle, dir) = (Embedded::default(), tempfile::tempdir().unwrap());
    std::fs::File::create(dir.path().join("disk.img")).unwrap().set_len(16 << 20).unwrap();
    let mut record = heddle.finding(&qemu);
    record.current_dir(dir.path()).args([
        "record",
        "qemu",
        "--name",
        "guest",
        "--prompt",
        "type a line",
        "--",
    ]);
    record.arg(&qemu).args(line.split(' ')).args(["-m", "512", "-nographic", "-no-reboot", "-nic", "none"]);
    record.args(["-drive", "file=disk.img,format=raw,if=virtio"]);
    record.arg("-kernel").arg(guest.join("kernel")).arg("-initrd").arg(guest.join("initrd"));
    let recorded = run(&mut record, b"warp and weft\n").expect(0);
    for said in ["you typed warp and weft", "guest: block 3", "guest: done"] {
        assert!(recorded.out.contains(said), "{name}: no {said:?} in {}", recorded.out);
    }
    let found = replays(&heddle, &qemu);
    let described = heddle.heddle(&["describe", "recording", "guest", "-o", "json"]).expect(0).json();
    // In the kernel: most of a pseries' boot is its firmware's, which is big-endian.
    let at = described["committed_icount"].as_u64().unwrap() / 100 * if arch == "ppc64" { 95 } else { 70 };
    steps_back(&heddle, &qemu, at);
    Some(found)
}

/// gdb steps on, and the same way back, at an icount of the recording `guest`.
fn steps_back(heddle: &Embedded, qemu: &Path, at: u64) {
    let session = Session::start(heddle.finding(qemu), "guest", at, &[]);
    let (on, back) = (["stepi", "p/x $pc"].repeat(STEPS), ["reverse-stepi", "p/x $pc"].repeat(STEPS));
    let (said, pc) = (session.gdb_after(&[], &[vec!["p/x $pc"], on, back].concat()), session.pc());
    let way = values(&said);
    assert!(way.len() == 2 * STEPS + 1 && way[0] == pc, "{qemu:?} at {pc}: {said}");
    assert!(way.iter().any(|next| *next != pc) && way.iter().eq(way.iter().rev()), "{qemu:?}: {said}");
}

/// Tries the rows of a table: the quick ones, all with `--full`, or those that `HEDDLE_ROWS` names.
fn check(rows: impl IntoIterator<Item = (&'static str, Replays, bool, impl Fn() -> Option<Replays>)>) {
    let (is_full, named) = (std::env::var_os("HEDDLE_FULL").is_some(), std::env::var("HEDDLE_ROWS").ok());
    let (mut others, mut tried) = (vec![], 0);
    for (name, expected, is_quick, found) in rows {
        if !named.as_ref().map_or(is_full || is_quick, |named| named.split(',').any(|row| row == name)) {
            continue;
        }
        tried += 1;
        let first = found();
        // Where some snapshots fail, both of one recording may.
        let found = if (first, expected) == (Some(Whole), InPart) { found() } else { first };
        match found.inspect(|found| println!("{name}: {found:?}")) {
            None => leave_out(format!("no QEMU for {name} is installed")),
            Some(InSpans) if expected == InPart => {}
            Some(InPart) if expected == Whole => {}
            Some(found) if found != expected => others.push(format!("{name}: {found:?}, not {expected:?}")),
            Some(_) => {}
        }
    }
    if tried == 0 {
        leave_out("its rows need HEDDLE_FULL");
    }
    assert!(others.is_empty(), "{}", others.join("\n"));
}

#[test]
fn debian_replays_on_the_architectures_of_the_table() {
    check(
        ARCHITECTURES
            .map(|(name, line, expected)| (name, expected, name == "arm64", move || found(name, line))),
    );
}
