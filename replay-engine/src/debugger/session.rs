//! A debug session, which moves one replay forwards and backwards.

use super::snapshot_cache::SnapshotCache;
use super::{Hit, Origin, SessionError, StopPoints};
use crate::emulator::{Emulator, Step};
use crate::machine::Machine;
use crate::machine::debug_hook::{DebugHook, Search};
use crate::replayer::ReplayEnd;
use crate::role;
use heddle_proto::{Hash, Position, Role};
use serde_json::Value;

/// The number of instructions between two cached snapshots, and between two checks of whether the user has
/// interrupted the session. Replaying this many instructions takes about as long as restoring a snapshot.
const SPACING: u64 = 1 << 20;

/// The reason why a session stopped moving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The session reached the requested icount.
    Reached,
    /// The session hit a breakpoint or watchpoint.
    Found(Hit),
    /// The replay ended before the requested icount. [`Session::ending`] returns the reason.
    End,
    /// The caller interrupted the move: its `is_interrupted` callback returned true.
    Interrupted,
}

/// A replay that can move to any icount of its recording.
pub struct Session {
    origin: Box<dyn Origin>,
    /// The recording's snapshots, in ascending order.
    snapshots: Vec<(Position, Hash)>,
    cache: SnapshotCache,
    spacing: u64,
    emulator: Emulator,
    is_settled: bool,
    /// The first icount that the recording covers.
    first_icount: u64,
    /// The breakpoints and watchpoints for [`Session::run_forward`] and [`Session::run_backward`].
    pub points: StopPoints,
}

impl Session {
    /// Opens a session at the start of the recording.
    pub fn new(origin: Box<dyn Origin>) -> Result<Session, SessionError> {
        Session::with_spacing(origin, SPACING)
    }

    /// Opens a session that caches a snapshot every `spacing` instructions.
    pub fn with_spacing(mut origin: Box<dyn Origin>, spacing: u64) -> Result<Session, SessionError> {
        assert!(spacing > 0, "the snapshot spacing must be positive");
        let emulator = origin.emulator(Position::default()).map_err(SessionError::Start)?;
        let mut snapshots = origin.snapshots();
        snapshots.sort_unstable();
        let first_snapshot = snapshots.first().copied().filter(|_| origin.is_tail());
        let mut session = Session {
            origin,
            snapshots,
            cache: SnapshotCache::default(),
            spacing,
            emulator,
            is_settled: false,
            points: StopPoints::default(),
            first_icount: first_snapshot.map_or(0, |(position, _)| position.icount),
        };
        if first_snapshot.is_some() {
            session.restore(first_snapshot)?;
        }
        Ok(session)
    }

    /// Returns the number of instructions executed so far.
    pub fn icount(&self) -> u64 {
        self.emulator.machine().icount()
    }

    /// Returns the current position in the log.
    pub fn position(&self) -> Position {
        self.emulator.position()
    }

    /// Returns the machine in its current state.
    pub fn machine(&self) -> &Machine {
        self.emulator.machine()
    }

    /// Returns the digest of the current state.
    pub fn digest(&mut self) -> Hash {
        self.emulator.digest()
    }

    /// Returns the name and hash of each component of the state digest.
    pub fn leaves(&mut self) -> Vec<(String, Hash)> {
        self.emulator.leaves()
    }

    /// Returns the name and value of each hart, device and timer list. RAM and disks are omitted.
    pub fn leaf_values(&self) -> Vec<(String, Value)> {
        self.emulator.leaf_values()
    }

