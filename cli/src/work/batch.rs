//! Submits a batch, prints its results as they arrive, and summarizes them. A batch keeps running on the cluster if
//! this process exits.

mod coverage;
pub mod hidden;
pub mod judgement;
pub mod junit;
pub mod result;
mod run_totals;
pub mod runs;

use crate::args::Format;
use crate::catalog::recordings::{self, Recording};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, INCOMPATIBLE, INTERRUPTED, NOTHING, OK, TIMEOUT, UNEXPECTED, coded};
use crate::output::file::write_output_file;
use crate::output::progress::{self, Progress};
use crate::output::source::Source;
use crate::output::{self, counted, links};
use crate::process::signals::shutdown_signal;
use crate::work::{findings, locate};
use anyhow::Result;
use heddle_coordinator_client::{self as client, Entry, Follower, Request, Update, submit};
use heddle_proto::finding::{Finding, ReplayOptions};
use heddle_proto::report::Conclusion;
use heddle_proto::selector::Selector;
use heddle_proto::wire::{BatchState, JobKind, RecordingState};
use heddle_proto::{RecordingId, v1};
use junit::{Case, CaseOutcome};
use result::{Compared, Exemption, FinishedJob};
use run_totals::RunTotals;
use serde::Serialize;
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The last line of a batch's JSON output.
#[derive(Serialize)]
struct Summary<'a> {
    batch: &'a str,
    recordings: u32,
    matched: usize,
    diverged: usize,
    /// The number of recordings whose findings have all been accepted.
    known: usize,
    failed: usize,
    /// The number of unreplayable recordings. They also count as `failed`, or as `diverged` on their own emulator.
    unreplayable: usize,
    /// The number of replays, hunts and reruns without a verdict: those that count as `failed`, and those that timed out.
    inconclusive: usize,
    #[serde(flatten)]
    compared: Option<Compared>,
    findings: Vec<FindingView<'a>>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    seconds: f64,
    #[serde(flatten)]
    runs: Option<&'a RunTotals>,
}

/// A finding with the source code at its divergence.
#[derive(Serialize)]
struct FindingView<'a> {
    #[serde(flatten)]
    finding: Finding,
    #[serde(flatten)]
    source: &'a Source,
}

/// The options that control how a command waits for a batch and reports its results.
#[derive(Clone, Debug, Default)]
pub struct WaitOptions {
    /// The path of the JUnit XML report to write.
    pub junit: Option<PathBuf>,
    /// The value of `--max-hunts`. A hunt is a job that traces a divergence to its first differing
    /// instruction. With 0, the client does not wait for the hunts.
    pub hunts: usize,
    /// The maximum time to wait, in seconds.
    pub timeout: Option<u64>,
    /// Whether the batch is cancelled when the timeout expires.
    pub cancels_on_timeout: bool,
    /// Whether to omit the progress bar, because the caller shows its own.
    pub hides_progress: bool,
    /// Whether to verify the passing runs that `record --repeat` keeps, and not only the failed runs.
    pub verifies_passing_runs: bool,
}

/// Removes the recordings that have no events, such as stored guests and uploaded emulators. Fails if none remain.
pub fn with_events(mut selected: Vec<Recording>, selector: &Selector) -> Result<Vec<Recording>> {
    let is_empty = |recording: &Recording| recording.row.committed_events == 0;
    for recording in
        selected.iter().filter(|recording| is_empty(recording) && recording.row.state == RecordingState::Cut)
    {
        let name = output::plain(&recording.manifest.name);
        output::eprint_line(format_args!(
            "heddle: skipping {name} ({}), which was interrupted before its first event",
            recording.id().short()
        ));
    }
    selected.retain(|recording| !is_empty(recording));
    match selected.is_empty() {
        true => Err(coded(
            NOTHING,
            format!("none of the recordings that match the selector {selector} has any events"),
        )),
        false => Ok(selected),
    }
}

