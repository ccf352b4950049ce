//! The loop that drives a QEMU while it records.
//!
//! A single thread reads the log from the tap's ring, decodes it into events with their thread roles, and
//! sends them to the outbox. Ring space is released only after the events are in the outbox's file, so that a
//! crash cannot lose them.

use crate::control::console::{Cutoff, GuestEnd, Watermarks};
use crate::delivery::writer::{SeriesWriter, Truncation};
use crate::host::metrics::METRICS;
use crate::qemu::process::event_reader::EventReader;
use crate::qemu::process::qmp::{Qmp, STOP_TIMEOUT};
use crate::qemu::process::ring::Stage;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{Process, exit_code};
use crate::qemu::record::caller::QemuExit;
use crate::qemu::record::ending::EndWatch;
use crate::qemu::record::input::InputProgress;
use crate::qemu::record::outcome::{Finished, StartError};
use crate::qemu::record::replies::ReplyUploader;
use crate::qemu::record::run_state::{ExitRules, Progress};
use crate::qemu::record::session::{RunControl, Session};
use crate::qemu::record::trap_loop::TrapLoopDetector;
use crate::qemu::snapshot::Tracker;
use anyhow::{Context, Result, anyhow};
use heddle_proto::qemu::RoleSource;
use heddle_proto::{Body, CheckpointKind, Event, Position};
use heddle_qemu::log::{Decoder, HEADER_BYTES};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The interval between reads of QEMU's log from the ring buffer. It adds little delay, because events wait
/// much longer for their chunk to fill. It is still long enough that the wake-ups cost little CPU time.
const READ_INTERVAL: Duration = Duration::from_millis(4);
/// The interval to which that grows in a long run, unless snapshots or shared folders need prompt reads.
const READ_INTERVAL_MAX: Duration = Duration::from_millis(16);
/// The interval between those reads while console input is on its way to the guest, which limits the typing speed.
const TYPING_READ_INTERVAL: Duration = Duration::from_micros(200);
/// The interval between queries of QEMU's run state.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// The time allowed for QEMU to exit after `quit`. Killing QEMU after that loses no events, because its log
/// is already in the ring buffer.
const QUIT_TIMEOUT: Duration = Duration::from_secs(10);
const TRAP_LOOP: &str = "the guest traps for ever, because its trap handler itself causes a trap";
/// The value of the stop code while no stop has been requested.
pub(super) const NO_STOP: u16 = u16::MAX;

/// The settings and outputs of the recording loop.
pub(super) struct Driver {
    pub(super) out: SeriesWriter,
    /// The stage through which the events pass on their way to `out`, if there is one.
    pub(super) replies: Option<ReplyUploader>,
    /// Whether the guest has shared folders, through which it can fill the ring within milliseconds.
    pub(super) has_shared_folders: bool,
    pub(super) watermarks: Watermarks,
    pub(super) stop: Arc<AtomicU16>,
    pub(super) snapshot_every: u64,
    pub(super) last_snapshot: bool,
    /// Whether `--keep-last` is set, which needs a snapshot at the start of each new recording.
    pub(super) keeps_last: bool,
    /// Whether a snapshot needs `Qmp::store_float_flags`.
    pub(super) has_lazy_float_flags: bool,
    pub(super) roles: RoleSource,
    pub(super) input_progress: InputProgress,
    pub(super) trap_loop: Mutex<TrapLoopDetector>,
    pub(super) end_watch: Mutex<EndWatch>,
    /// The signal with which to end QEMU, if the request to stop came from one.
    pub(super) signal: Arc<OnceLock<Signal>>,
    pub(super) exit_rules: ExitRules,
}

impl Driver {
    /// Records until QEMU has exited. Calls `on_ready` when QEMU's monitor first answers.
    pub(super) fn run(
        &self,
        process: &mut Process,
        scratch: &Scratch,
        on_ready: impl FnOnce(),
    ) -> Result<(Session, ExitStatus)> {
        let decoder = Decoder::new(process.ring.dialect()?, HEADER_BYTES, 0);
        let reader = EventReader::new(decoder, HEADER_BYTES, Position::default(), self.roles);
        let mut session = Session::new(reader, self.snapshot_after(0));
        let status = match self.connect(&mut session, process)? {
            Ok(mut qmp) => {
                on_ready();
                let status = self.follow(&mut session, &mut qmp, process, scratch)?;
                qmp.read_last_events();
                self.take_qmp_events(&mut qmp);
                status
            }
            Err(ended) => {
                self.drain(&mut session, process)?;
                let has_run = session.reader.position().icount > 0 || session.stop_code.is_some();
                // QEMU failed to start, and its standard error explains why.
                if !has_run && !ended.success() {
                    return Err(StartError::Ended(ended, process.read_stderr()).into());
                }
                ended
            }
        };
        let has_failed = session.progress == Progress::HostError
            || (self.exit_rules.fails_on_panic()
                && self.end_watch.lock().finish(status, false) == GuestEnd::Panic);
        let status = if has_failed { ExitStatus::from_raw(1 << 8) } else { status };
        Ok((session, status))
    }

