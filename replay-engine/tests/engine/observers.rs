//! Tests that observers see complete and correct events, which do not depend on the JIT.

use crate::jit::program::DATA;
use crate::jit::{EAGER, INSTRUCTIONS, start};
use heddle_proto::manifest::{Positions, Sleep};
use heddle_replay_engine::machine::hart::Trap;
use heddle_replay_engine::machine::observe::{
    AccessKind, ExecutedBlock, Interest, MemoryAccess, Observer, Watch,
};
use heddle_replay_engine::machine::{Execution, Machine, RAM_BASE};
use heddle_replay_engine::{AsyncQueue, Emulator, guest, schedule};
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

#[derive(Debug, Default, PartialEq)]
struct Events {
    /// The hart and the pc of each instruction, in the order of their icounts.
    instructions: Vec<(usize, u64)>,
    blocks: Vec<(usize, u64, ExecutedBlock)>,
    accesses: Vec<(u64, u64, MemoryAccess)>,
    device_writes: Vec<Range<u64>>,
    traps: Vec<(u64, Trap)>,
}

struct Logger(Interest, Events);

impl Observer for Logger {
    fn interest(&self) -> Interest {
        self.0.clone()
    }

    fn instruction(&mut self, machine: &Machine) {
        self.1.instructions.push((machine.current_hart(), machine.hart().pc));
    }

    fn blocks(&mut self, machine: &Machine, mut icount: u64, blocks: &[ExecutedBlock]) {
        for block in blocks {
            self.1.blocks.push((machine.current_hart(), icount, *block));
            icount += u64::from(block.instructions);
        }
    }

    fn access(&mut self, machine: &Machine, access: &MemoryAccess) {
        let mut bytes = [0; 8];
        if let Some(stored) = machine.ram().slice(access.physical_address - RAM_BASE, access.bytes) {
            bytes[..access.bytes].copy_from_slice(stored);
            assert_eq!(access.value, u64::from_le_bytes(bytes), "{access:?}");
        }
        self.1.accesses.push((machine.icount(), machine.hart().pc, *access));
    }

    fn device_write(&mut self, _: &Machine, addresses: Range<u64>) {
        self.1.device_writes.push(addresses);
    }

    fn trap(&mut self, machine: &Machine, trap: Trap) {
        self.1.traps.push((machine.icount(), trap));
    }
}

/// The icount at which the observer is attached, when the caches are already warm.
const ATTACH_AT: u64 = 3000;

/// Returns the events of a random program, and the number of instructions that ran as native code meanwhile.
fn observe(seed: u64, execution: Execution, interest: Interest) -> (Events, u64) {
    let mut guest = start(seed, execution);
    guest.run(ATTACH_AT);
    let before = guest.machine().native_instructions();
    guest.machine_mut().attach(Logger(interest, Events::default()));
    guest.run(INSTRUCTIONS);
    let Logger(_, events) = guest.machine_mut().detach().unwrap();
    (events, guest.machine().native_instructions() - before)
}

fn watch(address: u64, bytes: u64, is_physical: bool, kind: AccessKind) -> Interest {
    Interest { watches: vec![Watch { address, bytes, is_physical, kind }], ..Interest::default() }
}

#[test]
fn blocks_cover_every_instruction_once() {
    let mut traps = 0;
    let mut native = 0;
    for seed in 0..40 {
        let (steps, _) = observe(seed, EAGER, Interest { instructions: true, ..Interest::default() });
        let interest = Interest { blocks: true, ..Interest::default() };
        let (interpreted, _) = observe(seed, Execution::Interpreter, interest.clone());
        let (compiled, count) = observe(seed, EAGER, interest);
        assert!(interpreted == compiled && compiled.traps == steps.traps, "seed {seed}");
        let mut next = ATTACH_AT;
        for (hart, icount, block) in compiled.blocks {
            assert_eq!((icount, (hart, block.pc)), (next, steps.instructions[(next - ATTACH_AT) as usize]));
            next += u64::from(block.instructions);
        }
        assert_eq!(next - ATTACH_AT, steps.instructions.len() as u64, "seed {seed}");
        traps += steps.traps.len();
        native += count;
    }
    assert!(traps > 400, "{traps}");
    assert!(native > 30 * INSTRUCTIONS || Execution::check_jit().is_err(), "{native}");
}

