//! The vCPU thread and the iothread.
//!
//! Each thread keeps its role (vCPU or iothread) for its lifetime. Only one thread holds the emulator at a
//! time, and it releases the emulator only when the other thread has work to do.

use super::clocks::HostClocks;
use super::options::{Replay, ReplayOptions};
use super::watchdog::{Vitals, Watchdog, stuck_verdict};
use crate::controls::Cutoff;
use crate::emulator::{Emulator, Step};
use crate::machine::observe::ConsoleIcounts;
use crate::queue::AsyncQueue;
use crate::role;
use crate::state::Snapshot;
use crate::timer::TimerClock;
use heddle_proto::{AsyncEvent, ClockKind, Event, Hash, Position, Role, Verdict};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The number of instructions that a recording executes before it passes its events and console output to the
/// sink. Executing them takes a few milliseconds, and the iothread can interrupt the vCPU sooner. Once the
/// sink is full, the guest may still run up to this many instructions before it pauses.
const RECORD_RUN: u64 = 1 << 20;
/// The number of instructions that a replay executes between two progress reports. Executing them takes a few
/// milliseconds.
const REPLAY_RUN: u64 = 1 << 20;
/// The interval at which a paused emulator checks whether it can resume.
const PAUSE_POLL: Duration = Duration::from_millis(5);
/// The number of threads in an execution: the vCPU thread and the iothread.
const ROLES: usize = 2;
/// The interval at which the watchdog checks a replay for progress and cancellation.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(100);
/// The number of checks after which the watchdog stops waiting for the threads of a cancelled replay. A thread
/// that is blocked on its log cannot notice the cancellation.
const CANCELLED_CHECKS_MAX: u32 = 20;
/// The longest time that the iothread sleeps. The limit keeps it from sleeping past a deadline if the host's
/// clock is set forward.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Receives the output of a recording or replay. The methods are called on the emulator's threads. A replay
/// produces no events.
pub trait RecordSink: Send {
    /// Receives recorded events in order. The sink must not lose any.
    fn events(&mut self, _events: Vec<Event>) {}
    /// Receives a snapshot.
    fn snapshot(&mut self, snapshot: Snapshot);
    /// Receives console output.
    fn console(&mut self, bytes: &[u8]);
    /// Receives a network frame that the guest sent. By default the frame is dropped.
    fn frame(&mut self, _frame: &[u8]) {}
    /// Returns whether the guest must pause because the sink cannot accept more output.
    fn is_full(&self) -> bool;
    /// Notifies the sink that the guest has paused or resumed.
    fn paused(&mut self, _is_paused: bool) {}
}

/// A handle that wakes a recording's threads after input has been queued.
#[derive(Clone)]
pub struct Kick {
    exit: Arc<AtomicBool>,
    doorbell: Arc<Doorbell>,
}

impl Kick {
    /// Asks the vCPU to stop executing, and wakes the iothread.
    pub fn kick(&self) {
        self.exit.store(true, Ordering::Relaxed);
        self.doorbell.ring();
    }
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    exit: Arc<AtomicBool>,
    /// Set while the iothread is waiting for the emulator's lock. The vCPU thread unlocks it when it sees
    /// this flag.
    iothread_waiting: AtomicBool,
    /// Wakes the iothread when it has work to do.
    doorbell: Arc<Doorbell>,
    queue: AsyncQueue,
    vitals: Vitals,
    /// The number of threads that have finished.
    ended: AtomicUsize,
    /// The flag from [`ReplayOptions`] that ends the replay early with a snapshot.
    handoff: Arc<AtomicBool>,
}

/// A signal that wakes the iothread. The iothread waits for it without holding the emulator lock, because the
/// vCPU thread needs that lock to run. A signal that is sent before the wait starts is not lost.
#[derive(Default)]
struct Doorbell {
    rung: Mutex<bool>,
    bell: Condvar,
}

impl Doorbell {
    fn ring(&self) {
        *self.rung.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.bell.notify_one();
    }

    fn wait(&self, timeout: Duration) {
        let rung = self.rung.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = self.bell.wait_timeout_while(rung, timeout, |rung| !*rung);
        *wait.unwrap_or_else(PoisonError::into_inner).0 = false;
    }
}

