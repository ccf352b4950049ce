//! Chooses when chaos scheduling disturbs a guest that is being recorded.
//!
//! Random time slices find a race that has many chances to occur. They rarely hit a window of a few
//! instructions that the guest passes only once, after millions of others. But such a window is nearly always
//! in code that runs for the first time. The [`Director`] therefore *watches* a hart that enters new code: it
//! runs that hart one instruction at a time, and before each access to shared memory it may starve the hart or
//! deliver an interrupt. It also watches the running hart at random intervals.
//!
//! Each decision is a [`ChaosAction`] in the log. A replay never runs this module, so its heuristics can
//! change without a new machine version.

use crate::machine::cpu::chaos::{ChaosAction, SCALE_MAX, STARVATION_MAX};
use crate::machine::{Communication, Machine};
use crate::queue::AsyncQueue;
use crate::rng::SeededRng;
use heddle_proto::{AsyncEvent, Hash};
use std::collections::VecDeque;

/// The possible odds against a disturbance at one access. A race that is the guest's Nth access is most likely
/// to be hit with odds of about N, so each recording picks its own.
const ODDS: [u64; 8] = [2, 3, 3, 4, 4, 8, 16, 48];
/// The possible numbers of instructions for which a hart is watched beyond the end of a new block, so that the
/// known functions that the block calls are covered too.
const WATCH_MARGINS: [u64; 3] = [8, 32, 128];
/// The number of instructions for which a hart is watched at a random point.
const PROBE_INSTRUCTIONS: u64 = 256;
/// The longest distance between two accesses that still form a race window.
const WINDOW_INSTRUCTIONS: usize = 32;
/// The number of instructions for which harts alternate rapidly after they have collided.
const LOCKSTEP_INSTRUCTIONS: u64 = 256;
/// The longest starvation at the start of a recording. The limit then grows with the icount.
const EARLY_STARVATION_MAX: u64 = 1 << 20;
/// The longest starvation in virtual time (34 ms), which is well below the timeouts of operating systems.
const STARVATION_NS_MAX: u64 = 1 << 25;
/// The longest stall, as the number of instructions that would take the same virtual time.
const STALL_MAX: u64 = 1 << 16;
/// The shortest time slices are up to 2^2 instructions long, which is enough for an LR/SC sequence.
const SLICE_SCALE_MIN: u8 = 2;

/// A token bucket that refills as the guest executes instructions. It bounds one cost of chaos scheduling.
struct Allowance {
    capacity: u64,
    instructions_per_token: u64,
    /// The icount at which the bucket is full again.
    full_at: u64,
}

impl Allowance {
    fn new(capacity: u64, instructions_per_token: u64) -> Allowance {
        Allowance { capacity, instructions_per_token, full_at: 0 }
    }

    /// Takes `tokens` tokens if that many are available at `icount`.
    fn take(&mut self, tokens: u64, icount: u64) -> bool {
        let full_at = self.full_at.max(icount) + tokens * self.instructions_per_token;
        let is_available = full_at - icount <= self.capacity * self.instructions_per_token;
        if is_available {
            self.full_at = full_at;
        }
        is_available
    }
}

/// The tendencies of one recording. Different races need different ones.
struct Temperament {
    /// Less suspicious points are never disturbed.
    threshold: Suspicion,
    starvation_odds: u64,
    interrupt_odds: u64,
    watch_margin: u64,
    /// Whether a starvation always runs its course, instead of being replaced by the next one.
    is_patient: bool,
    /// The scales of time slices and delays in most phases. The other phases have random scales.
    slice_scale: u8,
    delay_scale: u8,
}

/// How much the point before an instruction looks like the inside of a race window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// Any point. A long delay here can still reverse the order of two harts' work.
    Low,
    /// The point is between two nearby accesses.
    Medium,
    /// The hart has just read a location, and is about to write it or to sleep.
    High,
}

