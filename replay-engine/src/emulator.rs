//! The emulator: a machine, its event log, and the state checks and snapshots that recording and replay share.
//!
//! Two thread roles, the vCPU and the iothread, take turns at stepping one emulator. They run either on two
//! threads that share a lock, or on one thread under a seeded schedule. Both roles do the same work in a
//! recording and in a replay. The difference is that a recording takes its input from the host, and a replay
//! takes it from the log.

mod checkpoints;

use crate::builds::{Build, Fault};
use crate::checks::Checks;
use crate::machine::hart::Hart;
use crate::machine::{HostInterface, Machine};
use crate::page_tree::BlockSource;
use crate::queue::AsyncQueue;
use crate::recorder::Recorder;
use crate::replayer::{ReplayEnd, Replayer};
use crate::state::{COVERAGE, ControlState, Snapshot, StateTree, leaf_values};
use crate::timer::TimerClock;
use crate::warp::Warp;
use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::verdict::{Proof, Side};
use heddle_proto::{Body, ClockKind, Divergence, DivergenceKind, Event, Hash, Outcome, Position, Verdict};
use serde_json::Value;

/// The host's sources of non-determinism during a recording.
pub trait World {
    /// Reads `clock`, in nanoseconds. Successive values must not decrease.
    fn now(&mut self, clock: ClockKind) -> i64;
    /// Fills `out` with unpredictable random bytes.
    fn entropy(&mut self, out: &mut [u8]);
    /// Returns whether the vCPU should stop executing soon, so that the iothread can run.
    fn must_exit(&mut self) -> bool;
}

/// The result of one step of the vCPU or the iothread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The step made progress, and the caller should step again.
    Continue,
    /// This thread role (vCPU or iothread) has nothing to do until the other one runs or new input arrives.
    Wait,
    /// The execution has ended.
    Ended,
}

/// The event log, which is either being written or being read.
#[allow(clippy::large_enum_variant, reason = "each emulator has one log, which is not moved")]
pub enum Log {
    /// Writes events as they happen.
    Recorder(Recorder),
    /// Reads events in their recorded order.
    Replayer(Replayer),
}

/// A guest being recorded or replayed.
pub struct Emulator {
    pub(crate) machine: Machine,
    pub(crate) log: Log,
    pub(crate) control: ControlState,
    pub(crate) checks: Checks,
    pub(crate) positions: Positions,
    tree: StateTree,
    /// Additional icounts at which to take a snapshot. These snapshots add no events to the log.
    capture_at: Vec<u64>,
    /// Whether the replay ends at its next snapshot, so that another node can continue from there.
    ends_at_snapshot: bool,
    snapshots: Vec<Snapshot>,
    pub(crate) fault: Option<Fault>,
    sleep: Sleep,
    pub(crate) has_ended: bool,
    /// The icount at which the vCPU's current time slice started.
    pub(crate) slice_start: u64,
    from: Position,
    final_digest: Option<Hash>,
}

impl Emulator {
    /// Creates an emulator that records `machine` from power-on.
    pub fn record(mut machine: Machine, positions: Positions, sleep: Sleep, queue: AsyncQueue) -> Emulator {
        if positions.snapshot_every == 0 && positions.snapshots_at.is_empty() {
            machine.ram.drop_loaded_images();
        }
        let log = Log::Recorder(Recorder::new(queue));
        Emulator::new(machine, log, positions, sleep, Build::default())
    }

    /// Creates an emulator that replays `machine` from power-on.
    pub fn replay(
        machine: Machine,
        replayer: Replayer,
        positions: Positions,
        sleep: Sleep,
        build: Build,
    ) -> Emulator {
        Emulator::new(machine, Log::Replayer(replayer), positions, sleep, build)
    }

