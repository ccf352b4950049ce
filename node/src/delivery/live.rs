//! Uploads a recording to the store while the guest runs. The built-in machine and QEMU both use this module.

use crate::control::console::Watermarks;
use crate::delivery::chunker::Chunker;
use crate::delivery::destination::{Destination, is_displacement, is_outage};
use crate::delivery::end_file::{self, End};
use crate::delivery::heartbeat::Heartbeat;
use crate::delivery::leftover::{Leftover, set_aside};
use crate::delivery::outbox::{Outbox, read_abandoned};
use crate::delivery::rewrite::{FEW_CHUNKS, compact};
use crate::delivery::snapshots::{SnapshotQueue, WaitingSnapshots, upload_snapshots};
use crate::delivery::upload::Uploader;
use crate::delivery::writer::RecordingWriter;
use crate::delivery::{DeliveryOptions, OutagePolicy, suggest_labels};
use anyhow::{Context, Result, anyhow};
use heddle_link::boxed;
use heddle_link::channel::{self, Channel};
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{ChunkBuilder, Manifest, RecordingId, SnapshotPlace};
use heddle_store::{StoreClient, StoreError};
use std::fs::File;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::Instrument;

/// The nice value increment of the snapshot upload thread, which gives the guest's threads priority.
const NICE: i32 = 10;

/// An open recording and the background tasks that upload its chunks and snapshots.
pub struct LiveRecording {
    pub(super) to: Destination,
    options: DeliveryOptions,
    /// The writer's token, which authorizes deleting the recording.
    pub token: [u8; 16],
    /// Receives the recording's events.
    pub chunker: Chunker,
    /// Receives the recording's snapshots. The producer takes the queue, and must drop it before the
    /// recording is sealed.
    pub snapshots: Option<SnapshotQueue>,
    /// The other end of that queue, which the upload task keeps locked.
    waiting: Arc<tokio::sync::Mutex<WaitingSnapshots>>,
    /// The upload tasks, each until it has finished.
    uploads: Option<JoinHandle<Result<()>>>,
    snapshot_uploads: Option<JoinHandle<Result<()>>>,
    /// The error that has ended an upload while the guest runs on.
    failure: Option<anyhow::Error>,
    may_overflow: Arc<AtomicBool>,
    committed: Arc<AtomicU64>,
    coordinator: Option<CoordinatorClient<Channel>>,
    _heartbeat: Option<Heartbeat>,
}

/// The place of a recording whose guest has ended.
pub enum Delivered {
    /// The store has all of it under this id, which is new if the first recording could not be resumed.
    Stored(RecordingId),
    /// A part is still on disk, because the store is unreachable.
    Pending,
}

impl LiveRecording {
    /// Opens the recording in the store, creates its outbox, and starts the upload tasks and the heartbeats.
    #[boxed]
    pub async fn open(
        store: &StoreClient,
        manifest: &Manifest,
        options: &DeliveryOptions,
        watermarks: &Watermarks,
    ) -> Result<LiveRecording> {
        let token: [u8; 16] = rand::random();
        let id = manifest.id;
        let coordinator =
            options.coordinator.as_deref().map(channel::connect).transpose()?.map(CoordinatorClient::new);
        let opened = store
            .open_new(manifest, &token)
            .await
            .map_err(suggest_labels)
            .context("cannot open the recording")?;
        let to = Destination::new(store, id, opened.epoch, &token);
        let outbox = Outbox::create(&options.outbox_dir, id, token, options.outbox_bytes)?;
        let chunker = Chunker::new(ChunkBuilder::new(id), outbox);
        let committed = watermarks.committed.clone();
        let uploader = Uploader {
            to: to.clone(),
            chunker: chunker.clone(),
            committed: committed.clone(),
            sendable: Default::default(),
        };
        let (queue, waiting) = SnapshotQueue::new();
        let waiting = Arc::new(tokio::sync::Mutex::new(waiting));
        let mut locked = waiting.clone().lock_owned().await;
        let apart = to.apart();
        let span = tracing::Span::current();
        let uploading =
            in_background(move || async move { upload_snapshots(apart, &mut locked).await }.instrument(span));
        Ok(LiveRecording {
            to,
            options: options.clone(),
            token,
            chunker,
            snapshots: Some(queue),
            waiting,
            uploads: Some(tokio::spawn(async move { Err(uploader.run().await.into()) }.in_current_span())),
            snapshot_uploads: Some(tokio::spawn(uploading)),
            failure: None,
            may_overflow: Arc::new(AtomicBool::new(options.on_outage == OutagePolicy::RunOn)),
            committed,
            _heartbeat: coordinator
                .as_ref()
                .map(|coordinator| Heartbeat::spawn(coordinator, id, opened.epoch)),
            coordinator,
        })
    }

    /// Returns the writer for the recording's events and snapshots, or `None` if it has already been taken.
    pub(crate) fn take_writer(&mut self, manifest: &Manifest) -> Option<RecordingWriter> {
        Some(RecordingWriter {
            manifest: Arc::new(manifest.clone()),
            chunker: self.chunker.clone(),
            snapshots: self.snapshots.take()?,
            may_overflow: self.may_overflow.clone(),
        })
    }

    /// Stops uploading and deletes the outbox, but leaves the recording open.
    pub(super) async fn abandon(mut self) -> Result<Destination> {
        self.stop_uploads().await;
        if let Some(outbox) = self.chunker.take_outbox() {
            outbox.discard()?;
        }
        Ok(self.to.clone())
    }

