//! Finds races in the accesses of a replay.
//!
//! A *context* is the code that runs on one CPU between two traps: a thread or a handler. It is *away* while a handler, another
//! thread or another CPU runs. A race is a pair of nearby accesses of one context, with a conflicting access of another
//! context in between, such that neither order of the two contexts would give the same result.
//!
//! Each context remembers its recent accesses, and one table has the latest read and write of each address. Only an access
//! shortly after a context has been away needs a search.
//!
//! Each finding is a group of hits, in which `related` is the number of hits that follow:
//!
//! ```text
//! a race           the first access, one or two accesses in between, the second access
//! an interruption  the interrupt, and if it has come just after an access that conflicts: that access, the conflicting one
//! ```
//!
//! The first hit of a group may have a mark; see [`is_marked`].

use crate::hits::{HitLog, Kind, RawHit, overlap};
use crate::operands::Operand;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The maximum number of a context's own instructions between the two accesses of a race.
const NEARBY_INSTRUCTIONS: u64 = 1000;
/// The number of accesses that a context remembers.
const RECENT_ACCESSES: usize = 64;
/// The maximum number of instructions between an access and the interruption that lists it.
const INTERRUPTED_INSTRUCTIONS: u64 = 32;
/// Two instructions count as one piece of code if they are less than this many bytes apart.
const SAME_CODE_BYTES: u64 = 256;
/// The distance from the last access through the stack pointer within which a frame pointer points into the stack.
const FRAME_BYTES: u64 = 1024;
/// The number of interrupted contexts that wait for their return. The oldest is dropped first.
const SUSPENDED_MAX: usize = 256;
/// The table of the latest accesses has 2 to this power of entries.
const TABLE_BITS: u32 = 19;

/// Returns whether a race's context has synchronized between its two accesses, or whether the guest has never returned from
/// an interruption.
pub fn is_marked(group: &[RawHit]) -> bool {
    group.first().is_some_and(|hit| hit.has_address)
}

/// A load or a store.
#[derive(Clone, Copy, Debug, Default)]
pub struct Access {
    /// The number of instructions before the access.
    pub icount: u64,
    /// The address of the instruction.
    pub pc: u64,
    /// The virtual address.
    pub address: u64,
    /// A number that is the same for all virtual addresses of the first byte, such as its physical address.
    pub location: u64,
    /// The value, if the emulator provides it.
    pub value: Option<u64>,
    /// The size, which is at most 16.
    pub bytes: u8,
    /// Whether the access is a store.
    pub is_write: bool,
    /// Whether the address is a device's register.
    pub is_device: bool,
}

/// The places at which a context may continue after a trap.
#[derive(Clone, Copy, Debug)]
pub struct Continuation {
    /// The next instruction in memory, and another likely address.
    pub addresses: [u64; 2],
    /// The distance from the first address within which others are possible.
    pub reach: u64,
    /// Whether those others include the starts of functions, which is also where new threads start.
    pub may_call: bool,
}

impl Continuation {
    /// Returns the continuation that has only these addresses.
    pub fn at(addresses: [u64; 2]) -> Continuation {
        Continuation { addresses, reach: 0, may_call: false }
    }
}

/// An access, and the code that has made it.
#[derive(Clone, Copy, Default)]
struct Attributed {
    access: Access,
    context: u32,
    cpu: u8,
}

/// An access that its context remembers.
#[derive(Clone, Copy)]
struct Recent {
    own: Attributed,
    /// The icount of the access, less the time for which the context had been away.
    progress: u64,
    /// The icount at which the context next synchronized. A later access of another context does not conflict.
    until: u64,
}

#[derive(Default)]
struct Context {
    id: u32,
    recent: VecDeque<Recent>,
    /// The number of instructions for which the context has been away.
    away: u64,
    /// The icounts at which the context last left its CPU, and came back.
    left: u64,
    back: u64,
    /// The address of the last access through the stack pointer.
    stack: u64,
}

struct Suspended {
    context: Context,
    trap: RawHit,
    continuation: Continuation,
}

