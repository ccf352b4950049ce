//! Tests the order of a group's messages and writes.

use super::*;
use crate::journal::disk::Directory;
use crate::journal::{Journal, JournalConfig};
use crate::raft::log::FIRST;
use crate::state::rows::MemRows;
use raft::eraftpb::ConfState;
use std::sync::Arc;

#[test]
fn sole_voter_sends_nothing_until_its_term_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(Directory::open(dir.path()).unwrap());
    let config = JournalConfig { segment_bytes: 256 << 10, reserve_bytes: 0, in_background: false };
    let mut journal = Journal::open(disk, config, |_| {}).unwrap();
    let catalog = Catalog::new(Arc::<MemRows>::default());
    let mut log = RaftLog::new(journal.segments(), 1 << 20);
    log.start_after(FIRST.index, FIRST.term);
    let conf = ConfState::from((vec![1], vec![2])).write_to_bytes().unwrap();
    let row = GroupRow { applied: FIRST.index, term: FIRST.term, conf };
    let mut group = Group::new(0, &CoreConfig::new(1, 1), log, &row).unwrap();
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
