//! Groups events into chunks and adds the chunks to the outbox.

use crate::delivery::outbox::Outbox;
use heddle_proto::{Body, ChunkBuilder, Event, Hash};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The target chunk size. A chunk is closed when it reaches this size or when its events have waited long
/// enough (see `LINGER`), whichever comes first.
const CHUNK_BYTES: usize = 64 << 10;
/// The size at which a large batch of events is split into several chunks. It is far below the limit of the
/// chunk format.
pub(crate) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The maximum time that an event with external input waits for its chunk to fill.
const LINGER: Duration = Duration::from_millis(50);
/// The maximum time that an event without external input waits for its chunk to fill.
///
/// Such events are less urgent, because a replay can derive them from the earlier events. Waiting longer
/// produces fewer chunks for a compute-bound guest, which has almost no external input. That matters because
/// every chunk costs a group commit on the recorder and on three replicas.
const LINGER_WITHOUT_INPUT: Duration = Duration::from_secs(1);

/// Builds chunks from events. The recording threads and the uploader share one chunker through clones.
#[derive(Clone)]
pub struct Chunker {
    inner: Arc<Mutex<Inner>>,
    /// Notified when a chunk is added to the outbox, or when the deadline for closing the open chunk moves
    /// earlier.
    pub added: Arc<Notify>,
    /// Notified when the store has acknowledged every chunk in the outbox.
    pub delivered: Arc<Notify>,
}

struct Inner {
    builder: ChunkBuilder,
    /// The deadline for closing the open chunk, regardless of its size.
    close_at: Option<Instant>,
    /// The number of closed chunks.
    chunks: u64,
    /// The total size of the closed chunks.
    bytes: u64,
    outbox: Option<Outbox>,
}

/// The end of a recording's closed chunks.
pub struct ChunksEnd {
    /// The number of events in the chunks.
    pub events: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The id of the last chunk.
    pub last_chunk: Hash,
}

impl Chunker {
    /// Creates a chunker that adds its chunks to `outbox`.
    pub fn new(builder: ChunkBuilder, outbox: Outbox) -> Chunker {
        let inner = Inner { builder, close_at: None, chunks: 0, bytes: 0, outbox: Some(outbox) };
        Chunker { inner: Arc::new(Mutex::new(inner)), added: Arc::default(), delivered: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Adds events to the open chunk.
    ///
    /// A checkpoint and its async events must be passed in the same call, because the chunk may be closed
    /// after any call.
    pub fn push(&self, events: Vec<Event>) {
        let mut inner = self.lock();
        let has_input = events.iter().any(is_external_input);
        let close_at = Instant::now() + if has_input { LINGER } else { LINGER_WITHOUT_INPUT };
        let is_sooner = has_input && inner.close_at.is_none_or(|at| close_at < at);
        let close_at = inner.close_at.map_or(close_at, |at| at.min(close_at));
        let mut events = events.into_iter().peekable();
        while let Some(event) = events.next() {
            inner.builder.push(&event);
            // Split a large batch so that no chunk exceeds the size limit. Never split just before an async
            // event, because it must stay in the same chunk as its checkpoint.
            let is_step_boundary = events.peek().is_none_or(|next| !next.body.is_async());
            if inner.builder.bytes() >= CHUNK_BYTES_MAX && is_step_boundary {
                self.close(&mut inner);
            }
        }
        // Set the deadline only after the loop. Closing a chunk inside the loop clears the deadline, which
        // would leave the remaining events without one.
        inner.close_at = Some(close_at);
        if inner.builder.bytes() >= CHUNK_BYTES {
            self.close(&mut inner);
        } else if is_sooner {
            self.added.notify_one();
        }
    }

    /// Closes the open chunk if its deadline has passed or `force` is set.
    ///
    /// Returns the time at which to call `flush` again. The caller must also call it when [`Chunker::added`]
    /// is notified.
    pub fn flush(&self, force: bool) -> Instant {
        let mut inner = self.lock();
        let now = Instant::now();
        if force || inner.close_at.is_some_and(|at| at <= now) {
            self.close(&mut inner);
        }
        inner.close_at.unwrap_or(now + LINGER_WITHOUT_INPUT)
    }

    fn close(&self, inner: &mut Inner) {
        inner.close_at = None;
        if let Some(chunk) = inner.builder.take()
            && let Some(outbox) = &mut inner.outbox
        {
            inner.bytes += chunk.bytes.len() as u64;
            outbox.push(chunk);
            inner.chunks += 1;
            self.added.notify_one();
        }
    }

    /// Returns the end of the closed chunks.
    pub fn end(&self) -> ChunksEnd {
        let inner = self.lock();
        let (events, last_chunk) = inner.builder.end();
        ChunksEnd { events, chunks: inner.chunks, last_chunk }
    }

    /// Returns the total size of the closed chunks.
    pub fn bytes(&self) -> u64 {
        self.lock().bytes
    }

    /// Calls `f` with the outbox. Returns `None` if the outbox has been taken.
    pub fn with_outbox<T>(&self, f: impl FnOnce(&mut Outbox) -> T) -> Option<T> {
        self.lock().outbox.as_mut().map(f)
    }

    /// Takes ownership of the outbox when the recording ends.
    pub fn take_outbox(&self) -> Option<Outbox> {
        self.lock().outbox.take()
    }
}

/// Returns whether an event carries information that a replay cannot derive from the earlier events.
fn is_external_input(event: &Event) -> bool {
    !event.body.is_mark() && !matches!(event.body, Body::Checkpoint(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::{AsyncEvent, CheckpointKind, ClockKind, Role};

    #[test]
    fn checks_and_checkpoints_are_not_external_input() {
        let is_external_input = |body: Body| is_external_input(&Event { icount: 0, role: Role::Vcpu, body });
        assert!(is_external_input(Body::Clock { clock: ClockKind::Host, value: 1 }));
        assert!(is_external_input(Body::Async(AsyncEvent::Char { data: vec![b'a'] })));
        assert!(is_external_input(Body::Shutdown { code: 0 }));
        assert!(!is_external_input(Body::Check { value: 1, output: 2 }));
        assert!(!is_external_input(Body::Checkpoint(CheckpointKind::ClockWarpAccount)));
    }
}
