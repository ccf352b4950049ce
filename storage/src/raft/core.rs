//! The state machine of a replica.
//!
//! The core has no sockets, threads or clock, so the real replica and the simulator run the same code. The
//! driver passes inputs to [`Core::take`]. [`Core::work`] then returns the messages to send, the frames to
//! write and the maintenance jobs to run, for all groups together.

use crate::error::Error;
use crate::journal::{Frame, Location, Segments};
use crate::raft::attempts::Attempts;
use crate::raft::checkpoint_policy::{CheckpointPolicy, RecoveredCheckpoint};
use crate::raft::full_disk::{DiskSpace, is_quorum_full};
use crate::raft::group::{ELECTION_TICKS, Round};
use crate::raft::links::{DiskState, Links};
use crate::raft::log::{EntryId, FIRST};
use crate::raft::membership::{self, LeaderState};
use crate::raft::snapshot::{Fetch, ServePage, SnapshotSources, is_snapshot_due};
use crate::raft::upgrade::{self, Upgrade};
use crate::raft::{
    CoreConfig, Envelope, Group, GroupStatus, Input, Output, Reply, RequestError, ShutdownRequest, Status,
    WriteToken,
};
use crate::state::apply::InjectedFault;
use crate::state::catalog::Catalog;
use crate::state::command::Proposal;
use crate::state::schema::MemberRow;
use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// The state machine of a replica, which drives all of its Raft groups.
///
/// # Invariants
///
/// - `groups[i]` is the group with id `i`, and the set of groups never changes.
/// - The core never writes the journal. It counts a write as durable only when the driver returns its token in
///   [`Input::Written`]. The driver must return each token once, and in the order of the writes.
/// - A vote or an acknowledgement is sent only after the writes that it depends on are durable. A leader's entries
///   are sent while its own write is in progress, but not before its term is durable.
/// - An entry is applied only when it is committed and durable on this replica. A membership change also waits
///   until its commit is durable.
/// - Raft is given a snapshot to install only after all of the snapshot's rows and data are durable.
/// - At most one maintenance job runs at a time. A job that starts during a snapshot transfer recycles no segment.
///
/// An [`InjectedFault`] breaks some of these on purpose, to test the simulator's checks.
pub struct Core {
    config: CoreConfig,
    groups: Vec<Group>,
    catalog: Catalog,
    segments: Segments,
    rng: ChaCha8Rng,
    /// The number of ticks since the replica started.
    now: u64,
    /// Whether [`Core::work`] has started the groups.
    has_started: bool,
    /// The groups that may have work to do.
    touched: BTreeSet<u32>,
    outputs: Vec<Output>,
    /// The number of snapshot fetches started so far.
    fetches: u64,
    /// The number of journal writes that were requested but are not durable yet.
    unwritten: usize,
    leaving: Option<ShutdownRequest>,
    attempts: Attempts,
    checkpoints: CheckpointPolicy,
    snapshots: SnapshotSources,
    space: DiskSpace,
    upgrade: Upgrade,
    links: Links,
}

impl Core {
    /// Creates the core from recovered state.
    pub(crate) fn new(
        config: CoreConfig,
        groups: Vec<Group>,
        catalog: Catalog,
        segments: Segments,
        checkpoint: &RecoveredCheckpoint,
    ) -> Core {
        Core {
            touched: groups.iter().map(|group| group.id).collect(),
            attempts: Attempts::new(config.seed),
            checkpoints: CheckpointPolicy::new(config, catalog.clone(), segments.clone(), checkpoint),
            snapshots: SnapshotSources::default(),
            space: DiskSpace::new(segments.clone(), checkpoint.size),
            upgrade: Upgrade::new(config.level, groups.len()),
            links: Links::default(),
            config,
            groups,
            catalog,
            segments,
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            now: 0,
            has_started: false,
            outputs: vec![],
            fetches: 0,
            unwritten: 0,
            leaving: None,
        }
    }

