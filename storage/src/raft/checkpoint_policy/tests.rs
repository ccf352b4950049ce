//! Tests space reclamation with one replica, a small disk and a simulated clock.

use crate::error::Error;
use crate::journal::disk::Disk;
use crate::journal::{Frame, Journal, JournalConfig, Location};
use crate::raft::full_disk::sparse_disk::SparseDisk;
use crate::raft::writer::{Waiter, Writer};
use crate::raft::{
    Answer, Core, CoreConfig, Envelope, Input, Output, Page, PageRow, RequestError, ShutdownRequest, recover,
};
use crate::state::command::{Command, Proposal};
use crate::state::maintenance::{self, Sink};
use crate::state::rows::MemRows;
use crate::state::schema::{BlockRow, Key};
use heddle_proto::{Hash, RecordingId};
use raft::eraftpb::{ConfState, Message, MessageType};
use std::sync::Arc;
use tokio::sync::oneshot;

const SEGMENT: u64 = 256 << 10;
const CAPACITY: u64 = 16 * SEGMENT;
const BLOCK_BYTES: usize = 30 << 10;
const MINUTE_TICKS: u32 = 1200;

struct Direct<'a>(&'a mut Journal);

impl Sink for Direct<'_> {
    fn write(&mut self, frames: Vec<Frame>) -> Result<Vec<Location>, Error> {
        self.0.append(&frames)
    }
}

struct Replica {
    disk: Arc<SparseDisk>,
    core: Core,
    writer: Writer<()>,
}

impl Replica {
    /// Opens the replica without a catalog, so that its rows come from the journal.
    fn open(disk: &Arc<SparseDisk>) -> Replica {
        let config =
            JournalConfig { segment_bytes: SEGMENT, reserve_bytes: 4 * SEGMENT, in_background: false };
        let rows = Arc::<MemRows>::default();
        let (core, journal) =
            recover::open(disk.clone(), config, rows, CoreConfig::new(1, 1), 2, &[1]).unwrap();
        let mut replica = Replica { disk: disk.clone(), core, writer: Writer::new(journal) };
        replica.tick(1);
        replica
    }

    /// Runs the replica's journal writes and maintenance jobs until none are left.
    fn settle(&mut self) {
        loop {
            self.core.take(Input::Full(self.writer.journal.is_full())).unwrap();
            let outputs = self.core.work().unwrap();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                let input = match output {
                    Output::Write(frames, marks) => {
                        self.writer.push(frames, Waiter::Core(marks));
                        Input::Written(self.writer.commit().unwrap().tokens)
                    }
                    Output::Maintain(job) => {
                        let segments = self.writer.journal.segments();
                        let sink = &mut Direct(&mut self.writer.journal);
                        Input::MaintenanceDone(Box::new(
                            maintenance::run(&job, self.core.catalog(), &segments, sink).unwrap(),
                        ))
                    }
                    Output::Send(_, Envelope::Pull { .. }) => continue,
                    other => panic!("a lone replica has no peers: {other:?}"),
                };
                self.core.take(input).unwrap();
            }
        }
    }

    fn tick(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.core.take(Input::Tick).unwrap();
            self.settle();
        }
        self.writer.journal.write_sync_marker().unwrap();
    }

    fn wait_a_minute(&mut self) {
        (0..60).for_each(|_| self.tick(MINUTE_TICKS / 60));
    }

    fn propose(&mut self, group: u32, command: Command, bulk: Vec<u8>) -> Answer {
        let (reply, mut answer) = oneshot::channel();
        self.core.take(Input::Propose(group, Proposal { command, bulk: bulk.into() }, reply)).unwrap();
        self.settle();
        answer.try_recv().unwrap()
    }

    /// Stores block `number` for a recording that owns no other block.
    fn put(&mut self, number: u8) -> Answer {
        let blocks = vec![(Hash([number; 32]), BLOCK_BYTES as u32, BLOCK_BYTES as u32)];
        self.propose(
            1,
            Command::PutBlocks { owner: RecordingId([number; 16]), blocks },
            vec![number; BLOCK_BYTES],
        )
    }

    /// Stores blocks until the disk is full, and returns their count.
    fn fill(&mut self) -> u8 {
        (0..=u8::MAX).find(|number| self.put(*number) == Err(RequestError::Full)).unwrap()
    }

    fn delete(&mut self, number: u8) {
        self.propose(1, Command::DropOwner { owner: RecordingId([number; 16]), until: u64::MAX }, vec![])
            .unwrap();
    }

    fn receive(&mut self, envelope: Envelope) {
        self.core.take(Input::Message(2, envelope)).unwrap();
        self.settle();
    }

    /// Returns the groups that are fetching a snapshot.
    fn fetching(&self) -> Vec<u32> {
        self.core.groups().iter().filter(|group| group.fetch.is_some()).map(|group| group.id).collect()
    }

    fn offer_snapshot(&mut self, group: u32, index: u64) {
        let term = self.core.groups()[group as usize].node.raft.term;
        let mut offer =
            Message { msg_type: MessageType::MsgSnapshot, from: 2, to: 1, term, ..Message::default() };
        let metadata = offer.mut_snapshot().mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(ConfState::from((vec![1], vec![])));
        self.receive(Envelope::Raft { group, message: Box::new(offer) });
    }

    fn assert_has(&self, number: u8) {
        let row: BlockRow = self.core.catalog().get(&Key::block(1, Hash([number; 32]))).unwrap().unwrap();
        assert_eq!(self.writer.journal.segments().read(row.at).unwrap(), vec![number; BLOCK_BYTES]);
    }
}

