//! `heddle replay`: replays recordings on the cluster, or replays one recording in this process to print its
//! console.

pub(super) mod accept;
pub(super) mod cancel;
pub(super) mod hunt;
pub(super) mod index;
mod local;
mod plugin;
pub(super) mod retry;
mod selected;
pub(super) mod wait;

use crate::args::{Format, Replay};
use crate::catalog::emulators;
use crate::catalog::import::find_or_import;
use crate::catalog::recordings::{self, Recording};
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, OK, USAGE, coded, exit_code, judgement_of};
use crate::output::divergence::{debug_command, noticed_at};
use crate::output::file::write_output_file;
use crate::output::source::Source;
use crate::output::{self, counted, grouped, links, plain};
use crate::work::batch::judgement::{self, ErrorView};
use crate::work::batch::junit::{self, Case};
use crate::work::locate::{self, Point};
use crate::work::other_release;
use anyhow::{Context, Result};
use heddle_coordinator_client::{JobSpec, Work};
use heddle_proto::report::{Conclusion, Judgement, ReplayReport, WithJudgement};
use heddle_proto::verdict::{DivergenceKind, on_hart};
use heddle_proto::wire::{JobOutcome, RecordingState};
use std::time::Instant;

/// The result of a replay that matched or diverged.
struct Judged {
    report: ReplayReport,
    judgement: Judgement,
}

/// The JSON and YAML output for one recording.
#[derive(serde::Serialize)]
struct ReportView<'a> {
    #[serde(flatten)]
    report: &'a ReplayReport,
    #[serde(flatten)]
    source: &'a Source,
    /// What a match did not compare, or the missing comparisons that keep a candidate from matching.
    not_compared: Vec<&'a str>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<&'a str>,
}

/// Runs `heddle replay`. The page `docs/replay.md` lists the exit codes.
pub async fn run(cluster: &Cluster, mut command: Replay, format: Format) -> Result<u8> {
    let is_file = command.against.as_ref().is_some_and(|against| against.contains('/'));
    if is_file && command.console {
        let message = "cannot use --against FILE with --console, which replays locally; pass the QEMU binary with --qemu";
        return Err(coded(USAGE, message));
    }
    if !command.dry_run {
        command.against = emulators::resolve(cluster, command.against, &command.labels).await?;
    }
    if let Some(selector) = &command.selector {
        return selected::run(cluster, &command, selector, format).await;
    }
    if command.dry_run {
        let recording = recordings::find(&cluster.store, &command.recording).await?;
        return recordings::print_dry_run(&[recording], "replayed", format);
    }
    let recording = find_or_import(cluster, &command.recording, command.emulator.is_trusted).await?;
    if let Some(argument) = &command.plugin {
        return plugin::run(cluster, &recording, &command, argument).await;
    }
    match recording.row.state.parse() {
        Ok(RecordingState::Cut) if recording.row.committed_events > 0 => {
            eprintln!("heddle: the recording is truncated, so a match says nothing about the end of its run");
        }
        Ok(RecordingState::Recording) if command.is_local() => {
            eprintln!("heddle: the recording is in progress, so only its committed part is replayed");
        }
        _ => {}
    }
    let against = command.against.as_deref();
    if !command.is_local() && command.spans.is_none() && other_release::is_tested(&recording, against) {
        let recordings = std::slice::from_ref(&recording);
        other_release::add_snapshots(cluster, recordings, against, &command.scheduling, &mut command.timeout)
            .await?;
        command.spans = Some(u32::MAX);
    }
    let started = Instant::now();
    let result = match command.is_local() {
        true => local::run(cluster, &recording, &command, format).await,
        false => replay_on_cluster(cluster, &recording, &command, format).await,
    };
    let seconds = started.elapsed().as_secs_f64();
    let source = match result.as_ref().ok().and_then(|judged| judged.report.divergence.as_ref()) {
        Some(divergence) if !command.bisect => {
            let pc = Some(divergence.pc).filter(|pc| *pc != 0);
            let icount = Some(noticed_at(&divergence.into()));
            locate::source(cluster, Point { id: recording.id(), pc, icount }, &[]).await
        }
        _ => Source::default(),
    };
    let divergence = result.as_ref().ok().and_then(|judged| judged.report.divergence.as_ref());
    let url = divergence.and_then(|found| links::moment(recording.id(), noticed_at(&found.into())));
    if let Some(path) = &command.junit {
        let mut case = test_case(&recording, &result, seconds);
        case.add_details(&links::after("\n", url.as_deref()));
        case.add_details(&source.text());
        write_output_file(path, junit::report(&command.recording, case.seconds, &[case]))?;
    }
    let judged = result.map_err(|error| report_error(error, &command.recording, started, format))?;
    print(&judged, &source, url.as_deref(), &command, format)?;
    Ok(if judged.report.verdict == JobOutcome::Match { OK } else { DIVERGED })
}

