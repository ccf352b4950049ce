//! Tests that all acknowledged data has reached the disk when the power fails.
//!
//! A cluster runs on an ext4 file system in an image file. At random moments the test pauses the replicas and
//! copies the image, so the copy lacks data that was only in the page cache. A new cluster on the copy must
//! have all acknowledged data, remember its votes, and accept writes.
//!
//! This does not test torn writes, or a device that loses its own cache.

use bytes::Bytes;
use heddle_cli::local::LocalCluster;
use heddle_proto::{Body, Chunk, ChunkBuilder, Event, Hash, RecordingId, Role, v1};
use heddle_store::{StoreClient, StoreError};
use heddle_tests::device::{Device, may_mount};
use heddle_tests::{append, append_once, chunks, count, new_id, seed, three_replicas, until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// The size of the device. It holds the preallocated segments and three copies of the roughly 250 MiB that
/// all rounds write.
const DEVICE_BYTES: u64 = 3 << 30;
/// The number of bytes that a writer may write in one round. After that, it starts no new recording.
const SHARE_BYTES: usize = 1 << 20;
const WRITERS: u64 = 4;
/// The possible numbers of events in a chunk. An event takes about ten bytes.
const SIZES: [u64; 6] = [1, 5, 40, 300, 2000, 10_000];
const TOKEN: &[u8] = b"power";
const MANIFEST: &[u8] = b"{}";

#[tokio::test(flavor = "multi_thread")]
async fn power_failure_loses_no_acknowledged_data() {
    if !may_mount() {
        return;
    }
    let mut random = StdRng::seed_from_u64(seed());
    let dir = TempDir::new().unwrap();
    let device = Device::new(dir.path(), "device", DEVICE_BYTES);
    let config = three_replicas(&device.path().join("cluster"));
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let ledger = Ledger::default();
    for round in 0..count(4, 50) {
        if round % 3 == 1 {
            // Restart the leader to start a new term with new votes.
            let (leader, _) = newest_leader(&replica_rows(&store).await).unwrap();
            let name = format!("replica-{leader}");
            cluster.kill(&name).await.unwrap();
            cluster.start_component(&name).unwrap();
        }
        let before = replica_rows(&store).await;
        let load = Load::start(&store, &ledger, round, &mut random);
        let is_of_round = |written: &Written| written.round == round && written.acked > 0;
        until("chunks to be acknowledged", async || {
            ledger.lock().unwrap().values().any(is_of_round).then_some(())
        })
        .await;
        // This sleep chooses the random moment of the power failure.
        tokio::time::sleep(Duration::from_micros(random.random_range(20_000..200_000))).await;
        signal_replicas(&cluster, Signal::STOP);
        let copy = device.copy(dir.path(), "copy");
        // The replicas sent every acknowledgement in the ledger before they were paused, so the copy must
        // contain all of that data.
        let mut expected = ledger.lock().unwrap().clone();
        expected.retain(|_, written| written.round == round || random.random_bool(0.1));
        check_copy(&copy, &before, &expected, &mut random).await;
        drop(copy);
        signal_replicas(&cluster, Signal::CONT);
        load.stop().await;
    }
    cluster.stop().await;
}

fn signal_replicas(cluster: &LocalCluster, signal: Signal) {
    for replica in 1..=3 {
        let pid = cluster.pid(&format!("replica-{replica}")).unwrap();
        kill_process(Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
    }
}

/// Starts a cluster on the copy, and checks that it has the acknowledged data and accepts writes.
async fn check_copy(
    copy: &Device,
    before: &[v1::ReplicaRow],
    expected: &BTreeMap<RecordingId, Written>,
    random: &mut StdRng,
) {
    let config = three_replicas(&copy.path().join("cluster"));
    let cluster = LocalCluster::start(config).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    check_terms(before, &replica_rows(&store).await);
    // Any single replica must be able to return all the data.
    let direct = StoreClient::new(vec![store.addresses().choose(random).unwrap().clone()]);
    for (id, written) in expected {
        written.check(*id, &store, &direct).await;
    }
    let id = new_id();
    let all = (0..500).map(|i| event(i, random.next_u64())).collect::<Vec<_>>();
    let more = chunks(id, &all, 100);
    let epoch = store.open(id, TOKEN, MANIFEST, false).await.unwrap().epoch;
    assert_eq!(append(&store, epoch, &more).await.unwrap(), 500);
    assert_eq!(store.read(id, 0, 0).await.unwrap(), more);
}

/// Checks that no replica has returned to an earlier term.
fn check_terms(before: &[v1::ReplicaRow], after: &[v1::ReplicaRow]) {
    for (before, after) in before.iter().zip(after) {
        let id = after.id;
        let old = before.term;
        let new = after.term;
        assert!(old <= new, "replica {id} was in term {old}, and is in term {new}");
    }
    // A majority has already voted in the old leader's term, and a replica votes only once per term. If the
    // replicas remember their votes, the new leader must therefore have a later term.
    let (_, old) = newest_leader(before).unwrap();
    let (_, new) = newest_leader(after).unwrap();
    assert!(old < new, "term {old} had a leader, and one was elected in term {new}");
}

/// Waits until all replicas answer and one of them leads, and returns their status.
async fn replica_rows(store: &StoreClient) -> Vec<v1::ReplicaRow> {
    until("three replicas with a leader", async || {
        let rows = store.replicas().await;
        let all_answer = rows.iter().all(|row| row.role != "unreachable");
        (all_answer && newest_leader(&rows).is_some()).then_some(rows)
    })
    .await
}

/// Returns the id and term of the leader with the highest term.
fn newest_leader(rows: &[v1::ReplicaRow]) -> Option<(u64, u64)> {
    let leaders = rows.iter().filter(|row| row.role == "leader");
    leaders.map(|row| (row.id, row.term)).max_by_key(|(_, term)| *term)
}

/// The data that a writer sent for a recording, and how much of it was acknowledged.
#[derive(Clone, Default)]
struct Written {
    round: u64,
    sent: Vec<Chunk>,
    acked: usize,
    blocks: Vec<(Hash, Bytes)>,
    snapshots: Vec<v1::SnapshotRow>,
    ended: Option<&'static str>,
}

type Ledger = Arc<Mutex<BTreeMap<RecordingId, Written>>>;

impl Written {
    async fn check(&self, id: RecordingId, store: &StoreClient, direct: &StoreClient) {
        let row = store.get(id).await.unwrap_or_else(|error| panic!("recording {id}: {error}"));
        let found = direct.read(id, 0, 0).await.unwrap_or_else(|error| panic!("chunks of {id}: {error}"));
        let acked = self.acked;
        let stored = found.len();
        let sent = self.sent.len();
        assert!(acked <= stored, "{id}: {acked} chunks were acknowledged, but only {stored} are stored");
        assert!(stored <= sent, "{id}: only {sent} chunks were sent, but {stored} are stored");
        let same = found.iter().zip(&self.sent).all(|(found, sent)| found.bytes == sent.bytes);
        assert!(same, "{id}: a stored chunk differs from the sent chunk");
        if let Some(ended) = self.ended {
            assert_eq!((row.state.as_str(), stored), (ended, sent), "{id}");
        }
        for snapshot in &self.snapshots {
            assert!(row.snapshots.contains(snapshot), "{id}: snapshot {snapshot:?} is missing");
        }
        let hashes: Vec<Hash> = self.blocks.iter().map(|(hash, _)| *hash).collect();
        let blocks = store.get_blocks(&hashes).await;
        let blocks = blocks.unwrap_or_else(|error| panic!("blocks of {id}: {error}"));
        assert!(blocks.iter().zip(&self.blocks).all(|(found, (_, sent))| found == sent), "blocks of {id}");
    }
}

/// A group of writers that run until they are stopped.
struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(store: &StoreClient, ledger: &Ledger, round: u64, random: &mut StdRng) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let writer = |_| Writer {
            store: store.with_retry_timeout(Duration::from_millis(500)),
            ledger: ledger.clone(),
            stop: stop.clone(),
            round,
            random: StdRng::seed_from_u64(random.next_u64()),
        };
        let writers: Vec<Writer> = (0..WRITERS).map(writer).collect();
        Load { stop, writers: writers.into_iter().map(|writer| tokio::spawn(writer.run())).collect() }
    }

    async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.await.unwrap();
        }
    }
}

