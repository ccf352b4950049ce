//! Tests a real gdb on Debian's Linux, at kernel virtual addresses, in both directions across a snapshot.
//!
//! The test finds the expected stops by single-stepping the same recording, so it contains no kernel
//! addresses. It is skipped if `tests/riscv-guest` has not built the guest.

use heddle_node::builtin::debug::RecordingOrigin;
use heddle_node::files::blocks::BlockCache;
use heddle_proto::Manifest;
use heddle_replay_engine::debugger::{AccessKind, Session as Replay, Stop, StopPoints, Watchpoint};
use heddle_replay_engine::machine::hart::Privilege;
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use heddle_tests::gdb::{Session, icounts, values};
use heddle_tests::{Processes, root, run, skip};
use serde_json::Value;
use std::collections::BTreeMap;

const NAME: &str = "linux";
/// A kernel command line that runs the initramfs's script without its interactive shell.
const APPEND: &str = "console=ttyS0 quiet cryptomgr.notests rdinit=/bin/busybox -- sh -c \
\"/bin/busybox sed /cttyhack/d /init > /run.sh; exec /bin/busybox sh /run.sh\"";
const IMAGES: [(&str, &str); 3] = [("bios", "fw_dynamic.bin"), ("kernel", "Image"), ("initrd", "initrd")];
const SNAPSHOT_EVERY: &str = "50000000";
/// The number of instructions that are single-stepped before and after a snapshot. Kernel functions are
/// shorter than this.
const AROUND: u64 = 30_000;
/// The maximum number of stack words to try as the watched word. Each attempt costs a few snapshot restores.
const WORDS_MAX: usize = 4;
/// The number of code bytes that are compared, starting at an instruction.
const CODE_BYTES: usize = 8;
const PAGE: usize = 4096;
const WORD: usize = 8;
/// The number of the stack pointer register, `x2`.
const SP: usize = 2;
/// The mask of a 44-bit physical page number.
const PPN: u64 = (1 << 44) - 1;

/// The result of single-stepping across a snapshot.
struct Walk {
    from: u64,
    /// The pc of each instruction, and whether it runs in the kernel.
    steps: Vec<(u64, bool)>,
    /// The icounts of the instructions that changed each word of the stack page, by the word's address.
    changes: BTreeMap<u64, Vec<u64>>,
}

impl Walk {
    fn new(replay: &mut Replay, from: u64, to: u64) -> Walk {
        seek(replay, from);
        let page = replay.machine().hart().x[SP] & !(PAGE as u64 - 1);
        let mut walk = Walk { from, steps: vec![], changes: BTreeMap::new() };
        let mut before: Option<[u8; PAGE]> = None;
        let mut now: [u8; PAGE] = [0; PAGE];
        for icount in from..to {
            let machine = replay.machine();
            walk.steps.push((machine.hart().pc, machine.hart().mode == Privilege::Supervisor));
            if machine.peek(page, &mut now) == PAGE {
                walk.compare(page, before.as_ref().unwrap_or(&now), &now, icount);
                before = Some(now);
            }
            assert_eq!(replay.run_forward(icount + 1, &mut |_| false), Ok(Stop::Reached));
        }
        walk
    }

    /// Records which words the instruction before `icount` changed.
    fn compare(&mut self, page: u64, before: &[u8; PAGE], now: &[u8; PAGE], icount: u64) {
        if before == now {
            return;
        }
        for (word, (old, new)) in before.chunks(WORD).zip(now.chunks(WORD)).enumerate() {
            if old != new {
                self.changes.entry(page + (word * WORD) as u64).or_default().push(icount - 1);
            }
        }
    }

    fn pc(&self, icount: u64) -> u64 {
        self.steps[(icount - self.from) as usize].0
    }

    /// Returns whether the kernel executes this instruction and its two neighbours in sequence, without a
    /// trap or a jump.
    fn is_sequential(&self, icount: u64) -> bool {
        let first = (icount - self.from).checked_sub(1).map(|first| first as usize);
        let Some(three) = first.and_then(|first| self.steps.get(first..first + 3)) else { return false };
        let is_next = |pair: &[(u64, bool)]| matches!(pair[1].0.wrapping_sub(pair[0].0), 2 | 4);
        three.iter().all(|step| step.1) && three.windows(2).all(is_next)
    }

    /// Returns the icount of the first instruction after `second` whose pc has not been executed since
    /// `first`.
    fn first_new_pc(&self, first: u64, second: u64) -> Option<u64> {
        let is_new = |at: &u64| (first..*at).all(|before| self.pc(before) != self.pc(*at));
        let end = self.from + self.steps.len() as u64;
        (second + 1..end).filter(|at| self.is_sequential(*at)).find(is_new)
    }
}

