//! Sends questions about executions to the cluster. The commands that query, profile and locate share this code.

use super::other_release::is_unsavable;
use crate::args::{Format, PositionArg, Scheduling};
use crate::catalog::recordings::Recording;
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, ErrorKind, INCOMPATIBLE, NOTHING, USAGE, coded, server_error};
use crate::output::progress::Progress;
use crate::output::{self, grouped, plain};
use crate::work::local_replay;
use anyhow::{Context, Result};
use heddle_coordinator_client::answers::Answers;
use heddle_coordinator_client::{Follower, JobSpec, Request, submit};
use heddle_link::channel::connect;
use heddle_proto::query::profile::Profile;
use heddle_proto::query::{SymbolFile, split_line};
use heddle_proto::question::{Answer, Query, Question, Search, Subject};
use heddle_proto::wire::{JobState, TaskState};
use heddle_proto::{RecordingId, v1};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tonic::{Code, Status};

/// The minimum length of a recording that gets snapshots on first use. A shorter one replays at once.
const INDEXED_INSTRUCTIONS_MIN: u64 = 50_000_000;
/// The number of snapshots that a recording gets on first use.
const SNAPSHOTS: u32 = 7;

/// Returns the target that covers a whole recording.
pub fn whole(id: RecordingId) -> v1::QueryTarget {
    v1::QueryTarget { recording: id.to_vec().into(), ..Default::default() }
}

/// Starts a query. `spans` is the value of `--spans`.
pub fn start(
    cluster: &Cluster,
    query: Query,
    targets: Vec<v1::QueryTarget>,
    spans: Option<u32>,
) -> Result<Answers> {
    Ok(Answers::new(connect(&cluster.file.coordinator)?, query, targets, spans.unwrap_or(0)))
}

/// Converts an [`Answer::Failed`] for a recording into an error with the matching exit code.
pub fn failure(id: RecordingId, code: i32, message: &str) -> anyhow::Error {
    match Code::from(code) {
        Code::Aborted => coded(
            DIVERGED,
            format!("{}; check the recording with `heddle replay {}`", plain(message), id.short()),
        ),
        code => server_error("a node", &Status::new(code, plain(message))),
    }
}

/// Prints a note on standard error, unless this command has printed it before.
pub fn print_note(note: String) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().insert(note.clone()) {
        output::eprint_line(format_args!("heddle: note: {}", plain(&note)));
    }
}

/// An index job that runs beside the query that has started it.
pub struct Indexing {
    job: Follower,
    name: String,
}

/// Calls `ask`, which may start an index job. If the cluster stops with this command, then waits for that job even after
/// an error, such as a closed pipe. The next query would otherwise wait for its abandoned lease.
pub async fn with_indexing<T>(cluster: &Cluster, ask: impl AsyncFnOnce(&mut Option<Indexing>) -> T) -> T {
    let mut indexing = None;
    let answer = ask(&mut indexing).await;
    if let Some(Indexing { job, name }) = indexing.filter(|_| cluster.is_embedded())
        && let Err(error) = job.finish(|_| {}).await
    {
        report_index_failure(&name, &error.into());
    }
    answer
}

/// Adds snapshots to a long recording that cannot be split into spans. A failure only makes queries slower.
///
/// A query that `is_forward` can replay each span as soon as it exists, so the job is then returned once it is running.
pub async fn index_on_first_use(
    cluster: &Cluster,
    recording: &Recording,
    spans: Option<u32>,
    is_forward: bool,
    format: Format,
) -> Option<Indexing> {
    let Recording { row, manifest } = recording;
    let first = manifest.first_icount(&row.snapshots);
    let length = row.committed_icount.saturating_sub(first);
    // A snapshot close to either end does not shorten the longest span.
    let middle = first + length / 16..row.committed_icount - length / 16;
    let can_be_split = row.snapshots.iter().any(|snapshot| middle.contains(&snapshot.icount));
    if spans == Some(1) || is_unsavable(recording) || length < INDEXED_INSTRUCTIONS_MIN || can_be_split {
        return None;
    }
    let name = plain(&manifest.name);
    output::eprint_line(format_args!(
        "heddle: adding snapshots to {name}, so that queries can replay it in parallel"
    ));
    let work = user_work(JobSpec::Index { snapshots: SNAPSHOTS }, &Scheduling::default());
    let request = work.for_recording(recording, None);
    let started = match is_forward && spans.is_none() && manifest.is_searchable_while_indexed(row) {
        true => start_job(cluster, request).await,
        false => cluster.run_job(request, None, format).await.map(|_| None),
    };
    let job = started.inspect_err(|error| report_index_failure(&name, error)).ok()??;
    Some(Indexing { job, name: name.to_string() })
}

/// Submits a job, and waits until a node runs it. Returns `None` if it has already succeeded.
async fn start_job(cluster: &Cluster, request: Request) -> Result<Option<Follower>> {
    let mut job = submit(&cluster.coordinator, request).await?;
    while let Some(update) = job.next().await? {
        if update.running.iter().flat_map(|row| &row.tasks).any(|task| task.state == TaskState::Leased) {
            return Ok(Some(job));
        }
        if let Some(failed) = update.ended.iter().find(|row| row.state == JobState::Failed) {
            return Err(heddle_coordinator_client::Error::from_failed_job(failed).into());
        }
    }
    Ok(None)
}

fn report_index_failure(name: &str, error: &anyhow::Error) {
    output::eprint_line(format_args!("heddle: cannot add snapshots to {name}: {error:#}"));
}

