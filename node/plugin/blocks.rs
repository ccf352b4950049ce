//! Follows the executed blocks, to find calls and traps and to count instructions.
//!
//! QEMU announces a block before it runs, but may leave it early for a device access or a fault. Asking QEMU for the
//! icount in every block would be slow. The plugin therefore adds up the blocks' lengths, and asks only if the next
//! block starts inside the previous one, or if QEMU has handled an event, which every trap is.

mod traps;

use crate::api::{self, Handle, READS_REGISTERS};
use crate::cpus::running;
use crate::global::Global;
use crate::internals::Internals;
use crate::probe::{Next, PROBE};
use crate::processes::{Origin, shift_of_next, with_shift};
use crate::qemu::Qemu;
use crate::registers::Registers;
use crate::runtime::GrowingFile;
use crate::segment::Segment;
use crate::{HitWriter, Hits};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ffi::{c_uint, c_void};
use core::ptr;
use heddle_observe::call_tree::CallTree;
use heddle_observe::code_pages::PAGE;
use heddle_observe::counts::{Executed, SpanCounts};
use heddle_observe::cursor::Cursor;
use heddle_observe::entries::UNKNOWN_REGISTERS;
use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::instructions::Exit;
use heddle_observe::job::{FunctionAt, Goal, Job, NO_FUNCTION, SpanFacts};
use heddle_observe::races::{Continuation, RaceDetector};
use heddle_observe::summary::CallList;
use heddle_observe::trap_log;

// SAFETY: only QEMU's callbacks use it.
pub static BLOCKS: Global<Blocks> = unsafe { Global::new() };

/// The guest's clock before an instruction, and the time per instruction from there on.
#[derive(Clone, Copy)]
struct ClockReading {
    icount: u64,
    ns: u64,
    step_ns: i64,
}

/// The position of a CPU while another runs.
#[derive(Clone, Copy)]
struct Waiting {
    cursor: Cursor,
    lists_call: bool,
}

pub struct Blocks {
    /// The segment that is executing, and the icount at its start.
    current: &'static Segment,
    icount: u64,
    /// The log offset at the last call of `synchronize`, or `None` if the next block needs such a call in any case.
    log_offset: Option<u64>,
    cursor: Cursor,
    /// The address in the symbol table at which the running CPU's turn has started, or 0 if that is unknown.
    turn_start: u64,
    qemu: Qemu,
    registers: Option<Registers>,
    tree: CallTree,
    job: Job,
    span: SpanFacts,
    /// The index of the first trap in `span` that has not been handled.
    next_trap: usize,
    /// The number of switches of CPUs that have been handled.
    switches: usize,
    /// The CPUs other than the running one that have had a turn.
    waiting: BTreeMap<u8, Waiting>,
    /// The segments without instructions at which turns have started, by address.
    starts: BTreeMap<u64, &'static Segment>,
    /// QEMU's account of the traps, if the node has asked for one.
    trap_log: Option<GrowingFile>,
    /// Whether the job lists the next call, because it is the first after a trap or a return from one.
    lists_call: bool,
    /// Whether a handler has returned since the last block started, in a search for races.
    has_returned: bool,
    hits: Hits,
    /// The shifts with which programs have run, if the job asks for their loads.
    loads: BTreeSet<u64>,
    /// The calls, if the job asks for a summary.
    pub calls: Option<CallList>,
    /// The detector, if the job asks for races. It then has the log of hits.
    pub races: Option<RaceDetector<HitWriter>>,
    segments: Vec<&'static Segment>,
    /// The count and first icount of the segments' parts that ran before QEMU left them early.
    partial: BTreeMap<(u64, u64), (u64, u64)>,
    /// The last reading of the guest's clock.
    clock: Option<ClockReading>,
    /// The guest's time within the job's window, and the idle part of it. Corrections may be negative.
    guest_ns: i64,
    idle_ns: i64,
}

impl Waiting {
    /// Returns the position of a CPU that has not run yet.
    fn new(cpu: u8, job: &Job, span: &SpanFacts) -> Waiting {
        Waiting { cursor: Cursor::new(cpu.into(), span.from == 0), lists_call: job.goal == Goal::Handlers }
    }
}

