//! Varies the turns of a guest's CPUs. A replay reads the switches from the log, so it needs none of this.
//!
//! Time slices are random, but short only in *bursts*, because a switch costs as much as thousands of instructions. A slice nearly
//! always ends in a hot loop, so a turn can also end at a chosen *stop*:
//!
//! - Directly after an access of a block that runs for the first time. That finds a race with a single chance to occur.
//! - Shortly after a known block, with a chance that falls as the block runs more often.
//!
//! The CPU may then be *starved*: for a while, it runs only if all others sleep or spin. If another CPU reaches the block in which it
//! has stopped, the two have *collided*, and may go on through that code together, in a burst of the shortest slices.
//!
//! A starved Linux may print `hrtimer: interrupt took ...`, which is harmless.

use super::random::Random;
use crate::budget;
use crate::slices::{REMAINDER_MIN, SLICE, Slice};
use core::sync::atomic::{AtomicU32, Ordering};

/// The possible odds against a stop at one access of new code. A race at the guest's Nth access needs odds of about N.
const NEW_CODE_ODDS: [i64; 8] = [2, 3, 3, 4, 6, 8, 16, 128];
/// The most turns in a burst, and in one that follows a collision.
const BURST_MAX: i64 = 1 << 9;
const COLLISION_BURST_MAX: i64 = 1 << 8;
/// The longest starvation, in instructions and in the guest's time. The latter is well below the timeouts of operating systems.
const STARVATION_MAX: i64 = 1 << 21;
const STARVATION_NANOSECONDS_MAX: i64 = 1 << 25;
/// QEMU translates a shortened copy of the block in which a slice ends. New code this close to the end is taken for such a copy.
const COPY_INSTRUCTIONS: i64 = 32;

/// The state of the CPUs between two runs. Sets of CPUs are bit masks.
pub struct Moment {
    pub icount: i64,
    pub instruction_ns: i64,
    pub running: u8,
    /// The other CPUs that are awake.
    pub others: u8,
    /// Whether the running CPU sleeps.
    pub is_asleep: bool,
}

/// The progress towards a stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aim {
    /// No other CPU could take over.
    Off,
    Searching,
    /// The run is about to end, because the CPU has reached the block of the starved one.
    Collided,
    /// The run is about to end, and the turn ends this many instructions later.
    Hit {
        instructions: i64,
        is_new_code: bool,
    },
    /// The turn ends at this icount.
    Counting {
        until: i64,
        is_new_code: bool,
    },
}

/// The slices of the next few turns.
struct Phase {
    turns: i64,
    /// The most instructions by which a slice exceeds the shortest.
    spread: i64,
}

/// The tendencies of one recording. Different races need different ones.
struct Temperament {
    new_code_odds: i64,
    /// The Nth run of a known block leads to a stop with a chance of this number in 16 (N + 15).
    eagerness: u64,
    /// The odds against a starvation at a stop in known code.
    starvation_odds: i64,
    /// Whether a starvation runs its course, instead of being replaced by the next one from the same half of the address space.
    is_patient: bool,
    /// The half of the address space whose starvations replace those of the other half, and are never replaced by them. A kernel in
    /// the upper half has so much code that it would otherwise cut short every starvation in a program.
    favours_upper_half: bool,
}

/// A token bucket that refills as the guest executes instructions. It bounds one cost of chaos scheduling.
struct Allowance {
    capacity: i64,
    instructions_per_token: i64,
    /// The icount at which the bucket is full again.
    full_at: i64,
}

impl Allowance {
    fn available(&self, icount: i64) -> i64 {
        self.capacity - (self.full_at - icount).max(0) / self.instructions_per_token
    }

    /// Returns the tokens that a stop may use. Known code gets further chances, so it leaves half of the bucket to new code.
    fn available_to(&self, is_new_code: bool, icount: i64) -> i64 {
        self.available(icount) - if is_new_code { 0 } else { self.capacity / 2 }
    }

    fn take(&mut self, tokens: i64, icount: i64) {
        self.full_at = self.full_at.max(icount) + tokens * self.instructions_per_token;
    }
}

#[derive(Clone, Copy)]
struct Starvation {
    cpu: u8,
    /// The block in which the CPU has stopped.
    block: u32,
    may_collide: bool,
    from: i64,
    until: i64,
}

/// Derives the turns of a recording from a seed and from the guest's behaviour.
pub struct Turns {
    random: Random,
    temperament: Temperament,
    phase: Phase,
    aim: Aim,
    /// The latest block of this turn. The first looks new, because it is the rest of one that was interrupted.
    block: Option<u32>,
    may_stop_in_new_code: bool,
    may_stop_in_known_code: bool,
    /// The CPUs that have had a turn in the current round.
    served: u8,
    /// The CPUs whose latest turn has ended in a spinning loop.
    spinning: u8,
    starvation: Option<Starvation>,
    short_turns: Allowance,
    stops: Allowance,
    starved_instructions: Allowance,
}