    fn new(mut machine: Machine, log: Log, positions: Positions, sleep: Sleep, build: Build) -> Emulator {
        let tree = StateTree::new(&mut machine);
        Emulator {
            machine,
            log,
            control: ControlState { warp: Warp::default(), is_started: false },
            checks: Checks::default(),
            positions,
            tree,
            capture_at: vec![],
            ends_at_snapshot: false,
            snapshots: vec![],
            fault: build.fault,
            sleep,
            has_ended: false,
            slice_start: 0,
            from: Position::default(),
            final_digest: None,
        }
    }

    /// Restores the snapshot with the hash `root` and returns its position. Must be called before the first
    /// step.
    pub fn restore(&mut self, root: Hash, source: &mut dyn BlockSource) -> Result<Position, String> {
        let restored = self.tree.restore(&mut self.machine, root, source)?;
        self.control = restored.control;
        self.checks = restored.checks;
        self.from = restored.position;
        // The snapshot holds the recorded state, which has no injected fault. If the fault was due at or
        // before the snapshot, do not inject it later.
        self.fault = self.fault.filter(|fault| fault.icount > restored.position.icount);
        Ok(restored.position)
    }

    /// Requests a snapshot at each of `icounts`, which must be in ascending order. These snapshots add no
    /// events to the log.
    pub fn capture_at(&mut self, icounts: Vec<u64>) {
        self.capture_at = icounts;
    }

    /// Makes the replay take a snapshot at the next periodic state check and end there, so that another node
    /// can continue the replay.
    pub fn request_handoff(&mut self) {
        let every = self.positions.check_every.max(1);
        self.capture_at = vec![(self.machine.icount / every + 1).saturating_mul(every)];
        self.ends_at_snapshot = true;
    }

    /// Returns the machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the machine mutably, for lockstep comparison and for taking console output.
    pub fn machine_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Returns the state tree.
    pub fn state_tree(&self) -> &StateTree {
        &self.tree
    }

    /// Returns the digest of the current state.
    pub fn digest(&mut self) -> Hash {
        self.tree.digest(&mut self.machine, &self.control)
    }

    /// Returns the name and hash of each component of the state digest.
    pub fn leaves(&mut self) -> Vec<(String, Hash)> {
        self.digest();
        self.tree.leaf_hashes(&self.machine, &self.control)
    }

    /// Returns the name and value of each hart, device and timer list. RAM and disks are omitted.
    pub fn leaf_values(&self) -> Vec<(String, Value)> {
        leaf_values(&self.machine, &self.control)
    }

    /// Takes a snapshot without adding an event to the log. The snapshot contains only the blocks that
    /// changed since the previous one.
    pub fn snapshot(&mut self) -> Snapshot {
        let event = self.position().event;
        self.tree.snapshot(&mut self.machine, &self.control, self.checks, event)
    }

    /// Returns the current icount and the index of the next event.
    pub fn position(&self) -> Position {
        let event = match &self.log {
            Log::Recorder(recorder) => recorder.index(),
            Log::Replayer(replayer) => replayer.index(),
        };
        Position { icount: self.machine.icount(), event }
    }

