//! One Raft group of a replica. It batches proposals, serves linearizable reads and applies committed
//! entries.

mod committed;
#[cfg(test)]
mod tests;

use crate::error::Error;
use crate::journal::{Frame, Location};
use crate::raft::log::{EntryId, RaftLog, entry_frame, hard_state_frame};
use crate::raft::snapshot::Fetch;
use crate::raft::{CoreConfig, ReadReply, Reply, RequestError, WriteToken};
use crate::state::apply::InjectedFault;
use crate::state::catalog::Catalog;
use crate::state::command::{self, ENTRY_BYTES, Proposal};
use crate::state::schema::{GroupRow, Key};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, Message, MessageType};
use raft::{Config, ProgressState, RawNode, ReadState, StateRole};
use std::collections::BTreeMap;

/// The minimum election timeout, in ticks. Each actual timeout is random, up to twice as long.
pub const ELECTION_TICKS: usize = 10;
/// The interval between the heartbeats of idle groups, in ticks. All groups of a replica send theirs at the same tick,
/// so that they share a network message. Two intervals are shorter than an election timeout.
const IDLE_HEARTBEAT_TICKS: u64 = 4;
/// A read index request that has no answer after this many ticks fails with a retryable error.
const READ_TICKS: u64 = 10;

/// The messages and writes that the groups produce in one round of work.
#[derive(Debug, Default)]
pub struct Round {
    /// The messages that can be sent immediately.
    pub messages: Vec<Message>,
    /// The frames to write to the journal.
    pub frames: Vec<Frame>,
    /// The tokens that identify the writes in `frames`, in order. Each is paired with its number of frames.
    pub tokens: Vec<(WriteToken, usize)>,
}

/// A replica's state for one Raft group.
pub struct Group {
    /// The group's number. Group 0 holds the cluster's metadata.
    pub id: u32,
    /// The raft-rs state machine.
    pub node: RawNode<RaftLog>,
    /// The last applied entry.
    pub applied: EntryId,
    /// The snapshot that is being fetched from the leader, if any.
    pub fetch: Option<Fetch>,
    /// The index of the newest snapshot that has been stored since the start, even if Raft has declined it.
    pub stored_snapshot: u64,
    /// The segment in which the last stored snapshot ends.
    pub stored_snapshot_segment: u64,
    /// The index of the newest snapshot that this replica has put off for lack of disk space.
    pub deferred_snapshot: u64,
    /// How many fetches were discarded because the disk was full. Installing a snapshot resets this count.
    pub discarded_fetches: u32,
    /// The tick at which this replica became the leader, if it is the leader.
    pub led_since: Option<u64>,
    /// Whether a leadership transfer has started and the new leader has not announced itself yet.
    pub is_handed_over: bool,
    /// Whether a follower reached more replicas than this leader at the last membership check.
    pub had_better_peer: bool,
    /// Whether a message from a leader has revealed that this replica no longer has entries that it once
    /// acknowledged.
    pub has_lost_entries: bool,
    proposals: Vec<(Proposal, Reply)>,
    /// The entries that this replica proposed and has not applied yet, by index.
    waiting: BTreeMap<u64, ProposedEntry>,
    new_reads: Vec<ReadReply>,
    reads: BTreeMap<u64, (u64, Vec<ReadReply>)>,
    ready_reads: Vec<(u64, ReadReply)>,
    next_read: u64,
    /// The number of raft-rs `Ready` batches that are not durable yet.
    unwritten: usize,
    /// The number of the `Ready` that writes the current term, until it is durable.
    term_write: Option<u64>,
    election_ticks: usize,
    /// The number of ticks that Raft has not seen yet, because this replica leads an idle group.
    deferred_ticks: u64,
    /// The committed entries that cannot be applied until the commit of a membership change is durable, or until a table
    /// is repaired.
    held: Vec<Entry>,
    /// The number of ticks for which the first held entry has waited for the repair of a table.
    stalled_ticks: Option<u64>,
    /// A commit index that the journal is known to hold.
    durable_commit: u64,
    /// A newly installed snapshot, until its `Ready` is durable.
    adopted: Option<AdoptedSnapshot>,
    injected_fault: InjectedFault,
    /// The highest feature level that this replica supports.
    level: u32,
}

