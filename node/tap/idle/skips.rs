//! Skips a guest's idle time during a recording.
//!
//! With `sleep=off`, QEMU never delivers asynchronous events, so it always records with `sleep=on`. It then measures each idle period
//! on its virtual real-time clock, and logs what it reads. The tap only moves that clock forward to the end of the period. The log
//! therefore shows an ordinary idle period, which any QEMU replays.
//!
//! With a fixed shift, the clock stands still otherwise. Each period then ends exactly at the guest's next timer, and the guest's time
//! does not depend on the host's speed. With `shift=auto`, the clock keeps running, because QEMU adapts the shift to it.

use crate::exported::at_stop_and_start;
use crate::internals::{
    CLOCK_OFFSET, Clock, EXTERNAL, GUEST_CLOCK, IdlePeriods, Machine, MainLoopPoll, Opaque, PENDING_WARP,
    POLL_FILL, Requests, Timers, WakeUps,
};
use crate::queued_events::has_request;
use crate::runtime::{ReplayLocked, SetOnce};
use crate::{CLOCK_MONOTONIC, Timespec, clock_gettime, header, input, overlays, skips_idle_time};
use core::ffi::c_int;
use core::sync::atomic::{AtomicI64, AtomicU32, Ordering};

/// The number of idle periods that are skipped at once after the guest's latest input or output.
const QUIET_PERIODS_MAX: u32 = 200_000;
/// The real time for which each further period lasts, unless it is shorter. This slows down a guest that idles for ever.
const PAUSE_MILLISECONDS: u32 = 10;
/// The latest guest time to skip to. QEMU sets a timer that never expires to `i64::MAX`, where the guest's clock would overflow.
const GUEST_NANOSECONDS_MAX: i64 = i64::MAX / 2;

struct Qemu {
    periods: &'static IdlePeriods,
    timers: &'static Timers,
    machine: &'static Machine,
    wake_ups: &'static WakeUps,
    clock: Clock,
}

