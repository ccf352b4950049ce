//! Runs a guest that has several CPUs, in place of QEMU's own loop.
//!
//! QEMU refuses to record such a guest, because its loop moves on to the next CPU whenever the host interrupts it, and its log does
//! not say which CPU has run. This loop logs each *switch* as a record that holds the number of the next CPU.
//!
//! QEMU does not log that a CPU wakes up. A switch therefore *settles* both CPUs, in a recording and in a replay: each runs
//! without a budget of instructions, so that it wakes up and takes its interrupts. That also handles an x86's INIT, for which QEMU
//! would count any unused budget as executed.
//!
//! A switch empties the next CPU's TLB. Otherwise the guest could see whether the TLB still has an entry that another CPU has changed,
//! which depends on the host's clock and is in no snapshot.

use super::chaos::turns::{self, Moment};
use super::exported::{at_stop_and_start, symbol};
use super::internals::{
    CURRENT_CPU, Cpus, EXIT_DEBUG, EXIT_HALTED, EXIT_INTERRUPT, EXIT_YIELD, ExitRequests, GUEST_CLOCK,
    IS_STEPPING, Log, Opaque, Timer, Timers, WAIT_HOOK,
};
use super::own_records::{self, Tag};
use super::runtime::fail;
use super::slices::{REMAINDER_MIN, SLICE, Slice};
use super::{AT, VCPU, budget, chaos, header, is_recording, running_cpu, thread};
use core::ffi::{c_char, c_int, c_void};
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering};

const TAG: Tag = *b"HDCP";
const CPUS_MAX: u8 = 8;
const UNSUPPORTED: &str = "Heddle cannot run several CPUs with this QEMU, because it cannot find the functions that this needs; \
                           configure QEMU with --enable-modules";

/// QEMU's own function for waiting on a condition variable.
static WAIT: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
/// The [`SwitchHook`] of Heddle's plugin, or null.
#[unsafe(export_name = "heddle_tap_on_switch")]
static ON_SWITCH: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
/// The log offsets of a replay's snapshots, each as `offset << 8 | running CPU`. The oldest is dropped first.
static SNAPSHOTS: [AtomicU64; 1 << 16] = [const { AtomicU64::new(0) }; _];
static SNAPSHOT_COUNT: AtomicUsize = AtomicUsize::new(0);
/// The timer that limits a recording's run to the turn. QEMU reads it through its own pointer, so it cannot be a field of [`Loop`].
// SAFETY: a zeroed timer is valid.
static mut ALARM: Timer = unsafe { core::mem::zeroed() };

fn has_several() -> bool {
    header().is_some_and(|header| header.cpus.load(Ordering::Relaxed) > 1)
}

fn set_running(number: u8) {
    header().inspect(|header| header.running_cpu.store(number.into(), Ordering::Relaxed));
}

/// Notes the running CPU when a replay saves a snapshot at this log offset, and restores it when QEMU loads that snapshot. For the
/// snapshot from which QEMU starts, the node has set the CPU.
pub fn snapshot_at(offset: u64) {
    if is_recording() || !has_several() {
        return;
    }
    let count = SNAPSHOT_COUNT.load(Ordering::Relaxed);
    let mut known = SNAPSHOTS.iter().take(count).map(|entry| entry.load(Ordering::Relaxed));
    if let Some(entry) = known.find(|entry| entry >> 8 == offset) {
        return set_running(entry as u8);
    }
    SNAPSHOTS[count % SNAPSHOTS.len()].store(offset << 8 | u64::from(running_cpu()), Ordering::Relaxed);
    SNAPSHOT_COUNT.store(count + 1, Ordering::Relaxed);
}

/// Returns whether QEMU has yet to object to the guest's several CPUs.
pub fn awaits_refusal() -> bool {
    has_several() && WAIT.load(Ordering::Relaxed).is_null()
}

/// Prepares to run the CPUs. The caller has dropped QEMU's objection, which comes before it creates a CPU.
pub fn take_over() {
    // SAFETY: the variable holds a function pointer.
    let Some(hook) = (unsafe { symbol::<&AtomicPtr<_>>(WAIT_HOOK) }) else { fail(UNSUPPORTED) };
    WAIT.store(hook.swap(wait as Opaque, Ordering::Relaxed), Ordering::Relaxed);
}

