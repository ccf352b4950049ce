//! Replays a span of a QEMU recording, and verifies its thread roles, output, devices' actions, exit code and final state.
//!
//! The replay starts at power-on or at a snapshot. At the end of the span QEMU *parks*: it has no more events
//! to replay, but keeps running so that its state can be inspected. If the guest made QEMU exit, it does so again.

mod actions;
mod final_state;
mod gaps;
pub(crate) mod output;
pub(crate) mod tracer;
mod verdict;
pub(crate) mod watch;

use crate::control::{Control, Replayed};
use crate::error::{Inconclusive, Unsupported};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{ExitedEarly, Process};
use crate::qemu::replay::tracer::Tracer;
use crate::qemu::replay::watch::{End, Watch};
use crate::qemu::span::QemuSpan;
use crate::qemu::span::ending::Produced;
use crate::qemu::span::launch::{RunOptions, RunningReplay};
use crate::qemu::timeline;
use anyhow::{Context, Result, bail};
use heddle_proto::verdict::TaskResult;
use std::fs::File;
use std::time::Instant;

/// The most console output that a replay returns.
pub(crate) const CONSOLE_BYTES_MAX: u64 = 64 << 20;

/// Replays a span and returns the verdict. This call blocks until the replay ends.
pub fn replay(span: &QemuSpan, build: &QemuBuild, control: &Control) -> Result<Replayed> {
    replay_and_keep(span, build, control).map(|(replayed, ..)| replayed)
}

/// Like [`replay`], but also returns what the guest produced, and QEMU. After a match, QEMU is paused at the end of the
/// span, unless that includes the recording's ending.
pub(crate) fn replay_and_keep(
    span: &QemuSpan,
    build: &QemuBuild,
    control: &Control,
) -> Result<(Replayed, Produced, RunningReplay)> {
    let start_time = Instant::now();
    let is_other_build = !build.has_name(&span.manifest.build) && span.adaptation(build).is_none();
    let mut started = match span.start(build, RunOptions { is_pinned: true, is_stopped: false }) {
        Err(error) if is_other_build && error.is::<ExitedEarly>() => {
            bail!(cannot_start(build, &error.to_string()))
        }
        started => started?,
    };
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
            None => watch.sleep(&started.process),
        }
    };
    let followed_ms = start_time.elapsed().as_millis() as u64;
    let replayed = conclude(span, build, &mut started, tracer, watch, end);
    let judged_ms = start_time.elapsed().as_millis() as u64;
    tracing::debug!(started_ms, followed_ms, judged_ms, from = span.from.icount, "replayed a span");
    replayed.map(|(replayed, produced)| (replayed, produced, started))
}

/// Returns the verdict of a replay that has ended as `end` says.
pub(crate) fn conclude(
    span: &QemuSpan,
    build: &QemuBuild,
    started: &mut RunningReplay,
    tracer: Tracer,
    watch: Watch,
    end: End,
) -> Result<(Replayed, Produced)> {
    let (verdict, produced) = verdict::judge(span, build, started, tracer, watch, end)?;
    let console = console(&started.scratch)?;
    let mut console_icounts = vec![];
    // Only the console index needs the icounts, and it takes no larger console.
    if console.len() > heddle_proto::query::console::TEXT_BYTES_MAX
        || timeline::add_console_icounts(&mut console_icounts, &span.events, span.spec()?, console.len())
            .is_err()
    {
        console_icounts.clear();
    }
    let result = TaskResult::Replay(verdict);
    Ok((Replayed { result, console, console_icounts, has_reset: false, handoff_snapshot: None }, produced))
}

/// Returns the error for another build than the recording's that has exited before its guest ran. It may merely lack a device.
fn cannot_start(build: &QemuBuild, reason: &str) -> Unsupported {
    Unsupported(format!("{} cannot start the recorded machine: {}", build.name, reason.trim()))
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
