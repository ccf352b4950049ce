//! Reports the deadlines of timers, wherever the log does not already imply them.
//!
//! A replay fires timers only at the log's checkpoints, so QEMU itself notices only a timer that is late. An early one just
//! waits, and the guest may reprogram it meanwhile.
//!
//! A timer of the guest's clock normally fires at the first instruction after its deadline, and needs no record. The tap
//! reports the two exceptions, and a replay that finds others than its recording has diverged:
//!
//! - The timer is *overdue*: still set although the clock has passed its deadline by a whole instruction. In a recording,
//!   that happens when an idle period lasts longer than it had to.
//! - The timer is already due when it is set. It counts as due at that moment.
//!
//! A deadline that neither run reaches has no effect on the guest, and is not reported.
//!
//! The host's clock, which an RTC follows, has no fixed relation to instructions. The tap reports each of its timers that
//! fires, and each that the guest sets to be the next.
//!
//! QEMU locks a list of timers before each change, through a function that can be replaced. The tap looks at the list
//! then, and so sees every state that the list has. The reports do not depend on how often it looks.

mod devices;
mod layout;

use super::{CLOCK, Kind, icount, report};
use crate::exported::{closest_to_running, symbol};
use crate::internals::{
    Actions, CLOCK_BIAS, CLOCKS, CPU_STATE_WORDS, EXTERNAL, GUEST_CLOCK, HOST_CLOCK, LIST_LOCK, Lock,
    MAIN_TIMER_LISTS, MUTEX_HOOK, Mutex, Notify, Opaque, SHIFT_MAX, Timer, Timers,
};
use crate::runtime::{ReplayLocked, SetOnce};
use crate::{SYS_GETTID, VCPU, is_recording, syscall, thread};
use core::ffi::{c_char, c_int, c_long, c_void};
use core::iter::successors;
use core::mem::{replace, transmute};
use core::ops::Range;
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
    notify: Notify,
    /// The addresses of the main loop's lists for the two clocks.
    guest_list: usize,
    host_list: usize,
    /// The addresses among which the lock of the first CPU's queue of work lies.
    first_cpu: Range<usize>,
    layout: Layout,
}

/// A point of the execution.
#[derive(Clone, Copy)]
struct Moment {
    icount: u64,
    ns: i64,
}

/// A timer and the deadline for which it was set.
#[derive(Clone, Copy, PartialEq)]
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
    /// The guest's clock and its timers need not agree while the guest is stopped, because QEMU may be loading a snapshot.
    is_running: bool,
    /// Whether QEMU has last locked the list of the guest's clock to fire its timers, and so not to set one.
    is_firing: bool,
    last_look: Moment,
    due: [Option<Due>; TIMERS_MAX],
    /// The first timer of the host's clock, if the latest look was directly before QEMU may have fired it.
    firing: Option<Setting>,
    devices: Devices,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
static STATE: ReplayLocked<State> = ReplayLocked::new(State {
    is_running: false,
    is_firing: false,
    last_look: Moment { icount: 0, ns: 0 },
    due: [None; TIMERS_MAX],
    firing: None,
    devices: Devices::UNKNOWN,
});

/// Installs the hooks. Returns `None` if this QEMU lacks a symbol, or its lists differ from what the tap expects.
pub(super) unsafe fn watch() -> Option<()> {
    // SAFETY: these are the variables' types, and the caller is QEMU's main thread.
    unsafe {
        let hook: &AtomicPtr<c_void> = symbol(MUTEX_HOOK)?;
        let lists: &[usize; CLOCKS as usize] = symbol(MAIN_TIMER_LISTS)?;
        let take = transmute::<Opaque, Lock>(hook.load(Ordering::Relaxed));
        let layout = Layout::probe(hook, take)?;
        if now()?.ns != (Timers::get()?.icount_get)() {
            return None;
        }
        let host_list = lists[HOST_CLOCK as usize];
        let notify = (host_list + layout.notify_offset) as *mut Notify;
        let cpu = (Actions::get()?.qemu_get_cpu)(0).addr();
        QEMU.set(Qemu {
            take,
            notify: *notify,
            guest_list: lists[GUEST_CLOCK as usize],
            host_list,
            first_cpu: cpu..cpu + CPU_STATE_WORDS * size_of::<Opaque>(),
            layout,
        })?;
        closest_to_running(on_state_change)?;
        // This runs before the handler with which QEMU closes its log.
        __cxa_atexit(look_once_more, null_mut(), null_mut());
        *notify = on_new_host_deadline;
        hook.store(lock as Opaque, Ordering::Release);
    }
    Some(())
}

/// Takes any of QEMU's mutexes.
unsafe extern "C" fn lock(mutex: Opaque, file: *const c_char, line: c_int) {
    let Some(qemu) = QEMU.get() else { return };
    // SAFETY: the arguments are QEMU's own, and each look is at a list whose lock this thread holds.
    unsafe {
        (qemu.take)(mutex, file, line);
        if mutex.addr() == qemu.guest_list + LIST_LOCK {
            with_running_guest(|state| {
                state.is_firing = qemu.layout.firing_lines.contains(&line);
                state.look_at_guest_clock(qemu);
            });
        } else if mutex.addr() == qemu.host_list + LIST_LOCK {
            with_state(|state| state.look_at_host_clock(qemu, qemu.layout.firing_lines.contains(&line)));
        } else if qemu.first_cpu.contains(&mutex.addr()) && qemu.is_changing_guest_list() {
            // QEMU 11 hands a timer that is already due to the first CPU, instead of adding it to the list.
            with_running_guest(|state| {
                if !state.is_firing {
                    state.report(Kind::GuestTimer, None, state.last_look);
                }
            });
        }
    }
}

