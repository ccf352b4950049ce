//! The state machine of a replica.
//!
//! The core has no sockets, threads or clock, so the real replica and the simulator run the same code. The
//! driver passes inputs to [`Core::take`]. [`Core::work`] then returns the messages to send, the frames to
//! write and the maintenance jobs to run, for all groups together.

use crate::error::Error;
use crate::journal::{Frame, Location, Segments};
use crate::raft::attempts::Attempts;
use crate::raft::checkpoint_policy::Reclaiming;
use crate::raft::group::{ELECTION_TICKS, Round};
use crate::raft::log::{EntryId, FIRST};
use crate::raft::snapshot::{Fetch, SNAPSHOT_IDLE_TICKS, ServePage, SnapshotSource};
use crate::raft::{
    Envelope, Group, GroupStatus, Input, Output, RequestError, ShutdownRequest, Status, WriteToken,
};
use crate::state::apply::InjectedFault;
use crate::state::catalog::Catalog;
use crate::state::levels::LEVEL;
use crate::state::schema::MemberRow;
use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};

/// The settings of a replica's core.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// The replica's id.
    pub id: u64,
    /// The seed for the random election timeouts.
    pub seed: u64,
    /// The highest feature level that the replica supports.
    pub level: u32,
    /// The number of changed rows that triggers a flush of the catalog.
    pub flush_rows: usize,
    /// The number of ticks after which changed rows are flushed, however few there are.
    pub flush_ticks: u64,
    /// The minimum number of bytes by which the journal must grow before the next regular checkpoint. If
    /// checkpoints are large, `CHECKPOINT_RATIO` requires more growth than this.
    pub checkpoint_bytes: u64,
    /// The maximum size of the entries that are retained for lagging followers, in bytes over all groups.
    pub retain_bytes: u64,
    /// The size of the in-memory cache of recent entries, in bytes over all groups.
    pub cache_bytes: usize,
    /// The maximum size of the entries in one message, in bytes. A single entry may exceed it.
    pub message_bytes: u64,
    /// The bug to inject, which only the simulator sets.
    pub injected_fault: InjectedFault,
}

impl CoreConfig {
    /// Returns the production settings.
    pub fn new(id: u64, seed: u64) -> CoreConfig {
        CoreConfig {
            id,
            seed,
            level: LEVEL,
            flush_rows: 8192,
            flush_ticks: 20,
            checkpoint_bytes: 512 << 20,
            retain_bytes: 256 << 20,
            cache_bytes: 64 << 20,
            message_bytes: 1 << 20,
            injected_fault: InjectedFault::None,
        }
    }
}

/// The state machine of a replica, which drives all of its Raft groups.
pub struct Core {
    pub(crate) config: CoreConfig,
    pub(crate) groups: Vec<Group>,
    pub(crate) catalog: Catalog,
    pub(crate) segments: Segments,
    pub(crate) rng: ChaCha8Rng,
    /// The number of ticks since the replica started.
    pub(crate) now: u64,
    /// The groups that may have work to do.
    pub(crate) touched: BTreeSet<u32>,
    pub(crate) outputs: Vec<Output>,
    /// The number of snapshot fetches started so far.
    pub(crate) fetches: u64,
    /// The newest segment that is known to hold durable data.
    pub(crate) newest_segment: u64,
    pub(crate) is_full: bool,
    pub(crate) snapshots: BTreeMap<u32, SnapshotSource>,
    pub(crate) snapshot_requests: BTreeSet<u32>,
    pub(crate) is_job_running: bool,
    pub(crate) last_flush: u64,
    /// The bytes written to the journal since the last checkpoint.
    pub(crate) since_checkpoint: u64,
    pub(crate) checkpoint_size: u64,
    pub(crate) checkpoint_number: u64,
    /// Whether live data has been moved out of the segments chosen for compaction, so that the next
    /// maintenance job writes the checkpoint.
    pub(crate) is_compacted: bool,
    pub(crate) reclaiming: Reclaiming,
    /// The number of journal writes that were requested but are not durable yet.
    unwritten: usize,
    pub(crate) leaving: Option<ShutdownRequest>,
    /// The feature level that each peer has announced.
    pub(crate) levels: BTreeMap<u64, u32>,
    /// The tick at which `levels` last changed.
    pub(crate) levels_changed: u64,
    pub(crate) attempts: Attempts,
}

