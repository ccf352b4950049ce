//! Tests the order of a group's messages and writes.

use super::*;
use crate::journal::disk::Directory;
use crate::journal::{FrameKind, Journal, JournalConfig};
use crate::raft::log::FIRST;
use crate::state::rows::MemRows;
use raft::eraftpb::EntryType;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfState, HardState};
use std::path::Path;
use std::sync::Arc;

/// Returns a journal in `dir`, and replica 1 of a group in which replica 2 is a learner. The group has recovered
/// `entries` and the commit index `commit`, and has applied none of them.
fn recover(dir: &Path, entries: &[Entry], commit: u64) -> (Journal, Group) {
    let disk = Arc::new(Directory::open(dir).unwrap());
    let config = JournalConfig { segment_bytes: 256 << 10, reserve_bytes: 0, in_background: false };
    let mut journal = Journal::open(disk, config, |_| {}).unwrap();
    let mut log = RaftLog::new(journal.segments(), 1 << 20);
    log.start_after(FIRST.index, FIRST.term);
    for frame in entries.iter().map(|entry| entry_frame(0, entry)) {
        let at = journal.append(std::slice::from_ref(&frame)).unwrap()[0];
        log.add_recovered(frame.index, frame.term, frame.kind, at);
    }
    log.set_hard_state(HardState { term: FIRST.term, commit, ..HardState::default() });
    let conf = ConfState::from((vec![1], vec![2])).write_to_bytes().unwrap();
    let row = GroupRow { applied: FIRST.index, term: FIRST.term, conf };
    (journal, Group::new(0, &CoreConfig::new(1, 1), log, &row).unwrap())
}

#[test]
fn recovered_membership_change_waits_only_if_its_commit_was_not_stored() {
    let promotion =
        ConfChangeSingle { node_id: 2, change_type: ConfChangeType::AddNode, ..ConfChangeSingle::default() };
    let change = ConfChangeV2 { changes: vec![promotion].into(), ..ConfChangeV2::default() };
    let entry = |index| Entry { index, term: FIRST.term, ..Entry::default() };
    let mut entries = [entry(2), entry(3)];
    entries[0].set_entry_type(EntryType::EntryConfChangeV2);
    entries[0].data = change.write_to_bytes().unwrap().into();
    let applied_with = |stored_commit| {
        let dir = tempfile::tempdir().unwrap();
        let (_journal, mut group) = recover(dir.path(), &entries, stored_commit);
        group.node.raft.raft_log.commit_to(3);
        group.start(0, &Catalog::new(Arc::<MemRows>::default()), &mut Round::default()).unwrap();
        assert!(!group.is_leader());
        (group.applied.index, group.held.len())
    };
    assert_eq!(applied_with(1), (1, 2));
    assert_eq!(applied_with(2), (3, 0));
}

#[test]
fn commit_index_is_written_with_the_next_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, mut group) = recover(dir.path(), &[], FIRST.index);
    let catalog = Catalog::new(Arc::<MemRows>::default());
    let mut round = Round::default();
    group.start(0, &catalog, &mut round).unwrap();
    group.round(0, &catalog, &mut round).unwrap();
    let places = journal.append(&round.frames).unwrap();
    let [(WriteToken::Ready { number, entries, .. }, _)] = &round.tokens[..] else { panic!("{round:?}") };
    group.persisted(*number, entries, &places);

    let mut round = Round::default();
    group.round(0, &catalog, &mut round).unwrap();
    assert_eq!((group.applied.index, round.frames.len()), (2, 0));
    group.node.propose(vec![], vec![1]).unwrap();
    group.round(0, &catalog, &mut round).unwrap();
    let last = round.frames.last().unwrap();
    assert_eq!((last.kind, last.hard_state().commit), (FrameKind::HardState, 2));
}

#[test]
fn sole_voter_sends_nothing_until_its_term_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, mut group) = recover(dir.path(), &[], FIRST.index);
    let catalog = Catalog::new(Arc::<MemRows>::default());
    let mut round = Round::default();
    group.start(0, &catalog, &mut round).unwrap();
    assert!(group.is_leader());

    // The first round writes the term. The second has only a heartbeat for the learner.
    group.round(0, &catalog, &mut round).unwrap();
    group.node.ping();
    group.round(0, &catalog, &mut round).unwrap();
    assert_eq!(round.messages, []);

    let places = journal.append(&round.frames).unwrap();
    let mut released = vec![];
    for (token, _) in round.tokens {
        let WriteToken::Ready { number, entries, after, .. } = token else { panic!("{token:?}") };
        group.persisted(number, &entries, &places);
        released.extend(after.iter().map(Message::get_msg_type));
    }
    assert_eq!(released, [MessageType::MsgAppend, MessageType::MsgHeartbeat]);

    let mut round = Round::default();
    group.node.ping();
    group.round(0, &catalog, &mut round).unwrap();
    assert!(round.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgHeartbeat));
}
