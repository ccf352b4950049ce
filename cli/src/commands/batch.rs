//! Many recordings at once: as one batch, which goes on without whoever asked for it.

pub mod result;

use super::findings;
use super::recordings::{self, Recording};
use crate::args::{Format, Replay, Retry, WaitFor};
use crate::cluster::{Cluster, user_work};
use crate::exit::{
    DIVERGED, INTERRUPTED, NOTHING, OK, TIMEOUT, UNEXPECTED, USAGE, coded, coordinator_error, is_denied,
};
use crate::junit::{self, Case, Outcome};
use crate::output;
use crate::process::write_output_file;
use crate::progress::Progress;
use crate::serve::shutdown_signal;
use anyhow::Result;
use heddle_coordinator_client::{
    self as client, Entry, Follower, JobSpec, Request, Update, Work, batches, submit,
};
use heddle_proto::finding::{Finding, ReplayOptions};
use heddle_proto::selector::Selector;
use heddle_proto::wire::{BatchState, JobKind, RecordingState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use result::{Done, Excuse, What};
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
    findings: Vec<Finding>,
    seconds: f64,
}

/// What a user wants to know of a batch.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Write JUnit's XML.
    pub junit: Option<PathBuf>,
    /// For a new batch, the maximum number of divergences that the coordinator hunts. For an existing batch, 0 means
    /// that the client does not wait for the hunts.
    pub hunts: usize,
    /// Give up after so many seconds.
    pub timeout: Option<u64>,
    /// Who gives up ends the batch, too.
    pub is_ours: bool,
    /// The caller shows how far it is.
    pub hides_progress: bool,
}

/// `heddle replay -l`: exit 3 if one diverged.
pub async fn replay(cluster: &Cluster, command: &Replay, selector: &Selector, format: Format) -> Result<u8> {
    let selected = with_events(recordings::selected(cluster, selector).await?, selector)?;
    if command.dry_run {
        return recordings::print_dry_run(&selected, "replayed", format);
    }
    let against = command.against.as_deref();
    // Where findings are known already, there may be others behind them: each span is judged from its own snapshot.
    let is_known = against.is_some()
        && match findings::accepted(&cluster.coordinator).await {
            // Accepted findings do not apply to a label-scoped user, who is told so if anything diverges.
            Err(error) if is_denied(&error) => false,
            accepted => !accepted?.is_empty(),
        };
    let spans = if is_known { u32::MAX } else { command.spans.unwrap_or(0) };
    let work = Work {
        max_failures: command.fail_fast.into(),
        ..user_work(JobSpec::Replay { spans }, &command.scheduling)
    };
    let plan = work.batch_plan(selector.to_string());
    let wanted = Wanted {
        junit: command.junit.clone(),
        hunts: command.hunts,
        timeout: command.timeout,
        is_ours: true,
        hides_progress: false,
    };
    let entries = selected.iter().map(|recording| Entry::new(recording, against)).collect();
    run(cluster, plan, entries, selected, &wanted, format).await
}

/// Those that somebody has run: others are guests alone, or emulators.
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
        true => Err(coded(NOTHING, format!("no recording that is selected by {selector} has events"))),
        false => Ok(selected),
    }
}

/// A hunt, or an index, of all that are selected.
pub async fn of_selected(
    cluster: &Cluster,
    plan: v1::BatchPlan,
    (selector, is_dry): (&Selector, bool),
    against: Option<&str>,
    timeout: Option<u64>,
    format: Format,
) -> Result<u8> {
    let selected = with_events(recordings::selected(cluster, selector).await?, selector)?;
    if is_dry {
        let done = if plan.kind == JobKind::Index { "indexed" } else { "hunted" };
        return recordings::print_dry_run(&selected, done, format);
    }
    let entries = selected.iter().map(|recording| Entry::new(recording, against)).collect();
    run(cluster, plan, entries, selected, &Wanted { timeout, is_ours: true, ..Wanted::default() }, format)
        .await
}

/// Asks for a batch, and sees it to its end.
pub async fn run(
    cluster: &Cluster,
    mut plan: v1::BatchPlan,
    entries: Vec<Entry>,
    known: Vec<Recording>,
    wanted: &Wanted,
    format: Format,
) -> Result<u8> {
    let id = plan.id.clone();
    if plan.kind == JobKind::Replay {
        ReplayOptions { hunts: wanted.hunts }.write_to(&mut plan);
    }
    submit(&cluster.coordinator, Request::Batch(plan, entries)).await?;
    attend(cluster, &id, known, wanted, format).await
}