/// The period in which the main loop has last found the guest idle.
struct Period {
    /// The guest's time, which does not change during the period.
    guest_ns: i64,
    /// The host's time at which the main loop has noticed the period.
    host_ns: i64,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
static PERIOD: ReplayLocked<Period> = ReplayLocked::new(Period { guest_ns: -1, host_ns: 0 });
/// The guest's time before the main loop's latest poll, or -1 if the guest was not idle then.
static IDLE_BEFORE_POLL: AtomicI64 = AtomicI64::new(-1);
static QUIET_PERIODS: AtomicU32 = AtomicU32::new(0);

/// Turns skipping off. The node then warns the user.
pub fn give_up() {
    header().inspect(|header| header.skips_idle_time.store(0, Ordering::Relaxed));
}

/// Prepares the skips. Returns `None` if QEMU lacks a symbol.
pub(super) fn start() -> Option<()> {
    Requests::get()?;
    QEMU.set(Qemu {
        periods: IdlePeriods::get()?,
        timers: Timers::get()?,
        machine: Machine::get()?,
        wake_ups: WakeUps::get()?,
        clock: Clock::find()?,
    })?;
    at_stop_and_start(stop_clock)
}

/// Notes that the guest has had input or output.
pub fn note_activity() {
    QUIET_PERIODS.store(0, Ordering::Relaxed);
}

/// Stops the clock again, after QEMU has started it for a guest that resumes.
extern "C" fn stop_clock(_: Opaque, is_running: bool, _state: c_int) {
    let Some(qemu) = QEMU.get().filter(|_| is_running && skips_idle_time()) else { return };
    let offset = &qemu.clock.state[CLOCK_OFFSET];
    // SAFETY: the caller holds the main lock.
    unsafe {
        (qemu.periods.cpu_disable_ticks)();
        // A stopped clock equals its offset, which checks the layout.
        if (qemu.timers.cpu_get_clock)() != offset.load(Ordering::Relaxed) {
            give_up();
        }
        if !skips_idle_time() || qemu.clock.is_adaptive() {
            return (qemu.periods.cpu_enable_ticks)();
        }
    }
    // The moment for which the clock has run must not count. QEMU starts in an idle period that has begun at time 0.
    if let start @ 0.. = qemu.clock.state[PENDING_WARP].load(Ordering::Relaxed) {
        offset.store(start, Ordering::Relaxed);
    }
}

/// Ends the guest's idle period if it has lasted long enough. The main loop calls this around each poll, with both locks.
pub(super) unsafe fn polled(poll: &mut MainLoopPoll) {
    let Some(qemu) = QEMU.get() else { return };
    let is_reading = input::take_is_reading();
    if is_reading {
        note_activity();
    }
    // SAFETY: the caller holds both locks.
    unsafe {
        let Some(left_ns) = qemu.idle_time_left() else {
            return IDLE_BEFORE_POLL.store(-1, Ordering::Relaxed);
        };
        let guest_ns = (qemu.timers.icount_get)();
        let is_too_far = guest_ns.saturating_add(left_ns) > GUEST_NANOSECONDS_MAX;
        if poll.state == POLL_FILL {
            IDLE_BEFORE_POLL.store(guest_ns, Ordering::Relaxed);
            poll.timeout_ms = poll.timeout_ms.min(if is_too_far { u32::MAX } else { PAUSE_MILLISECONDS });
            return;
        }
        // QEMU does not poll a port whose input buffer is full. If the guest has run since, it may have emptied that buffer.
        let is_poll_stale = input::is_queued() && IDLE_BEFORE_POLL.load(Ordering::Relaxed) != guest_ns;
        if is_poll_stale {
            (qemu.periods.qemu_notify_event)();
        }
        let wait_ns = if is_too_far || is_reading || is_poll_stale || overlays::has_requests() != Some(false)
        {
            left_ns
        } else if QUIET_PERIODS.load(Ordering::Relaxed) >= QUIET_PERIODS_MAX {
            left_ns.min(i64::from(PAUSE_MILLISECONDS) * 1_000_000)
        } else {
            0
        };
        if (*PERIOD.get()).age_ns(guest_ns) >= wait_ns {
            qemu.skip(guest_ns, left_ns);
            let periods = QUIET_PERIODS.load(Ordering::Relaxed);
            QUIET_PERIODS.store(periods.saturating_add(1), Ordering::Relaxed);
        }
    }
}

impl Qemu {
    /// Returns the time until the guest's next timer, if the guest has nothing to do until then. The caller holds both locks.
    unsafe fn idle_time_left(&self) -> Option<i64> {
        // SAFETY: the caller holds both locks.
        unsafe {
            let is_idle = (self.machine.runstate_is_running)()
                && (self.timers.all_cpu_threads_idle)()
                && !(self.wake_ups.replay_has_events)()
                && !has_request();
            is_idle
                .then(|| (self.timers.qemu_clock_deadline_ns_all)(GUEST_CLOCK, !EXTERNAL))
                .filter(|ns| *ns > 0)
        }
    }

    /// Moves the clock to the end of the idle period, which the main loop's timers then end. The caller holds both locks.
    unsafe fn skip(&self, guest_ns: i64, left_ns: i64) {
        // SAFETY: the caller holds both locks.
        unsafe {
            (self.periods.icount_start_warp_timer)();
            let start = self.clock.state[PENDING_WARP].load(Ordering::Relaxed);
            // With `shift=auto`, an idle period does not move the guest's time past the clock.
            let end =
                left_ns.saturating_add(if self.clock.is_adaptive() { start.max(guest_ns) } else { start });
            let distance = end.saturating_sub((self.timers.cpu_get_clock)()).max(0);
            self.clock.state[CLOCK_OFFSET].fetch_add(distance, Ordering::Relaxed);
            // This keeps the main loop from logging the period's start a second time.
            (self.wake_ups.qemu_clock_notify)(GUEST_CLOCK);
        }
    }
}

impl Period {
    /// Returns the real time for which the guest has been idle at `guest_ns`.
    fn age_ns(&mut self, guest_ns: i64) -> i64 {
        let mut time = Timespec { seconds: 0, nanoseconds: 0 };
        // SAFETY: `time` is writable.
        unsafe { clock_gettime(CLOCK_MONOTONIC, &raw mut time) };
        let host_ns = time.seconds * 1_000_000_000 + time.nanoseconds;
        if self.guest_ns != guest_ns {
            *self = Period { guest_ns, host_ns };
        }
        host_ns - self.host_ns
    }
}
