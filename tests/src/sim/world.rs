//! The simulated cluster: its replicas, the network, time and fault injection.

mod bit_rot;
mod members;

use super::checks::Checks;
use super::promised::Promised;
use super::replica::SimReplica;
use bit_rot::BitRot;
use heddle_storage::error::Error;
use heddle_storage::raft::{Envelope, Input, Output};
use heddle_storage::state::apply::InjectedFault;
use heddle_storage::state::levels::COLD_ROWS;
use heddle_storage::state::merge::MergePass;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher};
use tokio::sync::oneshot;

/// The time between two Raft ticks, in simulated time units.
const TICK: u64 = 50;
/// The length of the period with faults, and of the fault-free period that follows it.
const FAULT_PERIOD: u64 = 24_000;
const QUIET_PERIOD: u64 = 14_000;
/// The number of concurrent clients.
pub const CLIENTS: usize = 4;

/// The result of a simulation run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimReport {
    /// A hash of all events, in order.
    pub trace: u64,
    /// The first invariant violation, if any.
    pub violation: Option<String>,
    /// The number of operations that got a response.
    pub answered: u64,
    /// Counters of notable events, such as crashes and partitions, by name.
    pub seen: BTreeMap<&'static str, u64>,
}

enum Event {
    /// A message for the replica at index `to` in its run `life`, from the replica with the id `from`.
    Deliver {
        to: usize,
        life: u64,
        from: u64,
        envelope: Envelope,
    },
    Tick(usize, u64),
    Write(usize, u64),
    Maintain(usize, u64),
    Restart(usize),
    Client(usize),
    Fault,
    Rot,
}

/// The state of a simulation run.
pub struct World {
    /// The replicas, indexed by id - 1.
    pub replicas: Vec<SimReplica>,
    /// The number of Raft groups on each replica.
    pub groups: u32,
    /// The current simulated time.
    pub now: u64,
    /// The responses that clients have received.
    pub promised: Promised,
    seen: BTreeMap<&'static str, u64>,
    injected_fault: InjectedFault,
    violation: Option<String>,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    clock: u64,
    trace: DefaultHasher,
    /// The partitioned links, as `(from, to)` replica indices.
    partitions: Vec<(usize, usize)>,
    loss: f64,
    is_quiet: bool,
    checks: Checks,
    /// The ids of the permanently lost replicas.
    removed: Vec<u64>,
    rot: Option<BitRot>,
    /// Whether leaders merge rows into tables.
    has_cold_rows: bool,
}

impl World {
    /// Creates a cluster of three running replicas, and schedules the first events.
    pub fn new(seed: u64, rng: &mut ChaCha8Rng, planted: InjectedFault) -> World {
        let voters = vec![1, 2, 3];
        // Some runs start with replicas of an older release, which are upgraded when they restart.
        let old = if rng.random_bool(0.3) { rng.random_range(1..=3) } else { 0 };
        let replica = |id| SimReplica::new(id, voters.clone());
        let replicas =
            (1..=3).map(|id| if id <= old { replica(id).with_old_release() } else { replica(id) }).collect();
        let mut world = World {
            replicas,
            groups: rng.random_range(2..5),
            now: 0,
            promised: Promised::default(),
            seen: BTreeMap::new(),
            injected_fault: planted,
            violation: None,
            events: BTreeMap::new(),
            next_event: 0,
            clock: 0,
            trace: DefaultHasher::new(),
            partitions: vec![],
            loss: [0.0, 0.01, 0.1][rng.random_range(0..3)],
            is_quiet: false,
            checks: Checks::default(),
            removed: vec![],
            rot: BitRot::for_seed(seed),
            has_cold_rows: seed % 3 != 0,
        };
        for index in 0..3 {
            world.start(index, rng);
        }
        for slot in 0..CLIENTS {
            world.at(slot as u64 * 7, Event::Client(slot));
        }
        world.at(500, Event::Fault);
        if world.rot.is_some() {
            world.at(600, Event::Rot);
        }
        world
    }

    /// Returns a unique, strictly increasing timestamp for the operation history.
    pub fn next_timestamp(&mut self) -> u64 {
        self.clock = (self.clock + 1).max(self.now << 12);
        self.clock
    }

    /// Records an invariant violation. Only the first one is kept.
    pub fn violation(&mut self, message: String) {
        let now = self.now;
        self.violation.get_or_insert_with(|| format!("at {now}: {message}"));
    }

    pub(super) fn count_event(&mut self, message: &'static str) {
        *self.seen.entry(message).or_default() += 1;
    }

