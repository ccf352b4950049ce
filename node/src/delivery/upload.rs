//! Sends the outbox's chunks to the store in order, and releases them once they are acknowledged.
//!
//! Chunks are pipelined up to the credit (a number of bytes) that the store grants. If the stream breaks, the uploader
//! resumes the recording, and a new stream starts after the last committed chunk. The store recognizes a chunk that
//! it has committed in the meantime by its id, and acknowledges it again.

use crate::delivery::chunker::Chunker;
use crate::delivery::destination::Destination;
use crate::host::metrics::METRICS;
use heddle_link::backoff::Backoff;
use heddle_link::boxed;
use heddle_proto::v1;
use heddle_store::{FULL_PATIENCE, StoreError, append_request};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// The number of bytes that may be in flight before the store has sent its own flow-control limit (the
/// credit).
const FIRST_CREDIT_BYTES: u64 = 1 << 20;
/// The bounds of the delay before reopening a broken stream.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(50);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time after which an unreachable store counts as an outage. The election of a new leader takes less.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);

/// Uploads the chunks of one recording.
pub(super) struct Uploader {
    pub(super) to: Destination,
    /// The chunker whose outbox supplies the chunks.
    pub(super) chunker: Chunker,
    /// The number of events that the store has committed.
    pub(super) committed: Arc<AtomicU64>,
    /// Notified when there may be a chunk to send, or credit for it.
    pub(super) sendable: Notify,
}

/// The chunks that one stream has sent and the store has not acknowledged yet.
struct InFlight {
    chunks: usize,
    bytes: u64,
    credit_bytes: u64,
}

/// A period in which the store commits no events, because it is full or unreachable.
struct Stall {
    /// The time of the first failure.
    since: Instant,
    /// The number of committed events at that time.
    committed: u64,
    full_since: Option<Instant>,
    backoff: Backoff,
    is_reported: bool,
}

impl Uploader {
    /// Uploads chunks until a permanent error occurs or the recorder stops waiting for the store, and returns the error.
    #[boxed]
    pub(super) async fn run(&self) -> StoreError {
        tokio::select! {
            error = self.stream_with_retries() => error,
            never = self.close_chunks() => match never {},
        }
    }

    /// Moves events to the outbox file when they are due, even while no replica is reachable.
    async fn close_chunks(&self) -> Infallible {
        loop {
            let next_flush = self.chunker.flush(false);
            self.sendable.notify_one();
            let _ = tokio::time::timeout_at(next_flush.into(), self.chunker.added.notified()).await;
        }
    }

    async fn stream_with_retries(&self) -> StoreError {
        let mut error = self.stream().await;
        let mut stall = self.new_stall();
        loop {
            tracing::debug!(%error, "the append stream broke");
            match &error {
                StoreError::Unavailable(reason) if stall.since.elapsed() > OUTAGE_DELAY => {
                    if !self.to.is_patient() {
                        return error;
                    }
                    if !std::mem::replace(&mut stall.is_reported, true) {
                        tracing::warn!(
                            "the store does not answer ({reason}); the recorder keeps its events on disk and waits for the store"
                        );
                    }
                }
                // A leader whose disk is full hands over to a replica that has free space, if there is one.
                StoreError::Full(_)
                    if stall.full_since.get_or_insert_with(Instant::now).elapsed() < FULL_PATIENCE => {}
                StoreError::Unavailable(_) | StoreError::Gap(_) | StoreError::Sealed => {}
                _ => return error,
            }
            stall.backoff.wait().await;
            error = match self.catch_up().await {
                Err(error @ StoreError::Unavailable(_)) => error,
                Err(error) => return error,
                Ok(()) => {
                    let is_idle = self.chunker.with_outbox(|outbox| outbox.is_empty()).unwrap_or(true);
                    let error = self.stream().await;
                    if is_idle || self.committed.load(Ordering::Relaxed) != stall.committed {
                        stall = self.new_stall();
                    }
                    error
                }
            };
        }
    }

    fn new_stall(&self) -> Stall {
        Stall {
            since: Instant::now(),
            committed: self.committed.load(Ordering::Relaxed),
            full_since: None,
            backoff: Backoff::new(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX),
            is_reported: false,
        }
    }

    /// Reopens the recording if it was truncated, and releases the chunks whose acknowledgement was lost.
    async fn catch_up(&self) -> Result<(), StoreError> {
        let stored = self.to.resume().await?.committed_events;
        let acknowledged = self.committed.load(Ordering::Relaxed);
        if stored < acknowledged {
            return Err(StoreError::Conflict(format!(
                "the store has only {stored} of the {acknowledged} events that it had acknowledged, because it was \
                 recovered or restored; the recording cannot continue"
            )));
        }
        self.acknowledge(stored);
        Ok(())
    }

    /// Uploads chunks on one stream until it fails.
    async fn stream(&self) -> StoreError {
        let (sender, requests) = mpsc::channel(64);
        let in_flight = Mutex::new(InFlight { chunks: 0, bytes: 0, credit_bytes: FIRST_CREDIT_BYTES });
        let on_reply = |reply: v1::AppendReply| {
            let (chunks, bytes) = self.acknowledge(reply.committed_events);
            let mut in_flight = in_flight.lock();
            in_flight.chunks = in_flight.chunks.saturating_sub(chunks);
            in_flight.bytes = in_flight.bytes.saturating_sub(bytes);
            in_flight.credit_bytes = reply.credit_bytes.max(1);
            self.sendable.notify_one();
        };
        let sending = async {
            loop {
                let next = self.next_request(&mut in_flight.lock());
                match next {
                    // If the stream has ended, its replies say why.
                    Ok(Some(request)) => drop(sender.send(request).await),
                    Ok(None) => self.sendable.notified().await,
                    Err(error) => return StoreError::Corrupt(error.to_string()),
                }
            }
        };
        let streaming =
            self.to.store.append_stream(self.to.id, Box::pin(ReceiverStream::new(requests)), on_reply);
        tokio::select! {
            ended = streaming => ended.err().unwrap_or(StoreError::Unavailable("the append stream ended".into())),
            error = sending => error,
        }
    }

    fn next_request(&self, in_flight: &mut InFlight) -> anyhow::Result<Option<v1::AppendRequest>> {
        if in_flight.bytes >= in_flight.credit_bytes {
            return Ok(None);
        }
        let next = self.chunker.with_outbox(|outbox| outbox.pending(in_flight.chunks)).transpose()?;
        Ok(next.flatten().map(|chunk| {
            in_flight.chunks += 1;
            in_flight.bytes += chunk.bytes.len() as u64;
            append_request(&chunk, self.to.epoch)
        }))
    }

    /// Releases the chunks below event `committed`, and returns their number and size.
    fn acknowledge(&self, committed: u64) -> (usize, u64) {
        let released = self.chunker.with_outbox(|outbox| {
            let released = outbox.acknowledge(committed);
            let before = self.committed.fetch_max(committed, Ordering::Relaxed);
            METRICS.record_delivery(committed.saturating_sub(before), outbox.pending_bytes());
            if outbox.is_empty() {
                self.chunker.delivered.notify_one();
            }
            released
        });
        released.unwrap_or_default()
    }
}