    /// Returns whether the execution has ended.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Removes and returns the events recorded since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        match &mut self.log {
            Log::Recorder(recorder) => recorder.take_events(),
            Log::Replayer(_) => vec![],
        }
    }

    /// Removes and returns the snapshots taken since the last call.
    pub fn take_snapshots(&mut self) -> Vec<Snapshot> {
        std::mem::take(&mut self.snapshots)
    }

    /// Returns the time on `clock` at which its next timer expires.
    pub fn deadline(&self, clock: TimerClock) -> Option<i64> {
        self.machine.timers.deadline(clock)
    }

    /// Returns whether the vCPU has nothing to execute.
    pub fn is_idle(&self) -> bool {
        self.machine.is_idle()
    }

    /// Returns the replayer, or `None` during a recording.
    pub fn replayer(&mut self) -> Option<&mut Replayer> {
        match &mut self.log {
            Log::Recorder(_) => None,
            Log::Replayer(replayer) => Some(replayer),
        }
    }

    /// Ends the replay with a stall divergence. A watchdog calls this when it sees no progress.
    pub fn stall(&mut self, waiting_for: &str) {
        let pc = self.machine.hart().pc;
        let icount = self.machine.icount();
        let found = Side { what: waiting_for.into(), role: None, icount };
        if let Log::Replayer(replayer) = &mut self.log {
            replayer.diverge_from_next(DivergenceKind::Stall, found, pc);
        }
        self.has_ended = true;
    }

    /// Ends the execution with the error `reason`. A replay has no verdict, and a recording logs no more events.
    pub fn abort(&mut self, reason: &str) {
        match &mut self.log {
            Log::Recorder(recorder) => recorder.fail(reason),
            Log::Replayer(replayer) => replayer.finish(ReplayEnd::Failed(reason.into())),
        }
        self.has_ended = true;
    }

    /// Ends the replay at its current position with the verdict "match". Used when the replay has reached the
    /// position that the caller requested.
    pub fn end_with_match(&mut self) {
        if let Log::Replayer(replayer) = &mut self.log {
            replayer.finish(ReplayEnd::Match);
        }
        self.has_ended = true;
    }

    /// Returns the verdict of a replay that has ended, or an error if the replay could not reach a verdict.
    pub fn verdict(&mut self) -> Result<Verdict, String> {
        let to = self.position();
        let from = self.from;
        let digest = self.final_digest.unwrap_or_else(|| self.digest());
        let Log::Replayer(replayer) = &self.log else {
            return Err("cannot get a verdict: the emulator is recording, not replaying".into());
        };
        let outcome = match replayer.outcome() {
            Some(ReplayEnd::Match) => Outcome::Match,
            Some(ReplayEnd::Diverged(divergence)) => {
                // The replay stopped at the divergence, so the current hart is the one that diverged.
                let hart = self.machine.hart_for_report();
                Outcome::Diverged(Box::new(Divergence { hart, ..(**divergence).clone() }))
            }
            Some(ReplayEnd::Failed(error)) => return Err(error.clone()),
            None => return Err("cannot get a verdict: the replay has not ended".into()),
        };
        Ok(Verdict {
            outcome,
            from,
            to,
            instructions: to.icount - from.icount,
            events: to.event - from.event,
            role_checked: replayer.role_checked(),
            role_mismatches: replayer.role_mismatches(),
            checkpoints: replayer.checkpoints(),
            digest: Some(digest),
            coverage: COVERAGE.into(),
            proof: if from == Position::default() && replayer.covers_end_of_log() {
                Proof::Whole
            } else {
                Proof::Spans
            },
        })
    }

    pub(crate) fn pc(&self) -> u64 {
        self.machine.hart.pc
    }

    /// Adds an event that has just happened to the checksums.
    fn add_to_checks(&mut self, event: &Event) {
        self.checks.event(event, &self.machine.hart);
    }

    /// Runs the guest to icount `until`. Stops earlier if a state check, a snapshot, an injected fault or a
    /// timer is due.
    pub(crate) fn run_guest(&mut self, until: u64, world: &mut dyn World) {
        self.run_guest_with_soft_limit(until, until, world);
    }

    /// Like [`Emulator::run_guest`], but may also stop at any convenient icount from `soft_limit` onwards.
    pub(crate) fn run_guest_with_soft_limit(&mut self, soft_limit: u64, until: u64, world: &mut dyn World) {
        let before = self.machine.icount;
        let mut until = until.min(self.positions.next_after(before));
        if let Some(at) = self.capture_at.iter().copied().find(|at| *at > before) {
            until = until.min(at);
        }
        if let Some(fault) = self.fault.filter(|fault| fault.icount > before) {
            until = until.min(fault.icount);
        }
        if let Some(deadline) = self.machine.timers.deadline(TimerClock::Virtual) {
            until = until.min(self.machine.clock.icount_at(deadline));
        }
        let mut clocks = LoggedClocks { log: &mut self.log, checks: &mut self.checks, world };
        self.machine.run_approximately(soft_limit, until, &mut clocks);
        if self.machine.icount > before {
            if let Log::Replayer(replayer) = &mut self.log {
                replayer.progress();
            }
            self.handle_reached_icount();
        }
        if let Some(code) = self.machine.shutdown {
            self.end(code);
        }
    }

    /// Performs the actions that are due at the vCPU's current icount, in this order: injects a fault, emits
    /// state check and digest events, and takes a snapshot.
    fn handle_reached_icount(&mut self) {
        let icount = self.machine.icount;
        if let Some(fault) = self.fault.filter(|fault| fault.icount == icount) {
            self.machine.hart.x[fault.register as usize & 31] ^= 1 << fault.bit;
        }
        let is_fixed = icount % self.positions.check_every == 0 || self.positions.is_digest(icount);
        if is_fixed {
            self.checks.fold(&self.machine.hart);
            self.record_or_verify(Body::Check {
                value: self.checks.running,
                output: self.machine.output_checksum(),
            });
            if self.positions.is_digest(icount) {
                self.record_or_verify_digest();
            }
        }
        let is_snapshot = self.positions.is_snapshot(icount) && matches!(self.log, Log::Recorder(_));
        if is_snapshot || self.capture_at.binary_search(&icount).is_ok() {
            let event = self.position().event;
            let snapshot = self.tree.snapshot(&mut self.machine, &self.control, self.checks, event);
            self.snapshots.push(snapshot);
            let has_outcome = matches!(&self.log, Log::Replayer(replayer) if replayer.outcome().is_some());
            if self.ends_at_snapshot && !has_outcome {
                self.end_with_match();
            }
        }
    }

    fn record_or_verify_digest(&mut self) -> Hash {
        let root = self.digest();
        let history = self.checks.digest(root);
        self.record_or_verify(Body::Digest { root, history });
        root
    }

    /// Appends `body` to the log in a recording, or compares it with the log's next event in a replay.
    fn record_or_verify(&mut self, body: Body) -> Option<Event> {
        let icount = self.machine.icount;
        let pc = self.pc();
        match &mut self.log {
            Log::Recorder(recorder) => Some(recorder.event(icount, body)),
            Log::Replayer(replayer) => replayer.expect(icount, &body, pc),
        }
    }

    /// Ends the execution after power-off, by recording or verifying the final shutdown, digest and end
    /// events.
    pub(crate) fn end(&mut self, code: u16) {
        let pc = self.pc();
        self.machine.shutdown = Some(code);
        if let Some(event) = self.record_or_verify(Body::Shutdown { code }) {
            self.add_to_checks(&event);
            self.final_digest = Some(self.record_or_verify_digest());
            self.record_or_verify(Body::End);
        }
        if let Log::Replayer(replayer) = &mut self.log
            && replayer.outcome().is_none()
        {
            replayer.expect_end_of_log(pc);
        }
        self.has_ended = true;
    }
}

/// Records or replays the clock reads that the machine makes while it executes guest code.
struct LoggedClocks<'a> {
    log: &'a mut Log,
    checks: &'a mut Checks,
    world: &'a mut dyn World,
}

impl HostInterface for LoggedClocks<'_> {
    fn read_clock(&mut self, clock: ClockKind, _: i64, icount: u64, hart: &Hart) -> i64 {
        let (event, value) = match self.log {
            Log::Recorder(recorder) => {
                let value = self.world.now(clock);
                (recorder.event(icount, Body::Clock { clock, value }), value)
            }
            Log::Replayer(replayer) => match replayer.read_clock(clock, icount, hart.pc) {
                Some(read) => read,
                None => return 0,
            },
        };
        self.checks.event(&event, hart);
        value
    }

    fn must_stop(&mut self) -> bool {
        match &*self.log {
            Log::Recorder(_) => self.world.must_exit(),
            Log::Replayer(replayer) => replayer.outcome().is_some(),
        }
    }
}