    /// Returns the replica's catalog.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the replica's Raft groups.
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Returns whether this replica has never stored a log entry or a snapshot.
    pub fn is_empty(&self) -> bool {
        self.groups.iter().all(|group| group.node.store().last().max(group.applied.index) <= FIRST.index)
    }

    /// Processes one input. An error means that the replica must stop.
    pub fn take(&mut self, input: Input) -> Result<(), Error> {
        match input {
            Input::Propose(group, proposal, reply) => self.propose(group, proposal, reply),
            Input::Attempt(attempt, group, proposal, reply) => {
                let leads = self.groups.get(group as usize).is_some_and(Group::is_leader);
                if self.attempts.admit(attempt, self.terms()) || !leads {
                    self.propose(group, proposal, reply);
                } else {
                    let _ = reply.send(Err(RequestError::Stale(self.attempts.stamp(self.terms()))));
                }
            }
            Input::Message(from, envelope) => self.handle_message(from, envelope)?,
            Input::ReadIndex(group, reply) => {
                if let Some(group) = self.touch(group) {
                    group.read_index(reply);
                }
            }
            Input::Unreachable(peer) => {
                self.links.record_failure(peer, self.now);
                for group in &mut self.groups {
                    group.node.report_unreachable(peer);
                }
            }
            Input::PeerLevel(peer, level) => {
                self.links.record_connection(peer);
                self.upgrade.record_peer_level(peer, level, self.now);
            }
            Input::Written(marks) => {
                self.unwritten -= marks.len();
                for (mark, places) in marks {
                    self.checkpoints.record_durable(&places);
                    self.space.record_durable(&places);
                    self.handle_durable_write(mark, &places)?;
                }
            }
            Input::Full(is_full) => {
                if is_full != self.space.is_full() {
                    let change = if is_full { "is full" } else { "has free space again" };
                    tracing::warn!(is_full, "the disk {change}");
                }
                self.space.set_full(is_full);
            }
            Input::MaintenanceDone(result) => {
                self.checkpoints.finish(
                    *result,
                    self.now,
                    &mut self.groups,
                    &mut self.snapshots,
                    &mut self.space,
                )?;
            }
            Input::Repaired(key, moved) => self.catalog.begin().relocate(&key, &moved)?,
            Input::Tick => self.tick()?,
            Input::Status(sender) => drop(sender.send(self.status())),
            Input::Refused(why) => return Err(Error::Refused(why)),
            Input::Leave(leaving) => {
                // Check for reclaimable space now, because an embedded cluster usually stops right after a
                // deletion and would miss the next periodic check.
                self.checkpoints.check_now();
                self.leaving = Some(leaving);
            }
            Input::Stop => {}
        }
        Ok(())
    }

    fn propose(&mut self, id: u32, proposal: Proposal, reply: Reply) {
        let Some(group) = self.groups.get_mut(id as usize) else { return };
        // Only a leader rejects a write for lack of space. A follower redirects the client, because the leader may have
        // space.
        if group.is_leader() {
            let is_full =
                self.space.is_full() || is_quorum_full(&group.node.raft, |peer| self.links.disk(peer));
            if (is_full || self.space.is_filling()) && !self.space.fits_when_full(&proposal) {
                let _ = reply.send(Err(if is_full { RequestError::Full } else { RequestError::Retry }));
                return;
            }
            self.space.record_accepted(proposal.bytes());
        }
        self.touched.insert(id);
        group.propose(proposal, reply);
    }

    fn touch(&mut self, group: u32) -> Option<&mut Group> {
        let found = self.groups.get_mut(group as usize)?;
        self.touched.insert(group);
        Some(found)
    }

    /// Calls `action` with a group and a generator of random election timeouts.
    fn with_group(&mut self, group: u32, action: impl FnOnce(&mut Group, &mut dyn FnMut() -> usize)) {
        let rng = &mut self.rng;
        if let Some(found) = self.groups.get_mut(group as usize) {
            self.touched.insert(group);
            action(found, &mut || rng.random_range(ELECTION_TICKS..2 * ELECTION_TICKS));
        }
    }

