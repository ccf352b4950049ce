//! Picks the end of a step by line from the executions of the statements in a thread's open calls.
//!
//! A hit belongs to one of these calls if it has the call's frame address. That excludes recursion and other threads,
//! without any knowledge of the guest's kernel. Only processes can have their stacks at the same address. An earlier or a
//! later call from the same place has that address too, but a hit at the function's entry separates it.

use super::address_space::AddressSpace;
use crate::guest_symbols::GuestSymbols;
use heddle_observe::hits::{Kind, RawHit};
use heddle_proto::question::{Direction, LineStep, Position, StepEnd};
use heddle_symbols::{Activation, Architecture, Guest, Register, ReturnPoint, Symbols, Tasks};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// The file and the number of a line in a function, followed by those in the functions that are inlined there.
type Line = Arc<[LinePart]>;
type LinePart = (Option<String>, Option<u32>);

/// The distance within which the frame address of assembly code may vary, because it pushes without unwind tables.
const PUSHED_BYTES_MAX: u64 = 128;

/// The state of one step.
#[derive(Clone)]
pub(crate) struct Stepper {
    thread: Arc<Thread>,
    direction: Direction,
    phase: Phase,
    /// The icounts whose hits count.
    icounts: Range<u64>,
    /// The hits that have been examined, but whose exact icounts are not known yet.
    examined: VecDeque<(RawHit, Option<Sighting>)>,
    /// The number of inner calls that are known to have ended, or not to have started.
    absent: usize,
    /// The latest line that each call has started. Forwards, there is only the first one.
    ends: BTreeMap<usize, End>,
}

/// The thing that a stepper looks for. A busy wait can run one line millions of times, so a step back to the start of a
/// long line does not observe all of that line.
#[derive(Clone)]
enum Phase {
    /// The end of the step.
    End,
    /// The last hit that is not on this line.
    BeforeLine(Sighting),
    /// The first hit on this line.
    OnLine(Sighting),
}

/// The thread that steps, as it is at the start.
pub(crate) struct Thread {
    symbols: Arc<GuestSymbols>,
    architecture: Architecture,
    processes: Processes,
    process: Option<u64>,
    /// The calls, innermost first.
    calls: Vec<Call>,
}

/// Identifies the process that a CPU runs.
#[derive(Clone)]
pub(crate) struct Processes(Option<Arc<Tasks>>);

struct Call {
    activation: Activation,
    code: Vec<Range<u64>>,
    /// The current line. It and the others leave out the inlined functions that the step passes over.
    line: Line,
    /// The line of each statement of the function, by its first address.
    statements: BTreeMap<u64, Line>,
    entry: Option<u64>,
    /// Whether the function changes its stack. Otherwise a loop may lead to its entry too.
    has_prologue: bool,
}

/// A hit in one of the thread's calls.
#[derive(Clone)]
struct Sighting {
    call: usize,
    /// The line, or `None` at the start of a callee.
    line: Option<Line>,
    /// Whether another call of the same function would have looked the same.
    is_doubtful: bool,
}

#[derive(Clone)]
struct End {
    sighting: Sighting,
    position: Position,
    /// The address in the symbol table.
    address: u64,
    /// Whether the line cannot have started before `position`.
    is_start: bool,
}

impl Processes {
    /// This call blocks.
    pub fn new(symbols: &GuestSymbols) -> Processes {
        Processes(symbols.tasks().filter(|tasks| !tasks.is_rtos()))
    }

    /// Returns a number for the running process. Linux may use another page table in the kernel than in user mode.
    pub fn running(&self, guest: &mut dyn Guest, architecture: Architecture) -> Option<u64> {
        match &self.0 {
            Some(tasks) => tasks.running_address(guest).ok(),
            None => AddressSpace::of(guest, architecture).root,
        }
    }
}

impl Thread {
    /// Reads the line tables of the calls' functions, for `step`. This call blocks.
    pub fn new(
        symbols: Arc<GuestSymbols>,
        architecture: Architecture,
        processes: Processes,
        process: Option<u64>,
        activations: Vec<Activation>,
        step: LineStep,
    ) -> Thread {
        let call = |activation: Activation| {
            let code = symbols.table.function_parts(activation.address);
            let mut current = lines_at(&symbols.table, activation.address);
            current.truncate((activation.frame + 1).saturating_sub(step.frame));
            let mut starts = vec![];
            for part in &code {
                symbols
                    .table
                    .visit_statements(part.clone(), |one| starts.push(one.addresses.start.max(part.start)));
            }
            let with_line = |address| {
                let mut line = lines_at(&symbols.table, address);
                line.truncate(depth(&line, &current, step.direction));
                (address, Line::from(line))
            };
            let statements = BTreeMap::from_iter(starts.into_iter().map(with_line));
            let entry = code.first().map(|main| main.start);
            let rule =
                |address: u64| symbols.table.frame_address(address, |number| Some(u64::from(number) << 32));
            let has_prologue =
                entry.is_some_and(|entry| statements.keys().any(|address| rule(*address) != rule(entry)));
            Call { activation, code, line: current.into(), statements, entry, has_prologue }
        };
        let calls = activations.into_iter().map(call).collect();
        Thread { symbols, architecture, processes, process, calls }
    }