struct Writer {
    store: StoreClient,
    ledger: Ledger,
    stop: Arc<AtomicBool>,
    round: u64,
    random: StdRng,
}

/// A step of a writer.
enum Operation {
    Open,
    Append(Vec<Chunk>),
    PutBlocks(Vec<(Hash, Bytes)>),
    AddSnapshot(v1::SnapshotRow),
    Seal { events: u64, last_chunk: Hash, cut: bool },
}

impl Operation {
    fn bytes(&self) -> usize {
        match self {
            Operation::Append(chunks) => chunks.iter().map(|chunk| chunk.bytes.len()).sum(),
            Operation::PutBlocks(blocks) => blocks.iter().map(|(_, bytes)| bytes.len()).sum(),
            Operation::Open | Operation::AddSnapshot(_) | Operation::Seal { .. } => 0,
        }
    }
}

impl Writer {
    /// Writes one recording after another, retrying each operation until it is acknowledged.
    async fn run(mut self) {
        let mut bytes = 0;
        while bytes < SHARE_BYTES {
            let id = new_id();
            let mut epoch = 0u64;
            for operation in plan(id, &mut self.random) {
                bytes += operation.bytes();
                if let Operation::Append(chunks) = &operation {
                    self.update_ledger(id, |written| written.sent.extend_from_slice(chunks));
                }
                while !self.perform(id, &mut epoch, &operation).await {
                    if self.stop.load(Ordering::Relaxed) {
                        return;
                    }
                    // Reopening makes the client find the current leader.
                    let _ = self.store.open(id, TOKEN, MANIFEST, false).await;
                }
                self.update_ledger(id, |written| match operation {
                    Operation::Open => written.round = self.round,
                    Operation::Append(_) => written.acked = written.sent.len(),
                    Operation::PutBlocks(blocks) => written.blocks.extend(blocks),
                    Operation::AddSnapshot(row) => written.snapshots.push(row),
                    Operation::Seal { cut, .. } => written.ended = Some(if cut { "cut" } else { "sealed" }),
                });
                if self.stop.load(Ordering::Relaxed) {
                    return;
                }
            }
        }
    }

