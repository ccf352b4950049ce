//! Cuts the instructions around a finding out of the recorded execution, with the state before and after them.

use super::item::{FILLER, Item, Role};
use crate::qemu::compare::sampling::quiet_icount;
use crate::qemu::compare::traces::{self, Executed};
use crate::qemu::compare::{Side, lockstep};
use crate::qemu::disassembly;
use crate::qemu::registers::parse_registers;
use crate::qemu::stepper::Reached;
use crate::qemu::timeline::is_trap;
use anyhow::{Context, Result, ensure};
use heddle_proto::verdict::Finding;
use std::collections::{BTreeMap, BTreeSet};

/// The most instructions up to the blamed one that a program has. A bug of the optimizer needs several.
const LENGTH_MAX: usize = 64;
/// The most instructions after the blamed one that a loop or a repeated string instruction may need to finish.
const FOLLOWING_MAX: u64 = 256;
/// The most steps that are read from a trace. An instruction that faults has a step of its own.
const STEPS_MAX: usize = 2 * (LENGTH_MAX + FOLLOWING_MAX as usize);
const TRACE_BYTES_MAX: usize = 8 << 20;
/// The size of the words in which memory is loaded and printed.
const WORD: u64 = 8;

/// The baseline's instructions around a finding, on the finding's CPU.
pub(super) struct History {
    steps: Vec<Executed>,
    /// The position of the blamed instruction in `steps`.
    blamed: usize,
    /// The text of the instruction at each address, if QEMU can disassemble it.
    disassembly: BTreeMap<u64, String>,
    /// The monitor's registers near the blamed instruction.
    dump: Vec<(String, String)>,
    /// The icounts of interrupts and exceptions.
    traps: BTreeSet<u64>,
}

/// The registers before an instruction.
pub(super) struct State<'a> {
    pub(super) next: Executed,
    /// The monitor's registers, for the settings that a trace lacks, such as x86's segments.
    pub(super) dump: &'a [(String, String)],
}

/// A run of instructions that includes the blamed one.
pub(super) struct Excerpt<'a> {
    /// The instructions in the order of their execution, each with its disassembly.
    pub(super) steps: Vec<(&'a Executed, &'a str)>,
    /// The code, with each instruction once.
    pub(super) instructions: Vec<Item>,
    pub(super) before: State<'a>,
    /// The memory that the instructions access, with its contents before them.
    pub(super) memory: Vec<Item>,
    /// The registers and that memory afterwards, unless a trap or the end of the span hides them.
    pub(super) after: Option<(State<'a>, Vec<Item>)>,
}

impl History {
    /// Replays the baseline with the tracer. `bytes` is the encoding of the finding's instruction.
    pub(super) fn read(side: &Side, finding: &Finding, bytes: &[u8]) -> Result<History> {
        let span = &side.span;
        let icount = finding.icount.saturating_sub(1);
        let first = icount.saturating_sub(LENGTH_MAX as u64).max(span.from.icount);
        let end = span.to.icount.min(finding.icount + FOLLOWING_MAX);
        let cpu = finding.hart.unwrap_or(0);
        let mut run = lockstep::Run::trace(side, first..end)?;
        ensure!(run.stepper.advance(quiet_icount(span, icount))? == Reached::Target, "the baseline is stuck");
        let mut trace = take_records(&mut run)?;
        run.stepper.selected = Some(cpu);
        let dump = parse_registers(&run.stepper.registers()?);
        let mut texts = BTreeMap::new();
        for Executed { pc, .. } in traces::instructions(&trace, cpu, STEPS_MAX) {
            texts.extend(disassembly::lines(|command| run.stepper.hmp(command), &format!("{pc:#x}"), 1)?);
        }
        // The guest may power off earlier.
        run.stepper.advance(end)?;
        trace.extend(take_records(&mut run)?);
        let steps = traces::instructions(&trace, cpu, STEPS_MAX);
        // An instruction that has faulted may run again at the same icount.
        let blamed = steps.iter().rposition(|step| step.icount == icount && step.bytes == bytes);
        let blamed = blamed.context("the trace lacks the instruction")?;
        texts.insert(steps[blamed].pc, finding.instruction.clone());
        let traps =
            span.events.iter().filter(|event| (first..=end).contains(&event.icount) && is_trap(event));
        Ok(History {
            steps,
            blamed,
            disassembly: texts,
            dump,
            traps: traps.map(|event| event.icount).collect(),
        })
    }

