//! Watches a replaying QEMU until it finishes, stalls, exits, or handles an event on the wrong thread.
//!
//! All timeouts here are measured in QEMU's own time (see `process/stopwatch.rs`).

use crate::control::Control;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::probe::link::Link;
use crate::qemu::process::Process;
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::ring::Stage;
use crate::qemu::replay::tracer::Tracer;
use crate::qemu::span::QemuSpan;
use crate::qemu::stall::{StallDetector, StallTimeout};
use anyhow::{Context, Result, anyhow};
use heddle_proto::Divergence;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// If the log offset does not advance for this long, QEMU is asked for its icount. A compute-bound guest can run
/// for a long time without reading the log.
const ICOUNT_QUERY_DELAY: Duration = Duration::from_millis(700);
/// The interval between further queries, while QEMU reports the same icount.
const ICOUNT_QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// If the log offset does not advance for this long, the tap must let QEMU's main loop run even in a range that
/// leads up to a shutdown, so that the monitor answers.
const WAKE_DELAY: Duration = Duration::from_secs(2);
/// If QEMU does not load the tap, a replay counts as finished once it has stayed at the final icount for this
/// long. The later comparison of digests shows whether QEMU has handled the events at that icount.
const END_DELAY: Duration = Duration::from_secs(2);
/// The bounds of the interval between two checks. It is a hundredth of the replay's duration so far, because each check
/// costs CPU time, but the last one delays the verdict.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(20);
/// How often to ask QEMU for its icount if it does not load the tap. There is then no other way to see the
/// replay's progress.
const ICOUNT_POLL: Duration = Duration::from_millis(20);

/// The way in which a replay ended.
pub(crate) enum End {
    /// QEMU handled all events and is now idle, waiting to be inspected.
    Parked,
    /// The replay stopped making progress at this icount.
    Stuck(u64),
    /// QEMU has exited, or has closed its log in order to exit.
    Exited,
    /// QEMU is still running, but handled an event on the wrong thread, or its guest has produced wrong output.
    Diverged(Box<Divergence>),
}

/// The state of watching one replay.
pub(crate) struct Watch {
    is_tapped: bool,
    stall: StallDetector,
    /// The start of the replay, unless its log is growing and must be fed promptly.
    started_at: Option<Instant>,
    progress: Arc<AtomicU64>,
    /// The connection to a probe, which holds the guest at each hit.
    link: Option<Arc<Link>>,
    /// The idle time at which QEMU was last asked for its icount, or `None` if it has made progress since.
    queried_at: Option<Duration>,
    /// The pending query, which owns the connection. It runs on another thread, because the monitor does not
    /// answer while QEMU waits for this thread.
    query: Option<JoinHandle<(Option<Qmp>, Result<u64>)>>,
    qmp: Option<Qmp>,
}

impl Watch {
    /// Starts to watch `process`, which replays `span` or else a growing log.
    pub(crate) fn new(
        process: &mut Process,
        span: Option<&QemuSpan>,
        build: &QemuBuild,
        control: &Control,
    ) -> Watch {
        process.set_cancel_flag(control.cancel.clone());
        let stall_timeout = match (control.stall_timeout, span) {
            (None, Some(span)) => StallTimeout::for_span(span, build),
            (timeout, _) => StallTimeout::fixed(timeout),
        };
        Watch {
            is_tapped: build.is_tapped,
            stall: StallDetector::new(stall_timeout, process.stopwatch()),
            started_at: span.map(|_| Instant::now()),
            progress: control.progress.clone(),
            link: span.and_then(|span| span.plugin.as_ref()?.link.clone()),
            queried_at: None,
            query: None,
            qmp: None,
        }
    }

