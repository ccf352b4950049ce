//! Round-robin scheduling of several harts on one host thread.
//!
//! ```text
//! hart 0  ########............########    #        running
//! hart 1  ........########    ........    .        waiting for its time slice
//! hart 2  ................####            (blank)  in WFI, or yielded with `pause`
//! icount  0      20k     40k 50k          total instructions of all harts
//! ```
//! The running hart is stored in `Machine::hart`. The other harts are parked here together with their fast
//! TLB and PMP regions, so that each time slice starts with warm caches.
//!
//! - Harts are switched only just before an instruction executes, never at the end of a run. The schedule
//!   therefore does not depend on how execution is split into runs.
//! - No switch happens while all harts are in WFI, because the scheduler is not guaranteed to be called in
//!   that state.
//! - A machine with one hart has no time slices.
//!
//! With chaos scheduling, `chaos.rs` chooses the harts and their time slices instead.

use crate::machine::Machine;
use crate::machine::cpu::page_table::NO_PAGE;
use crate::machine::cpu::trap_chain::FirstTrap;
use crate::machine::hart::Hart;
use crate::machine::pmp::Regions;
use crate::stored::stored;
use heddle_jit::Tlb;
use heddle_proto::manifest;
use serde::Serialize;

/// The maximum number of harts.
const HARTS_MAX: usize = manifest::HARTS_MAX as usize;

/// The length of a time slice in instructions, which is 160 µs of virtual time at the default shift.
///
/// This is long enough to amortize a hart switch, which costs a fraction of a microsecond and some host cache
/// misses. It is short enough that a hart spinning on a lock or waiting for an IPI reply makes progress
/// within one guest timer tick, which lasts milliseconds.
pub(crate) const QUANTUM: u64 = 20_000;

/// A hart that is not running, together with its cached data.
struct ParkedHart {
    hart: Hart,
    fast_tlb: Tlb,
    regions: Regions,
    first_trap: Option<FirstTrap>,
}

/// The harts that are not running, and the current time slice.
pub(in crate::machine) struct Scheduler {
    /// The harts that are not running, indexed by hart number. The running hart's entry is `None`.
    parked: Vec<Option<Box<ParkedHart>>>,
    current: usize,
    /// The icount at which the current time slice ends.
    slice_end: u64,
}

/// The running hart and the icount at which its time slice ends. Snapshots and digests include this if the
/// machine has several harts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct TimeSlice {
    hart: usize,
    end: u64,
}

stored!(TimeSlice { hart, end });

/// The error for a restored time slice that is inconsistent with the machine's hart count or icount.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid time slice: hart {hart} runs until icount {end}, but the machine's hart count is {count} and its icount is {icount}"
)]
pub(crate) struct InvalidTimeSlice {
    hart: usize,
    end: u64,
    count: usize,
    icount: u64,
}

impl Scheduler {
    /// Creates a scheduler for a single hart, whose time slice never ends.
    pub(in crate::machine) fn single_hart() -> Scheduler {
        Scheduler { parked: vec![None], current: 0, slice_end: u64::MAX }
    }

    /// Returns the icount at which the current time slice ends. The run loop must reschedule there.
    #[inline(always)]
    pub(in crate::machine) fn slice_end(&self) -> u64 {
        self.slice_end
    }

    /// Sets the icount at which the run loop must reschedule.
    pub(super) fn set_slice_end(&mut self, icount: u64) {
        self.slice_end = icount;
    }
}

impl Machine {
    /// Adds a hart with the next free number. Must be called before the first instruction executes.
    pub fn add_hart(&mut self, hart: Hart) {
        assert!(self.hart_count() < HARTS_MAX, "cannot add a hart: the limit is {HARTS_MAX} harts");
        let regions = Regions::new(&hart.pmp);
        let parked = ParkedHart { hart, fast_tlb: Tlb::new(self.ram.bytes()), regions, first_trap: None };
        self.scheduler.parked.push(Some(Box::new(parked)));
        self.scheduler.slice_end = self.icount + QUANTUM;
        self.clint.add_hart();
        self.plic.add_hart();
        self.sync_hart_lines();
    }

    /// Returns the number of harts.
    pub fn hart_count(&self) -> usize {
        self.scheduler.parked.len()
    }

    /// Returns the number of the running hart, [`Machine::hart`].
    pub fn current_hart(&self) -> usize {
        self.scheduler.current
    }

    /// Returns the running hart's number for use in reports, or `None` if the machine has only one hart.
    pub fn hart_for_report(&self) -> Option<u32> {
        (self.hart_count() > 1).then_some(self.scheduler.current as u32)
    }

    /// Returns the hart with the given number, if it exists.
    pub fn hart_at(&self, number: usize) -> Option<&Hart> {
        self.hart_and_regions(number).map(|(hart, _)| hart)
    }

    /// Returns the hart with the given number and its decoded PMP regions.
    pub(in crate::machine) fn hart_and_regions(&self, number: usize) -> Option<(&Hart, &Regions)> {
        match self.scheduler.parked.get(number)? {
            Some(parked) => Some((&parked.hart, &parked.regions)),
            None => Some((&self.hart, &self.exec.regions)),
        }
    }

    /// Returns the first trap of the latest chain of traps on the hart with the given number.
    pub(in crate::machine) fn first_trap_of(&self, number: usize) -> Option<FirstTrap> {
        match self.scheduler.parked.get(number)? {
            Some(parked) => parked.first_trap.map(|trap| trap.resumed(self.icount)),
            None => self.first_trap,
        }
    }