    /// Returns the instruction that follows `steps[at]` without a trap or another CPU's turn in between.
    fn successor(&self, at: usize) -> Option<&Executed> {
        let step = &self.steps[at];
        let next = self.steps.get(at + 1).filter(|next| next.icount == step.icount.wrapping_add(1))?;
        // The exception may also be that of the next instruction.
        let is_adjacent = next.pc == step.pc.wrapping_add(step.bytes.len() as u64);
        (is_adjacent || !self.traps.contains(&next.icount)).then_some(next)
    }

    /// Returns the largest length of an excerpt.
    pub(super) fn length_max(&self) -> usize {
        LENGTH_MAX.min(1 + (0..self.blamed).rev().take_while(|at| self.successor(*at).is_some()).count())
    }

    /// Returns `length` instructions that end with the blamed one, and the further rounds of any loop among them.
    pub(super) fn excerpt(&self, length: usize) -> Result<Excerpt<'_>> {
        let first = self.blamed + 1 - length;
        let addresses = BTreeSet::from_iter(self.steps[first..=self.blamed].iter().map(|step| step.pc));
        let mut last = self.blamed;
        while self.successor(last).is_some_and(|next| addresses.contains(&next.pc)) {
            last += 1;
        }
        let mut start = self.steps[first].clone();
        let mut end = self.successor(last).cloned();
        if last > self.blamed && end.is_none() {
            // On x86, an instruction that repeats itself counts in rcx. Two rounds show both directions of its branch.
            let rounds = (last - self.blamed).min(2);
            last = self.blamed + rounds - 1;
            let mut next = self.steps[last + 1].clone();
            ensure!(
                length == 1 && set_counter(&mut start, rounds as u64) && set_counter(&mut next, 0),
                "the instruction is in a loop that does not end within {FOLLOWING_MAX} instructions"
            );
            next.pc = next.pc.wrapping_add(next.bytes.len() as u64);
            end = Some(next);
        }
        let text = |step: &Executed| self.disassembly.get(&step.pc).map_or("", String::as_str);
        let steps = Vec::from_iter(self.steps[first..=last].iter().map(|step| (step, text(step))));
        let mut seen = BTreeSet::new();
        let code = steps.iter().filter(|(step, _)| seen.insert(step.pc));
        let [initial, result] = memory(&self.steps[first..=last])?;
        Ok(Excerpt {
            instructions: code.map(|(step, text)| Item::code(step.pc, &step.bytes, text)).collect(),
            steps,
            before: State { next: start, dump: &self.dump },
            memory: initial,
            after: end.map(|next| (State { next, dump: &self.dump }, result)),
        })
    }
}

fn take_records(run: &mut lockstep::Run) -> Result<Vec<u8>> {
    let output = run.take()?;
    ensure!(!output.is_truncated && output.records.len() <= TRACE_BYTES_MAX, "the trace is too large");
    Ok(output.records)
}

/// Sets x86's rcx before an instruction. Returns false if there is no such register.
fn set_counter(step: &mut Executed, count: u64) -> bool {
    let counter = step.registers.iter_mut().find(|(name, _)| name == "rcx");
    counter.map(|(_, value)| *value = count.to_le_bytes().into()).is_some()
}