    /// Returns whether any of the calls has source lines.
    pub fn has_lines(&self) -> bool {
        self.calls.iter().any(|call| !call.statements.is_empty())
    }

    fn sight(&self, hit: &RawHit, direction: Direction, guest: &mut dyn Guest) -> Option<Sighting> {
        let callee = (direction == Direction::Into).then(|| self.sight_callee(hit, guest)).flatten();
        let sighting = callee.or_else(|| self.sight_statement(hit, direction, guest))?;
        if !AddressSpace::of(guest, self.architecture).is_in_user_mode {
            return Some(sighting);
        }
        match self.process.zip(self.processes.running(guest, self.architecture)) {
            Some((own, running)) => (own == running).then_some(sighting),
            None => Some(Sighting { is_doubtful: true, ..sighting }),
        }
    }

    fn sight_statement(&self, hit: &RawHit, direction: Direction, guest: &mut dyn Guest) -> Option<Sighting> {
        let register = |number| guest.register(self.architecture, Register::Dwarf(number));
        let frame_address = self.symbols.table.frame_address(hit.code(), register);
        self.calls.iter().enumerate().find_map(|(index, call)| {
            let line = call.statements.get(&hit.code()).filter(|line| call.may_end_at(line, direction))?;
            call.sight(index, Some(line.clone()), frame_address)
        })
    }

    fn sight_callee(&self, hit: &RawHit, guest: &mut dyn Guest) -> Option<Sighting> {
        let table = &self.symbols.table;
        table.function_at(hit.code()).filter(|function| function.address == hit.code())?;
        let point = ReturnPoint::of_call(guest, self.architecture)?;
        let sighting = self.calls.iter().enumerate().find_map(|(index, call)| {
            let caller = point.pc.wrapping_sub(1).wrapping_add(call.activation.shift);
            call.code.iter().find(|part| part.contains(&caller))?;
            // The callee has not changed a frame pointer yet.
            let register = |number| match number == self.architecture.stack_pointer() {
                true => Some(point.sp),
                false => guest.register(self.architecture, Register::Dwarf(number)),
            };
            call.sight(index, None, table.frame_address(caller, register))
        })?;
        table.frame(hit.code()).line.map(|_| sighting)
    }
}

impl Call {
    fn is_at_entry(&self) -> bool {
        self.entry == Some(self.activation.address)
    }

    fn may_end_at(&self, line: &Line, direction: Direction) -> bool {
        direction == Direction::Back || self.line != *line
    }

    fn sight(&self, call: usize, line: Option<Line>, frame_address: Option<u64>) -> Option<Sighting> {
        let distance =
            self.activation.frame_address.zip(frame_address).map(|(own, other)| own.abs_diff(other));
        let distance_max = if self.has_prologue { 0 } else { PUSHED_BYTES_MAX };
        let is_near = distance.is_none_or(|distance| distance <= distance_max);
        is_near.then_some(Sighting { call, line, is_doubtful: distance != Some(0) })
    }
}

impl Stepper {
    /// Starts a search that has no icounts yet.
    pub fn new(thread: Arc<Thread>, direction: Direction) -> Stepper {
        let has_not_started = |call: &Call| call.is_at_entry() && call.has_prologue;
        let absent =
            usize::from(direction == Direction::Back && thread.calls.first().is_some_and(has_not_started));
        Stepper {
            thread,
            direction,
            phase: Phase::End,
            icounts: 0..0,
            absent,
            examined: VecDeque::new(),
            ends: BTreeMap::new(),
        }
    }

    /// Returns the addresses to observe, in ascending order.
    pub fn points(&self) -> Vec<u64> {
        let Thread { calls, symbols, .. } = &*self.thread;
        let mut points = BTreeSet::new();
        for call in calls {
            let ends = call.statements.iter().filter(|(_, line)| call.may_end_at(line, self.direction));
            points.extend(ends.map(|(address, _)| *address));
        }
        if self.direction == Direction::Into {
            points.extend(symbols.table.function_ranges().map(|code| code.start));
        }
        if let Phase::BeforeLine(Sighting { call, line, .. }) = &self.phase {
            let Call { statements, entry, has_prologue, .. } = &calls[*call];
            let start = entry.filter(|_| *has_prologue);
            points.retain(|point| statements.get(point) != line.as_ref() || Some(*point) == start);
        }
        points.into_iter().collect()
    }

    /// Looks for the last hit before a line, if the hits so far have shown that line but not its start.
    pub fn skip_long_line(&mut self) {
        if let (Phase::End, Some(end)) = (&self.phase, self.ends.values().next()) {
            self.phase = Phase::BeforeLine(end.sighting.clone());
        }
    }