/// The positions at which gdb is expected to stop.
struct Plan {
    /// The single-step trace, which has the pc for each position.
    walk: Walk,
    /// The address of a word on the kernel stack. The instruction at `first` changes it before the snapshot,
    /// and the next write is at `second`, after the snapshot.
    word: u64,
    first: u64,
    second: u64,
    /// The icount of the first read of the word between the two writes.
    read: u64,
    /// An icount after `second` whose pc has not been executed since `first`.
    breakpoint: u64,
    /// The physical address of the instruction at `second`.
    physical: u64,
}

impl Plan {
    fn new(origin: RecordingOrigin, snapshots: &[u64], end: u64) -> Plan {
        let mut replay = Replay::new(Box::new(origin)).unwrap();
        let is_within = |snapshot: &&u64| **snapshot > AROUND && **snapshot + AROUND < end;
        let plan = snapshots.iter().filter(is_within).find_map(|at| Plan::around(&mut replay, *at));
        plan.expect("no snapshot has writes to a kernel stack word both before and after it")
    }

    fn around(replay: &mut Replay, snapshot: u64) -> Option<Plan> {
        let walk = Walk::new(replay, snapshot - AROUND, snapshot + AROUND);
        let candidates: Vec<(u64, u64, u64)> = walk
            .changes
            .iter()
            .filter_map(|(word, changes)| {
                let after = changes.partition_point(|change| *change < snapshot);
                let first = *changes.get(after.checked_sub(1)?)?;
                let second = *changes.get(after)?;
                // gdb starts one instruction before the first write, so that earlier instruction must not
                // also change the word.
                let is_alone = after < 2 || changes[after - 2] + 1 < first;
                let is_sequential = walk.is_sequential(first) && walk.is_sequential(second);
                let is_in_page = walk.pc(second) as usize % PAGE <= PAGE - CODE_BYTES;
                (is_alone && is_sequential && is_in_page).then_some((*word, first, second))
            })
            .take(WORDS_MAX)
            .collect();
        let (word, first, second, read) = candidates.into_iter().find_map(|(word, first, second)| {
            let read = next_access(replay, word, AccessKind::Read, first + 1, second)?;
            let write = next_access(replay, word, AccessKind::Write, first + 1, second + 1)?;
            (write == second && walk.is_sequential(read)).then_some((word, first, second, read))
        })?;
        let breakpoint = walk.first_new_pc(first, second)?;
        seek(replay, second);
        let physical = translate(replay.machine(), walk.pc(second));
        Some(Plan { walk, word, first, second, read, breakpoint, physical })
    }
}

fn seek(replay: &mut Replay, icount: u64) {
    assert_eq!(replay.goto(icount), Ok(Stop::Reached));
    replay.settle();
}

/// Returns the icount of the first instruction in `from..to` that accesses a word.
fn next_access(replay: &mut Replay, word: u64, kind: AccessKind, from: u64, to: u64) -> Option<u64> {
    seek(replay, from);
    let watchpoints = vec![Watchpoint { address: word, bytes: WORD as u64, kind }];
    replay.points = StopPoints { watchpoints, ..StopPoints::default() };
    let stop = replay.run_forward(to, &mut |_| false).unwrap();
    replay.points = StopPoints::default();
    matches!(stop, Stop::Found(_)).then(|| replay.icount())
}

/// Translates a virtual address by walking the page table, independently of the machine's MMU.
fn translate(machine: &Machine, address: u64) -> u64 {
    let satp = machine.hart().satp;
    let levels = match satp >> 60 {
        8 => 3,
        9 => 4,
        10 => 5,
        mode => panic!("the kernel runs with mode {mode} in satp"),
    };
    let mut table = (satp & PPN) << 12;
    for level in (0..levels).rev() {
        let shift = 12 + 9 * level;
        let at = table + (address >> shift & 0x1ff) * 8;
        let entry = machine.ram().load::<8>(at - RAM_BASE).unwrap();
        assert_eq!(entry & 1, 1, "{address:#x} is not mapped: {entry:#x} at {at:#x}");
        table = (entry >> 10 & PPN) << 12;
        // An entry with a read, write or execute bit is a leaf. Other entries point to the next table.
        if entry & 0b1110 != 0 {
            let offset = (1 << shift) - 1;
            return table & !offset | address & offset;
        }
    }
    panic!("the page table has no leaf entry for {address:#x}")
}

