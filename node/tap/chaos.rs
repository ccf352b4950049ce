//! Varies the instruction at which a timer's interrupt arrives, while QEMU records with a chaos seed.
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
//! its instructions before any timeout, as it would on a CPU of half the speed.
//!
//! A random instruction would nearly always lie in a hot loop. So Heddle's plugin reports each block that the guest
//! enters, and the tap waits for one from a random subset, in which a rare block is as likely as a hot one.

use super::exported::any_symbol;
use super::internals::{
    ADAPTIVE_ICOUNT, CLOCK_BIAS, EXTERNAL, GUEST_CLOCK, LOGGED_VIRTUAL_RT, Machine, Notifier, Opaque,
    PENDING_WARP, TIMERS_STATE, Timer, Timers, USE_ICOUNT, WARP_ACCOUNT, WARP_START,
};
use super::runtime::SetOnce;
use super::{IOTHREAD, budget, getenv, on_behalf_of};
use core::ffi::{CStr, c_int, c_uint};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, AtomicI64, Ordering};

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
    /// The tap waits for a block of the subset.
    Aiming,
    /// Such a block is running.
    Hit,
    /// The jump follows at the alarm.
    Counting,
}

struct Chaos {
    random: u64,
    stage: Stage,
    /// The time at which the guest's next timer is due.
    due: Option<i64>,
    /// The time at which the window before that timer opens.
    opens: i64,
    gap: i64,
    /// Selects the subset of blocks, which has one in 2 to the power of `rarity`.
    salt: u64,
    rarity: u32,
    /// The timer that ends the vCPU's run. It has a list of its own, because QEMU logs an event whenever a timer of an idle
    /// guest becomes the first of its list, and a replay has no alarm.
    alarm: Timer,
}

struct Clock {
    state: &'static [AtomicI64; PENDING_WARP + 1],
    mode: &'static AtomicI32,
}

/// Only the vCPU thread accesses this once the guest has started.
static mut CHAOS: Option<Chaos> = None;
static CLOCK: SetOnce<Clock> = SetOnce::new();

/// Prepares the jumps, if the node has given a seed. Returns `None` otherwise, or if QEMU lacks a function.
pub fn start() -> Option<()> {
    static mut NOTIFIER: Notifier = Notifier { notify: create_alarm, links: [null_mut(); 2] };
    // SAFETY: the strings are NUL-terminated, the variables have these types, a zeroed timer is valid, and QEMU has no vCPU
    // thread yet.
    unsafe {
        let seed = getenv(c"HEDDLE_TAP_CHAOS".as_ptr()).as_ref()?;
        let seed = CStr::from_ptr(seed).to_str().ok()?.parse().ok()?;
        Timers::get()?;
        CLOCK.set(Clock { state: any_symbol(TIMERS_STATE)?, mode: any_symbol(USE_ICOUNT)? })?;
        CHAOS = Some(Chaos {
            random: seed,
            stage: Stage::Watching,
            due: None,
            opens: i64::MAX,
            gap: GAP_MIN,
            salt: 0,
            rarity: 2,
            alarm: core::mem::zeroed(),
        });
        (Machine::get()?.qemu_add_machine_init_done_notifier)(&raw mut NOTIFIER);
    }
    Some(())
}

fn state() -> Option<&'static mut Chaos> {
    let state = &raw mut CHAOS;
    // SAFETY: one thread at a time gets here, and each callback gets the state only once.
    unsafe { (*state).as_mut() }
}

unsafe extern "C" fn create_alarm(_: *mut Notifier, _: Opaque) {
    let Some((qemu, chaos)) = Timers::get().zip(state()) else { return };
    // SAFETY: this is QEMU's main thread, and the guest has not started. The group has a list for the guest's clock.
    unsafe {
        let mut group = [(qemu.timerlist_new)(GUEST_CLOCK, notified, null_mut()); 4];
        let alarm = &raw mut chaos.alarm;
        (qemu.timer_init_full)(alarm, group.as_mut_ptr().cast(), GUEST_CLOCK, 1, EXTERNAL, None, null_mut());
        (qemu.timer_mod_ns)(alarm, 0);
    }
}