/// Runs a batch of hunts or index jobs on the recordings that match a selector, or lists them in a dry run.
pub async fn run_selected(
    cluster: &Cluster,
    plan: v1::BatchPlan,
    selector: &Selector,
    is_dry_run: bool,
    against: Option<&str>,
    timeout: Option<u64>,
    format: Format,
) -> Result<u8> {
    let selected = with_events(recordings::selected(cluster, selector).await?, selector)?;
    if is_dry_run {
        let action = if plan.kind == JobKind::Index { "indexed" } else { "hunted" };
        return recordings::print_dry_run(&selected, action, format);
    }
    let entries = selected.iter().map(|recording| Entry::new(recording, against)).collect();
    run(
        cluster,
        plan,
        entries,
        selected,
        &WaitOptions { timeout, cancels_on_timeout: true, ..WaitOptions::default() },
        format,
    )
    .await
}

/// Submits a batch, reports its results, and returns the exit code. `recordings` holds the recordings that the caller
/// has already fetched, in the order of the JUnit report.
pub async fn run(
    cluster: &Cluster,
    plan: v1::BatchPlan,
    entries: Vec<Entry>,
    recordings: Vec<Recording>,
    options: &WaitOptions,
    format: Format,
) -> Result<u8> {
    let id = plan.id.clone();
    submit(&cluster.coordinator, Request::Batch(plan, entries)).await?;
    follow(cluster, &id, recordings, options, format).await
}

/// Reports the results of a batch until it ends, the timeout expires, or the user presses Ctrl-C. Returns exit code 3
/// if a guest failed or a divergence has not been accepted.
pub async fn follow(
    cluster: &Cluster,
    id: &str,
    recordings: Vec<Recording>,
    options: &WaitOptions,
    format: Format,
) -> Result<u8> {
    tokio::select! {
        code = report_results(cluster, id, recordings, options, format) => code,
        () = shutdown_signal() => {
            let state = cluster.describe_unfinished_work();
            eprintln!("heddle: {id} {state}; follow it with `heddle wait {id}`, or stop it with `heddle cancel {id}`");
            Ok(INTERRUPTED)
        }
    }
}

