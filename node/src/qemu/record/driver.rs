//! Driving a QEMU that records.
//!
//! One thread drives: it takes the log from the tap's ring, decodes it, gives every
//! event the role of the thread that wrote it, and hands it on. What is in the outbox's
//! file is given back to the ring, so that one of the two always has it.

use crate::console::Watermarks;
use crate::delivery::writer::Out;
use crate::metrics::METRICS;
use crate::qemu::process::Process;
use crate::qemu::process::event_reader::Pump;
use crate::qemu::process::qmp::{HURRIED, Qmp};
use crate::qemu::process::ring::Stage;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::record::input::Taken;
use crate::qemu::snapshot::{Captured, Tracker, capture, discard};
use anyhow::{Context, Result, anyhow};
use heddle_proto::qemu::RoleSource;
use heddle_proto::{Hash, Position};
use heddle_qemu::log::{Decoder, HEADER_BYTES};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often the ring is looked at: far below the chunker's linger, far above a wake-up's cost.
const PUMP: Duration = Duration::from_millis(4);
/// How often QEMU is asked whether it still runs.
const LOOK: Duration = Duration::from_millis(250);
/// A QEMU that was told to quit and does not is killed: what it logged is here.
const QUIT: Duration = Duration::from_secs(10);
/// Nobody asked for the end.
pub(super) const NO_STOP: u16 = u16::MAX;

/// What came of it.
pub(super) struct Done {
    pub(super) end: Position,
    pub(super) digest: Option<Hash>,
    pub(super) exit_code: u16,
    pub(super) is_cut: bool,
    pub(super) snapshots: u64,
    pub(super) cpu_seconds: f64,
}

/// What a recording hands its events, states and progress to.
pub(super) struct Driver {
    pub(super) out: Out,
    pub(super) watermarks: Watermarks,
    pub(super) stop: Arc<AtomicU16>,
    pub(super) snapshot_every: u64,
    pub(super) last_snapshot: bool,
    pub(super) has_fixed_shift: bool,
    pub(super) roles: RoleSource,
    pub(super) taken: Taken,
}

/// A state that was saved and is being taken apart on a thread of its own. While it is,
/// the ring gives nothing back: its place among the events is not known yet.
struct Capturing {
    thread: std::thread::JoinHandle<(Tracker, Result<Captured>)>,
}

/// A QEMU that ended by itself before its guest ran, and what it said.
#[derive(Debug, thiserror::Error)]
pub(super) enum NeverRan {
    #[error("QEMU did not start its guest ({0}): {1}")]
    Ended(ExitStatus, String),
    /// Snapshots were asked for.
    #[error("QEMU can't save this machine's state, so there can be no --snapshot-every: {0}")]
    Unsaved(String),
}

/// A recording in progress.
struct Course {
    pump: Pump,
    /// Away while a state is taken apart.
    tracker: Option<Tracker>,
    capturing: Option<Capturing>,
    next_snapshot: u64,
    is_paused: bool,
    is_ending: bool,
    stop_code: Option<u16>,
    saved: u32,
    digest: Option<Hash>,
    snapshots: u64,
    cpu_seconds: f64,
    /// When QEMU was last asked whether it still runs.
    looked: Instant,
    /// Some device's state can't be saved.
    is_unsaved: bool,
}

impl Driver {
    /// Records until QEMU ends, or somebody wants it to.
    pub(super) fn run(&self, process: &mut Process, scratch: &Scratch) -> Result<Done> {
        let decoder = Decoder::new(process.ring.dialect()?, HEADER_BYTES, 0);
        let mut course = Course {
            pump: Pump::new(decoder, HEADER_BYTES, Position::default(), self.roles),
            tracker: Some(Tracker::default()),
            capturing: None,
            next_snapshot: self.snapshot_after(0),
            is_paused: false,
            is_ending: false,
            stop_code: None,
            saved: 0,
            digest: None,
            snapshots: 0,
            cpu_seconds: 0.0,
            looked: Instant::now(),
            is_unsaved: false,
        };
        let status = match self.connect(&mut course, process)? {
            Ok(mut qmp) => self.follow(&mut course, &mut qmp, process, scratch)?,
            Err(ended) => {
                self.drain(&mut course, process)?;
                let has_run = course.pump.position().icount > 0 || course.stop_code.is_some();
                // It would not start, and has said why.
                if !has_run && !ended.success() {
                    return Err(NeverRan::Ended(ended, process.said()).into());
                }
                ended
            }
        };
        self.finish(course, process, status)
    }

