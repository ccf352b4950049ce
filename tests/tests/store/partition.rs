//! Tests network partitions between three real replicas, each in its own network namespace. A minority
//! acknowledges nothing, the majority continues, and every replica has all acknowledged data after the
//! network heals.

use heddle_cli::local::DEFAULT_SHARDS;
use heddle_proto::{Body, Chunk, ChunkBuilder, Event, Hash, RecordingId, Role, v1};
use heddle_store::placement::placement;
use heddle_store::{StoreClient, StoreError};
use heddle_tests::network::Network;
use heddle_tests::workload::Workload;
use heddle_tests::{Child, append_once, count, new_id, pages, program, seed, until};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::slice::from_ref;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const PORT: u16 = 7000;
const MANIFEST: &[u8] = b"{}";
/// The shard whose leader is cut off from its followers.
const SHARD: u32 = 1;

#[test]
fn partitions_keep_histories_linearizable_and_lose_no_data() {
    let Some(mut cluster) = Cluster::start() else { return };
    let random = StdRng::seed_from_u64(seed());
    cluster.network.block_on(async || rounds(&cluster, random).await);
    cluster.assert_all_running();
}

/// The client can reach the leader throughout, but the other replicas cannot.
#[test]
fn isolated_leader_serves_neither_writes_nor_reads() {
    let Some(mut cluster) = Cluster::start() else { return };
    cluster.network.block_on(async || without_followers(&cluster).await);
    cluster.assert_all_running();
}

/// The unresponsive replica leads shard 0, which assigns recordings to shards, and one other shard.
#[test]
fn unresponsive_leader_delays_clients_only_briefly() {
    let Some(mut cluster) = Cluster::start() else { return };
    cluster.network.block_on(async || with_unresponsive_leader(&cluster).await);
    cluster.assert_all_running();
}

async fn rounds(cluster: &Cluster, mut random: StdRng) {
    let addresses = cluster.addresses();
    let store = StoreClient::new(addresses.clone());
    let mut acked: BTreeMap<RecordingId, Vec<Chunk>> = BTreeMap::new();
    let mut packed = vec![];
    let mut partitions: Vec<usize> = vec![];
    for round in 0..count(8, 60) {
        if partitions.is_empty() {
            partitions = (0..PARTITIONS).collect();
            partitions.shuffle(&mut random);
        }
        // Write a recording on each shard, so that every shard must find a leader among the remaining
        // replicas.
        let start = |shard| Workload::start(new_id_on(shard), &addresses, &mut random);
        let watched: Vec<Workload> = (1..=DEFAULT_SHARDS).map(start).collect();
        more_acked(&watched, 3).await;
        let leader = *leaders(&store).await.get(&random.random_range(0..=DEFAULT_SHARDS)).unwrap();
        let follower = *others(leader).choose(&mut random).unwrap();
        let partition = Partition::all(leader, follower)[partitions.pop().unwrap()];
        eprintln!("round {round}: {partition:?}");
        partition.apply(&cluster.network);
        if partition.leaves_majority() {
            more_acked(&watched, random.random_range(5..40)).await;
            let owner = watched[0].id;
            let pages = pages(round, 100);
            // Use a new client each time, so that any replica may be the first one that it tries.
            StoreClient::new(addresses.clone()).put_blocks(owner, pages.clone()).await.unwrap();
            packed.push((owner, Vec::from_iter(pages.iter().map(|(hash, _)| *hash))));
        } else {
            none_acked(&watched).await;
        }
        cluster.network.heal();
        more_acked(&watched, 3).await;
        let ids: Vec<RecordingId> = watched.iter().map(|watched| watched.id).collect();
        for watched in watched {
            acked.insert(watched.id, watched.finish().await);
        }
        for address in &addresses {
            let direct = StoreClient::new(vec![address.clone()]);
            for id in &ids {
                let row = until("the replica to catch up", async || direct.get(*id).await.ok()).await;
                assert_eq!(row.state, "sealed", "{id} at {address}");
            }
        }
    }
    check_everywhere(&addresses, &acked).await;
    for (owner, hashes) in &packed {
        for address in &addresses {
            // The client checks each block against its hash.
            StoreClient::new(vec![address.clone()]).reading(*owner).get_blocks(hashes).await.unwrap();
        }
    }
}

