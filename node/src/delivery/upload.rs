//! Sends the outbox's chunks to the store in order, and releases them once they are acknowledged.
//!
//! Chunks are pipelined up to the credit (a number of bytes) that the store grants. If the stream breaks, a
//! new stream restarts at the oldest unacknowledged chunk. The store recognizes an already committed chunk by
//! its id and acknowledges it again.

use crate::delivery::chunker::Chunker;
use crate::metrics::METRICS;
use heddle_link::boxed;
use heddle_proto::{RecordingId, v1};
use heddle_store::{FULL_PATIENCE, StoreClient, StoreError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The number of bytes that may be in flight before the store has sent its own flow-control limit (the
/// credit).
const FIRST_CREDIT_BYTES: u64 = 1 << 20;
/// The delay before reopening a broken stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// A stream counts as broken if the store does not respond for this long while chunks are in flight.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which an unreachable store is reported. The election of a new leader takes less.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Uploads the chunks of one recording.
pub struct Uploader {
    /// The client for the store.
    pub store: StoreClient,
    /// The recording's id.
    pub recording: RecordingId,
    /// The writer's epoch.
    pub epoch: u64,
    /// The chunker whose outbox supplies the chunks.
    pub chunker: Chunker,
    /// The number of events that the store has committed.
    pub committed: Arc<AtomicU64>,
}

impl Uploader {
    /// Uploads chunks until a permanent error occurs, and returns that error.
    #[boxed]
    pub async fn run(&self) -> StoreError {
        // The current period in which the store is full, and the one in which it does not answer.
        let mut full: Option<Stall> = None;
        let mut outage: Option<Stall> = None;
        loop {
            // Keep flushing events to the outbox file even while no replica is reachable.
            self.chunker.flush(false);
            let tried = self.store.tried(self.recording);
            let started = tokio::time::Instant::now();
            match self.stream().await {
                // The leader's disk is full. Retry for a while, because the leader will hand over to a
                // replica that has free space, if there is one.
                Err(StreamError::Fatal(StoreError::Full(reason))) => {
                    let committed = self.committed.load(Ordering::Relaxed);
                    full.take_if(|stall| stall.committed != committed);
                    let stall = full.get_or_insert_with(|| Stall::new(committed));
                    if stall.since.elapsed() > FULL_PATIENCE {
                        return StoreError::Full(reason);
                    }
                }
                Err(StreamError::Fatal(error)) => return error,
                Err(StreamError::Retry(status)) => {
                    tracing::debug!(%status, "the append stream broke");
                    self.store.redirect(self.recording, tried, &status);
                    let committed = self.committed.load(Ordering::Relaxed);
                    // The stream worked if it delivered events, or if it lasted although an idle guest had none.
                    outage.take_if(|stall| {
                        stall.committed != committed || started.elapsed() > OUTAGE_WARNING_DELAY
                    });
                    let stall = outage.get_or_insert_with(|| Stall::new(committed));
                    if stall.since.elapsed() > OUTAGE_WARNING_DELAY && !stall.is_reported {
                        stall.is_reported = true;
                        tracing::warn!(
                            "the store does not answer ({}); the recorder keeps its events on disk and waits for \
                             the store",
                            status.message()
                        );
                    }
                }
                Ok(()) => {}
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn stream(&self) -> Result<(), StreamError> {
        let mut client = self.store.leader(self.recording).map_err(StreamError::Fatal)?;
        let (sender, requests) = mpsc::channel(64);
        let response =
            tokio::time::timeout(REPLY_TIMEOUT, client.append(ReceiverStream::new(requests))).await;
        let response = response
            .map_err(|_| StreamError::Retry(Status::unavailable("timed out opening the append stream")))?;
        let to_error = |status| StreamError::from_status(status, self.committed.load(Ordering::Relaxed));
        let mut replies = response.map_err(to_error)?.into_inner();
        // The number and size of the chunks that this stream has sent and the store has not yet acknowledged.
        let mut sent = 0usize;
        let mut sent_bytes = 0u64;
        let mut credit = FIRST_CREDIT_BYTES;
        let mut last_reply = tokio::time::Instant::now();
        loop {
            let next_flush = self.chunker.flush(false);
            if sent > 0 && last_reply.elapsed() > REPLY_TIMEOUT {
                return Err(StreamError::Retry(Status::unavailable(
                    "timed out waiting for an acknowledgement",
                )));
            }
            while sent_bytes < credit {
                let next = self.chunker.with_outbox(|outbox| outbox.pending(sent));
                let Some(Ok(Some(chunk))) = next else {
                    if let Some(Err(error)) = next {
                        return Err(StreamError::Fatal(StoreError::Corrupt(error.to_string())));
                    }
                    break;
                };
                if sent == 0 {
                    last_reply = tokio::time::Instant::now();
                }
                sent += 1;
                sent_bytes += chunk.bytes.len() as u64;
                let request = v1::AppendRequest {
                    recording: self.recording.to_vec().into(),
                    epoch: self.epoch,
                    chunk: chunk.bytes,
                    rewrites: false,
                    more: vec![],
                };
                if sender.send(request).await.is_err() {
                    break;
                }
            }
            tokio::select! {
                reply = replies.message() => {
                    let reply = reply.map_err(to_error)?;
                    let reply = reply.ok_or_else(|| StreamError::Retry(Status::unavailable("the store closed the append stream")))?;
                    last_reply = tokio::time::Instant::now();
                    credit = reply.credit_bytes.max(1);
                    let committed = reply.committed_events;
                    let freed = self.chunker.with_outbox(|o| (o.acknowledge(committed), o.is_empty()));
                    let ((count, bytes), is_empty) = freed.unwrap_or_default();
                    if is_empty {
                        self.chunker.delivered.notify_one();
                    }
                    sent = sent.saturating_sub(count);
                    sent_bytes = sent_bytes.saturating_sub(bytes);
                    let before = self.committed.fetch_max(committed, Ordering::Relaxed);
                    let waiting = self.chunker.with_outbox(|outbox| outbox.pending_bytes()).unwrap_or(0);
                    METRICS.record_delivery(committed.saturating_sub(before), waiting);
                }
                () = self.chunker.added.notified() => {}
                () = tokio::time::sleep_until(next_flush.into()) => {}
            }
        }
    }
}

/// A period in which the store commits no events, because it is full or unreachable.
struct Stall {
    /// The time of the first failure.
    since: tokio::time::Instant,
    /// The number of committed events at that time.
    committed: u64,
    /// Whether a warning about this stall has been logged.
    is_reported: bool,
}

impl Stall {
    fn new(committed: u64) -> Stall {
        Stall { since: tokio::time::Instant::now(), committed, is_reported: false }
    }
}

enum StreamError {
    /// A transient error: open a new stream, possibly to another replica.
    Retry(Status),
    /// A permanent error: stop uploading.
    Fatal(StoreError),
}

impl StreamError {
    fn from_status(status: Status, acknowledged: u64) -> StreamError {
        match StoreError::from(status.clone()) {
            StoreError::Gap(stored) if stored < acknowledged => {
                StreamError::Fatal(StoreError::Conflict(format!(
                    "the store has only {stored} of the {acknowledged} events that it had acknowledged, because it was \
                 recovered or restored; the recording cannot continue"
                )))
            }
            // If the store reports missing chunks, retrying fixes that, because a new stream restarts at the
            // oldest unacknowledged chunk.
            StoreError::Unavailable(_) | StoreError::Gap(_) => StreamError::Retry(status),
            error => StreamError::Fatal(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_is_final_only_if_acknowledged_events_are_missing() {
        let error = |acknowledged| StreamError::from_status(Status::out_of_range("22"), acknowledged);
        assert!(matches!(error(22), StreamError::Retry(_)));
        assert!(matches!(error(23), StreamError::Fatal(StoreError::Conflict(_))));
    }
}
