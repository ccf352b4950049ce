//! Replays a span of a QEMU recording, and verifies its final position, thread roles and state digest.
//!
//! The replay starts at power-on or at a snapshot. At the end of the span QEMU *parks*: it has no more events
//! to replay, but keeps running so that its state can be inspected.

use crate::control::{Control, Replayed};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::Process;
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::snapshot::{Captured, Tracker, capture};
use crate::qemu::span::{QemuSpan, RunOptions};
use crate::qemu::stepper::parse_pc;
use anyhow::{Context, Result, bail};
use heddle_proto::qemu::RoleSource;
use heddle_proto::verdict::{Proof, Side, TaskResult};
use heddle_proto::{Body, Divergence, DivergenceKind, Event, Outcome, Position, Role, Verdict};
use heddle_qemu::feed::Feed;
use heddle_qemu::roles::{ThreadOffsets, is_pinned};
use heddle_qemu::vmstate::COVERAGE;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(2);
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// If the log offset does not advance for this long, QEMU is asked for its icount.
const ICOUNT_QUERY_DELAY: Duration = Duration::from_millis(700);
/// How often to ask QEMU for its icount if it does not load the tap library. Without that library, there is
/// no other way to see the replay's progress.
const ICOUNT_POLL: Duration = Duration::from_millis(20);
/// If QEMU does not load the tap library, a replay counts as finished once it has stayed at the final icount
/// for this long.
const END_DELAY: Duration = Duration::from_secs(2);
/// By default, a replay counts as stalled if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
const CONSOLE_BYTES_MAX: u64 = 64 << 20;

/// Tracks how far a replay has got, and checks which thread handles each event. Both facts come from the tap,
/// the library that Heddle preloads into QEMU.
struct Tracer<'a> {
    span: &'a QemuSpan,
    feed: &'a Feed,
    marks: ThreadOffsets,
    /// Whether the tap library observed each event's thread during recording. Threads that were only inferred
    /// from the log are not reliable enough to check.
    has_observed_roles: bool,
    /// The number of events that QEMU has handled so far.
    seen: usize,
    role_checked: u64,
    role_mismatches: u64,
    checkpoints: BTreeMap<String, BTreeMap<String, u64>>,
    first_mismatch: Option<(usize, Role)>,
}

impl<'a> Tracer<'a> {
    fn new(span: &'a QemuSpan, feed: &'a Feed) -> Tracer<'a> {
        Tracer {
            span,
            feed,
            marks: ThreadOffsets::default(),
            has_observed_roles: span.spec().is_ok_and(|spec| spec.roles == RoleSource::Tap),
            seen: 0,
            role_checked: 0,
            role_mismatches: 0,
            checkpoints: BTreeMap::new(),
            first_mismatch: None,
        }
    }

    fn event(&self, slot: usize) -> (u64, &'a Event) {
        let index = self.feed.event_ranges[slot].event;
        (index, &self.span.events[(index - self.span.from.event) as usize])
    }

    /// Checks that each event up to log offset `offset` was handled by the same thread as in the recording.
    /// The thread that reads the byte after an event counts as the one that handled it. No byte follows the
    /// last event of a span, so that event cannot be checked.
    fn take(&mut self, process: &mut Process, offset: u64) -> Result<()> {
        for (from, thread) in process.ring.take_marks()? {
            if from >= self.feed.offset {
                self.marks.push(from, thread);
            }
        }
        let handled = self.feed.handled(offset);
        while self.seen < handled {
            let slot = self.seen;
            self.seen += 1;
            let (_, event) = self.event(slot);
            let thread = self.marks.at(self.feed.event_ranges[slot].end);
            let is_last = slot + 1 == self.feed.event_ranges.len();
            let Some(role) = thread.and_then(|thread| thread.role()) else { continue };
            if is_last || !self.has_observed_roles || !is_pinned(&event.body) {
                continue;
            }
            if let Body::Checkpoint(kind) = &event.body {
                let roles = self.checkpoints.entry(format!("{kind:?}")).or_default();
                *roles.entry(role.to_string()).or_default() += 1;
            }
            self.role_checked += 1;
            if role != event.role {
                self.role_mismatches += 1;
                self.first_mismatch.get_or_insert((slot, role));
            }
        }
        Ok(())
    }

    fn divergence(&self, slot: usize, kind: DivergenceKind, found: Side, pc: u64) -> Divergence {
        let slot = slot.min(self.feed.event_ranges.len().saturating_sub(1));
        let (position, expected) = if self.feed.event_ranges.is_empty() {
            let what = "the end of the log".to_string();
            (self.span.to, Side { what, role: None, icount: self.span.to.icount })
        } else {
            let (index, event) = self.event(slot);
            let what = event.body.to_string();
            let position = Position { icount: event.icount, event: index };
            (position, Side { what, role: Some(event.role), icount: event.icount })
        };
        Divergence { kind, position, expected, found, last_good: self.span.from, pc, hart: None }
    }
}