/// Checks that each replica on its own has all acknowledged chunks, and that the replicas agree.
async fn check_everywhere(addresses: &[String], acked: &BTreeMap<RecordingId, Vec<Chunk>>) {
    for (id, acked) in acked {
        let mut first: Option<Vec<Chunk>> = None;
        for address in addresses {
            let direct = StoreClient::new(vec![address.clone()]);
            let found = until("the recording", async || direct.read(*id, 0, 0).await.ok()).await;
            let by_event: BTreeMap<u64, &Chunk> =
                found.iter().map(|chunk| (chunk.header.first_event, chunk)).collect();
            for chunk in acked {
                let event = chunk.header.first_event;
                let is_stored = by_event.get(&event).is_some_and(|found| found.bytes == chunk.bytes);
                assert!(is_stored, "{address} lost the acknowledged chunk at event {event} of {id}");
            }
            let first = first.get_or_insert_with(|| found.clone());
            assert!(*first == found, "{id} differs at {address}");
        }
    }
}

/// Waits until `more` further chunks of each recording are acknowledged. If `more` exceeds the number of
/// requests in flight, some of those chunks were sent after this call.
async fn more_acked(watched: &[Workload], more: u64) {
    let before: Vec<u64> = watched.iter().map(Workload::acked).collect();
    until("chunks to be acknowledged", async || {
        watched.iter().zip(&before).all(|(watched, before)| watched.acked() >= before + more).then_some(())
    })
    .await;
}

/// Checks that nothing is acknowledged without a majority. It first waits for the requests in flight to fail.
async fn none_acked(watched: &[Workload]) {
    let more_lost = async || {
        let before: Vec<u64> = watched.iter().map(Workload::lost).collect();
        until("requests to go unanswered", async || {
            watched.iter().zip(&before).all(|(watched, before)| watched.lost() >= before + 5).then_some(())
        })
        .await;
    };
    more_lost().await;
    let acked = || watched.iter().map(Workload::acked).collect::<Vec<u64>>();
    let before = acked();
    more_lost().await;
    assert_eq!(acked(), before, "a chunk was acknowledged without a majority");
}

/// A kind of network partition.
#[derive(Clone, Copy, Debug)]
enum Partition {
    /// The replica is disconnected from all replicas and clients.
    Alone(u64),
    /// The two replicas cannot reach each other.
    Between(u64, u64),
    /// Packets from the first replica to the second are dropped.
    OneWay(u64, u64),
    /// Packets from this replica to the other replicas are dropped.
    Mute(u64),
    /// Packets from the other replicas to this replica are dropped.
    Deaf(u64),
    /// No replica reaches another.
    Apart,
    /// Each replica can send to only one other replica, and receive only from the third.
    Ring,
}

const PARTITIONS: usize = 9;

impl Partition {
    fn all(leader: u64, follower: u64) -> [Partition; PARTITIONS] {
        [
            Partition::Alone(leader),
            Partition::Alone(follower),
            Partition::Between(leader, follower),
            Partition::OneWay(leader, follower),
            Partition::OneWay(follower, leader),
            Partition::Mute(leader),
            Partition::Deaf(leader),
            Partition::Apart,
            Partition::Ring,
        ]
    }

    fn apply(self, network: &Network) {
        match self {
            Partition::Alone(replica) => network.isolate(replica),
            Partition::Between(a, b) => network.partition(a, b),
            Partition::OneWay(from, to) => network.partition_one_way(from, to),
            Partition::Mute(from) => {
                others(from).into_iter().for_each(|to| network.partition_one_way(from, to))
            }
            Partition::Deaf(to) => {
                others(to).into_iter().for_each(|from| network.partition_one_way(from, to))
            }
            Partition::Apart => {
                [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(a, b)| network.partition(a, b))
            }
            Partition::Ring => {
                [(1, 2), (2, 3), (3, 1)].into_iter().for_each(|(a, b)| network.partition_one_way(a, b))
            }
        }
    }

