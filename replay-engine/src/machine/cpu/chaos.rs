//! The machine's side of chaos scheduling: random time slices, a starved hart and delayed interrupt lines.
//!
//! The machine is steered by [`ChaosAction`]s, which the log stores as events. Between two actions, it draws
//! time slices and delays from a generator that the first action seeds. A replay therefore repeats the
//! schedule without an event for each switch. The module `crate::chaos` chooses the actions.
//!
//! - The scheduler's `slice_end` is the next icount at which a slice or a delay ends, so the interpreter needs
//!   no additional checks.
//! - A hart in WFI has no delayed lines. Delays are counted in instructions, so they would never end while
//!   the machine is idle.
//! - Snapshots store this state, but digests omit it. Two seeds that lead to the same guest state thus have
//!   the same digest.

use crate::machine::Machine;
use crate::machine::hart::irq;
use crate::rng::SeededRng;
use crate::stored::stored;
use crate::timer::{TimerClock, TimerId};
use heddle_proto::{Body, QemuEvent};
use serde::{Deserialize, Serialize};

/// The base-2 logarithm of the longest time slice and of the longest interrupt delay, in instructions.
pub(crate) const SCALE_MAX: u8 = 16;
/// The maximum number of instructions for which one action starves a hart.
pub(crate) const STARVATION_MAX: u32 = 1 << 22;
/// The `result` of a `Random` event that holds an action. The events of the entropy device have 0 there.
const ACTION_TAG: u32 = 3;

/// A change to the schedule. Logs store the postcard encoding, which is part of the machine version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChaosAction {
    /// Turns chaos scheduling on.
    Start { seed: u64 },
    /// Limits time slices to 2^`slice_scale` instructions, and interrupt delays to 2^`delay_scale`.
    Pace { slice_scale: u8, delay_scale: u8 },
    /// Preempts the running hart. For `instructions` instructions, it runs only if no other hart can.
    Starve { instructions: u32 },
    /// Raises all delayed lines, and advances the virtual clock as if the harts had stalled for `stall_ns`.
    Interrupt { stall_ns: u32 },
}

impl ChaosAction {
    /// Returns the event that stores this action.
    pub(crate) fn to_event(self) -> Body {
        let data = postcard::to_vec(&self).expect("cannot encode a value into memory");
        Body::Qemu(QemuEvent::Random { result: ACTION_TAG, data })
    }

    /// Returns the action that an event stores, if it stores one.
    pub(crate) fn from_event(body: &Body) -> Option<ChaosAction> {
        let Body::Qemu(QemuEvent::Random { result: ACTION_TAG, data }) = body else { return None };
        postcard::from_bytes(data).ok()
    }
}

/// The interrupt lines of one hart that devices have raised, but that the hart does not see yet.
#[derive(Clone, Copy, Debug, Default)]
struct Delayed {
    lines: u64,
    until: u64,
}

stored!(Delayed { lines, until });

/// The state of chaos scheduling. Sets of harts are bit masks.
#[derive(Clone, Debug)]
pub(crate) struct Chaos {
    rng: SeededRng,
    slice_scale: u8,
    delay_scale: u8,
    slice_end: u64,
    /// The harts that have had a time slice in the current round.
    served: u8,
    starved: u8,
    starved_until: u64,
    /// The delayed lines of each hart.
    delayed: Vec<Delayed>,
    /// The icount of the latest [`ChaosAction::Interrupt`]. Lines that rise there are not delayed.
    prompt_at: Option<u64>,
}

stored!(Chaos {
    rng,
    slice_scale,
    delay_scale,
    slice_end,
    served,
    starved,
    starved_until,
    delayed,
    prompt_at
});

/// The error for restored chaos state that is inconsistent with the machine.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot's chaos scheduling state does not match the machine's hart count or icount")]
pub(crate) struct InvalidChaos;

impl Chaos {
    /// Returns the next icount at which a time slice or a delay ends.
    fn next_stop(&self) -> u64 {
        let delays = self.delayed.iter().filter(|delayed| delayed.lines != 0).map(|delayed| delayed.until);
        delays.fold(self.slice_end, u64::min)
    }

