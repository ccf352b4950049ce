//! Compacts the chunks of a sealed recording.
//!
//! A live recording is split into small chunks to keep the commit latency low. After sealing, the same events
//! are rewritten as large chunks, which need about a third of the space. Each new chunk is decoded and
//! compared with the original events before it is sent.

use anyhow::{Context, Result, ensure};
use heddle_link::boxed;
use heddle_proto::{Chunk, ChunkBuilder, Event, Hash, RecordingId, v1};
use heddle_store::{StoreClient, append_request};
use std::time::Duration;
use tokio::time::Instant;

/// The target size of a compacted chunk's payload, before compression. A payload of this size holds over half
/// a million events that carry no data. It is far enough below the format's payload limit that one more event
/// of any size still fits.
pub const LARGE_BYTES: usize = 3 << 19;
/// The maximum number of events to read per request.
const WINDOW_EVENTS: u64 = 1 << 19;
/// The approximate number of uncompressed payload bytes to read per request.
const WINDOW_BYTES: u64 = 32 << 20;
const ATTEMPTS: u32 = 3;
/// The delay before compaction is retried, for example after a replica has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An attempt that fails after this long is not repeated, because the store is unreachable or the link is slow.
const RETRIED_WITHIN: Duration = Duration::from_secs(5);
/// The timeout for all compaction attempts together. Saving space is not worth a longer wait.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Recordings with at most this many chunks are not compacted, because compaction would double the time that
/// it takes to finish such a short recording.
pub(crate) const FEW_CHUNKS: u64 = 8;

/// Compacts a sealed recording if it has many chunks. Failures are only logged, because the recording is
/// complete without compaction.
#[boxed]
pub async fn compact(store: &StoreClient, id: RecordingId, epoch: u64) {
    let tries = async {
        for left in (0..ATTEMPTS).rev() {
            let started = Instant::now();
            match rewrite(store, id, epoch, LARGE_BYTES).await {
                Ok(()) => return,
                Err(error) if left > 0 && started.elapsed() < RETRIED_WITHIN => {
                    tracing::debug!("cannot compact recording {id}, will retry: {error:#}");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return tracing::warn!("cannot compact recording {id}: {error:#}"),
            }
        }
    };
    if tokio::time::timeout(COMPACTION_TIMEOUT, tries).await.is_err() {
        tracing::warn!("cannot compact recording {id}: timed out waiting for the store");
    }
}

/// Replaces the chunks of a sealed recording with chunks of about `large_bytes` each. Does nothing if the
/// recording has few chunks or is already compacted.
#[boxed]
pub async fn rewrite(store: &StoreClient, id: RecordingId, epoch: u64, large_bytes: usize) -> Result<()> {
    let row = store.get(id).await?;
    let rewritten_from = Hash::from_slice(&row.rewritten_from)?;
    if row.chunks <= FEW_CHUNKS || rewritten_from != Hash::ZERO {
        return Ok(());
    }
    let old = Hash::from_slice(&row.last_chunk)?;
    let mut compactor = Compactor { builder: ChunkBuilder::resume(id, 0, old), events: vec![], large_bytes };
    let window = events_per_read(&row);
    let mut last = old;
    let mut from = 0;
    let end = row.committed_events;
    while from < end {
        let chunks = store.read(id, from, (from + window).min(end)).await?;
        let next = chunks
            .last()
            .with_context(|| format!("the log ends early, at event {from} of {end}"))?
            .header
            .end_event();
        let step = move || compactor.take(&chunks, next == end).map(|merged| (compactor, merged));
        let merged;
        (compactor, merged) =
            tokio::task::spawn_blocking(step).await.context("the compaction task failed")??;
        from = next;
        last = merged.last().map_or(last, Chunk::id);
        let requests = Vec::from_iter(
            merged.iter().map(|chunk| v1::AppendRequest { rewrites: true, ..append_request(chunk, epoch) }),
        );
        store.append_stream(id, Box::pin(tokio_stream::iter(requests)), drop).await?;
    }
    store.adopt(id, epoch, old, last).await?;
    Ok(())
}

/// Returns the number of events to read per request, based on the recording's average event size.
pub(crate) fn events_per_read(row: &v1::RecordingRow) -> u64 {
    let bytes_per_event = (row.bytes_raw / row.committed_events.max(1)).max(1);
    (WINDOW_BYTES / bytes_per_event).clamp(1, WINDOW_EVENTS)
}

/// Merges small chunks into large ones.
struct Compactor {
    builder: ChunkBuilder,
    /// The events in `builder`, kept to verify the finished chunk.
    events: Vec<Event>,
    large_bytes: usize,
}

impl Compactor {
    fn take(&mut self, chunks: &[Chunk], is_last: bool) -> Result<Vec<Chunk>> {
        let mut merged = vec![];
        for chunk in chunks {
            for event in chunk.events()? {
                // Never split between a checkpoint and its async events.
                if self.builder.raw_bytes() >= self.large_bytes && !event.body.is_async() {
                    merged.extend(self.close()?);
                }
                self.builder.push(&event);
                self.events.push(event);
            }
        }
        if is_last {
            merged.extend(self.close()?);
        }
        Ok(merged)
    }

    fn close(&mut self) -> Result<Option<Chunk>> {
        let Some(chunk) = self.builder.take() else { return Ok(None) };
        ensure!(chunk.events()? == self.events, "a compacted chunk does not decode to the original events");
        self.events.clear();
        Ok(Some(chunk))
    }
}
