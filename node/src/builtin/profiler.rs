//! Feeds the blocks that the built-in machine executes to a call tree, to count instructions and to find calls.

use super::hits::{Hits, around, hit_at, instruction_bytes};
use super::shifts::Shifts;
use heddle_observe::call_tree::{CallTree, Switch};
use heddle_observe::code_pages::PAGE;
use heddle_observe::counts::{Executed, SpanCounts};
use heddle_observe::cursor::Cursor;
use heddle_observe::entries::register_digest;
use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::instructions::{Exit, InstructionSet};
use heddle_observe::job::{FunctionAt, Goal, Job, NO_FUNCTION};
use heddle_observe::probe_messages::Arrival;
use heddle_observe::summary::CallList;
use heddle_replay_engine::machine::Machine;
use heddle_replay_engine::machine::hart::Trap;
use heddle_replay_engine::machine::observe::{BlockExit, ExecutedBlock, Interest, Observer};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, mpsc};

const CACHE_ENTRIES: usize = 1 << 17;

/// A block that lies in one function, with its executions since it entered the cache.
#[derive(Clone, Copy)]
#[repr(align(32))]
struct Entry {
    pc: u64,
    function: u64,
    count: u64,
    shape: u32,
    exit: Exit,
}

/// An observer that maintains the call tree of each hart.
pub(super) struct Profiler {
    /// A direct-mapped cache of blocks. A lookup in a hash map would take longer than most blocks do.
    cache: Box<[Entry; CACHE_ENTRIES]>,
    /// The executions of each block by its address and shape, apart from those that the cache has counted.
    executed: HashMap<(u64, u32), Executed>,
    tree: CallTree,
    /// The cursor of each hart, and the address after its last block.
    harts: Vec<(Cursor, u64)>,
    job: Arc<Job>,
    shifts: Shifts,
    /// The shifts with which programs have run, if the job asks for their loads.
    loads: HashSet<u64>,
    /// The switches of tasks that another observer has found.
    switches: Option<mpsc::Receiver<Switch>>,
    pub(super) hits: Hits,
    /// The calls, if the job asks for a summary.
    pub(super) calls: Option<CallList>,
}

impl Profiler {
    pub(super) fn new(
        job: Arc<Job>,
        machine: &Machine,
        hits: Hits,
        switches: Option<mpsc::Receiver<Switch>>,
    ) -> Profiler {
        let empty = Entry { pc: 0, function: 0, count: 0, shape: 0, exit: Exit::Jump };
        let mut tree = CallTree::new(job.window, job.follows_tasks());
        let mut shifts = Shifts::default();
        let earlier = tree.take_over(&job.handover);
        let start = |(number, pc): (usize, u64)| {
            if let Some(cursor) = earlier.get(&(number as u8)) {
                return (*cursor, 0);
            }
            let mut cursor = Cursor::new(number as u32, machine.icount() == 0);
            if machine.icount() > 0 {
                // The hart's first event may be a trap, whose handler must know the function that it interrupts.
                let code = pc.wrapping_add(shifts.get(&job.programs, machine, number, pc));
                tree.enter(&mut cursor, code, job.function_at(code).function, machine.icount());
            }
            (cursor, 0)
        };
        let harts = machine.all_harts().map(|hart| hart.pc).enumerate().map(start).collect();
        Profiler {
            cache: vec![empty; CACHE_ENTRIES]
                .try_into()
                .unwrap_or_else(|_| unreachable!("the length is right")),
            executed: HashMap::new(),
            tree,
            harts,
            shifts,
            loads: HashSet::new(),
            switches,
            calls: job.summarized.as_ref().map(|_| CallList::default()),
            job,
            hits,
        }
    }

    /// Ends the span, and returns its counts without the guest's time.
    pub(super) fn finish(&mut self, machine: &Machine) -> SpanCounts {
        for number in 0..self.harts.len() {
            // Complete a call or a return that the hart's last instruction has made, because the next span cannot see it.
            if self.harts[number].0.end().is_some() {
                self.arrive(machine, number);
                self.enter_next(machine, number);
            }
        }
        if !self.job.is_profiled {
            return self.tree.hand_over(self.harts.iter().map(|(cursor, _)| cursor));
        }
        (0..CACHE_ENTRIES).for_each(|slot| self.evict(slot));
        SpanCounts {
            executed: self.executed.values().copied().collect(),
            ..self.tree.finish(self.harts.iter().map(|(cursor, _)| cursor))
        }
    }

    /// Moves a hart's cursor to its next instruction. Returns the result of [`Hits::push`] if that is a wanted call.
    fn enter_next(&mut self, machine: &Machine, number: usize) -> Option<u64> {
        let (mut cursor, end) = self.harts[number];
        let pc = machine.hart_view(number)?.hart().pc;
        let pc_shift = self.shifts.get(&self.job.programs, machine, number, pc);
        let function = self.job.function_at(pc.wrapping_add(pc_shift)).function;
        let call = RawHit { related: end, cpu: number as u8, pc, pc_shift, ..hit_at(machine, Kind::Call) };
        let call = (!cursor.continues_in(function)).then(|| self.enter(machine, &mut cursor, function, call));
        self.harts[number].0 = cursor;
        self.hits.push(machine, call??)
    }

