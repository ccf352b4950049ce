//! A recording on its way into the store: what the built-in machine's and QEMU's share.

use crate::blocks::{BlockCache, ListBlocks, builtin_snapshot_blocks, referenced_blocks};
use crate::console::Watermarks;
use crate::delivery::chunker::Chunker;
use crate::delivery::heartbeat::SignsOfLife;
use crate::delivery::outbox::Outbox;
use crate::delivery::rewrite::{FEW_CHUNKS, compact};
use crate::delivery::upload::Uploader;
use crate::delivery::writer::Way;
use anyhow::{Context, Result, bail};
use heddle_link::boxed;
use heddle_link::channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{Block, ChunkBuilder, Hash, Manifest, Position, RecordingId, SnapshotPlace, v1};
use heddle_replay_engine::Snapshot;
use heddle_store::{StoreClient, StoreError};
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument;

/// Bytes of snapshots that may wait for the store; beyond it the guest pauses.
const SNAPSHOT_BYTES_MAX: u64 = 256 << 20;
/// Blocks that are asked for, and stored, at a time, and how often is looked for the snapshot that has them.
const BEGINNING_BLOCKS: usize = 256;
const BEGINNING_POLL: Duration = Duration::from_millis(50);
/// How far the thread that stores snapshots stands back for the guest's.
const NICE: i32 = 10;

/// A snapshot to be stored.
#[derive(Clone)]
pub struct NewSnapshot {
    /// Its blocks.
    pub blocks: Vec<(Hash, Block)>,
    /// What the catalog says of it.
    pub row: v1::SnapshotRow,
    /// The recording begins there.
    pub(crate) beginning: Option<Beginning>,
    /// Lists all blocks of the snapshot, including those that earlier snapshots already stored.
    pub(crate) list_blocks: ListBlocks,
}

/// Of a recording that begins in the middle of another one: the store has most blocks as that one's.
#[derive(Clone)]
pub(crate) struct Beginning {
    /// The other one.
    pub(crate) of: Arc<Manifest>,
    /// All of it is stored.
    pub(crate) is_whole: Arc<AtomicBool>,
}

impl Beginning {
    /// Stores for `id` what its files and its first snapshot consist of.
    async fn bring(&self, store: &StoreClient, id: RecordingId, snapshot: &NewSnapshot) -> Result<()> {
        let (other, icount) = (store.reading(self.of.id), snapshot.row.icount);
        while !store.get(self.of.id).await?.snapshots.iter().any(|stored| stored.icount == icount) {
            tokio::time::sleep(BEGINNING_POLL).await;
        }
        // Its root counts events in another way, and is the only one that is new.
        let place = SnapshotPlace::try_from(&snapshot.row)?;
        let own = place.root;
        let root =
            snapshot.blocks.iter().find(|(hash, _)| *hash == place.root).and_then(|(_, root)| root.plain());
        let root = root.context("a snapshot has no root")?;
        let (manifest, mut source) =
            (self.of.clone(), BlockCache::with(other.clone(), vec![(place.root, root)]));
        let list_blocks = snapshot.list_blocks;
        let named = tokio::task::spawn_blocking(move || {
            referenced_blocks(&manifest, &[place], list_blocks, &mut source)
        })
        .await??;
        let named: Vec<Hash> = named.into_iter().filter(|hash| *hash != own).collect();
        for part in named.chunks(BEGINNING_BLOCKS) {
            let blocks = other.get_blocks(part).await?;
            store.put_blocks(id, part.iter().copied().zip(blocks)).await?;
        }
        Ok(())
    }
}

impl From<Snapshot> for NewSnapshot {
    fn from(snapshot: Snapshot) -> NewSnapshot {
        let Position { icount, event } = snapshot.position;
        let place = SnapshotPlace { icount, event, root: snapshot.root, digest: snapshot.digest };
        NewSnapshot {
            blocks: snapshot.blocks,
            row: (&place).into(),
            beginning: None,
            list_blocks: builtin_snapshot_blocks,
        }
    }
}

