//! Follows the executed blocks, to find calls and traps and to count instructions.
//!
//! QEMU announces a block before it runs, but may leave it early for a device access or a fault. Asking QEMU for the
//! icount in every block would be slow. The plugin therefore adds up the blocks' lengths, and asks only if the next
//! block starts inside the previous one, or if QEMU has handled an event, which every trap is.

use crate::cpus::running;
use crate::observe::call_tree::{CallTree, Cursor, Executed, SpanCounts};
use crate::observe::hits::{Kind, RawHit};
use crate::observe::instructions::{Exit, InstructionSet};
use crate::observe::job::{FunctionAt, Goal, Job, NO_FUNCTION, SpanFacts};
use crate::observe::races::{Continuation, RaceDetector};
use crate::observe::summary::CallList;
use crate::observe::trap_log::{self, Logged};
use crate::qemu::{self, Handle, Instruction, NO_REGISTERS, Qemu, READS_REGISTERS};
use crate::runtime::GrowingFile;
use crate::{HitWriter, Hits, probe};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ffi::{c_uint, c_void};
use core::ptr::{self, null_mut};

/// The addresses of a Cortex-M's fault status registers.
const CFSR: u64 = 0xe000_ed28;
const HFSR: u64 = 0xe000_ed2c;
/// The distance within which a branch that has never been taken is assumed to stay.
const BRANCH_BYTES: u64 = 256;

static mut STATE: *mut Blocks = null_mut();

/// The part of a translated block that lies in one function, and has no point of the job after its start. It is never freed, because QEMU does not say when it
/// discards a block.
#[derive(Default)]
struct Segment {
    pc: u64,
    end: u64,
    function: u64,
    count: Cell<u64>,
    first_icount: Cell<u64>,
    exit: Exit,
    /// The address to which the last instruction has last jumped.
    target: Cell<u64>,
    /// The size of each instruction.
    sizes: Box<[u8]>,
    /// The number of instructions from the start of the segment to the end of the block, without a doubtful last one.
    left: u64,
    /// The segment of the block's last instruction, if that is doubtful and this is another segment.
    doubtful: Option<&'static Segment>,
    is_point: Cell<bool>,
    /// Whether the segment starts after the first instruction of its block.
    is_inner: Cell<bool>,
}

impl Segment {
    fn left(&self) -> u64 {
        self.left + u64::from(self.doubtful.is_some_and(|last| last.count.get() > 0))
    }

    /// Returns the places at which the guest may continue if an interrupt follows the first `count` instructions. QEMU does not say
    /// where the last instruction has jumped to.
    fn continuation(&self, count: usize) -> Continuation {
        if count < self.sizes.len() {
            return Continuation::at([self.address_after(count); 2]);
        }
        let reach = if matches!(self.exit, Exit::Call | Exit::Return) { u64::MAX } else { BRANCH_BYTES };
        Continuation { addresses: [self.end, self.target.get()], reach, may_call: self.exit == Exit::Call }
    }

    /// Returns the address after the first `count` instructions.
    fn address_after(&self, count: usize) -> u64 {
        self.sizes.iter().take(count).fold(self.pc, |address, size| address.wrapping_add(u64::from(*size)))
    }
}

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
    qemu: Qemu,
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

pub fn start(blocks: &'static mut Blocks) {
    // SAFETY: QEMU calls the plugin on one thread at a time.
    unsafe { STATE = blocks };
}

#[inline(always)]
pub fn state() -> Option<&'static mut Blocks> {
    // SAFETY: QEMU calls the plugin on one thread at a time, and each callback gets the state only once.
    unsafe { STATE.as_mut() }
}

