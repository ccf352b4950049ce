//! Tests that three replicas with small disks can always free space.
//!
//! The replicas have the production settings, a simulated clock, and links of limited bandwidth.

use super::sparse_disk::SparseDisk;
use crate::error::Error;
use crate::journal::{Journal, JournalConfig, bulk_frame};
use crate::raft::writer::{Waiter, Writer};
use crate::raft::{Answer, Core, CoreConfig, Envelope, Group, Input, Output, RequestError, Status, recover};
use crate::state::command::{self, Command, Proposal};
use crate::state::levels::LEVEL;
use crate::state::maintenance::{self, Job};
use crate::state::rows::MemRows;
use crate::state::schema::{BlockRow, Key};
use heddle_proto::{Hash, RecordingId};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;

const IDS: [u64; 3] = [1, 2, 3];
const SHARDS: u32 = 4;
const BLOCK_BYTES: usize = 1 << 20;
const SECOND_TICKS: u64 = 20;
/// The number of messages with data that each link delivers per tick.
const ROUNDS: usize = 3;

struct Replica {
    id: u64,
    core: Core,
    writer: Writer<()>,
    job: Option<Job>,
    /// The number of ticks for which the disk still completes no write.
    stall_ticks: u32,
}

impl Replica {
    fn open(id: u64, disk: Arc<SparseDisk>, seed: u64) -> Replica {
        let journal = JournalConfig { in_background: false, ..JournalConfig::default() };
        let rows = Arc::<MemRows>::default();
        let (core, journal) =
            recover::open(disk, journal, rows, CoreConfig::new(id, seed), 1 + SHARDS, &IDS).unwrap();
        Replica { id, core, writer: Writer::new(journal), job: None, stall_ticks: 0 }
    }

    /// Handles the core's outputs and writes what fits. Returns the messages to send.
    fn work(&mut self) -> Vec<(u64, Envelope)> {
        let mut messages = vec![];
        loop {
            for output in self.core.work().unwrap() {
                match output {
                    Output::Send(to, envelope) => messages.push((to, envelope)),
                    Output::Write(frames, marks) => self.writer.push(frames, Waiter::Core(marks)),
                    Output::Maintain(job) => self.job = Some(job),
                    Output::Serve(serve) => {
                        let page = serve.read(|key, at| self.core.catalog().read(key, at)).unwrap();
                        messages.push((serve.to, Envelope::Page(page)));
                    }
                }
            }
            if self.stall_ticks > 0 {
                return messages;
            }
            let is_full = self.writer.journal.is_full();
            self.core.take(Input::Full(is_full)).unwrap();
            if self.writer.is_idle() {
                return messages;
            }
            match self.writer.commit() {
                Err(Error::Full { .. }) => return messages,
                durable => self.core.take(Input::Written(durable.unwrap().tokens)).unwrap(),
            }
        }
    }

    fn maintain(&mut self) {
        let Some(job) = self.job.take() else { return };
        let segments = self.writer.journal.segments();
        match maintenance::run(&job, self.core.catalog(), &segments, &mut self.writer.journal) {
            Err(Error::Full { .. }) => self.job = Some(job),
            done => self.core.take(Input::MaintenanceDone(Box::new(done.unwrap()))).unwrap(),
        }
    }
}

/// The blocks of one owner.
struct Recording {
    number: u8,
    group: u32,
    /// The number of blocks that the store has acknowledged.
    blocks: u8,
}

struct Cluster {
    rng: ChaCha8Rng,
    disks: [Arc<SparseDisk>; 3],
    running: BTreeMap<u64, Replica>,
    links: BTreeMap<(u64, u64), VecDeque<Envelope>>,
    /// The group whose entries get lost on the way to the followers.
    cut_off: Option<u32>,
    now: u64,
}

impl Cluster {
    fn new(seed: u64, mebibytes: [u64; 3]) -> Cluster {
        let mut cluster = Cluster {
            rng: ChaCha8Rng::seed_from_u64(seed),
            disks: mebibytes.map(|size| Arc::new(SparseDisk::new(size << 20))),
            running: BTreeMap::new(),
            links: BTreeMap::new(),
            cut_off: None,
            now: 0,
        };
        IDS.into_iter().for_each(|id| cluster.start(id));
        cluster.wait(5);
        cluster
    }

    fn wait(&mut self, seconds: u64) {
        (0..seconds * SECOND_TICKS).for_each(|_| self.tick());
    }

    fn start(&mut self, id: u64) {
        let replica = Replica::open(id, self.disks[id as usize - 1].clone(), self.rng.random());
        self.running.insert(id, replica);
    }