    /// Describes the end of QEMU for the caller.
    pub(super) fn describe_exit(&self, ran: &Result<(Session, ExitStatus)>) -> QemuExit {
        match ran {
            Err(error) => match error.downcast_ref() {
                Some(StartError::Ended(status, _)) => QemuExit::NotStarted(*status),
                _ => QemuExit::Failed(format!("{error:#}")),
            },
            Ok(_) if self.trap_loop.lock().has_found_loop() => QemuExit::Failed(TRAP_LOOP.into()),
            Ok((session, _)) if session.progress == Progress::HostError => QemuExit::Failed(
                "QEMU stopped the guest after an error on the host; check the free space in $TMPDIR".into(),
            ),
            // The user has pressed the multiplexer's key for quitting.
            Ok((session, _)) if session.stop_code == Some(0) => QemuExit::Status(ExitStatus::default()),
            Ok((session, _)) if session.stop_code.is_some() && self.signal.get().is_none() => {
                QemuExit::Failed(
                    "the guest was stopped, because the cluster no longer accepts its recording".into(),
                )
            }
            Ok((_, status)) => QemuExit::Status(*status),
        }
    }

    fn take_qmp_events(&self, qmp: &mut Qmp) {
        let mut end_watch = self.end_watch.lock();
        qmp.events.drain(..).for_each(|(name, data)| end_watch.push_qmp(&name, &data));
    }

    /// Makes QEMU exit.
    fn quit(&self, qmp: &mut Qmp, process: &mut Process) -> Result<()> {
        process.ring.allow_quit()?;
        match self.signal.get() {
            Some(signal) => process.signal(*signal),
            // QEMU may exit before it answers.
            None => drop(qmp.command("quit", serde_json::json!({}))),
        }
        Ok(())
    }

    /// Checks whether snapshots are possible. `reasons` lists why QEMU cannot save the machine's state. If
    /// the list is not empty, fails if an option needs snapshots, and otherwise continues without them.
    fn check_snapshot_support(&self, session: &mut Session, reasons: &[String]) -> Result<()> {
        if reasons.is_empty() {
            return Ok(());
        }
        if self.snapshot_every > 0 || self.keeps_last {
            let option = if self.keeps_last { "--keep-last" } else { "--snapshot-every" };
            return Err(StartError::CannotSave { option, reasons: reasons.join("; ") }.into());
        }
        tracing::warn!(
            "the recording will have no snapshots because QEMU cannot save this machine's state: {}",
            reasons.join("; ")
        );
        session.is_unsavable = true;
        Ok(())
    }

    /// Connects to the monitor, or returns the exit status if QEMU exits first. Keeps reading the log
    /// meanwhile, because QEMU does not respond while the ring is full.
    fn connect(&self, session: &mut Session, process: &mut Process) -> Result<Result<Qmp, ExitStatus>> {
        let is_alive = Arc::new(AtomicBool::new(true));
        let mut connecting = Some(process.connect_in_background(is_alive.clone()));
        let mut stop_requested_at = None;
        loop {
            self.read_events(session, process, false)?;
            let requested_code = self.stop.load(Ordering::Relaxed);
            if requested_code != NO_STOP && stop_requested_at.is_none() {
                stop_requested_at = Some(Instant::now());
                // QEMU may be waiting for a client on one of its sockets, and then never answers.
                if let Some(signal) = self.signal.get() {
                    session.stop_code = Some(requested_code);
                    process.signal(*signal);
                }
            }
            if connecting.as_ref().is_some_and(JoinHandle::is_finished)
                && let Some(connected) = connecting.take()
            {
                match connected.join().map_err(|_| anyhow!("the thread that connects to QEMU panicked"))? {
                    Ok(qmp) => return Ok(Ok(qmp)),
                    // Retry, because the guest may be blocking the monitor only temporarily. If QEMU has
                    // exited, the check below detects that.
                    Err(_) => connecting = Some(process.connect_in_background(is_alive.clone())),
                }
            }
            if let Some(status) = process.try_wait()? {
                is_alive.store(false, Ordering::Relaxed);
                return Ok(Err(status));
            }
            // A stop was requested, but QEMU still has not accepted the connection.
            if stop_requested_at.is_some_and(|at| at.elapsed() > STOP_TIMEOUT) {
                is_alive.store(false, Ordering::Relaxed);
                return self.kill(session, process).map(Err);
            }
            process.sleep(READ_INTERVAL);
        }
    }

