//! The etcd baseline: sends puts to the leader over one HTTP/2 connection.
//!
//! The few protobuf messages that it needs are declared here, because the etcd client crate would add a
//! protobuf compiler to the build.

use super::members::{MEMBERS, Members, free_addresses, until_ready};
use super::{Load, MESSAGE_BYTES_MAX, Measured, STALL, Timing};
use anyhow::{Context, Result};
use bytes::Bytes;
use prost::Message;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// The etcd settings that are printed with the results.
pub const ETCD_SETTINGS: &str = "3 members; a put is acknowledged after fsync on a majority (the default); \
    --quota-backend-bytes 8 GiB, --max-request-bytes 8 MiB, otherwise defaults; \
    puts to the leader over one HTTP/2 connection, cycling through 4,096 keys";

/// The number of keys that the puts cycle through, which keeps the index small. Old values are retained,
/// because compaction is off by default.
const KEYS: usize = 4096;
/// The database size, including old values, at which etcd refuses puts. This is the largest size that etcd
/// recommends.
const QUOTA_BYTES: u64 = 8 << 30;

const PUT: &str = "/etcdserverpb.KV/Put";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    /// The member id of the leader, or 0 if no leader is known.
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    /// The id of the member that sent the response.
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A running etcd cluster with three members.
///
/// Each member keeps its last 100,000 Raft log entries in memory. After one minute of puts at 80 MB/s, the
/// three members together use about 15 GB of memory. Start a new cluster for each workload that you measure.
/// A measurement fails if etcd's database grows beyond [`QUOTA_BYTES`].
pub struct Etcd {
    members: Members,
    channels: Vec<Channel>,
}

impl Etcd {
    /// Starts the members with their data in `dir`, and waits until they have a leader.
    pub async fn start(dir: &Path) -> Result<Etcd> {
        let mut members = Members::in_dir(dir)?;
        let addresses = free_addresses(2 * MEMBERS)?;
        let (clients, peers) = addresses.split_at(MEMBERS);
        let all: Vec<String> =
            peers.iter().enumerate().map(|(i, peer)| format!("etcd-{}=http://{peer}", i + 1)).collect();
        // Give each cluster a unique token, so that etcd does not confuse the members of two clusters that
        // happen to use the same ports.
        let token = format!("heddle-bench-{}-{}", std::process::id(), peers[0].port());
        for (i, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("etcd-{}", i + 1);
            let data = members.path(&name).display().to_string();
            let arguments = arguments(&name, &data, client, peer, &all.join(","), &token);
            members.start(&name, "etcd", &arguments)?;
        }
        let channels = clients.iter().map(channel).collect::<Result<Vec<_>>>()?;
        members.wait(async || leader(&channels).await).await.context("cannot start etcd")?;
        Ok(Etcd { members, channels })
    }

    /// Sends the load to the current leader and measures it. Also returns the number of all puts, including
    /// those outside the measured interval.
    pub async fn run(&self, load: &Load) -> Result<(Measured, usize)> {
        let leader =
            until_ready(async || leader(&self.channels).await).await.context("cannot find etcd's leader")?;
        let payloads: Arc<[Bytes]> = load.payloads()?.into();
        let next = Arc::new(AtomicUsize::new(0));
        let timing = load.start()?;
        let mut putters = JoinSet::new();
        for _ in 0..load.window {
            putters.spawn(put_until_over(client(&leader), payloads.clone(), next.clone(), timing));
        }
        let mut latencies_ms = vec![];
        while let Some(putter) = putters.join_next().await {
            latencies_ms
                .extend(putter.context("an etcd client task panicked")?.context("cannot put to etcd")?);
        }
        Ok((Measured::new(load, latencies_ms)?, next.load(Ordering::Relaxed)))
    }

    /// Returns the process ids of the members.
    pub fn pids(&self) -> Vec<u32> {
        self.members.pids()
    }

    /// Kills the members and waits for them to exit, so that their directory can be removed.
    pub async fn stop(self) {
        self.members.stop().await;
    }
}

fn arguments(
    name: &str,
    data: &str,
    client: &SocketAddr,
    peer: &SocketAddr,
    all: &str,
    token: &str,
) -> Vec<String> {
    let client = format!("http://{client}");
    let peer = format!("http://{peer}");
    let quota = QUOTA_BYTES.to_string();
    let message = MESSAGE_BYTES_MAX.to_string();
    let pairs: [(&str, &str); 13] = [
        ("--name", name),
        ("--data-dir", data),
        ("--listen-client-urls", &client),
        ("--advertise-client-urls", &client),
        ("--listen-peer-urls", &peer),
        ("--initial-advertise-peer-urls", &peer),
        ("--initial-cluster", all),
        ("--initial-cluster-token", token),
        ("--initial-cluster-state", "new"),
        ("--quota-backend-bytes", &quota),
        ("--max-request-bytes", &message),
        ("--logger", "zap"),
        ("--log-outputs", "stderr"),
    ];
    pairs.into_iter().flat_map(|(flag, value)| [flag.to_string(), value.to_string()]).collect()
}

fn channel(address: &SocketAddr) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).context("invalid etcd address")?;
    let endpoint = endpoint
        .connect_timeout(Duration::from_secs(2))
        .timeout(STALL)
        .tcp_nodelay(true)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20);
    Ok(endpoint.connect_lazy())
}

fn client(channel: &Channel) -> Grpc<Channel> {
    Grpc::new(channel.clone())
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

async fn call<Q, A>(client: &mut Grpc<Channel>, path: &'static str, request: Q) -> Result<A>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    client.ready().await.context("cannot connect to etcd")?;
    let codec = ProstCodec::<Q, A>::default();
    let answer = client.unary(Request::new(request), PathAndQuery::from_static(path), codec).await?;
    Ok(answer.into_inner())
}

/// Returns the channel to the leader. Fails unless all members respond.
async fn leader(channels: &[Channel]) -> Result<Channel> {
    let mut leader = None;
    for channel in channels {
        let status: StatusResponse = call(&mut client(channel), STATUS, StatusRequest {}).await?;
        let member = status.header.unwrap_or_default().member_id;
        if member != 0 && member == status.leader {
            leader = Some(channel.clone());
        }
    }
    leader.context("etcd has no leader")
}

/// Sends one put at a time until the measured interval ends, and returns the recorded latencies.
async fn put_until_over(
    mut client: Grpc<Channel>,
    payloads: Arc<[Bytes]>,
    next: Arc<AtomicUsize>,
    timing: Timing,
) -> Result<Vec<f64>> {
    let mut latencies_ms = vec![];
    loop {
        let sent = Instant::now();
        if timing.is_over(sent) {
            return Ok(latencies_ms);
        }
        let number = next.fetch_add(1, Ordering::Relaxed);
        let key = Bytes::from(format!("bench/{:04}", number % KEYS));
        let value = payloads[number % payloads.len()].clone();
        call::<_, PutResponse>(&mut client, PUT, PutRequest { key, value }).await?;
        timing.take(sent, Instant::now(), &mut latencies_ms);
    }
}
