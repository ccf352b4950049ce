//! The NATS JetStream baseline: publishes to a stream with three replicas, over one connection to its leader.

mod connection;

use super::members::{MEMBERS, Members, free_addresses, until_ready};
use super::{Load, MESSAGE_BYTES_MAX, Measured, STALL, Timing};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use connection::{Connection, Incoming, Outgoing, ServerMessage};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The JetStream settings that are printed with the results.
pub const NATS_SETTINGS: &str = "3 servers, one stream of 3 replicas in files; NOT DURABLE: 2.9 has no setting \
    to fsync before it acknowledges, so a message has only reached the page cache of a majority; \
    max_payload 8 MiB, stream of at most 4 GiB that drops its oldest messages, otherwise defaults; \
    published to the stream's leader over one TCP connection";

/// The maximum size of the stream. When the stream exceeds this size, JetStream drops the oldest messages.
/// The limit is enough for one minute of messages at 70 MB/s. Each of the three servers stores a copy, so the
/// disk needs three times this space.
const STREAM_BYTES: u64 = 4 << 30;
/// The storage limit of each server, which has space for the stream and its replication log.
const STORE_BYTES: u64 = 20 << 30;

const SUBJECT: &str = "bench.data";
const CREATE: &str = "$JS.API.STREAM.CREATE.BENCH";
const INFO: &str = "$JS.API.STREAM.INFO.BENCH";
/// JetStream's `err_code` for a stream that does not exist.
const STREAM_NOT_FOUND: u64 = 10_059;

/// A running cluster of three NATS servers with one stream.
pub struct Nats {
    members: Members,
    clients: Vec<SocketAddr>,
}

impl Nats {
    /// Starts the servers with their data in `dir`, creates the stream and waits until it is replicated.
    pub async fn start(dir: &Path) -> Result<Nats> {
        let mut members = Members::in_dir(dir)?;
        let addresses = free_addresses(2 * MEMBERS)?;
        let (clients, routes) = addresses.split_at(MEMBERS);
        for (i, (client, route)) in clients.iter().zip(routes).enumerate() {
            let name = name(i);
            let file = members.path(&format!("{name}.conf"));
            let config = config(&name, &members.path(&name), client, route, routes);
            std::fs::write(&file, config).with_context(|| format!("cannot write {}", file.display()))?;
            members.start(&name, "nats-server", &["--config".into(), file.display().to_string()])?;
        }
        let clients = clients.to_vec();
        members.wait(async || stream_leader(&clients).await).await.context("cannot start NATS")?;
        Ok(Nats { members, clients })
    }

    /// Sends the load to the stream's current leader and measures it.
    pub async fn run(&self, load: &Load) -> Result<Measured> {
        let leader = until_ready(async || stream_leader(&self.clients).await).await;
        let leader = leader.context("cannot find the stream's leader")?;
        let Connection { mut incoming, mut outgoing, inbox } = Connection::open(leader).await?;
        let payloads = load.payloads()?;
        let publisher = Publisher {
            free: Semaphore::new(load.window),
            window: u32::try_from(load.window).context("the window is too large")?,
            is_pong_due: AtomicBool::new(false),
            timing: load.start()?,
        };
        let mut latencies_ms = vec![];
        tokio::select! {
            published = publisher.publish(&mut outgoing, &inbox, &payloads) => published?,
            failed = publisher.acknowledge(&mut incoming, &mut latencies_ms) => match failed? {},
        }
        Measured::new(load, latencies_ms)
    }

    /// Kills the servers and waits for them to exit, so that their directory can be removed.
    pub async fn stop(self) {
        self.members.stop().await;
    }
}

fn name(member: usize) -> String {
    format!("nats-{}", member + 1)
}

/// A server's configuration file.
#[derive(Serialize)]
struct ServerConfig<'a> {
    server_name: &'a str,
    listen: &'a SocketAddr,
    max_payload: usize,
    jetstream: JetStreamConfig,
    cluster: ClusterConfig<'a>,
}

/// The directory and the size limits, in bytes, of a server's streams.
#[derive(Serialize)]
struct JetStreamConfig {
    store_dir: String,
    max_file_store: u64,
    max_memory_store: u64,
}

/// The addresses at which the servers connect to each other.
#[derive(Serialize)]
struct ClusterConfig<'a> {
    name: &'a str,
    listen: &'a SocketAddr,
    routes: Vec<String>,
}