    fn handle_message(&mut self, from: u64, envelope: Envelope) -> Result<(), Error> {
        match envelope {
            Envelope::Raft { group, message } => {
                self.links.read_report(&message);
                let kind = message.get_msg_type();
                // A follower with a full disk falls behind rather than accept entries that it cannot write.
                if kind == MessageType::MsgAppend {
                    let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
                    if self.space.is_filling() && !self.space.follows_when_full(group, bytes as u64) {
                        return Ok(());
                    }
                    self.space.record_accepted(bytes);
                }
                if kind == MessageType::MsgSnapshot {
                    return self.handle_snapshot_offer(group, *message);
                }
                self.with_group(group, |group, random_timeout| group.step(*message, random_timeout));
            }
            Envelope::Pull { group, index, from: first } => {
                match self.snapshots.pull(group, index, first, self.now) {
                    Some(view) => {
                        self.outputs.push(Output::Serve(ServePage { to: from, group, view, from: first }));
                    }
                    None => self.with_group(group, |group, _| {
                        if group.is_leader() {
                            group.node.report_snapshot(from, SnapshotStatus::Failure);
                        }
                    }),
                }
            }
            // The compaction counts on the remaining space. The page will be requested again.
            Envelope::Page(_) if self.space.is_filling() && self.checkpoints.is_compacting() => {}
            Envelope::Page(page) => {
                let id = page.group;
                let Some(group) = self.groups.get_mut(id as usize) else { return Ok(()) };
                let Some(fetch) = &mut group.fetch else { return Ok(()) };
                let serial = fetch.serial;
                let Some(frames) = fetch.take(page, &self.catalog) else { return Ok(()) };
                let bytes: usize = frames.iter().map(Frame::bytes).sum();
                if self.space.is_filling() && !self.space.takes_page_when_full(id, bytes as u64) {
                    group.defer_fetch();
                    group.discarded_fetches += 1;
                    self.space.record_overflow();
                    return Ok(());
                }
                let count = frames.len();
                self.write(frames, vec![(WriteToken::Page { group: id, serial }, count)]);
            }
        }
        Ok(())
    }

    fn write(&mut self, frames: Vec<Frame>, marks: Vec<(WriteToken, usize)>) {
        self.checkpoints.record_write(&frames);
        self.space.record_write(&frames);
        self.unwritten += marks.len();
        self.outputs.push(Output::Write(frames, marks));
    }

    /// Handles a snapshot offer from the leader. All of its data is fetched before Raft sees the message.
    fn handle_snapshot_offer(&mut self, id: u32, message: Message) -> Result<(), Error> {
        let now = self.now;
        let planted = self.config.injected_fault;
        let Some(group) = self.groups.get_mut(id as usize) else { return Ok(()) };
        let metadata = message.get_snapshot().get_metadata();
        let is_stale =
            metadata.index <= group.node.raft.raft_log.committed || message.term < group.node.raft.term;
        if is_stale && planted != InjectedFault::SnapshotOverNewerLog {
            self.with_group(id, |group, random_timeout| group.step(message, random_timeout));
            return Ok(());
        }
        let at = EntryId { index: metadata.index, term: metadata.term };
        // A new leader may offer the same index as one that has died.
        let is_repeated = |fetch: &Fetch| fetch.at() == at && fetch.message.from == message.from;
        // Never abandon a snapshot that is being installed, because Raft may already have seen it.
        if group.fetch.as_ref().is_some_and(|fetch| is_repeated(fetch) || fetch.is_installing()) {
            return Ok(());
        }
        let from = message.from;
        self.fetches += 1;
        group.fetch = Some(Fetch::new(message, self.fetches));
        // Act before the disk is full, because several half-fetched snapshots could fill it and free nothing.
        if self.space.is_full() || self.space.is_tight() {
            self.keep_one_fetch(id);
        }
        let pull = self.groups[id as usize].fetch.as_mut().and_then(|fetch| fetch.pull(id, now, true));
        self.outputs.extend(pull.map(|pull| Output::Send(from, pull)));
        Ok(())
    }