async fn report_results(
    cluster: &Cluster,
    id: &str,
    recordings: Vec<Recording>,
    options: &WaitOptions,
    format: Format,
) -> Result<u8> {
    let deadline = deadline_after(options.timeout);
    let started = Instant::now();
    let order: Vec<RecordingId> = recordings.iter().map(Recording::id).collect();
    let mut recordings: HashMap<RecordingId, Recording> =
        recordings.into_iter().map(|recording| (recording.id(), recording)).collect();
    let mut follower = Follower::batch(&cluster.coordinator, id);
    let mut progress = None;
    let mut results = Vec::<FinishedJob>::new();
    let mut batch = v1::BatchRow::default();
    let mut has_cancelled_job = false;
    let mut first_seen = None;
    let mut failures = hidden::SeenFailures::default();
    let has_timed_out = loop {
        let Ok(next) = tokio::time::timeout_at(deadline, follower.next()).await else { break true };
        let Some(Update { ended: jobs, batch: row, .. }) = next? else { break false };
        for job in jobs {
            failures.add(&job);
            let recording = RecordingId::from_slice(&job.recording)?;
            if !recordings.contains_key(&recording)
                && let Ok(row) = cluster.store.get(recording).await
                && let Ok(found) = Recording::from_row(row)
            {
                recordings.insert(recording, found);
            }
            let ended = FinishedJob::new(&job, recordings.get(&recording));
            // A job that was cancelled, for example by `--fail-fast`, counts as neither a success nor a failure.
            if ended.is_cancelled() {
                has_cancelled_job = true;
            } else {
                ended.print(format)?;
                results.push(ended);
            }
        }
        // Results that are read from the store arrive without the batch's counts.
        let has_counts = row.is_some();
        batch = row.unwrap_or(batch);
        if options.hunts == 0 && is_hunting(&batch) && hunt_limit(&batch) > 0 {
            break false;
        }
        if options.hides_progress || !has_counts {
            continue;
        }
        let progress =
            progress.get_or_insert_with(|| Progress::new(progress_title(&batch), u64::from(batch.jobs)));
        let text = if is_hunting(&batch) {
            "hunting the divergences".into()
        } else {
            let (since, done_before) =
                *first_seen.get_or_insert_with(|| (Instant::now(), work_done(&batch).0));
            progress_text(&batch, done_before, since.elapsed())
        };
        progress.update(ended_jobs(&batch).into(), &text);
    };
    drop(progress);
    // After the last replay, a timeout only cuts the hunts short. The exit code then comes from the preliminary findings,
    // which count the instructions that those hunts would have compared as uncompared.
    let has_timed_out = has_timed_out && !is_hunting(&batch);
    if has_timed_out {
        let consequence = match options.cancels_on_timeout {
            true => "cancelling the batch".into(),
            false => format!("the batch {}", cluster.describe_unfinished_work()),
        };
        eprintln!(
            "heddle: timed out waiting for {id} after {} of {}; {consequence}",
            results.len(),
            counted(batch.jobs, "job")
        );
        if options.cancels_on_timeout {
            let request = v1::CancelRequest { batch: id.into(), ..Default::default() };
            cluster.cancel(&request).await?;
        }
    }
    let findings = match results.iter().any(FinishedJob::is_diverged_replay) {
        true => read_findings(cluster, &batch, id, if has_timed_out { 0 } else { options.hunts }).await?,
        false => vec![],
    };
    let sources = locate::sources_of_findings(cluster, &findings, deadline).await;
    results.iter_mut().for_each(|job| job.apply_findings(&findings, &sources));
    // Jobs without a result do not matter if `--fail-fast` or `--until-fail` has stopped the batch at a failure.
    let has_stopped_at_failure =
        batch.plan.as_ref().is_some_and(|plan| plan.failures > 0) && combined_exit_code(&results) != OK;
    let lacks_results =
        has_cancelled_job || (batch.state == BatchState::Cancelled && results.len() < batch.jobs as usize);
    let is_cancelled = lacks_results && !has_stopped_at_failure;
    let hidden = failures.hidden_in(&batch);
    if let Some(path) = &options.junit {
        let selected_by = batch.plan.as_ref().map(|plan| plan.selected_by.clone()).unwrap_or_default();
        let mut test_cases = test_cases(&order, &recordings, &results);
        if has_timed_out {
            mark_unfinished(&mut test_cases, id, &format!("timed out waiting for {id}"));
        } else if is_cancelled {
            mark_unfinished(&mut test_cases, id, &format!("{id} was cancelled"));
        } else if let Some(hidden) = &hidden {
            mark_unfinished(&mut test_cases, id, &hidden.text);
        }
        write_output_file(path, junit::report(&selected_by, started.elapsed().as_secs_f64(), &test_cases))?;
    }
    let gives_verdicts =
        batch.plan.as_ref().is_some_and(|plan| plan.kind == JobKind::Replay || plan.kind == JobKind::Hunt);
    let timed_out =
        if has_timed_out && gives_verdicts { (batch.jobs as usize).saturating_sub(results.len()) } else { 0 };
    let seconds = started.elapsed().as_secs_f64();
    let runs = RunTotals::new(cluster, &batch, &results, options.verifies_passing_runs, format).await;
    let totals = Totals {
        results: &results,
        timed_out,
        findings: &findings,
        sources: &sources,
        runs: runs.as_ref(),
        seconds,
    };
    if matches!(format, Format::Table | Format::Wide) {
        result::caveat_lines(&results).try_for_each(output::line)?;
        results.iter().filter_map(FinishedJob::coverage_line).try_for_each(output::line)?;
    }
    print_summary(id, &batch, totals, format)?;
    if let (Some(url), Format::Table | Format::Wide) = (links::batch(id), format) {
        output::line(url)?;
    }
    let code = match (combined_exit_code(&results), runs) {
        (OK, Some(runs)) => runs.exit_code(),
        (code, _) => code,
    };
    if is_cancelled {
        let is_accepted = |job: &FinishedJob| job.exemption == Some(Exemption::Accepted);
        let has_stopped =
            batch.plan.as_ref().is_some_and(|plan| plan.failures > 0) && results.iter().any(is_accepted);
        let cause = if has_stopped { ", because --fail-fast also stops at an accepted finding" } else { "" };
        output::eprint_line(format_args!(
            "heddle: {id} was cancelled after {} of {}{cause}",
            results.len(),
            counted(batch.jobs, "job")
        ));
    }
    if let Some(hidden) = hidden {
        eprintln!("heddle: {}", hidden.text);
        return Ok(if code == DIVERGED { code } else { hidden.code });
    }
    Ok(match code {
        OK | INCOMPATIBLE if has_timed_out => TIMEOUT,
        OK if is_cancelled => UNEXPECTED,
        code => code,
    })
}