impl Suspended {
    /// Returns the context, and leaves an empty one for the next instruction. After a call or a return, it leaves none that
    /// can resume, because the guest cannot continue at that instruction.
    fn take(&mut self, new_id: u32) -> Suspended {
        let trap = RawHit { kind: Kind::Exception, ..self.trap };
        let has_jumped = self.continuation.reach == u64::MAX;
        let continuation = Continuation::at([if has_jumped { 0 } else { self.continuation.addresses[0] }; 2]);
        let context = Context { id: new_id, ..Context::default() };
        core::mem::replace(self, Suspended { context, trap, continuation })
    }
}

/// Finds races, and adds them to a log of hits.
pub struct RaceDetector<W> {
    /// The context of the running CPU.
    current: Context,
    cpu: u8,
    /// The contexts of the other CPUs, by their numbers.
    waiting: Vec<Option<Context>>,
    suspended: VecDeque<Suspended>,
    /// The latest read and the latest write, by a hash of the location. An entry replaces any other with its hash.
    latest: Vec<[Attributed; 2]>,
    contexts: u32,
    hits: HitLog<W>,
}

impl<W: FnMut(&[u8])> RaceDetector<W> {
    /// Creates a detector. CPU 0 is running. The window of `hits` must be unlimited.
    pub fn new(hits: HitLog<W>) -> RaceDetector<W> {
        RaceDetector {
            current: Context::default(),
            cpu: 0,
            waiting: Vec::new(),
            suspended: VecDeque::new(),
            latest: alloc::vec![Default::default(); 1 << TABLE_BITS],
            contexts: 0,
            hits,
        }
    }

    /// Notes where the stack is, and returns whether an access with this operand must be passed to [`RaceDetector::access`].
    #[inline(always)]
    pub fn admit(&mut self, operand: Operand, address: u64) -> bool {
        if operand == Operand::Stack {
            self.current.stack = address;
        }
        match operand {
            Operand::Stack | Operand::Synchronizes | Operand::Jump => false,
            Operand::Frame => address.abs_diff(self.current.stack) > FRAME_BYTES,
            Operand::Memory | Operand::Unknown => true,
        }
    }

    /// Adds an access of the running CPU.
    #[inline(always)]
    pub fn access(&mut self, access: Access) {
        let own = Attributed { access, context: self.current.id, cpu: self.cpu };
        if access.icount.wrapping_sub(self.current.back) <= NEARBY_INSTRUCTIONS {
            self.find_race(own);
        }
        let Context { recent, away, .. } = &mut self.current;
        // An x86 instruction that updates memory cannot be interrupted, so it is as good as an atomic one.
        let is_update = recent.back().is_some_and(|read| {
            read.own.access.icount == access.icount && overlaps(&read.own.access, &access)
        });
        let until = if is_update { access.icount } else { u64::MAX };
        if recent.len() == RECENT_ACCESSES {
            recent.pop_front();
        }
        recent.push_back(Recent { own, progress: access.icount.wrapping_sub(*away), until });
        self.latest[slot(access.location)][usize::from(access.is_write)] = own;
    }

    /// Notes an instruction that may end a critical section. Others may use the data of that section from now on.
    /// This also hides a check that a thread makes before it sleeps on a mutex.
    pub fn synchronize(&mut self, icount: u64) {
        let Context { recent, back, .. } = &mut self.current;
        let may_have_raced = icount.wrapping_sub(*back) <= NEARBY_INSTRUCTIONS;
        recent.truncate(recent.partition_point(|recent| may_have_raced && recent.own.access.icount < *back));
        recent.iter_mut().for_each(|recent| recent.until = recent.until.min(icount));
    }

    /// Notes that `cpu` runs from `icount` on.
    #[inline(always)]
    pub fn run_on(&mut self, cpu: u8, icount: u64) {
        if cpu != self.cpu {
            self.waiting.resize_with(self.waiting.len().max(usize::from(cpu.max(self.cpu)) + 1), || None);
            let next = self.waiting[usize::from(cpu)].take();
            let previous = self.switch(next, icount);
            self.waiting[usize::from(core::mem::replace(&mut self.cpu, cpu))] = Some(previous);
        }
    }