/// The way in which a replay ended.
enum End {
    /// QEMU handled all events and is now idle, waiting to be inspected.
    Parked,
    /// The replay stopped making progress at this icount.
    Stuck(u64),
    /// QEMU exited. The string holds its standard error and exit status.
    Ended(String),
    /// An event was handled by the wrong thread.
    WrongRole,
}

/// Replays a span and returns the verdict. This call blocks until the replay ends.
pub fn replay(span: &QemuSpan, build: &QemuBuild, control: &Control) -> Result<Replayed> {
    let start_time = Instant::now();
    let mut started = span.start(build, RunOptions { is_pinned: true, is_stopped: false })?;
    let started_ms = start_time.elapsed().as_millis() as u64;
    let feed = std::mem::take(&mut started.feed);
    let mut tracer = Tracer::new(span, &feed);
    let mut qmp = None;
    let end = if build.is_tapped {
        follow(&mut started.process, &mut tracer, &mut qmp, control)?
    } else {
        follow_icount(&mut started.process, &mut tracer, &mut qmp, control)?
    };
    let followed_ms = start_time.elapsed().as_millis() as u64;
    let mut captured = None;
    let outcome = match end {
        End::WrongRole => {
            let (slot, role) = tracer.first_mismatch.context("no role mismatch was recorded")?;
            let (_, event) = tracer.event(slot);
            let found = Side { what: event.body.to_string(), role: Some(role), icount: event.icount };
            Outcome::Diverged(Box::new(tracer.divergence(slot, DivergenceKind::WrongRole, found, 0)))
        }
        End::Stuck(icount) => {
            let pc = stuck_pc(&mut started.process, &mut qmp);
            let what = "stuck, waiting for it".to_string();
            let found = Side { what, role: None, icount };
            Outcome::Diverged(Box::new(tracer.divergence(tracer.seen, DivergenceKind::Stall, found, pc)))
        }
        End::Ended(output) => {
            let kind = match output.as_str() {
                output if output.contains("error reading the replay data") => DivergenceKind::LogEndedEarly,
                output if output.contains("in the replay log") || output.contains("event kind") => {
                    DivergenceKind::WrongKind
                }
                output => bail!("QEMU exited during the replay: {output}"),
            };
            let last = feed.event_ranges.len().checked_sub(1);
            let icount = last.map_or(span.to.icount, |last| tracer.event(tracer.seen.min(last)).1.icount);
            let found = Side { what: output, role: None, icount };
            Outcome::Diverged(Box::new(tracer.divergence(tracer.seen, kind, found, 0)))
        }
        End::Parked => {
            started.process.unpin();
            let qmp = connected(&mut started.process, &mut qmp)?;
            tracing::debug!(connected_ms = start_time.elapsed().as_millis() as u64, "connected");
            let (outcome, state) = verify_parked(qmp, &tracer, &started.scratch)?;
            captured = state;
            outcome
        }
    };
    let judged_ms = start_time.elapsed().as_millis() as u64;
    tracing::debug!(started_ms, followed_ms, judged_ms, from = span.from.icount, "replayed a span");
    let console = console(&started.scratch)?;
    let reached = match &outcome {
        Outcome::Diverged(divergence) => {
            Position { icount: divergence.found.icount, event: divergence.position.event }
        }
        Outcome::Match => span.to,
    };
    let coverage = if span.digest.is_some() {
        COVERAGE.to_string()
    } else {
        "icount, events and thread roles; the recording has no digest at its end".to_string()
    };
    let coverage = match (build.is_tapped, tracer.has_observed_roles) {
        (true, true) => coverage,
        (true, false) => {
            format!("{coverage}; thread roles were not checked, because the recording only inferred them")
        }
        (false, _) if span.digest.is_some() => format!(
            "{coverage}; thread roles were not checked, because this QEMU does not load \
             Heddle's tap library"
        ),
        (false, _) => "icount only; this QEMU does not load Heddle's tap library, and the recording has no \
                       digest at its end"
            .to_string(),
    };
    let verdict = Verdict {
        outcome,
        from: span.from,
        to: reached,
        instructions: reached.icount.saturating_sub(span.from.icount),
        events: tracer.seen as u64,
        role_checked: tracer.role_checked,
        role_mismatches: tracer.role_mismatches,
        checkpoints: tracer.checkpoints,
        digest: captured.as_ref().map(|state: &Captured| state.digest()),
        coverage,
        proof: if span.from == Position::default() && span.is_last { Proof::Whole } else { Proof::Spans },
    };
    Ok(Replayed {
        result: TaskResult::Replay(verdict),
        console,
        console_icounts: vec![],
        functions: BTreeSet::new(),
        handoff_snapshot: None,
    })
}