    /// Starts a time slice, and returns the hart that gets it. `runnable` must not be empty. Each round serves
    /// the harts in a new order, so only a starved hart waits longer than two rounds.
    fn start_slice(&mut self, runnable: u8, icount: u64) -> usize {
        if icount >= self.starved_until || runnable & !self.starved == 0 {
            self.starved = 0;
        }
        let eligible = runnable & !self.starved;
        if eligible & !self.served == 0 {
            self.served = 0;
        }
        let mut candidates = eligible & !self.served;
        for _ in 0..self.rng.below(candidates.count_ones().into()) {
            candidates &= candidates - 1;
        }
        let number = candidates.trailing_zeros();
        self.served |= 1 << number;
        self.slice_end = icount.saturating_add(1 + self.rng.below(1 << self.slice_scale));
        if self.starved != 0 {
            self.slice_end = self.slice_end.min(self.starved_until);
        }
        number as usize
    }
}

impl Machine {
    /// Applies an action between two runs. Every action except `Start` is ignored while chaos is off.
    pub(crate) fn apply_chaos(&mut self, action: ChaosAction) {
        let icount = self.icount;
        let harts = self.hart_count();
        let current = self.current_hart();
        // A single hart has no time slices.
        let slice_end = if harts > 1 { icount } else { u64::MAX };
        match (action, &mut self.chaos) {
            (ChaosAction::Start { seed }, None) => {
                self.chaos = Some(Box::new(Chaos {
                    rng: SeededRng::new(seed),
                    slice_scale: SCALE_MAX,
                    delay_scale: 0,
                    slice_end,
                    served: 0,
                    starved: 0,
                    starved_until: 0,
                    delayed: vec![Delayed::default(); harts],
                    prompt_at: None,
                }));
            }
            (ChaosAction::Start { .. }, Some(_)) | (_, None) => {}
            (ChaosAction::Pace { slice_scale, delay_scale }, Some(chaos)) => {
                chaos.slice_scale = slice_scale.min(SCALE_MAX);
                chaos.delay_scale = delay_scale.min(SCALE_MAX);
                chaos.slice_end = slice_end;
            }
            (ChaosAction::Starve { instructions }, Some(chaos)) => {
                chaos.starved = 1 << current;
                chaos.starved_until = icount.saturating_add(instructions.min(STARVATION_MAX).into());
                chaos.slice_end = slice_end;
            }
            (ChaosAction::Interrupt { stall_ns }, Some(chaos)) => {
                chaos.prompt_at = Some(icount);
                self.clock.bias = self.clock.bias.saturating_add(stall_ns.into());
                (0..harts).for_each(|number| self.raise_delayed_lines(number));
            }
        }
        self.schedule_chaos_stop();
    }

    /// Ends the delays and the time slice that are due. Like [`Machine::reschedule`], this changes nothing if
    /// all harts are in WFI.
    pub(in crate::machine) fn reschedule_with_chaos(&mut self) {
        let icount = self.icount;
        let harts = self.all_harts().enumerate().filter(|(_, hart)| !hart.is_waiting());
        let runnable = harts.fold(0u8, |mask, (number, _)| mask | 1 << number);
        if runnable == 0 {
            return;
        }
        for number in 0..self.hart_count() {
            if self.chaos.as_ref().is_some_and(|chaos| chaos.delayed[number].until <= icount) {
                self.raise_delayed_lines(number);
            }
        }
        if let Some(chaos) = &mut self.chaos
            && (icount >= chaos.slice_end || self.hart.is_waiting())
        {
            let next = chaos.start_slice(runnable, icount);
            if next != self.current_hart() {
                self.switch_to(next);
            }
        }
        self.schedule_chaos_stop();
    }

    /// Ends the time slice after the current instruction.
    pub(in crate::machine) fn yield_with_chaos(&mut self) {
        if let Some(chaos) = &mut self.chaos {
            chaos.slice_end = self.icount + 1;
        }
    }