#[test]
fn deleting_frees_disk_space_without_further_writes() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    (0..48).for_each(|number| drop(replica.put(number).unwrap()));
    assert!(!replica.core.status().is_full && replica.disk.used_bytes() >= 7 * SEGMENT);
    // Release five of every six blocks, so that every segment still has some live bytes.
    (0..48).filter(|number| number % 6 != 0).for_each(|number| replica.delete(number));
    replica.wait_a_minute();
    assert!(replica.disk.used_bytes() <= 3 * SEGMENT, "{:?}", replica.disk.list());
    assert_eq!(replica.writer.journal.segments().total_bytes(), replica.disk.used_bytes());
    let checkpoint = replica.core.checkpoints().checkpoint_number;
    replica.wait_a_minute();
    assert_eq!(replica.core.checkpoints().checkpoint_number, checkpoint, "an idle replica stops writing");
    drop(replica);
    let replica = Replica::open(&disk);
    (0..48).step_by(6).for_each(|number| replica.assert_has(number));
}

#[test]
fn a_full_replica_keeps_accepting_small_rows_and_recovers_after_deletions() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    let count = replica.fill();
    // Each heartbeat write takes a whole disk block, so together they need more than the reserved disk space.
    for _ in 0..400 {
        let heartbeat =
            Command::MetaWrite { epoch: 0, puts: vec![("coordinator".into(), 8)], deletes: vec![] };
        replica.propose(0, heartbeat, vec![0; 8]).unwrap();
        replica.tick(20);
    }
    (0..count).filter(|number| number % 6 != 0).for_each(|number| replica.delete(number));
    replica.wait_a_minute();
    assert!(replica.disk.used_bytes() <= 4 * SEGMENT, "{:?}", replica.disk.list());
    replica.put(u8::MAX).unwrap();
    drop(replica);
    let replica = Replica::open(&disk);
    (0..count).step_by(6).chain([u8::MAX]).for_each(|number| replica.assert_has(number));
}

#[test]
fn an_embedded_replica_frees_disk_space_before_it_stops() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    (0..48).for_each(|number| drop(replica.put(number).unwrap()));
    (1..48).for_each(|number| replica.delete(number));
    let (ready, mut is_ready) = oneshot::channel();
    replica.core.take(Input::Leave(ShutdownRequest { hands_over: false, ready })).unwrap();
    while is_ready.try_recv().is_err() {
        replica.tick(1);
    }
    assert!(replica.disk.used_bytes() <= 3 * SEGMENT, "{:?}", replica.disk.list());
    drop(replica);
    Replica::open(&disk).assert_has(0);
}