    /// Returns the search for the first hit on the line that [`Stepper::skip_long_line`] has skipped, if it has.
    pub fn for_skipped_line(&self) -> Option<Stepper> {
        let Phase::BeforeLine(line) = &self.phase else { return None };
        Some(Stepper { phase: Phase::OnLine(line.clone()), ..self.clone() })
    }

    /// Continues with the next range of icounts or, backwards, starts again with a longer one.
    pub fn within(self, icounts: Range<u64>) -> Stepper {
        Stepper { icounts, examined: VecDeque::new(), ends: BTreeMap::new(), ..self }
    }

    /// Returns the end of the step, and whether it may lie in another call of its function. `is_whole` says that the
    /// recording has no earlier hits.
    pub fn end(&self, is_whole: bool) -> Option<(StepEnd, bool)> {
        let End { sighting, position, address, .. } =
            self.ends.values().next().filter(|end| end.is_start || is_whole)?;
        let call = &self.thread.calls[sighting.call];
        let passes_entry = self.direction == Direction::Back && call.is_at_entry();
        let lines = lines_at(&self.thread.symbols.table, *address);
        let depth = depth(&lines, &call.line, self.direction);
        let end = StepEnd { position: *position, frame: lines.len().saturating_sub(depth) };
        Some((end, sighting.is_doubtful || passes_entry))
    }

    pub(super) fn wants_hits(&self) -> bool {
        self.ends.is_empty() || (self.direction == Direction::Back && !matches!(self.phase, Phase::OnLine(_)))
    }

    /// Reads the guest at a hit. [`Stepper::add`] follows, unless the instruction turns out not to run.
    pub(super) fn examine(&mut self, hit: &RawHit, guest: &mut dyn Guest) {
        // An early hit may yet move back by one instruction.
        let is_near = (self.icounts.start..=self.icounts.end).contains(&hit.icount);
        if hit.kind == Kind::Point && is_near && self.wants_hits() {
            self.examined.push_back((*hit, self.thread.sight(hit, self.direction, guest)));
        }
    }

    /// Applies an examined hit, which now has its exact icount.
    pub(super) fn add(&mut self, hit: &RawHit) {
        let is_same =
            |(other, _): &(RawHit, _)| other.pc == hit.pc && other.icount.wrapping_sub(hit.icount) <= 1;
        let Some(index) = self.examined.iter().position(is_same) else { return };
        let sighting = self.examined.drain(..=index).next_back().and_then(|(_, sighting)| sighting);
        let Some(sighting) = sighting.filter(|_| self.icounts.contains(&hit.icount) && self.wants_hits())
        else {
            return;
        };
        let position = Position { icount: hit.icount, cpu: Some(hit.cpu.into()) };
        let is_wanted = match &self.phase {
            Phase::End => return self.add_to_step(sighting, hit, position),
            Phase::BeforeLine(long) => sighting.call >= long.call,
            Phase::OnLine(long) => (long.call, &long.line) == (sighting.call, &sighting.line),
        };
        if is_wanted {
            self.ends =
                [(sighting.call, End { sighting, position, address: hit.code(), is_start: true })].into();
        }
    }

    fn add_to_step(&mut self, sighting: Sighting, hit: &RawHit, position: Position) {
        if sighting.call < self.absent {
            return;
        }
        let call = &self.thread.calls[sighting.call];
        let is_entry = sighting.line.is_some() && call.entry == Some(hit.code());
        let is_new_call = is_entry && call.has_prologue;
        let is_backward = self.direction == Direction::Back;
        if is_new_call && !is_backward {
            self.absent = sighting.call + 1;
            return;
        }
        // The inner calls that have been seen so far were earlier ones.
        self.ends.retain(|call, _| *call >= sighting.call);
        if !is_new_call && self.ends.get(&sighting.call).is_some_and(|end| end.sighting.line == sighting.line)
        {
            return;
        }
        let is_start = !is_backward || is_new_call || !self.ends.is_empty();
        let sighting =
            Sighting { is_doubtful: sighting.is_doubtful || (is_entry && !is_backward), ..sighting };
        self.ends.insert(sighting.call, End { sighting, position, address: hit.code(), is_start });
    }
}

/// Returns the parts of the [`Line`] at an address.
fn lines_at(symbols: &Symbols, address: u64) -> Vec<LinePart> {
    symbols.frames(address).into_iter().rev().map(|frame| (frame.file, frame.line)).collect()
}

/// Returns the number of a line's parts that count for a step from `current`. The others are inlined calls to pass over.
fn depth(line: &[LinePart], current: &[LinePart], direction: Direction) -> usize {
    let unchanged = line.iter().zip(current).take_while(|(new, old)| new == old).count();
    if direction == Direction::Into { line.len() } else { (unchanged + 1).min(current.len()) }
}