/// `heddle wait`: the results of a batch, from its beginning to its end.
pub async fn wait(cluster: &Cluster, command: WaitFor, format: Format) -> Result<u8> {
    batches::find(&cluster.coordinator, &command.batch).await?;
    let WaitFor { junit, hunts, timeout, .. } = command.clone();
    let wanted = Wanted { junit, hunts, timeout, ..Wanted::default() };
    attend(cluster, &command.batch, vec![], &wanted, format).await
}

/// `heddle retry`: the same again, or what of it did not go well, or was not begun.
pub async fn retry(cluster: &Cluster, command: Retry, format: Format) -> Result<u8> {
    let name = &command.batch;
    let row = batches::find(&cluster.coordinator, name).await?;
    if !batches::is_over(&row) {
        return Err(coded(
            USAGE,
            format!("{name} has not ended: heddle wait {name}, or heddle cancel {name}"),
        ));
    }
    let jobs = batches::submitted_jobs(&cluster.coordinator, name).await?;
    let (mut entries, mut known, mut gone) = (vec![], vec![], 0);
    for job in jobs.iter().filter(|job| !(command.failed && job.has_succeeded)) {
        match cluster.store.get(job.recording).await {
            Ok(row) => {
                let recording = Recording::from_row(row)?;
                entries.push(match job.against == heddle_proto::archive::ARCHIVER {
                    true => Entry::for_archive(&recording),
                    false => Entry::new(&recording, Some(&job.against)),
                });
                known.push(recording);
            }
            Err(StoreError::NotFound(_)) => gone += 1,
            Err(error) => return Err(error.into()),
        }
    }
    if gone > 0 {
        eprintln!("heddle: {gone} recordings of {name} are deleted, and left out");
    }
    if entries.is_empty() {
        return Err(coded(NOTHING, format!("{name} has nothing to do again")));
    }
    let old = row.plan.unwrap_or_default();
    let ReplayOptions { hunts } = ReplayOptions::from_plan(&old);
    // The new batch performs the same operation as the old one. Only its id and its scheduling options are new.
    let scheduling =
        user_work(JobSpec::Replay { spans: 0 }, &command.scheduling).batch_plan(format!("batch={name}"));
    let plan = v1::BatchPlan {
        kind: old.kind.parse::<JobKind>()?.into(),
        snapshots: old.snapshots,
        spans: old.spans,
        guest: old.guest,
        ..scheduling
    };
    let wanted = Wanted { hunts, is_ours: true, ..Wanted::default() };
    run(cluster, plan, entries, known, &wanted, format).await
}

/// Says what comes of a batch, until somebody does not want to wait any more; exit 3 if something went wrong that
/// nobody has accepted.
async fn attend(
    cluster: &Cluster,
    id: &str,
    known: Vec<Recording>,
    wanted: &Wanted,
    format: Format,
) -> Result<u8> {
    tokio::select! {
        code = see_to_its_end(cluster, id, known, wanted, format) => code,
        () = shutdown_signal() => {
            eprintln!("heddle: {id} goes on: heddle wait {id}, or heddle cancel {id}");
            Ok(INTERRUPTED)
        }
    }
}

