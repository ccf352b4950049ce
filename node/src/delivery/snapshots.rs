//! Queues a recording's snapshots, and uploads them in order.

use crate::delivery::destination::Destination;
use crate::files::blocks::{BlockCache, ListBlocks, builtin_snapshot_blocks, put_missing, referenced_blocks};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::{Block, Hash, Manifest, Position, RecordingId, SnapshotPlace, v1};
use heddle_replay_engine::Snapshot;
use heddle_store::{StoreClient, StoreError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum size of the snapshots that are queued for upload. Above this size, the guest pauses.
const SNAPSHOT_BYTES_MAX: u64 = 256 << 20;
/// The number of blocks per request when a start snapshot's blocks are copied from the previous recording.
const COPY_BATCH_BLOCKS: usize = 256;
/// With `--keep-last`, a new recording starts at a snapshot of the previous recording. This is the interval
/// between checks for whether the previous recording has stored that snapshot.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A snapshot that has not been stored yet.
#[derive(Clone)]
pub struct NewSnapshot {
    /// The blocks to upload. Blocks that earlier snapshots contain are omitted.
    pub blocks: Vec<(Hash, Block)>,
    /// The snapshot's metadata.
    pub row: v1::SnapshotRow,
    /// Set if the recording starts at this snapshot.
    pub(crate) origin: Option<TailOrigin>,
    /// Lists all blocks of the snapshot, including those that earlier snapshots already stored.
    pub(crate) list_blocks: ListBlocks,
}

/// The origin of a recording that starts in the middle of a previous recording. Most blocks of its start
/// snapshot are already stored for the previous recording.
#[derive(Clone)]
pub(crate) struct TailOrigin {
    /// The manifest of the previous recording.
    pub(crate) previous: Arc<Manifest>,
    /// Set once the start snapshot is completely stored.
    pub(crate) is_stored: Arc<AtomicBool>,
}

impl TailOrigin {
    /// Copies the blocks of the guest's files and of `snapshot` from the previous recording to the recording
    /// `id`.
    async fn copy_blocks(&self, store: &StoreClient, id: RecordingId, snapshot: &NewSnapshot) -> Result<()> {
        let other = store.reading(self.previous.id);
        let icount = snapshot.row.icount;
        while !store.get(self.previous.id).await?.snapshots.iter().any(|stored| stored.icount == icount) {
            tokio::time::sleep(SNAPSHOT_POLL_INTERVAL).await;
        }
        // Both recordings contain this snapshot, but under different event numbers. Only the root block
        // contains the event number, so the other blocks are shared.
        let place = SnapshotPlace::try_from(&snapshot.row)?;
        let own_root = place.root;
        let root =
            snapshot.blocks.iter().find(|(hash, _)| *hash == place.root).and_then(|(_, root)| root.plain());
        let root = root.context("the start snapshot has no root block")?;
        let manifest = self.previous.clone();
        let mut source = BlockCache::with_blocks(other.clone(), vec![(place.root, root)]);
        let list_blocks = snapshot.list_blocks;
        let hashes = tokio::task::spawn_blocking(move || {
            referenced_blocks(&manifest, &[place], list_blocks, &mut source)
        })
        .await??;
        let hashes: Vec<Hash> = hashes.into_iter().filter(|hash| *hash != own_root).collect();
        let read = |part: Vec<Hash>| {
            let other = other.clone();
            async move { anyhow::Ok(other.get_blocks(&part).await?) }
        };
        put_missing(store, id, &hashes, COPY_BATCH_BLOCKS, read).await
    }
}

impl From<Snapshot> for NewSnapshot {
    fn from(snapshot: Snapshot) -> NewSnapshot {
        let Position { icount, event } = snapshot.position;
        let place = SnapshotPlace { icount, event, root: snapshot.root, digest: snapshot.digest };
        NewSnapshot {
            blocks: snapshot.blocks,
            row: (&place).into(),
            origin: None,
            list_blocks: builtin_snapshot_blocks,
        }
    }
}

impl NewSnapshot {
    /// Stores the snapshot for the recording `id`, as the writer with the given epoch. The blocks are stored
    /// first, so that the metadata never refers to missing blocks.
    #[boxed]
    pub async fn store(self, store: &StoreClient, id: RecordingId, epoch: u64) -> Result<(), StoreError> {
        store.put_blocks(id, self.blocks).await?;
        store.add_snapshot(id, epoch, self.row).await
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|(_, block)| block.held_bytes() as u64).sum()
    }
}