    fn at(&mut self, delay: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((self.now + delay, self.next_event), event);
    }

    fn start(&mut self, index: usize, rng: &mut ChaCha8Rng) {
        let groups = self.groups;
        let planted = self.injected_fault;
        match self.replicas[index].start(rng, groups, planted) {
            Ok(()) => {
                self.exchange_levels(index);
                let life = self.replicas[index].run_number;
                self.at(rng.random_range(1..TICK), Event::Tick(index, life));
                self.process_outputs(index, rng);
            }
            Err(Error::Io { .. } | Error::Full { .. }) => {
                // The disk failed or is full. Simulate an operator who fixes it and restarts the replica.
                self.replicas[index].power_loss(rng);
                self.replicas[index].disk.set_free(u64::MAX);
                self.at(100, Event::Restart(index));
            }
            Err(error) => self.stopped(index, error),
        }
    }

    /// Exchanges feature levels between a started replica and its peers, as happens when they connect.
    fn exchange_levels(&mut self, index: usize) {
        for other in (0..self.replicas.len()).filter(|other| *other != index) {
            for (to, from) in [(index, other), (other, index)] {
                let level = self.replicas[from].level;
                self.input(to, Input::PeerLevel(from as u64 + 1, level));
            }
        }
    }

    /// Returns whether any running replica knows that `group` has reached feature level `level`.
    pub fn has_level(&self, group: u32, level: u32) -> bool {
        let running = self.replicas.iter().filter_map(|replica| replica.running.as_ref());
        let mut levels = running.map(|running| running.core.catalog().level(group));
        levels.any(|known| known.is_ok_and(|known| known >= level))
    }

    /// Handles a replica's fatal error. The error is a violation unless bit rot caused it.
    fn stopped(&mut self, index: usize, error: Error) {
        if self.has_bit_rot(index)
            && matches!(error, Error::Corrupt { .. } | Error::Version { .. } | Error::DamagedTable { .. })
        {
            self.lose(index);
        } else {
            self.violation(format!("replica {} has stopped: {error}", index + 1));
        }
    }

    fn crash(&mut self, index: usize, rng: &mut ChaCha8Rng) {
        if self.replicas[index].running.is_some() {
            self.count_event("crashes");
            self.replicas[index].power_loss(rng);
            let delay = [20, 200, 2000][rng.random_range(0..3)];
            self.at(delay, Event::Restart(index));
        }
    }

    /// Passes an input to a replica. The resulting outputs are processed later.
    pub fn input(&mut self, index: usize, input: Input) {
        if let Some(running) = &mut self.replicas[index].running
            && let Err(error) = running.core.take(input)
        {
            self.stopped(index, error);
        }
    }

    /// Processes a replica's outputs, schedules its disk work, and checks the invariants.
    pub(super) fn process_outputs(&mut self, index: usize, rng: &mut ChaCha8Rng) {
        let outputs = match self.replicas[index].work() {
            Ok(outputs) => outputs,
            Err(error) => return self.stopped(index, error),
        };
        for output in outputs {
            match output {
                Output::Send(to, envelope) => self.send(index, to, envelope, rng),
                Output::Serve(serve) => {
                    let Some(running) = &self.replicas[index].running else { continue };
                    let segments = running.writer.journal.segments();
                    let is_struck = self.has_bit_rot(index);
                    // A replica with bit rot replaces the corrupt data that it reads with a copy from a peer.
                    // The other replicas read their segments directly.
                    let part = |key: &[u8], at| {
                        if is_struck { self.read(index, key, at) } else { segments.read(at) }
                    };
                    match serve.read(part) {
                        Ok(page) => self.send(index, serve.to, Envelope::Page(page), rng),
                        // No reachable peer has an intact copy of the data. The follower will request this
                        // page of the snapshot again.
                        Err(Error::Corrupt { .. } | Error::Stopped) if is_struck => {
                            self.count_event("snapshot pages delayed by bit rot");
                        }
                        Err(error) => self.violation(format!("cannot read a snapshot page: {error}")),
                    }
                }
                Output::Write(..) | Output::Maintain(_) => {}
            }
        }
        let life = self.replicas[index].run_number;
        let is_full = self.replicas[index].disk.is_full();
        let Some(running) = &mut self.replicas[index].running else { return };
        let writes = !running.writer.is_idle() && !running.is_write_due;
        let maintains = !running.jobs.is_empty() && !running.is_maintenance_due;
        running.is_write_due |= writes;
        running.is_maintenance_due |= maintains;
        if writes {
            // The disk is occasionally slow. A full disk is retried after a longer delay.
            let slow = if is_full {
                80
            } else if rng.random_bool(0.02) {
                400
            } else {
                12
            };
            self.at(rng.random_range(1..slow), Event::Write(index, life));
        }
        if maintains {
            self.at(rng.random_range(1..60), Event::Maintain(index, life));
        }
        let found = self.checks.check_replica(&self.replicas, index, self.injected_fault, &mut self.seen);
        found.into_iter().for_each(|message| self.violation(message));
    }

