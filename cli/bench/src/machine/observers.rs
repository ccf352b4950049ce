//! Measures how much observers slow down a program that runs with the JIT.

use super::NO_TARGET;
use super::program::{FinishedProgram, Program};
use crate::Rows;
use anyhow::{Context, Result};
use heddle_replay_engine::machine::observe::{
    AccessKind, ExecutedBlock, Interest, MemoryAccess, Observer, Watch,
};
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use std::collections::HashMap;

const BASELINE: &str = "without an observer";
/// An instruction count at which a program has set up its stack.
const STACK_READY: u64 = 1_000_000;
/// The number of the register that holds the stack pointer.
const SP: usize = 2;
const PAGE: u64 = 4096;
/// The number of blocks that a [`BlockCounter`] counts outside its hash map.
const RECENT_BLOCKS: usize = 1 << 16;

/// Runs a program alternately without an observer and with each observer.
pub fn observers(rows: &mut Rows, program: &Program, runs: u32) -> Result<()> {
    // The cost of a watch depends on how often the program writes to the watched bytes, and to their page. Few
    // programs use the middle of RAM, and most write to their stack all the time.
    let stack_page = stack_pointer(program)? / PAGE * PAGE;
    let ranges = [
        ("a page in the middle of RAM", RAM_BASE + program.spec.memory_bytes / 2, PAGE),
        ("the lowest word of a stack page", stack_page, 8),
        ("a whole stack page", stack_page, PAGE),
    ];
    let mut counted = vec![];
    let mut watched = ranges.map(|_| vec![]);
    let mut writes = ranges.map(|_| 0);
    let mut instructions = 0;
    for _ in 0..runs {
        let FinishedProgram { cpu: plain, guest } = program.run(|_| {})?;
        instructions = guest.machine().icount();
        counted.push((program.run(|machine| machine.attach(BlockCounter::default()))?.cpu, plain));
        for (number, (_, address, bytes)) in ranges.into_iter().enumerate() {
            let run = program.run(|machine| machine.attach(WriteCounter { address, bytes, writes: 0 }))?;
            watched[number].push((run.cpu, plain));
            let counter = run.guest.machine().observer::<WriteCounter>();
            writes[number] = counter.context("the machine has lost its observer")?.writes;
        }
    }
    let name = &program.name;
    rows.pairs(&format!("{name}, counting instructions per block"), &counted, BASELINE, "CPU s", NO_TARGET);
    for (((range, ..), pairs), writes) in ranges.into_iter().zip(watched).zip(writes) {
        rows.pairs(&format!("{name}, watching {range}"), &pairs, BASELINE, "CPU s", NO_TARGET);
        let writes = writes as f64 / 1e6;
        let all = instructions as f64 / 1e6;
        rows.row(
            &format!("{name}, writes to {range}"),
            writes,
            "all instructions",
            all,
            "million",
            NO_TARGET,
        );
    }
    Ok(())
}

fn stack_pointer(program: &Program) -> Result<u64> {
    let mut guest = program.start()?;
    guest.run(STACK_READY);
    Ok(guest.machine().hart().x[SP])
}

/// Counts the executed instructions by the address of their block, as a profiler does.
struct BlockCounter {
    /// A direct-mapped cache of counters. A lookup in a hash map would take longer than most blocks do.
    recent: Vec<BlockCount>,
    /// The counts that have been evicted from the cache.
    others: HashMap<u64, u64>,
}

#[derive(Clone, Default)]
struct BlockCount {
    pc: u64,
    instructions: u64,
}

impl Default for BlockCounter {
    fn default() -> BlockCounter {
        BlockCounter { recent: vec![BlockCount::default(); RECENT_BLOCKS], others: HashMap::new() }
    }
}

impl Observer for BlockCounter {
    fn interest(&self) -> Interest {
        Interest { blocks: true, ..Interest::default() }
    }

    fn blocks(&mut self, _: &Machine, _: u64, blocks: &[ExecutedBlock]) {
        for block in blocks {
            let counter = &mut self.recent[block.pc as usize / 2 % RECENT_BLOCKS];
            if counter.pc == block.pc {
                counter.instructions += u64::from(block.instructions);
            } else {
                let new = BlockCount { pc: block.pc, instructions: block.instructions.into() };
                let evicted = std::mem::replace(counter, new);
                *self.others.entry(evicted.pc).or_default() += evicted.instructions;
            }
        }
    }
}

/// Counts the writes to a range of virtual addresses.
struct WriteCounter {
    address: u64,
    bytes: u64,
    writes: u64,
}

impl Observer for WriteCounter {
    fn interest(&self) -> Interest {
        let watch =
            Watch { address: self.address, bytes: self.bytes, is_physical: false, kind: AccessKind::Write };
        Interest { watches: vec![watch], ..Interest::default() }
    }

    fn access(&mut self, _: &Machine, _: &MemoryAccess) {
        self.writes += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_counter_sees_every_instruction() {
        let run = Program::compute(10).run(|machine| machine.attach(BlockCounter::default())).unwrap();
        let machine = run.guest.machine();
        let BlockCounter { recent, others } = machine.observer().unwrap();
        assert_eq!(
            recent.iter().map(|count| &count.instructions).chain(others.values()).sum::<u64>(),
            machine.icount()
        );
    }

    #[test]
    fn compute_guest_writes_only_to_the_watched_stack_page() {
        let mut rows = Rows::default();
        observers(&mut rows, &Program::compute(10), 1).unwrap();
        let writes = rows.0.iter().filter(|row| row.name.contains("writes to"));
        assert_eq!(writes.map(|row| row.ours > Some(0.0)).collect::<Vec<_>>(), [false, false, true]);
    }
}