/// Returns the output of `heddle state` at an icount, including the requested memory.
async fn state(p: &Processes, at: u64, memory: &[&str]) -> Value {
    let at = at.to_string();
    let command = ["state", NAME, "--at", &at, "-o", "json", "--memory"];
    p.heddle(&[&command[..], memory].concat()).await.expect(0).json()
}

/// Converts the output of gdb's `x/8xb` to the hex format of `heddle state`.
fn bytes(output: &str) -> String {
    let lines = output.lines().filter_map(|line| line.split_once(":\t"));
    lines.flat_map(|(_, bytes)| bytes.split_whitespace()).map(|byte| byte.trim_start_matches("0x")).collect()
}

/// Starts a cluster and records the guest from power-on to poweroff. Reports a skipped test and returns
/// `None` if the guest's files are missing.
async fn recorded() -> Option<Processes> {
    let files = root().join("target/guests/riscv");
    if !files.join("stamp").exists() {
        skip(format_args!("{} is missing: run tests/riscv-guest", files.display()));
        return None;
    }
    let p = Processes::start(1, 20_000).await;
    let mut record = p.command();
    record.args(["record", "builtin", "--name", NAME, "--memory", "256M", "--append", APPEND]);
    record.args(["--snapshot-every", SNAPSHOT_EVERY]);
    for (option, file) in IMAGES {
        record.arg(format!("--{option}")).arg(files.join(file));
    }
    let output = tokio::task::spawn_blocking(move || run(&mut record, b"")).await.unwrap().expect(0);
    assert!(output.out.contains("reboot: Power down"), "{}", output.out);
    Some(p)
}

#[tokio::test(flavor = "multi_thread")]
async fn gdb_stops_in_the_kernel_in_both_directions_across_a_snapshot() {
    let Some(p) = recorded().await else { return };
    let row = p.row(NAME).await.unwrap();
    let id = Manifest::decode(&row.manifest).unwrap().id;
    let blocks = BlockCache::new(p.client.store.clone());
    let origin = RecordingOrigin::fetch(&p.client.store, &blocks, id).await.unwrap();
    let snapshots: Vec<u64> = row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
    let end = row.committed_icount;
    let plan = tokio::task::spawn_blocking(move || Plan::new(origin, &snapshots, end)).await.unwrap();
    let Plan { walk, word, first, second, read, breakpoint, physical } = &plan;

    // Reading by virtual address must return the same bytes as reading at the translated physical address.
    let pc = walk.pc(*second);
    let by_kernel = state(&p, *second, &[&format!("{pc:#x}:{CODE_BYTES}"), "--virtual"]).await;
    let by_ram = state(&p, *second, &[&format!("{physical:#x}:{CODE_BYTES}")]).await;
    assert_eq!(by_kernel["mode"], "supervisor", "{by_kernel}");
    assert_eq!(by_kernel["pc"], format!("{pc:#x}"));
    assert_eq!(by_kernel["memory"]["bytes"], by_ram["memory"]["bytes"], "{pc:#x} is {physical:#x}");

    let session = Session::start(p.command(), NAME, first - 1, &[]);
    let watch = format!("watch -l *(long *){word:#x}");
    let rwatch = format!("rwatch -l *(long *){word:#x}");
    let hbreak = format!("hbreak *{:#x}", walk.pc(*breakpoint));
    // After a watchpoint hit, gdb steps over the access in the direction of execution.
    let moves: [(&[&str], u64); 8] = [
        (&[], first - 1),
        (&[&watch, "continue"], first + 1),
        (&["delete", &rwatch, "continue"], read + 1),
        (&["reverse-continue"], *read),
        (&["delete", &watch, "continue"], second + 1),
        (&["reverse-continue", "x/8xb $pc"], *second),
        (&["reverse-continue"], *first),
        (&["delete", &hbreak, "continue"], *breakpoint),
    ];
    let steps: Vec<&str> =
        moves.iter().flat_map(|(steps, _)| [*steps, &["monitor icount", "p/x $pc"]].concat()).collect();
    let output = session.gdb(&steps).await;
    let icounts = icounts(&output);
    let pcs = moves.map(|(_, icount)| format!("{:#x}", walk.pc(icount)));
    assert_eq!(icounts, moves.map(|(_, icount)| icount), "{output}");
    assert_eq!(values(&output), pcs, "{output}");
    assert_eq!(by_kernel["memory"]["bytes"], bytes(&output), "{output}");
    drop(session);
    p.cluster.stop().await;
}
