//! Replays a span of a QEMU recording, and verifies its final position, thread roles and state digest.
//!
//! The replay starts at power-on or at a snapshot. At the end of the span QEMU *parks*: it has no more events
//! to replay, but keeps running so that its state can be inspected.

pub(crate) mod tracer;
pub(crate) mod watch;

use crate::control::{Control, Replayed};
use crate::error::Inconclusive;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::Process;
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::registers::parse_pc;
use crate::qemu::replay::tracer::Tracer;
use crate::qemu::replay::watch::{End, Watch};
use crate::qemu::snapshot::{Captured, Tracker, capture};
use crate::qemu::span::{QemuSpan, RunOptions, RunningReplay};
use crate::qemu::timeline;
use anyhow::{Context, Result, anyhow};
use heddle_proto::verdict::{Proof, Side, TaskResult};
use heddle_proto::{Divergence, DivergenceKind, Hash, Outcome, Position, Verdict};
use heddle_qemu::vmstate::COVERAGE;
use std::fs::File;
use std::time::{Duration, Instant};

const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most console output that a replay returns.
pub(crate) const CONSOLE_BYTES_MAX: u64 = 64 << 20;

/// Replays a span and returns the verdict. This call blocks until the replay ends.
pub fn replay(span: &QemuSpan, build: &QemuBuild, control: &Control) -> Result<Replayed> {
    replay_and_keep(span, build, control).map(|(replayed, _)| replayed)
}

/// Like [`replay`], but also returns QEMU. After a match, it is paused at the end of the span.
pub(crate) fn replay_and_keep(
    span: &QemuSpan,
    build: &QemuBuild,
    control: &Control,
) -> Result<(Replayed, RunningReplay)> {
    let start_time = Instant::now();
    let mut started = span.start(build, RunOptions { is_pinned: true, is_stopped: false })?;
    let started_ms = start_time.elapsed().as_millis() as u64;
    let mut tracer = Tracer::new(span);
    tracer.add_last(
        span.from.event,
        span.events.as_slice().into(),
        std::mem::take(&mut started.feed),
        span.to,
    );
    let mut watch = Watch::new(&mut started.process, Some(span), build, control);
    let end = loop {
        match watch.poll(&mut started.process, &mut tracer)? {
            Some(end) => break end,
            None => watch.sleep(),
        }
    };
    let followed_ms = start_time.elapsed().as_millis() as u64;
    let replayed = conclude(span, build, &mut started, tracer, watch, end);
    let judged_ms = start_time.elapsed().as_millis() as u64;
    tracing::debug!(started_ms, followed_ms, judged_ms, from = span.from.icount, "replayed a span");
    Ok((replayed?, started))
}

/// Returns the verdict of a replay that has ended as `end` says.
pub(crate) fn conclude(
    span: &QemuSpan,
    build: &QemuBuild,
    started: &mut RunningReplay,
    tracer: Tracer,
    mut watch: Watch,
    end: End,
) -> Result<Replayed> {
    let mut digest = None;
    let outcome = match end {
        End::WrongRole(divergence) => Outcome::Diverged(divergence),
        End::Stuck(icount) => {
            let cpu = started.process.ring.running_cpu()?.into();
            let pc = stuck_pc(span, &mut started.process, &mut watch, cpu)?;
            let what = "stuck, waiting for it".to_string();
            let found = Side { what, role: None, icount };
            let mut divergence = tracer.divergence(DivergenceKind::Stall, found, pc);
            divergence.hart = (span.manifest.cpus() > 1).then_some(cpu);
            Outcome::Diverged(divergence)
        }
        End::Exited(output) => {
            let kind = match output.as_str() {
                output if output.contains("error reading the replay data") => DivergenceKind::LogEndedEarly,
                output if output.contains("in the replay log") || output.contains("event kind") => {
                    DivergenceKind::WrongKind
                }
                output => return Err(span.blame_snapshot(anyhow!("QEMU exited during the replay: {output}"))),
            };
            let icount = tracer.next_event().map_or(span.to.icount, |(_, event)| event.icount);
            let found = Side { what: output, role: None, icount };
            Outcome::Diverged(tracer.divergence(kind, found, 0))
        }
        End::Parked => {
            started.process.unpin();
            let qmp = watch.monitor(&mut started.process);
            let verified = qmp.and_then(|qmp| verify_parked(qmp, span, &tracer, &started.scratch));
            let (outcome, found) = verified.map_err(|error| explain(span, &mut started.process, error))?;
            digest = found;
            outcome
        }
    };
    let console = console(&started.scratch)?;
    let mut console_icounts = vec![];
    // Only the console index needs the icounts, and it takes no larger console.
    if console.len() > heddle_proto::query::console::TEXT_BYTES_MAX
        || timeline::add_console_icounts(&mut console_icounts, &span.events, span.spec()?, console.len())
            .is_err()
    {
        console_icounts.clear();
    }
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
        events: tracer.handled,
        role_checked: tracer.role_checked,
        role_mismatches: tracer.role_mismatches,
        checkpoints: tracer.checkpoints,
        digest,
        coverage,
        proof: if span.from == Position::default() && span.is_last { Proof::Whole } else { Proof::Spans },
    };
    Ok(Replayed {
        result: TaskResult::Replay(verdict),
        console,
        console_icounts,
        has_reset: false,
        handoff_snapshot: None,
    })
}