    /// Takes QEMU's reasons why the machine's state can't be saved: with any, its recording is good, and has no snapshots.
    fn judge(&self, course: &mut Course, reasons: &[String]) -> Result<()> {
        if reasons.is_empty() {
            return Ok(());
        }
        if self.snapshot_every > 0 {
            return Err(NeverRan::Unsaved(reasons.join("; ")).into());
        }
        tracing::warn!(
            "the recording gets no snapshots, as QEMU can't save this machine's state: {}",
            reasons.join("; ")
        );
        course.is_unsaved = true;
        Ok(())
    }

    /// Connects to the monitor, and takes the log meanwhile: a QEMU whose ring is full answers nobody. Or how it has
    /// ended.
    fn connect(&self, course: &mut Course, process: &mut Process) -> Result<Result<Qmp, ExitStatus>> {
        let is_alive = Arc::new(AtomicBool::new(true));
        let mut connecting = Some(process.connecting(is_alive.clone()));
        let mut asked_at = None;
        loop {
            self.pump(&mut course.pump, process, false)?;
            if self.stop.load(Ordering::Relaxed) != NO_STOP {
                asked_at.get_or_insert_with(Instant::now);
            }
            if connecting.as_ref().is_some_and(JoinHandle::is_finished)
                && let Some(connected) = connecting.take()
            {
                match connected.join().map_err(|_| anyhow!("connecting panicked"))? {
                    Ok(qmp) => return Ok(Ok(qmp)),
                    // Its guest leaves it no time, which may pass; or it has ended, which shows below.
                    Err(_) => connecting = Some(process.connecting(is_alive.clone())),
                }
            }
            if let Some(status) = process.try_wait()? {
                is_alive.store(false, Ordering::Relaxed);
                return Ok(Err(status));
            }
            // It does not even take a connection.
            if asked_at.is_some_and(|at| at.elapsed() > HURRIED) {
                is_alive.store(false, Ordering::Relaxed);
                return self.kill(course, process).map(Err);
            }
            std::thread::sleep(PUMP);
        }
    }

    /// Ends a QEMU that does not listen. What it has logged is here.
    fn kill(&self, course: &mut Course, process: &mut Process) -> Result<ExitStatus> {
        process.kill();
        let asked = self.stop.load(Ordering::Relaxed);
        course.stop_code = (asked != NO_STOP).then_some(asked);
        process.try_wait()?.context("it was killed")
    }

    /// Takes what it logs and saves its states, until it has ended.
    fn follow(
        &self,
        course: &mut Course,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
    ) -> Result<ExitStatus> {
        let stop = self.stop.clone();
        qmp.hurry_while(Box::new(move || stop.load(Ordering::Relaxed) != NO_STOP));
        match qmp.blocked_reasons() {
            Err(_) if self.stop.load(Ordering::Relaxed) != NO_STOP => return self.kill(course, process),
            // One whose guest leaves it no time is asked again where its state is saved.
            reasons => self.judge(course, &reasons.unwrap_or_default())?,
        }
        qmp.be_patient();
        loop {
            match self.step(course, qmp, process, scratch) {
                Ok(Some(status)) => return Ok(status),
                Ok(None) => std::thread::sleep(PUMP),
                // Its guest leaves it no time for an answer, and its user wants the end.
                Err(_) if self.stop.load(Ordering::Relaxed) != NO_STOP => return self.kill(course, process),
                // Its monitor fell silent because it was killed: what it logged is here.
                Err(error) => return process.end_in_silence()?.ok_or(error),
            }
        }
    }

