//! The streaming RPCs that append chunks to a recording and read them back, both with flow control.

use crate::raft::{Answer, RequestError};
use crate::repair::reader::Reader;
use crate::service::archived_log::ArchivedLog;
use crate::service::authorization::Authorizer;
use crate::service::detached::Detached;
use crate::service::metrics::METRICS;
use crate::service::placement::Placements;
use crate::service::recordings::recording_row;
use crate::service::shards::Shards;
use crate::service::{ReplyStream, internal, recording_id};
use crate::state::apply::CommandOutcome;
use crate::state::catalog::Catalog;
use crate::state::command::{Command, Proposal};
use crate::state::schema::RecordingState;
use bytes::{Bytes, BytesMut};
use heddle_link::caller::Caller;
use heddle_link::telemetry::part_of_trace;
use heddle_proto::{Chunk, RecordingId, v1};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tracing::Instrument;

/// The maximum number of bytes that one append stream may have in flight.
const CREDIT_BYTES: u64 = 16 << 20;
/// The maximum number of requests that one append stream may have in flight.
const IN_FLIGHT: usize = 1024;
/// The maximum number of append replies that a client may leave unread. A separate limit is needed because
/// replies do not count against the limit on bytes in flight.
const UNREAD_MAX: usize = 16 << 10;
/// The maximum number of additional chunks in one append request.
const MORE_MAX: usize = 4095;
/// The maximum total size of an append request with several chunks, in bytes.
const MORE_BYTES_MAX: usize = 1 << 20;
/// The number of chunks that are read ahead of the client.
const READ_AHEAD: usize = 4;
/// The longest interval between checks for new chunks when a client follows a live recording.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The time without progress after which an append stream fails. A replica whose disk hangs still answers pings, so its
/// clients would otherwise wait forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Fails with `UNAVAILABLE` if one step of an append takes too long.
async fn unless_stalled<T>(step: impl Future<Output = T>) -> Result<T, Status> {
    let stalled = |_| Status::unavailable("the replica commits nothing; check its disk");
    tokio::time::timeout(STALL_TIMEOUT, step).await.map_err(stalled)
}

/// An append in flight.
struct Pending {
    answer: oneshot::Receiver<Answer>,
    /// The permits from the per-stream and the global byte limit.
    permits: [OwnedSemaphorePermit; 2],
    started: Instant,
}

/// The state of one append stream.
struct Writer {
    caller: Caller,
    /// Enforces the stream's limit on bytes in flight, even if the client ignores flow control.
    share: Arc<Semaphore>,
    /// The recording that the stream last wrote to, and that recording's shard.
    last_target: Option<(RecordingId, u32)>,
}

/// Serves the streams that append and read chunks.
pub(crate) struct Streams {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    placements: Arc<Placements>,
    authorizer: Arc<Authorizer>,
    detached: Arc<Detached>,
}

impl Streams {
    pub(crate) fn new(
        shards: Arc<Shards>,
        reader: Reader,
        placements: Arc<Placements>,
        authorizer: Arc<Authorizer>,
        detached: Arc<Detached>,
    ) -> Streams {
        Streams { shards, catalog: reader.catalog.clone(), reader, placements, authorizer, detached }
    }

    pub(crate) fn append_stream(
        self: &Arc<Self>,
        caller: Caller,
        requests: Streaming<v1::AppendRequest>,
    ) -> ReplyStream<v1::AppendReply> {
        let (replies, stream) = mpsc::channel(UNREAD_MAX);
        let (sender, proposed) = mpsc::channel::<Pending>(IN_FLIGHT);
        let streams = self.clone();
        let failed = replies.clone();
        tokio::spawn(async move {
            let mut requests = requests;
            let share = Arc::new(Semaphore::new(CREDIT_BYTES as usize));
            let mut writer = Writer { caller, share, last_target: None };
            while let Some(request) = requests.next().await {
                let step = async { unless_stalled(streams.append_one(request?, &mut writer)).await? };
                match step.await {
                    Ok(pending) => {
                        if sender.send(pending).await.is_err() {
                            return;
                        }
                    }
                    Err(status) => {
                        let _ = failed.send(Err(status)).await;
                        return;
                    }
                }
            }
        });
        let commit = part_of_trace(|| tracing::info_span!("commit"));
        tokio::spawn(self.clone().answer(proposed, replies).instrument(commit));
        ReceiverStream::new(stream)
    }