struct State {
    emulator: Emulator,
    clocks: HostClocks,
    sink: Option<Box<dyn RecordSink>>,
    /// The ids of the block requests that the guest has submitted and the iothread has yet to complete.
    submitted: Vec<u64>,
    is_paused: bool,
    /// The thread of a replay that last had to wait, unless the replay has made progress since.
    blocked: Option<Role>,
    console: Vec<u8>,
    snapshots: Vec<Snapshot>,
    /// The icount at which output was last delivered to the sink.
    delivered_at: u64,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore lock poisoning, because a panic in one thread ends the execution and the other thread only
        // finishes its current step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn new(
        emulator: Emulator,
        queue: AsyncQueue,
        sink: Option<Box<dyn RecordSink>>,
        handoff: Arc<AtomicBool>,
    ) -> Arc<Shared> {
        let exit = Arc::new(AtomicBool::new(false));
        Arc::new(Shared {
            state: Mutex::new(State {
                emulator,
                clocks: HostClocks::new(exit.clone()),
                sink,
                submitted: vec![],
                is_paused: false,
                blocked: None,
                console: vec![],
                snapshots: vec![],
                delivered_at: 0,
            }),
            changed: Condvar::new(),
            exit,
            iothread_waiting: AtomicBool::new(false),
            doorbell: Arc::default(),
            queue,
            vitals: Vitals::default(),
            ended: AtomicUsize::new(0),
            handoff,
        })
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_timeout<'a>(&self, state: MutexGuard<'a, State>, timeout: Duration) -> MutexGuard<'a, State> {
        self.changed.wait_timeout(state, timeout).unwrap_or_else(PoisonError::into_inner).0
    }
}

impl State {
    /// Returns whether output must be delivered now, because the guest has issued a device request or sent a
    /// frame, or because [`RECORD_RUN`] instructions have run since the last delivery.
    fn must_deliver(&self) -> bool {
        let machine = self.emulator.machine();
        machine.has_pending_output() || machine.icount() >= self.delivered_at.saturating_add(RECORD_RUN)
    }

    /// Passes the output of the latest steps to the sink, or buffers it if there is no sink.
    fn deliver(&mut self) {
        self.delivered_at = self.emulator.machine().icount();
        let events = self.emulator.take_events();
        let mut console = self.emulator.machine_mut().take_console();
        if let Some(complaint) = self.emulator.machine_mut().take_htif_error() {
            console.extend(format!("\nheddle: {complaint}\n").bytes());
        }
        let frames = self.emulator.machine_mut().take_frames();
        let snapshots = self.emulator.take_snapshots();
        self.submitted.append(&mut self.emulator.machine_mut().take_submitted());
        let Some(sink) = &mut self.sink else {
            self.console.extend(console);
            self.snapshots.extend(snapshots);
            self.submitted.clear();
            return;
        };
        if !events.is_empty() {
            sink.events(events);
        }
        if !console.is_empty() {
            sink.console(&console);
        }
        frames.iter().for_each(|frame| sink.frame(frame));
        snapshots.into_iter().for_each(|snapshot| sink.snapshot(snapshot));
    }
}

/// A guard that notifies the parent thread when the vCPU thread or the iothread exits. After a panic it also
/// ends the execution and wakes the other thread, because the emulator was left in the middle of a step.
struct ThreadExitGuard<'a> {
    shared: &'a Shared,
    parent: thread::Thread,
}

impl Drop for ThreadExitGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.shared.iothread_waiting.store(false, Ordering::Relaxed);
            self.shared.lock().emulator.abort("a thread of the emulator panicked");
            self.shared.changed.notify_all();
            self.shared.doorbell.ring();
        }
        self.shared.ended.fetch_add(1, Ordering::Release);
        self.parent.unpark();
    }
}

/// A finished recording.
pub struct Recording {
    /// The final position.
    pub position: Position,
    /// The digest of the final state.
    pub digest: Hash,
    /// The guest's exit code.
    pub exit_code: u16,
    /// Whether the guest ended by requesting a reset.
    pub has_reset: bool,
    /// Whether the guest reported its exit code, and did not merely power off.
    pub has_reported_exit: bool,
    /// The reason why the recorder ended the guest, if it did.
    pub cutoff: Option<Cutoff>,
    /// The number of instructions that ran as native code.
    pub native_instructions: u64,
    /// The sink that received the recording's output.
    pub sink: Box<dyn RecordSink>,
    /// The stopped machine. Dropping it frees the guest's RAM, which takes a few milliseconds, so the caller
    /// chooses when to do that.
    pub machine: StoppedMachine,
}