    /// Describes how the replay ended, or returns `None` if the session is not at the end.
    pub fn ending(&mut self) -> Option<String> {
        if !self.emulator.has_ended() {
            return None;
        }
        let outcome = self.emulator.replayer().and_then(|replayer| replayer.outcome().cloned());
        Some(match outcome {
            Some(ReplayEnd::Match) | None => match self.machine().shutdown() {
                Some(code) => format!("the guest ends here, with exit code {code}"),
                None => "the log ends here".into(),
            },
            Some(ReplayEnd::Diverged(mut divergence)) => {
                divergence.hart = self.machine().hart_for_report();
                format!("the replay diverges: {divergence}")
            }
            Some(ReplayEnd::Failed(error)) => format!("the replay cannot continue: {error}"),
        })
    }

    /// Returns whether the replay has ended with a divergence.
    pub fn has_diverged(&mut self) -> bool {
        let outcome = self.emulator.replayer().and_then(|replayer| replayer.outcome());
        matches!(outcome, Some(ReplayEnd::Diverged(_)))
    }

    /// Moves to `icount`, without processing the log's events at that icount.
    pub fn goto(&mut self, icount: u64) -> Result<Stop, SessionError> {
        let icount = icount.max(self.first_icount);
        let here = self.icount();
        let is_ahead = here < icount || (here == icount && !self.is_settled);
        let nearest = self.nearest(icount);
        let is_nearer = nearest.is_some_and(|(position, _)| position.icount > here);
        if !is_ahead || is_nearer {
            self.restore(nearest)?;
        }
        self.advance(icount, &mut || false)
    }

    /// Processes the log's events at the current icount, and stops before the next instruction.
    pub fn settle(&mut self) {
        if self.is_settled || self.emulator.has_ended() {
            return;
        }
        let next = self.icount() + 1;
        self.start_search(Search::Immediate);
        drive(&mut self.emulator, next);
        self.end_search();
        self.is_settled = true;
    }

    /// Runs forwards to icount `to`, and processes the log's events there. Stops early at the first
    /// breakpoint after the current icount, or just before the first access to watched memory.
    ///
    /// If the very next instruction accesses watched memory, the session does not move. To get past a
    /// reported access, the caller must step one instruction with that watchpoint removed.
    pub fn run_forward(
        &mut self,
        to: u64,
        is_interrupted: &mut dyn FnMut() -> bool,
    ) -> Result<Stop, SessionError> {
        if !self.points.is_empty() {
            self.start_search(Search::First(self.icount()));
        }
        let stop = self.advance(to, is_interrupted);
        self.end_search();
        self.settle();
        stop
    }

    /// Runs backwards to icount `to`, and processes the log's events there. Stops early at the last
    /// breakpoint before the current icount, or just after the last access to watched memory. This mirrors
    /// [`Session::run_forward`].
    pub fn run_backward(
        &mut self,
        to: u64,
        is_interrupted: &mut dyn FnMut() -> bool,
    ) -> Result<Stop, SessionError> {
        let to = to.max(self.first_icount);
        // Search backwards, one range of icounts (a window) at a time. Everything from `end` onwards has been
        // searched without a hit. Each window requires restoring a snapshot, so the window size doubles each
        // time to keep the number of windows small.
        let mut end = self.icount();
        let mut window = 1;
        let mut stop_icount = to;
        let mut stop = Stop::Reached;
        while end > to && !self.points.is_empty() {
            let nearest = self.nearest(end.saturating_sub(window));
            let from = nearest.map_or(0, |(position, _)| position.icount).max(to);
            window = (end - from).saturating_mul(2);
            self.goto(from)?;
            self.start_search(Search::Last);
            let scanned = self.advance(end, is_interrupted);
            let found = self.end_search();
            if scanned? == Stop::Interrupted {
                stop_icount = end;
                stop = Stop::Interrupted;
                break;
            }
            if let Some((at, found)) = found {
                stop_icount = at;
                stop = Stop::Found(found);
                break;
            }
            end = from;
        }
        self.goto(stop_icount)?;
        self.settle();
        Ok(stop)
    }