    /// Notes that the running CPU takes a trap, whose handler starts at `icount`.
    pub fn enter_handler(&mut self, trap: RawHit, icount: u64, continuation: Continuation) {
        // The handler of an exception acts for the code that has raised it.
        if trap.kind != Kind::Interrupt {
            self.current.recent.clear();
        }
        let context = self.switch(None, icount);
        if self.suspended.len() == SUSPENDED_MAX {
            self.suspended.pop_front().into_iter().for_each(|oldest| self.report_interruption(&oldest, true));
        }
        self.suspended.push_back(Suspended { context, trap, continuation });
    }

    /// Notes that the running CPU goes from one handler directly to the next.
    pub fn chain_handler(&mut self, icount: u64) {
        self.switch(None, icount);
    }

    /// Notes that the running CPU has returned from a handler to `pc`. That may be in another thread than the trap was.
    pub fn leave_handler(&mut self, pc: u64, is_function_start: bool, icount: u64) {
        let is_there = |suspended: &Suspended| suspended.continuation.addresses.contains(&pc);
        let may_be_there = |Suspended { continuation, .. }: &Suspended| {
            pc.abs_diff(continuation.addresses[0]) <= continuation.reach
                && (continuation.may_call || !is_function_start)
        };
        let all = &self.suspended;
        let exact = (all.iter().rposition(|suspended| is_there(suspended) && suspended.trap.cpu == self.cpu))
            .or_else(|| all.iter().rposition(is_there));
        let resumed = match exact {
            Some(index) => self.suspended.remove(index),
            // The guess may be wrong. The true owner must then find its place, or else it would take another's in turn.
            None => {
                let id = self.new_id();
                self.suspended
                    .iter_mut()
                    .rfind(|suspended| may_be_there(suspended))
                    .map(|guess| guess.take(id))
            }
        };
        resumed.iter().for_each(|resumed| self.report_interruption(resumed, true));
        self.switch(resumed.map(|resumed| resumed.context), icount);
    }

    /// Reports the interrupts from which the guest has not returned, and writes all hits.
    pub fn finish(&mut self) {
        while let Some(suspended) = self.suspended.pop_front() {
            self.report_interruption(&suspended, false);
        }
        self.hits.flush();
    }

    fn new_id(&mut self) -> u32 {
        self.contexts = self.contexts.wrapping_add(1);
        self.contexts
    }

    /// Makes `next` or a new context the current one, and returns the previous one.
    fn switch(&mut self, next: Option<Context>, icount: u64) -> Context {
        let mut next =
            next.unwrap_or_else(|| Context { id: self.new_id(), left: icount, ..Context::default() });
        next.away += icount.saturating_sub(next.left);
        next.back = icount;
        self.current.left = icount;
        core::mem::replace(&mut self.current, next)
    }

    /// Reports the race that ends with `second`, if there is one.
    #[inline(never)]
    fn find_race(&mut self, second: Attributed) {
        let Context { recent, away, back, .. } = &self.current;
        if recent.front().is_none_or(|oldest| oldest.own.access.icount >= *back) {
            return;
        }
        let progress = second.access.icount.wrapping_sub(*away);
        let may_start = |first: &&Recent| {
            first.own.access.icount < *back && progress.wrapping_sub(first.progress) <= NEARBY_INSTRUCTIONS
        };
        let last_use = |of: &Access| recent.iter().rposition(|recent| overlaps(&recent.own.access, of));
        let previous = last_use(&second.access);
        if let Some(first) = previous.map(|index| &recent[index]).filter(may_start)
            && let Some(between) = self.find_between(first, &second.access)
        {
            return self.report_group(None, &[first.own, between, second], first.until != u64::MAX);
        }
        // Two accesses of the same kind in a row may belong to one value, which another context uses as a whole.
        for index in (previous.map_or(0, |index| index + 1)..recent.len()).rev() {
            let first = &recent[index];
            if first.own.access.is_write == second.access.is_write
                && (1..SAME_CODE_BYTES).contains(&second.access.pc.wrapping_sub(first.own.access.pc))
                && may_start(&first)
                && last_use(&first.own.access) == Some(index)
                && let Some(one) = self.find_conflict(first, &first.own.access)
                && let Some(other) = self.find_conflict(first, &second.access)
                && one.context == other.context
            {
                let mut group = Vec::from([first.own, one, other, second]);
                group.sort_by_key(|made| made.access.icount);
                group.dedup_by_key(|made| (made.access.icount, made.access.location));
                return self.report_group(None, &group, first.until != u64::MAX);
            }
        }
    }