/// Keeps the machine of a finished [`Recording`] allocated until this value is dropped.
pub struct StoppedMachine {
    _machine: Arc<Shared>,
}

/// Records until the guest powers off or a shutdown is requested through `queue`. Before the threads start,
/// `started` is called with the handle that wakes them.
pub fn record(
    emulator: Emulator,
    queue: AsyncQueue,
    sink: Box<dyn RecordSink>,
    started: impl FnOnce(Kick),
) -> Result<Recording, String> {
    let shared = Shared::new(emulator, queue, Some(sink), Arc::default());
    started(Kick { exit: shared.exit.clone(), doorbell: shared.doorbell.clone() });
    let iothread = spawn(Role::Iothread, shared.clone(), record_iothread)?;
    let vcpu = spawn(Role::Vcpu, shared.clone(), record_vcpu)?;
    join([vcpu, iothread])?;
    let mut state = shared.lock();
    if let Some(failure) = state.emulator.failure() {
        return Err(failure.into());
    }
    let position = state.emulator.position();
    let digest = state.emulator.digest();
    let exit_code = state.emulator.machine().shutdown().unwrap_or(0);
    let cutoff = state.emulator.cutoff();
    let sink = state.sink.take().ok_or("the recording has no output sink")?;
    let native_instructions = state.emulator.machine().native_instructions();
    let has_reset = state.emulator.machine().wants_reset();
    let has_reported_exit = state.emulator.machine().has_reported_exit();
    drop(state);
    let machine = StoppedMachine { _machine: shared };
    Ok(Recording {
        position,
        digest,
        exit_code,
        has_reset,
        has_reported_exit,
        cutoff,
        native_instructions,
        sink,
        machine,
    })
}

/// Joins both threads, even if the first one panicked.
fn join(threads: [thread::JoinHandle<()>; ROLES]) -> Result<(), String> {
    let ends = threads.map(thread::JoinHandle::join);
    let all_ok = ends.iter().all(Result::is_ok);
    all_ok.then_some(()).ok_or_else(|| "a thread of the emulator panicked".into())
}

fn spawn(role: Role, shared: Arc<Shared>, body: fn(&Shared)) -> Result<thread::JoinHandle<()>, String> {
    let parent = thread::current();
    thread::Builder::new()
        .name(role.to_string())
        .spawn(move || {
            let _end = ThreadExitGuard { shared: &shared, parent };
            role::enter(role, || body(&shared));
        })
        .map_err(|error| format!("cannot start the {role} thread: {error}"))
}

fn record_vcpu(shared: &Shared) {
    let mut state = shared.lock();
    loop {
        loop {
            // Clear `exit` before reading `iothread_waiting`, so that a request from the iothread cannot be
            // lost. `take_machine` sets `iothread_waiting` first and `exit` second. So either this thread
            // sees that the iothread is waiting, or `exit` stays set and interrupts the guest's next run.
            shared.exit.store(false, Ordering::SeqCst);
            if !shared.iothread_waiting.load(Ordering::SeqCst) {
                break;
            }
            state = shared.wait(state);
        }
        state = pause_while_full(shared, state);
        let start_position = state.emulator.position();
        let alarm = state.emulator.deadline(TimerClock::Host);
        let (step, has_new_alarm) = loop {
            let State { emulator, clocks, .. } = &mut *state;
            let step = emulator.record_vcpu(clocks, RECORD_RUN);
            // If the guest changed its real-time clock alarm, wake the iothread, which is sleeping until the
            // old deadline.
            let has_new_alarm = emulator.deadline(TimerClock::Host) != alarm;
            let can_continue =
                step == Step::Continue && !has_new_alarm && !shared.exit.load(Ordering::Relaxed);
            // A step usually ends only because the guest has set a timer. In that case, run the next step
            // immediately, without waking the iothread or passing output to the sink.
            if !can_continue || state.must_deliver() {
                break (step, has_new_alarm);
            }
        };
        if step != Step::Continue || state.must_deliver() {
            state.deliver();
        }
        // Wake the iothread when the guest has just gone idle, but not after an iteration that made no
        // progress. Otherwise the two threads would keep waking each other while the guest is idle.
        let is_asleep = state.emulator.is_idle() && state.emulator.position() != start_position;
        let must_wake_iothread = is_asleep || step == Step::Ended || state.emulator.cutoff().is_some();
        if must_wake_iothread || has_new_alarm || !state.submitted.is_empty() {
            shared.doorbell.ring();
        }
        match step {
            Step::Continue => {}
            Step::Wait => state = shared.wait(state),
            Step::Ended => return,
        }
    }
}