    /// Completes the calls that return to a hart's next instruction, or are replaced by it.
    fn arrive(&mut self, machine: &Machine, number: usize) {
        let Some(view) = machine.hart_view(number).filter(|_| self.hits.probe.is_some()) else { return };
        let pc = view.hart().pc;
        let (cursor, end) = self.harts[number];
        // A hart has no last block at the start of a span. The previous span has completed its return.
        if end == 0 {
            return self.hits.arrive(machine, number, Arrival::UNKNOWN);
        }
        let branches = |length: usize| {
            let (start, bytes) = (end.wrapping_sub(length as u64), &mut [0; 4][..length]);
            view.read(start, bytes) == length
                && InstructionSet::Riscv64.may_jump_by(bytes, pc.wrapping_sub(start) as i64)
        };
        let is_direct = cursor.exit == Exit::Jump && (branches(2) || branches(4));
        let code = pc.wrapping_add(self.shifts.get(&self.job.programs, machine, number, pc));
        let arrival = Arrival::of(&cursor, self.job.function_at(code).function, is_direct, &self.job.goal);
        self.hits.arrive(machine, number, arrival);
    }

    /// Like [`Profiler::enter_next`] for the running hart. A call enters a program only once Linux has mapped its page.
    fn enter_mapped(&mut self, machine: &Machine) -> Option<u64> {
        let pc = machine.hart().pc;
        let will_fault = self.job.programs.may_contain(pc) && machine.peek(pc, &mut [0]) == 0;
        (!will_fault).then(|| self.enter_next(machine, machine.current_hart()))?
    }

    /// Moves a cursor to the block of `function` that `call` describes. Returns `call` if it is a wanted one.
    #[inline(always)]
    fn enter(
        &mut self,
        machine: &Machine,
        cursor: &mut Cursor,
        function: u64,
        call: RawHit,
    ) -> Option<RawHit> {
        let call =
            RawHit { is_handler: cursor.exit == Exit::Trap, related: cursor.call_site(call.related), ..call };
        let code = if function == NO_FUNCTION { call.pc } else { call.code() };
        if !self.tree.enter(cursor, code, function, call.icount) || function == NO_FUNCTION {
            return None;
        }
        let related_shift =
            self.shifts.get(&self.job.programs, machine, call.cpu.into(), call.related.wrapping_sub(1));
        let call = RawHit { related_shift, ..call };
        if let Some(calls) = &mut self.calls {
            calls.push(function, call);
        }
        matches!(&self.job.goal, Goal::Calls(functions) if functions.contains(&function)).then_some(call)
    }

    /// Follows blocks that all have the same shift. Returns the icount after them.
    fn follow(&mut self, machine: &Machine, mut icount: u64, blocks: &[ExecutedBlock], shift: u64) -> u64 {
        let hart = machine.current_hart();
        let mut cursor = self.harts[hart].0;
        let mut counted = icount;
        let end_before = |profiler: &Profiler, index: usize| match index.checked_sub(1) {
            Some(last) => blocks[last].pc.wrapping_add(blocks[last].bytes.into()),
            None => profiler.harts[hart].1,
        };
        for (index, block) in blocks.iter().enumerate() {
            let code = block.pc.wrapping_add(shift);
            let cached = &self.cache[slot(code)];
            if (cached.pc, cached.shape) != (code, block.shape())
                && let Some(parts) = self.load(machine, icount, block, shift)
            {
                self.tree.add(&mut cursor, counted, icount);
                self.harts[hart] = (cursor, end_before(self, index));
                self.follow(machine, icount, &parts, shift);
                icount += u64::from(block.instructions);
                cursor = self.harts[hart].0;
                counted = icount;
                continue;
            }
            let cached = &mut self.cache[slot(code)];
            cached.count += 1;
            let Entry { function, exit, .. } = *cached;
            if !cursor.continues_in(function) {
                self.tree.add(&mut cursor, std::mem::replace(&mut counted, icount), icount);
                let call = RawHit {
                    related: end_before(self, index),
                    pc_shift: shift,
                    ..RawHit::new(Kind::Call, icount, hart as u8, block.pc)
                };
                if let Some(call) = self.enter(machine, &mut cursor, function, call) {
                    self.hits.push_past(call);
                }
            }
            cursor.exit = exit;
            icount += u64::from(block.instructions);
        }
        // Only the interpreter returns from a handler, and it reports each block at once.
        if cursor.exit == Exit::TrapReturn {
            cursor.registers = identify_thread(machine);
        }
        self.tree.add(&mut cursor, counted, icount);
        self.harts[hart] = (cursor, end_before(self, blocks.len()));
        icount
    }

    fn evict(&mut self, slot: usize) {
        let Entry { pc, shape, count, .. } = self.cache[slot];
        if let Some(executed) = self.executed.get_mut(&(pc, shape)) {
            executed.count += count;
        }
    }