    /// Checks the replay without blocking, and returns how it ended if it has. Fails if the task is cancelled.
    pub(crate) fn poll(&mut self, process: &mut Process, tracer: &mut Tracer) -> Result<Option<End>> {
        let has_exited = process.try_wait()?.is_some() || process.ring.stage()? == Stage::Closed;
        let offset = process.ring.offset()?;
        if let Some(divergence) = tracer.advance_to_offset(&mut process.ring, offset)? {
            return Ok(Some(End::Diverged(divergence)));
        }
        if tracer.is_finished(offset) {
            self.progress.store(tracer.icount, Ordering::Relaxed);
            return Ok(Some(End::Parked));
        }
        if has_exited {
            return Ok(Some(End::Exited));
        }
        // A span runs on after a wrong byte, so that its console is complete, but a growing log may never end.
        if self.started_at.is_none() && tracer.output.has_wrong_line() {
            return Ok(tracer.output.divergence().map(End::Diverged));
        }
        if self.started_at.is_none()
            && tracer.actions.has_wrong_action()
            && let Some(mismatch) = tracer.actions.mismatch()
        {
            return Ok(Some(End::Diverged(tracer.action_divergence(mismatch))));
        }
        if self.stall.note_offset(offset)
            || tracer.is_waiting(offset)
            || self.link.as_deref().is_some_and(Link::take_activity)
        {
            self.note_progress(tracer.icount);
        }
        let idle = self.stall.idle()?;
        let timeout = self.stall.timeout(None);
        if idle >= WAKE_DELAY.min(timeout / 2) {
            process.ring.wake_main_loop(offset)?;
        }
        if self.query.as_ref().is_some_and(JoinHandle::is_finished) {
            let answer = self.finish_query()?;
            return Ok(self.judge(answer, idle, tracer));
        }
        let due = match self.queried_at {
            _ if !self.is_tapped => Duration::ZERO,
            Some(queried_at) => queried_at + ICOUNT_QUERY_INTERVAL,
            None => ICOUNT_QUERY_DELAY,
        };
        if self.query.is_none() && idle >= due.min(timeout) {
            self.queried_at = Some(idle);
            self.start_query(process)?;
        }
        Ok(None)
    }

    /// Waits until the next call of [`Watch::poll`] is due.
    pub(crate) fn sleep(&self, process: &Process) {
        let share = self.started_at.map(|at| at.elapsed() / 100).unwrap_or_default();
        process.sleep(if self.is_tapped { share.clamp(POLL_MIN, POLL_MAX) } else { ICOUNT_POLL });
    }

    /// Returns the connection to QEMU's monitor, for use after the replay has ended.
    pub(super) fn monitor(&mut self, process: &mut Process) -> Result<&mut Qmp> {
        self.finish_query()?;
        let qmp = self.qmp.take().map_or_else(|| process.qmp(), Ok)?;
        Ok(self.qmp.insert(qmp))
    }

    fn note_progress(&mut self, icount: u64) {
        self.stall.restart();
        self.queried_at = None;
        self.progress.store(icount, Ordering::Relaxed);
    }

    /// Decides whether the replay has ended, given the icount that QEMU has just reported, if it answered.
    fn judge(&mut self, answer: Option<u64>, idle: Duration, tracer: &mut Tracer) -> Option<End> {
        if let Some(icount) = answer.filter(|icount| self.stall.note_icount(*icount)) {
            self.note_progress(icount);
            if !self.is_tapped {
                tracer.advance_to_icount(icount);
            }
        }
        // An answer shows only that QEMU had made no progress when it was asked.
        let still = self.queried_at.map(|queried_at| if answer.is_some() { queried_at } else { idle })?;
        if !self.is_tapped && self.stall.icount() == Some(tracer.to.icount) {
            return (still >= END_DELAY).then(|| {
                tracer.advance_to_icount(u64::MAX);
                End::Parked
            });
        }
        (still >= self.stall.timeout(answer))
            .then(|| End::Stuck(self.stall.icount().unwrap_or(0).max(tracer.icount)))
    }

    fn start_query(&mut self, process: &Process) -> Result<()> {
        let qmp = self.qmp.take();
        let connect = process.connector();
        // The thread ends at the latest when QEMU is killed, which closes the connection.
        let query = move || match qmp.map_or_else(connect, Ok) {
            Ok(mut qmp) => {
                let icount = qmp.icount();
                (Some(qmp), icount)
            }
            Err(error) => (None, Err(error)),
        };
        let thread = std::thread::Builder::new().name("icount".into()).spawn(query);
        self.query = Some(thread.context("cannot start a thread")?);
        Ok(())
    }

    /// Waits for the pending query, and returns the icount if QEMU answered.
    fn finish_query(&mut self) -> Result<Option<u64>> {
        let Some(query) = self.query.take() else { return Ok(None) };
        let (qmp, icount) = query.join().map_err(|_| anyhow!("the thread that queries QEMU panicked"))?;
        self.qmp = qmp;
        Ok(icount.inspect_err(|error| tracing::debug!("cannot query QEMU's icount: {error:#}")).ok())
    }
}