async fn see_to_its_end(
    cluster: &Cluster,
    id: &str,
    known: Vec<Recording>,
    wanted: &Wanted,
    format: Format,
) -> Result<u8> {
    let until = in_seconds(wanted.timeout);
    let began = Instant::now();
    let order: Vec<RecordingId> = known.iter().map(Recording::id).collect();
    let mut known: HashMap<RecordingId, Recording> =
        known.into_iter().map(|recording| (recording.id(), recording)).collect();
    let mut following = Follower::batch(&cluster.coordinator, id);
    let (mut progress, mut done, mut batch) = (None, Vec::<Done>::new(), v1::BatchRow::default());
    let is_late = loop {
        let Ok(next) = tokio::time::timeout_at(until, following.next()).await else { break true };
        let Some(Update { ended: jobs, batch: row, .. }) = next? else { break false };
        for job in jobs {
            let recording = RecordingId::from_slice(&job.recording)?;
            if !known.contains_key(&recording)
                && let Ok(row) = cluster.store.get(recording).await
                && let Ok(found) = Recording::from_row(row)
            {
                known.insert(recording, found);
            }
            let ended = Done::new(&job, known.get(&recording));
            // What was left out, once something had failed, went neither well nor wrong.
            if !ended.is_cancelled() {
                ended.say(format)?;
                done.push(ended);
            }
        }
        batch = row.unwrap_or(batch);
        if wanted.hunts == 0 && is_hunting(&batch) && hunt_limit(&batch) > 0 {
            break false;
        }
        if wanted.hides_progress {
            continue;
        }
        let progress = progress.get_or_insert_with(|| Progress::new(verb(&batch), u64::from(batch.jobs)));
        let text = if is_hunting(&batch) {
            "hunting the divergences".into()
        } else {
            how_far(&batch, began.elapsed())
        };
        progress.update(done.len() as u64, &text);
    };
    drop(progress);
    // Once every replay has a verdict, a timeout only means that the findings have less detail.
    let is_late = is_late && !is_hunting(&batch);
    if is_late {
        let goes_on = if wanted.is_ours { "it is ended" } else { "it goes on" };
        eprintln!("heddle: {id} has not ended in time: {} of {} are done; {goes_on}", done.len(), batch.jobs);
        if wanted.is_ours {
            let request = v1::CancelRequest { batch: id.into(), ..Default::default() };
            cluster.coordinator.clone().cancel(request).await.map_err(coordinator_error)?;
        }
    }
    let findings = match done.iter().any(Done::is_diverged_replay) {
        true => {
            read_findings(cluster, &batch, id, &done, if is_late { 0 } else { wanted.hunts }, until).await?
        }
        false => vec![],
    };
    done.iter_mut().for_each(|done| done.take_findings(&findings));
    if let Some(path) = &wanted.junit {
        let selected_by = batch.plan.as_ref().map(|plan| plan.selected_by.clone()).unwrap_or_default();
        let cases = cases(&order, &known, &done);
        write_output_file(path, junit::report(&selected_by, began.elapsed().as_secs_f64(), &cases))?;
    }
    conclude(id, &batch, &done, &findings, began.elapsed().as_secs_f64(), format)?;
    let code = code(&done);
    let is_cancelled =
        batch.state == BatchState::Cancelled && batch.plan.is_some_and(|plan| plan.failures == 0);
    Ok(match code {
        OK if is_late => TIMEOUT,
        OK if is_cancelled => UNEXPECTED,
        code => code,
    })
}

/// Returns whether the batch is in its last phase: all replays have ended, and the coordinator hunts the divergences.
fn is_hunting(batch: &v1::BatchRow) -> bool {
    let Some(plan) = batch.plan.as_ref().filter(|plan| plan.kind == JobKind::Replay) else { return false };
    let unsuccessful = batch.diverged + batch.failed;
    let has_stopped = plan.failures > 0 && unsuccessful >= plan.failures;
    batch.state == BatchState::Running
        && batch.diverged > 0
        && (has_stopped || batch.matched + unsuccessful == batch.jobs)
}

/// Returns the maximum number of divergences that the coordinator hunts for this batch.
fn hunt_limit(batch: &v1::BatchRow) -> usize {
    batch.plan.as_ref().map(ReplayOptions::from_plan).unwrap_or_default().hunts
}