#[test]
fn a_snapshot_that_raft_declined_is_freed_and_not_adopted_after_a_restart() {
    const INDEX: u64 = 200;
    for catches_up in [false, true] {
        let disk = Arc::new(SparseDisk::new(CAPACITY));
        let mut replica = Replica::open(&disk);
        replica.put(0).unwrap();
        let value = replica.core.catalog().raw(&Key::block(1, Hash([0; 32])).0).unwrap().unwrap();
        // Each of the snapshot's two pages holds one block.
        let page = |number: u8| {
            let key = Key::block(1, Hash([number; 32])).0;
            let row = PageRow { key, value: value.clone(), parts: vec![vec![0; BLOCK_BYTES].into()] };
            Envelope::Page(Page { group: 1, index: INDEX, from: number.into(), rows: vec![row], total: 2 })
        };

        // The replica leads the group, so Raft declines the snapshot once it is stored.
        replica.offer_snapshot(1, INDEX);
        replica.receive(page(0));
        (1..36).for_each(|number| drop(replica.put(number).unwrap()));
        (0..36).for_each(|number| replica.delete(number));
        // The snapshot ends in a segment that stays in use, so recovery would find it.
        replica.writer.journal.segments().close_early(replica.writer.journal.segments().current());
        replica.tick(1);
        (36..41).for_each(|number| drop(replica.put(number).unwrap()));
        replica.receive(page(1));
        assert!(replica.core.groups()[1].fetch.is_none());

        while catches_up && replica.core.groups()[1].applied.index < INDEX {
            replica.delete(0);
        }
        replica.wait_a_minute();
        drop(replica);
        let replica = Replica::open(&disk);
        assert!(replica.disk.used_bytes() <= 3 * SEGMENT, "{:?}", replica.disk.list());
        assert_eq!(replica.core.catalog().raw(&Key::block(1, Hash([0; 32])).0).unwrap(), None);
        (36..41).for_each(|number| replica.assert_has(number));
    }
}

#[test]
fn a_fetch_that_the_log_has_overtaken_stops_blocking_reclamation() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    replica.offer_snapshot(1, 60);
    (0..48).for_each(|number| drop(replica.put(number).unwrap()));
    replica.tick(1);
    assert!(replica.core.groups()[1].fetch.is_some());
    (0..48).for_each(|number| replica.delete(number));
    replica.wait_a_minute();
    assert!(replica.disk.used_bytes() <= 3 * SEGMENT, "{:?}", replica.disk.list());
}

#[test]
fn a_replica_without_room_for_a_second_copy_fetches_one_snapshot_at_a_time() {
    for (blocks, fetching) in [(8, vec![0, 1]), (64, vec![1])] {
        let disk = Arc::new(SparseDisk::new(CAPACITY));
        let mut replica = Replica::open(&disk);
        (0..blocks).for_each(|number| drop(replica.put(number).unwrap()));
        assert!(!replica.core.status().is_full);
        replica.offer_snapshot(1, 500);
        replica.offer_snapshot(0, 500);
        assert_eq!(replica.fetching(), fetching);
    }
}

#[test]
fn a_snapshot_that_did_not_fit_yields_to_another_group() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    replica.fill();
    let value = replica.core.catalog().raw(&Key::block(1, Hash([0; 32])).0).unwrap().unwrap();
    let row = |number: u8| PageRow {
        key: Key::block(1, Hash([number; 32])).0,
        value: value.clone(),
        parts: vec![vec![0; BLOCK_BYTES].into()],
    };
    replica.offer_snapshot(1, 500);
    let rows = (200..250).map(row).collect();
    replica.receive(Envelope::Page(Page { group: 1, index: 500, from: 0, rows, total: 50 }));
    assert!(replica.fetching().is_empty());

    replica.offer_snapshot(1, 500);
    assert_eq!(replica.fetching(), [1]);
    replica.offer_snapshot(0, 500);
    assert_eq!(replica.fetching(), [0]);
    replica.offer_snapshot(1, 500);
    assert_eq!(replica.fetching(), [0]);
}

#[test]
fn a_fetch_moves_to_a_new_leader_that_offers_the_same_index() {
    let disk = Arc::new(SparseDisk::new(CAPACITY));
    let mut replica = Replica::open(&disk);
    replica.offer_snapshot(1, 500);
    let mut offer = replica.core.groups()[1].fetch.as_ref().unwrap().message.clone();
    offer.from = 3;
    replica.receive(Envelope::Raft { group: 1, message: Box::new(offer) });
    assert_eq!(replica.core.groups()[1].fetch.as_ref().unwrap().message.from, 3);
}