    /// Returns the access that makes a race of two accesses to the same memory.
    fn find_between(&self, first: &Recent, second: &Access) -> Option<Attributed> {
        let is_update = !first.own.access.is_write && second.is_write;
        // The next round of a loop expects new values.
        let is_next_round = first.own.access.pc.wrapping_sub(second.pc) < SAME_CODE_BYTES;
        // A write between two writes is as if it had come before both.
        let is_write = !(first.own.access.is_write && second.is_write);
        // A device's register can change by itself, so the guest cannot rely on its value.
        let is_expected = is_next_round || second.is_device;
        let between = self.find_other(first, second, is_write).filter(|_| is_update || !is_expected)?;
        overlaps(&between.access, &first.own.access).then_some(between)
    }

    /// Returns an access of another context that follows `first` and conflicts with `access`.
    fn find_conflict(&self, first: &Recent, access: &Access) -> Option<Attributed> {
        if access.is_device {
            return None;
        }
        let read = access.is_write.then(|| self.find_other(first, access, false)).flatten();
        read.or_else(|| self.find_other(first, access, true))
    }

    /// Returns the latest read or write of the memory of `access`, if another context has made it after `first`. A write that
    /// leaves the value of `first` does not count, because handlers save and restore much of what they change.
    fn find_other(&self, first: &Recent, access: &Access, is_write: bool) -> Option<Attributed> {
        let locations =
            access.location.saturating_sub(15)..access.location.saturating_add(access.bytes.into());
        let latest = locations.map(|location| self.latest[slot(location)][usize::from(is_write)]);
        let icounts = first.own.access.icount + 1..first.until;
        latest
            .filter(|other| other.context != first.own.context && icounts.contains(&other.access.icount))
            .filter(|other| overlaps(&other.access, access))
            .max_by_key(|other| other.access.icount)
            .filter(|other| !restores(&other.access, &first.own.access))
    }

    fn report_interruption(&mut self, Suspended { context, trap, .. }: &Suspended, has_returned: bool) {
        if trap.kind != Kind::Interrupt {
            return;
        }
        let progress = context.left.wrapping_sub(context.away);
        let is_close = |recent: &&Recent| progress.wrapping_sub(recent.progress) <= INTERRUPTED_INSTRUCTIONS;
        let conflict = (context.recent.iter().rev().take_while(is_close))
            .find_map(|first| Some([first.own, self.find_conflict(first, &first.own.access)?]));
        let interrupt = RawHit::new(Kind::Interrupt, trap.icount, trap.cpu, trap.pc);
        self.report_group(Some(interrupt), conflict.as_slice().as_flattened(), !has_returned);
    }

    fn report_group(&mut self, interrupt: Option<RawHit>, accesses: &[Attributed], mut is_marked: bool) {
        let hit = |&Attributed { access, cpu, .. }: &Attributed| RawHit {
            address: access.address,
            bytes: access.bytes.into(),
            value: access.value,
            ..RawHit::new(
                if access.is_write { Kind::Write } else { Kind::Read },
                access.icount,
                cpu,
                access.pc,
            )
        };
        let remaining = (0..accesses.len() as u64 + u64::from(interrupt.is_some())).rev();
        for (hit, related) in interrupt.into_iter().chain(accesses.iter().map(hit)).zip(remaining) {
            self.hits.push(RawHit { related, has_address: core::mem::take(&mut is_marked), ..hit });
        }
    }
}

fn restores(write: &Access, earlier: &Access) -> bool {
    let contents = |access: &Access| (access.location, access.bytes, access.value);
    write.is_write && write.value.is_some() && contents(write) == contents(earlier)
}

#[inline(always)]
fn overlaps(a: &Access, b: &Access) -> bool {
    overlap((a.location, a.bytes.into()), (b.location, b.bytes.into()))
}

/// Keeps neighbouring words together, because the host's caches then hold the entries that a loop uses.
#[inline(always)]
fn slot(location: u64) -> usize {
    (location >> 2 ^ location >> (2 + TABLE_BITS) ^ (location & 3) << (TABLE_BITS - 2)) as usize
        % (1 << TABLE_BITS)
}

#[cfg(test)]
mod tests;