/// Returns whether the batch is in its last phase, in which all replays have ended and hunts locate the
/// divergences.
fn is_hunting(batch: &v1::BatchRow) -> bool {
    let Some(plan) = batch.plan.as_ref().filter(|plan| plan.kind == JobKind::Replay) else { return false };
    let unsuccessful = batch.diverged + batch.failed;
    let has_stopped = plan.failures > 0 && unsuccessful >= plan.failures;
    batch.state == BatchState::Running
        && batch.diverged > 0
        && (has_stopped || batch.matched + unsuccessful == batch.jobs)
}

/// Returns the maximum number of divergences that the coordinator locates with a hunt in this batch.
fn hunt_limit(batch: &v1::BatchRow) -> usize {
    batch.plan.as_ref().map(ReplayOptions::from_plan).unwrap_or_default().hunts
}

/// Returns the findings of a batch. Warns if they are incomplete, or if `hunts` (the value of `--max-hunts`)
/// differs from the limit that the batch was submitted with.
async fn read_findings(
    cluster: &Cluster,
    batch: &v1::BatchRow,
    id: &str,
    hunts: usize,
) -> Result<Vec<Finding>> {
    let findings = client::findings::fetch(&cluster.coordinator, id).await?;
    if findings.ignores_accepted {
        output::eprint_line("heddle: accepted findings are not applied, because your access is label-scoped");
    }
    if !findings.is_final {
        output::eprint_line(format_args!(
            "heddle: these findings are preliminary; `heddle wait {id}` shows the final ones"
        ));
    }
    let limit = hunt_limit(batch);
    if ![0, limit, ReplayOptions::default().hunts].contains(&hunts) {
        output::eprint_line(format_args!(
            "heddle: ignoring --max-hunts {hunts}: {id} was submitted with --max-hunts {limit}"
        ));
    }
    Ok(findings.list)
}

/// Returns the time at which a timeout expires. Without a timeout, the deadline is more than a century away.
fn deadline_after(seconds: Option<u64>) -> tokio::time::Instant {
    tokio::time::Instant::now() + Duration::from_secs(seconds.unwrap_or(u64::from(u32::MAX)))
}

/// Returns the title of the batch's progress bar.
fn progress_title(batch: &v1::BatchRow) -> &'static str {
    match batch.plan.as_ref().and_then(|plan| plan.kind.parse().ok()) {
        Some(JobKind::Hunt) => "hunting",
        Some(JobKind::Index) => "indexing",
        Some(JobKind::Record) => "recording",
        Some(JobKind::Archive) => "archiving",
        _ => "replaying",
    }
}

fn ended_jobs(batch: &v1::BatchRow) -> u32 {
    batch.matched + batch.diverged + batch.failed
}

/// Returns the finished and the total work of a batch, in instructions if they are known. Counting jobs would
/// overestimate the remaining time, because the longest jobs start first.
fn work_done(batch: &v1::BatchRow) -> (u64, u64) {
    match batch.instructions {
        0 => (ended_jobs(batch).into(), batch.jobs.into()),
        total => (batch.replayed_instructions, total),
    }
}