    fn send(&mut self, from: usize, to: u64, envelope: Envelope, rng: &mut ChaCha8Rng) {
        if let Envelope::Raft { group, message } = &envelope
            && let Some(message) = self.checks.check_vote(from as u64 + 1, *group, message)
        {
            self.violation(message);
        }
        let to = to as usize - 1;
        let is_cut = self.partitions.contains(&(from, to));
        if to >= self.replicas.len() || (!self.is_quiet && (is_cut || rng.random_bool(self.loss))) {
            return;
        }
        let late = if !self.is_quiet && rng.random_bool(0.03) { 600 } else { 15 };
        let life = self.replicas[to].run_number;
        if !self.is_quiet && rng.random_bool(0.02) {
            let again = Event::Deliver { to, life, from: from as u64 + 1, envelope: envelope.clone() };
            self.at(rng.random_range(1..900), again);
        }
        self.at(rng.random_range(1..late), Event::Deliver { to, life, from: from as u64 + 1, envelope });
    }

    /// Processes events until it is a client's turn, and returns that client's slot. Returns `None`
    /// when the run is over.
    pub fn run_until_client(&mut self, rng: &mut ChaCha8Rng) -> Option<usize> {
        while self.now < FAULT_PERIOD + QUIET_PERIOD && self.violation.is_none() {
            let Some(((time, number), event)) = self.events.pop_first() else { break };
            self.now = time;
            (time, number).hash(&mut self.trace);
            if time >= FAULT_PERIOD && !self.is_quiet {
                self.stop_faults(rng);
            }
            match event {
                Event::Deliver { to, life, from, envelope } => {
                    if self.replicas[to].run_number == life && !self.removed.contains(&from) {
                        if let Envelope::Raft { message, group } = &envelope {
                            (to, *group, message.index, message.term).hash(&mut self.trace);
                        }
                        self.input(to, Input::Message(from, envelope));
                        self.process_outputs(to, rng);
                    }
                }
                Event::Tick(index, life) => self.tick(index, life, rng),
                Event::Write(index, life) => {
                    let done = self.replicas[index].write_if(life);
                    self.done(index, done, rng);
                }
                Event::Maintain(index, life) => {
                    let done = self.replicas[index].maintain_if(life);
                    self.done(index, done, rng);
                }
                Event::Restart(index) => {
                    if self.replicas[index].running.is_none() && !self.removed.contains(&(index as u64 + 1)) {
                        self.start(index, rng);
                    }
                }
                Event::Client(slot) => return Some(slot),
                Event::Fault => self.inject_fault(rng),
                Event::Rot => {
                    let delay = self.rot(rng);
                    self.at(delay, Event::Rot);
                }
            }
        }
        None
    }

    /// Gives a client its next turn after `delay`.
    pub fn schedule_client(&mut self, slot: usize, delay: u64) {
        self.at(delay, Event::Client(slot));
    }

    /// Returns whether the second half of the fault-free period has begun.
    pub fn is_ending(&self) -> bool {
        self.now > FAULT_PERIOD + QUIET_PERIOD / 2
    }

    /// Runs the final checks, unless an invariant has already been violated.
    pub fn finish(&mut self) {
        if self.violation.is_none() {
            self.scrub();
            let found = Checks::finish(&self.replicas, self.groups, &self.removed, &mut self.promised);
            found.into_iter().for_each(|message| self.violation(message));
        }
        self.promised.answered.hash(&mut self.trace);
    }

    /// Returns the result of the run.
    pub fn into_report(self) -> SimReport {
        let World { trace, violation, seen, promised, .. } = self;
        SimReport { trace: trace.finish(), violation, answered: promised.answered, seen }
    }

    fn done(&mut self, index: usize, done: Result<bool, Error>, rng: &mut ChaCha8Rng) {
        match done {
            Ok(_) => self.process_outputs(index, rng),
            // After a disk error, the replica crashes and loses its unsynced writes.
            Err(Error::Io { .. } | Error::Stopped) => {
                self.count_event("failed disks");
                self.crash(index, rng);
            }
            Err(error) => self.stopped(index, error),
        }
    }