fn record_iothread(shared: &Shared) {
    loop {
        let mut state = take_machine(shared);
        state = pause_while_full(shared, state);
        let State { emulator, clocks, .. } = &mut *state;
        let step = emulator.record_iothread(clocks);
        state.deliver();
        shared.iothread_waiting.store(false, Ordering::Relaxed);
        shared.changed.notify_all();
        let submitted = std::mem::take(&mut state.submitted);
        if !submitted.is_empty() {
            // Complete the block requests without holding the emulator lock, so that the guest keeps running.
            drop(state);
            for id in submitted {
                shared.queue.push(AsyncEvent::Block { id });
            }
            continue;
        }
        match step {
            Step::Continue => {}
            Step::Ended => return,
            Step::Wait => wait_for_work(shared, state),
        }
    }
}

/// Asks the vCPU thread to stop at an instruction boundary, and takes the emulator lock.
fn take_machine(shared: &Shared) -> MutexGuard<'_, State> {
    shared.iothread_waiting.store(true, Ordering::SeqCst);
    shared.exit.store(true, Ordering::SeqCst);
    shared.lock()
}

/// Releases the emulator lock, and waits until another thread signals new work or the next timer is due.
fn wait_for_work(shared: &Shared, mut state: MutexGuard<'_, State>) {
    let deadlines = [(TimerClock::VirtualRt, ClockKind::VirtualRt), (TimerClock::Host, ClockKind::Host)]
        .map(|(timer, clock)| (clock, state.emulator.deadline(timer)));
    let mut timeout = WAIT_MAX;
    for (clock, deadline) in deadlines {
        if let Some(deadline) = deadline {
            timeout = timeout.min(state.clocks.until(clock, deadline));
        }
    }
    drop(state);
    shared.doorbell.wait(timeout);
}

/// Pauses the execution, including the VirtualRt clock, while the sink is full.
fn pause_while_full<'a>(shared: &Shared, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
    let is_full = |state: &State| state.sink.as_ref().is_some_and(|sink| sink.is_full());
    // The first thread that finds the sink full measures the pause, and the other thread only waits.
    if state.is_paused || !is_full(&state) {
        while state.is_paused {
            state = shared.wait_timeout(state, PAUSE_POLL);
        }
        return state;
    }
    let paused_at = Instant::now();
    state.is_paused = true;
    if let Some(sink) = &mut state.sink {
        sink.paused(true);
    }
    let is_over = |state: &State| state.emulator.has_ended() || shared.queue.shutdown_requested().is_some();
    while is_full(&state) && !is_over(&state) {
        shared.vitals.note_pause();
        state = shared.wait_timeout(state, PAUSE_POLL);
    }
    state.clocks.add_pause(paused_at.elapsed());
    state.is_paused = false;
    if let Some(sink) = &mut state.sink {
        sink.paused(false);
    }
    shared.changed.notify_all();
    state
}

/// Replays on two threads until the log's end or a divergence.
pub fn replay(emulator: Emulator, options: &ReplayOptions) -> Result<Replay, String> {
    replay_to(emulator, options, None)
}

/// Like [`replay`], but streams console output and snapshots to `sink`. The replay pauses while the sink is
/// full, which does not count as a stall.
pub fn replay_into(
    emulator: Emulator,
    options: &ReplayOptions,
    sink: Box<dyn RecordSink>,
) -> Result<Replay, String> {
    replay_to(emulator, options, Some(sink))
}

