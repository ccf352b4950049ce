//! Uploads a recording to the store while the guest runs. The built-in machine and QEMU both use this module.

use crate::console::Watermarks;
use crate::delivery::chunker::Chunker;
use crate::delivery::heartbeat::Heartbeat;
use crate::delivery::outbox::Outbox;
use crate::delivery::rewrite::{FEW_CHUNKS, compact};
use crate::delivery::snapshots::{SnapshotQueue, upload_snapshots};
use crate::delivery::suggest_labels;
use crate::delivery::upload::Uploader;
use crate::delivery::writer::RecordingWriter;
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_link::channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{ChunkBuilder, Manifest, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::Instrument;

/// The nice value increment of the snapshot upload thread, which gives the guest's threads priority.
const NICE: i32 = 10;

/// An open recording and the background tasks that upload its chunks and snapshots.
pub struct LiveRecording {
    store: StoreClient,
    id: RecordingId,
    epoch: u64,
    /// The writer's token, which authorizes deleting the recording.
    pub token: [u8; 16],
    /// Receives the recording's events.
    pub chunker: Chunker,
    /// Receives the recording's snapshots. The producer takes the queue, and must drop it before the
    /// recording is sealed.
    pub snapshots: Option<SnapshotQueue>,
    uploads: JoinHandle<StoreError>,
    /// The snapshot upload task, or `None` after it has finished.
    snapshot_uploads: Option<JoinHandle<Result<()>>>,
    heartbeat: Option<Heartbeat>,
}

impl LiveRecording {
    /// Opens the recording in the store, creates its outbox, and starts the upload tasks.
    #[boxed]
    pub async fn open(
        store: &StoreClient,
        manifest: &Manifest,
        outbox_dir: &Path,
        outbox_bytes: u64,
        watermarks: &Watermarks,
    ) -> Result<LiveRecording> {
        let token: [u8; 16] = rand::random();
        let id = manifest.id;
        let opened = store
            .open_new(manifest, &token)
            .await
            .map_err(suggest_labels)
            .context("cannot open the recording")?;
        let outbox = Outbox::create(outbox_dir, id, token, outbox_bytes)?;
        let chunker = Chunker::new(ChunkBuilder::new(id), outbox);
        let uploader = Uploader {
            store: store.clone(),
            recording: id,
            epoch: opened.epoch,
            chunker: chunker.clone(),
            committed: watermarks.committed.clone(),
        };
        let (queue, waiting) = SnapshotQueue::new();
        let snapshot_store = store.apart();
        let epoch = opened.epoch;
        let span = tracing::Span::current();
        let uploading = in_background(move || {
            upload_snapshots(snapshot_store, id, epoch, waiting).instrument(span.clone())
        });
        Ok(LiveRecording {
            store: store.clone(),
            id,
            epoch: opened.epoch,
            token,
            chunker,
            snapshots: Some(queue),
            uploads: tokio::spawn(async move { uploader.run().await }.in_current_span()),
            snapshot_uploads: Some(tokio::spawn(uploading)),
            heartbeat: None,
        })
    }

    /// Starts sending heartbeats to the coordinator. Calls `fenced` if this writer has been replaced.
    pub fn start_heartbeat(&mut self, coordinator: String, fenced: impl Fn() + Send + 'static) {
        if let Ok(channel) = channel::connect(&coordinator) {
            let coordinator = CoordinatorClient::new(channel);
            self.heartbeat = Some(Heartbeat::spawn(&coordinator, self.id, self.epoch, fenced));
        }
    }

    /// Starts sending heartbeats if `config` provides a coordinator address and a callback for fencing.
    pub(crate) fn start_heartbeat_if_configured(
        &mut self,
        config: &Option<(String, Arc<dyn Fn() + Send + Sync>)>,
    ) {
        if let Some((coordinator, fenced)) = config.clone() {
            self.start_heartbeat(coordinator, move || fenced());
        }
    }

    /// Returns the recording's id.
    pub(crate) fn id(&self) -> RecordingId {
        self.id
    }

    /// Returns the writer for the recording's events and snapshots, or `None` if it has already been taken.
    pub(crate) fn take_writer(&mut self, manifest: &Manifest) -> Option<RecordingWriter> {
        let manifest = Arc::new(manifest.clone());
        let chunker = self.chunker.clone();
        Some(RecordingWriter { manifest, chunker, snapshots: self.snapshots.take()? })
    }

    /// Stops uploading and deletes the outbox, but leaves the recording open. Returns the id, epoch and token
    /// that are needed to seal and delete the recording.
    pub(crate) async fn abandon(mut self) -> Result<(RecordingId, u64, [u8; 16])> {
        self.uploads.abort();
        let _ended = (&mut self.uploads).await;
        if let Some(uploads) = self.snapshot_uploads.take() {
            uploads.abort();
            let _ended = uploads.await;
        }
        if let Some(outbox) = self.chunker.take_outbox() {
            outbox.discard()?;
        }
        Ok((self.id, self.epoch, self.token))
    }

    /// Waits until an upload fails permanently, and returns the error message.
    #[boxed]
    pub async fn wait_for_failure(&mut self) -> String {
        let error = tokio::select! {
            error = &mut self.uploads => error.map_or_else(anyhow::Error::from, anyhow::Error::from),
            error = task_failure(&mut self.snapshot_uploads) => error,
        };
        let outbox_path = self.chunker.with_outbox(|outbox| outbox.path().display().to_string());
        let outbox_path = outbox_path.unwrap_or_default();
        format!(
            "the store accepts no more data for this recording ({error:#}); the remaining events are kept in {outbox_path}"
        )
    }

    /// Uploads the remaining data and seals the recording. The snapshot producer must have dropped its queue.
    ///
    /// Calls `done` once the recording is sealed, before its chunks are compacted.
    pub async fn seal(mut self, is_cut: bool, done: impl FnOnce()) -> Result<()> {
        self.snapshots = None;
        self.chunker.flush(true);
        let chunker = self.chunker.clone();
        let drained = async move {
            while !chunker.with_outbox(|outbox| outbox.is_empty()).unwrap_or(true) {
                chunker.delivered.notified().await;
            }
        };
        tokio::select! {
            () = drained => {}
            reason = self.wait_for_failure() => bail!(reason),
        }
        if let Some(uploads) = &mut self.snapshot_uploads {
            let stored = uploads.await;
            self.snapshot_uploads = None;
            stored.context("the snapshot upload task failed")??;
        }
        let end = self.chunker.end();
        let sealed = self.store.seal(self.id, self.epoch, end.events, end.last_chunk, is_cut);
        sealed.await.context("cannot seal the recording")?;
        if let Some(outbox) = self.chunker.take_outbox() {
            outbox.remove()?;
        }
        done();
        if end.chunks > FEW_CHUNKS {
            compact(&self.store, self.id, self.epoch).await;
        }
        // Wait for the upload task to end, so that its tracing spans are closed before the process exits.
        self.uploads.abort();
        let _ended = (&mut self.uploads).await;
        Ok(())
    }
}

impl Drop for LiveRecording {
    fn drop(&mut self) {
        self.uploads.abort();
        if let Some(uploads) = &self.snapshot_uploads {
            uploads.abort();
        }
    }
}

/// Returns the task's error if the task fails. Never returns if the task succeeds.
async fn task_failure(task: &mut Option<JoinHandle<Result<()>>>) -> anyhow::Error {
    if let Some(running) = task {
        let ended = running.await;
        *task = None;
        if let Err(error) = ended.map_err(anyhow::Error::from).flatten() {
            return error;
        }
    }
    std::future::pending().await
}

/// Runs a task on a dedicated low-priority thread. Dropping the returned future cancels the task.
///
/// The thread that runs the guest is never idle. If snapshot blocks were encoded at normal priority on the
/// shared Tokio runtime, the encoding would take CPU time from the guest. The dedicated thread keeps its low
/// priority after the guest has ended, so on a busy host the last snapshots upload more slowly.
fn in_background<F>(task: impl FnOnce() -> F + Send + 'static) -> impl Future<Output = Result<()>> + Send
where
    F: Future<Output = Result<()>>,
{
    let (mut sender, receiver) = oneshot::channel();
    let spawned = thread::Builder::new().name("snapshots".into()).spawn(move || {
        // Create the runtime on this thread, because a runtime must not be dropped inside another runtime.
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(error.into()))),
        };
        // On Linux, the nice value is per thread. If the call fails, the thread keeps its normal priority.
        let _ = rustix::process::nice(NICE);
        let done = runtime.block_on(async {
            tokio::select! {
                () = sender.closed() => None,
                done = task() => Some(done),
            }
        });
        // The receiver may exit the process as soon as it has the result. Send the result only here, after
        // the task and its tracing spans have been dropped.
        if let Some(done) = done {
            let _ = sender.send(done);
        }
    });
    async {
        spawned.context("cannot start the snapshot upload thread")?;
        receiver.await.context("the snapshot upload thread ended unexpectedly")?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[tokio::test]
    async fn background_task_has_low_priority_and_is_cancelled_on_drop() -> Result<()> {
        let own_nice = rustix::process::nice(0)?;
        let task_nice = Arc::new(AtomicU64::new(0));
        let seen = task_nice.clone();
        let task = move || async move {
            seen.store(rustix::process::nice(0)? as u64, Ordering::Relaxed);
            bail!("disk full")
        };
        assert_eq!(in_background(task).await.map_err(|error| error.to_string()), Err("disk full".into()));
        assert_eq!(task_nice.load(Ordering::Relaxed), (own_nice + NICE).min(19) as u64);
        assert_eq!(rustix::process::nice(0)?, own_nice);

        let (held, ended) = oneshot::channel::<()>();
        let waits = in_background(move || async move {
            let _held = held;
            std::future::pending().await
        });
        drop(waits);
        assert!(ended.await.is_err(), "dropping the future must cancel the task");
        Ok(())
    }

    #[tokio::test]
    async fn task_failure_returns_only_for_failed_task() {
        let mut task = Some(tokio::spawn(async { Err(anyhow::anyhow!("disk full")) }));
        assert_eq!(task_failure(&mut task).await.to_string(), "disk full");
        let mut task = Some(tokio::spawn(async { Ok(()) }));
        while !task.as_ref().is_none_or(JoinHandle::is_finished) {
            tokio::task::yield_now().await;
        }
        tokio::select! {
            biased;
            error = task_failure(&mut task) => assert!(false, "{error}"),
            () = std::future::ready(()) => {}
        }
        assert!(task.is_none());
    }
}