/// Gets the previous CPU, the next one and its number, at each switch.
type SwitchHook = extern "C" fn(Opaque, Opaque, u8);
type Wait = unsafe extern "C" fn(Opaque, Opaque, *const c_char, c_int);

/// Waits on a condition variable. The first wait of the vCPU thread is for the guest to start, and never returns.
unsafe extern "C" fn wait(condition: Opaque, main_lock: Opaque, file: *const c_char, line: c_int) {
    // SAFETY: `take_over` has stored this function of QEMU, and has found the hook. The vCPU thread holds the main lock.
    unsafe {
        let own = transmute::<Opaque, Wait>(WAIT.load(Ordering::Relaxed));
        if thread() != VCPU {
            return own(condition, main_lock, file, line);
        }
        symbol::<&AtomicPtr<_>>(WAIT_HOOK).inspect(|hook| hook.store(own as Opaque, Ordering::Relaxed));
        let Some(mut cpus) = Loop::new() else { fail(UNSUPPORTED) };
        if is_recording() {
            budget::add_alarm(cpus.timers, &raw mut ALARM, ignore);
        }
        at_stop_and_start(end_steps);
        loop {
            cpus.wait_for_work(|| own(condition, main_lock, file, line));
            cpus.take_turn();
        }
    }
}

extern "C" fn ignore(_: Opaque, _clock: c_int) {}

/// Ends the single step of every CPU when the guest stops. QEMU's gdb server ends only that of the CPU that it reports.
extern "C" fn end_steps(_: Opaque, is_running: bool, _state: c_int) {
    let Some(qemu) = Cpus::get().filter(|_| !is_running) else { return };
    // SAFETY: the caller holds the main lock, and the CPUs are paused.
    all(qemu).for_each(|cpu| unsafe { (qemu.cpu_single_step)(cpu, 0) });
}

fn all(qemu: &Cpus) -> impl Iterator<Item = Opaque> {
    // SAFETY: the function returns null if there is no such CPU.
    (0..CPUS_MAX).map(|number| unsafe { (qemu.qemu_get_cpu)(number.into()) }).filter(|cpu| !cpu.is_null())
}

/// The state of the vCPU thread, which alone may call its methods.
struct Loop {
    qemu: &'static Cpus,
    exits: Option<&'static ExitRequests>,
    log: &'static Log,
    timers: &'static Timers,
    /// This thread's `current_cpu`.
    current: *mut Opaque,
    slice: Slice,
}

impl Loop {
    unsafe fn new() -> Option<Loop> {
        Some(Loop {
            qemu: Cpus::get()?,
            exits: ExitRequests::get(),
            log: Log::get()?,
            timers: Timers::get()?,
            // SAFETY: this is the variable's type.
            current: unsafe { symbol(CURRENT_CPU)? },
            slice: Slice::new(0, SLICE),
        })
    }

    /// Returns the running CPU, and makes it QEMU's current one.
    unsafe fn cpu(&self) -> Opaque {
        // SAFETY: the variable belongs to this thread.
        unsafe {
            *self.current = (self.qemu.qemu_get_cpu)(running_cpu().into());
            // QEMU creates the CPUs one by one.
            if (*self.current).is_null() {
                *self.current = (self.qemu.qemu_get_cpu)(0);
            }
            *self.current
        }
    }

    unsafe fn has_queued_work(&self) -> bool {
        // SAFETY: the function needs no lock.
        all(self.qemu).any(|cpu| unsafe { !(self.qemu.cpu_work_list_empty)(cpu) })
    }

    /// Does the work that is queued for each CPU, which includes stopping it. The caller holds the main lock.
    unsafe fn do_queued_work(&self) {
        // SAFETY: QEMU's own loop does the same.
        unsafe {
            self.cpu();
            all(self.qemu).for_each(|cpu| (self.qemu.qemu_process_cpu_events_common)(cpu));
        }
    }