impl Blocks {
    pub fn new(qemu: Qemu, job: Job, span: SpanFacts, mut hits: Hits) -> Blocks {
        let take_hits = || core::mem::replace(&mut hits, Hits::new(job.window, |_| {}));
        let mut races = (job.goal == Goal::Races).then(take_hits).map(RaceDetector::new);
        races.iter_mut().for_each(|races| races.run_on(span.first_cpu, span.from));
        let Waiting { cursor, lists_call } = Waiting::new(span.first_cpu, &job, &span);
        Blocks {
            current: segment(&[], 0, Exit::Halt, 0, None),
            icount: span.from,
            log_offset: None,
            cursor,
            qemu,
            tree: CallTree::new(job.window),
            next_trap: 0,
            switches: 0,
            waiting: BTreeMap::new(),
            starts: BTreeMap::new(),
            trap_log: GrowingFile::open(c"observer-traps"),
            lists_call,
            has_returned: false,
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
        let doubtful =
            last.first().map(|first| segment(last, self.job.function_at(first.pc).function, exit, 1, None));
        let mut parts = Vec::from_iter(last.first().zip(doubtful));
        while let Some(first) = rest.first() {
            let FunctionAt { function, boundary } = self.job.function_at(first.pc);
            let count = rest.partition_point(|instruction| instruction.pc < boundary).max(1);
            let count = (1..count).find(|index| self.job.is_point(rest[*index].pc)).unwrap_or(count);
            let exit = if count == rest.len() && doubtful.is_none() { exit } else { Exit::Jump };
            parts.push((first, segment(&rest[..count], function, exit, rest.len() as u64, doubtful)));
            rest = &rest[count..];
        }
        let flags = if probe::state().is_some() { READS_REGISTERS } else { NO_REGISTERS };
        for (first, segment) in parts {
            segment.is_point.set(self.job.is_point(first.pc));
            segment.is_inner.set(first.handle != all[0].handle);
            self.segments.push(segment);
            let data = ptr::from_ref(segment).cast_mut().cast();
            // SAFETY: the handles belong to the block that is being translated, and the segment is never freed.
            unsafe {
                match segment.is_inner.get() {
                    false => qemu::qemu_plugin_register_vcpu_tb_exec_cb(block, executing, flags, data),
                    true => {
                        qemu::qemu_plugin_register_vcpu_insn_exec_cb(first.handle, executing, flags, data)
                    }
                }
            }
        }
    }

    /// Ends the span, at which the next instruction is at `pc`.
    pub fn finish(&mut self, pc: u64) -> SpanCounts {
        self.leave_at(self.span.to, pc, self.span.traps.len());
        // Count a call that the span's last instruction has made, because the next span cannot see it.
        self.enter(pc, self.job.function_at(pc).function);
        self.hits.flush();
        self.races.iter_mut().for_each(RaceDetector::finish);
        if self.job.goal != Goal::Profile {
            return SpanCounts::default();
        }
        self.count_time(self.span.to, self.qemu.paused_clock());
        let whole = self.segments.iter().map(|s| (s.pc, s.end, s.count.get(), s.first_icount.get()));
        let partial = self.partial.iter().map(|(&(start, end), &(count, first))| (start, end, count, first));
        let executed = whole.chain(partial).map(|(start, end, count, first_icount)| Executed {
            start,
            end,
            count,
            first_icount,
        });
        SpanCounts {
            nodes: core::mem::replace(&mut self.tree, CallTree::new(self.job.window)).into_nodes(),
            ends: self
                .waiting
                .values()
                .map(|cpu| &cpu.cursor)
                .chain([&self.cursor])
                .filter_map(Cursor::end)
                .collect(),
            executed: executed.filter(|code| code.count > 0).collect(),
            guest_ns: self.guest_ns.max(0) as u64,
            idle_ns: self.idle_ns.max(0) as u64,
        }
    }

    /// Ends the turn of the running CPU, whose next instruction is at `pc`.
    pub fn end_turn(&mut self, pc: u64) {
        self.leave_at(self.qemu.paused_icount(), pc, self.traps_of_turn());
        self.arrive(pc, self.job.function_at(pc).function);
        self.waiting.insert(running(), Waiting { cursor: self.cursor, lists_call: self.lists_call });
        self.switches += 1;
    }

    /// Starts the turn of the running CPU, whose next instruction is at `pc`.
    pub fn start_turn(&mut self, pc: u64) {
        let cpu = running();
        let resumed = self.waiting.remove(&cpu).unwrap_or_else(|| Waiting::new(cpu, &self.job, &self.span));
        self.cursor = resumed.cursor;
        self.lists_call = resumed.lists_call;
        let empty = || &*Box::leak(Box::new(Segment { pc, end: pc, exit: Exit::Halt, ..Segment::default() }));
        self.current = self.starts.entry(pc).or_insert_with(empty);
        self.races.iter_mut().for_each(|races| races.run_on(cpu, self.icount));
        self.arrive(pc, self.job.function_at(pc).function);
    }

    /// Returns the number of traps up to the end of the running CPU's turn.
    fn traps_of_turn(&self) -> usize {
        self.span.switches.get(self.switches).map_or(self.span.traps.len(), |[traps]| *traps as usize)
    }

    /// Returns the icount of the running instruction, which has this index in the block at address `block`.
    #[inline(always)]
    pub fn icount_at(&self, pc: u64, block: u64, index: u64) -> u64 {
        // QEMU does not announce the block in which it repeats an access to a device.
        let is_before = |count: &usize| self.current.address_after(*count) < pc;
        let search = || (0..self.current.sizes.len()).take_while(is_before).count() as u64;
        self.icount + if block == self.current.pc { index } else { search() }
    }

    #[inline(always)]
    fn execute(&mut self, next: &'static Segment) {
        let current = self.current;
        if self.log_offset != Some(self.qemu.log_offset()) || (next.pc > current.pc && next.pc < current.end)
        {
            self.synchronize(next);
        } else {
            if next.pc != current.end {
                current.target.set(next.pc);
            }
            self.leave(next.pc);
        }
        if let Some(probe) = probe::state() {
            probe.arrive(next.pc, next.is_inner.get());
        }
        self.arrive(next.pc, next.function);
        if next.is_point.get() {
            self.hits.push(RawHit::new(Kind::Point, self.icount, running(), next.pc));
        }
        if next.count.replace(next.count.get() + 1) == 0 {
            next.first_icount.set(self.icount);
        }
        if next.exit == Exit::Halt {
            self.log_offset = None;
        }
        self.current = next;
    }

    /// Completes the jump, call, return or trap that leads to `pc`.
    #[inline(always)]
    fn arrive(&mut self, pc: u64, function: u64) {
        if core::mem::take(&mut self.has_returned)
            && let Some(races) = &mut self.races
        {
            races.leave_handler(pc, pc == function, self.icount);
        }
        if !self.cursor.continues_in(function) && !matches!(self.job.goal, Goal::Points(_)) {
            self.enter(pc, function);
        }
    }

    /// Counts all instructions of the current segment.
    #[inline(always)]
    fn leave(&mut self, next_pc: u64) {
        let current = self.current;
        self.tree.add(&self.cursor, self.icount, self.icount + current.sizes.len() as u64);
        self.icount += current.sizes.len() as u64;
        // A conditional call or return that was not taken continues with the next instruction. A handler may return there.
        if next_pc != current.end
            || current.exit == Exit::TrapReturn
            || current.exit == Exit::Call && self.job.function_at(next_pc).function == next_pc
        {
            self.cursor.exit = current.exit;
            if current.exit != Exit::Jump && self.job.goal == Goal::Handlers {
                self.list_exit(next_pc);
            }
            self.has_returned = current.exit == Exit::TrapReturn;
            if current.exit == Exit::Trap {
                let continuation = Continuation::at([current.end; 2]);
                self.enter_handler(
                    RawHit::new(Kind::Exception, self.icount, running(), current.pc),
                    continuation,
                );
            }
        }
    }

    /// Lists the last instruction of the current segment, if it enters or leaves a handler or is a handler's first call.
    #[inline(never)]
    fn list_exit(&mut self, next_pc: u64) {
        let (kind, related) = match self.current.exit {
            Exit::Call if self.lists_call => (Kind::Call, self.current.end),
            Exit::Trap => (Kind::Exception, next_pc),
            Exit::TrapReturn => (Kind::TrapReturn, 0),
            _ => return,
        };
        self.lists_call = kind != Kind::Call;
        let pc = self.current.address_after(self.current.sizes.len() - 1);
        self.hits.push(RawHit { related, ..RawHit::new(kind, self.icount - 1, running(), pc) });
    }

    #[inline(never)]
    fn enter(&mut self, pc: u64, function: u64) {
        let is_handler = self.cursor.exit == Exit::Trap;
        let related = self.cursor.call_site(self.current.end);
        if !self.tree.enter(&mut self.cursor, pc, function, self.icount) || function == NO_FUNCTION {
            return;
        }
        let call = || RawHit { related, is_handler, ..RawHit::new(Kind::Call, self.icount, running(), pc) };
        if let Some(calls) = &mut self.calls {
            calls.push(function, call());
        }
        if matches!(&self.job.goal, Goal::Calls(functions) if functions.contains(&function)) {
            self.hits.push(call());
        }
    }

    /// Leaves the current segment at the icount that QEMU reports.
    #[inline(never)]
    fn synchronize(&mut self, next: &Segment) {
        self.log_offset = Some(self.qemu.log_offset());
        let end = self.qemu.icount_after_block();
        let traps = &self.span.traps[self.next_trap..self.traps_of_turn()];
        let due = |icount: u64| traps.partition_point(|[at, _]| *at <= icount);
        // To raise an exception, a replay runs the faulting instruction in a block of its own, which it does not count.
        let is_faulting = next.left() == 1
            && end == self.icount + self.current.sizes.len() as u64
            && due(end).checked_sub(1).is_some_and(|last| traps[last] == [end, 0]);
        let icount = if is_faulting { end } else { end.saturating_sub(next.left()) };
        let traps_end = self.next_trap + due(icount) - usize::from(is_faulting);
        if self.job.goal == Goal::Profile {
            let now = self.qemu.clock_after_block().saturating_sub((self.qemu.icount_to_ns)(end - icount));
            self.count_time(icount, now);
        }
        self.leave_at(icount, next.pc, traps_end);
    }

    /// Counts the guest's time since the last reading. QEMU logs an event whenever it warps the clock or changes the
    /// time per instruction, so any jump of the clock belongs to `icount`.
    fn count_time(&mut self, icount: u64, ns: u64) {
        let window = self.job.window;
        let step_ns = (self.qemu.icount_to_ns)(1) as i64;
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
                self.partial.entry((current.pc, stopped_at)).or_insert((0, self.icount)).0 += 1;
            }
        }
        self.tree.add(&self.cursor, self.icount, icount);
        self.icount = icount;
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
                // The handler of an exception repeats or skips the instruction.
                let exact = Continuation::at([hit.pc, current.address_after(executed.max(0) as usize + 1)]);
                self.enter_handler(hit, if hit.kind == Kind::Exception { exact } else { continuation });
                // A further trap interrupts the handler before its first instruction, whose address is unknown.
                continuation = Continuation { addresses: [0; 2], reach: u64::MAX, may_call: true };
            }
        }
    }

    /// Tells the race detector about a trap.
    fn enter_handler(&mut self, trap: RawHit, continuation: Continuation) {
        match &mut self.races {
            Some(races) if core::mem::take(&mut self.has_returned) => races.chain_handler(self.icount),
            Some(races) => races.enter_handler(trap, self.icount, continuation),
            None => {}
        }
    }

    /// Handles a trap of the replay log, after which the guest continues at `next_pc`. Returns the trap if it has entered
    /// one of the guest's handlers.
    fn trap(&mut self, mut hit: RawHit, logged: Option<Logged>, next_pc: u64) -> Option<RawHit> {
        // On x86, the log also has an interrupt whenever QEMU only looks at the interrupt controller.
        let is_unlogged = logged.is_none() && self.trap_log.is_some();
        if hit.kind == Kind::Interrupt && is_unlogged && self.qemu.instruction_set == InstructionSet::X86 {
            return None;
        }
        let Logged { is_return, is_answered, cause, detail, address, .. } = logged.unwrap_or_default();
        // QEMU implements the return from a Cortex-M handler as an exception, which may enter the next handler at once.
        if is_return {
            self.cursor.exit = Exit::TrapReturn;
            self.has_returned = true;
            cause?;
        }
        hit.value = cause;
        hit.bytes = detail;
        hit.address = address.unwrap_or(0);
        hit.has_address = address.is_some();
        if let Some(number) = cause.filter(|_| self.span.is_cortex_m) {
            let read =
                |register| if (3..=7).contains(&number) { self.qemu.system_register(register) } else { 0 };
            hit.value = Some(u64::from(read(HFSR)) << 32 | number);
            hit.bytes = read(CFSR);
            if is_return && !matches!(number, 3..=7 | 11 | 12) {
                hit.kind = Kind::Interrupt;
                hit.icount = self.icount;
            }
        }
        // QEMU itself handles semihosting and PSCI calls, and then continues with the next instruction.
        let continues = logged.is_none() && next_pc == self.current.end;
        let is_handled = hit.kind == Kind::Exception
            && (is_answered || continues || (self.span.is_cortex_m && cause.is_none()));
        if !is_handled {
            self.cursor.trap();
        }
        let is_listed = match self.job.goal {
            Goal::Traps => true,
            Goal::Exceptions => !is_handled && hit.kind == Kind::Exception,
            Goal::Handlers => !is_handled,
            _ => false,
        };
        if is_listed {
            self.lists_call = true;
            self.hits.push(RawHit { related: if is_handled { 0 } else { next_pc }, ..hit });
        }
        (!is_handled).then_some(hit)
    }
}

fn segment(
    instructions: &[Instruction],
    function: u64,
    exit: Exit,
    left: u64,
    doubtful: Option<&'static Segment>,
) -> &'static Segment {
    Box::leak(Box::new(Segment {
        pc: instructions.first().map_or(0, |first| first.pc),
        end: instructions.last().map_or(0, |last| last.pc.wrapping_add(last.bytes as u64)),
        function,
        count: Cell::new(0),
        first_icount: Cell::new(0),
        exit,
        target: Cell::new(0),
        sizes: instructions.iter().map(|instruction| instruction.bytes as u8).collect(),
        left,
        doubtful,
        ..Segment::default()
    }))
}

extern "C" fn executing(_: c_uint, segment: *mut c_void) {
    if let Some(blocks) = state() {
        // SAFETY: `instrument` registered this pointer.
        blocks.execute(unsafe { &*segment.cast() });
    }
}