/// Formats the number of finished jobs and an estimate of the remaining time. `done_before` is the work that was already
/// finished when this command started to watch the batch, `elapsed` ago.
fn progress_text(batch: &v1::BatchRow, done_before: u64, elapsed: Duration) -> String {
    let (done, total) = work_done(batch);
    let left = progress::time_left(elapsed, done.saturating_sub(done_before), total.saturating_sub(done));
    let bad = batch.diverged + batch.failed;
    let failures = if bad > 0 { format!(", {bad} unsuccessful") } else { String::new() };
    format!("{} of {}{failures}{left}", ended_jobs(batch), batch.jobs)
}

/// Returns the most serious exit code of a batch's jobs, so that the order in which they ended does not matter.
fn combined_exit_code(results: &[FinishedJob]) -> u8 {
    let seriousness = |code: &u8| match *code {
        OK => (0, 0),
        INCOMPATIBLE => (1, 0),
        TIMEOUT => (2, 0),
        DIVERGED => (4, 0),
        error => (3, error),
    };
    results.iter().map(FinishedJob::exit_code).max_by_key(seriousness).unwrap_or(OK)
}

/// Turns the test cases that have no result into errors, so that the report of an unfinished batch does not pass.
/// Adds a case for the batch itself if the report lists only finished jobs.
fn mark_unfinished(cases: &mut Vec<Case>, batch: &str, reason: &str) {
    let is_unfinished = |case: &Case| matches!(case.outcome, CaseOutcome::Skipped(None));
    if !cases.iter().any(is_unfinished) {
        cases.push(Case {
            class: "batches".into(),
            name: batch.into(),
            seconds: 0.0,
            outcome: CaseOutcome::Skipped(None),
        });
    }
    for case in cases.iter_mut().filter(|case| is_unfinished(case)) {
        case.outcome = CaseOutcome::Error(format!("{}: {reason}", Conclusion::Inconclusive));
    }
}

/// Everything that the summary of a batch reports.
struct Totals<'a> {
    results: &'a [FinishedJob],
    /// The number of replays that had not ended at the timeout.
    timed_out: usize,
    findings: &'a [Finding],
    /// The source of each finding.
    sources: &'a [Source],
    runs: Option<&'a RunTotals>,
    seconds: f64,
}

/// Prints the findings and the totals of a batch.
fn print_summary(id: &str, batch: &v1::BatchRow, totals: Totals, format: Format) -> Result<()> {
    let Totals { results, timed_out, findings, sources, runs, seconds } = totals;
    let known = results.iter().filter(|job| job.exemption == Some(Exemption::Accepted)).count();
    let good = results.iter().filter(|job| job.exit_code() == OK).count() - known;
    let bad = results.iter().filter(|job| job.exit_code() == DIVERGED).count();
    let failed = results.len() - good - bad - known;
    let count = |conclusion| results.iter().filter(|job| job.has_conclusion(conclusion)).count();
    let unreplayable = count(Conclusion::Unreplayable);
    let inconclusive = count(Conclusion::Inconclusive)
        + results.iter().filter(|job| job.is_incomplete()).count()
        + timed_out;
    let compared = Compared::sum(results);
    match format {
        Format::Json | Format::Yaml => {
            let findings = findings
                .iter()
                .zip(sources)
                .map(|(finding, source)| FindingView { finding: finding.to_view(), source })
                .collect();
            let summary = Summary {
                batch: id,
                recordings: batch.jobs,
                matched: good,
                diverged: bad,
                known,
                failed,
                unreplayable,
                inconclusive,
                compared,
                findings,
                url: links::batch(id),
                seconds,
                runs,
            };
            // Converting to a `Value` sorts the keys.
            output::line(serde_json::to_value(summary)?.to_string())
        }
        Format::Name => Ok(()),
        Format::Table | Format::Wide => {
            let findings = findings::grouped_text(findings, sources.iter().map(|source| source.text()));
            if let Some(runs) = runs {
                let rate = bad as f64 / results.len().max(1) as f64 * 100.0;
                let not_run = failed - inconclusive;
                let inconclusive =
                    if inconclusive > 0 { format!("{inconclusive} inconclusive, ") } else { String::new() };
                return output::line(format!(
                    "{id}: {bad} of {} failed ({rate:.2} %), {inconclusive}{not_run} could not be run, {seconds:.1} s{}",
                    counted(results.len(), "run"),
                    runs.text()
                ));
            }
            if batch.plan.as_ref().is_some_and(|plan| plan.kind == JobKind::Archive) {
                let noun = if client::policies::policy_of_batch(id).is_some() { "job" } else { "recording" };
                return output::line(format!(
                    "{id}: {good} of {} done, {failed} failed, {seconds:.1} s",
                    counted(batch.jobs, noun)
                ));
            }
            let known = if known > 0 { format!("{known} with accepted findings, ") } else { String::new() };
            let verdicts = match unreplayable + inconclusive {
                0 => String::new(),
                _ => format!("; {unreplayable} unreplayable, {inconclusive} inconclusive"),
            };
            let share = compared.map(|compared| format!("; {compared}")).unwrap_or_default();
            output::line(format!(
                "{findings}{id}: {}, {good} matched, {bad} diverged, {known}{failed} could not be verified, {seconds:.1} s{verdicts}{share}",
                counted(batch.jobs, "recording")
            ))
        }
    }
}