    /// One look at everything; QEMU's end, if it has come.
    fn step(
        &self,
        course: &mut Course,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
    ) -> Result<Option<ExitStatus>> {
        self.pump(&mut course.pump, process, course.capturing.is_some())?;
        if let Some(status) = process.try_wait()? {
            return Ok(Some(status));
        }
        if course.capturing.as_ref().is_some_and(|capturing| capturing.thread.is_finished()) {
            if self.roles == RoleSource::ByRule {
                // The log's last bytes are in QEMU's buffer until it ends; where the state stands
                // among the events is known only then.
                let _ = qmp.command("quit", serde_json::json!({}));
                let status = process.wait(QUIT)?.context("QEMU did not quit when told to")?;
                return Ok(Some(status));
            }
            if let Err(error) = self.finish_capture(course) {
                tracing::warn!("a snapshot is lost: {error:#}");
                course.digest = None;
                // What it had seen was not stored: the next one begins anew.
                course.tracker = Some(Tracker::default());
            }
            if course.is_ending {
                let _ = qmp.command("quit", serde_json::json!({}));
                let status = process.wait(QUIT)?.context("QEMU did not quit when told to")?;
                return Ok(Some(status));
            }
        }
        if course.is_ending {
            return Ok(None);
        }
        course.cpu_seconds = process.cpu_seconds().unwrap_or(course.cpu_seconds);
        self.pause_if_full(process, qmp, &mut course.is_paused)?;
        let asked = self.stop.load(Ordering::Relaxed);
        course.stop_code = (asked != NO_STOP).then_some(asked);
        // Not every stop is in the log, and one that is may be there before it is done.
        let is_time = course.looked.elapsed() > LOOK;
        let asks = is_time || std::mem::take(&mut course.pump.has_shutdown);
        let has_stopped = asks && {
            // The log is taken meanwhile, however long its guest keeps QEMU from answering.
            let status = qmp.poll_status()?;
            course.looked = Instant::now();
            status.is_some_and(|status| !matches!(status.as_str(), "running" | "paused" | "suspended"))
        };
        let wants_final = has_stopped || asked != NO_STOP;
        let is_due = wants_final || course.pump.icount >= course.next_snapshot || self.out.wants_snapshot();
        if is_due && course.capturing.is_none() && (wants_final || !(course.is_paused || qmp.is_late())) {
            self.save(course, qmp, process, scratch, wants_final)?;
        }
        course.pump.has_shutdown |= has_stopped && !course.is_ending;
        Ok(None)
    }

    fn save(
        &self,
        course: &mut Course,
        qmp: &mut Qmp,
        process: &mut Process,
        scratch: &Scratch,
        is_final: bool,
    ) -> Result<()> {
        // Stopped first, so that requests on their way to the disks come back: with
        // one in the queue, QEMU refuses to save.
        process.stop_guest(qmp)?;
        process.settle();
        let name = format!("heddle-{}", course.saved);
        let is_wanted = (self.last_snapshot || !is_final) && !course.is_unsaved;
        let is_saved = is_wanted && qmp.try_save(&name).context("save the guest's state")?;
        self.pump(&mut course.pump, process, true)?;
        let is_off = !matches!(qmp.status()?.as_str(), "running" | "paused");
        if !is_wanted || (!is_saved && is_off) {
            // Nobody wants it, or it was switched off with async events queued, which nothing
            // will ever take: it ends without a last state.
            course.is_ending = true;
            course.digest = None;
            let _ = qmp.command("quit", serde_json::json!({}));
            return Ok(());
        }
        if !is_off && (!is_final || !is_saved) {
            qmp.command("cont", serde_json::json!({}))?;
        }
        if !is_saved {
            return Ok(());
        }
        if course.saved == 0 && !is_final && !self.has_fixed_shift && !process.ring.holds_timers()? {
            tracing::warn!(
                "this QEMU is built without modules, so with shift=auto a snapshot can spoil the log: give a fixed \
                 shift, as -icount shift=3, or make the snapshots afterwards with `heddle index`"
            );
        }
        course.saved += 1;
        course.next_snapshot = self.snapshot_after(course.pump.icount);
        course.is_ending = is_final;
        let mut tracker = course.tracker.take().context("one capture at a time")?;
        let (vm_state, disks) = (scratch.vm_state(), scratch.overlays.clone());
        let thread = std::thread::spawn(move || {
            let captured = capture(&mut tracker, &name, &vm_state, &disks);
            if let Err(error) = discard(&name, &vm_state) {
                tracing::warn!("a snapshot's disk space is not given back: {error:#}");
            }
            (tracker, captured)
        });
        course.capturing = Some(Capturing { thread });
        Ok(())
    }