struct ProposedEntry {
    /// The term in which the entry was proposed. An entry of another term may be committed in its place.
    term: u64,
    replies: Vec<Reply>,
}

struct AdoptedSnapshot {
    ready_number: u64,
    index: u64,
}

impl Group {
    /// Creates a group from its recovered log. `row` holds the applied index and the membership.
    pub fn new(id: u32, config: &CoreConfig, mut log: RaftLog, row: &GroupRow) -> Result<Group, Error> {
        let me = config.id;
        let planted = config.injected_fault;
        let first_read = config.seed >> 1;
        let level = config.level;
        let message_bytes = config.message_bytes;
        let mut conf = raft::eraftpb::ConfState::default();
        conf.merge_from_bytes(&row.conf)
            .map_err(|error| Error::Row(format!("cannot decode the membership of group {id}: {error}")))?;
        log.set_conf_state(conf);
        let mut hard_state = log.hard_state().clone();
        let durable_commit = hard_state.commit.min(log.last());
        hard_state.commit = hard_state.commit.max(row.applied).min(log.last()).max(log.before().index);
        hard_state.term = hard_state.term.max(row.term);
        log.set_hard_state(hard_state);
        log.set_applied(row.applied);
        let config = Config {
            id: me,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: 2,
            applied: row.applied,
            pre_vote: true,
            check_quorum: true,
            // Batching would merge all in-flight entries of a lagging follower into one huge message.
            batch_append: false,
            max_size_per_msg: message_bytes,
            max_inflight_msgs: 64,
            max_uncommitted_size: 128 << 20,
            max_committed_size_per_ready: 16 << 20,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, log, &logger)?;
        Ok(Group {
            id,
            node,
            applied: EntryId { index: row.applied, term: row.term },
            fetch: None,
            stored_snapshot: 0,
            stored_snapshot_segment: 0,
            deferred_snapshot: 0,
            discarded_fetches: 0,
            led_since: None,
            is_handed_over: false,
            had_better_peer: false,
            has_lost_entries: false,
            proposals: vec![],
            waiting: BTreeMap::new(),
            new_reads: vec![],
            reads: BTreeMap::new(),
            ready_reads: vec![],
            // Start at a random number, so that replies to reads from before a restart do not match.
            next_read: first_read,
            unwritten: 0,
            term_write: None,
            election_ticks: ELECTION_TICKS,
            deferred_ticks: 0,
            held: vec![],
            stalled_ticks: None,
            durable_commit,
            adopted: None,
            injected_fault: planted,
            level,
        })
    }

    /// Abandons the fetch in progress, if any, for lack of disk space.
    pub fn defer_fetch(&mut self) {
        if let Some(fetch) = self.fetch.take() {
            self.deferred_snapshot = fetch.at().index;
        }
    }

    /// Returns whether this replica still needs a snapshot that it has put off.
    pub fn has_deferred_snapshot(&self) -> bool {
        self.deferred_snapshot > self.node.raft.raft_log.committed
    }

    /// Returns whether this replica is the group's leader.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the group's catalog row as of the last applied entry.
    pub fn row(&self) -> GroupRow {
        let conf = self.node.store().conf_state().write_to_bytes().unwrap_or_default();
        GroupRow { applied: self.applied.index, term: self.applied.term, conf }
    }

    /// Picks a new election timeout if the Raft term or role has changed. This overrides the random timeout
    /// of raft-rs, so that elections depend only on the configured seed.
    fn reset_election_timeout(
        &mut self,
        before: (u64, StateRole),
        random_timeout: &mut dyn FnMut() -> usize,
    ) {
        if before != (self.node.raft.term, self.node.raft.state) {
            self.election_ticks = random_timeout();
        }
        self.node.raft.set_randomized_election_timeout(self.election_ticks);
    }

    fn phase(&self) -> (u64, StateRole) {
        (self.node.raft.term, self.node.raft.state)
    }