impl NewSnapshot {
    /// Stores it, as of the recording `id`, by its writer of this epoch: first its blocks, so that
    /// no row names what is not there.
    #[boxed]
    pub async fn store(self, store: &StoreClient, id: RecordingId, epoch: u64) -> Result<(), StoreError> {
        store.put_blocks(id, self.blocks).await?;
        store.add_snapshot(id, epoch, self.row).await
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|(_, block)| block.held_bytes() as u64).sum()
    }
}

/// Takes snapshots on their way to the store, in the order taken.
#[derive(Clone)]
pub struct SnapshotQueue {
    sender: mpsc::UnboundedSender<NewSnapshot>,
    waiting_bytes: Arc<AtomicU64>,
}

/// A [`SnapshotQueue`]'s other end.
pub(crate) struct WaitingSnapshots {
    receiver: mpsc::UnboundedReceiver<NewSnapshot>,
    bytes: Arc<AtomicU64>,
}

impl WaitingSnapshots {
    /// The next one and its bytes, which count until [`WaitingSnapshots::done`]; `None`, when
    /// there will be no more.
    pub(crate) async fn next(&mut self) -> Option<(NewSnapshot, u64)> {
        let snapshot = self.receiver.recv().await?;
        let bytes = snapshot.bytes();
        Some((snapshot, bytes))
    }

    /// So many bytes wait no longer.
    pub(crate) fn done(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl SnapshotQueue {
    /// An empty queue, and where its snapshots come out.
    pub(crate) fn new() -> (SnapshotQueue, WaitingSnapshots) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let waiting_bytes: Arc<AtomicU64> = Arc::default();
        let waiting = WaitingSnapshots { receiver, bytes: waiting_bytes.clone() };
        (SnapshotQueue { sender, waiting_bytes }, waiting)
    }

    /// Takes a snapshot.
    pub fn push(&self, snapshot: NewSnapshot) {
        self.waiting_bytes.fetch_add(snapshot.bytes(), Ordering::Relaxed);
        // Where nobody stores any more, the recording is at its end: `Live::refused` says why.
        let _ = self.sender.send(snapshot);
    }

    /// Whether the guest must pause, for those that wait to be stored.
    pub fn is_full(&self) -> bool {
        !self.sender.is_closed() && self.waiting_bytes.load(Ordering::Relaxed) > SNAPSHOT_BYTES_MAX
    }
}

/// An open recording.
pub struct Live {
    store: StoreClient,
    id: RecordingId,
    epoch: u64,
    /// Its writer's, who may delete it again.
    pub token: [u8; 16],
    /// Where events go.
    pub chunker: Chunker,
    /// Where snapshots go; taken by whoever makes them, dropped at the end.
    pub snapshots: Option<SnapshotQueue>,
    uploads: JoinHandle<StoreError>,
    /// None, once it has come to its end.
    snapshot_uploads: Option<JoinHandle<Result<()>>>,
    life: Option<SignsOfLife>,
}

impl Live {
    /// Opens the recording and begins to deliver.
    #[boxed]
    pub async fn open(
        store: &StoreClient,
        manifest: &Manifest,
        outbox_dir: &Path,
        outbox_bytes: u64,
        watermarks: &Watermarks,
    ) -> Result<Live> {
        let token: [u8; 16] = rand::random();
        let id = manifest.id;
        let opened = store.open(id, &token, &manifest.encode(), false).await.context("open the recording")?;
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
        let (apart, epoch, span) = (store.apart(), opened.epoch, tracing::Span::current());
        let uploading =
            in_background(move || upload_snapshots(apart, id, epoch, waiting).instrument(span.clone()));
        Ok(Live {
            store: store.clone(),
            id,
            epoch: opened.epoch,
            token,
            chunker,
            snapshots: Some(queue),
            uploads: tokio::spawn(async move { uploader.run().await }.in_current_span()),
            snapshot_uploads: Some(tokio::spawn(uploading)),
            life: None,
        })
    }