    /// Sleeps until the guest can run, or until its timers need attention. The caller holds the main lock.
    unsafe fn wait_for_work(&mut self, sleep: impl Fn()) {
        let Loop { qemu, timers, .. } = *self;
        // SAFETY: the caller holds the main lock.
        unsafe {
            // A breakpoint or a reset stops only the running CPU, and the others must wait with it.
            let can_wait = |cpu| (qemu.cpu_thread_is_idle)(cpu) || (qemu.cpu_can_run)(cpu);
            let is_stopped =
                || (qemu.cpu_is_stopped)(self.cpu()) && !self.has_queued_work() && all(qemu).all(can_wait);
            loop {
                if (timers.all_cpu_threads_idle)() {
                    // The main loop must start an idle period.
                    (qemu.qemu_notify_event)();
                }
                while (timers.all_cpu_threads_idle)() || is_stopped() {
                    sleep();
                }
                self.do_queued_work();
                if (qemu.cpu_can_run)(self.cpu()) {
                    return;
                }
            }
        }
    }

    /// Runs the timers, switches CPUs if that is due, and runs the guest until something stops it. The caller holds the main lock.
    unsafe fn take_turn(&mut self) {
        let qemu = self.qemu;
        // SAFETY: the replay lock comes before the main lock, and the guest runs with only the replay lock.
        unsafe {
            let lock = || (qemu.bql_lock_impl)(c"heddle".as_ptr(), 0);
            (qemu.bql_unlock)();
            (qemu.replay_mutex_lock)();
            lock();
            // Nothing may be logged once the main loop has begun to stop the guest.
            let can_run = (qemu.cpu_can_run)(self.cpu());
            if can_run {
                self.run_timers();
            }
            (qemu.bql_unlock)();
            let mut exit = can_run.then(|| self.switch_if_due());
            (qemu.replay_mutex_unlock)();
            self.slice.is_spinning = false;
            if exit.is_some_and(|exit| exit != EXIT_DEBUG) && !self.has_queued_work() {
                exit = self.run();
            }
            lock();
            if exit == Some(EXIT_DEBUG) {
                (qemu.cpu_handle_guest_debug)(self.cpu());
            }
        }
    }

    /// Handles the queued events and the timers. The caller holds both locks.
    unsafe fn run_timers(&self) {
        let Loop { qemu, timers, .. } = *self;
        // SAFETY: the caller holds both locks.
        unsafe {
            // This logs an event, which a replay would have to handle in every round of a spinning loop.
            let is_needless = is_recording()
                && self.slice.is_spinning
                && !self.slice.is_used_up((timers.icount_get_raw)())
                && !(qemu.replay_has_events)();
            if !is_needless {
                (qemu.icount_account_warp_timer)();
            }
            (qemu.icount_handle_deadline)();
            self.do_queued_work();
            // This function would sleep for an idle CPU.
            if let Some(exits) = self.exits.filter(|_| !(qemu.cpu_thread_is_idle)(self.cpu())) {
                (exits.qemu_process_cpu_events)(self.cpu());
            }
        }
    }

    /// Settles the running CPU, and switches to another if that is due. Returns QEMU's reason for ending the last run. The caller
    /// holds only the replay lock.
    unsafe fn switch_if_due(&mut self) -> c_int {
        let Loop { qemu, timers, .. } = *self;
        // SAFETY: outside `run`, a CPU has no budget. The hook is null or has this type.
        unsafe {
            let mut exit = self.execute();
            let may_switch = exit != EXIT_DEBUG && (qemu.cpu_can_run)(self.cpu()) && !self.has_queued_work();
            let icount = (timers.icount_get_raw)();
            let next = match is_recording() {
                _ if !may_switch => None,
                true => {
                    self.choose(icount, exit).inspect(|next| own_records::write(self.log, TAG, &[&[*next]]))
                }
                false => self.read_switch(),
            };
            if let Some(next) = next {
                let previous = self.cpu();
                set_running(next);
                let hook = transmute::<Opaque, Option<SwitchHook>>(ON_SWITCH.load(Ordering::Relaxed));
                hook.inspect(|hook| hook(previous, self.cpu(), next));
                (qemu.tlb_flush)(self.cpu());
                exit = self.execute();
            }
            if is_recording() {
                self.set_alarm(icount);
            }
            exit
        }
    }