/// Only the vCPU thread accesses this once the guest has started.
static mut TURNS: Option<Turns> = None;
/// How often each block has run while another CPU was waiting, by its hash.
static RUNS: [AtomicU32; 1 << 18] = [const { AtomicU32::new(0) }; _];

/// Makes [`state`] available. QEMU must have no vCPU thread yet.
pub(super) fn start(seed: u64) {
    // SAFETY: no other thread uses the variable yet.
    unsafe { TURNS = Some(Turns::new(Random(seed))) };
}

/// Returns `None` without a chaos seed. The caller must not keep the result while the guest runs.
pub fn state() -> Option<&'static mut Turns> {
    let state = &raw mut TURNS;
    // SAFETY: only the vCPU thread gets here, and it holds one reference at a time.
    unsafe { (*state).as_mut() }
}

impl Turns {
    fn new(mut random: Random) -> Turns {
        Turns {
            temperament: Temperament {
                new_code_odds: random.pick(&NEW_CODE_ODDS),
                eagerness: random.pick(&[1, 4, 16, 64]),
                starvation_odds: random.pick(&[1, 2, 8]),
                is_patient: random.one_in(3),
                favours_upper_half: random.one_in(4),
            },
            random,
            phase: Phase { turns: 0, spread: SLICE },
            aim: Aim::Off,
            block: None,
            may_stop_in_new_code: false,
            may_stop_in_known_code: false,
            served: 0,
            spinning: 0,
            starvation: None,
            short_turns: Allowance { capacity: 1 << 13, instructions_per_token: 1 << 16, full_at: 0 },
            stops: Allowance { capacity: 1 << 12, instructions_per_token: 1 << 16, full_at: 0 },
            starved_instructions: Allowance { capacity: 1 << 25, instructions_per_token: 2, full_at: 0 },
        }
    }

    /// Returns the CPU that starts a turn now, which may be the running one, and its slice. Returns `None` if `slice` goes on.
    pub fn choose(&mut self, now: &Moment, slice: &Slice) -> Option<(u8, Slice)> {
        let icount = now.icount;
        if self.starvation.is_some_and(|starvation| starvation.until - icount < REMAINDER_MIN) {
            self.end_starvation(icount);
        }
        if let Aim::Hit { instructions, is_new_code } = self.aim {
            let is_new_code = is_new_code && slice.end - icount > COPY_INSTRUCTIONS;
            self.aim = Aim::Counting { until: icount + instructions, is_new_code };
        }
        let running = 1 << now.running;
        let unstarved = now.others & !self.starved();
        let candidates = match self.aim {
            _ if (now.is_asleep || slice.has_spun()) && now.others != 0 => {
                if unstarved & !self.spinning == 0 { now.others } else { unstarved }
            }
            Aim::Counting { until, .. } if icount < until => return None,
            Aim::Counting { is_new_code, .. } => {
                self.stops.take(1, icount);
                self.consider_starving(now, is_new_code);
                now.others & !self.starved()
            }
            Aim::Collided => {
                self.end_starvation(icount);
                self.start_burst(COLLISION_BURST_MAX, REMAINDER_MIN, icount);
                running
            }
            // Another CPU has woken up, and may run first.
            Aim::Off if now.others != 0 => {
                self.served = 0;
                unstarved | running
            }
            _ if slice.is_used_up(icount) => unstarved,
            _ => return None,
        };
        self.spinning = if slice.has_spun() { self.spinning | running } else { self.spinning & !running };
        if candidates & !self.served == 0 {
            self.served = 0;
        }
        let next =
            self.random.pick_bit((candidates & !self.served).into()).map_or(now.running, |bit| bit as u8);
        let awake = now.others | if now.is_asleep { 0 } else { running };
        Some((next, self.start_turn(next, awake & !(1 << next), icount)))
    }

    /// Returns the icount at which the turn ends regardless of its slice.
    pub fn stop(&self) -> Option<i64> {
        if let Aim::Counting { until, .. } = self.aim { Some(until) } else { None }
    }

    /// Notes that a block starts, and may end the run after it.
    pub(super) fn enter_block(&mut self, hash: u32) {
        self.block = Some(hash);
        let collides =
            self.starvation.is_some_and(|starvation| starvation.may_collide && starvation.block == hash);
        self.aim = match self.aim {
            Aim::Off | Aim::Searching if collides => Aim::Collided,
            Aim::Searching => {
                let Some(instructions) = self.search_known_code(hash) else { return };
                Aim::Hit { instructions, is_new_code: false }
            }
            _ => return,
        };
        budget::kick();
    }