    /// Tells the coordinator that this recorder lives; `fenced` is called when it was replaced.
    pub fn show_life(&mut self, coordinator: String, fenced: impl Fn() + Send + 'static) {
        if let Ok(channel) = channel::connect(&coordinator) {
            let coordinator = CoordinatorClient::new(channel);
            self.life = Some(SignsOfLife::show(&coordinator, self.id, self.epoch, fenced));
        }
    }

    /// The same, if there is a coordinator.
    pub(crate) fn show_life_as(&mut self, life: &Option<(String, Arc<dyn Fn() + Send + Sync>)>) {
        if let Some((coordinator, fenced)) = life.clone() {
            self.show_life(coordinator, move || fenced());
        }
    }

    /// The recording.
    pub(crate) fn id(&self) -> RecordingId {
        self.id
    }

    /// Where its events and snapshots go; taken once.
    pub(crate) fn way(&mut self, manifest: &Manifest) -> Option<Way> {
        let (manifest, chunker) = (Arc::new(manifest.clone()), self.chunker.clone());
        Some(Way { manifest, chunker, snapshots: self.snapshots.take()? })
    }

    /// Delivers nothing more of it, and leaves it open: who may end it.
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

    /// Ends when the store takes no more of this recording, with the reason.
    #[boxed]
    pub async fn refused(&mut self) -> String {
        let error = tokio::select! {
            error = &mut self.uploads => error.map_or_else(anyhow::Error::from, anyhow::Error::from),
            error = refusal(&mut self.snapshot_uploads) => error,
        };
        let kept = self.chunker.with_outbox(|outbox| outbox.path().display().to_string());
        let kept = kept.unwrap_or_default();
        format!(
            "the store takes no more of this recording ({error:#}); what it did not take is kept in {kept}"
        )
    }

    /// Delivers the rest and seals. Whoever made snapshots has dropped its queue. `done` is
    /// called when nothing is left to deliver; the store's own tidying comes after that.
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
            why = self.refused() => bail!(why),
        }
        if let Some(uploads) = &mut self.snapshot_uploads {
            let stored = uploads.await;
            self.snapshot_uploads = None;
            stored.context("upload snapshots")??;
        }
        let (events, chunks, last) = self.chunker.end();
        let sealed = self.store.seal(self.id, self.epoch, events, last, is_cut);
        sealed.await.context("seal the recording")?;
        if let Some(outbox) = self.chunker.take_outbox() {
            outbox.remove()?;
        }
        done();
        if chunks > FEW_CHUNKS {
            compact(&self.store, self.id, self.epoch).await;
        }
        // As above: what it holds of a trace goes before the process may end.
        self.uploads.abort();
        let _ended = (&mut self.uploads).await;
        Ok(())
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.uploads.abort();
        if let Some(uploads) = &self.snapshot_uploads {
            uploads.abort();
        }
    }
}

/// Why the task came to its end, if that was an error; otherwise never.
async fn refusal(task: &mut Option<JoinHandle<Result<()>>>) -> anyhow::Error {
    if let Some(running) = task {
        let ended = running.await;
        *task = None;
        if let Err(error) = ended.map_err(anyhow::Error::from).flatten() {
            return error;
        }
    }
    std::future::pending().await
}

