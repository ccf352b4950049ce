//! Runs the vCPU and iothread steps on one thread in an order chosen by a seed, so that tests can exercise
//! the production logic under any interleaving.

use crate::emulator::{Emulator, Step, World};
use crate::queue::AsyncQueue;
use crate::rng::SeededRng;
use crate::role;
use crate::timer::TimerClock;
use heddle_proto::{AsyncEvent, ClockKind, Event, Role};

/// A simulated host whose clocks and entropy are determined by a seed.
pub struct ScheduledWorld {
    host: i64,
    virtual_rt: i64,
    rng: SeededRng,
}

impl World for ScheduledWorld {
    fn now(&mut self, clock: ClockKind) -> i64 {
        // Advance the simulated clocks by a random amount before every read.
        self.advance_below(2000);
        match clock {
            ClockKind::Host => self.host,
            ClockKind::VirtualRt => self.virtual_rt,
        }
    }
    fn entropy(&mut self, out: &mut [u8]) {
        out.iter_mut().for_each(|byte| *byte = self.rng.next_u64() as u8);
    }
    fn must_exit(&mut self) -> bool {
        self.rng.below(3) == 0
    }
}

impl ScheduledWorld {
    fn advance_below(&mut self, ns: u64) {
        let step = self.rng.below(ns) as i64;
        self.host += step;
        self.virtual_rt += step;
    }
}

/// Records `emulator` for at most `max_steps` steps, in the interleaving chosen by `seed`, and returns the
/// events. Each element of `input` is sent to the console at a random time.
pub fn record(
    emulator: &mut Emulator,
    queue: &AsyncQueue,
    seed: u64,
    mut input: Vec<Vec<u8>>,
    max_steps: u64,
) -> Vec<Event> {
    let mut rng = SeededRng::new(seed);
    let mut world =
        ScheduledWorld { host: 1_700_000_000_000_000_000, virtual_rt: 0, rng: SeededRng::new(!seed) };
    let mut submitted: Vec<u64> = vec![];
    let mut events = vec![];
    input.reverse();
    for _ in 0..max_steps {
        if emulator.has_ended() {
            break;
        }
        let (role, step) = if rng.below(3) < 2 {
            let scale = rng.below(18);
            let run = 1 + rng.below(1 << scale);
            (Role::Vcpu, role::enter(Role::Vcpu, || emulator.record_vcpu(&mut world, run)))
        } else {
            (Role::Iothread, role::enter(Role::Iothread, || emulator.record_iothread(&mut world)))
        };
        events.append(&mut emulator.take_events());
        submitted.append(&mut emulator.machine_mut().take_submitted());
        if !submitted.is_empty() && rng.below(4) == 0 {
            let id = submitted.swap_remove(rng.below(submitted.len() as u64) as usize);
            queue.push(AsyncEvent::Block { id });
        }
        if !input.is_empty() && rng.below(40) == 0 {
            queue.push(AsyncEvent::Char { data: input.pop().unwrap_or_default() });
        }
        let pass = 8 + rng.below(10);
        world.advance_below(1 << pass);
        if step == Step::Wait && role == Role::Iothread && emulator.is_idle() {
            // Only a timer can wake the guest, so advance to its deadline or a random time past it.
            if let Some(deadline) = emulator.deadline(TimerClock::VirtualRt) {
                world.virtual_rt = world.virtual_rt.max(deadline);
                let late = rng.below(22);
                world.advance_below(1 << late);
            }
        }
    }
    events
}

/// Replays `emulator` to its end, in the interleaving chosen by `seed`.
pub fn replay(emulator: &mut Emulator, seed: u64) {
    let mut rng = SeededRng::new(seed);
    let mut waits = 0;
    while !emulator.has_ended() {
        let step = if rng.below(2) == 0 {
            let scale = rng.below(18);
            let run = 1 + rng.below(1 << scale);
            role::enter(Role::Vcpu, || emulator.replay_vcpu(run))
        } else {
            role::enter(Role::Iothread, || emulator.replay_iothread())
        };
        // Each step picks a thread at random, so after 1000 consecutive waits both threads have tried many
        // times and the replay is stuck.
        waits = if step == Step::Wait { waits + 1 } else { 0 };
        if waits > 1000 {
            emulator.stall("neither role makes progress");
        }
    }
}

/// Replays to icount `until` on the calling thread, alternating between the vCPU and iothread steps. Returns
/// false once the replay has ended. The resulting state is the same as under any other schedule.
pub fn advance(emulator: &mut Emulator, until: u64) -> bool {
    while !emulator.has_ended() && emulator.machine().icount() < until {
        let run = until - emulator.machine().icount();
        let step = role::enter(Role::Vcpu, || emulator.replay_vcpu(run));
        if step == Step::Wait {
            role::enter(Role::Iothread, || emulator.replay_iothread());
        }
    }
    !emulator.has_ended()
}