#[test]
fn watched_range_reports_its_accesses_and_no_others() {
    let mut reported = [0; 2];
    for seed in 0..40 {
        // Watch all data pages, so that no access to them can take the fast path.
        let (all, _) = observe(seed, Execution::Interpreter, watch(DATA, 3 * 4096, true, AccessKind::Any));
        let is_physical = seed % 2 == 0;
        let kind = [AccessKind::Read, AccessKind::Write][seed as usize / 2 % 2];
        let start_of = |access: &MemoryAccess| {
            if is_physical { access.physical_address } else { access.virtual_address }
        };
        let page = DATA + 4096..DATA + 8192;
        let mut ranges = vec![page.clone(), page.start - 3..page.start + 3];
        // Add the first byte of an access, its last byte, and the bytes next to them.
        let mut in_page = all.accesses.iter().map(|(_, _, access)| access).filter(|access| {
            page.contains(&start_of(access)) && access.is_store == (kind == AccessKind::Write)
        });
        if let Some(access) = in_page.next_back() {
            let first = start_of(access);
            let end = start_of(access) + access.bytes as u64;
            ranges.extend([first - 1, first, end - 1, end].map(|byte| byte..byte + 1));
        }
        for range in ranges {
            let mut expected = all.accesses.clone();
            expected.retain(|(_, _, access)| {
                let overlaps =
                    start_of(access) < range.end && start_of(access) + access.bytes as u64 > range.start;
                overlaps && access.is_store == (kind == AccessKind::Write)
            });
            let interest = watch(range.start, range.end - range.start, is_physical, kind);
            for execution in [Execution::Interpreter, EAGER] {
                let (events, _) = observe(seed, execution, interest.clone());
                assert!(events.accesses == expected, "seed {seed} with {execution:?} and {range:x?}");
                assert_eq!(events.device_writes, []);
            }
            reported[usize::from(range == page)] += expected.len();
        }
    }
    assert!(reported[0] > 100 && reported[1] > 5000, "{reported:?}");
}

#[test]
fn accesses_next_to_a_watched_byte_run_as_native_code() {
    let native = |bytes| {
        (0..10)
            .map(|seed| observe(seed, EAGER, watch(DATA + 6000, bytes, true, AccessKind::Any)).1)
            .sum::<u64>()
    };
    // A watch that extends into the next page makes the interpreter handle every access to both pages.
    let unwatched = native(0);
    let byte = native(1);
    let pages = native(4096);
    assert!(
        10 * (unwatched - byte) < unwatched - pages || Execution::check_jit().is_err(),
        "{unwatched} {byte} {pages}"
    );
}

#[test]
fn footprint_has_every_access_and_the_last_stores() {
    let mut compared = 0;
    for seed in 0..60 {
        let (events, _) = observe(seed, Execution::Interpreter, watch(0, u64::MAX, true, AccessKind::Any));
        let mut last_stores = HashMap::new();
        for (icount, pc, access) in events.accesses.iter().filter(|(.., access)| access.is_store) {
            let bytes = access.physical_address..access.physical_address + access.bytes as u64;
            last_stores.extend(bytes.map(|address| (address / 4 * 4, (*icount, *pc, *access))));
        }
        let pages = |access: &MemoryAccess| (access.virtual_address >> 12, access.physical_address >> 12);
        let pages = BTreeSet::from_iter(events.accesses.iter().map(|(.., access)| pages(access)));
        for execution in [Execution::Interpreter, EAGER] {
            let mut guest = start(seed, execution);
            guest.run(ATTACH_AT);
            let listed = (0..3 * 4096).step_by(24).map(|offset| DATA + offset..DATA + offset + 12);
            guest.machine_mut().track_footprint(listed.collect());
            guest.run(INSTRUCTIONS);
            let (footprint, written) = guest.machine().footprint().unwrap();
            let found = BTreeSet::from_iter(footprint.pages().map(|mapping| (mapping.vpn, mapping.ppn)));
            assert_eq!(found, pages, "seed {seed}");
            for address in (DATA..DATA + 3 * 4096).step_by(4) {
                let at = address - RAM_BASE;
                let expected = last_stores.get(&address).copied();
                // Native code also marks the word of a conditional store that fails.
                let may_be_extra = expected.is_none() && execution == EAGER;
                assert!(written.is_written(at) == expected.is_some() || may_be_extra, "seed {seed}, {at:#x}");
                if let Some(store) = footprint.last_store(at).filter(|_| written.is_listed(at)) {
                    assert_eq!(Some((store.icount, store.pc, store.access)), expected, "seed {seed}");
                    compared += 1;
                }
            }
        }
    }
    assert!(compared > 200, "{compared}");
}

#[test]
fn writes_by_a_disk_are_reported() {
    let machine = guest::short(1, 1).unwrap();
    let positions =
        Positions { check_every: 1 << 20, digest_every: 1 << 30, snapshot_every: 0, snapshots_at: vec![] };
    let queue = AsyncQueue::default();
    let mut emulator = Emulator::record(machine, positions, Sleep::Off, queue.clone());
    emulator
        .machine_mut()
        .attach(Logger(watch(RAM_BASE, 1 << 20, true, AccessKind::Write), Events::default()));
    schedule::record(&mut emulator, &queue, 1, vec![], 4_000_000);
    let Logger(_, events) = emulator.machine_mut().detach().unwrap();
    assert!(
        events.device_writes.iter().any(|written| written.end - written.start >= 512),
        "{:?}",
        events.device_writes
    );
}