    fn until(&mut self, seed: u64, what: &str, mut is_done: impl FnMut(&mut Cluster) -> bool) {
        let deadline = self.now + 360 * SECOND_TICKS;
        while !is_done(self) {
            assert!(self.now < deadline, "seed {seed}: timed out waiting for {what}: {:?}", self.statuses());
            self.heartbeat();
            self.wait(1);
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        let is_up = IDS.map(|id| self.running.contains_key(&id));
        for replica in self.running.values_mut() {
            for (peer, is_up) in IDS.into_iter().zip(is_up) {
                if self.now % SECOND_TICKS == 0 && peer != replica.id {
                    let input = if is_up { Input::PeerLevel(peer, LEVEL) } else { Input::Unreachable(peer) };
                    replica.core.take(input).unwrap();
                }
            }
            replica.core.take(Input::Tick).unwrap();
            if self.now % SECOND_TICKS == 0 {
                replica.core.propose_members(&IDS.map(|id| (id, format!("replica-{id}"))).into()).unwrap();
            }
            replica.stall_ticks = replica.stall_ticks.saturating_sub(1);
            if self.rng.random_ratio(1, 200) {
                replica.stall_ticks = self.rng.random_range(1..40);
            }
            replica.writer.journal.write_sync_marker().unwrap();
            if self.rng.random_ratio(1, 4) && replica.stall_ticks == 0 && replica.writer.is_idle() {
                replica.maintain();
            }
        }
        (0..ROUNDS).for_each(|_| self.exchange());
    }

    fn exchange(&mut self) {
        for replica in self.running.values_mut() {
            for (to, envelope) in replica.work() {
                self.links.entry((replica.id, to)).or_default().push_back(envelope);
            }
        }
        for ((from, to), queue) in &mut self.links {
            while let Some(envelope) = queue.pop_front() {
                let Some(replica) = self.running.get_mut(to) else { continue };
                let is_large = match &envelope {
                    Envelope::Raft { group, message }
                        if Some(*group) == self.cut_off && !message.entries.is_empty() =>
                    {
                        continue;
                    }
                    Envelope::Raft { message, .. } => {
                        message.entries.iter().any(|entry| entry.data.len() >= BLOCK_BYTES)
                    }
                    other => matches!(other, Envelope::Page(_)),
                };
                replica.core.take(Input::Message(*from, envelope)).unwrap();
                if is_large {
                    break;
                }
            }
        }
    }

    fn leader(&mut self, group: u32) -> Option<&mut Replica> {
        let leaders = self.running.values_mut().filter(|one| one.core.groups()[group as usize].is_leader());
        leaders.max_by_key(|one| one.core.groups()[group as usize].node.raft.term)
    }

    fn propose(&mut self, group: u32, command: Command, bulk: Vec<u8>) -> oneshot::Receiver<Answer> {
        let (reply, answer) = oneshot::channel();
        if let Some(leader) = self.leader(group) {
            leader.core.take(Input::Propose(group, Proposal { command, bulk: bulk.into() }, reply)).unwrap();
        }
        answer
    }

    /// Waits for up to a second, and returns how many of the first requests have succeeded.
    fn await_answers(&mut self, answers: Vec<oneshot::Receiver<Answer>>) -> usize {
        let deadline = self.now + SECOND_TICKS;
        self.tick();
        while self.now < deadline && answers.iter().any(oneshot::Receiver::is_empty) {
            self.tick();
        }
        answers.into_iter().map_while(|mut answer| answer.try_recv().ok()?.ok()).count()
    }

    fn put(&mut self, recording: &Recording, block: u8) -> oneshot::Receiver<Answer> {
        let (hash, data) = block_of(recording.number, block);
        let blocks = vec![(hash, BLOCK_BYTES as u32, BLOCK_BYTES as u32)];
        let owner = RecordingId([recording.number; 16]);
        self.propose(recording.group, Command::PutBlocks { owner, blocks }, data)
    }

    /// Adds up to `count` blocks at once, and returns whether all were acknowledged.
    fn extend(&mut self, recording: &mut Recording, count: u8) -> bool {
        let blocks = recording.blocks..recording.blocks + count;
        let answers = blocks.map(|block| self.put(recording, block)).collect();
        let added = self.await_answers(answers) as u8;
        recording.blocks += added;
        added == count
    }

    fn record(&mut self, number: u8, group: u32, blocks: u8) -> Recording {
        let mut recording = Recording { number, group, blocks: 0 };
        while recording.blocks < blocks {
            let count = (blocks - recording.blocks).min(4);
            self.extend(&mut recording, count);
        }
        recording
    }

    fn delete(&mut self, recording: &Recording) -> bool {
        let command = Command::DropOwner { owner: RecordingId([recording.number; 16]), until: u64::MAX };
        let answer = self.propose(recording.group, command, vec![]);
        self.await_answers(vec![answer]) == 1
    }

    fn heartbeat(&mut self) {
        let command = Command::MetaWrite { epoch: 0, puts: vec![("coordinator".into(), 8)], deletes: vec![] };
        self.propose(0, command, vec![0; 8]);
    }

    /// Returns the number of replicas that have all acknowledged blocks of a recording.
    fn copies(&self, recording: &Recording) -> usize {
        let has = |replica: &Replica, block| {
            let (hash, data) = block_of(recording.number, block);
            let key = Key::block(recording.group, hash);
            let row: Option<BlockRow> = replica.core.catalog().get(&key).unwrap();
            row.inspect(|row| assert!(replica.core.catalog().read(&key.0, row.at).unwrap() == data)).is_some()
        };
        self.running.values().filter(|replica| (0..recording.blocks).all(|block| has(replica, block))).count()
    }

    fn statuses(&self) -> Vec<Status> {
        self.running.values().map(|replica| replica.core.status()).collect()
    }
}

fn block_of(recording: u8, block: u8) -> (Hash, Vec<u8>) {
    let hash = Hash::of(&[recording, block]);
    let mut data = vec![0; BLOCK_BYTES];
    data[..32].copy_from_slice(&hash.0);
    (hash, data)
}

/// Records faster than the disks allow, with replica 2 down for a while. Returns the recordings that are not deleted.
fn overload(cluster: &mut Cluster) -> VecDeque<Recording> {
    let down_at = cluster.rng.random_range(2..16);
    let up_at = down_at + cluster.rng.random_range(1..16);
    let pause_at = cluster.rng.random_range(1..28);
    let deletion_pause = pause_at..pause_at + cluster.rng.random_range(0..40);
    let window = cluster.rng.random_range(1..36);
    let mut recordings = VecDeque::new();
    for number in 0..36 {
        if number == down_at {
            cluster.running.remove(&2);
        }
        if number == up_at {
            cluster.start(2);
        }
        let end = cluster.now + SECOND_TICKS * 3 / 2;
        let mut recording = Recording { number, group: cluster.rng.random_range(1..=SHARDS), blocks: 0 };
        while recording.blocks < 30 && cluster.now < end {
            cluster.extend(&mut recording, window);
        }
        recordings.push_back(recording);
        cluster.heartbeat();
        while !deletion_pause.contains(&number) && recordings.len() > 8 && cluster.delete(&recordings[0]) {
            recordings.pop_front();
        }
        (cluster.now..end).for_each(|_| cluster.tick());
    }
    recordings
}

#[test]
fn every_replica_recovers_from_an_overload_once_data_is_deleted() {
    let count = if std::env::var_os("HEDDLE_FULL").is_some() { 20 } else { 2 };
    for seed in 0..count {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = Cluster::new(seed, IDS.map(|_| 600 + rng.random_range(0..=seed % 2 * 200)));
        let mut unwanted = overload(&mut cluster);
        let mut newest = unwanted.split_off(unwanted.len() - 3);
        let new = |group| Recording { number: 100 + group as u8, group, blocks: 0 };
        let mut later = Vec::from_iter((1..=SHARDS).map(new));
        cluster.until(seed, "every shard to accept data", |cluster| {
            unwanted.retain(|recording| !cluster.delete(recording));
            unwanted.is_empty()
                && later.iter_mut().all(|recording| recording.blocks > 0 || cluster.extend(recording, 1))
                && newest.iter().all(|recording| cluster.copies(recording) >= 2)
        });
        // A replica that has fallen behind needs room for one shard's missed data, and may have none.
        newest.extend(later);
        let mut last = Vec::from_iter((1..=SHARDS).map(|group| Recording { number: 200, group, blocks: 0 }));
        cluster.until(seed, "every replica to have room", |cluster| {
            newest.retain(|recording| !cluster.delete(recording));
            newest.is_empty() && cluster.statuses().iter().all(|status| !status.is_full)
        });
        cluster.until(seed, "every replica to store new data", |cluster| {
            last.iter_mut().all(|recording| recording.blocks > 0 || cluster.extend(recording, 1))
                && last.iter().all(|recording| cluster.copies(recording) == 3)
        });
    }
}

#[test]
fn write_continues_over_several_short_segments_only_if_all_of_it_fits() {
    let config = JournalConfig { in_background: false, ..JournalConfig::default() };
    let mut journal = Journal::open(Arc::new(SparseDisk::new(90 << 20)), config, |_| {}).unwrap();
    let frames = |count| Vec::from_iter((0..count).map(|block| bulk_frame(0, block_of(0, block).1.into())));
    assert!(matches!(journal.append(&frames(70)), Err(Error::Full { .. })));
    assert_eq!(journal.segments().numbers(), [1]);
    let places = journal.append(&frames(50)).unwrap();
    assert_eq!(journal.segments().numbers(), [1, 2, 3, 4]);
    assert!(journal.segments().read(places[49]).unwrap() == block_of(0, 49).1);
}

#[test]
fn uncommitted_entry_keeps_only_its_own_segment_and_survives_a_restart() {
    let mut cluster = Cluster::new(1, [4000; 3]);
    cluster.cut_off = Some(1);
    let leader = cluster.leader(1).unwrap().id;
    cluster.put(&Recording { number: 0, group: 1, blocks: 0 }, 0);
    let recording = cluster.record(1, 2, 200);
    while !cluster.delete(&recording) {}
    cluster.wait(20);
    let segments = cluster.running[&leader].writer.journal.segments();
    assert_eq!(segments.numbers(), [1, segments.current()]);

    cluster.start(leader);
    let group = &cluster.running[&leader].core.groups()[1];
    let unapplied = Vec::from_iter(group.node.store().durable_after(group.applied.index));
    let entry = group.node.store().entry(unapplied[0].index).unwrap().unwrap();
    assert!(command::decode(&entry.data).unwrap()[0].0.bulk == block_of(0, 0).1);
}

#[test]
fn leader_keeps_its_group_and_refuses_data_while_both_followers_are_full() {
    let mut cluster = Cluster::new(1, [4000, 300, 300]);
    let mut recording = Recording { number: 0, group: 1, blocks: 0 };
    while !cluster.statuses()[1..].iter().all(|status| status.is_full) {
        cluster.extend(&mut recording, 1);
    }
    cluster.wait(10);
    let term = cluster.statuses()[0].groups[1].term;
    cluster.wait(10);
    assert_eq!((cluster.leader(1).unwrap().id, cluster.statuses()[0].groups[1].term), (1, term));
    assert_eq!(cluster.put(&recording, 255).try_recv(), Ok(Err(RequestError::Full)));
    assert!(cluster.delete(&recording));
}

#[test]
fn replica_accepts_no_more_of_a_burst_than_it_can_write() {
    let mut cluster = Cluster::new(1, [200; 3]);
    let recordings = [1, 2, 3, 4].map(|group| Recording { number: group as u8, group, blocks: 0 });
    assert!(cluster.statuses().iter().all(|status| !status.is_full));
    let mut answers = vec![];
    for recording in &recordings {
        answers.extend((0..120).map(|block| cluster.put(recording, block)));
    }
    cluster.wait(10);
    let accepted = answers.iter_mut().filter_map(|answer| answer.try_recv().ok()?.ok()).count();
    assert!((1..answers.len()).contains(&accepted), "{accepted} blocks were accepted");
    assert!(cluster.running.values().all(|replica| replica.writer.is_idle()));
}

#[test]
fn replica_that_has_put_off_a_snapshot_catches_up_at_once_on_a_larger_disk() {
    let mut cluster = Cluster::new(1, [4000, 300, 4000]);
    let recordings = [1, 2, 3, 4].map(|group| cluster.record(group as u8, group, 160));
    // Leaders make offers to a full follower at the start of each minute.
    cluster.wait(80 - cluster.now / SECOND_TICKS);
    assert!(cluster.running[&2].core.groups().iter().any(Group::has_deferred_snapshot));
    *cluster.disks[1].capacity.lock() = 4000 << 20;
    cluster.wait(20);
    assert!(recordings.iter().all(|recording| cluster.copies(recording) == 3));
}

#[test]
fn replica_that_is_too_small_gets_one_offer_a_minute() {
    let mut cluster = Cluster::new(1, [4000, 480, 4000]);
    cluster.running.remove(&2);
    cluster.record(1, 1, 250);
    cluster.record(2, 1, 250);
    // Freeing space truncates the log, so replica 2 needs a snapshot.
    let deleted = cluster.record(3, 1, 250);
    while !cluster.delete(&deleted) {}
    cluster.wait(30);
    cluster.start(2);
    cluster.wait(180);
    let discarded = cluster.running[&2].core.groups()[1].discarded_fetches;
    assert!((2..=4).contains(&discarded), "{discarded} snapshots were discarded");
}

#[test]
fn replica_that_was_too_small_takes_all_shards_at_once_after_a_deletion() {
    let mut cluster = Cluster::new(1, [4000, 480, 4000]);
    cluster.running.remove(&2);
    let kept = [1, 2, 3, 4].map(|group| cluster.record(group as u8, group, 40));
    let large =
        [1, 2, 3, 4].map(|group| [10, 20].map(|number| cluster.record(number + group as u8, group, 220)));
    let outdated = cluster.record(30, 1, 250);
    while !cluster.delete(&outdated) {}
    cluster.wait(30);
    cluster.start(2);
    cluster.wait(40);
    assert!(cluster.running[&2].core.groups().iter().any(|group| group.discarded_fetches > 0));
    large.iter().flatten().for_each(|recording| while !cluster.delete(recording) {});
    cluster.wait(90);
    assert!(kept.iter().all(|recording| cluster.copies(recording) == 3));
}