    /// Kills an unresponsive QEMU, unless it is already exiting because of a signal. The events that it has logged remain
    /// in the ring.
    fn kill(&self, session: &mut Session, process: &mut Process) -> Result<ExitStatus> {
        process.wait_after_monitor_failure()?;
        let requested_code = self.stop.load(Ordering::Relaxed);
        session.stop_code = (requested_code != NO_STOP).then_some(requested_code);
        process.try_wait()?.context("QEMU is still running after it was killed")
    }

    /// Reads the log and saves snapshots until QEMU exits.
    fn follow(
        &self,
        session: &mut Session,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
    ) -> Result<ExitStatus> {
        let stop = self.stop.clone();
        qmp.set_stop_check(Box::new(move || stop.load(Ordering::Relaxed) != NO_STOP));
        match self.while_reading(session, process, || qmp.blocked_reasons()) {
            Err(_) if self.stop.load(Ordering::Relaxed) != NO_STOP => return self.kill(session, process),
            // If a busy guest kept QEMU from answering, assume that QEMU can save snapshots. If it cannot,
            // saving the first snapshot reports the error.
            reasons => self.check_snapshot_support(session, &reasons.unwrap_or_default())?,
        }
        qmp.use_recording_timeout();
        let is_prompt = self.snapshot_every > 0 || self.keeps_last || self.has_shared_folders;
        let interval_max = if is_prompt { READ_INTERVAL } else { READ_INTERVAL_MAX };
        let started_at = Instant::now();
        loop {
            match self.step(session, qmp, process, scratch) {
                Ok(Some(status)) => return Ok(status),
                Ok(None) if self.input_progress.is_typing() => std::thread::sleep(TYPING_READ_INTERVAL),
                Ok(None) => process.sleep((started_at.elapsed() / 100).clamp(READ_INTERVAL, interval_max)),
                // A stop was requested, but the guest keeps QEMU from responding.
                Err(_) if self.stop.load(Ordering::Relaxed) != NO_STOP => return self.kill(session, process),
                // If the monitor failed because QEMU was killed, keep the events that were logged.
                Err(error) => return process.wait_after_monitor_failure()?.ok_or(error),
            }
        }
    }