/// Runs a task on one thread of its own, which stands back for the guest's. That one is never
/// idle: the runtime's threads, which made requests of a snapshot's blocks all at once, took its
/// core for as long. (It stands back when the guest has ended, too: on a busy host the last snapshots
/// take longer for it.) Dropping what this gives ends the task.
fn in_background<F>(task: impl FnOnce() -> F + Send + 'static) -> impl Future<Output = Result<()>> + Send
where
    F: Future<Output = Result<()>>,
{
    let (mut sender, receiver) = oneshot::channel();
    let spawned = thread::Builder::new().name("snapshots".into()).spawn(move || {
        // Made here: a runtime may not be dropped within another.
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(error.into()))),
        };
        // Linux has it for each thread. Where it can't be had, all is as with the others.
        let _ = rustix::process::nice(NICE);
        let done = runtime.block_on(async {
            tokio::select! {
                () = sender.closed() => None,
                done = task() => Some(done),
            }
        });
        // The task is gone by now, with its part of a trace: whoever waits may end the process.
        if let Some(done) = done {
            let _ = sender.send(done);
        }
    });
    async {
        spawned.context("start the thread of snapshots")?;
        receiver.await.context("the thread of snapshots has ended")?
    }
}

/// Stores snapshots in the order taken: a snapshot's blocks include none of earlier ones.
async fn upload_snapshots(
    store: StoreClient,
    id: RecordingId,
    epoch: u64,
    mut snapshots: WaitingSnapshots,
) -> Result<()> {
    while let Some((mut snapshot, bytes)) = snapshots.next().await {
        let beginning = snapshot.beginning.take();
        if let Some(beginning) = &beginning {
            beginning.bring(&store, id, &snapshot).await.context("store where the recording begins")?;
        }
        loop {
            match snapshot.clone().store(&store, id, epoch).await {
                Ok(()) => break,
                Err(StoreError::Unavailable(_)) => {}
                Err(error) => return Err(error).context("store a snapshot"),
            }
        }
        if let Some(beginning) = beginning {
            beginning.is_whole.store(true, Ordering::Release);
        }
        snapshots.done(bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guest_waits_for_snapshots_only_while_somebody_stores_them() {
        let (queue, waiting) = SnapshotQueue::new();
        let data = Block::Plain(vec![0; SNAPSHOT_BYTES_MAX as usize].into());
        let large = NewSnapshot {
            blocks: [(Hash::ZERO, data)].into(),
            row: v1::SnapshotRow::default(),
            beginning: None,
            list_blocks: builtin_snapshot_blocks,
        };
        queue.push(large.clone());
        assert!(!queue.is_full());
        queue.push(large.clone());
        assert!(queue.is_full());
        drop(waiting);
        assert!(!queue.is_full());
        queue.push(large);
        assert!(!queue.is_full());
    }

    #[tokio::test]
    async fn a_task_in_the_background_stands_back_and_ends_with_who_waits_for_it() -> Result<()> {
        let here = rustix::process::nice(0)?;
        let there = Arc::new(AtomicU64::new(0));
        let seen = there.clone();
        let task = move || async move {
            seen.store(rustix::process::nice(0)? as u64, Ordering::Relaxed);
            bail!("no room")
        };
        assert_eq!(in_background(task).await.map_err(|error| error.to_string()), Err("no room".into()));
        assert_eq!(there.load(Ordering::Relaxed), (here + NICE).min(19) as u64);
        assert_eq!(rustix::process::nice(0)?, here);

        let (held, ended) = oneshot::channel::<()>();
        let waits = in_background(move || async move {
            let _held = held;
            std::future::pending().await
        });
        drop(waits);
        assert!(ended.await.is_err(), "the task was dropped");
        Ok(())
    }

    #[tokio::test]
    async fn only_a_task_that_failed_refuses() {
        let mut task = Some(tokio::spawn(async { Err(anyhow::anyhow!("no room")) }));
        assert_eq!(refusal(&mut task).await.to_string(), "no room");
        let mut task = Some(tokio::spawn(async { Ok(()) }));
        while !task.as_ref().is_none_or(JoinHandle::is_finished) {
            tokio::task::yield_now().await;
        }
        tokio::select! {
            biased;
            error = refusal(&mut task) => assert!(false, "{error}"),
            () = std::future::ready(()) => {}
        }
        assert!(task.is_none());
    }
}
