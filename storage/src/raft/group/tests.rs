//! Tests the order in which a group sends, writes and applies.

use super::*;
use crate::journal::disk::Directory;
use crate::journal::{FrameKind, Journal, JournalConfig};
use crate::raft::Answer;
use crate::raft::log::FIRST;
use crate::state::command::Command;
use crate::state::merge::MergePass;
use crate::state::rows::MemRows;
use crate::state::schema::TableRow;
use raft::eraftpb::EntryType;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfState, HardState};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::oneshot;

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

/// Commits a proposal in a group whose only voter is this replica.
fn submit(
    group: &mut Group,
    journal: &mut Journal,
    catalog: &Catalog,
    proposal: Proposal,
) -> oneshot::Receiver<Answer> {
    let (reply, answer) = oneshot::channel();
    group.propose(proposal, reply);
    let mut round = Round::default();
    group.round(0, catalog, &mut round).unwrap();
    let mut places = &journal.append(&round.frames).unwrap()[..];
    for (token, count) in round.tokens {
        let WriteToken::Ready { number, entries, .. } = token else { panic!("{token:?}") };
        group.persisted(number, &entries, places.split_off(..count).unwrap());
    }
    group.round(0, catalog, &mut Round::default()).unwrap();
    answer
}

fn meta_write(key: &str, value: &'static str) -> Proposal {
    let command =
        Command::MetaWrite { epoch: 0, puts: vec![(key.into(), value.len() as u32)], deletes: vec![] };
    Proposal { command, bulk: value.into() }
}

/// Returns a group that leads itself, and has applied an entry that raises its level.
fn leader(dir: &Path) -> (Group, Journal, Catalog) {
    let (mut journal, mut group) = recover(dir, &[], FIRST.index);
    let catalog = Catalog::with_journal(Arc::<MemRows>::default(), journal.segments());
    group.node.campaign().unwrap();
    let level = Proposal { command: Command::Level { level: 4 }, bulk: Default::default() };
    submit(&mut group, &mut journal, &catalog, level).try_recv().unwrap().unwrap();
    (group, journal, catalog)
}

fn overwrite(dir: &Path, at: Location, bytes: &[u8]) {
    let file = std::fs::File::options().write(true).open(dir.join(format!("{:016x}.seg", at.segment)));
    file.unwrap().write_all_at(bytes, at.offset.into()).unwrap();
}

#[test]
fn entries_wait_in_order_for_the_repair_of_a_table_but_not_forever() {
    for is_repaired in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (mut group, mut journal, catalog) = leader(dir.path());
        submit(&mut group, &mut journal, &catalog, meta_write("key", "old"));
        let merge = MergePass::new(0).next_merge(&catalog).unwrap().unwrap();
        submit(&mut group, &mut journal, &catalog, merge);
        let table: TableRow = catalog.get(&Key::table(&Key::meta("").0)).unwrap().unwrap();
        let intact = journal.segments().read(table.at).unwrap();
        overwrite(dir.path(), table.at, &[0xff; 8]);

        let applied = group.applied;
        let mut answers = ["first", "second"]
            .map(|value| submit(&mut group, &mut journal, &catalog, meta_write("key", value)));
        group.retry_stalled(&catalog).unwrap();
        assert!(group.applied == applied && answers.iter().all(oneshot::Receiver::is_empty));
        if is_repaired {
            overwrite(dir.path(), table.at, &intact);
            group.retry_stalled(&catalog).unwrap();
            assert!(answers.iter_mut().all(|answer| answer.try_recv().unwrap().is_ok()));
            let at = catalog.get(&Key::meta("key")).unwrap().unwrap();
            assert_eq!(catalog.read(&Key::meta("key").0, at).unwrap(), "second");
        } else {
            let error = (0..1000).find_map(|_| group.retry_stalled(&catalog).err());
            assert!(matches!(error, Some(Error::DamagedTable { .. })), "{error:?}");
        }
    }
}

#[test]
fn leader_caches_an_entry_only_until_its_followers_have_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut group, mut journal, catalog) = leader(dir.path());
    group.node.raft.mut_prs().get_mut(2).unwrap().become_replicate();
    submit(&mut group, &mut journal, &catalog, meta_write("key", "value"));
    let index = group.applied.index;
    overwrite(dir.path(), group.node.store().location(index).unwrap(), b"damage");
    group.tick(1, &mut || ELECTION_TICKS);
    assert!(group.node.store().entry(index).unwrap().is_ok());
    group.node.raft.mut_prs().get_mut(2).unwrap().maybe_update(index);
    group.tick(2, &mut || ELECTION_TICKS);
    assert!(group.node.store().entry(index).unwrap().is_err());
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