impl Blocks {
    pub fn new(qemu: Qemu, job: Job, span: SpanFacts, mut hits: Hits) -> Blocks {
        let take_hits = || core::mem::replace(&mut hits, Hits::new(job.window, |_| {}));
        let mut races = (job.goal == Goal::Races).then(take_hits).map(RaceDetector::new);
        races.iter_mut().for_each(|races| races.run_on(span.first_cpu, span.from));
        let mut tree = CallTree::new(job.window, job.follows_tasks());
        let earlier = tree.take_over(&job.handover).into_iter();
        let mut waiting =
            BTreeMap::from_iter(earlier.map(|(cpu, cursor)| (cpu, Waiting { cursor, lists_call: false })));
        let Waiting { cursor, lists_call } =
            waiting.remove(&span.first_cpu).unwrap_or_else(|| Waiting::new(span.first_cpu, &job, &span));
        Blocks {
            current: Segment::empty(job.handover.pc),
            icount: span.from,
            log_offset: None,
            cursor,
            turn_start: job.handover.pc.wrapping_add(job.handover.pc_shift),
            // The core registers are always stored between two blocks, so QEMU 7.2 needs no help.
            registers: Registers::new(qemu.access, false).ok(),
            qemu,
            tree,
            next_trap: 0,
            switches: 0,
            waiting,
            starts: BTreeMap::new(),
            trap_log: GrowingFile::open(c"observer-traps"),
            lists_call,
            has_returned: false,
            loads: BTreeSet::new(),
            calls: job.summarized.as_ref().map(|_| CallList::default()),
            job,
            span,
            hits,
            races,
            segments: Vec::new(),
            partial: BTreeMap::new(),
            clock: None,
            guest_ns: 0,
            idle_ns: 0,
        }
    }

    pub fn instrument(&mut self, block: Handle) {
        let all = self.qemu.instructions(block);
        let (mut rest, last) = all.split_at(all.len() - usize::from(self.qemu.has_doubtful_end(&all)));
        let exit =
            all.last().map_or(Exit::Jump, |last| self.qemu.instruction_set.exit(&self.qemu.encoding(last)));
        let origin = Origin::of(&all, &self.job, &self.qemu);
        let code = |pc: u64| pc.wrapping_add(origin.shift);
        let function = last.first().map(|first| self.job.function_at(code(first.pc)).function);
        let doubtful = function.map(|function| {
            Segment { exit, left: 1, ..Segment::new(last, origin, function, &self.qemu) }.leak()
        });
        let mut parts = Vec::from_iter(last.first().zip(doubtful));
        while let Some(first) = rest.first() {
            let FunctionAt { function, boundary } = self.job.function_at(code(first.pc));
            let count = rest.partition_point(|instruction| code(instruction.pc) < boundary).max(1);
            let count = (1..count).find(|index| self.job.is_point(code(rest[*index].pc))).unwrap_or(count);
            let exit = if count == rest.len() && doubtful.is_none() { exit } else { Exit::Jump };
            let part = Segment::new(&rest[..count], origin, function, &self.qemu);
            parts.push((first, Segment { exit, left: rest.len() as u64, doubtful, ..part }.leak()));
            rest = &rest[count..];
        }
        let flags = if PROBE.is_set() { READS_REGISTERS } else { self.qemu.callback_flags() };
        for (first, segment) in parts {
            segment.is_point.set(self.job.is_point(code(first.pc)));
            segment.is_inner.set(first.handle != all[0].handle);
            self.segments.push(segment);
            let data = ptr::from_ref(segment).cast_mut().cast();
            // SAFETY: the handles belong to the block that is being translated, and the segment is never freed.
            unsafe {
                match segment.is_inner.get() {
                    false => api::qemu_plugin_register_vcpu_tb_exec_cb(block, executing, flags, data),
                    true => api::qemu_plugin_register_vcpu_insn_exec_cb(first.handle, executing, flags, data),
                }
            }
        }
    }

