//! Reports the deadlines of timers, wherever the log does not already imply them.
//!
//! A replay fires timers only at the log's checkpoints, so QEMU itself notices only a timer that is late. An early one just
//! waits, and the guest may reprogram it meanwhile.
//!
//! A timer of the guest's clock normally fires at the first instruction after its deadline, and needs no record. The tap
//! reports one that is *overdue*: still set although the clock has passed its deadline by a whole instruction. In a
//! recording, that happens when an idle period lasts longer than it had to. A replay that finds other overdue timers has
//! diverged. A deadline that neither run reaches has no effect on the guest, and is not reported.
//!
//! A timer of the host's clock, such as that of an RTC, is always overdue when it fires, so the tap reports each that does.
//!
//! QEMU locks a list of timers before each change, through a function that can be replaced. The tap looks at the list
//! then, and so sees every state that the list has. Further looks change nothing about what it reports.

mod devices;
mod layout;

use super::{CLOCK, Kind, icount, is_logging, report};
use crate::exported::{closest_to_running, symbol};
use crate::internals::{
    Actions, CLOCK_BIAS, CLOCKS, EXTERNAL, GUEST_CLOCK, HOST_CLOCK, LIST_LOCK, Lock, MAIN_TIMER_LISTS,
    MUTEX_HOOK, Opaque, SHIFT_MAX, Timer, Timers,
};
use crate::is_recording;
use crate::runtime::{ReplayLocked, SetOnce};
use core::ffi::{c_char, c_int, c_void};
use core::iter::successors;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};
use devices::Devices;
use layout::Layout;

unsafe extern "C" {
    fn __cxa_atexit(function: extern "C" fn(Opaque), argument: Opaque, library: Opaque) -> c_int;
}

/// The most timers that are tracked while they are due together.
const TIMERS_MAX: usize = 32;

struct Qemu {
    take: Lock,
    /// The addresses of the main loop's lists for the two clocks.
    guest_list: usize,
    host_list: usize,
    layout: Layout,
}

/// A point of the execution.
#[derive(Clone, Copy)]
struct Moment {
    icount: u64,
    ns: i64,
}

/// A timer and the deadline for which it was set.
#[derive(Clone, Copy)]
struct Setting {
    timer: *const Timer,
    owner: Opaque,
    deadline_ns: i64,
}

/// A timer of the guest's clock that is due.
#[derive(Clone, Copy)]
struct Due {
    setting: Setting,
    /// The deadline, or the moment at which the timer was set if that is later.
    since: Moment,
    is_reported: bool,
}