/// The observation of one hart.
#[derive(Clone, Default)]
struct Watch {
    /// The number of instructions for which the hart is still watched.
    remaining: u64,
    /// The addresses of the instructions that were already considered. A loop counts only once.
    considered: Vec<u64>,
    /// The effects of the hart's latest instructions, oldest first.
    recent: VecDeque<Option<Communication>>,
}

impl Watch {
    /// Watches the hart for at least `instructions` more instructions.
    fn extend(&mut self, instructions: u64) {
        if self.remaining == 0 {
            self.recent.clear();
        }
        self.remaining = self.remaining.max(instructions);
        self.considered.clear();
    }

    fn remember(&mut self, communication: Option<Communication>) {
        if self.recent.len() == WINDOW_INSTRUCTIONS {
            self.recent.pop_front();
        }
        self.recent.push_back(communication);
    }

    /// Rates the point before the instruction at `pc`. Returns `None` if it is not worth a disturbance.
    fn consider(&mut self, pc: u64, next: Option<Communication>) -> Option<Suspicion> {
        let suspicion = next.filter(|_| !self.considered.contains(&pc)).map(|next| {
            let is_paired = |earlier: &Communication| match (*earlier, next) {
                (Communication::Read(read), Communication::Write(written)) => read == written,
                (Communication::Read(_), Communication::Sleep) => true,
                _ => false,
            };
            match self.recent.iter().flatten().map(is_paired).max() {
                None => Suspicion::Low,
                Some(false) => Suspicion::Medium,
                Some(true) => Suspicion::High,
            }
        });
        self.considered.extend(suspicion.map(|_| pc));
        self.remember(next);
        suspicion
    }
}

/// The delayed completion of a block request. The order of the fields is the sort order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Completion {
    icount: u64,
    id: u64,
}

/// Derives the chaos actions of a recording from a seed and from the guest's behaviour.
pub(crate) struct Director {
    rng: SeededRng,
    temperament: Temperament,
    /// The icount of the latest decision, or `None` before the first.
    decided_at: Option<u64>,
    /// The icount at which the scales of time slices and delays change.
    phase_end: u64,
    watches: Vec<Watch>,
    /// The write before which the starved hart was stopped.
    postponed_write: Option<Communication>,
    /// Whether the running hart has just made that same write, and lockstep follows.
    has_collided: bool,
    /// No hart is starved before this icount.
    lockstep_end: u64,
    /// The outstanding block requests, in ascending order.
    completions: Vec<Completion>,
    disturbances: Allowance,
    single_steps: Allowance,
    switches: Allowance,
    starvation: Allowance,
    stalls: Allowance,
}