    /// Runs one iteration of the recording loop. Returns QEMU's exit status if it has exited.
    fn step(
        &self,
        session: &mut Session,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
    ) -> Result<Option<ExitStatus>> {
        self.read_events(session, process, session.capturing.is_some())?;
        if let Some(status) = process.try_wait()? {
            return Ok(Some(status));
        }
        if session.capturing.as_ref().is_some_and(|capturing| capturing.thread.is_finished()) {
            if self.roles == RoleSource::ByRule {
                // Wait for QEMU to exit. Without the tap library, QEMU buffers the end of its log until it
                // exits, and that part of the log is needed to determine the snapshot's event index.
                let status =
                    process.wait(QUIT_TIMEOUT)?.context("QEMU did not exit after the quit command")?;
                return Ok(Some(status));
            }
            if let Err(error) = self.finish_capture(session) {
                tracing::warn!("cannot capture a snapshot: {error:#}");
                session.digest = None;
                // Reset the tracker, because the pages that it has seen were not stored.
                session.tracker = Some(Tracker::default());
            }
            if session.is_ending {
                let status =
                    process.wait(QUIT_TIMEOUT)?.context("QEMU did not exit after the quit command")?;
                return Ok(Some(status));
            }
        }
        if session.is_ending {
            return Ok(None);
        }
        session.cpu_seconds = process.cpu_seconds().unwrap_or(session.cpu_seconds);
        self.pause_if_full(session, qmp, process)?;
        let requested_code = self.stop.load(Ordering::Relaxed);
        session.stop_code = (requested_code != NO_STOP).then_some(requested_code);
        // Poll QEMU's run state periodically, not only after a shutdown event. Some ways of stopping log no
        // event, and others log it before the guest has stopped.
        let is_poll_due = session.status_checked_at.elapsed() > STATUS_INTERVAL;
        let should_poll = is_poll_due || std::mem::take(&mut session.reader.has_shutdown);
        let has_stopped = should_poll && {
            // Do not block here, because the log must be read even while the guest keeps QEMU from
            // responding.
            let status = self.while_reading(session, process, || qmp.poll_status())?;
            session.status_checked_at = Instant::now();
            self.take_qmp_events(qmp);
            if status.as_deref() == Some("running") {
                session.run_control = RunControl::Running;
            }
            status.iter().for_each(|status| self.end_watch.lock().push_state(status));
            session.progress = status.map_or(session.progress, |status| self.exit_rules.progress(&status));
            session.progress != Progress::Continues
        };
        let wants_final =
            has_stopped || requested_code != NO_STOP || process.ring.monitor_commands()?.wants_quit();
        let wants_periodic = session.reader.icount >= session.next_snapshot || self.out.wants_snapshot();
        // Do not stop the guest for a periodic snapshot that `save` would skip, or while a debugger may control it.
        let is_skipped = self.input_progress.is_unlogged.load(Ordering::Relaxed)
            || session.has_committed_writes
            || session.run_control == RunControl::StoppedByOthers
            || process.ring.has_had_debugger()?;
        let is_due = wants_final || (wants_periodic && !is_skipped);
        if is_due
            && session.capturing.is_none()
            && (wants_final || !(session.is_paused || qmp.has_pending_poll()))
        {
            process.ring.hold_traffic(true)?;
            let saved = self.save(session, qmp, process, scratch, wants_final);
            process.ring.hold_traffic(false).and(saved)?;
        }
        session.reader.has_shutdown |= has_stopped && !session.is_ending;
        Ok(None)
    }

    fn save(
        &self,
        session: &mut Session,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
        is_final: bool,
    ) -> Result<()> {
        // Pause the guest first and let its disk requests complete, because QEMU refuses to save while a
        // request is queued.
        self.stop_guest(session, qmp, process)?;
        if session.run_control == RunControl::StoppedByOthers && !is_final {
            return Ok(());
        }
        // Saving the final state must not count towards the guest's time limits.
        self.watermarks.is_running.store(!is_final, Ordering::Relaxed);
        process.wait_for_disk_io();
        // Saving logs clock reads, for which the ring must have room.
        while self.has_shared_folders && process.ring.is_nearly_full()? && process.try_wait()?.is_none() {
            self.read_events(session, process, false)?;
            std::thread::sleep(READ_INTERVAL);
        }
        // No replay reaches a state that follows unlogged events, and QEMU would also save it in the user's new drives.
        // Check only now, because stopping the guest may have waited for the monitor command that is the cause.
        session.has_committed_writes = scratch.has_committed_writes();
        let is_skipped = process.ring.has_unlogged_events()? || session.has_committed_writes;
        if is_skipped && !is_final {
            return resume(session, qmp);
        }
        let name = format!("heddle-{}", session.saved);
        let mut is_wanted = (self.last_snapshot || !is_final) && !session.is_unsavable && !is_skipped;
        if is_wanted && self.has_lazy_float_flags {
            qmp.store_float_flags()?;
        }
        let is_saved = match is_wanted.then(|| qmp.try_save(&name)).transpose() {
            // The log is complete without the final state, for example if the disk has no room for the guest's RAM.
            Err(error) if is_final => {
                tracing::warn!("the recording has no final snapshot: {error:#}");
                is_wanted = false;
                false
            }
            saved => saved.context("cannot save the guest's state")?.unwrap_or(false),
        };
        let running_cpu = process.ring.running_cpu()?;
        self.read_events(session, process, true)?;
        let state = qmp.status()?;
        self.end_watch.lock().push_state(&state);
        let stays_stopped = is_guest_off(&state) || session.run_control == RunControl::StoppedByOthers;
        if !is_wanted || (!is_saved && (stays_stopped || (is_final && session.count_final_refusal()))) {
            // End without a final snapshot. Either none is wanted, or the queue of async events never becomes empty.
            session.is_ending = true;
            session.digest = None;
            return self.quit(qmp, process);
        }
        if !is_final || !is_saved {
            resume(session, qmp)?;
        }
        if !is_saved {
            return Ok(());
        }
        session.saved += 1;
        session.next_snapshot = self.snapshot_after(session.reader.icount);
        session.is_ending = is_final;
        session.start_capture(name, scratch, running_cpu)?;
        if is_final {
            process.ring.skip_final_ram()?;
            // The snapshot is complete on disk, so the caller need not wait until it has been split into blocks.
            self.quit(qmp, process)?;
        }
        Ok(())
    }