    /// Starts a turn of a recording if one is due. Returns the CPU to switch to.
    unsafe fn choose(&mut self, icount: i64, exit: c_int) -> Option<u8> {
        let Loop { qemu, timers, .. } = *self;
        // SAFETY: the main loop cannot change a CPU without the replay lock.
        let is_ready = |number: &u8| unsafe {
            let cpu = (qemu.qemu_get_cpu)((*number).into());
            !cpu.is_null() && (qemu.cpu_can_run)(cpu) && !(qemu.cpu_thread_is_idle)(cpu)
        };
        let mut others = (1..CPUS_MAX).map(|distance| (running_cpu() + distance) % CPUS_MAX).filter(is_ready);
        let is_asleep = exit == EXIT_HALTED;
        if let Some(turns) = turns::state() {
            let now = Moment {
                icount,
                // SAFETY: the function only reads the shift.
                instruction_ns: unsafe { (timers.icount_to_ns)(1) },
                running: running_cpu(),
                others: others.fold(0, |mask, number| mask | 1 << number),
                is_asleep,
            };
            let (next, slice) = turns.choose(&now, &self.slice)?;
            self.slice = slice;
            // SAFETY: QEMU's icount is valid outside a run.
            chaos::postpone_look(unsafe { (timers.icount_get)() } + REMAINDER_MIN * now.instruction_ns);
            Some(next).filter(|next| *next != running_cpu())
        } else {
            let is_used_up = self.slice.is_used_up(icount);
            let next = (is_asleep || is_used_up || self.slice.has_spun()).then(|| others.next()).flatten();
            if next.is_some() || is_used_up {
                self.slice = Slice::new(icount, SLICE);
            }
            next
        }
    }

    /// Limits the next run to the rest of the turn, and avoids two stops in quick succession where it can.
    unsafe fn set_alarm(&self, icount: i64) {
        let timers = self.timers;
        // SAFETY: the caller holds the replay lock, and QEMU's icount is valid outside a run.
        unsafe {
            let now = (timers.icount_get)();
            let remainder = (timers.icount_to_ns)(REMAINDER_MIN);
            let stop = turns::state().and_then(|turns| turns.stop());
            let mut left = (timers.icount_to_ns)(stop.unwrap_or(self.slice.end) - icount);
            if stop.is_none() {
                ALARM.expire_time = i64::MAX;
                let timer = (timers.qemu_clock_deadline_ns_all)(GUEST_CLOCK, !0);
                left = if (left..left + remainder).contains(&timer) { timer } else { left };
            }
            ALARM.expire_time = now + left;
        }
    }

    /// Returns the CPU to switch to in a replay, if a switch is the next event.
    unsafe fn read_switch(&self) -> Option<u8> {
        let bytes = own_records::start(self.log, TAG)?;
        let mut next = [0];
        own_records::read(&mut next);
        // SAFETY: the caller holds the replay lock.
        unsafe {
            if bytes != 1 || (self.qemu.qemu_get_cpu)(next[0].into()).is_null() {
                fail("Unknown CPU in the replay log");
            }
            (self.log.replay_finish_event)();
        }
        Some(next[0])
    }

    /// Runs the running CPU within its budget, and returns the reason for the end. The caller holds only the replay lock.
    ///
    /// A debugger's step ends after any instruction or trap. QEMU would go on after one that ends the run, such as `hlt`, and so
    /// let the other CPUs run freely.
    unsafe fn execute(&self) -> c_int {
        // SAFETY: the caller holds the replay lock, and QEMU's icount is valid outside a run.
        unsafe {
            let position = || ((self.timers.icount_get_raw)(), AT.load(Ordering::Relaxed));
            let cpu = self.cpu();
            let step_from = ((self.qemu.curr_cflags)(cpu) & IS_STEPPING != 0).then(position);
            let exit = (self.qemu.tcg_cpu_exec)(cpu);
            (self.qemu.icount_update)(cpu);
            if step_from.is_some_and(|from| from != position()) { EXIT_DEBUG } else { exit }
        }
    }

    /// Runs the guest's code, and returns QEMU's reason for ending the run. The caller holds no lock.
    unsafe fn run(&mut self) -> Option<c_int> {
        let Loop { qemu, timers, .. } = *self;
        // SAFETY: the first of these functions takes the replay lock, and the last releases it.
        unsafe {
            let cpu = self.cpu();
            let before = (timers.icount_get_raw)();
            (qemu.icount_prepare_for_run)(cpu, i32::MAX.into());
            let exit = (qemu.cpu_can_run)(cpu).then(|| self.execute());
            (qemu.icount_process_data)(cpu);
            if matches!(exit, Some(EXIT_INTERRUPT | EXIT_YIELD)) {
                self.slice.add_run((timers.icount_get_raw)() - before, exit == Some(EXIT_YIELD));
            }
            exit
        }
    }
}