/// The request that creates a stream. A limit of -1, or an age of 0, means no limit.
#[derive(Serialize)]
struct StreamConfig {
    name: &'static str,
    subjects: [&'static str; 1],
    storage: &'static str,
    num_replicas: usize,
    retention: &'static str,
    discard: &'static str,
    max_bytes: u64,
    max_age: u64,
    max_msgs: i64,
    max_msg_size: i64,
    max_consumers: i64,
}

/// Returns a server's configuration file. NATS accepts JSON as configuration syntax.
fn config(
    name: &str,
    store: &Path,
    client: &SocketAddr,
    route: &SocketAddr,
    routes: &[SocketAddr],
) -> String {
    let routes: Vec<String> = routes.iter().map(|route| format!("nats://{route}")).collect();
    let config = ServerConfig {
        server_name: name,
        listen: client,
        max_payload: MESSAGE_BYTES_MAX,
        jetstream: JetStreamConfig {
            store_dir: store.display().to_string(),
            max_file_store: STORE_BYTES,
            max_memory_store: 64 << 20,
        },
        cluster: ClusterConfig { name: "bench", listen: route, routes },
    };
    serde_json::to_string_pretty(&config).expect("the configuration contains only strings and numbers")
}

/// Returns the address of the stream's leader, and creates the stream if necessary. Fails unless both
/// followers are up to date.
async fn stream_leader(clients: &[SocketAddr]) -> Result<SocketAddr> {
    let any = clients.first().context("no servers")?;
    let mut connection = Connection::open(*any).await?;
    let mut stream = connection.request(INFO, b"").await?;
    if stream["error"]["err_code"] == STREAM_NOT_FOUND {
        let config = StreamConfig {
            name: "BENCH",
            subjects: ["bench.>"],
            storage: "file",
            num_replicas: MEMBERS,
            retention: "limits",
            discard: "old",
            max_bytes: STREAM_BYTES,
            max_age: 0,
            max_msgs: -1,
            max_msg_size: -1,
            max_consumers: -1,
        };
        stream = connection.request(CREATE, &serde_json::to_vec(&config)?).await?;
    }
    let error = &stream["error"];
    let cluster = &stream["cluster"];
    ensure!(error.is_null(), "JetStream returned an error: {error}");
    let others = cluster["replicas"].as_array().into_iter().flatten();
    let following = others.filter(|replica| replica["current"] == true).count();
    ensure!(following + 1 == MEMBERS, "some replicas of the stream are not up to date: {cluster}");
    let leader = cluster["leader"].as_str().context("the stream has no leader")?;
    let at = (0..clients.len()).find(|at| name(*at) == leader);
    Ok(clients
        [at.with_context(|| format!("the stream's leader {leader} is not a server of this benchmark"))?])
}

/// JetStream's acknowledgement of a published message.
#[derive(Deserialize)]
struct PubAck {
    error: Option<Value>,
    #[serde(default)]
    seq: u64,
}

/// The state that the sending and the receiving half of a run share.
struct Publisher {
    /// A permit for each operation that may be sent.
    free: Semaphore,
    window: u32,
    /// Set by the receiving half when a PING arrives, so that the sending half answers it.
    is_pong_due: AtomicBool,
    timing: Timing,
}

impl Publisher {
    /// Keeps the window full until the measured interval ends, then waits for the remaining acknowledgements.
    async fn publish(&self, outgoing: &mut Outgoing, inbox: &str, payloads: &[Bytes]) -> Result<()> {
        for payload in payloads.iter().cycle() {
            let permit = match self.free.try_acquire() {
                Ok(permit) => permit,
                Err(_) => {
                    // The window is full, so flush the buffer before waiting for an acknowledgement.
                    outgoing.flush().await?;
                    self.free.acquire().await?
                }
            };
            let sent = Instant::now();
            if self.timing.is_over(sent) {
                break;
            }
            permit.forget();
            if self.is_pong_due.swap(false, Ordering::Relaxed) {
                outgoing.pong().await?;
            }
            // Encode the send time in the reply subject, so that the acknowledgement carries it back.
            let reply = format!("{inbox}{}", sent.duration_since(self.timing.started_at()).as_nanos());
            outgoing.publish(SUBJECT, &reply, payload).await?;
        }
        outgoing.flush().await?;
        let all = timeout(STALL, self.free.acquire_many(self.window)).await;
        let _all = all.context("JetStream did not acknowledge all messages")??;
        Ok(())
    }

    /// Processes acknowledgements until the future is dropped. Returns only on an error.
    async fn acknowledge(&self, incoming: &mut Incoming, latencies_ms: &mut Vec<f64>) -> Result<Infallible> {
        loop {
            let message = timeout(STALL, incoming.next()).await.context("NATS stopped responding")??;
            let (subject, body) = match message {
                ServerMessage::Message { subject, body } => (subject, body),
                ServerMessage::Ping => {
                    self.is_pong_due.store(true, Ordering::Relaxed);
                    continue;
                }
                ServerMessage::Pong => continue,
            };
            let now = Instant::now();
            let ack: PubAck = serde_json::from_slice(&body).context("cannot parse an acknowledgement")?;
            if let Some(error) = ack.error {
                bail!("JetStream refused a message: {error}");
            }
            ensure!(ack.seq > 0, "an acknowledgement has no sequence number");
            let sent = subject.rsplit('.').next().and_then(|nanos| nanos.parse::<u64>().ok());
            let sent = Duration::from_nanos(sent.context("an acknowledgement has an unknown subject")?);
            self.timing.take(self.timing.started_at() + sent, now, latencies_ms);
            self.free.add_permits(1);
        }
    }
}