/// QEMU's vCPU thread calls this between two runs if the alarm or one of the guest's timers is due, and then runs the latter.
unsafe extern "C" fn notified(_: Opaque, _clock: c_int) {
    let Some((qemu, machine)) = Timers::get().zip(Machine::get()) else { return };
    // SAFETY: the three tests may run on any thread. If they pass, the vCPU thread holds both locks.
    unsafe {
        if (qemu.qemu_in_vcpu_thread)()
            && (qemu.replay_mutex_locked)()
            && (machine.runstate_is_running)()
            && let Some(chaos) = state()
        {
            let now = (qemu.icount_get)();
            let left = (qemu.qemu_clock_deadline_ns_all)(GUEST_CLOCK, !EXTERNAL);
            let instruction_ns = (qemu.icount_to_ns)(1);
            if chaos.advance(now, left, instruction_ns) && !(qemu.all_cpu_threads_idle)() {
                jump(qemu, left);
                chaos.alarm.expire_time = (qemu.icount_get)() + GAP_MIN * instruction_ns;
            }
        }
    }
}

/// Heddle's plugin calls this before each block, with a hash of the block's address.
#[unsafe(no_mangle)]
pub extern "C" fn heddle_tap_block(_cpu: c_uint, hash: Opaque) {
    if let Some(chaos) = state().filter(|chaos| chaos.stage == Stage::Aiming)
        && (hash as u64).wrapping_mul(chaos.salt).leading_zeros() >= chaos.rarity
    {
        chaos.stage = Stage::Hit;
        chaos.alarm.expire_time = 0;
        budget::kick();
    }
}

impl Chaos {
    /// Moves on to the next stage, and sets the alarm. `left` is the time until the guest's next timer, or negative if it has
    /// none. Returns whether to jump now.
    fn advance(&mut self, now: i64, left: i64, instruction_ns: i64) -> bool {
        let due = (left > 0).then(|| now.saturating_add(left));
        if due != self.due || left == 0 {
            self.rarity -= u32::from(self.stage == Stage::Aiming && self.rarity > 0);
            self.stage = Stage::Watching;
            self.due = due;
            self.gap = GAP_MIN;
            let window = self.below((left / 2).clamp(1, JUMP_NANOSECONDS_MAX));
            self.opens = due.map_or(i64::MAX, |due| due - window);
        } else if now < self.alarm.expire_time {
            return false;
        }
        let stage = self.stage;
        let instructions = match stage {
            Stage::Watching if now < self.opens => {
                self.gap = (self.gap * 2).min(GAP_MAX);
                self.alarm.expire_time = self.opens.min(now + self.gap * instruction_ns);
                return false;
            }
            Stage::Watching if self.below(8) > 0 && plugin_reports_blocks() => {
                self.stage = Stage::Aiming;
                self.salt = self.next() | 1;
                GAP_MAX
            }
            Stage::Watching | Stage::Hit => {
                // About four of five windows then have a hit.
                let is_rarer = stage == Stage::Hit && self.below(4) == 0;
                self.rarity = (self.rarity + u32::from(is_rarer)).min(RARITY_MAX);
                self.stage = Stage::Counting;
                let limit = 4 << self.below(4);
                1 + self.below(limit)
            }
            Stage::Aiming | Stage::Counting => GAP_MAX,
        };
        self.alarm.expire_time = now + instructions * instruction_ns;
        stage == Stage::Counting
    }

    /// Returns the next number of SplitMix64.
    fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    fn below(&mut self, limit: i64) -> i64 {
        (self.next() % limit as u64) as i64
    }
}

fn plugin_reports_blocks() -> bool {
    // SAFETY: the name is NUL-terminated.
    !unsafe { getenv(c"HEDDLE_PLUGIN_API".as_ptr()) }.is_null()
}

/// Moves the guest's clock forward, and logs that as an idle period. The caller must be the vCPU thread, between two runs.
unsafe fn jump(qemu: &Timers, nanoseconds: i64) {
    let Some(Clock { state, mode }) = CLOCK.get() else { return };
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
        let earliest = if mode.load(Ordering::Relaxed) == ADAPTIVE_ICOUNT { now } else { 0 };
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