    /// Notes that a block is about to run for the first time, and may end the run before it, to count up to one of its accesses.
    pub(super) fn add_block(&mut self, hash: u32, accesses: u64) {
        let odds = self.temperament.new_code_odds;
        if self.aim == Aim::Searching
            && self.block.is_some()
            && self.may_stop_in_new_code
            && self.may_stop_at(hash)
            && let Some(index) = (0..64).find(|index| accesses >> index & 1 == 1 && self.random.one_in(odds))
        {
            self.aim = Aim::Hit { instructions: index + 1, is_new_code: true };
            budget::kick();
        }
    }

    /// Moves a stop that follows a count of instructions to the start of the next block.
    pub(super) fn end_count(&mut self) {
        if let Aim::Counting { is_new_code, .. } = self.aim {
            self.aim = Aim::Hit { instructions: 0, is_new_code };
            budget::kick();
        }
    }

    /// Counts a run of a block. Returns the number of instructions after it at which to stop, if any.
    fn search_known_code(&mut self, hash: u32) -> Option<i64> {
        let counter = &RUNS[hash as usize % RUNS.len()];
        let runs = counter.load(Ordering::Relaxed).saturating_add(1);
        counter.store(runs, Ordering::Relaxed);
        let is_chosen = self.may_stop_in_known_code
            && self.may_stop_at(hash)
            && (self.random.next() >> 36) * (u64::from(runs) + 15) < self.temperament.eagerness << 24;
        is_chosen.then(|| {
            let limit = if super::may_count() { self.random.pick(&[4, 8, 16]) } else { 1 };
            self.random.below(limit)
        })
    }

    /// Returns whether a stop in this block is worth more than the current starvation.
    fn may_stop_at(&self, hash: u32) -> bool {
        let Temperament { is_patient, favours_upper_half, .. } = self.temperament;
        self.starvation.is_none_or(|starvation| match [starvation.block, hash].map(|hash| hash >> 31 == 1) {
            [starved, own] if starved == own => !is_patient,
            [_, is_upper] => is_upper == favours_upper_half,
        })
    }

    fn starved(&self) -> u8 {
        self.starvation.map_or(0, |starvation| 1 << starvation.cpu)
    }

    /// Decides whether the running CPU is starved at a stop, and for how long.
    fn consider_starving(&mut self, now: &Moment, is_new_code: bool) {
        let icount = now.icount;
        let Some(block) = self.block.filter(|_| now.others != 0) else { return };
        if !(is_new_code || self.random.one_in(self.temperament.starvation_odds)) {
            return;
        }
        self.end_starvation(icount);
        let longest = STARVATION_MAX
            .min(STARVATION_NANOSECONDS_MAX / now.instruction_ns)
            .min(self.starved_instructions.available_to(is_new_code, icount) / 4);
        let limit = longest >> self.random.pick(&[0, 0, 0, 2, 4, 8]);
        let until = icount + REMAINDER_MIN + self.random.below(limit.max(1));
        let may_collide = self.short_turns.available_to(is_new_code, icount) > 0 && !self.random.one_in(4);
        self.starvation = Some(Starvation { cpu: now.running, block, may_collide, from: icount, until });
    }

    fn end_starvation(&mut self, icount: i64) {
        if let Some(Starvation { from, .. }) = self.starvation.take() {
            self.starved_instructions.take(icount - from, from);
        }
    }

    /// Starts a turn of `cpu`, for which `others` wait, and returns its slice.
    fn start_turn(&mut self, cpu: u8, others: u8, icount: i64) -> Slice {
        self.served |= 1 << cpu;
        if self.starved() == 1 << cpu {
            self.end_starvation(icount);
        }
        self.aim = if others == 0 { Aim::Off } else { Aim::Searching };
        self.block = None;
        self.may_stop_in_new_code = self.stops.available_to(true, icount) > 0;
        self.may_stop_in_known_code = self.stops.available_to(false, icount) > 0;
        let mut length = SLICE;
        if others & !self.starved() != 0 {
            if self.phase.turns == 0 {
                self.start_phase(icount);
            }
            self.phase.turns -= 1;
            length = REMAINDER_MIN + self.random.below(self.phase.spread);
        }
        Slice::new(icount, self.starvation.map_or(length, |starvation| length.min(starvation.until - icount)))
    }

    /// Starts either a burst or a few turns of up to the usual length.
    fn start_phase(&mut self, icount: i64) {
        if self.short_turns.available_to(false, icount) > 0 && self.random.one_in(2) {
            let limit = BURST_MAX >> self.random.pick(&[0, 2, 4]);
            let spread = 1 << (6 + self.random.below(9));
            self.start_burst(limit, spread, icount);
        } else {
            self.phase = Phase { turns: 1 + self.random.below(32), spread: SLICE - REMAINDER_MIN };
        }
    }

    fn start_burst(&mut self, turns_max: i64, spread: i64, icount: i64) {
        self.phase = Phase { turns: 1 + self.random.below(turns_max), spread };
        self.short_turns.take(self.phase.turns, icount);
    }
}