    fn update_ledger(&self, id: RecordingId, change: impl FnOnce(&mut Written)) {
        change(self.ledger.lock().unwrap().entry(id).or_default());
    }

    /// Tries an operation once, and returns whether it was acknowledged. An unacknowledged operation may
    /// still have been applied.
    async fn perform(&self, id: RecordingId, epoch: &mut u64, operation: &Operation) -> bool {
        let attempt = tokio::time::timeout(Duration::from_secs(5), self.attempt(id, epoch, operation));
        match attempt.await {
            Ok(Ok(())) => true,
            Ok(Err(StoreError::Unavailable(_))) | Err(_) => false,
            Ok(Err(error)) => panic!("the store refused a valid request: {error}"),
        }
    }

    async fn attempt(
        &self,
        id: RecordingId,
        epoch: &mut u64,
        operation: &Operation,
    ) -> Result<(), StoreError> {
        let store = &self.store;
        match operation {
            Operation::Open => *epoch = store.open(id, TOKEN, MANIFEST, false).await?.epoch,
            Operation::Append(chunks) => {
                append_once(store, *epoch, chunks).await?;
            }
            Operation::PutBlocks(blocks) => {
                store.put_blocks(id, blocks.clone()).await?;
            }
            Operation::AddSnapshot(row) => store.add_snapshot(id, *epoch, row.clone()).await?,
            Operation::Seal { events, last_chunk, cut } => {
                store.seal(id, *epoch, *events, *last_chunk, *cut).await?;
            }
        }
        Ok(())
    }
}

/// Plans the operations on one recording: batches of chunks of various sizes, occasional snapshots, and
/// usually a seal.
fn plan(id: RecordingId, random: &mut StdRng) -> Vec<Operation> {
    let mut builder = ChunkBuilder::new(id);
    let mut events = 0u64;
    let mut last_chunk = Hash::ZERO;
    let mut operations = vec![Operation::Open];
    for _ in 0..random.random_range(1..20) {
        let mut batch = vec![];
        for _ in 0..random.random_range(1..5) {
            for _ in 0..*SIZES.choose(random).unwrap() {
                builder.push(&event(events, random.next_u64()));
                events += 1;
            }
            batch.push(builder.take().unwrap());
        }
        last_chunk = batch.last().unwrap().id();
        operations.push(Operation::Append(batch));
        if random.random_bool(0.15) {
            let blocks: Vec<_> = (0..random.random_range(1..20)).map(|_| block(random)).collect();
            let root = blocks[0].0.to_vec().into();
            let icount = events * 10;
            let digest = vec![7u8; 32].into();
            let row = v1::SnapshotRow { icount, event: events, root, digest };
            operations.extend([Operation::PutBlocks(blocks), Operation::AddSnapshot(row)]);
        }
    }
    if random.random_bool(0.6) {
        operations.push(Operation::Seal { events, last_chunk, cut: random.random_bool(0.3) });
    }
    operations
}

fn event(i: u64, value: u64) -> Event {
    Event { icount: i * 10, role: Role::Vcpu, body: Body::Check { value, output: i } }
}

fn block(random: &mut StdRng) -> (Hash, Bytes) {
    let mut bytes = vec![0; 4096];
    random.fill_bytes(&mut bytes);
    (Hash::of(&bytes), Bytes::from(bytes))
}