    /// Advances Raft's clock by one tick, and fails the reads that have timed out.
    pub fn tick(&mut self, now: u64, random_timeout: &mut dyn FnMut() -> usize) {
        let before = self.phase();
        // Do not tick until a newly installed snapshot is durable. A tick could start an election, for which
        // raft-rs would read entries that the snapshot has replaced.
        self.deferred_ticks = if self.is_leader() { self.deferred_ticks + 1 } else { 1 };
        if self.adopted.is_none() && (now % IDLE_HEARTBEAT_TICKS == 0 || !self.is_idle_leader()) {
            for _ in 0..std::mem::take(&mut self.deferred_ticks) {
                self.node.tick();
            }
        }
        self.reset_election_timeout(before, random_timeout);
        let old = self.reads.iter().filter(|(_, (asked, _))| now.saturating_sub(*asked) > READ_TICKS);
        let old: Vec<u64> = old.map(|(context, _)| *context).collect();
        for (_, senders) in old.into_iter().filter_map(|context| self.reads.remove(&context)) {
            senders.into_iter().for_each(|sender| drop(sender.send(Err(RequestError::Retry))));
        }
        self.uncache_delivered();
        self.had_better_peer &= self.is_leader();
        self.led_since = if self.is_leader() { self.led_since.or(Some(now)) } else { None };
    }

    /// Frees the cached entries that neither this replica nor a follower still needs. They are slices of network buffers,
    /// so keeping them would fragment the heap.
    fn uncache_delivered(&mut self) {
        let peers = self.node.raft.prs().iter().map(|(_, peer)| peer);
        let following = peers.filter(|peer| self.is_leader() && peer.state == ProgressState::Replicate);
        let delivered = following.map(|peer| peer.matched).fold(self.applied.index, u64::min);
        self.node.mut_store().uncache(delivered);
    }

    /// Returns whether this replica leads the group, and every follower has all of its entries.
    fn is_idle_leader(&self) -> bool {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        self.is_leader() && self.reads.is_empty() && raft.prs().iter().all(|(_, peer)| peer.matched == last)
    }

    /// Applies the recovered entries that are committed, and then starts an election if this replica is the only voter.
    /// The order matters, because raft-rs loads all unapplied entries at once before an election.
    pub fn start(&mut self, now: u64, catalog: &Catalog, round: &mut Round) -> Result<(), Error> {
        self.round(now, catalog, round)?;
        if self.node.store().conf_state().voters == [self.node.raft.id] {
            let _ = self.node.campaign();
        }
        Ok(())
    }