    /// Ends the span, at which the next instruction is at `pc`.
    pub fn finish(&mut self, pc: u64) -> SpanCounts {
        let is_whole = self.span.to >= self.icount + self.current.sizes.len() as u64;
        self.leave_at(self.span.to, pc, self.span.traps.len());
        // Complete a call or a return that the span's last instruction has made, because the next span cannot see it.
        let (shift, function) = self.locate_next(pc);
        if self.qemu.internals().is_some() {
            self.notify_probe(pc, shift, function, false);
        } else if is_whole {
            // The public API has no registers any more.
            self.report_departure();
        }
        if !self.cursor.continues_in(function) {
            self.enter(pc, shift, function);
        }
        self.hits.flush();
        self.races.iter_mut().for_each(RaceDetector::finish);
        if !self.job.is_profiled {
            let mut counts =
                self.tree.hand_over(self.waiting.values().map(|cpu| &cpu.cursor).chain([&self.cursor]));
            counts.handover.pc = pc;
            counts.handover.pc_shift = shift;
            return counts;
        }
        if let Some(internals) = self.qemu.internals() {
            self.count_time(self.span.to, internals.paused_clock(), internals);
        }
        let whole =
            self.segments.iter().map(|s| (s.code_before(s.end.get()), s.count.get(), s.first_icount.get()));
        let partial = self.partial.iter().map(|(&code, &(count, first))| (code, count, first));
        let executed = whole.chain(partial).map(|((start, end), count, first_icount)| Executed {
            start,
            end,
            count,
            first_icount,
        });
        SpanCounts {
            executed: executed.filter(|code| code.count > 0).collect(),
            guest_ns: self.guest_ns.max(0) as u64,
            idle_ns: self.idle_ns.max(0) as u64,
            ..self.tree.finish(self.waiting.values().map(|cpu| &cpu.cursor).chain([&self.cursor]))
        }
    }

    /// Ends the turn of the running CPU, whose next instruction is at `pc`.
    pub fn end_turn(&mut self, pc: u64) {
        let Some(internals) = self.qemu.internals() else { return };
        self.leave_at(internals.paused_icount(), pc, self.traps_of_turn());
        let (shift, function) = self.locate_next(pc);
        self.notify_probe(pc, shift, function, false);
        self.arrive(pc, shift, function);
        self.waiting.insert(running(), Waiting { cursor: self.cursor, lists_call: self.lists_call });
        self.switches += 1;
    }

    /// Starts the turn of the running CPU, whose next instruction is at `pc`.
    pub fn start_turn(&mut self, pc: u64) {
        let cpu = running();
        let resumed = self.waiting.remove(&cpu).unwrap_or_else(|| Waiting::new(cpu, &self.job, &self.span));
        self.cursor = resumed.cursor;
        self.lists_call = resumed.lists_call;
        self.current = self.starts.entry(pc).or_insert_with(|| Segment::empty(pc));
        self.races.iter_mut().for_each(|races| races.run_on(cpu, self.icount));
        let (shift, function) = self.locate_next(pc);
        self.turn_start = pc.wrapping_add(shift);
        self.arrive(pc, shift, function);
    }

    /// Returns the shift and the function of an instruction whose block has not started.
    fn locate_next(&self, pc: u64) -> (u64, u64) {
        let shift = shift_of_next(pc, &self.qemu, &self.job, self.span.can_translate);
        (shift, self.job.function_at(pc.wrapping_add(shift)).function)
    }

    /// Returns the address at which an instruction of the running block is now, given the one at which it was translated.
    #[inline(always)]
    pub fn moved(&self, pc: u64) -> u64 {
        if self.current.can_move { (self.current.pc.get() / PAGE * PAGE) | (pc % PAGE) } else { pc }
    }

    /// Returns the number of traps up to the end of the running CPU's turn.
    fn traps_of_turn(&self) -> usize {
        self.span.switches.get(self.switches).map_or(self.span.traps.len(), |[traps]| *traps as usize)
    }

    /// Returns the icount of the running instruction, which has this index in the block at address `block`.
    #[inline(always)]
    pub fn icount_at(&self, pc: u64, block: u64, index: u64) -> u64 {
        // QEMU does not announce the block in which it repeats an access to a device.
        let is_before = |count: &usize| self.current.address_after(*count) < self.moved(pc);
        let search = || (0..self.current.sizes.len()).take_while(is_before).count() as u64;
        self.icount + if block == self.current.translated { index } else { search() }
    }