    /// Stops the guest if it is running, and updates `session.run_control`.
    fn stop_guest(&self, session: &mut Session, qmp: &mut Qmp, process: &mut Process) -> Result<()> {
        let stopper = process.stopper()?;
        if self.while_reading(session, process, || stopper.stop_guest(qmp))? {
            session.run_control = RunControl::StoppedByHeddle;
        } else if session.run_control == RunControl::Running {
            session.run_control = RunControl::StoppedByOthers;
        }
        Ok(())
    }

    fn snapshot_after(&self, icount: u64) -> u64 {
        match self.snapshot_every {
            0 => u64::MAX,
            every => (icount / every + 1).saturating_mul(every),
        }
    }

    /// Stores the remaining events and the final snapshot after QEMU has exited.
    pub(super) fn finish(
        mut self,
        mut session: Session,
        process: &mut Process,
        status: ExitStatus,
    ) -> Result<Finished> {
        self.drain(&mut session, process)?;
        if session.capturing.is_some() {
            // QEMU may have been killed while it was saving the snapshot.
            if let Err(error) = self.finish_capture(&mut session) {
                tracing::warn!("cannot capture the last snapshot: {error:#}");
                session.digest = None;
            }
        }
        self.replies.take().map(ReplyUploader::finish).transpose()?;
        // `status` may be one that Heddle has substituted.
        if let Some(own) = process.try_wait()?
            && let Some(code) = self.end_watch.lock().guest_code(own, session.reader.closed_by())
        {
            session.reader.add_exit_code(code);
        }
        let rest = session.reader.finish();
        self.watermarks.recorded.fetch_add(rest.len() as u64, Ordering::Relaxed);
        self.out.events(rest);
        let end = session.reader.position();
        self.watermarks.icount.store(end.icount, Ordering::Relaxed);
        let end_watch = self.end_watch.lock();
        let guest_end = end_watch.finish(status, session.stop_code.is_some());
        Ok(Finished {
            end,
            digest: session.digest.filter(|_| session.is_ending),
            exit_code: session.stop_code.unwrap_or(exit_code(status)),
            is_truncated: process.ring.stage()? != Stage::Closed,
            guest_end,
            has_crashed: end_watch.has_crashed(guest_end),
            cutoff: self.trap_loop.lock().has_found_loop().then(|| Cutoff::TrapLoop(TRAP_LOOP.into())),
            snapshots: session.snapshots,
            cpu_seconds: session.cpu_seconds,
        })
    }

    /// Reads the rest of the log after QEMU has exited.
    fn drain(&self, session: &mut Session, process: &mut Process) -> Result<()> {
        self.read_events(session, process, session.capturing.is_some())?;
        while process.has_unread_log()? {
            self.read_events(session, process, false)?;
            std::thread::sleep(READ_INTERVAL);
        }
        Ok(())
    }