fn connected<'q>(process: &mut Process, qmp: &'q mut Option<Qmp>) -> Result<&'q mut Qmp> {
    if qmp.is_none() {
        *qmp = Some(process.qmp()?);
    }
    qmp.as_mut().context("QEMU's monitor is not connected")
}

/// Follows a replay until QEMU parks, stalls, exits, or handles an event on the wrong thread.
fn follow(
    process: &mut Process,
    tracer: &mut Tracer,
    qmp: &mut Option<Qmp>,
    control: &Control,
) -> Result<End> {
    let stall = control.stall_timeout.unwrap_or(STALL_TIMEOUT);
    let end = tracer.feed.end_offset();
    let (mut last_offset, mut last_icount) = (0, 0);
    let (mut last_progress, mut last_query) = (Instant::now(), Instant::now());
    loop {
        if control.cancel.load(Ordering::Relaxed) {
            bail!("the task was cancelled");
        }
        let status = process.try_wait()?;
        let offset = process.ring.offset()?;
        tracer.take(process, offset)?;
        if tracer.first_mismatch.is_some() {
            return Ok(End::WrongRole);
        }
        if offset > end {
            return Ok(End::Parked);
        }
        if let Some(status) = status {
            return Ok(End::Ended(format!("{} ({status})", process.read_stderr())));
        }
        if offset != last_offset {
            last_offset = offset;
            last_progress = Instant::now();
            last_query = last_progress;
            if let Some(slot) = tracer.seen.checked_sub(1) {
                control.progress.store(tracer.event(slot).1.icount, Ordering::Relaxed);
            }
        } else if last_query.elapsed() > ICOUNT_QUERY_DELAY {
            // A compute-bound guest can run for a long time without reading the log, so check whether its
            // icount is advancing.
            last_query = Instant::now();
            let next = (tracer.seen < tracer.feed.event_ranges.len()).then(|| tracer.event(tracer.seen));
            tracing::debug!(
                ?next,
                offset,
                still_ms = last_progress.elapsed().as_millis() as u64,
                "the log offset is not advancing"
            );
            if let Ok(icount) = connected(process, qmp).and_then(Qmp::icount)
                && icount != last_icount
            {
                last_icount = icount;
                last_progress = Instant::now();
                control.progress.store(icount, Ordering::Relaxed);
            }
        }
        if last_progress.elapsed() > stall {
            return Ok(End::Stuck(last_icount));
        }
        std::thread::sleep(POLL);
    }
}

/// Follows a replay by polling QEMU's icount. This is used if QEMU does not load the tap library, which would
/// report the progress.
fn follow_icount(
    process: &mut Process,
    tracer: &mut Tracer,
    qmp: &mut Option<Qmp>,
    control: &Control,
) -> Result<End> {
    let stall = control.stall_timeout.unwrap_or(STALL_TIMEOUT);
    let mut last_icount = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        if control.cancel.load(Ordering::Relaxed) {
            bail!("the task was cancelled");
        }
        if let Some(status) = process.try_wait()? {
            return Ok(End::Ended(format!("{} ({status})", process.read_stderr())));
        }
        if let Ok(icount) = connected(process, qmp).and_then(Qmp::icount)
            && icount != last_icount
        {
            last_icount = icount;
            last_progress = Instant::now();
            control.progress.store(icount, Ordering::Relaxed);
            while tracer.seen < tracer.feed.event_ranges.len() && tracer.event(tracer.seen).1.icount < icount
            {
                tracer.seen += 1;
            }
        }
        // After QEMU reaches the final icount, give it time to handle the events at that icount. The later
        // comparison of digests shows whether it did.
        if last_icount == tracer.span.to.icount && last_progress.elapsed() > END_DELAY {
            tracer.seen = tracer.feed.event_ranges.len();
            return Ok(End::Parked);
        }
        if last_progress.elapsed() > stall {
            return Ok(End::Stuck(last_icount));
        }
        std::thread::sleep(ICOUNT_POLL);
    }
}