/// Returns the findings of a batch, and warns if they are incomplete or if `hunts` had no effect.
async fn read_findings(
    cluster: &Cluster,
    batch: &v1::BatchRow,
    id: &str,
    done: &[Done],
    hunts: usize,
    deadline: tokio::time::Instant,
) -> Result<Vec<Finding>> {
    let Some(findings) = client::findings::fetch(&cluster.coordinator, id).await? else {
        return findings::legacy::findings(&cluster.coordinator, id, done, hunts, deadline).await;
    };
    if findings.ignores_accepted {
        output::eprint_line(
            "heddle: accepted findings are not applied, because your access is limited to some labels",
        );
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

/// Without a number, in a lifetime.
fn in_seconds(seconds: Option<u64>) -> tokio::time::Instant {
    tokio::time::Instant::now() + Duration::from_secs(seconds.unwrap_or(u64::from(u32::MAX)))
}

fn verb(batch: &v1::BatchRow) -> &'static str {
    match batch.plan.as_ref().and_then(|plan| plan.kind.parse().ok()) {
        Some(JobKind::Hunt) => "hunting",
        Some(JobKind::Index) => "indexing",
        Some(JobKind::Record) => "recording",
        Some(JobKind::Archive) => "archiving",
        _ => "replaying",
    }
}

fn how_far(batch: &v1::BatchRow, elapsed: Duration) -> String {
    let ended = batch.matched + batch.diverged + batch.failed;
    // By instructions, where they are known: the longest are begun first.
    let share = match batch.instructions {
        0 => f64::from(ended) / f64::from(batch.jobs.max(1)),
        all => batch.replayed_instructions as f64 / all as f64,
    };
    let bad = batch.diverged + batch.failed;
    let wrong = if bad > 0 { format!(", {bad} went wrong") } else { String::new() };
    if share == 0.0 {
        return format!("{ended} of {}{wrong}", batch.jobs);
    }
    let left = elapsed.as_secs_f64() * (1.0 - share) / share;
    format!("{ended} of {}{wrong}, some {left:.0} s left", batch.jobs)
}

/// A divergence counts more than what could not be judged.
fn code(done: &[Done]) -> u8 {
    done.iter().map(Done::code).fold(OK, |all, code| match (all, code) {
        (all, OK) => all,
        (_, DIVERGED) | (DIVERGED, _) => DIVERGED,
        (OK, code) => code,
        (all, _) => all,
    })
}

fn conclude(
    id: &str,
    batch: &v1::BatchRow,
    done: &[Done],
    findings: &[Finding],
    seconds: f64,
    format: Format,
) -> Result<()> {
    let known = done.iter().filter(|done| done.excuse == Some(Excuse::Known)).count();
    let good = done.iter().filter(|done| done.code() == OK).count() - known;
    let bad = done.iter().filter(|done| done.code() == DIVERGED).count();
    let failed = done.len() - good - bad - known;
    match format {
        Format::Json | Format::Yaml => {
            let findings = findings.iter().map(Finding::to_view).collect();
            let summary = Summary {
                batch: id,
                recordings: batch.jobs,
                matched: good,
                diverged: bad,
                known,
                failed,
                findings,
                seconds,
            };
            // Converting to a `Value` sorts the keys.
            output::line(serde_json::to_value(summary)?.to_string())
        }
        Format::Name => Ok(()),
        Format::Table | Format::Wide => {
            let findings: String = findings.iter().map(|finding| findings::text(finding) + "\n").collect();
            if done.iter().any(|done| matches!(done.what, Ok(What::Ran(_)))) {
                let rate = bad as f64 / done.len() as f64 * 100.0;
                let next = compare(done).map_or_else(String::new, |next| format!("\nnext: {next}"));
                return output::line(format!(
                    "{id}: {bad} of {} runs failed ({rate:.2} %), {failed} could not be done, {seconds:.1} s{next}",
                    done.len()
                ));
            }
            if batch.plan.as_ref().is_some_and(|plan| plan.kind == JobKind::Archive) {
                return output::line(format!(
                    "{id}: {good} of {} recordings done, {failed} could not be, {seconds:.1} s",
                    batch.jobs
                ));
            }
            let known = if known > 0 { format!("{known} diverged as is known, ") } else { String::new() };
            output::line(format!(
                "{findings}{id}: {} recordings, {good} match, {bad} diverged, {known}{failed} could not be judged, \
                 {seconds:.1} s",
                batch.jobs
            ))
        }
    }
}

/// What tells a run that failed from two that did not, if there are such of one guest.
fn compare(done: &[Done]) -> Option<String> {
    if done.iter().any(|other| other.id != done[0].id) {
        return None;
    }
    let kept = |has_failed: bool| {
        done.iter().filter_map(move |done| match &done.what {
            Ok(What::Ran(run)) if run.is_kept && run.failure.is_some() == has_failed => {
                Some(run.recording.short())
            }
            _ => None,
        })
    };
    let mut good = kept(false);
    Some(format!("heddle diff {} {} {}", good.next()?, good.next()?, kept(true).next()?))
}

/// The test cases: a class by the label `suite`, and where several recordings have one name, their ids.
fn cases(order: &[RecordingId], known: &HashMap<RecordingId, Recording>, done: &[Done]) -> Vec<Case> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for recording in order.iter().filter_map(|id| known.get(id)) {
        *counts.entry(&recording.manifest.name).or_default() += 1;
    }
    let name_of = |id: RecordingId, name: &str, suite: Option<&String>| {
        let class = suite.cloned().unwrap_or_else(|| "recordings".into());
        let is_shared = counts.get(name).is_some_and(|count| *count > 1);
        (class, if is_shared { format!("{name} {}", id.short()) } else { name.to_string() })
    };
    let ended: HashMap<RecordingId, &Done> = done.iter().map(|done| (done.id, done)).collect();
    // Runs of one guest, and whoever did not select the recordings, have only those that ended.
    if ended.len() < done.len() || order.is_empty() {
        return done
            .iter()
            .map(|done| done.case(name_of(done.id, &done.name, done.suite.as_ref())))
            .collect();
    }
    let cases = order.iter().filter_map(|id| known.get(id)).map(|recording| {
        let (id, manifest) = (recording.id(), &recording.manifest);
        let (class, name) = name_of(id, &manifest.name, manifest.labels.get("suite"));
        match ended.get(&id) {
            Some(done) => done.case((class, name)),
            None => Case { class, name, seconds: 0.0, outcome: Outcome::Skipped },
        }
    });
    cases.collect()
}