/// Returns the JUnit test cases. The class name of a case is the value of its recording's `suite` label. If
/// several recordings have the same name, their ids are appended to the case names.
fn test_cases(
    order: &[RecordingId],
    recordings: &HashMap<RecordingId, Recording>,
    results: &[FinishedJob],
) -> Vec<Case> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    let ended: HashMap<RecordingId, &FinishedJob> = results.iter().map(|job| (job.id, job)).collect();
    // Usually there is one test case per recording. Use one per finished job instead if several jobs ran on
    // one recording, or if the caller did not pass the recordings.
    let is_per_job = ended.len() < results.len() || order.is_empty();
    let names = match is_per_job {
        true => Vec::from_iter(results.iter().map(|job| &job.name)),
        false => Vec::from_iter(order.iter().filter_map(|id| Some(&recordings.get(id)?.manifest.name))),
    };
    names.into_iter().for_each(|name| *counts.entry(name).or_default() += 1);
    let name_of = |id: RecordingId, name: &str, suite: Option<&String>| {
        let class = junit::class(suite);
        let is_shared = counts.get(name).is_some_and(|count| *count > 1);
        (class, if is_shared { format!("{name} {}", id.short()) } else { name.to_string() })
    };
    if is_per_job {
        return results
            .iter()
            .map(|job| {
                let (class, name) = name_of(job.id, &job.name, job.suite.as_ref());
                job.test_case(class, name)
            })
            .collect();
    }
    let test_cases = order.iter().filter_map(|id| recordings.get(id)).map(|recording| {
        let id = recording.id();
        let manifest = &recording.manifest;
        let (class, name) = name_of(id, &manifest.name, manifest.labels.get("suite"));
        match ended.get(&id) {
            Some(job) => job.test_case(class, name),
            None => Case { class, name, seconds: 0.0, outcome: CaseOutcome::Skipped(None) },
        }
    });
    test_cases.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_needs_a_fair_share_of_the_work() {
        let text = |replayed_instructions, done_before| {
            let batch = v1::BatchRow {
                jobs: 4,
                matched: 3,
                instructions: 1_000_000,
                replayed_instructions,
                ..Default::default()
            };
            progress_text(&batch, done_before, Duration::from_secs(10))
        };
        assert_eq!(text(30, 0), "3 of 4");
        assert_eq!(text(250_000, 0), "3 of 4, about 30 s left");
        assert_eq!(text(750_000, 700_000), "3 of 4, about 50 s left");
    }
}