/// Profiles a range of a recording on the cluster.
pub async fn profile(
    cluster: &Cluster,
    recording: &Recording,
    target: v1::QueryTarget,
    query: Query,
    spans: Option<u32>,
    format: Format,
) -> Result<Profile> {
    let is_filtered = query.question.task_request().is_some_and(|tasks| tasks.process.is_some());
    let mut answers = start(cluster, query, vec![target.clone()], spans)?;
    let end = recording.row.committed_icount;
    let mut progress = (!output::is_machine_readable(format)).then(|| Progress::new("profiling", end));
    let mut profile = None;
    while let Some((id, answer)) = answers.next().await? {
        match (answer, &mut progress) {
            (Answer::Replayed(verdict), Some(progress)) => {
                progress.update(verdict.to.icount, &format!("{} instructions", grouped(verdict.to.icount)));
            }
            (Answer::Note(note), _) => print_note(note),
            (Answer::SpanDetails(_), _) => print_note(
                "the stacks of tasks may be mixed up, because the coordinator is older than its nodes".into(),
            ),
            (Answer::Profile(whole), _) => profile = Some(*whole),
            (Answer::Failed { code, message }, _) => return Err(failure(id, code, &message)),
            _ => {}
        }
    }
    let profile = profile.context("the coordinator sent no profile")?;
    let first = recording.manifest.first_icount(&recording.row.snapshots);
    let has_tasks = profile.functions.iter().any(|function| function.task().is_some());
    match profile.fits(&target, first..end) && (has_tasks || !is_filtered) {
        true => Ok(profile),
        false => Err(coded(
            INCOMPATIBLE,
            "--process, --after and --before need a cluster of release 0.7.0 or later; upgrade it",
        )),
    }
}

/// Fails if `search`, `--after` or `--before` has an unknown name or an invalid expression. This needs no replay, so a
/// typo can be reported before the recording is indexed.
pub async fn check_names(
    cluster: &Cluster,
    recording: &Recording,
    search: Option<&Search>,
    positions: [&Option<PositionArg>; 2],
    symbol_files: &[SymbolFile],
) -> Result<()> {
    let functions = positions.into_iter().flatten().filter_map(|position| match position {
        PositionArg::Function(name) => Some(Search::first(function_or_line(name))),
        _ => None,
    });
    for search in search.cloned().into_iter().chain(functions) {
        let query = Query { question: Question::Search(search), symbol_files: symbol_files.to_vec() };
        let empty = v1::QueryTarget { before_icount: Some(0), ..whole(recording.id()) };
        first_hit(start(cluster, query, vec![empty], None)?).await?;
    }
    Ok(())
}

fn function_or_line(name: &str) -> Subject {
    if split_line(name).is_some() { Subject::code(name) } else { Subject::Calls(name.into()) }
}

/// Resolves `--after` and `--before` in one recording.
pub async fn target(
    cluster: &Cluster,
    recording: &Recording,
    positions: [&Option<PositionArg>; 2],
    symbol_files: &[SymbolFile],
    spans: Option<u32>,
) -> Result<v1::QueryTarget> {
    let mut icounts = [None; 2];
    for (icount, position) in icounts.iter_mut().zip(positions) {
        if let Some(position) = position {
            *icount = Some(resolve(cluster, recording, position, symbol_files, spans).await?);
        }
    }
    if let [Some(after), Some(before)] = icounts
        && after > before
    {
        let after = grouped(after);
        let before = grouped(before);
        return Err(coded(
            USAGE,
            format!("--after (icount {after}) is later than --before (icount {before})"),
        ));
    }
    Ok(v1::QueryTarget {
        from_icount: icounts[0].unwrap_or(0),
        before_icount: icounts[1],
        ..whole(recording.id())
    })
}

/// Returns the icount of a position. The cluster finds those that need a replay.
async fn resolve(
    cluster: &Cluster,
    recording: &Recording,
    position: &PositionArg,
    symbol_files: &[SymbolFile],
    spans: Option<u32>,
) -> Result<u64> {
    let (subject, missing) = match position {
        PositionArg::Text(text) => {
            (Subject::Console(text.clone()), format!("prints {text:?} on its console"))
        }
        PositionArg::Function(name) => {
            let verb = if split_line(name).is_some() { "reaches" } else { "calls" };
            (function_or_line(name), format!("{verb} {name}"))
        }
        _ => return local_replay::icount(cluster, recording, position).await,
    };
    let question = Question::Search(Search::first(subject));
    let query = Query { question, symbol_files: symbol_files.to_vec() };
    // A search with a range fails if the icounts of the console output are unknown.
    let target = v1::QueryTarget { before_icount: Some(u64::MAX), ..whole(recording.id()) };
    let icount = first_hit(start(cluster, query, vec![target], spans)?).await?;
    icount.ok_or_else(|| ErrorKind::NoPosition.error(NOTHING, format!("the guest never {missing}")))
}

/// Returns the icount of the first hit of a search.
async fn first_hit(mut answers: Answers) -> Result<Option<u64>> {
    let mut first = None;
    while let Some((id, answer)) = answers.next().await? {
        match answer {
            Answer::Hits(hits) => first = first.or(hits.first().map(|first| first.hit.icount)),
            Answer::Note(note) => print_note(note),
            Answer::Failed { code, message } => return Err(failure(id, code, &message)),
            _ => {}
        }
    }
    Ok(first)
}