/// Returns the error to report after a monitor command has failed with `error`. The command may have failed only
/// because QEMU crashed, or because the host killed it.
pub(crate) fn explain(span: &QemuSpan, process: &mut Process, error: anyhow::Error) -> anyhow::Error {
    if error.is::<Inconclusive>() {
        return error;
    }
    match process.wait_after_monitor_failure() {
        Ok(Some(_)) => span.blame_snapshot(error),
        Ok(None) => error,
        Err(killed) => killed,
    }
}

/// Verifies the icount and then the state digest of a replay that has handled all its events. Computing the
/// digest requires saving a snapshot, which queued async events could block forever. The snapshot is
/// therefore skipped if the span has no digest to compare with.
fn verify_parked(
    qmp: &mut Qmp,
    span: &QemuSpan,
    tracer: &Tracer,
    scratch: &Scratch,
) -> Result<(Outcome, Option<Hash>)> {
    qmp.command("stop", serde_json::json!({}))?;
    tracing::debug!("stopped");
    let icount = qmp.icount()?;
    tracing::debug!("queried the icount");
    if icount != span.to.icount {
        let found = Side { what: "parked".into(), role: None, icount };
        let divergence = tracer.divergence(DivergenceKind::WrongIcount, found, 0);
        return Ok((Outcome::Diverged(divergence), None));
    }
    let Some(digest) = span.digest else { return Ok((Outcome::Match, None)) };
    let captured = save(qmp, scratch)?;
    if digest == captured.digest() {
        return Ok((Outcome::Match, Some(digest)));
    }
    let differs = span.differs_from_end(&captured).unwrap_or_else(|error| vec![format!("{error:#}")]);
    if differs.is_empty() {
        // The digests differ, but a direct comparison of the two states finds no difference. Either QEMU has
        // rewritten its flash, or an older release of Heddle computed the recorded digest in another way.
        return Ok((Outcome::Match, Some(digest)));
    }
    let expected = Side { what: format!("digest {}", digest.short()), role: None, icount };
    let what = format!("digest {}, differs in {}", captured.digest().short(), differs.join(", "));
    let found = Side { what, role: None, icount };
    let divergence = Divergence {
        kind: DivergenceKind::State,
        position: span.to,
        expected,
        found,
        last_good: tracer.last_good,
        pc: 0,
        hart: None,
    };
    Ok((Outcome::Diverged(Box::new(divergence)), Some(captured.digest())))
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
fn stuck_pc(span: &QemuSpan, process: &mut Process, watch: &mut Watch, cpu: u32) -> Result<u64> {
    let output = watch.monitor(process).and_then(|qmp| qmp.hmp_on(cpu, "info registers"));
    match output.map_err(|error| explain(span, process, error)) {
        Ok(output) => Ok(parse_pc(&output)),
        // The program counter is part of a finding's identity, so it must not depend on the host.
        Err(error) if error.is::<Inconclusive>() => Err(error),
        Err(_) => Ok(0),
    }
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
