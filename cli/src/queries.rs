//! Sends questions about executions to the cluster. The commands that query, profile and locate share this code.

use crate::args::{ExtraSymbols, Format, Scheduling};
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, coded, server_error};
use crate::output::{self, grouped, plain};
use crate::progress::Progress;
use crate::recordings::Recording;
use anyhow::{Context, Result};
use heddle_coordinator_client::JobSpec;
use heddle_coordinator_client::queries::RunningQuery;
use heddle_link::channel::connect;
use heddle_node::symbol_files::{self, LocalSymbolFile};
use heddle_proto::query::profile::Profile;
use heddle_proto::query::{Answer, Coverage, Query, Question, SymbolFile};
use heddle_proto::{RecordingId, v1};
use std::collections::HashSet;
use tonic::{Code, Status};

/// The minimum length of a recording that gets snapshots on first use. A shorter one replays at once.
const INDEXED_INSTRUCTIONS_MIN: u64 = 50_000_000;
/// The number of snapshots that a recording gets on first use.
const SNAPSHOTS: u32 = 7;

/// Reads and checks the files that `--symbols` options name.
pub fn read_symbol_files(arguments: &[String]) -> Result<Vec<LocalSymbolFile>> {
    Ok(arguments.iter().map(|argument| LocalSymbolFile::read(argument)).collect::<Result<_, _>>()?)
}

/// Stores the files of `--symbols` where the nodes can read them for each of the recordings.
pub async fn store_symbol_files(
    cluster: &Cluster,
    symbols: &ExtraSymbols,
    recordings: &[Recording],
) -> Result<Vec<SymbolFile>> {
    let (files, mut stored) = (read_symbol_files(&symbols.files)?, vec![]);
    for recording in recordings {
        stored = symbol_files::store(&cluster.store, recording.id(), &files)
            .await
            .context("cannot upload the symbol files")?;
    }
    Ok(stored)
}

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
) -> Result<RunningQuery> {
    Ok(RunningQuery::new(connect(&cluster.file.coordinator)?, query, targets, spans.unwrap_or(0)))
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

/// Prints each distinct note once.
#[derive(Default)]
pub struct Notes(HashSet<String>);

impl Notes {
    /// Prints a note on standard error, unless it has been printed before.
    pub fn print(&mut self, note: String) {
        if !self.0.contains(&note) {
            output::eprint_line(format_args!("heddle: note: {}", plain(&note)));
            self.0.insert(note);
        }
    }
}

/// Adds snapshots to a long recording that cannot be split into spans. A failure only makes queries slower.
pub async fn index_on_first_use(
    cluster: &Cluster,
    recording: &Recording,
    spans: Option<u32>,
    format: Format,
) {
    let Recording { row, manifest } = recording;
    let first = manifest.beginning(&row.snapshots).map_or(0, |snapshot| snapshot.icount);
    let length = row.committed_icount.saturating_sub(first);
    // A snapshot close to either end does not shorten the longest span.
    let middle = first + length / 16..row.committed_icount - length / 16;
    let can_be_split = row.snapshots.iter().any(|snapshot| middle.contains(&snapshot.icount));
    if spans == Some(1) || length < INDEXED_INSTRUCTIONS_MIN || can_be_split {
        return;
    }
    let name = plain(&manifest.name);
    output::eprint_line(format_args!(
        "heddle: adding snapshots to {name}, so that queries can replay it in parallel"
    ));
    let work = user_work(JobSpec::Index { snapshots: SNAPSHOTS }, &Scheduling::default());
    if let Err(error) = cluster.run_job(work.for_recording(recording, None), None, format).await {
        output::eprint_line(format_args!("heddle: cannot add snapshots to {name}: {error:#}"));
    }
}

/// Profiles a recording on the cluster.
pub async fn profile(
    cluster: &Cluster,
    recording: &Recording,
    (coverage, symbol_files): (Coverage, Vec<SymbolFile>),
    spans: Option<u32>,
    format: Format,
) -> Result<Profile> {
    let query = Query { question: Question::Profile(coverage), symbol_files };
    let mut answers = start(cluster, query, vec![whole(recording.id())], spans)?;
    let end = recording.row.committed_icount;
    let mut progress = (!output::is_machine_readable(format)).then(|| Progress::new("profiling", end));
    let (mut notes, mut profile) = (Notes::default(), None);
    while let Some((id, answer)) = answers.next().await? {
        match (answer, &mut progress) {
            (Answer::Replayed(verdict), Some(progress)) => {
                progress.update(verdict.to.icount, &format!("{} instructions", grouped(verdict.to.icount)));
            }
            (Answer::Note(note), _) => notes.print(note),
            (Answer::Profile(whole), _) => profile = Some(*whole),
            (Answer::Failed { code, message }, _) => return Err(failure(id, code, &message)),
            _ => {}
        }
    }
    profile.context("the coordinator sent no profile")
}