async fn replay_on_cluster(
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
    format: Format,
) -> Result<Judged> {
    let work = Work {
        waived: command.waive.iter().copied().collect(),
        min_compared: command.min_compared.unwrap_or_default(),
        ..user_work(JobSpec::Replay { spans: command.spans.unwrap_or(1) }, &command.scheduling)
    };
    let request = work.for_recording(recording, command.against.as_deref());
    let started = Instant::now();
    let job = cluster.run_job(request, command.timeout, format).await?;
    let report = ReplayReport::from_job(&job, started.elapsed().as_secs_f64())?;
    let faults =
        Vec::from_iter(job.tasks.iter().map(|task| &task.snapshot_fault).filter(|fault| !fault.is_empty()));
    if let Some(first) = faults.first() {
        eprintln!(
            "heddle: replayed again from power-on, because {} failed when started from a snapshot; \
             QEMU does not restore the full state of some devices. First failure: {first}",
            counted(faults.len(), "span"),
        );
    }
    let judgement =
        Judgement::from_job(&job).context("the coordinator reported a replay without a verdict")?;
    Ok(Judged { report, judgement })
}

/// Reports the verdict that the error of a single replay or hunt implies, if any. Returns the error to exit with.
fn report_error(error: anyhow::Error, name: &str, started: Instant, format: Format) -> anyhow::Error {
    let Some(judgement) = judgement_of(&error) else { return error };
    let view = ErrorView::new(&error, started.elapsed().as_secs_f64());
    // A closed standard output must not replace the exit code of the verdict.
    let _ = match format {
        Format::Json | Format::Yaml => {
            output::value(format, &WithJudgement { report: &view, judgement: Some(&judgement) })
        }
        Format::Name => output::line(JobOutcome::Error.into()),
        Format::Table | Format::Wide => Ok(()),
    };
    coded(exit_code(&error), format!("{name}: {judgement}"))
}

fn test_case(recording: &Recording, result: &Result<Judged>, seconds: f64) -> Case {
    let outcome = match result {
        Ok(Judged { report, judgement }) => {
            let divergence = report.divergence.as_ref();
            let next = divergence.map(|found| debug_command(recording.id(), noticed_at(&found.into())));
            judgement::replay_outcome(divergence, Some(judgement), &next.unwrap_or_default())
        }
        Err(error) => judgement::error_outcome(error, judgement_of(error).as_ref()),
    };
    let manifest = &recording.manifest;
    Case { class: junit::class(manifest.labels.get("suite")), name: manifest.name.clone(), seconds, outcome }
}

/// Prints the report of a replay.
fn print(
    Judged { report, judgement }: &Judged,
    source: &Source,
    url: Option<&str>,
    command: &Replay,
    format: Format,
) -> Result<()> {
    let name = &command.recording;
    let remark = match &judgement.reason {
        Some(reason) if !judgement.is_unusual() => format!("\n {}", plain(reason)),
        Some(_) => format!("\n {}", plain(&judgement.to_string())),
        None => String::new(),
    };
    match format {
        Format::Json | Format::Yaml => output::value(
            format,
            &WithJudgement {
                report: &ReportView { report, source, not_compared: judgement.not_compared(), url },
                judgement: Some(judgement),
            },
        ),
        // The verdict goes to standard error so that it does not mix with the guest's console output.
        _ if command.console => {
            let verdict = report.divergence.as_ref().map_or_else(|| "match".to_string(), ToString::to_string);
            output::eprint_line(format_args!("{name}: {verdict}{remark}"));
            Ok(())
        }
        Format::Name => {
            if !remark.is_empty() {
                output::eprint_line(format_args!("heddle: {name}: {}", remark.trim_start()));
            }
            output::line(report.verdict.into())
        }
        Format::Table | Format::Wide => output::line(
            text(name, report, judgement.conclusion) + &source.text() + &remark + &links::after("\n ", url),
        ),
    }
}

fn text(name: &str, report: &ReplayReport, conclusion: Conclusion) -> String {
    let mut text = format!(
        "{name}: {conclusion}  {} instructions, {} ({} checked for their thread, {} on the wrong thread), {:.2} s",
        grouped(report.instructions),
        counted(grouped(report.events), "event"),
        grouped(report.role_checked),
        grouped(report.role_mismatches),
        report.seconds,
    );
    if let Some(divergence) = &report.divergence {
        let pc = match divergence.pc {
            // QEMU has moved on by the time that Heddle notices any other kind.
            0 if divergence.kind != DivergenceKind::Stall => String::new(),
            pc => format!("\n   pc        {pc:#x}{}", on_hart(divergence.hart)),
        };
        text.push_str(&format!(
            "\n DIVERGED, {}, at {}\n   expected  {}\n   found     {}{pc}\n   last good {}",
            divergence.kind, divergence.position, divergence.expected, divergence.found, divergence.last_good
        ));
    }
    text
}