    fn snapshot_after(&self, icount: u64) -> u64 {
        match self.snapshot_every {
            0 => u64::MAX,
            every => (icount / every + 1).saturating_mul(every),
        }
    }

    fn finish(&self, mut course: Course, process: &mut Process, status: ExitStatus) -> Result<Done> {
        self.drain(&mut course, process)?;
        if course.capturing.is_some() {
            // QEMU may have been killed in the middle of saving it.
            if let Err(error) = self.finish_capture(&mut course) {
                tracing::warn!("the last snapshot is lost: {error:#}");
            }
        }
        self.out.events(course.pump.finish());
        let end = course.pump.position();
        self.watermarks.icount.store(end.icount, Ordering::Relaxed);
        let exit_code = match (status.code(), status.signal()) {
            (Some(code), _) => code as u16,
            (None, signal) => 128 + signal.unwrap_or(0) as u16,
        };
        Ok(Done {
            end,
            digest: course.digest.filter(|_| course.is_ending),
            exit_code: course.stop_code.unwrap_or(exit_code),
            is_cut: process.ring.stage()? != Stage::Closed,
            snapshots: course.snapshots,
            cpu_seconds: course.cpu_seconds,
        })
    }

    /// Takes what a QEMU that has ended still had for us.
    fn drain(&self, course: &mut Course, process: &mut Process) -> Result<()> {
        self.pump(&mut course.pump, process, course.capturing.is_some())?;
        while process.has_tail()? {
            self.pump(&mut course.pump, process, false)?;
            std::thread::sleep(PUMP);
        }
        Ok(())
    }

    fn pump(&self, pump: &mut Pump, process: &mut Process, keeps_ends: bool) -> Result<()> {
        process.tail()?;
        let events = pump.take(&mut process.ring)?;
        if !events.is_empty() {
            self.watermarks.recorded.fetch_add(events.len() as u64, Ordering::Relaxed);
            self.watermarks.icount.store(pump.icount, Ordering::Relaxed);
            self.taken.bytes.store(pump.char_bytes, Ordering::Relaxed);
            self.out.events(events);
        }
        if !keeps_ends && let Some((offset, position)) = pump.written(self.out.written()) {
            process.ring.give_back(offset, position)?;
        }
        Ok(())
    }

    fn pause_if_full(&self, process: &Process, qmp: &mut Qmp, is_paused: &mut bool) -> Result<()> {
        let is_full = self.out.is_full();
        if is_full != *is_paused {
            if is_full {
                process.stop_guest(qmp)?;
            } else {
                qmp.command("cont", serde_json::json!({}))?;
            }
            *is_paused = is_full;
            self.watermarks.paused.store(is_full, Ordering::Relaxed);
            METRICS.pauses(is_full);
        }
        Ok(())
    }

    fn finish_capture(&self, course: &mut Course) -> Result<()> {
        let capturing = course.capturing.take().context("there is one")?;
        let (returned, captured) =
            capturing.thread.join().map_err(|_| anyhow!("taking a snapshot panicked"))?;
        course.tracker = Some(returned);
        let captured = captured.context("take the snapshot apart")?;
        course.digest = Some(captured.digest());
        let event = course.pump.event_at(captured.root.log_offset);
        let at = Position { event, ..captured.root.position };
        self.out.snapshot(at, &|event| captured.clone().finish(event));
        course.snapshots += 1;
        Ok(())
    }
}