    fn leaves_majority(self) -> bool {
        !matches!(self, Partition::Apart | Partition::Ring)
    }
}

fn others(replica: u64) -> Vec<u64> {
    (1..=3).filter(|other| *other != replica).collect()
}

fn new_id_on(shard: u32) -> RecordingId {
    std::iter::repeat_with(new_id).find(|id| placement(*id, DEFAULT_SHARDS) == shard).unwrap()
}

/// Waits until every shard has a leader, and returns the leaders by shard.
async fn leaders(store: &StoreClient) -> BTreeMap<u32, u64> {
    until("leaders of all shards", async || {
        let mut found: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        for replica in store.replicas().await {
            for row in replica.shards.iter().filter(|row| row.role == "leader") {
                // Keep the leader with the highest term.
                let newest = found.entry(row.shard).or_default();
                *newest = (*newest).max((row.term, replica.id));
            }
        }
        let leaders: BTreeMap<u32, u64> = found.into_iter().map(|(shard, (_, id))| (shard, id)).collect();
        (0..=DEFAULT_SHARDS).all(|shard| leaders.contains_key(&shard)).then_some(leaders)
    })
    .await
}

async fn without_followers(cluster: &Cluster) {
    let addresses = cluster.addresses();
    let at = |replica: u64| addresses[replica as usize - 1].clone();
    let store = StoreClient::new(addresses.clone());
    let id = new_id_on(SHARD);
    let opened = until("a leader", async || store.open(id, b"one", MANIFEST, false).await.ok()).await;
    let first = chunk(id, None, 1);
    until("an append", async || {
        let appended = append_once(&store, opened.epoch, from_ref(&first)).await;
        // Reopening makes the client find the current leader.
        let _ = store.open(id, b"one", MANIFEST, false).await;
        appended.ok()
    })
    .await;
    // Each shard has a preferred leader. Once that replica leads, leadership does not move without a fault.
    let leader = 1 + u64::from(SHARD) % 3;
    until("the preferred replica to lead", async || (leaders(&store).await[&SHARD] == leader).then_some(()))
        .await;
    others(leader).into_iter().for_each(|follower| cluster.network.partition(leader, follower));

    let direct = StoreClient::new(vec![at(leader)]).with_retry_timeout(Duration::from_secs(1));
    let lost = chunk(id, Some(&first), 2);
    let kept = chunk(id, Some(&first), 3);
    // Meanwhile, another writer takes over the recording through the other two replicas.
    let taking_over = async {
        let store = StoreClient::new(others(leader).into_iter().map(at).collect());
        let opened = until("a new leader", async || store.open(id, b"two", &[], true).await.ok()).await;
        until("an append at the new leader", async || {
            append_once(&store, opened.epoch, from_ref(&kept)).await.ok()
        })
        .await;
    };
    let requests = async {
        tokio::join!(
            append_once(&direct, opened.epoch, from_ref(&lost)),
            direct.get(id),
            direct.read(id, 0, 0),
            taking_over
        )
    };
    let results = tokio::time::timeout(Duration::from_secs(60), requests).await;
    let (appended, got, read, ()) = results.expect("a request neither succeeded nor failed within 60 s");
    let appended = appended.map_err(StoreError::from);
    assert!(matches!(appended, Err(StoreError::Unavailable(_))), "append: {appended:?}");
    assert!(matches!(got, Err(StoreError::Unavailable(_))), "get: {got:?}");
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "read: {read:?}");
    let reached = store.at(&at(leader)).unwrap().replicas(v1::ReplicasRequest {}).await.unwrap().into_inner();
    assert_eq!(reached.me.map(|row| row.id), Some(leader), "the client must still reach the old leader");

    cluster.network.heal();
    let whole = vec![first, kept];
    let found = until("the old leader to catch up", async || direct.read(id, 0, 0).await.ok()).await;
    assert!(found == whole, "{} chunks", found.len());
    check_everywhere(&addresses, &BTreeMap::from([(id, whole)])).await;
}