    /// Does the work of [`Blocks::execute`] for most blocks of a search, which only follow a jump within their function.
    /// Returns false, without any effect, for the others. It makes no calls, so it saves no registers.
    #[inline(always)]
    fn execute_plain(&mut self, next: &'static Segment) -> bool {
        let current = self.current;
        let pc = next.pc.get();
        let is_plain = current.exit == Exit::Jump
            && self.cursor.continues_in(next.function)
            && !(next.can_move || next.is_point.get() || next.exit == Exit::Halt || next.count.get() == 0)
            && !(self.job.is_profiled || self.has_returned)
            && self.log_offset == Some(self.qemu.log_offset())
            && !(pc > current.pc.get() && pc < current.end.get())
            && PROBE.with(|probe| probe.pass(pc, next.is_inner.get())) != Some(false);
        if is_plain {
            if pc != current.end.get() {
                current.target.set(pc);
            }
            self.icount += current.sizes.len() as u64;
            next.count.set(next.count.get() + 1);
            self.current = next;
        }
        is_plain
    }

    #[inline(always)]
    fn execute(&mut self, next: &'static Segment) {
        let current = self.current;
        if next.can_move {
            next.move_to(next.origin.follow(next.translated, &self.qemu));
        }
        if self.log_offset != Some(self.qemu.log_offset())
            || (next.pc.get() > current.pc.get() && next.pc.get() < current.end.get())
        {
            self.synchronize(next);
        } else {
            if next.pc.get() != current.end.get() {
                current.target.set(next.pc.get());
            }
            self.leave(next.pc.get());
        }
        self.notify_probe(next.pc.get(), next.shift(), next.function, next.is_inner.get());
        self.arrive(next.pc.get(), next.shift(), next.function);
        if next.is_point.get()
            || (next.can_move && matches!(self.job.goal, Goal::Loads) && self.is_new_load(next))
        {
            self.hits.push(with_shift(RawHit::new(Kind::Point, self.icount, running(), next.pc.get())));
        }
        if next.count.replace(next.count.get() + 1) == 0 {
            next.first_icount.set(self.icount);
        }
        if next.exit == Exit::Halt {
            self.log_offset = None;
        }
        self.current = next;
    }

    /// Lets the probe close the calls that return to `pc`, or that a call of `pc` replaces.
    #[inline(always)]
    fn notify_probe(&self, pc: u64, shift: u64, function: u64, is_inside_block: bool) {
        let next = Next { pc, shift, function, is_inside_block };
        PROBE.with(|probe| probe.arrive(self.current, &self.cursor, next, &self.job.goal));
    }

    /// Reports the current segment's last instruction to the probe, which will not see its target.
    fn report_departure(&self) {
        if self.cursor.exit != Exit::Trap {
            PROBE.with(|probe| probe.interrupt(self.current, self.icount, &self.job.goal));
        }
    }

    #[inline(never)]
    fn is_new_load(&mut self, next: &Segment) -> bool {
        next.function != NO_FUNCTION && self.loads.insert(next.shift())
    }

    /// Moves on to `icount`, and counts the instructions if the job has a profile.
    #[inline(always)]
    fn count_to(&mut self, icount: u64) {
        let from = core::mem::replace(&mut self.icount, icount);
        if !self.job.is_profiled {
            return;
        }
        if let Some(switch) = PROBE.with(|probe| probe.switch.take()).flatten() {
            self.tree.push_switch(switch);
        }
        self.tree.add(&mut self.cursor, from, icount);
    }

    /// Completes the jump, call, return or trap that leads to `pc`.
    #[inline(always)]
    fn arrive(&mut self, pc: u64, shift: u64, function: u64) {
        if core::mem::take(&mut self.has_returned)
            && let Some(races) = &mut self.races
        {
            races.leave_handler(pc, pc.wrapping_add(shift) == function, self.icount);
        }
        if !self.cursor.continues_in(function)
            && (self.job.is_profiled || !matches!(self.job.goal, Goal::Points(_) | Goal::Loads))
        {
            self.enter(pc, shift, function);
        }
    }

    /// Counts all instructions of the current segment.
    #[inline(always)]
    fn leave(&mut self, next_pc: u64) {
        let current = self.current;
        self.count_to(self.icount + current.sizes.len() as u64);
        let next_code = || next_pc.wrapping_add(current.shift());
        // A conditional call or return that was not taken continues with the next instruction. A handler may return there.
        if next_pc != current.end.get()
            || current.exit == Exit::TrapReturn
            || matches!(current.exit, Exit::Call | Exit::Return)
                && self.job.function_at(next_code()).function == next_code()
        {
            self.cursor.exit = current.exit;
            if current.exit != Exit::Jump && self.job.goal == Goal::Handlers {
                self.list_exit(next_pc);
            }
            self.has_returned = current.exit == Exit::TrapReturn;
            if current.exit == Exit::Trap {
                let continuation = Continuation::at([current.end.get(); 2]);
                self.enter_handler(
                    RawHit::new(Kind::Exception, self.icount, running(), current.pc.get()),
                    continuation,
                );
            }
        }
    }