impl Director {
    pub(crate) fn new(seed: u64, machine: &mut Machine) -> Director {
        // Hash the seed, so that no arithmetic relation between two seeds carries over to their schedules.
        let hash = Hash::of(&seed.to_le_bytes());
        let mut rng = SeededRng::new(hash.0[..8].iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
        let temperament = Temperament {
            threshold: pick(&mut rng, &[Suspicion::Low, Suspicion::Medium, Suspicion::High]),
            starvation_odds: pick(&mut rng, &ODDS),
            interrupt_odds: pick(&mut rng, &ODDS),
            watch_margin: pick(&mut rng, &WATCH_MARGINS),
            is_patient: rng.below(2) == 0,
            slice_scale: scale(&mut rng, SLICE_SCALE_MIN),
            // Only a long delay can move an interrupt to a distant window.
            delay_scale: if rng.below(3) == 0 { SCALE_MAX } else { scale(&mut rng, 0) },
        };
        machine.stop_at_new_code();
        Director {
            rng,
            temperament,
            decided_at: None,
            phase_end: 0,
            watches: vec![Watch::default(); machine.hart_count()],
            postponed_write: None,
            has_collided: false,
            lockstep_end: 0,
            completions: vec![],
            disturbances: Allowance::new(1 << 10, 1 << 15),
            single_steps: Allowance::new(1 << 17, 1 << 9),
            switches: Allowance::new(1 << 16, 1 << 10),
            starvation: Allowance::new(1 << 23, 4),
            stalls: Allowance::new(1 << 18, 4),
        }
    }

    /// Returns the icount that the guest's next run must not pass.
    pub(crate) fn run_limit(&self, machine: &Machine) -> u64 {
        let next = machine.icount() + 1;
        let mut harts = machine.all_harts().zip(&self.watches);
        let watch_limit = if self.has_collided || self.watches[machine.current_hart()].remaining > 0 {
            next
        } else if harts.any(|(hart, watch)| watch.remaining > 0 && !hart.is_waiting()) {
            // The next time slice may belong to a watched hart.
            machine.next_reschedule().saturating_add(1)
        } else {
            u64::MAX
        };
        let completions = self.completions.iter().map(|completion| completion.icount);
        completions.fold(watch_limit.min(self.phase_end), u64::min).max(next)
    }

    /// Delays the block requests that the guest has submitted, and queues the completions that are due. An
    /// idle guest executes no instructions, so it gets the earliest completion at once. Returns whether a
    /// completion was queued.
    pub(crate) fn complete_requests(&mut self, machine: &mut Machine, queue: &AsyncQueue) -> bool {
        let icount = machine.icount();
        for id in machine.take_submitted() {
            let scale = scale(&mut self.rng, 0);
            self.completions.push(Completion { icount: icount + self.rng.below(1 << scale), id });
            self.completions.sort_unstable();
        }
        let Some(earliest) = self.completions.first() else { return false };
        let until = if machine.is_idle() { earliest.icount } else { icount };
        let count = self.completions.partition_point(|completion| completion.icount <= until);
        self.completions
            .drain(..count)
            .for_each(|Completion { id, .. }| queue.push(AsyncEvent::Block { id }));
        count > 0
    }

    /// Returns the actions to take before the next instruction. Must be called after every run.
    pub(crate) fn decide(&mut self, machine: &mut Machine) -> Vec<ChaosAction> {
        let icount = machine.icount();
        let current = machine.current_hart();
        let mut actions = vec![];
        match self.decided_at.replace(icount) {
            None => actions.push(ChaosAction::Start { seed: self.rng.next_u64() }),
            Some(before) if before == icount => return actions,
            Some(_) => {}
        }
        if let Some(code) = machine.take_new_code() {
            let watch = &mut self.watches[current];
            let was_watched = watch.remaining > 0;
            watch.extend(code.instructions as u64 + self.temperament.watch_margin);
            if !was_watched {
                watch.remember(code.first);
            }
        }
        let mut suspicion = None;
        if std::mem::take(&mut self.has_collided) {
            actions.extend(self.start_lockstep(icount));
        } else if icount >= self.phase_end {
            actions.push(self.start_phase(machine));
            self.watches[current].extend(PROBE_INSTRUCTIONS);
            suspicion = (self.rng.below(4) == 0).then_some(Suspicion::Low);
        }
        let watch = &mut self.watches[current];
        if watch.remaining == 0 || machine.hart().is_idle {
            return actions;
        }
        watch.remaining = if self.single_steps.take(1, icount) { watch.remaining - 1 } else { 0 };
        let next = machine.next_communication();
        suspicion = suspicion.max(watch.consider(machine.hart().pc, next));
        if machine.has_starved_hart() && next.is_some() && next == self.postponed_write {
            self.postponed_write = None;
            self.has_collided = self.rng.below(2) == 0 && self.disturbances.take(2, icount);
        } else if let Some(suspicion) = suspicion.filter(|suspicion| *suspicion >= self.temperament.threshold)
        {
            actions.extend(self.interrupt(machine, suspicion));
            if let Some(starve) = self.starve(machine, suspicion) {
                actions.push(starve);
                self.postponed_write = next.filter(|next| matches!(next, Communication::Write(_)));
                machine.forget_current_code();
            }
        }
        actions
    }

    /// Ends the starvation, and lets the harts alternate every few instructions. If two harts have passed the
    /// same faulty lock, they are then in its critical section together.
    fn start_lockstep(&mut self, icount: u64) -> [ChaosAction; 2] {
        self.phase_end = icount + LOCKSTEP_INSTRUCTIONS;
        self.lockstep_end = self.phase_end;
        let pace =
            ChaosAction::Pace { slice_scale: SLICE_SCALE_MIN, delay_scale: self.temperament.delay_scale };
        [pace, ChaosAction::Starve { instructions: 1 }]
    }

    /// Returns true once in `odds` calls, and twice as often for a highly suspicious point.
    fn is_lucky(&mut self, odds: u64, suspicion: Suspicion) -> bool {
        self.rng.below(odds) <= u64::from(suspicion == Suspicion::High)
    }

    /// Chooses the length and the scales of the next phase. Phases get longer as the recording does, so a
    /// short guest sees several of them and a long one has a small log.
    fn start_phase(&mut self, machine: &Machine) -> ChaosAction {
        let icount = machine.icount();
        let length = 1 + self.rng.below((icount / 8).clamp(1 << 11, 1 << 20));
        self.phase_end = icount + length;
        let (mut slice_scale, delay_scale) = match self.rng.below(3) {
            0 => (scale(&mut self.rng, SLICE_SCALE_MIN), scale(&mut self.rng, 0)),
            _ => (self.temperament.slice_scale, self.temperament.delay_scale),
        };
        while slice_scale < SCALE_MAX && !self.switches.take((2 * length) >> slice_scale, icount) {
            slice_scale += 1;
        }
        ChaosAction::Pace { slice_scale, delay_scale }
    }

    /// Decides whether an interrupt that is about to arrive does so now.
    fn interrupt(&mut self, machine: &Machine, suspicion: Suspicion) -> Option<ChaosAction> {
        let stall_ns = u32::try_from(machine.stall_until_interrupt()?).ok()?;
        let icount = machine.icount();
        let instructions = u64::from(stall_ns) >> machine.clock.shift;
        let is_chosen = instructions <= STALL_MAX
            && self.is_lucky(self.temperament.interrupt_odds, suspicion)
            && self.stalls.take(instructions, icount)
            && self.disturbances.take(1, icount);
        is_chosen.then_some(ChaosAction::Interrupt { stall_ns })
    }

    /// Decides whether the running hart is starved now, and for how long.
    fn starve(&mut self, machine: &Machine, suspicion: Suspicion) -> Option<ChaosAction> {
        let icount = machine.icount();
        let is_chosen = machine.all_harts().filter(|hart| !hart.is_waiting()).count() > 1
            && !(self.temperament.is_patient && machine.has_starved_hart())
            && icount >= self.lockstep_end
            && self.is_lucky(self.temperament.starvation_odds, suspicion)
            && self.disturbances.take(1, icount);
        if !is_chosen {
            return None;
        }
        let longest = icount.clamp(EARLY_STARVATION_MAX, STARVATION_MAX.into());
        let longest = longest.min(STARVATION_NS_MAX >> machine.clock.shift);
        let limit = longest >> pick(&mut self.rng, &[0, 0, 0, 0, 3, 6, 9, 13]);
        let mut instructions = 1 + self.rng.below(limit);
        while instructions > 1 && !self.starvation.take(instructions, icount) {
            instructions /= 2;
        }
        Some(ChaosAction::Starve { instructions: instructions as u32 })
    }
}

fn pick<T: Copy>(rng: &mut SeededRng, values: &[T]) -> T {
    values[rng.below(values.len() as u64) as usize]
}

/// Returns a random base-2 logarithm from `min` to [`SCALE_MAX`].
fn scale(rng: &mut SeededRng, min: u8) -> u8 {
    min + rng.below(u64::from(SCALE_MAX - min) + 1) as u8
}