/// Verifies the icount and then the state digest of a replay that has handled all its events. Computing the
/// digest requires saving a snapshot, which queued async events could block forever. The snapshot is
/// therefore skipped if the span has no digest to compare with.
fn verify_parked(qmp: &mut Qmp, tracer: &Tracer, scratch: &Scratch) -> Result<(Outcome, Option<Captured>)> {
    let span = tracer.span;
    qmp.command("stop", serde_json::json!({}))?;
    tracing::debug!("stopped");
    let icount = qmp.icount()?;
    tracing::debug!("queried the icount");
    if icount != span.to.icount {
        let found = Side { what: "parked".into(), role: None, icount };
        let divergence = tracer.divergence(tracer.seen, DivergenceKind::WrongIcount, found, 0);
        return Ok((Outcome::Diverged(Box::new(divergence)), None));
    }
    let Some(digest) = span.digest else { return Ok((Outcome::Match, None)) };
    let captured = save(qmp, scratch)?;
    if digest == captured.digest() {
        return Ok((Outcome::Match, Some(captured)));
    }
    let differs = span.differs_from_end(&captured).unwrap_or_else(|error| vec![format!("{error:#}")]);
    if differs.is_empty() {
        // The digests differ, but a direct comparison of the two states finds no difference. An older release
        // of Heddle must have computed the recorded digest in another way, so report a match.
        return Ok((Outcome::Match, Some(captured)));
    }
    let expected = Side { what: format!("digest {}", digest.short()), role: None, icount };
    let what = format!("digest {}, differs in {}", captured.digest().short(), differs.join(", "));
    let found = Side { what, role: None, icount };
    let divergence = Divergence {
        kind: DivergenceKind::State,
        position: span.to,
        expected,
        found,
        last_good: span.from,
        pc: 0,
        hart: None,
    };
    Ok((Outcome::Diverged(Box::new(divergence)), Some(captured)))
}

/// Saves a paused replay's state and splits it into blocks.
fn save(qmp: &mut Qmp, scratch: &Scratch) -> Result<Captured> {
    let start_time = Instant::now();
    qmp.save(VM_STATE_CHECK, SAVE_TIMEOUT)?;
    tracing::debug!(saved_ms = start_time.elapsed().as_millis() as u64, "saved a state");
    capture(&mut Tracker::default(), VM_STATE_CHECK, &scratch.vm_state(), &scratch.overlays)
}

/// The name of the snapshot that is saved to verify the final state.
const VM_STATE_CHECK: &str = "heddle-check";

/// Returns the program counter of a stalled guest, or 0 if QEMU does not report it.
fn stuck_pc(process: &mut Process, qmp: &mut Option<Qmp>) -> u64 {
    let output = connected(process, qmp).and_then(|qmp| qmp.hmp("info registers"));
    output.map_or(0, |output| parse_pc(&output))
}

/// Returns the guest's console output so far. If the console is empty, returns the output of the first serial
/// port that was redirected to a file.
pub fn console(scratch: &Scratch) -> Result<Vec<u8>> {
    use std::io::Read;
    let mut bytes = vec![];
    let file = File::open(scratch.path().join("console")).context("cannot open the console's file")?;
    file.take(CONSOLE_BYTES_MAX).read_to_end(&mut bytes).context("cannot read the console's file")?;
    if bytes.is_empty()
        && let Ok(line) = File::open(scratch.path().join("serial0"))
    {
        line.take(CONSOLE_BYTES_MAX).read_to_end(&mut bytes).context("cannot read the serial port's file")?;
    }
    Ok(bytes)
}