unsafe extern "C" fn on_new_host_deadline(argument: Opaque, clock: c_int) {
    let Some(qemu) = QEMU.get() else { return };
    // SAFETY: the arguments are QEMU's own, and the main thread changes no list while the vCPU thread has a lock.
    unsafe {
        if thread() == VCPU {
            with_running_guest(|state| {
                qemu.settings(qemu.host_list).take(1).for_each(|first| state.report_host_timer(&first));
            });
        }
        (qemu.notify)(argument, clock);
    }
}

/// Calls `look` if the caller keeps the other thread from logging and from running the guest.
fn with_state(look: impl FnOnce(&mut State)) {
    let Some(qemu) = Actions::get() else { return };
    // SAFETY: the main thread gets here only with both locks, and no look takes a lock that leads here.
    unsafe {
        // QEMU 11 fires some timers with only the main lock.
        if (qemu.replay_mutex_locked)() || ((qemu.bql_locked)() && thread() == VCPU) {
            look(&mut *STATE.get());
        }
    }
}

fn with_running_guest(look: impl FnOnce(&mut State)) {
    with_state(|state| {
        if state.is_running {
            look(state);
        }
    });
}

/// Reports the timers that have become overdue since the list's latest change, because a span may end here.
extern "C" fn look_once_more(_: Opaque) {
    let Some(qemu) = QEMU.get() else { return };
    // SAFETY: the caller has one of QEMU's locks, so the list does not change.
    with_running_guest(|state| unsafe { state.look_at_guest_clock(qemu) });
}

extern "C" fn on_state_change(_: Opaque, is_running: bool, _state: c_int) {
    look_once_more(null_mut());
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

/// Returns the guest's time. No other thread may be running the guest.
unsafe fn now() -> Option<Moment> {
    // SAFETY: the caller guarantees this.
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

    /// Returns whether the calling thread holds the lock of the guest clock's list.
    fn is_changing_guest_list(&self) -> bool {
        // SAFETY: the list lives as long as QEMU, and the system call takes no arguments.
        unsafe {
            let owner = (*((self.guest_list + LIST_LOCK) as *const Mutex)).owner.load(Ordering::Relaxed);
            owner != 0 && c_long::from(owner) == syscall(SYS_GETTID)
        }
    }
}

// The methods need what `with_state` checks, and the lists must not change during a call.
impl State {
    unsafe fn look_at_guest_clock(&mut self, qemu: &Qemu) {
        // SAFETY: the caller guarantees this.
        let Some((now, timers)) = unsafe { now() }.zip(Timers::get()) else { return };
        let before = replace(&mut self.last_look, now);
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
        let known = replace(&mut self.due, [None; TIMERS_MAX]);
        for (slot, setting) in settings.enumerate() {
            let found = known.iter().map_while(|due| *due).find(|due| due.setting == setting);
            let was_set_when_due = found.is_none() && setting.deadline_ns <= before.ns;
            let mut due = found.unwrap_or_else(|| {
                let ns = setting.deadline_ns.max(before.ns);
                let instructions = ns.abs_diff(before.ns).div_ceil(instruction_ns as u64);
                let icount = now.icount.min(before.icount.saturating_add(instructions));
                Due { setting, since: Moment { icount, ns }, is_reported: false }
            });
            if !due.is_reported && (was_set_when_due || now.ns.saturating_sub(due.since.ns) >= margin_ns) {
                due.is_reported = true;
                if self.is_running {
                    // SAFETY: the caller guarantees this.
                    unsafe { self.report(Kind::GuestTimer, Some(&setting), due.since) };
                }
            }
            self.due[slot] = Some(due);
        }
    }

    /// These timers also fire while the guest is stopped.
    unsafe fn look_at_host_clock(&mut self, qemu: &Qemu, may_fire: bool) {
        // SAFETY: the caller guarantees this.
        unsafe {
            let first = qemu.settings(qemu.host_list).next();
            let before = replace(&mut self.firing, first.filter(|_| may_fire));
            if let Some(fired) = before.filter(|_| first != before) {
                self.report_host_timer(&fired);
            }
        }
    }

    unsafe fn report_host_timer(&mut self, setting: &Setting) {
        // SAFETY: the caller guarantees this.
        unsafe {
            if let Some(now) = now() {
                self.report(Kind::HostTimer, Some(setting), Moment { ns: setting.deadline_ns, ..now });
            }
        }
    }

    /// Reports a timer. Only a replay names its device, which keeps recordings small.
    unsafe fn report(&mut self, kind: Kind, setting: Option<&Setting>, due: Moment) {
        let named = setting.filter(|_| !is_recording());
        let device = named.map_or(c"", |setting| self.devices.find(setting.timer, setting.owner));
        // SAFETY: the caller guarantees this.
        unsafe { report(kind, due.icount, &[&due.ns.to_be_bytes(), device.to_bytes()]) };
    }
}