    /// Puts a block into the cache and returns `None`. If the block runs on into another function, returns its two
    /// parts instead.
    #[cold]
    fn load(
        &mut self,
        machine: &Machine,
        icount: u64,
        block: &ExecutedBlock,
        shift: u64,
    ) -> Option<[ExecutedBlock; 2]> {
        let code = block.pc.wrapping_add(shift);
        let FunctionAt { function, boundary } = self.job.function_at(code);
        let end = code.wrapping_add(block.bytes.into());
        if boundary < end
            && let Some(parts) = split(machine, block, boundary.wrapping_sub(shift))
        {
            return Some(parts);
        }
        self.evict(slot(code));
        let exit = match block.exit {
            BlockExit::Other => Exit::Jump,
            BlockExit::Call => Exit::Call,
            BlockExit::Return => Exit::Return,
            BlockExit::TrapReturn => Exit::TrapReturn,
        };
        self.cache[slot(code)] = Entry { pc: code, function, count: 0, shape: block.shape(), exit };
        self.executed.entry((code, block.shape())).or_insert(Executed {
            start: code,
            end,
            count: 0,
            first_icount: icount,
        });
        None
    }
}

#[inline(always)]
fn slot(code: u64) -> usize {
    (code as usize / 2) % CACHE_ENTRIES
}

fn identify_thread(machine: &Machine) -> u64 {
    register_digest(machine.hart().x[..32].iter().copied())
}

/// Splits a block before the first instruction at or after `boundary`.
fn split(machine: &Machine, block: &ExecutedBlock, boundary: u64) -> Option<[ExecutedBlock; 2]> {
    let mut first = ExecutedBlock { pc: block.pc, ..ExecutedBlock::default() };
    while first.pc + u64::from(first.bytes) < boundary {
        first.bytes += u16::from(instruction_bytes(&machine.view(), first.pc + u64::from(first.bytes))?);
        first.instructions += 1;
    }
    let rest = ExecutedBlock {
        pc: first.pc + u64::from(first.bytes),
        bytes: block.bytes.checked_sub(first.bytes)?,
        instructions: block.instructions.checked_sub(first.instructions).filter(|count| *count > 0)?,
        exit: block.exit,
    };
    Some([first, rest])
}

impl Observer for Profiler {
    fn interest(&self) -> Interest {
        let breakpoints = match &self.job.goal {
            Goal::Calls(functions) if self.hits.probe.is_some() => &functions[..],
            _ => &[],
        };
        Interest { blocks: true, ..self.hits.breakpoints(breakpoints) }
    }

    fn breakpoint(&mut self, machine: &Machine) -> Vec<u64> {
        self.arrive(machine, machine.current_hart());
        self.enter_mapped(machine).map(around).unwrap_or_default()
    }

    fn blocks(&mut self, machine: &Machine, mut icount: u64, blocks: &[ExecutedBlock]) {
        self.switches
            .iter()
            .flat_map(mpsc::Receiver::try_iter)
            .for_each(|switch| self.tree.push_switch(switch));
        if self.job.programs.is_empty() {
            self.follow(machine, icount, blocks, 0);
            return;
        }
        let hart = machine.current_hart();
        for in_page in blocks.chunk_by(|a, b| a.pc / PAGE == b.pc / PAGE) {
            let pc = in_page[0].pc;
            // A failed fetch belongs to the previous function, because its page cannot be recognized.
            if in_page[0].bytes == 0 && self.job.programs.may_contain(pc) {
                self.tree.add(&mut self.harts[hart].0, icount, icount + 1);
                icount += 1;
                continue;
            }
            let pc_shift = self.shifts.get(&self.job.programs, machine, hart, pc);
            if matches!(self.job.goal, Goal::Loads) && self.loads.insert(pc_shift) {
                self.hits.push_past(RawHit { pc_shift, ..RawHit::new(Kind::Point, icount, hart as u8, pc) });
            }
            icount = self.follow(machine, icount, in_page, pc_shift);
        }
    }

    fn trap(&mut self, machine: &Machine, trap: Trap) {
        let is_interrupt = trap.cause >> 63 != 0;
        if is_interrupt {
            self.arrive(machine, machine.current_hart());
        }
        // A span that ends before an interrupt completes the last call or return, so any other span must do the same.
        if self.job.is_profiled && is_interrupt {
            self.enter_mapped(machine);
        }
        let hart = machine.current_hart();
        let pc = machine.hart().pc;
        let shift = self.shifts.get(&self.job.programs, machine, hart, pc);
        let (cursor, end) = &mut self.harts[hart];
        // The handler of an exception repeats or skips the instruction.
        let addresses = [pc, if is_interrupt { pc } else { *end }].map(|pc| pc.wrapping_add(shift));
        cursor.registers = identify_thread(machine);
        self.tree.trap(cursor, self.job.resumption(addresses, !is_interrupt));
        self.shifts.clear();
    }
}