struct State {
    /// The clocks and the timers need not agree while the guest is stopped, because QEMU may be loading a snapshot.
    is_running: bool,
    last_look: Moment,
    due: [Option<Due>; TIMERS_MAX],
    /// The first timer of the host's clock, if the latest look was directly before QEMU may have fired it.
    firing: Option<Setting>,
    devices: Devices,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
static STATE: ReplayLocked<State> = ReplayLocked::new(State {
    is_running: false,
    last_look: Moment { icount: 0, ns: 0 },
    due: [None; TIMERS_MAX],
    firing: None,
    devices: Devices::UNKNOWN,
});

/// Installs the hook. Returns `None` if this QEMU lacks a symbol, or its lists differ from what the tap expects.
pub(super) unsafe fn watch() -> Option<()> {
    // SAFETY: these are the variables' types, and the caller is QEMU's main thread.
    unsafe {
        let hook: &AtomicPtr<c_void> = symbol(MUTEX_HOOK)?;
        let lists: &[Opaque; CLOCKS as usize] = symbol(MAIN_TIMER_LISTS)?;
        let take = core::mem::transmute::<Opaque, Lock>(hook.load(Ordering::Relaxed));
        let layout = Layout::probe(hook, take)?;
        if now()?.ns != (Timers::get()?.icount_get)() {
            return None;
        }
        QEMU.set(Qemu {
            take,
            guest_list: lists[GUEST_CLOCK as usize] as usize,
            host_list: lists[HOST_CLOCK as usize] as usize,
            layout,
        })?;
        closest_to_running(on_state_change)?;
        // This runs before the handler with which QEMU closes its log.
        __cxa_atexit(look_at_both, null_mut(), null_mut());
        hook.store(lock as Opaque, Ordering::Release);
    }
    Some(())
}

/// Takes any of QEMU's mutexes.
unsafe extern "C" fn lock(mutex: Opaque, file: *const c_char, line: c_int) {
    let Some(qemu) = QEMU.get() else { return };
    // SAFETY: the arguments are QEMU's own, and each look is at the list whose lock has just been taken.
    unsafe {
        (qemu.take)(mutex, file, line);
        if mutex.addr() == qemu.guest_list + LIST_LOCK {
            with_state(|state| state.look_at_guest_clock(qemu));
        } else if mutex.addr() == qemu.host_list + LIST_LOCK {
            with_state(|state| state.look_at_host_clock(qemu, qemu.layout.firing_lines.contains(&line)));
        }
    }
}

/// Calls `look` if the guest is running and the caller holds the replay lock, so that the guest's time stands still.
fn with_state(look: impl FnOnce(&mut State)) {
    // SAFETY: the replay lock guards the state, and no look takes a lock that leads here.
    unsafe {
        if Actions::get().is_some_and(|qemu| (qemu.replay_mutex_locked)()) && (*STATE.get()).is_running {
            look(&mut *STATE.get());
        }
    }
}

/// Reports what has happened since the latest change of the lists, because a span may end here.
extern "C" fn look_at_both(_: Opaque) {
    let Some(qemu) = QEMU.get() else { return };
    // SAFETY: only the holder of the replay lock changes the lists while the guest runs.
    with_state(|state| unsafe {
        state.look_at_guest_clock(qemu);
        state.look_at_host_clock(qemu, false);
    });
}

extern "C" fn on_state_change(_: Opaque, is_running: bool, _state: c_int) {
    look_at_both(null_mut());
    // SAFETY: the caller holds QEMU's main lock, and the vCPU is paused.
    unsafe {
        let state = &mut *STATE.get();
        state.is_running = false;
        if let Some(qemu) = QEMU.get().filter(|_| is_running) {
            // The timers that are overdue in a loaded state were reported before it was saved.
            state.due = [None; TIMERS_MAX];
            state.last_look.ns = i64::MIN;
            state.look_at_guest_clock(qemu);
            state.is_running = true;
        }
    }
}

/// Returns the guest's time. The caller holds the replay lock.
unsafe fn now() -> Option<Moment> {
    // SAFETY: no other thread is running the guest.
    unsafe {
        let icount = icount(Actions::get()?);
        let bias = CLOCK.get()?.state[CLOCK_BIAS].load(Ordering::Relaxed);
        Some(Moment { icount, ns: bias.wrapping_add((Timers::get()?.icount_to_ns)(icount as i64)) })
    }
}

impl Qemu {
    /// Returns the timers of `list`, earliest first. External timers cannot affect the guest.
    unsafe fn settings(&self, list: usize) -> impl Iterator<Item = Setting> {
        // SAFETY: the caller keeps the list from changing.
        unsafe {
            let first = *((list + self.layout.head_offset) as *const *const Timer);
            successors(first.as_ref(), |timer| timer.next.as_ref())
                .filter(|timer| timer.attributes & EXTERNAL == 0)
                .map(|timer| Setting { timer, owner: timer.opaque, deadline_ns: timer.expire_time })
        }
    }
}

impl Setting {
    fn is(&self, other: &Setting) -> bool {
        self.timer == other.timer && self.deadline_ns == other.deadline_ns
    }
}

impl State {
    unsafe fn look_at_guest_clock(&mut self, qemu: &Qemu) {
        // SAFETY: the caller holds the replay lock.
        let Some((now, timers)) = unsafe { now() }.zip(Timers::get()) else { return };
        let before = core::mem::replace(&mut self.last_look, now);
        // SAFETY: the caller keeps the list from changing.
        let mut settings = unsafe { qemu.settings(qemu.guest_list) }
            .take_while(|setting| setting.deadline_ns <= now.ns)
            .take(TIMERS_MAX)
            .peekable();
        if settings.peek().is_none() && self.due[0].is_none() {
            return;
        }
        // SAFETY: the function only reads the shift.
        let instruction_ns = unsafe { (timers.icount_to_ns)(1) };
        // A shift that adapts may differ between two looks at the same moment.
        let is_adaptive = CLOCK.get().is_some_and(|clock| clock.is_adaptive());
        let margin_ns = if is_adaptive { 1 << SHIFT_MAX } else { instruction_ns };
        let known = core::mem::replace(&mut self.due, [None; TIMERS_MAX]);
        for (slot, setting) in settings.enumerate() {
            let found = known.iter().map_while(|due| *due).find(|due| due.setting.is(&setting));
            let mut due = found.unwrap_or_else(|| {
                let ns = setting.deadline_ns.max(before.ns);
                let instructions = ns.abs_diff(before.ns).div_ceil(instruction_ns as u64);
                let icount = now.icount.min(before.icount.saturating_add(instructions));
                Due { setting, since: Moment { icount, ns }, is_reported: false }
            });
            if !due.is_reported && now.ns.saturating_sub(due.since.ns) >= margin_ns {
                due.is_reported = true;
                self.report(Kind::GuestTimer, &setting, due.since);
            }
            self.due[slot] = Some(due);
        }
    }

    unsafe fn look_at_host_clock(&mut self, qemu: &Qemu, may_fire: bool) {
        // SAFETY: the caller keeps the list from changing, and holds the replay lock.
        unsafe {
            let first = qemu.settings(qemu.host_list).next();
            let before = core::mem::replace(&mut self.firing, first.filter(|_| may_fire));
            if let Some(fired) = before.filter(|before| first.is_none_or(|first| !first.is(before)))
                && let Some(Moment { icount, .. }) = now()
            {
                self.report(Kind::HostTimer, &fired, Moment { icount, ns: fired.deadline_ns });
            }
        }
    }

    /// Reports a timer. Only a replay names its device, which keeps recordings small.
    fn report(&mut self, kind: Kind, setting: &Setting, since: Moment) {
        if self.is_running && is_logging() {
            let device = if is_recording() { c"" } else { self.devices.find(setting.timer, setting.owner) };
            report(kind, since.icount, &[&since.ns.to_be_bytes(), device.to_bytes()]);
        }
    }
}
