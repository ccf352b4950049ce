//! Uploads what recorders have left on disk after a crash or an outage: outboxes, QEMU's ring buffers, and postponed
//! changes.

use crate::delivery::change::{self, Change};
use crate::delivery::chunker::CHUNK_BYTES_MAX;
use crate::delivery::heartbeat::Heartbeat;
use crate::delivery::is_outage;
use crate::delivery::leftover::{Leftover, set_aside};
use crate::delivery::outbox::{lock_abandoned, read_abandoned, read_header};
use crate::files::blocks::builtin_snapshot_blocks;
use crate::transfer::container::snapshot_lister;
use anyhow::Result;
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{Chunk, ChunkBuilder, Hash, Manifest, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

/// The epoch of the writer that has created a recording.
const FIRST_EPOCH: u64 = 1;
const LOCK_POLL: std::time::Duration = std::time::Duration::from_millis(100);

/// The result for one file. It displays as a status message.
#[derive(Debug)]
pub enum Outcome {
    /// The recording with this id has ended, as the text explains.
    Uploaded(RecordingId, String),
    /// The file is still on disk.
    Failed(anyhow::Error),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Uploaded(_, message) => f.write_str(message),
            Outcome::Failed(error) => write!(f, "{error:#}"),
        }
    }
}

/// The abandoned outboxes of one directory. Each stays locked by this process until it has been processed.
pub struct Recovery {
    dir: PathBuf,
    coordinator: CoordinatorClient<Channel>,
    outboxes: Vec<(PathBuf, File, Option<Heartbeat>)>,
}

/// Uploads the abandoned outboxes in `dir`, seals their recordings, and makes the postponed changes.
///
/// An outbox that the store can never accept is renamed to `*.outbox.refused`.
#[boxed]
pub async fn recover(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    dir: &Path,
) -> Vec<Outcome> {
    Recovery::start(coordinator, dir).finish(store).await
}

/// Like [`recover`], but also waits for other processes that are uploading the rest of an ended recording.
pub async fn recover_all(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    dir: &Path,
) -> Vec<Outcome> {
    let mut outcomes = recover(store, coordinator, dir).await;
    let is_locked = |end: &PathBuf| {
        File::open(end.with_extension("outbox")).is_ok_and(|outbox| outbox.try_lock().is_err())
    };
    if !is_cut_off(&outcomes) {
        while files(dir, "end").iter().any(is_locked) {
            tokio::time::sleep(LOCK_POLL).await;
        }
        let reported: HashSet<String> = outcomes.iter().map(Outcome::to_string).collect();
        let later = recover(store, coordinator, dir).await;
        outcomes.extend(later.into_iter().filter(|outcome| !reported.contains(&outcome.to_string())));
    }
    outcomes
}

fn is_cut_off(outcomes: &[Outcome]) -> bool {
    matches!(outcomes.last(), Some(Outcome::Failed(error)) if is_outage(error))
}

/// Returns the files in `dir` that belong to ended recordings and have not reached the store.
pub fn undelivered(dir: &Path) -> Vec<PathBuf> {
    ["end", "end.refused", change::EXTENSION].iter().flat_map(|extension| files(dir, extension)).collect()
}

/// Returns whether `dir` holds any file that [`recover`] looks at.
pub fn has_work(dir: &Path) -> bool {
    ["outbox", change::EXTENSION].iter().any(|extension| !files(dir, extension).is_empty())
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let suffix = format!(".{extension}");
    paths.filter(|path| path.to_string_lossy().ends_with(&suffix)).collect()
}

impl Recovery {
    /// Locks every abandoned outbox in `dir` and starts a heartbeat for its recording.
    ///
    /// The heartbeats all start before the first upload, because an upload may take a long time. Without
    /// heartbeats, the coordinator would meanwhile truncate the recordings that are still waiting.
    pub fn start(coordinator: &CoordinatorClient<Channel>, dir: &Path) -> Recovery {
        let outboxes = lock_abandoned(dir).into_iter().map(|(path, file)| {
            let heartbeat =
                read_header(&path, &file).ok().map(|(id, _)| Heartbeat::spawn(coordinator, id, FIRST_EPOCH));
            (path, file, heartbeat)
        });
        Recovery { dir: dir.into(), coordinator: coordinator.clone(), outboxes: outboxes.collect() }
    }