    async fn append_one(&self, request: v1::AppendRequest, writer: &mut Writer) -> Result<Pending, Status> {
        let started = Instant::now();
        let recording = recording_id(&request.recording)?;
        let shard = match writer.last_target {
            Some((id, shard)) if id == recording => shard,
            _ => {
                self.authorizer.authorize(&writer.caller, recording).await?;
                self.placements.shard_of(recording, false).await?
            }
        };
        writer.last_target = Some((recording, shard));
        let bytes = request.chunk.len() + request.more.iter().map(Bytes::len).sum::<usize>();
        let is_too_much = request.more.len() > MORE_MAX || bytes > MORE_BYTES_MAX || request.rewrites;
        if !request.more.is_empty() && is_too_much {
            let message = format!(
                "an append with several chunks may have at most {MORE_MAX} chunks after the first and {MORE_BYTES_MAX} bytes in total, and cannot be used to rewrite a log"
            );
            return Err(Status::invalid_argument(message));
        }
        let share = bytes.clamp(1, CREDIT_BYTES as usize) as u32;
        let share = writer.share.clone().acquire_many_owned(share).await;
        let share = share.map_err(|_| Status::unavailable("the store is stopping"))?;
        let permits = [share, self.shards.reserve(bytes).await?];
        // Validate each chunk's header, length and payload hash before proposing anything.
        let parse = |bytes| Chunk::parse(bytes).map_err(|error| Status::invalid_argument(error.to_string()));
        let epoch = request.epoch;
        let first = parse(request.chunk)?;
        let (command, bulk) = if request.rewrites {
            (Command::Rewrite { recording, epoch }, first.bytes)
        } else if request.more.is_empty() {
            (Command::Append { recording, epoch }, first.bytes)
        } else {
            let mut all = BytesMut::with_capacity(bytes);
            let mut lengths = vec![first.bytes.len() as u32];
            all.extend_from_slice(&first.bytes);
            for more in request.more {
                let chunk = parse(more)?;
                lengths.push(chunk.bytes.len() as u32);
                all.extend_from_slice(&chunk.bytes);
            }
            (Command::AppendMany { recording, epoch, lengths }, all.freeze())
        };
        Ok(Pending { answer: self.shards.submit(shard, Proposal { command, bulk }), permits, started })
    }

    /// Sends the replies in request order. Appends that are committed together share one reply.
    async fn answer(
        self: Arc<Self>,
        mut proposed: mpsc::Receiver<Pending>,
        replies: mpsc::Sender<Result<v1::AppendReply, Status>>,
    ) {
        let mut next: Option<Pending> = None;
        loop {
            let pending = match next.take() {
                Some(pending) => Some(pending),
                None => proposed.recv().await,
            };
            let Some(Pending { mut answer, permits, started }) = pending else { return };
            let mut answer = match unless_stalled(&mut answer).await {
                Ok(answer) => answer.unwrap_or(Err(RequestError::Stopped)),
                Err(status) => {
                    let _ = replies.try_send(Err(status));
                    // Keep the permits while the replica still holds the data, so that retries cannot exhaust its memory.
                    return drop(answer.await);
                }
            };
            METRICS.appended(started);
            drop(permits);
            while answer.as_ref().is_ok_and(|outcome| !matches!(outcome, CommandOutcome::Refused(_))) {
                let Ok(Pending { answer: mut later, permits, started }) = proposed.try_recv() else { break };
                match later.try_recv() {
                    Ok(later) => {
                        answer = later;
                        METRICS.appended(started);
                    }
                    Err(oneshot::error::TryRecvError::Empty) => {
                        next = Some(Pending { answer: later, permits, started });
                        break;
                    }
                    Err(oneshot::error::TryRecvError::Closed) => answer = Err(RequestError::Stopped),
                }
            }
            let reply = self.shards.outcome(answer).map(|outcome| match outcome {
                CommandOutcome::Committed { events } => {
                    v1::AppendReply { committed_events: events, credit_bytes: CREDIT_BYTES }
                }
                _ => v1::AppendReply::default(),
            });
            let is_error = reply.is_err();
            match replies.try_send(reply) {
                Ok(()) if !is_error => {}
                Err(TrySendError::Full(_)) => {
                    return tracing::warn!(
                        "closing an append stream because the client does not read its replies"
                    );
                }
                _ => return,
            }
        }
    }