    /// Returns the last snapshot at or before `icount`, or `None` if the replay must start at power-on.
    fn nearest(&self, icount: u64) -> Option<(Position, Hash)> {
        let count = self.snapshots.partition_point(|(position, _)| position.icount <= icount);
        let recorded = count.checked_sub(1).map(|at| self.snapshots[at]);
        recorded.max(self.cache.nearest(icount))
    }

    fn restore(&mut self, snapshot: Option<(Position, Hash)>) -> Result<(), SessionError> {
        let from = snapshot.map_or_else(Position::default, |(position, _)| position);
        let mut emulator = self.origin.emulator(from).map_err(SessionError::Start)?;
        if let Some((_, root)) = snapshot {
            let found = emulator
                .restore(root, &mut self.cache.source(&mut *self.origin))
                .map_err(|reason| SessionError::Restore { position: from, reason })?;
            if found != from {
                return Err(SessionError::WrongPosition { expected: from, found });
            }
        }
        self.cache.set_base(from.icount);
        self.emulator = emulator;
        self.is_settled = false;
        Ok(())
    }

    /// Replays to icount `to` or until a breakpoint or watchpoint stops the vCPU, and caches snapshots at
    /// regular intervals.
    fn advance(&mut self, to: u64, is_interrupted: &mut dyn FnMut() -> bool) -> Result<Stop, SessionError> {
        while self.icount() < to {
            if self.emulator.has_ended() {
                return Ok(Stop::End);
            }
            if is_interrupted() {
                return Ok(Stop::Interrupted);
            }
            let here = self.icount();
            let next = (here / self.spacing + 1).saturating_mul(self.spacing);
            drive(&mut self.emulator, next.min(to));
            let machine = self.emulator.machine_mut();
            machine.take_console();
            machine.take_submitted();
            machine.take_frames();
            let is_held = machine.is_stopped_by_debugger();
            self.is_settled = is_held || machine.icount() == here;
            if is_held {
                let found = machine.observer().and_then(DebugHook::hit);
                return Ok(found.map_or(Stop::Reached, |(_, found)| Stop::Found(found)));
            }
            if self.icount() == next && !self.emulator.has_ended() {
                self.cache_snapshot()?;
            }
        }
        Ok(Stop::Reached)
    }

    /// Caches a snapshot of the current state, unless the recording or the cache already has one at this
    /// icount.
    fn cache_snapshot(&mut self) -> Result<(), SessionError> {
        let icount = self.icount();
        let is_recorded = self.snapshots.iter().any(|(position, _)| position.icount == icount);
        if is_recorded || self.cache.contains(icount) {
            return Ok(());
        }
        let snapshot = self.emulator.snapshot();
        self.cache.insert(snapshot, &mut *self.origin).map_err(SessionError::Cache)
    }

    fn start_search(&mut self, search: Search) {
        let StopPoints { breakpoints, watchpoints, only_hart: only } = &self.points;
        let breakpoints = breakpoints.iter().copied().collect();
        self.emulator.machine_mut().attach(DebugHook::new(search, breakpoints, watchpoints.clone(), *only));
    }

    /// Ends the search for breakpoints and watchpoints, and returns the icount and cause of the hit, if there
    /// was one.
    fn end_search(&mut self) -> Option<(u64, Hit)> {
        self.emulator.machine_mut().detach::<DebugHook>()?.hit()
    }
}

/// Replays until icount `to`, or until a breakpoint or watchpoint stops the vCPU. The calling thread
/// alternates between the vCPU and iothread steps. Stopping does not affect the execution, so `to` may be as
/// little as one instruction ahead.
fn drive(emulator: &mut Emulator, to: u64) {
    while !emulator.has_ended()
        && emulator.machine().icount() < to
        && !emulator.machine().is_stopped_by_debugger()
    {
        let run = to - emulator.machine().icount();
        let step = role::enter(Role::Vcpu, || emulator.replay_vcpu(run));
        if step == Step::Wait {
            role::enter(Role::Iothread, || emulator.replay_iothread());
        }
    }
}