    /// Returns the hart with the given number for modification, for example to restore its state.
    pub fn hart_at_mut(&mut self, number: usize) -> Option<&mut Hart> {
        match self.scheduler.parked.get_mut(number)? {
            Some(parked) => Some(&mut parked.hart),
            None => Some(&mut self.hart),
        }
    }

    /// Returns all harts in order of their numbers.
    pub fn all_harts(&self) -> impl Iterator<Item = &Hart> {
        self.scheduler.parked.iter().map(move |parked| match parked {
            Some(parked) => &parked.hart,
            None => &self.hart,
        })
    }

    /// Returns the fast TLBs of all harts.
    pub(in crate::machine) fn fast_tlbs(&mut self) -> impl Iterator<Item = &mut Tlb> {
        let parked = self.scheduler.parked.iter_mut().flatten().map(|parked| &mut parked.fast_tlb);
        parked.chain([&mut self.exec.fast_tlb])
    }

    /// Switches to the next runnable hart if the time slice has ended or the current hart is in WFI. Changes
    /// nothing if all harts are in WFI.
    ///
    /// The run loop must call this only after it has checked every reason to end the run. This ensures that
    /// the new hart executes an instruction before the run ends.
    pub(in crate::machine) fn reschedule(&mut self) {
        let is_waiting = self.hart.is_waiting();
        if self.icount < self.scheduler.slice_end && !is_waiting {
            return;
        }
        if self.chaos.is_some() {
            return self.reschedule_with_chaos();
        }
        match self.next_hart() {
            Some(next) => self.switch_to(next),
            None if is_waiting => return,
            None => {}
        }
        self.scheduler.slice_end = self.icount.saturating_add(QUANTUM);
    }

    /// Stops the running hart, and lets hart `number` continue.
    pub(super) fn switch_to(&mut self, number: usize) {
        // Drop the outgoing hart's LR/SC reservation, because the machine would not notice if another hart
        // stored to the reserved address.
        self.hart.reservation = None;
        self.hart.pause_instret(self.icount);
        self.make_current(number);
        self.hart.resume_instret(self.icount);
    }

    /// Returns the next runnable hart in round-robin order, excluding the current hart.
    fn next_hart(&self) -> Option<usize> {
        let count = self.hart_count();
        let current = self.scheduler.current;
        let has_work = |number: &usize| self.hart_at(*number).is_some_and(|hart| !hart.is_waiting());
        (1..count).map(|ahead| (current + ahead) % count).find(has_work)
    }

    /// Moves the current hart into the scheduler, and makes hart `number` the running hart.
    fn make_current(&mut self, number: usize) {
        let Some(mut next) = self.scheduler.parked.get_mut(number).and_then(Option::take) else { return };
        std::mem::swap(&mut self.hart, &mut next.hart);
        std::mem::swap(&mut self.exec.fast_tlb, &mut next.fast_tlb);
        std::mem::swap(&mut self.exec.regions, &mut next.regions);
        let resumed = next.first_trap.map(|trap| trap.resumed(self.icount));
        next.first_trap =
            std::mem::replace(&mut self.first_trap, resumed).map(|trap| trap.paused(self.icount));
        let previous = std::mem::replace(&mut self.scheduler.current, number);
        self.scheduler.parked[previous] = Some(next);
        // Forget the current code page, because its virtual address belongs to the previous hart's address
        // space.
        self.exec.code_vpn = NO_PAGE;
        self.update_paging();
    }

    /// Ends the time slice after the current instruction. This implements `pause`, so that a hart in a spin
    /// loop lets the other harts run.
    pub(in crate::machine) fn yield_time_slice(&mut self) {
        if self.hart_count() > 1 {
            self.scheduler.slice_end = self.icount + 1;
            self.yield_with_chaos();
            self.exec.check_requested = true;
        }
    }

    /// Rebuilds the caches of the harts that are not running, after their state has been restored from a
    /// snapshot.
    pub(in crate::machine) fn rebuild_parked_harts(&mut self) {
        for parked in self.scheduler.parked.iter_mut().flatten() {
            parked.regions = Regions::new(&parked.hart.pmp);
            parked.fast_tlb = Tlb::new(self.ram.bytes());
        }
    }

    /// Returns the current time slice, or `None` if the machine has only one hart.
    pub(crate) fn time_slice(&self) -> Option<TimeSlice> {
        let Scheduler { current, slice_end, .. } = self.scheduler;
        // With chaos scheduling, the end of the slice depends on the seed, which digests must not cover.
        let end = if self.chaos.is_some() { self.icount } else { slice_end };
        (self.hart_count() > 1).then_some(TimeSlice { hart: current, end })
    }

    /// Validates and restores a time slice from a snapshot. The icount and the harts must be restored first.
    pub(crate) fn restore_time_slice(&mut self, slice: TimeSlice) -> Result<(), InvalidTimeSlice> {
        let TimeSlice { hart, end } = slice;
        let remaining = end.checked_sub(self.icount);
        if hart >= self.hart_count() || remaining.is_none_or(|remaining| remaining > QUANTUM) {
            let count = self.hart_count();
            let icount = self.icount;
            return Err(InvalidTimeSlice { hart, end, count, icount });
        }
        self.make_current(hart);
        self.scheduler.slice_end = end;
        Ok(())
    }
}