    pub(crate) async fn read_stream(
        self: &Arc<Self>,
        r: v1::ReadRequest,
    ) -> Result<ReplyStream<v1::ReadReply>, Status> {
        let id = recording_id(&r.recording)?;
        let shard = self.placements.shard_of(id, false).await?;
        self.shards.read_index(shard).await?;
        recording_row(&self.catalog, shard, id)?;
        let from = match r.by_icount {
            true => self.catalog.event_at(shard, id, r.from_icount).map_err(internal)?,
            false => r.from_event,
        };
        let bounds = Bounds {
            from_icount: if r.by_icount { r.from_icount } else { 0 },
            to_event: if r.to_event == 0 || r.by_icount { u64::MAX } else { r.to_event },
            to_icount: if r.to_icount == 0 || !r.by_icount { u64::MAX } else { r.to_icount },
        };
        let (replies, stream) = mpsc::channel(READ_AHEAD);
        let streams = self.clone();
        tokio::spawn(async move {
            let reading = streams.send_chunks(shard, id, from, bounds, r.follow, &replies);
            if let Err(status) = reading.await {
                let _ = replies.send(Err(status)).await;
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    async fn send_chunks(
        &self,
        shard: u32,
        id: RecordingId,
        mut from: u64,
        bounds: Bounds,
        follows: bool,
        replies: &mpsc::Sender<Result<v1::ReadReply, Status>>,
    ) -> Result<(), Status> {
        while from < bounds.to_event {
            // Subscribe before checking, so that a change in between is not missed.
            let changed = self.catalog.changed().notified();
            let (key, chunks) = self.catalog.chunks_at(shard, id, from).map_err(internal)?;
            // The log may have been rewritten into larger chunks since the last iteration, which changes the
            // chunk boundaries.
            if chunks.first().is_none_or(|chunk| chunk.first_event > from) {
                let row = recording_row(&self.catalog, shard, id)?;
                if from < row.chain.events {
                    if let Some(layout) = self.detached.layout(id).await? {
                        if layout.last_chunk != row.chain.last_chunk {
                            return Err(Status::data_loss(format!(
                                "the archive has another log for recording {id}"
                            )));
                        }
                        let log = ArchivedLog { reader: &self.reader, id, layout: &layout };
                        return send_archived_chunks(&log, from, &bounds, replies).await;
                    }
                    // The chunk has arrived, or the recording was attached, since the rows were read.
                    if self.catalog.chunks_at(shard, id, from).map_err(internal)?.1.is_empty() {
                        return Err(Status::unavailable(
                            "the recording's log is changing; retry the request",
                        ));
                    }
                    continue;
                }
                if !follows || row.state != RecordingState::Recording {
                    return Ok(());
                }
                tokio::select! {
                    () = changed => {}
                    // If this replica is cut off from the leader, the client must go to another.
                    () = tokio::time::sleep(FOLLOW_INTERVAL) => self.shards.read_index(shard).await?,
                    () = replies.closed() => return Ok(()),
                }
                continue;
            }
            for row in chunks {
                if row.first_event >= bounds.to_event || row.first_icount > bounds.to_icount {
                    return Ok(());
                }
                from = row.end_event();
                if row.last_icount < bounds.from_icount {
                    continue;
                }
                let bytes = self.reader.read(&key, row.at).await.map_err(internal)?;
                let chunk = Chunk::parse(bytes).map_err(|error| {
                    Status::data_loss(format!("chunk at event {} of {id}: {error}", row.first_event))
                })?;
                if replies.send(Ok(v1::ReadReply { chunk: chunk.bytes })).await.is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

async fn send_archived_chunks(
    log: &ArchivedLog<'_>,
    from: u64,
    bounds: &Bounds,
    replies: &mpsc::Sender<Result<v1::ReadReply, Status>>,
) -> Result<(), Status> {
    let first = log
        .find_part(|header| header.first_event <= from || header.first_icount < bounds.from_icount)
        .await?;
    for number in first..log.layout.log.len() {
        for Chunk { header, bytes, .. } in log.part(number).await? {
            if header.first_event >= bounds.to_event || header.first_icount > bounds.to_icount {
                return Ok(());
            }
            let is_wanted = header.end_event() > from && header.last_icount >= bounds.from_icount;
            let is_closed = is_wanted && replies.send(Ok(v1::ReadReply { chunk: bytes })).await.is_err();
            if is_closed || header.end_event() >= bounds.to_event {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The limits of a read, apart from its first event.
struct Bounds {
    from_icount: u64,
    to_event: u64,
    to_icount: u64,
}