    /// Returns the lines that a hart sees when the devices drive `driven`. Starts a delay for each enabled
    /// line that has just risen.
    pub(in crate::machine) fn delay_lines(&mut self, number: usize, driven: u64) -> u64 {
        let Some(hart) = self.hart_at(number) else { return driven };
        let risen = if hart.is_idle { 0 } else { driven & !hart.lines & hart.mie };
        let Some(chaos) = &mut self.chaos else { return driven };
        // A starved hart was stopped at a chosen instruction, which is where the interrupt should land.
        let is_prompt = chaos.prompt_at == Some(self.icount) || chaos.starved & 1 << number != 0;
        let delayed = &mut chaos.delayed[number];
        delayed.lines &= driven;
        if risen & !delayed.lines != 0 && !is_prompt {
            if delayed.lines == 0 {
                delayed.until = self.icount.saturating_add(1 + chaos.rng.below(1 << chaos.delay_scale));
            }
            delayed.lines |= risen;
        }
        let seen = driven & !delayed.lines;
        self.schedule_chaos_stop();
        seen
    }

    /// Returns the lines of a hart that are being delayed.
    pub(in crate::machine) fn delayed_lines(&self, number: usize) -> u64 {
        self.chaos.as_ref().map_or(0, |chaos| chaos.delayed[number].lines)
    }

    /// Lets a hart see the lines that are being delayed.
    pub(in crate::machine) fn raise_delayed_lines(&mut self, number: usize) {
        let Some(chaos) = &mut self.chaos else { return };
        let lines = std::mem::take(&mut chaos.delayed[number].lines);
        if let Some(hart) = self.hart_at_mut(number) {
            hart.lines |= lines;
        }
        self.schedule_chaos_stop();
    }

    fn schedule_chaos_stop(&mut self) {
        if let Some(chaos) = &self.chaos {
            self.scheduler.set_slice_end(chaos.next_stop());
        }
    }

    /// Returns the icount at which the current time slice or delay ends.
    pub(crate) fn next_reschedule(&self) -> u64 {
        self.scheduler.slice_end()
    }

    /// Returns whether a hart is being starved.
    pub(crate) fn has_starved_hart(&self) -> bool {
        self.chaos.as_ref().is_some_and(|chaos| chaos.starved != 0 && self.icount < chaos.starved_until)
    }

    /// Returns the stall that makes an enabled interrupt arrive now, in nanoseconds. This is 0 if a line is
    /// being delayed, and otherwise the time until the next timer expires.
    pub(crate) fn stall_until_interrupt(&self) -> Option<i64> {
        if (0..self.hart_count()).any(|number| self.delayed_lines(number) != 0) {
            return Some(0);
        }
        let (deadline, number, line) = match self.timers.earliest(TimerClock::Virtual)? {
            (deadline, TimerId::Clint(number)) => (deadline, number, irq::MTI),
            (deadline, TimerId::Supervisor(number)) => (deadline, number, irq::STI),
            _ => return None,
        };
        (self.hart_at(number)?.mie & line != 0).then(|| deadline.saturating_sub(self.virtual_now()).max(0))
    }

    /// Returns the state to store in a snapshot, or `None` if chaos scheduling is off.
    pub(crate) fn chaos(&self) -> Option<&Chaos> {
        self.chaos.as_deref()
    }

    /// Validates and restores the state from a snapshot. The icount, the harts and the time slice must be
    /// restored first.
    pub(crate) fn restore_chaos(&mut self, chaos: Chaos) -> Result<(), InvalidChaos> {
        let is_valid = chaos.delayed.len() == self.hart_count()
            && chaos.slice_scale.max(chaos.delay_scale) <= SCALE_MAX
            && chaos.next_stop() >= self.icount;
        if !is_valid {
            return Err(InvalidChaos);
        }
        self.chaos = Some(Box::new(chaos));
        self.schedule_chaos_stop();
        Ok(())
    }
}