    /// Lists the last instruction of the current segment, if it enters or leaves a handler or is a handler's first call.
    #[inline(never)]
    fn list_exit(&mut self, next_pc: u64) {
        let (kind, related) = match self.current.exit {
            Exit::Call if self.lists_call => (Kind::Call, self.current.end.get()),
            Exit::Trap => (Kind::Exception, next_pc),
            Exit::TrapReturn => (Kind::TrapReturn, 0),
            _ => return,
        };
        self.lists_call = kind != Kind::Call;
        let pc = self.current.address_after(self.current.sizes.len() - 1);
        self.hits.push(RawHit { related, ..RawHit::new(kind, self.icount - 1, running(), pc) });
    }

    #[inline(never)]
    fn enter(&mut self, pc: u64, shift: u64, function: u64) {
        let is_handler = self.cursor.exit == Exit::Trap;
        let related = self.cursor.call_site(self.current.end.get());
        if related == self.current.end.get() || related == 0 {
            self.cursor.caller_shift = if related == 0 { 0 } else { self.current.shift() };
        }
        let code = if function == NO_FUNCTION { pc } else { pc.wrapping_add(shift) };
        if self.cursor.exit == Exit::TrapReturn && self.tree.has_stopped_threads() {
            self.identify_thread();
        }
        if !self.tree.enter(&mut self.cursor, code, function, self.icount) || function == NO_FUNCTION {
            return;
        }
        let call = || RawHit {
            related,
            related_shift: self.cursor.caller_shift,
            pc_shift: shift,
            is_handler,
            ..RawHit::new(Kind::Call, self.icount, running(), pc)
        };
        if let Some(calls) = &mut self.calls {
            calls.push(function, call());
        }
        if matches!(&self.job.goal, Goal::Calls(functions) if functions.contains(&function)) {
            self.hits.push(call());
        }
    }

    fn identify_thread(&mut self) {
        let digest =
            |registers: &mut Registers| registers.digest(self.qemu.instruction_set, self.span.is_cortex_m);
        self.cursor.registers = self.registers.as_mut().map_or(UNKNOWN_REGISTERS, digest);
    }

    /// Leaves the current segment at the icount that QEMU reports.
    #[inline(never)]
    fn synchronize(&mut self, next: &Segment) {
        self.log_offset = Some(self.qemu.log_offset());
        let end = self.qemu.icount_after_block(next.left());
        let traps = &self.span.traps[self.next_trap..self.traps_of_turn()];
        let due = |icount: u64| traps.partition_point(|[at, _]| *at <= icount);
        // To raise an exception, a replay runs the faulting instruction in a block of its own, which it does not count.
        let is_faulting = next.left() == 1
            && end == self.icount + self.current.sizes.len() as u64
            && due(end).checked_sub(1).is_some_and(|last| traps[last] == [end, 0]);
        let icount = if is_faulting { end } else { self.start_of(next, end) };
        let traps_end = self.next_trap + due(icount) - usize::from(is_faulting);
        if let Some(internals) = self.qemu.internals().filter(|_| self.job.is_profiled) {
            let now = internals.clock_after_block().saturating_sub((internals.icount_to_ns)(end - icount));
            self.count_time(icount, now, internals);
        }
        self.leave_at(icount, next.pc.get(), traps_end);
    }

    /// Returns the icount at the start of `next`, given that at the end of its block.
    fn start_of(&self, next: &Segment, end: u64) -> u64 {
        let start = end.saturating_sub(next.left());
        if next.doubtful.is_none_or(|last| last.count.get() > 0) || start <= self.icount {
            return start;
        }
        // The doubtful instruction has not run yet. It belongs to the block if the guest can have got here one earlier.
        let executed = (start - 1 - self.icount) as usize;
        let is_longer = executed >= self.current.sizes.len()
            || (executed > 0 && self.current.address_after(executed) == next.pc.get())
            || self.span.traps.get(self.next_trap).is_some_and(|[at, _]| *at == start - 1);
        start - u64::from(is_longer)
    }

