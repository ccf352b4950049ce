//! Stores the data of a guest's 9p replies as blocks, on their way from QEMU's log to the outbox.
//!
//! Events wait here until their blocks are stored, so the log never refers to a missing block. The tap's ring keeps
//! them meanwhile, which bounds the memory, blocks a guest that reads too fast, and preserves them if the node crashes.
//! A reply that keeps its data is just as valid, so recovery and a failed upload simply leave the data in the log.
//! So does `--keep-last`. Recordings do not share such data.

use crate::delivery::is_reachable;
use crate::delivery::writer::SeriesWriter;
use crate::files::blocks::put_missing;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_proto::{Body, Event, Hash, RecordingId};
use heddle_qemu::shared_folder::{StoredReply, movable_bytes};
use heddle_store::StoreClient;
use std::collections::HashMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The amount of log that is stored at once, which is a quarter of the ring.
const BATCH_BYTES: usize = 8 << 20;
/// The longest wait for a batch to fill. Recordings share a pack only if one batch needs half of it, so short batches
/// would store the same files again.
const BATCH_TIME: Duration = Duration::from_secs(5);
/// The time after a failed upload for which replies keep their data, so that an outage does not hold up every batch.
const RETRY_DELAY: Duration = Duration::from_secs(120);
/// The interval between checks for an outage during an upload.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The size of a typical event in QEMU's log.
const EVENT_BYTES: usize = 16;

/// The thread that stores the replies of one recording.
pub(super) struct ReplyUploader {
    sender: Sender<Vec<Event>>,
    thread: JoinHandle<()>,
}

/// The state of that thread.
struct Worker {
    store: StoreClient,
    id: RecordingId,
    runtime: Handle,
    out: SeriesWriter,
}

impl ReplyUploader {
    /// Starts to pass events on to `out`, which writes the recording `id`.
    pub(super) fn start(store: StoreClient, id: RecordingId, out: SeriesWriter) -> Result<ReplyUploader> {
        let (sender, receiver) = channel();
        let worker = Worker { store, id, runtime: Handle::current(), out };
        let thread = std::thread::Builder::new().name("replies".into()).spawn(move || worker.run(&receiver));
        Ok(ReplyUploader { sender, thread: thread.context("cannot start a thread")? })
    }

    /// Queues events. A checkpoint and its async events must be passed in the same call.
    pub(super) fn push(&self, events: Vec<Event>) {
        // Sending fails only if the thread has panicked, which `finish` reports.
        let _ = self.sender.send(events);
    }

    /// Waits until all events have been passed on.
    pub(super) fn finish(self) -> Result<()> {
        drop(self.sender);
        self.thread.join().ok().context("the thread that stores the 9p replies panicked")
    }
}

impl Worker {
    fn run(&self, receiver: &Receiver<Vec<Event>>) {
        let size = |events: &[Event]| {
            events.iter().map(|event| EVENT_BYTES + movable_bytes(&event.body)).sum::<usize>()
        };
        let mut retry_at = Instant::now();
        while let Ok(mut batch) = receiver.recv() {
            let is_stored = Instant::now() >= retry_at && self.out.truncation().is_none();
            if is_stored && batch.iter().any(|event| movable_bytes(&event.body) > 0) {
                let deadline = Instant::now() + BATCH_TIME;
                let mut bytes = size(&batch);
                while bytes < BATCH_BYTES
                    && let Some(left) = deadline.checked_duration_since(Instant::now())
                    && let Ok(more) = receiver.recv_timeout(left)
                {
                    bytes += size(&more);
                    batch.extend(more);
                }
                match self.runtime.block_on(self.store_blocks(&batch)) {
                    Ok(stored) => stored.into_iter().for_each(|(at, body)| batch[at].body = body),
                    Err(error) => {
                        retry_at = Instant::now() + RETRY_DELAY;
                        tracing::warn!(
                            "keeping shared files in the log, because storing them failed: {error:#}"
                        );
                    }
                }
            }
            self.out.events(batch);
        }
    }

    /// Stores the data of the large replies. Returns the index and the stored form of each.
    async fn store_blocks(&self, events: &[Event]) -> Result<Vec<(usize, Body)>> {
        let mut stored = vec![];
        let mut hashes = vec![];
        let mut contents = HashMap::<Hash, &[u8]>::new();
        for (at, event) in events.iter().enumerate() {
            let Some((reply, blocks)) = StoredReply::split(&event.body) else { continue };
            for (part, block) in reply.blocks.iter().zip(blocks) {
                if contents.insert(part.hash, block).is_none() {
                    hashes.push(part.hash);
                }
            }
            stored.push((at, reply.to_event()));
        }
        let read = |missing: Vec<Hash>| {
            std::future::ready(Ok(missing
                .iter()
                .map(|hash| Bytes::copy_from_slice(contents[hash]))
                .collect()))
        };
        // The guest may be waiting for room in the ring, so give up sooner than the upload would.
        let outage = async {
            let store = self.store.apart();
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if !is_reachable(&store, self.id).await {
                    return;
                }
            }
        };
        tokio::select! {
            uploaded = put_missing(&self.store, self.id, &hashes, usize::MAX, read) => uploaded.map(|()| stored),
            () = outage => anyhow::bail!("the store does not answer"),
        }
    }
}
