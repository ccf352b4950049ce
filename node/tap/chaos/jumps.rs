//! Varies the instruction at which a timer's interrupt arrives.
//!
//! At a chosen instruction, the tap moves the guest's clock forward to the next timer, and logs the *jump* as an idle
//! period. A replay does not check that the CPU is idle, so even plain QEMU replays the log without the seed.
//!
//! ```text
//! the timer is noticed          the window opens                     the timer is due
//! |------- Watching ------------|--- Aiming ---|- Counting -|= jump =|
//! ```
//!
//! A jump skips at most half of the time from noticing a timer until it is due. The guest therefore gets at least half of
//! its instructions between any two timers, as it would on a CPU of half the speed.
//!
//! A random instruction would nearly always lie in a hot loop. So Heddle's plugin reports each block that the guest
//! enters, and the tap waits for one from a random subset, in which a rare block is as likely as a hot one. A block
//! cannot be stopped once it has started. The jump therefore follows a few instructions after it, or the tap waits until the
//! block's predecessor runs again, and then stops directly after one of the block's accesses.

use super::random::Random;
use super::{HAS_PLUGIN, may_count};
use crate::internals::{
    CLOCK_BIAS, Clock, EXTERNAL, GUEST_CLOCK, LOGGED_VIRTUAL_RT, Machine, Notifier, Opaque, PENDING_WARP,
    Timer, Timers, WARP_ACCOUNT, WARP_START,
};
use crate::queued_events::has_request;
use crate::runtime::SetOnce;
use crate::{IOTHREAD, budget, on_behalf_of};
use core::ffi::c_int;
use core::ptr::null_mut;
use core::sync::atomic::Ordering;

/// The longest jump.
const JUMP_NANOSECONDS_MAX: i64 = 1_000_000;
/// The bounds of the number of instructions between two looks at the guest's timers. It doubles while they do not change.
const GAP_MIN: i64 = 128;
const GAP_MAX: i64 = 1 << 20;
/// The smallest subset has one in 2 to this power of the blocks.
const RARITY_MAX: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The window has not opened.
    Watching,
    /// The tap waits for a block of the subset. `previous` is the block that has run last.
    Aiming { aim: Aim, previous: Option<u32> },
    /// The tap waits for a block after which it knows how many instructions to count.
    Waiting { block: u32, instructions: i64 },
    /// The block after which to count is running.
    Hit { instructions: i64 },
    /// The jump follows at the alarm.
    Counting,
}

/// The place at which to interrupt, relative to the chosen block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aim {
    /// Shortly after the block, which may run only once.
    Behind,
    /// Directly after one of the block's accesses, when the block runs again.
    Access,
}

struct Jumps {
    random: Random,
    stage: Stage,
    /// The time at which the guest's next timer is due.
    due: Option<i64>,
    /// The time at which the window before that timer opens.
    opens: i64,
    gap: i64,
    /// Selects the subset of blocks, which has one in 2 to the power of the aim's rarity.
    salt: u32,
    rarities: [u32; 2],
    /// The timer that ends the vCPU's run.
    alarm: Timer,
    /// The timer whose callback does the work. It is in QEMU's own list, but only until the vCPU's run has ended.
    visit: Timer,
}

/// Only the vCPU thread accesses this once the guest has started.
static mut JUMPS: Option<Jumps> = None;
static CLOCK: SetOnce<Clock> = SetOnce::new();

/// Prepares the jumps. Returns `None` if QEMU lacks a function.
pub(super) fn start(seed: u64) -> Option<()> {
    static mut NOTIFIER: Notifier = Notifier { notify: create_timers, links: [null_mut(); 2] };
    // SAFETY: a zeroed timer is valid, and QEMU has no vCPU thread yet.
    unsafe {
        Timers::get()?;
        CLOCK.set(Clock::find()?)?;
        JUMPS = Some(Jumps {
            random: Random(seed),
            stage: Stage::Watching,
            due: None,
            opens: i64::MAX,
            gap: GAP_MIN,
            salt: 0,
            rarities: [2, 1],
            alarm: core::mem::zeroed(),
            visit: core::mem::zeroed(),
        });
        (Machine::get()?.qemu_add_machine_init_done_notifier)(&raw mut NOTIFIER);
    }
    Some(())
}