    /// Waits for the end of the upload tasks, so that their tracing spans are closed before the process exits.
    async fn stop_uploads(&mut self) {
        for task in [self.uploads.take(), self.snapshot_uploads.take()].into_iter().flatten() {
            task.abort();
            let _ended = task.await;
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Waits until an upload fails permanently.
    pub(super) async fn upload_failure(&mut self) -> anyhow::Error {
        tokio::select! {
            error = task_failure(&mut self.uploads) => error,
            error = task_failure(&mut self.snapshot_uploads) => error,
        }
    }

    /// Waits until an upload fails in a way that must stop the guest, and returns the error message.
    #[boxed]
    pub(super) async fn wait_for_failure(&mut self) -> String {
        if self.failure.is_none() {
            let error = self.upload_failure().await;
            if !is_displacement(&error) && self.options.on_outage != OutagePolicy::RunOn {
                let path = self.chunker.with_outbox(|outbox| outbox.path().to_owned());
                return refusal(&error, &path.unwrap_or_default());
            }
            tracing::warn!(
                "the store accepts no more data for recording {} ({error:#}); the guest runs on",
                self.to.id.short()
            );
            self.may_overflow.store(true, Ordering::Relaxed);
            self.failure = Some(error);
        }
        std::future::pending().await
    }

    /// Uploads the remaining data and seals the recording. The snapshot producer must have dropped its queue.
    ///
    /// Calls `done` once the recording is sealed or saved on disk, before its chunks are compacted.
    pub async fn seal(mut self, is_cut: bool, done: impl FnOnce()) -> Result<Delivered> {
        self.snapshots = None;
        self.chunker.flush(true);
        if self.options.on_outage != OutagePolicy::Wait {
            self.to.stop_waiting();
        }
        if let Err(error) = self.upload_and_seal(is_cut).await {
            let (path, file) = self.save_rest(is_cut).await?;
            done();
            return self.deliver_rest(error, &path, &file).await;
        }
        if let Some(outbox) = self.chunker.take_outbox() {
            outbox.remove()?;
        }
        done();
        if self.chunker.end().chunks > FEW_CHUNKS {
            compact(&self.to.store, self.to.id, self.to.epoch).await;
        }
        Ok(Delivered::Stored(self.to.id))
    }

    async fn upload_and_seal(&mut self, is_cut: bool) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)?;
        let chunker = self.chunker.clone();
        let drained = async move {
            while !chunker.with_outbox(|outbox| outbox.is_empty()).unwrap_or(true) {
                chunker.delivered.notified().await;
            }
        };
        tokio::select! {
            () = drained => {}
            error = self.upload_failure() => return Err(error),
        }
        if let Some(uploads) = &mut self.snapshot_uploads {
            let stored = uploads.await;
            self.snapshot_uploads = None;
            stored.context("the snapshot upload task failed")??;
        }
        // The uploader would reopen a recording that is sealed as truncated.
        self.stop_uploads().await;
        let (to, end) = (&self.to, self.chunker.end());
        to.patiently(|| async {
            to.seal(end.events, end.last_chunk, is_cut).await.context("cannot seal the recording")
        })
        .await
    }

    /// Saves all that the store lacks on disk. Returns the outbox, which is still locked.
    async fn save_rest(&mut self, is_cut: bool) -> Result<(PathBuf, File)> {
        self.stop_uploads().await;
        let (path, file) = self.chunker.take_outbox().context("the outbox was already taken")?.into_file();
        let mut end = End { events: (!is_cut).then(|| self.chunker.end().events), ..End::default() };
        for snapshot in self.waiting.lock().await.take_all() {
            end.snapshots.push(SnapshotPlace::try_from(&snapshot.row)?);
            end.blocks.extend(snapshot.blocks);
        }
        end.write(&path.with_extension(end_file::EXTENSION))?;
        Ok((path, file))
    }

    /// Decides about the saved data of a recording whose upload has failed with `error`.
    async fn deliver_rest(&self, mut error: anyhow::Error, path: &Path, file: &File) -> Result<Delivered> {
        if let Some(coordinator) = self.coordinator.as_ref().filter(|_| is_displacement(&error)) {
            let store = &self.to.store;
            let delivering = self.to.patiently(|| async {
                let rest = Leftover::open(store, path, read_abandoned(path, file)?).await?;
                let id = rest.deliver(store, coordinator, self.options.list_blocks).await?;
                Ok((id, rest.events()))
            });
            error = match delivering.await {
                Ok((id, events)) => {
                    self.committed.store(events, Ordering::Relaxed);
                    anyhow::ensure!(
                        events == self.chunker.end().events,
                        "recording {} is truncated, because the disk of its outbox is full",
                        id.short()
                    );
                    tracing::warn!(
                        "recording {} could not be resumed, so the whole run is stored as {}",
                        self.to.id.short(),
                        id.short()
                    );
                    return Ok(Delivered::Stored(id));
                }
                Err(error) => error,
            };
        }
        match error.downcast_ref() {
            _ if is_outage(&error) => Ok(Delivered::Pending),
            Some(StoreError::NotFound(_) | StoreError::Conflict(_)) => {
                Err(anyhow!(refusal(&error, &set_aside(path))))
            }
            _ => Err(anyhow!(refusal(&error, path))),
        }
    }
}

impl Drop for LiveRecording {
    fn drop(&mut self) {
        self.uploads.iter().chain(&self.snapshot_uploads).for_each(JoinHandle::abort);
    }
}

fn refusal(error: &anyhow::Error, outbox: &Path) -> String {
    format!(
        "the store accepts no more data for this recording ({error:#}); the remaining events are kept in {}",
        outbox.display()
    )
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
    use anyhow::bail;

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