fn replay_to(
    mut emulator: Emulator,
    options: &ReplayOptions,
    sink: Option<Box<dyn RecordSink>>,
) -> Result<Replay, String> {
    if options.console_icounts_max > 0 {
        emulator.machine_mut().attach(ConsoleIcounts::new(options.console_icounts_max));
    }
    let from = emulator.position();
    let shared = Shared::new(emulator, AsyncQueue::default(), sink, options.handoff.clone());
    shared.vitals.set_position(from);
    let threads = [
        spawn(Role::Iothread, shared.clone(), replay_iothread)?,
        spawn(Role::Vcpu, shared.clone(), replay_vcpu)?,
    ];
    if let Some(verdict) = run_watchdog(&shared, options, from)? {
        return Ok(Replay {
            verdict,
            console: vec![],
            console_icounts: vec![],
            has_reset: false,
            snapshots: vec![],
            native_instructions: None,
        });
    }
    join(threads)?;
    let mut state = shared.lock();
    options.progress.store(state.emulator.machine().icount(), Ordering::Relaxed);
    if options.cancel.load(Ordering::Relaxed) && state.emulator.verdict().is_err() {
        return Err("cancelled".into());
    }
    let verdict = state.emulator.verdict()?;
    state.deliver();
    let snapshots = std::mem::take(&mut state.snapshots);
    let ConsoleIcounts { icounts: console_icounts, .. } =
        state.emulator.machine_mut().detach().unwrap_or_default();
    let native_instructions = Some(state.emulator.machine().native_instructions());
    let console = std::mem::take(&mut state.console);
    let has_reset = state.emulator.machine().wants_reset();
    Ok(Replay { verdict, console, console_icounts, has_reset, snapshots, native_instructions })
}

/// Monitors a replay that started at `from` until both threads have exited. Returns a stall verdict if a thread
/// is stuck inside a step. Such a thread cannot be stopped or joined.
fn run_watchdog(shared: &Shared, options: &ReplayOptions, from: Position) -> Result<Option<Verdict>, String> {
    let mut watchdog = Watchdog::default();
    let mut cancelled_checks = 0;
    loop {
        // Count the finished threads instead of calling `JoinHandle::is_finished`. A thread wakes the
        // watchdog just before it exits, so that method could still return false, and the watchdog would
        // sleep for another interval.
        if shared.ended.load(Ordering::Acquire) == ROLES {
            return Ok(None);
        }
        thread::park_timeout(WATCHDOG_INTERVAL);
        options.progress.store(shared.vitals.position().icount, Ordering::Relaxed);
        if options.cancel.load(Ordering::Relaxed) {
            shared.exit.store(true, Ordering::Relaxed);
            if let Ok(mut state) = shared.state.try_lock() {
                state.emulator.abort("cancelled");
                shared.changed.notify_all();
            }
            cancelled_checks += 1;
            if cancelled_checks > CANCELLED_CHECKS_MAX {
                return Err("cancelled".into());
            }
        } else if watchdog.wasted_cpu_time(&shared.vitals) > options.stall_timeout {
            // End the threads if the step ever returns.
            shared.exit.store(true, Ordering::Relaxed);
            return Ok(Some(stuck_verdict(from, shared.vitals.position())));
        }
    }
}

/// Publishes the result of a replay step on the thread `role`, and waits if that thread has nothing to do.
///
/// Only a step that makes progress can give the other thread something to do. If both threads have had to
/// wait since the last such step, they would wait for each other for ever, so the replay ends with a stall.
fn finish_replay_step<'a>(
    shared: &Shared,
    mut state: MutexGuard<'a, State>,
    role: Role,
    step: Step,
) -> MutexGuard<'a, State> {
    shared.vitals.set_position(state.emulator.position());
    if step == Step::Continue {
        state.blocked = None;
        return state;
    }
    shared.changed.notify_all();
    if step == Step::Ended {
        return state;
    }
    if state.blocked.replace(role) == Some(role.other()) {
        state.emulator.stall("no progress");
        return state;
    }
    shared.wait(state)
}

fn replay_vcpu(shared: &Shared) {
    shared.vitals.add_current_thread();
    let mut state = shared.lock();
    let mut is_handing_off = false;
    loop {
        if !is_handing_off && shared.handoff.load(Ordering::Relaxed) {
            is_handing_off = true;
            state.emulator.request_handoff();
        }
        state = pause_while_full(shared, state);
        if shared.exit.load(Ordering::Relaxed) {
            state.emulator.abort("cancelled");
        }
        // The vCPU thread can hold the emulator lock for many instructions at a time. In a replay, the
        // iothread needs the lock only when the next event in the log is an iothread event, and the vCPU
        // stops at such events.
        let step = state.emulator.replay_vcpu(REPLAY_RUN);
        state.deliver();
        state = finish_replay_step(shared, state, Role::Vcpu, step);
        if step == Step::Ended {
            return;
        }
    }
}

fn replay_iothread(shared: &Shared) {
    shared.vitals.add_current_thread();
    let mut state = shared.lock();
    loop {
        let step = state.emulator.replay_iothread();
        if step == Step::Continue {
            state.deliver();
        }
        state = finish_replay_step(shared, state, Role::Iothread, step);
        if step == Step::Ended {
            return;
        }
    }
}