fn state() -> Option<&'static mut Jumps> {
    let state = &raw mut JUMPS;
    // SAFETY: one thread at a time gets here, and each callback gets the state only once.
    unsafe { (*state).as_mut() }
}

unsafe extern "C" fn create_timers(_: *mut Notifier, _: Opaque) {
    let Some((qemu, jumps)) = Timers::get().zip(state()) else { return };
    // SAFETY: this is QEMU's main thread, and the guest has not started.
    unsafe {
        budget::add_alarm(qemu, &raw mut jumps.alarm, notified);
        (qemu.timer_init_full)(
            &raw mut jumps.visit,
            null_mut(),
            GUEST_CLOCK,
            1,
            EXTERNAL,
            Some(visit),
            null_mut(),
        );
    }
}

/// QEMU calls this if the alarm or one of the guest's timers is due. It also does so for other reasons, even in the middle of an
/// instruction, where the clock can be neither read nor changed.
unsafe extern "C" fn notified(_: Opaque, _clock: c_int) {
    let Some((qemu, machine)) = Timers::get().zip(Machine::get()) else { return };
    // SAFETY: the vCPU thread may call these functions at any time.
    unsafe {
        if (qemu.qemu_in_vcpu_thread)()
            && (machine.runstate_is_running)()
            && let Some(jumps) = state()
        {
            match (qemu.all_cpu_threads_idle)() {
                true => jumps.alarm.expire_time = 0,
                false => (qemu.timer_mod_ns)(&raw mut jumps.visit, 0),
            }
        }
    }
}

/// QEMU's vCPU thread calls this between two runs, before any of the guest's timers that are due.
unsafe extern "C" fn visit(_: Opaque) {
    let Some((qemu, machine)) = Timers::get().zip(Machine::get()) else { return };
    // SAFETY: a timer's callback holds the replay lock and the main lock.
    unsafe {
        if !(qemu.qemu_in_vcpu_thread)() || !(machine.runstate_is_running)() || (qemu.all_cpu_threads_idle)()
        {
            return;
        }
        let now = (qemu.icount_get)();
        let left = (qemu.qemu_clock_deadline_ns_all)(GUEST_CLOCK, !EXTERNAL);
        // A replay needs the main loop for a jump, and that loop would handle the guest's request too early.
        if state().is_some_and(|jumps| jumps.advance(now, left, (qemu.icount_to_ns)(1))) && !has_request() {
            jump(qemu, left);
            // QEMU has read the time before the jump, so it would leave the timer overdue.
            (qemu.qemu_clock_run_timers)(GUEST_CLOCK);
        }
    }
}

/// Notes that a block starts. `accesses` has a bit for each of its instructions that accesses memory other than the stack.
pub(super) fn enter_block(block: u32, accesses: u32) {
    if let Some(jumps) = state().filter(|jumps| jumps.stage != Stage::Watching) {
        jumps.enter(block, accesses);
    }
}

/// Moves a jump that follows a count of instructions to the start of the next block.
pub(super) fn end_count() {
    if let Some(jumps) = state().filter(|jumps| jumps.stage == Stage::Counting) {
        jumps.alarm.expire_time = 0;
        budget::kick();
    }
}

/// Keeps the next look at the guest's timers from stopping a guest with a fragile block before `time`.
pub fn postpone_look(time: i64) {
    if let Some(jumps) = state().filter(|jumps| jumps.stage == Stage::Watching && !may_count()) {
        jumps.alarm.expire_time = jumps.alarm.expire_time.max(time);
    }
}