async fn with_unresponsive_leader(cluster: &Cluster) {
    let addresses = cluster.addresses();
    let store = StoreClient::new(addresses.clone());
    let others = StoreClient::new(addresses[1..].to_vec());
    // Replica 1 is the preferred leader of shards 0 and 3.
    let unresponsive = 1;
    until("the preferred replica to lead", async || {
        let leaders = leaders(&store).await;
        (leaders[&0] == unresponsive && leaders[&3] == unresponsive).then_some(())
    })
    .await;
    let impatient = store.with_retry_timeout(Duration::from_secs(1));
    let known = new_id_on(3);
    until("a recording", async || impatient.open(known, b"known", MANIFEST, false).await.ok()).await;
    // Make the other two replicas cache the address of shard 0's leader. They ask that leader to assign each
    // new recording to a shard.
    for shard in [1, 2] {
        others.open(new_id_on(shard), b"before", MANIFEST, false).await.unwrap();
    }
    cluster.network.isolate(unresponsive);
    let reached = until("new leaders", async || {
        let leaders = leaders(&others).await;
        leaders.values().all(|leader| *leader != unresponsive).then_some(leaders)
    })
    .await;
    eprintln!("new leaders: {reached:?}");

    // This is shorter than one attempt of a client with the default timeout.
    let limit = Duration::from_secs(4);
    let started = Instant::now();
    others.open(new_id_on(1), b"new", MANIFEST, false).await.unwrap();
    assert!(started.elapsed() < limit, "a new recording waited {:?}", started.elapsed());
    let started = Instant::now();
    until("the client with a short timeout to find the new leader", async || impatient.get(known).await.ok())
        .await;
    assert!(started.elapsed() < limit, "the client with a short timeout waited {:?}", started.elapsed());
    cluster.network.heal();
}

/// Builds a chunk of ten events that follows the chunk `before`.
fn chunk(id: RecordingId, before: Option<&Chunk>, value: u64) -> Chunk {
    let (events, last) = before.map_or((0, Hash::ZERO), |chunk| (chunk.header.end_event(), chunk.id()));
    let mut builder = ChunkBuilder::resume(id, events, last);
    for output in events..events + 10 {
        let body = Body::Check { value, output };
        builder.push(&Event { icount: output * 10, role: Role::Vcpu, body });
    }
    builder.take().unwrap()
}

/// Three replicas, each in its own network namespace. They are killed on drop.
struct Cluster {
    replicas: Vec<Child>,
    network: Network,
    dir: TempDir,
}

impl Cluster {
    /// Starts the replicas. Returns `None` if this host cannot create the network.
    fn start() -> Option<Cluster> {
        let network = Network::new(3)?;
        let mut cluster = Cluster { replicas: vec![], network, dir: TempDir::new().unwrap() };
        for replica in 1..=3 {
            let child = cluster.spawn(replica);
            cluster.replicas.push(child);
        }
        Some(cluster)
    }

    fn spawn(&self, replica: u64) -> Child {
        let mut command = self.network.command(replica, &program());
        command.args(["serve", "storage", "--with-parent", "--id", &replica.to_string()]);
        command.arg("--dir").arg(self.dir.path().join(format!("replica-{replica}")));
        command.args(["--listen", &format!("{}:{PORT}", self.network.address(replica))]);
        for (peer, address) in (1..).zip(self.addresses()) {
            command.args(["--peer", &format!("{peer}={address}")]);
        }
        let log = File::create(self.log(replica)).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Child::spawn(&mut command)
    }

    fn addresses(&self) -> Vec<String> {
        (1..=3).map(|replica| format!("http://{}:{PORT}", self.network.address(replica))).collect()
    }

    fn log(&self, replica: u64) -> PathBuf {
        self.dir.path().join(format!("replica-{replica}.log"))
    }

    fn assert_all_running(&mut self) {
        for (child, replica) in self.replicas.iter_mut().zip(1..) {
            let ended = child.try_wait();
            assert!(ended.is_none(), "replica {replica} has ended: {ended:?}");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.replicas.clear();
        for replica in (1..=3).filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.log(replica)).unwrap_or_default();
            eprintln!("log of replica {replica}: {}", log.trim());
        }
    }
}
