//! `heddle replay`: replays recordings on the cluster, or replays one recording in this process to print its
//! console.

pub(super) mod accept;
pub(super) mod cancel;
pub(super) mod hunt;
pub(super) mod index;
mod range;
pub(super) mod retry;
mod selected;
pub(super) mod wait;

use crate::args::{Format, Replay};
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, OK, TIMEOUT, UNEXPECTED, coded};
use crate::local_replay;
use crate::output::{self, counted, grouped};
use crate::recordings::{self, Recording};
use anyhow::Result;
use heddle_coordinator_client::JobSpec;
use heddle_node::control::{Control, Replayed};
use heddle_proto::report::ReplayReport;
use heddle_proto::verdict::{TaskResult, on_hart};
use heddle_proto::wire::JobOutcome;
use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The width of the icount column that `--show-icount` prints before each console line.
const ICOUNT_WIDTH: usize = 16;
/// How long a cancelled replay may take to clean up.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `heddle replay`. Returns exit code 0 if the replay matches and 3 if it diverges.
pub async fn run(cluster: &Cluster, command: Replay, format: Format) -> Result<u8> {
    if let Some(selector) = &command.selector {
        return selected::run(cluster, &command, selector, format).await;
    }
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    if command.from.is_some() || command.to.is_some() {
        return range::run(cluster, &recording, &command, format).await;
    }
    if command.console {
        return replay_with_console(cluster, &recording, &command, format).await;
    }
    let work = user_work(JobSpec::Replay { spans: command.spans.unwrap_or(1) }, &command.scheduling);
    let request = work.for_recording(&recording, command.against.as_deref());
    let started = Instant::now();
    let job = cluster.run_job(request, command.timeout, format).await?;
    let report = ReplayReport::from_job(&job, started.elapsed().as_secs_f64())?;
    let faults =
        Vec::from_iter(job.tasks.iter().map(|task| &task.snapshot_fault).filter(|fault| !fault.is_empty()));
    if let Some(first) = faults.first() {
        eprintln!(
            "heddle: replayed {} of {} again from power-on, because each diverged when started from a snapshot; \
             QEMU does not save the full state of some devices. First divergence: {first}",
            faults.len(),
            counted(job.tasks.len(), "span"),
        );
    }
    print(&report, &command.recording, format)?;
    Ok(if report.verdict == JobOutcome::Match { OK } else { DIVERGED })
}

/// Prints the report of a replay.
fn print(report: &ReplayReport, name: &str, format: Format) -> Result<()> {
    match format {
        Format::Json | Format::Yaml => output::value(format, report),
        Format::Name => output::line(report.verdict.into()),
        Format::Table | Format::Wide => {
            let mut text = format!(
                "{name}: {}  {} instructions, {} ({} checked for their thread, {} on the wrong thread), {:.2} s",
                report.verdict,
                grouped(report.instructions),
                counted(grouped(report.events), "event"),
                grouped(report.role_checked),
                grouped(report.role_mismatches),
                report.seconds,
            );
            if report.divergence.is_none() && report.spans.last().is_some_and(|span| span.digest.is_none()) {
                text.push_str("\n only events were compared at the end: the recording has no final digest");
            }
            if let Some(divergence) = &report.divergence {
                text.push_str(&format!(
                    "\n DIVERGED, {}, at {}\n   expected  {}\n   found     {}\n   pc        {:#x}{}\n   last good {}",
                    divergence.kind,
                    divergence.position,
                    divergence.expected,
                    divergence.found,
                    divergence.pc,
                    on_hart(divergence.hart),
                    divergence.last_good
                ));
            }
            output::line(text)
        }
    }
}

/// Replays the whole recording in this process, and cancels the replay if it takes longer than `seconds`.
async fn replay_within(
    seconds: Option<u64>,
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
) -> Result<Replayed> {
    let control = Control { collect_console_icounts: command.show_icount, ..Control::default() };
    let cancel = control.cancel.clone();
    let limit = Duration::from_secs(seconds.unwrap_or(u64::from(u32::MAX)));
    let build = recording.resolve_build(command.against.as_deref());
    let recording = local_replay::open_locally(cluster, recording, &command.qemu);
    let mut replay = Box::pin(recording.replay(build, control));
    if let Ok(done) = tokio::time::timeout(limit, replay.as_mut()).await {
        return done;
    }
    cancel.store(true, Ordering::Relaxed);
    // Wait for the cancelled replay to end, so that the thread that monitors QEMU stops QEMU before this
    // process exits.
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, replay.as_mut()).await;
    Err(coded(TIMEOUT, format!("the replay did not finish within {} s", limit.as_secs())))
}

/// Prefixes each console line with the icount at which the guest printed the line's first byte.
fn with_icounts(console: &[u8], printed_at: &[u64]) -> Vec<u8> {
    let (mut out, mut at) = (vec![], 0);
    for line in console.split_inclusive(|byte| *byte == b'\n') {
        let icount = printed_at.get(at).map_or_else(String::new, |icount| grouped(*icount));
        out.extend_from_slice(format!("{icount:>ICOUNT_WIDTH$}  ").as_bytes());
        out.extend_from_slice(line);
        at += line.len();
    }
    out
}

/// Replays the whole recording in this process and prints its console output.
async fn replay_with_console(
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
    format: Format,
) -> Result<u8> {
    if recording.manifest.builtin().is_some() {
        recordings::reject_qemu_option(&command.qemu, &command.recording)?;
    }
    let started = Instant::now();
    let mut replayed = replay_within(command.timeout, cluster, recording, command).await?;
    if command.show_icount {
        let printed_at = local_replay::printed_at(cluster, recording, &replayed).await?;
        replayed.console = with_icounts(&replayed.console, &printed_at);
    }
    match format {
        Format::Json | Format::Yaml => std::io::stderr().lock().write_all(&replayed.console)?,
        _ => std::io::stdout().lock().write_all(&replayed.console)?,
    }
    let TaskResult::Replay(verdict) = &replayed.result else { return Ok(UNEXPECTED) };
    match format {
        // The verdict goes to standard error so that it does not mix with the guest's console output.
        Format::Table | Format::Wide | Format::Name => eprintln!(
            "{}: {}",
            command.recording,
            verdict.divergence().map_or_else(|| "match".to_string(), ToString::to_string)
        ),
        Format::Json | Format::Yaml => {
            print(
                &ReplayReport::from_verdict(verdict, started.elapsed().as_secs_f64()),
                &command.recording,
                format,
            )?;
        }
    }
    Ok(if verdict.is_match() { OK } else { DIVERGED })
}