impl Core {
    /// Creates the core from recovered state, given the number and size of the newest checkpoint.
    pub fn new(
        config: CoreConfig,
        groups: Vec<Group>,
        catalog: Catalog,
        segments: Segments,
        (checkpoint_number, checkpoint_size): (u64, u64),
        since_checkpoint: u64,
    ) -> Core {
        let mut core = Core {
            config,
            groups,
            catalog,
            segments,
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            now: 0,
            touched: BTreeSet::new(),
            outputs: vec![],
            fetches: 0,
            newest_segment: 0,
            is_full: false,
            snapshots: BTreeMap::new(),
            snapshot_requests: BTreeSet::new(),
            is_job_running: false,
            last_flush: 0,
            since_checkpoint,
            checkpoint_size,
            checkpoint_number,
            is_compacted: false,
            reclaiming: Reclaiming::default(),
            unwritten: 0,
            leaving: None,
            levels: BTreeMap::new(),
            levels_changed: 0,
            attempts: Attempts::new(config.seed),
        };
        core.newest_segment = core.segments.current();
        core.segments.set_checkpoint_bytes(checkpoint_size);
        for group in &mut core.groups {
            group.campaign_if_sole_voter();
            core.touched.insert(group.id);
        }
        core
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
            Input::Propose(group, proposal, reply) => {
                let is_refused = self.is_full && !self.fits_when_full(&proposal);
                let Some(group) = self.touch(group) else { return Ok(()) };
                // Only a leader rejects a write because its own disk is full. A follower redirects
                // the client, because the leader may have space.
                if is_refused && group.is_leader() {
                    let _ = reply.send(Err(RequestError::Full));
                } else {
                    group.propose(proposal, reply);
                }
            }
            Input::Attempt(attempt, group, proposal, reply) => {
                let leads = self.groups.get(group as usize).is_some_and(Group::is_leader);
                if self.admit(attempt) || !leads {
                    self.take(Input::Propose(group, proposal, reply))?;
                } else {
                    let _ = reply.send(Err(RequestError::Stale(self.stamp())));
                }
            }
            Input::Message(from, envelope) => self.handle_message(from, envelope)?,
            Input::ReadIndex(group, reply) => {
                if let Some(group) = self.touch(group) {
                    group.read_index(reply);
                }
            }
            Input::Unreachable(peer) => {
                for group in &mut self.groups {
                    group.node.report_unreachable(peer);
                }
            }
            Input::PeerLevel(peer, level) => self.record_peer_level(peer, level),
            Input::Written(marks) => {
                self.unwritten -= marks.len();
                for (mark, places) in marks {
                    let newest = places.iter().map(|at| at.segment).max().unwrap_or(0);
                    self.newest_segment = self.newest_segment.max(newest);
                    self.handle_durable_write(mark, &places)?;
                }
            }
            Input::Full(is_full) => {
                if is_full != self.is_full {
                    tracing::warn!(is_full, "the disk has become full or has free space again");
                }
                self.is_full = is_full;
            }
            Input::MaintenanceDone(result) => self.finish_maintenance(*result)?,
            Input::Repaired(key, moved) => self.catalog.begin().relocate(&key, &moved)?,
            Input::Tick => self.tick()?,
            Input::Status(sender) => drop(sender.send(self.status())),
            Input::Refused(why) => return Err(Error::Refused(why)),
            Input::Leave(leaving) => {
                // Check for reclaimable space now, because an embedded cluster usually stops right after a
                // deletion and would miss the next periodic check.
                self.reclaiming.check_now();
                self.leaving = Some(leaving);
            }
            Input::Stop => {}
        }
        Ok(())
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
            action(found, &mut || rng.gen_range(ELECTION_TICKS..2 * ELECTION_TICKS));
        }
    }

    fn handle_message(&mut self, from: u64, envelope: Envelope) -> Result<(), Error> {
        match envelope {
            Envelope::Raft { group, message } => {
                let kind = message.get_msg_type();
                // A follower with a full disk falls behind rather than accept entries that it cannot write.
                if self.is_full && kind == MessageType::MsgAppend {
                    let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
                    if !self.follows_when_full(group, bytes as u64) {
                        return Ok(());
                    }
                }
                if kind == MessageType::MsgSnapshot {
                    return self.handle_snapshot_offer(group, *message);
                }
                self.with_group(group, |group, random_timeout| group.step(*message, random_timeout));
            }
            Envelope::Pull { group, index, from: first } => match self.snapshots.get_mut(&group) {
                Some(view) if view.index == index => {
                    // Only a request for a new page extends the snapshot's lifetime, so a follower that keeps
                    // repeating one request cannot keep the snapshot in memory forever.
                    if first >= view.pulled {
                        (view.used, view.pulled) = (self.now, first + 1);
                    }
                    let view = view.clone();
                    self.outputs.push(Output::Serve(ServePage { to: from, group, view, from: first }));
                }
                _ => self.with_group(group, |group, _| {
                    if group.is_leader() {
                        group.node.report_snapshot(from, SnapshotStatus::Failure);
                    }
                }),
            },
            Envelope::Page(page) => {
                let id = page.group;
                let Some(group) = self.groups.get_mut(id as usize) else { return Ok(()) };
                let Some(fetch) = &mut group.fetch else { return Ok(()) };
                let serial = fetch.serial;
                if let Some(frames) = fetch.take(page) {
                    let count = frames.len();
                    let marks = vec![(WriteToken::Page { group: id, serial }, count)];
                    self.write(frames, marks);
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, frames: Vec<Frame>, marks: Vec<(WriteToken, usize)>) {
        self.since_checkpoint += frames.iter().map(|frame| frame.bytes() as u64).sum::<u64>();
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
        // Never abandon a snapshot that is being installed, because Raft may already have seen it.
        if group.fetch.as_ref().is_some_and(|fetch| fetch.at() == at || fetch.is_installing()) {
            return Ok(());
        }
        let from = message.from;
        self.fetches += 1;
        let mut fetch = Fetch::new(message, self.fetches);
        let pull = fetch.pull(id, now, true);
        group.fetch = Some(fetch);
        self.outputs.extend(pull.map(|pull| Output::Send(from, pull)));
        Ok(())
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
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, group: u32, messages: Vec<Message>) {
        self.outputs.extend(
            messages.into_iter().map(|message| {
                Output::Send(message.to, Envelope::Raft { group, message: Box::new(message) })
            }),
        );
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.now += 1;
        let now = self.now;
        for id in 0..self.groups.len() as u32 {
            self.with_group(id, |group, random_timeout| group.tick(now, random_timeout));
            let group = &mut self.groups[id as usize];
            if group.is_leader() && group.node.store().take_snapshot_request() {
                self.snapshot_requests.insert(id);
            }
            let pull = group
                .fetch
                .as_mut()
                .and_then(|fetch| Some((fetch.message.from, fetch.pull(id, now, false)?)));
            self.outputs.extend(pull.map(|(from, pull)| Output::Send(from, pull)));
        }
        let old: Vec<u32> = self
            .snapshots
            .iter()
            .filter(|(_, view)| now - view.used > SNAPSHOT_IDLE_TICKS)
            .map(|(id, _)| *id)
            .collect();
        for id in old {
            self.snapshots.remove(&id);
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
        // Ask the journal which segment is current. The journal can start a new segment without notifying the
        // core, either for a maintenance write or because a segment was closed early.
        if self.unwritten == 0 {
            self.newest_segment = self.segments.current();
        }
        self.schedule_maintenance();
        if !is_moving
            && !self.is_job_running
            && !self.wants_last_checkpoint()
            && let Some(leaving) = self.leaving.take()
        {
            let _ = leaving.ready.send(());
        }
        Ok(())
    }

    /// Advances all groups that have pending work, and returns the actions for the driver.
    pub fn work(&mut self) -> Result<Vec<Output>, Error> {
        let mut round = Round::default();
        for id in std::mem::take(&mut self.touched) {
            self.raise_level(id)?;
            let group = &mut self.groups[id as usize];
            group.round(self.now, &self.catalog, &mut round)?;
            let messages = std::mem::take(&mut round.messages);
            self.send(id, messages);
        }
        if !round.tokens.is_empty() {
            self.write(round.frames, round.tokens);
        }
        Ok(std::mem::take(&mut self.outputs))
    }

    fn status(&self) -> Status {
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
                is_fetching: group.fetch.is_some(),
            }
        };
        Status {
            id: self.config.id,
            groups: self.groups.iter().map(group).collect(),
            journal_bytes: self.segments.total_bytes(),
            live_bytes: self.catalog.live().values().sum(),
            is_full: self.is_full,
            expects_level: self.expects_level(),
            stamp: self.stamp(),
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