    /// Processes a Raft message from a peer.
    pub fn step(&mut self, message: Message, random_timeout: &mut dyn FnMut() -> usize) {
        let last = self.node.raft.raft_log.last_index();
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.commit > last {
            tracing::error!(
                last,
                commit = message.commit,
                "the leader's commit index is past the end of this replica's log"
            );
            self.has_lost_entries = true;
            return;
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && self.adopted.is_some() {
            return;
        }
        let before = self.phase();
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, group = self.id, "raft rejected a message");
        }
        self.reset_election_timeout(before, random_timeout);
        if self.injected_fault == InjectedFault::CommitOfOldTerm && self.is_leader() {
            self.commit_ignoring_term();
        }
    }

    /// Injects a bug: commits any entry that a majority has, even if it is from an earlier term.
    fn commit_ignoring_term(&mut self) {
        let mut matched: Vec<u64> =
            self.node.raft.prs().iter().map(|(_, progress)| progress.matched).collect();
        matched.sort_unstable();
        let index = matched.get((matched.len() - 1) / 2).copied().unwrap_or(0);
        let index = index.min(self.node.raft.raft_log.last_index());
        if index > self.node.raft.raft_log.committed {
            self.node.raft.raft_log.commit_to(index);
        }
    }

    /// Queues a proposal. The next round batches the queued proposals into entries.
    pub fn propose(&mut self, proposal: Proposal, reply: Reply) {
        if !self.is_leader() {
            let _ = reply.send(Err(RequestError::NotLeader(self.node.raft.leader_id)));
            return;
        }
        self.proposals.push((proposal, reply));
    }

    /// Queues a read, which is answered once all entries committed so far have been applied.
    pub fn read_index(&mut self, reply: ReadReply) {
        self.new_reads.push(reply);
    }

    /// Proposes a membership change, and returns whether Raft accepted the proposal.
    pub fn propose_change(&mut self, change: ConfChangeV2) -> bool {
        self.node.propose_conf_change(vec![], change).is_ok()
    }

    fn flush_proposals(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let proposals = std::mem::take(&mut self.proposals);
        // This replica may have lost leadership since the proposals were queued. Fail them here, because
        // raft-rs would forward them to the new leader.
        if !self.is_leader() {
            let leader = self.node.raft.leader_id;
            proposals
                .into_iter()
                .for_each(|(_, reply)| drop(reply.send(Err(RequestError::NotLeader(leader)))));
            return;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.node.raft.id;
        let mut replies: Vec<Vec<Reply>> = vec![];
        let mut part: Vec<Proposal> = vec![];
        let mut bytes = 0;
        let mut entries = vec![];
        let close = |part: &mut Vec<Proposal>, entries: &mut Vec<Entry>| {
            if !part.is_empty() {
                entries.push(Entry { data: command::encode(&*part), ..Entry::default() });
                part.clear();
            }
        };
        for (proposal, reply) in proposals {
            if part.is_empty() || bytes + proposal.bytes() > ENTRY_BYTES {
                close(&mut part, &mut entries);
                replies.push(vec![]);
                bytes = 0;
            }
            bytes += proposal.bytes();
            part.push(proposal);
            replies.last_mut().expect("pushed above").push(reply);
        }
        close(&mut part, &mut entries);
        let count = entries.len() as u64;
        message.set_entries(entries.into());
        let refusal = match self.node.step(message) {
            Ok(()) => {
                let first = self.node.raft.raft_log.last_index() + 1 - count;
                let term = self.node.raft.term;
                let indexed = replies.into_iter().enumerate();
                self.waiting
                    .extend(indexed.map(|(i, replies)| (first + i as u64, ProposedEntry { term, replies })));
                return;
            }
            Err(_) if self.is_leader() => RequestError::Retry,
            Err(_) => RequestError::NotLeader(self.node.raft.leader_id),
        };
        for reply in replies.into_iter().flatten() {
            let _ = reply.send(Err(refusal.clone()));
        }
    }

    fn flush_reads(&mut self, now: u64) {
        if self.new_reads.is_empty() {
            return;
        }
        self.next_read += 1;
        let context = [self.node.raft.id.to_le_bytes(), self.next_read.to_le_bytes()].concat();
        self.reads.insert(self.next_read, (now, std::mem::take(&mut self.new_reads)));
        self.node.read_index(context);
    }

    fn take_reads(&mut self, states: Vec<ReadState>) {
        for state in states {
            let number = state.request_ctx.last_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            if let Some((_, senders)) = self.reads.remove(&number) {
                self.ready_reads.extend(senders.into_iter().map(|sender| (state.index, sender)));
            }
        }
        let applied = self.applied.index;
        let (ready, later) =
            std::mem::take(&mut self.ready_reads).into_iter().partition(|(index, _)| *index <= applied);
        self.ready_reads = later;
        for (_, sender) in ready {
            let _ = sender.send(Ok(()));
        }
    }

    /// Submits the queued proposals and reads, and handles every `Ready` that raft-rs produces.
    pub fn round(&mut self, now: u64, catalog: &Catalog, round: &mut Round) -> Result<(), Error> {
        self.flush_proposals();
        self.flush_reads(now);
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            // Stop if an entry cannot be read. Otherwise, `has_ready` would stay true and this loop would
            // never end.
            if let Some(error) = self.node.store().take_failed() {
                return Err(error);
            }
            if ready.hs().is_some_and(|new| new.term != self.node.store().hard_state().term) {
                self.term_write = Some(ready.number());
            }
            // raft-rs lets a leader send at once, but a sole voter leads before its term is durable. After a power
            // failure it would win the same term again, and a learner would keep entries of the first time.
            let mut after = ready.take_messages();
            if self.term_write.is_none() {
                round.messages.append(&mut after);
            }
            let reads = ready.take_read_states();
            if !ready.snapshot().is_empty() {
                let metadata = ready.snapshot().get_metadata().clone();
                self.adopt(&metadata, catalog)?;
            }
            let committed = ready.take_committed_entries();
            let snapshot = ready.snapshot().get_metadata().index;
            let frames_before = round.frames.len();
            let entries = ready.take_entries();
            let indexes =
                entries.iter().map(|entry| EntryId { index: entry.index, term: entry.term }).collect();
            round.frames.extend(entries.iter().map(|entry| entry_frame(self.id, entry)));
            self.node.mut_store().append(entries);
            if let Some(hard_state) = ready.hs() {
                self.node.mut_store().set_hard_state(hard_state.clone());
            }
            // A new commit index alone causes no write, but joins the next one. If the stored index lagged far, raft-rs
            // would load all entries after it at once when a vote reveals the real one.
            if ready.must_sync() && self.injected_fault != InjectedFault::VoteNotPersisted {
                round.frames.push(hard_state_frame(self.id, self.node.store().hard_state()));
            }
            let number = ready.number();
            after.append(&mut ready.take_persisted_messages());
            if snapshot > 0 {
                self.adopted = Some(AdoptedSnapshot { ready_number: number, index: snapshot });
            }
            self.node.advance_append_async(ready);
            let count = round.frames.len() - frames_before;
            if self.injected_fault == InjectedFault::AckBeforeFsync {
                round.messages.append(&mut after);
            }
            if count == 0 && self.unwritten == 0 {
                round.messages.append(&mut after);
                self.durable(number);
            } else {
                self.unwritten += 1;
                let mark = WriteToken::Ready { group: self.id, number, entries: indexes, after };
                round.tokens.push((mark, count));
                if self.injected_fault == InjectedFault::AckBeforeFsync {
                    self.durable(number);
                }
            }
            // Apply entries only after advancing the `Ready`. Applying can make Raft append entries, which
            // raft-rs forbids while a `Ready` is outstanding.
            self.hold_or_apply(committed, catalog, round)?;
            self.take_reads(reads);
        }
        if let Some(error) = self.node.store().take_failed() {
            return Err(error);
        }
        if !self.is_leader() && !self.waiting.is_empty() {
            for ProposedEntry { replies, .. } in std::mem::take(&mut self.waiting).into_values() {
                replies.into_iter().for_each(|reply| drop(reply.send(Err(RequestError::Retry))));
            }
        }
        Ok(())
    }

    /// Records that the `Ready` with this number is durable, with its entries at the given locations.
    pub fn persisted(&mut self, number: u64, entries: &[EntryId], places: &[Location]) {
        for (entry, at) in entries.iter().zip(places) {
            self.node.mut_store().persisted(entry.index, entry.term, *at);
        }
        self.unwritten -= 1;
        self.durable(number);
    }

    fn durable(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.term_write.take_if(|written| *written <= number);
        if let Some(adopted) = self.adopted.take_if(|adopted| adopted.ready_number <= number) {
            self.node.advance_apply_to(adopted.index);
        }
    }

    /// Replaces the group's state with a snapshot that has been fetched completely.
    fn adopt(&mut self, metadata: &raft::eraftpb::SnapshotMetadata, catalog: &Catalog) -> Result<(), Error> {
        let index = metadata.index;
        let term = metadata.term;
        // `self.fetch` still holds the fetch of this snapshot. Raft sees a snapshot only after it has been
        // fetched, and no other fetch starts until the snapshot is installed.
        let fetch =
            self.fetch.take().filter(|fetch| fetch.at() == EntryId { index, term }).ok_or(Error::Stopped)?;
        // Drop the committed entries that were waiting to be applied, because the snapshot already includes
        // them.
        self.held.clear();
        self.stalled_ticks = None;
        self.discarded_fetches = 0;
        let log = self.node.mut_store();
        log.start_after(index, term);
        log.set_conf_state(metadata.get_conf_state().clone());
        log.set_applied(index);
        self.applied = EntryId { index, term };
        let mut rows = catalog.begin();
        rows.replace_group(self.id, fetch.rows)?;
        rows.put(&Key::group(self.id), &self.row());
        Ok(())
    }
}