    /// Defers either the new fetch of group `id` or all others, so that one group's outdated data is freed before the next
    /// group's data arrives. A group whose data did not fit yields to the others.
    fn keep_one_fetch(&mut self, id: u32) {
        let discarded = self.groups[id as usize].discarded_fetches;
        let has_precedence = |other: &Group| {
            let fetch = other.fetch.as_ref().filter(|_| other.id != id);
            fetch.is_some_and(|fetch| fetch.is_installing() || other.discarded_fetches <= discarded)
        };
        if self.groups.iter().any(has_precedence) {
            self.groups[id as usize].defer_fetch();
        } else {
            self.groups.iter_mut().filter(|other| other.id != id).for_each(Group::defer_fetch);
        }
    }

    fn handle_durable_write(&mut self, mark: WriteToken, places: &[Location]) -> Result<(), Error> {
        match mark {
            WriteToken::Ready { group, number, entries, after } => {
                if let Some(group) = self.touch(group) {
                    group.persisted(number, &entries, places);
                }
                self.send(group, after);
            }
            WriteToken::Commit { group: id, commit } => {
                let catalog = self.catalog.clone();
                if let Some(group) = self.touch(id) {
                    group.commit_is_durable(commit, &catalog)?;
                }
            }
            WriteToken::Page { group: id, serial } => {
                let now = self.now;
                let Some(group) = self.groups.get_mut(id as usize) else { return Ok(()) };
                let fetch = group.fetch.as_mut().filter(|fetch| fetch.serial == serial);
                let Some(fetch) = fetch else { return Ok(()) };
                fetch.page_written(places)?;
                let from = fetch.message.from;
                if let Some(frames) = fetch.finish(id) {
                    let count = frames.len();
                    self.write(frames, vec![(WriteToken::Installed { group: id, serial }, count)]);
                } else if let Some(pull) = fetch.pull(id, now, true) {
                    self.outputs.push(Output::Send(from, pull));
                }
            }
            WriteToken::Installed { group: id, serial } => {
                let planted = self.config.injected_fault;
                let Some(group) = self.groups.get_mut(id as usize) else { return Ok(()) };
                let fetch = group.fetch.as_ref().filter(|fetch| fetch.serial == serial);
                let Some(fetch) = fetch else { return Ok(()) };
                let message = fetch.message.clone();
                let at = fetch.at();
                group.stored_snapshot = group.stored_snapshot.max(at.index);
                group.stored_snapshot_segment = places.last().map_or(0, |end| end.segment);
                if planted == InjectedFault::SnapshotOverNewerLog && at.index <= group.applied.index {
                    let fetch = group.fetch.take();
                    let rows = fetch.map(|fetch| fetch.rows).unwrap_or_default();
                    return self.catalog.begin().replace_group(id, rows);
                }
                self.with_group(id, |group, random_timeout| group.step(message, random_timeout));
                // If Raft accepted the snapshot, the next round installs it. Otherwise, discard it.
                let group = &mut self.groups[id as usize];
                let is_taken = group.node.snap().is_some_and(|s| s.get_metadata().index == at.index);
                if !is_taken {
                    group.fetch = None;
                } else if id != 0 {
                    self.space.forget_overflow();
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, group: u32, messages: Vec<Message>) {
        let disk = self.space.state();
        self.outputs.extend(messages.into_iter().map(|mut message| {
            self.links.write_report(&mut message, disk);
            Output::Send(message.to, Envelope::Raft { group, message: Box::new(message) })
        }));
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.now += 1;
        self.links.tick(self.now);
        if !self.groups.iter().any(Group::is_leader) {
            self.links.forget_disks();
        }
        let now = self.now;
        for id in 0..self.groups.len() as u32 {
            self.with_group(id, |group, random_timeout| group.tick(now, random_timeout));
            let group = &mut self.groups[id as usize];
            group.retry_stalled(&self.catalog)?;
            if group.is_leader() && group.node.store().take_snapshot_request() {
                let lacks_space = |peer| match peer == self.config.id {
                    true => Some(self.space.is_full()),
                    false => self.links.disk(peer).map(|disk| disk != DiskState::Roomy),
                };
                if is_snapshot_due(&group.node.raft, lacks_space, now) {
                    self.snapshots.request(id);
                }
            }
            // A snapshot that the log has overtaken would block recycling. Written in the middle of a newer checkpoint,
            // it would also make recovery discard that checkpoint.
            let committed = group.node.raft.raft_log.committed;
            group.fetch.take_if(|fetch| !fetch.is_installing() && fetch.at().index <= committed);
            let pull = group
                .fetch
                .as_mut()
                .and_then(|fetch| Some((fetch.message.from, fetch.pull(id, now, false)?)));
            self.outputs.extend(pull.map(|(from, pull)| Output::Send(from, pull)));
        }
        for id in self.snapshots.remove_idle(now) {
            let group = &mut self.groups[id as usize];
            group.node.mut_store().set_offer(None);
            let waiting: Vec<u64> = group
                .node
                .raft
                .prs()
                .iter()
                .filter(|(_, progress)| progress.state == raft::ProgressState::Snapshot)
                .map(|(id, _)| *id)
                .collect();
            for peer in waiting {
                group.node.report_snapshot(peer, SnapshotStatus::Failure);
            }
        }
        let is_moving = self.converge()?;
        self.space.set_has_deferred_snapshot(self.groups.iter().any(Group::has_deferred_snapshot));
        if self.unwritten == 0 {
            self.checkpoints.refresh_newest_segment();
        }
        let job = self.checkpoints.schedule(
            now,
            &mut self.groups,
            &mut self.snapshots,
            &self.space,
            self.leaving.as_ref(),
        );
        self.outputs.extend(job.map(Output::Maintain));
        if !is_moving
            && !self.checkpoints.is_job_running()
            && !self.checkpoints.wants_last_checkpoint(&self.space)
            && let Some(leaving) = self.leaving.take()
        {
            let _ = leaving.ready.send(());
        }
        Ok(())
    }

    /// Takes the next membership or leadership step in each group that this replica leads. Returns whether a
    /// leadership transfer is pending.
    fn converge(&mut self) -> Result<bool, Error> {
        let leaves = self.leaving.as_ref().is_some_and(|leaving| leaving.hands_over);
        if !membership::is_check_due(self.now) && !leaves {
            return Ok(false);
        }
        let members = self.catalog.members()?;
        if members.is_empty() && !leaves {
            return Ok(false);
        }
        let mut is_moving = false;
        for id in 0..self.groups.len() {
            let now = self.now;
            let leader = LeaderState { is_full: self.space.is_full(), leaves };
            let group = &mut self.groups[id];
            if group.is_leader() {
                let level = self.catalog.level(id as u32)?;
                let supports_level = |id: &u64| level == 0 || self.upgrade.peer_supports(*id, level);
                is_moving |= membership::converge(group, &members, &self.links, supports_level, now, leader);
                self.touched.insert(id as u32);
            } else if group.is_handed_over {
                // The transfer is complete only once the new leader has announced itself.
                group.is_handed_over = group.node.raft.leader_id == 0;
                is_moving |= group.is_handed_over;
            }
        }
        Ok(is_moving)
    }

    /// Proposes a member row for each voter that lacks one, using the addresses from the configuration. Does
    /// nothing unless this replica leads group 0.
    pub fn propose_members(&mut self, addresses: &BTreeMap<u64, String>) -> Result<(), Error> {
        let Some(group) = self.groups.first_mut().filter(|group| group.is_leader()) else { return Ok(()) };
        if membership::propose_members(group, &self.catalog, addresses)? {
            self.touched.insert(0);
        }
        Ok(())
    }

    /// Returns the identity that a cluster of an earlier release has committed. If it has none and this replica leads
    /// group 0, proposes `candidate`, which must not change while the replica runs.
    pub fn agree_on_identity(&mut self, candidate: Option<u64>) -> Result<Option<u64>, Error> {
        self.touched.insert(0);
        upgrade::agree_on_identity(&mut self.groups[0], &self.catalog, candidate)
    }

    /// Advances all groups that have pending work, and returns the actions for the driver. A sole voter leads only after
    /// the first call, which should therefore precede the first input.
    pub fn work(&mut self) -> Result<Vec<Output>, Error> {
        let mut round = Round::default();
        for id in std::mem::take(&mut self.touched) {
            let group = &mut self.groups[id as usize];
            if !self.has_started {
                group.start(self.now, &self.catalog, &mut round)?;
            }
            self.upgrade.raise_level(group, &self.catalog, self.now)?;
            group.round(self.now, &self.catalog, &mut round)?;
            let messages = std::mem::take(&mut round.messages);
            self.send(id, messages);
        }
        self.has_started = true;
        self.space.end_round();
        if !round.tokens.is_empty() {
            self.write(round.frames, round.tokens);
        }
        Ok(std::mem::take(&mut self.outputs))
    }

    /// Returns the sum of the terms of all groups.
    fn terms(&self) -> u64 {
        self.groups.iter().map(|group| group.node.raft.term).fold(0, u64::wrapping_add)
    }

    #[cfg(test)]
    pub(super) fn checkpoints(&self) -> &CheckpointPolicy {
        &self.checkpoints
    }

    pub(super) fn status(&self) -> Status {
        let group = |group: &Group| {
            let raft = &group.node.raft;
            let conf = group.node.store().conf_state();
            GroupStatus {
                group: group.id,
                role: match raft.state {
                    raft::StateRole::Leader => "leader",
                    _ if conf.learners.contains(&self.config.id) => "learner",
                    raft::StateRole::Follower => "follower",
                    raft::StateRole::Candidate | raft::StateRole::PreCandidate => "candidate",
                },
                leader: raft.leader_id,
                term: raft.term,
                committed: raft.raft_log.committed,
                applied: group.applied.index,
                first: group.node.store().before().index + 1,
                // During a joint membership change, the outgoing voters still count.
                voters: conf
                    .voters
                    .iter()
                    .chain(&conf.voters_outgoing)
                    .copied()
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .collect(),
                learners: conf.learners.clone(),
                is_fetching: group.fetch.is_some() || group.has_deferred_snapshot(),
            }
        };
        Status {
            id: self.config.id,
            groups: self.groups.iter().map(group).collect(),
            journal_bytes: self.segments.total_bytes(),
            live_bytes: self.catalog.live().values().sum(),
            is_full: self.space.is_full(),
            // A founder may wait for the others for any length of time.
            expects_level: self.is_empty() || self.upgrade.expects_level(self.now),
            stamp: self.attempts.stamp(self.terms()),
        }
    }

    /// Returns the replicas that belong to any group, or `None` if the membership of a group is still
    /// unknown.
    pub fn active_members(&self) -> Option<BTreeSet<u64>> {
        let confs = self.groups.iter().map(|group| group.node.store().conf_state());
        if confs.clone().any(|conf| conf.voters.is_empty()) {
            return None;
        }
        let ids =
            confs.flat_map(|conf| [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next]);
        Some(ids.flatten().copied().collect())
    }

    /// Returns the address and desired state of every replica.
    pub fn members(&self) -> Result<BTreeMap<u64, MemberRow>, Error> {
        self.catalog.members()
    }
}