/// Returns the words of memory that `steps` access, before and after them. The word after each store is included, to show
/// one that is too wide.
fn memory(steps: &[Executed]) -> Result<[Vec<Item>; 2]> {
    let addresses = |start: u64| (0..).map(move |offset| start.wrapping_add(offset));
    let mut initial = BTreeMap::new();
    let mut stored = BTreeMap::new();
    let mut words = BTreeSet::new();
    for step in steps {
        initial.extend(addresses(step.pc).zip(step.bytes.iter().copied()));
    }
    for step in steps {
        let has_device = step.port().is_some() || step.accesses.iter().any(|access| access.is_device);
        ensure!(!has_device, "the instruction accesses a device");
        for access in &step.accesses {
            let value =
                access.value.context("QEMU does not report the value that the instruction accesses")?;
            for (address, byte) in addresses(access.address).zip(value).take(access.size.into()) {
                // A lost store must not leave the right value.
                let other = if byte == FILLER { 0 } else { FILLER };
                initial.entry(address).or_insert(if access.is_store { other } else { byte });
                stored.extend(access.is_store.then_some((address, byte)));
                words.insert(address / WORD * WORD);
                words.extend(access.is_store.then(|| (address / WORD * WORD).wrapping_add(WORD)));
            }
        }
    }
    let items = |changes: &BTreeMap<u64, u8>| {
        let byte = |address| changes.get(&address).or(initial.get(&address)).copied().unwrap_or(FILLER);
        let item = |word: &u64| {
            Item::memory(*word, addresses(*word).take(WORD as usize).map(byte).collect(), Role::Status)
        };
        words.iter().map(item).collect()
    };
    Ok([items(&BTreeMap::new()), items(&stored)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_observe::trace::Access;

    /// Returns a history of one-byte instructions at these addresses.
    fn history(addresses: &[u64], blamed: usize, traps: &[u64]) -> History {
        let step = |(pc, icount): (&u64, u64)| Executed {
            icount,
            pc: *pc,
            bytes: vec![0x90],
            ..Executed::default()
        };
        let steps = addresses.iter().zip(0..).map(step).collect();
        History {
            steps,
            blamed,
            disassembly: BTreeMap::new(),
            dump: vec![],
            traps: traps.iter().copied().collect(),
        }
    }

    #[test]
    fn excerpts_stop_at_traps_and_finish_loops() {
        for (addresses, blamed, traps, expected) in [
            (&[1, 2, 3][..], 1, &[][..], "[2] Some(3); [1, 2] Some(3)"),
            (&[1, 7, 8, 9], 2, &[1], "[8] Some(9); [7, 8] Some(9)"),
            (&[2, 9], 0, &[1], "[2] None"),
            (&[2, 3], 0, &[1], "[2] Some(3)"),
            (&[2, 2, 3], 0, &[], "[2, 2] Some(3)"),
            (&[2, 2, 2], 0, &[], "endless"),
            (&[2, 1, 2, 1, 2], 1, &[], "[1] Some(2); endless"),
        ] {
            let history = history(addresses, blamed, traps);
            let describe = |length| match history.excerpt(length) {
                Ok(Excerpt { steps, after, .. }) => {
                    let addresses = Vec::from_iter(steps.iter().map(|(step, _)| step.pc));
                    format!("{addresses:?} {:?}", after.map(|(state, _)| state.next.pc))
                }
                Err(_) => "endless".into(),
            };
            assert_eq!(Vec::from_iter((1..=history.length_max()).map(describe)).join("; "), expected);
        }
    }

    #[test]
    fn memory_starts_with_the_loaded_values_and_differs_from_the_stored_ones() {
        let access = |address, value: u16, is_store| Access {
            address,
            size: 2,
            value: Some(u128::from(value).to_le_bytes()),
            is_store,
            is_device: false,
        };
        let accesses =
            vec![access(0x17, 0x1234, false), access(0x18, 0xff56, true), access(0x19, 0x78ff, false)];
        let lines = memory(&[Executed { accesses, ..Executed::default() }]).unwrap();
        let [before, after] = lines.map(|items| Vec::from_iter(items.iter().map(Item::line)).join(" "));
        assert_eq!(before, "[0x10]=34ffffffffffffff [0x18]=ffffffffff780012 [0x20]=ffffffffffffffff");
        assert_eq!(after, "[0x10]=34ffffffffffffff [0x18]=ffffffffff78ff56 [0x20]=ffffffffffffffff");
    }
}