/// The sending side of a FIFO queue of snapshots to upload.
#[derive(Clone)]
pub struct SnapshotQueue {
    sender: mpsc::UnboundedSender<NewSnapshot>,
    waiting_bytes: Arc<AtomicU64>,
}

/// The receiving side of a [`SnapshotQueue`].
pub(crate) struct WaitingSnapshots {
    receiver: mpsc::UnboundedReceiver<NewSnapshot>,
    bytes: Arc<AtomicU64>,
    /// The snapshot that [`upload_snapshots`] has taken from the queue, until it is stored.
    uploading: Option<NewSnapshot>,
}

impl WaitingSnapshots {
    /// Returns the next snapshot and its size, or `None` once all senders are dropped. The size counts
    /// against the queue's limit until it is passed to [`WaitingSnapshots::done`].
    pub(crate) async fn next(&mut self) -> Option<(NewSnapshot, u64)> {
        let snapshot = self.receiver.recv().await?;
        let bytes = snapshot.bytes();
        Some((snapshot, bytes))
    }

    /// Removes the snapshots that are not stored yet.
    pub(super) fn take_all(&mut self) -> Vec<NewSnapshot> {
        self.uploading
            .take()
            .into_iter()
            .chain(std::iter::from_fn(|| self.receiver.try_recv().ok()))
            .collect()
    }

    /// Subtracts the size of an uploaded snapshot from the queue's total.
    pub(crate) fn done(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl SnapshotQueue {
    /// Creates an empty queue and its receiver.
    pub(crate) fn new() -> (SnapshotQueue, WaitingSnapshots) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let waiting_bytes: Arc<AtomicU64> = Arc::default();
        let waiting = WaitingSnapshots { receiver, bytes: waiting_bytes.clone(), uploading: None };
        (SnapshotQueue { sender, waiting_bytes }, waiting)
    }

    /// Queues a snapshot for upload.
    pub fn push(&self, snapshot: NewSnapshot) {
        self.waiting_bytes.fetch_add(snapshot.bytes(), Ordering::Relaxed);
        // Sending fails only if the uploader has stopped. The recording then fails with the uploader's error.
        let _ = self.sender.send(snapshot);
    }

    /// Returns whether the guest must pause because too much snapshot data is waiting for upload.
    pub fn is_full(&self) -> bool {
        !self.sender.is_closed() && self.waiting_bytes.load(Ordering::Relaxed) > SNAPSHOT_BYTES_MAX
    }
}

/// Stores snapshots in the order in which they were taken, because each snapshot omits the blocks of earlier
/// ones.
pub(super) async fn upload_snapshots(to: Destination, snapshots: &mut WaitingSnapshots) -> Result<()> {
    while let Some((snapshot, bytes)) = snapshots.next().await {
        let snapshot = &*snapshots.uploading.insert(snapshot);
        if let Some(origin) = &snapshot.origin {
            let copying = to.patiently(|| origin.copy_blocks(&to.store, to.id, snapshot));
            copying.await.context("cannot store the recording's start snapshot")?;
        }
        let storing =
            to.patiently(|| async { Ok(snapshot.clone().store(&to.store, to.id, to.epoch).await?) });
        storing.await.context("cannot store a snapshot")?;
        if let Some(origin) = snapshots.uploading.take().and_then(|snapshot| snapshot.origin) {
            origin.is_stored.store(true, Ordering::Release);
        }
        snapshots.done(bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_queue_is_never_full_without_a_receiver() {
        let (queue, waiting) = SnapshotQueue::new();
        let data = Block::Plain(vec![0; SNAPSHOT_BYTES_MAX as usize].into());
        let large = NewSnapshot {
            blocks: [(Hash::ZERO, data)].into(),
            row: v1::SnapshotRow::default(),
            origin: None,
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
}