    /// Calls `ask`, which waits for QEMU's monitor. Reads the log meanwhile, because the guest could fill the ring or
    /// enter a trap loop, and QEMU would then not answer.
    fn while_reading<T: Send>(
        &self,
        session: &mut Session,
        process: &mut Process,
        ask: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        std::thread::scope(|scope| {
            // The channel closes when the thread ends, even in a panic.
            let (sender, receiver) = channel::<()>();
            let asking = scope.spawn(move || {
                let _sender = sender;
                ask()
            });
            while receiver.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                self.read_events(session, process, session.capturing.is_some())?;
            }
            asking.join().map_err(|_| anyhow!("the thread that waits for QEMU's monitor panicked"))?
        })
    }

    fn read_events(&self, session: &mut Session, process: &mut Process, keep_positions: bool) -> Result<()> {
        let reader = &mut session.reader;
        process.tail()?;
        let input = &self.input_progress;
        input.is_unlogged.store(process.ring.has_unlogged_events()?, Ordering::Relaxed);
        reader.read_from(&mut process.ring)?;
        // The flag is set before the input is delivered, so without it everything read so far precedes that input.
        if input.has_bypassed_log.load(Ordering::SeqCst) {
            self.out.truncate(Truncation::UnloggedInput);
        }
        let mut released = None;
        loop {
            if !keep_positions {
                released = reader.release(self.out.written()).or(released);
            }
            let Some(events) = reader.next_batch() else { break };
            self.pass_on(events, reader);
            // Such a QEMU answers only once in millions of exceptions, so it cannot be paused in reasonable time.
            if self.trap_loop.lock().is_frozen() && process.try_wait()?.is_none() {
                session.stop_code = Some(self.stop.load(Ordering::Relaxed));
                process.kill();
            }
        }
        // Release the ring only now, because that also frees the marks of all bytes that were read.
        released.map_or(Ok(()), |(offset, position)| process.ring.release(offset, position))
    }

    /// Updates the guest's progress from the latest batch of `reader`, checks it for an ending, and sends it to the outbox.
    fn pass_on(&self, events: Vec<Event>, reader: &EventReader) {
        self.watermarks.recorded.fetch_add(events.len() as u64, Ordering::Relaxed);
        let before = self.watermarks.icount.swap(reader.icount, Ordering::Relaxed);
        let is_idle = |event: &Event| {
            event.icount == reader.icount && event.body == Body::Checkpoint(CheckpointKind::ClockWarpStart)
        };
        let has_gone_idle = events.iter().any(is_idle);
        if has_gone_idle || reader.icount > before {
            self.watermarks.is_busy.store(!has_gone_idle, Ordering::Relaxed);
        }
        self.input_progress.bytes.store(reader.char_bytes, Ordering::Relaxed);
        let mut end_watch = self.end_watch.lock();
        events.iter().for_each(|event| end_watch.push(event));
        let mut trap_loop = self.trap_loop.lock();
        if events.iter().any(|event| trap_loop.push(event)) {
            let _ = self.stop.compare_exchange(NO_STOP, 1, Ordering::Relaxed, Ordering::Relaxed);
        }
        match &self.replies {
            Some(replies) => replies.push(events),
            None => self.out.events(events),
        }
    }

    fn pause_if_full(&self, session: &mut Session, qmp: &mut Qmp, process: &mut Process) -> Result<()> {
        // QEMU does not answer once the ring is full, and the full ring holds such a guest just as well as a pause.
        let is_held = self.has_shared_folders && process.ring.is_nearly_full()?;
        if is_held {
            qmp.restart_timeout();
        }
        let is_full = self.out.is_full() || is_held;
        if is_full != session.is_paused {
            match is_full {
                _ if self.has_shared_folders => {}
                true => self.stop_guest(session, qmp, process)?,
                false => resume(session, qmp)?,
            }
            session.is_paused = is_full;
            self.watermarks.paused.store(is_full, Ordering::Relaxed);
            METRICS.set_paused(is_full);
        }
        Ok(())
    }

    fn finish_capture(&self, session: &mut Session) -> Result<()> {
        let capturing = session.capturing.take().context("no snapshot is being captured")?;
        let (tracker, captured) =
            capturing.thread.join().map_err(|_| anyhow!("the snapshot thread panicked"))?;
        session.tracker = Some(tracker);
        let mut captured = captured.context("cannot split the snapshot into blocks")?;
        captured.root.running_cpu = capturing.running_cpu;
        captured.root.has_float_flags = self.has_lazy_float_flags;
        session.digest = Some(captured.digest());
        let event = session.reader.event_at(captured.root.log_offset);
        let at = Position { event, ..captured.root.position };
        self.out.snapshot(at, &|event| captured.clone().finish(event));
        session.snapshots += 1;
        Ok(())
    }
}

/// Resumes the guest if Heddle has stopped it. QEMU refuses that if the guest has powered off meanwhile.
fn resume(session: &mut Session, qmp: &mut Qmp) -> Result<()> {
    if session.run_control == RunControl::StoppedByHeddle && !is_guest_off(&qmp.status()?) {
        qmp.command("cont", serde_json::json!({}))?;
        session.run_control = RunControl::Running;
    }
    Ok(())
}

/// Returns whether the guest has ended, or waits for something other than Heddle, such as a debugger.
fn is_guest_off(state: &str) -> bool {
    !matches!(state, "running" | "paused")
}