    fn tick(&mut self, index: usize, life: u64, rng: &mut ChaCha8Rng) {
        if self.replicas[index].run_number != life || self.replicas[index].running.is_none() {
            return;
        }
        self.input(index, Input::Tick);
        let addresses = (1..=3).map(|id| (id, format!("http://replica-{id}"))).collect();
        let proposed = self.replicas[index].running.as_mut().map(|r| r.core.propose_members(&addresses));
        if let Some(Err(error)) = proposed {
            self.violation(error.to_string());
        }
        if rng.random_bool(0.02) {
            // Occasionally run the writer even if nothing is queued. An idle writer then appends a sync
            // marker after its last batch.
            let _ = self.replicas[index].write();
        }
        self.repair_table(index);
        if self.has_cold_rows && rng.random_bool(0.1) {
            self.propose_merges(index, rng.random_range(0..self.groups));
        }
        self.process_outputs(index, rng);
        // Occasionally the clock stalls or runs fast.
        let next = match rng.random_range(0..200) {
            0 if !self.is_quiet => 20 * TICK,
            1 if !self.is_quiet => 1,
            _ => TICK,
        };
        self.at(next, Event::Tick(index, life));
    }

    /// Proposes the merges of a group's hot rows, if the replica leads the group.
    fn propose_merges(&mut self, index: usize, group: u32) {
        let Some(running) = &self.replicas[index].running else { return };
        let catalog = running.core.catalog().clone();
        if !running.core.groups()[group as usize].is_leader()
            || !catalog.level(group).is_ok_and(|level| level >= COLD_ROWS)
        {
            return;
        }
        let mut pass = MergePass::new(group);
        loop {
            match pass.next_merge(&catalog) {
                Ok(Some(merge)) => self.input(index, Input::Propose(group, merge, oneshot::channel().0)),
                Ok(None) => return,
                Err(Error::DamagedTable { .. }) if self.may_fail_reads(index) => return,
                Err(error) => return self.violation(format!("cannot merge rows: {error}")),
            }
            self.count_event("merges");
        }
    }

    /// Returns whether a replica's disk has bit rot or is failing.
    pub(super) fn may_fail_reads(&self, index: usize) -> bool {
        self.has_bit_rot(index) || self.replicas[index].disk.is_failing()
    }

    fn stop_faults(&mut self, rng: &mut ChaCha8Rng) {
        self.is_quiet = true;
        self.partitions.clear();
        for index in 0..self.replicas.len() {
            self.replicas[index].disk.set_free(u64::MAX);
            // Repair the disk. The simulation normally repairs a failed disk when the failure crashes the
            // replica, but a replica with nothing to write never notices the failure.
            self.replicas[index].disk.recover();
            if self.replicas[index].running.is_none() {
                self.at(rng.random_range(1..50), Event::Restart(index));
            }
        }
    }

    fn inject_fault(&mut self, rng: &mut ChaCha8Rng) {
        if self.is_quiet {
            return;
        }
        let index = rng.random_range(0..self.replicas.len());
        match rng.random_range(0..15) {
            0..=2 => self.crash(index, rng),
            3 => {
                for index in 0..self.replicas.len() {
                    self.crash(index, rng);
                }
            }
            4 => {
                self.count_event("links cut in one direction");
                let other = (index + rng.random_range(1..self.replicas.len())) % self.replicas.len();
                self.partitions.push((index, other));
            }
            5 | 14 => {
                self.count_event("partitions");
                let n = self.replicas.len();
                for other in (0..n).filter(|other| *other != index) {
                    self.partitions.push((index, other));
                    if rng.random_bool(0.7) {
                        self.partitions.push((other, index));
                    }
                }
            }
            6..=8 => self.partitions.clear(),
            9 => {
                self.count_event("full disks");
                self.replicas[index].disk.set_free(0);
            }
            10 | 11 => self.replicas.iter().for_each(|replica| replica.disk.set_free(u64::MAX)),
            12 => self.replicas[index].disk.fail(),
            _ => self.change_members(rng),
        }
        // Crashing a busy leader is the fault most likely to expose bugs.
        if rng.random_bool(0.3) {
            let leads = |r: &SimReplica| r.running.as_ref().is_some_and(|r| r.core.groups()[1].is_leader());
            if let Some(leader) = self.replicas.iter().position(leads) {
                self.crash(leader, rng);
            }
        }
        self.at(rng.random_range(50..900), Event::Fault);
    }
}