    /// Processes all files, or stops at the first one for which the store is unreachable.
    #[boxed]
    pub async fn finish(self, store: &StoreClient) -> Vec<Outcome> {
        let mut outcomes = vec![];
        for (path, file, _heartbeat) in self.outboxes {
            if !is_cut_off(&outcomes) {
                let uploaded = upload(store, &self.coordinator, &path, &file).await;
                outcomes.push(uploaded.unwrap_or_else(|error| match error.downcast_ref() {
                    Some(
                        StoreError::Conflict(_)
                        | StoreError::Gap(_)
                        | StoreError::Fenced(_)
                        | StoreError::Sealed,
                    ) => refused(&path, error),
                    Some(StoreError::NotFound(_)) => Outcome::Failed(error.context(format!(
                        "cannot recover {}; delete it and the other files of that name, unless they belong to \
                         another cluster",
                        path.display()
                    ))),
                    _ => left(&path, error),
                }));
            }
        }
        for path in files(&self.dir, change::EXTENSION) {
            if !is_cut_off(&outcomes)
                && let Err(error) = Change::apply_postponed(store, &self.dir, &path).await
            {
                outcomes.push(left(&path, error));
            }
        }
        outcomes
    }
}

fn left(path: &Path, error: anyhow::Error) -> Outcome {
    Outcome::Failed(error.context(format!("cannot recover {} now, so it is left for later", path.display())))
}

fn refused(path: &Path, error: anyhow::Error) -> Outcome {
    Outcome::Failed(
        error.context(format!("cannot recover an outbox, so it is kept as {}", set_aside(path).display())),
    )
}

/// Uploads an outbox and the files next to it.
async fn upload(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    path: &Path,
    file: &File,
) -> Result<Outcome> {
    let outbox = match read_abandoned(path, file) {
        Ok(outbox) => outbox,
        Err(error) => return Ok(refused(path, error)),
    };
    let original = outbox.recording;
    let mut rest = Leftover::open(store, path, outbox).await?;
    if rest.has_crashed && rest.is_cut() {
        rest.chunks.extend(from_ring(&path.with_extension("ring"), original, rest.events()));
    }
    let list_blocks = Manifest::decode(&rest.row.manifest)
        .map_or(builtin_snapshot_blocks as _, |manifest| snapshot_lister(&manifest));
    let id = rest.deliver(store, coordinator, list_blocks).await?;
    let mut message = match (rest.is_cut(), rest.has_crashed) {
        (false, _) => format!("uploaded the rest of recording {}", id.short()),
        (true, has_crashed) => {
            let reason = if has_crashed { " because its recorder had died" } else { "" };
            format!("recording {} was sealed as truncated at event {}{reason}", id.short(), rest.events())
        }
    };
    if id != original {
        message += &format!("; it is a new recording, because {} could not be resumed", original.short());
    }
    Ok(Outcome::Uploaded(id, message))
}

/// Builds chunks from the events in QEMU's ring buffer from the number `from` onwards. The upload links them.
fn from_ring(ring: &Path, id: RecordingId, from: u64) -> Vec<Chunk> {
    if !ring.exists() {
        return vec![];
    }
    let events = crate::qemu::process::event_reader::recover_events(ring, from).unwrap_or_else(|error| {
        let renamed = ring.with_extension("ring.refused");
        let _ = std::fs::rename(ring, &renamed);
        tracing::warn!(
            "cannot recover a QEMU ring buffer, so it is kept as {}: {error:#}",
            renamed.display()
        );
        vec![]
    });
    let mut builder = ChunkBuilder::resume(id, from, Hash::ZERO);
    let mut chunks = vec![];
    for event in events {
        let is_async = event.body.is_async();
        builder.push(&event);
        if builder.bytes() >= CHUNK_BYTES_MAX && !is_async {
            chunks.extend(builder.take());
        }
    }
    chunks.extend(builder.take());
    chunks
}
