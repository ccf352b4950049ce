//! Starts a store for a benchmark, and appends generated chunks to it.

use crate::peers::{Load, Timing};
use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_link::channel::is_transient;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::event::KINDS;
use heddle_proto::{ChunkHeader, Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The approximate size of the chunks in one append request.
const REQUEST_BYTES: usize = 128 << 10;

pub(crate) async fn start(
    dir: &Path,
    shards: u32,
    tls: Option<&Path>,
) -> Result<(LocalCluster, StoreClient)> {
    let tls = tls.map(Path::to_path_buf);
    let cluster = LocalCluster::start(LocalConfig {
        lease_ms: 3_600_000,
        shards,
        tls,
        ..crate::cluster_config(dir, 0)
    })
    .await?;
    let store = Cluster::in_dir(cluster.dir())?.store;
    // Wait until each shard has its preferred leader, because a leader change would disturb the measurement.
    let until = Instant::now() + Duration::from_secs(30);
    loop {
        let rows = store.replicas().await;
        let led = rows.iter().flat_map(|row| row.shards.iter().map(move |shard| (row.id, shard)));
        let led = led.filter(|(_, shard)| shard.role == "leader");
        let in_place = led.filter(|(id, shard)| {
            let mut voters = shard.voters.clone();
            voters.sort_unstable();
            voters.get(shard.shard as usize % voters.len().max(1)) == Some(id)
        });
        if in_place.count() == shards as usize + 1 || Instant::now() > until {
            return Ok((cluster, store));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A generator of chunks that form a valid hash chain.
struct Chain {
    header: ChunkHeader,
    payloads: Vec<(Bytes, Hash)>,
    made: usize,
}

impl Chain {
    fn new(recording: RecordingId, load: &Load) -> Result<Chain> {
        let mut counts = [0; KINDS];
        counts[0] = 1;
        let payloads = load.payloads()?.into_iter().map(|p| (p.clone(), Hash::of(&p))).collect();
        let header = ChunkHeader {
            recording,
            first_event: 0,
            events: 1,
            first_icount: 0,
            last_icount: 0,
            payload_bytes: load.payload_bytes as u32,
            raw_bytes: load.payload_bytes as u32,
            payload_hash: Hash::ZERO,
            previous: Hash::ZERO,
            counts,
        };
        Ok(Chain { header, payloads, made: 0 })
    }

    fn next(&mut self) -> Bytes {
        let (payload, hash) = &self.payloads[self.made % self.payloads.len()];
        self.header.payload_hash = *hash;
        let head = self.header.encode();
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + payload.len());
        bytes.extend_from_slice(&head);
        bytes.extend_from_slice(payload);
        self.header.previous = Hash::of(&head);
        self.header.first_event += 1;
        self.header.first_icount += 1;
        self.header.last_icount += 1;
        self.made += 1;
        bytes.freeze()
    }
}

/// The recording that [`append`] wrote, and the latencies that it measured.
pub(crate) struct Appended {
    pub latencies: Vec<f64>,
    pub id: RecordingId,
    pub last_chunk: Hash,
    pub epoch: u64,
}

/// Appends to a new recording until the measured interval ends or `bytes_max` bytes are sent.
pub(crate) async fn append(
    store: &StoreClient,
    load: &Load,
    timing: Timing,
    bytes_max: u64,
) -> Result<Appended> {
    let id = RecordingId(rand::random());
    let epoch = store.open(id, b"bench", b"{}", false).await?.epoch;
    // Sending the first chunk shows whether the stream has reached the leader. If it has not, or if the
    // leader changes later, the loop opens a new stream and resends the unacknowledged chunks.
    let mut chain = Chain::new(id, load)?;
    let first = chain.next();
    let mut pending = VecDeque::from([(Instant::now(), first)]);
    let mut latencies = vec![];
    let mut acknowledged = 0u64;
    for attempt in 0.. {
        let (sender, requests) = mpsc::channel(load.window.max(1));
        let request = |chunk: Bytes| v1::AppendRequest {
            recording: id.to_vec().into(),
            epoch,
            chunk,
            rewrites: false,
            more: vec![],
        };
        for (_, chunk) in &pending {
            sender.send(request(chunk.clone())).await?;
        }
        let tried = store.tried(id);
        let whole = async {
            let mut replies = store.leader(id)?.append(ReceiverStream::new(requests)).await?.into_inner();
            while let Some(reply) = replies.message().await? {
                let now = Instant::now();
                while acknowledged < reply.committed_events {
                    acknowledged += 1;
                    let (sent, _) =
                        pending.pop_front().context("the store acknowledged a chunk that was not sent")?;
                    timing.take(sent, now, &mut latencies);
                }
                let is_full = chain.made as u64 * load.payload_bytes as u64 >= bytes_max;
                if timing.is_over(now) || is_full {
                    if pending.is_empty() {
                        break;
                    }
                    continue;
                }
                // Fill the window, with several chunks per request.
                while pending.len() < load.window {
                    let free = load.window - pending.len();
                    let count = free.min(REQUEST_BYTES / load.payload_bytes).max(1);
                    let chunks: Vec<Bytes> = (0..count).map(|_| chain.next()).collect();
                    let mut message = request(chunks[0].clone());
                    message.more = chunks[1..].to_vec();
                    let now = Instant::now();
                    pending.extend(chunks.into_iter().map(|chunk| (now, chunk)));
                    // If the stream has closed, the next reply reports the reason.
                    if sender.send(message).await.is_err() {
                        break;
                    }
                }
            }
            anyhow::Ok(())
        };
        let Err(error) = whole.await else { break };
        let status = match error.downcast_ref::<tonic::Status>() {
            Some(status) if is_transient(status) => status.clone(),
            _ => match error.downcast_ref::<StoreError>() {
                Some(StoreError::Unavailable(reason)) => tonic::Status::unavailable(reason.to_string()),
                _ => return Err(error),
            },
        };
        ensure!(attempt < 50, "cannot append after 50 leader changes: {status}");
        // Find the new leader with a non-streaming call. A replica that is not the leader refuses such a call
        // and includes the leader in its reply. The client then uses that leader for the next stream.
        store.get(id).await?;
        store.redirect(id, tried, &status);
    }
    ensure!(pending.is_empty(), "the stream ended with chunks in flight");
    Ok(Appended { latencies, id, last_chunk: chain.header.previous, epoch })
}