    /// Counts the guest's time since the last reading. QEMU logs an event whenever it warps the clock or changes the
    /// time per instruction, so any jump of the clock belongs to `icount`.
    fn count_time(&mut self, icount: u64, ns: u64, internals: &Internals) {
        let window = self.job.window;
        let step_ns = (internals.icount_to_ns)(1) as i64;
        let Some(last) = self.clock.replace(ClockReading { icount, ns, step_ns }) else { return };
        self.guest_ns += window.overlap(last.icount, icount) * last.step_ns;
        if window.contains(icount) {
            let warp_ns =
                ns.wrapping_sub(last.ns) as i64 - icount.wrapping_sub(last.icount) as i64 * last.step_ns;
            self.guest_ns += warp_ns;
            self.idle_ns += warp_ns;
        }
    }

    /// Counts the instructions of the current segment up to `icount`, and handles the traps before index `traps_end`.
    fn leave_at(&mut self, icount: u64, next_pc: u64, traps_end: usize) {
        let current = self.current;
        let executed = icount.wrapping_sub(self.icount) as i64;
        let is_whole = executed >= current.sizes.len() as i64;
        let stopped_at = current.address_after(executed.max(0) as usize);
        if is_whole {
            self.leave(next_pc);
        } else {
            current.count.set(current.count.get().saturating_sub(1));
            if executed > 0 {
                self.partial.entry(current.code_before(stopped_at)).or_insert((0, self.icount)).0 += 1;
            }
        }
        self.count_to(icount);
        let last_pc =
            current.address_after((executed.max(1) as usize - 1).min(current.sizes.len().saturating_sub(1)));
        let traps = core::mem::replace(&mut self.next_trap, traps_end)..traps_end;
        let text =
            self.trap_log.as_mut().filter(|_| !traps.is_empty()).map(GrowingFile::take).unwrap_or_default();
        let mut logged = trap_log::parse(&String::from_utf8_lossy(&text));
        let mut pending = Vec::new();
        for &[icount, is_interrupt] in &self.span.traps[traps] {
            let hit = match (is_interrupt != 0, is_whole) {
                (true, _) => RawHit::new(Kind::Interrupt, icount, running(), last_pc),
                (false, true) => RawHit::new(Kind::Exception, icount.saturating_sub(1), running(), last_pc),
                (false, false) => RawHit::new(Kind::Exception, icount, running(), stopped_at),
            };
            let position = logged.iter().position(|trap| trap.is_interrupt == (is_interrupt != 0));
            pending.push((hit, position.map(|position| logged.remove(position))));
        }
        let mut continuation = current.continuation(executed.max(0) as usize);
        for (hit, logged) in pending {
            if let Some(hit) = self.trap(hit, logged, next_pc) {
                if is_whole {
                    self.report_departure();
                }
                let is_exception = hit.kind == Kind::Exception;
                let addresses = current
                    .resumption(executed.max(0) as usize, is_exception, self.qemu.instruction_set)
                    .unwrap_or([self.turn_start; 2]);
                let resumption = self.job.resumption(addresses, is_exception);
                if self.cursor.stops_at_entry(&resumption) {
                    self.identify_thread();
                }
                self.tree.trap(&mut self.cursor, resumption);
                // The handler of an exception repeats or skips the instruction.
                let exact = Continuation::at([hit.pc, current.address_after(executed.max(0) as usize + 1)]);
                self.enter_handler(hit, if is_exception { exact } else { continuation });
                // A further trap interrupts the handler before its first instruction, whose address is unknown.
                continuation = Continuation { addresses: [0; 2], reach: u64::MAX, may_call: true };
            }
        }
    }
}

extern "C" fn executing(_: c_uint, segment: *mut c_void) {
    // SAFETY: `instrument` registered this pointer.
    let segment = unsafe { &*segment.cast() };
    if BLOCKS.with(|blocks| blocks.execute_plain(segment)) == Some(false) {
        execute_fully(segment);
    }
}

#[inline(never)]
extern "C" fn execute_fully(segment: &'static Segment) {
    BLOCKS.with(|blocks| blocks.execute(segment));
}