impl Jumps {
    /// Moves on to the next stage, and sets the alarm. `left` is the time until the guest's next timer, or negative if it has
    /// none. Returns whether to jump now.
    fn advance(&mut self, now: i64, left: i64, instruction_ns: i64) -> bool {
        let due = (left > 0).then(|| now.saturating_add(left));
        if due != self.due || left == 0 {
            if let Stage::Aiming { aim, .. } = self.stage {
                self.rarities[aim as usize] = self.rarities[aim as usize].saturating_sub(1);
            }
            self.stage = Stage::Watching;
            self.due = due;
            self.gap = GAP_MIN;
            let window = self.random.below((left / 2).clamp(1, JUMP_NANOSECONDS_MAX));
            self.opens = due.map_or(i64::MAX, |due| due - window);
        } else if now < self.alarm.expire_time {
            return false;
        }
        let may_count = may_count();
        let aim = match self.stage {
            Stage::Watching if now < self.opens => {
                self.gap = (self.gap * 2).min(GAP_MAX);
                self.alarm.expire_time = self.opens.min(now + self.gap * instruction_ns);
                return false;
            }
            Stage::Watching if HAS_PLUGIN.load(Ordering::Relaxed) => {
                [Some(Aim::Behind), may_count.then_some(Aim::Access)][self.random.below(2) as usize]
            }
            Stage::Hit { instructions } if may_count => {
                self.stage = Stage::Counting;
                self.alarm.expire_time = now + instructions * instruction_ns;
                return false;
            }
            Stage::Aiming { .. } | Stage::Waiting { .. } => {
                self.alarm.expire_time = now.saturating_add(left);
                return false;
            }
            Stage::Watching | Stage::Hit { .. } | Stage::Counting => None,
        };
        self.salt = self.random.next() as u32 | 1;
        self.stage = aim.map_or(Stage::Counting, |aim| Stage::Aiming { aim, previous: None });
        // The next look follows the guest's timer.
        self.alarm.expire_time = now.saturating_add(left).saturating_add(GAP_MIN * instruction_ns);
        aim.is_none()
    }

    /// Notes that a block starts, and ends the vCPU's run after it if it is the one to wait for.
    fn enter(&mut self, block: u32, accesses: u32) {
        if let Stage::Aiming { aim, previous } = self.stage {
            let rarity = self.rarities[aim as usize];
            let first = if aim == Aim::Behind { Some(block) } else { previous.filter(|_| accesses != 0) };
            let Some(first) = first.filter(|_| block.wrapping_mul(self.salt).leading_zeros() >= rarity)
            else {
                self.stage = Stage::Aiming { aim, previous: Some(block) };
                return;
            };
            // A window without such a block lowers the rarity, so about four of five windows have one.
            self.rarities[aim as usize] = (rarity + u32::from(self.random.below(4) == 0)).min(RARITY_MAX);
            let skipped = if aim == Aim::Behind {
                let limit = 4 << self.random.below(4);
                self.random.below(limit)
            } else {
                self.random.pick_bit(accesses).unwrap_or(0).into()
            };
            self.stage = Stage::Waiting { block: first, instructions: skipped + 1 };
        }
        if let Stage::Waiting { block: wanted, instructions } = self.stage
            && wanted == block
        {
            self.stage = Stage::Hit { instructions };
            self.alarm.expire_time = 0;
            budget::kick();
        }
    }
}

/// Moves the guest's clock forward, and logs that as an idle period. The caller must be the vCPU thread, between two runs.
unsafe fn jump(qemu: &Timers, nanoseconds: i64) {
    let Some(clock @ Clock { state, .. }) = CLOCK.get() else { return };
    let bias = &state[CLOCK_BIAS];
    // SAFETY: the caller holds the replay lock and the main lock.
    unsafe {
        let icount = (qemu.icount_get_raw)();
        let now = (qemu.icount_get)();
        // The test of the bias also checks the layout.
        if state[PENDING_WARP].load(Ordering::Relaxed) != -1
            || bias.load(Ordering::Relaxed) + (qemu.icount_to_ns)(icount) != now
        {
            return;
        }
        // With `shift=auto`, an idle period does not move the guest's clock past the logged time.
        let earliest = if clock.is_adaptive() { now } else { 0 };
        let from = (qemu.cpu_get_clock)().max(earliest);
        let log = |checkpoint, time| {
            (qemu.replay_checkpoint)(checkpoint);
            (qemu.replay_save_clock)(LOGGED_VIRTUAL_RT, time, icount);
        };
        // In a replay, only the main loop starts an idle period.
        on_behalf_of(IOTHREAD, || log(WARP_START, from));
        log(WARP_ACCOUNT, from + nanoseconds);
    }
    bias.fetch_add(nanoseconds, Ordering::Relaxed);
}
