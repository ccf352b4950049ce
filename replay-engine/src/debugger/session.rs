//! A debug session, which moves one replay forwards and backwards.

use super::scan::{self, drive, next_multiple};
use super::snapshot_cache::SnapshotCache;
use super::{Hit, Origin, SessionError, StopPoints};
use crate::emulator::Emulator;
use crate::machine::Machine;
use crate::machine::debug_hook::{DebugHook, HitFilter, Search};
use crate::replayer::ReplayEnd;
use heddle_proto::{Hash, Position};
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The number of instructions in a step. A session checks for an interrupt after each step, and caches a snapshot
/// after each of the last steps of a move.
const SPACING: u64 = 1 << 20;
/// The maximum number of steps between two cached snapshots. Saving one takes longer than a step.
const STRIDE_MAX: u64 = 64;
/// The number of steps that a forward search interprets before it uses a [`HitFilter`], after which it must go back.
const NEAR_STEPS: u64 = 4;
/// The maximum number of threads of a backward search. Each has its own copy of the guest's memory.
const THREADS_MAX: usize = 4;
/// The interval at which a backward search checks for an interrupt.
const POLL: Duration = Duration::from_millis(20);

/// Receives the icount that a move has reached, and returns whether the move must stop.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> bool;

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

    /// Opens a session that moves in steps of `spacing` instructions.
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
        self.advance(icount, &mut |_| false)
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
    pub fn run_forward(&mut self, to: u64, is_interrupted: Progress) -> Result<Stop, SessionError> {
        let stop = match self.points.is_empty() {
            true => self.advance(to, is_interrupted),
            false => self.search_forward(to, is_interrupted),
        };
        self.settle();
        stop
    }

    fn search_forward(&mut self, to: u64, is_interrupted: Progress) -> Result<Stop, SessionError> {
        let search = Search::First(self.icount());
        loop {
            self.start_search(search);
            let stop = self.advance(to.min(self.icount() + NEAR_STEPS * self.spacing), is_interrupted);
            self.end_search();
            if stop != Ok(Stop::Reached) || self.icount() >= to {
                return stop;
            }
            let from = self.icount();
            let filter = self.filter();
            self.emulator.machine_mut().attach(filter);
            let stop = self.advance(to, is_interrupted);
            if !self.emulator.machine_mut().detach::<HitFilter>().is_some_and(|filter| filter.has_passed()) {
                return stop;
            }
            stop?;
            self.goto(self.step_start(self.icount()).max(from))?;
        }
    }

    /// Runs backwards to icount `to`, and processes the log's events there. Stops early at the last
    /// breakpoint before the current icount, or just after the last access to watched memory. This mirrors
    /// [`Session::run_forward`].
    pub fn run_backward(&mut self, to: u64, is_interrupted: Progress) -> Result<Stop, SessionError> {
        let to = to.max(self.first_icount);
        // Everything from `end` onwards has been searched without a hit.
        let mut end = if self.points.is_empty() { to.min(self.icount()) } else { self.icount() };
        let mut stop = Stop::Reached;
        while end > to && stop == Stop::Reached {
            if is_interrupted(end) {
                stop = Stop::Interrupted;
                break;
            }
            let from = self.step_start(end).max(to);
            self.goto(from)?;
            self.start_search(Search::Last);
            let scanned = self.advance(end, &mut |_| false);
            let found = self.end_search();
            scanned?;
            (end, stop) = match found {
                Some((at, hit)) => (at, Stop::Found(hit)),
                None => self.skip_backward(from, to, is_interrupted)?,
            };
        }
        self.goto(end.max(to))?;
        self.settle();
        Ok(stop)
    }

    /// Returns the end of the last step between the icounts `to` and `end` that may contain a hit, or else `to`. After an
    /// interrupt, returns how far the search has come.
    ///
    /// Threads replay windows that start at snapshots. Each window costs a restore, so their size doubles.
    fn skip_backward(
        &mut self,
        mut end: u64,
        to: u64,
        is_interrupted: Progress,
    ) -> Result<(u64, Stop), SessionError> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let step = self.spacing;
        let is_cancelled = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let mut windows = VecDeque::new();
            let mut started_to = end;
            let mut size = step;
            let mut search = || loop {
                while started_to > to && windows.len() < threads {
                    let snapshot = self.nearest(started_to.saturating_sub(size).max(to));
                    let emulator = self.emulator_at(snapshot)?;
                    let icounts = emulator.machine().icount().max(to)..started_to;
                    started_to = icounts.start;
                    size = (2 * (icounts.end - icounts.start)).min(STRIDE_MAX * step);
                    let filter = self.filter();
                    let (sender, result) = mpsc::channel();
                    windows.push_back((icounts.start, result));
                    scope.spawn(move || {
                        sender.send(scan::last_candidate(emulator, filter, icounts, step, is_cancelled))
                    });
                }
                let Some((start, result)) = windows.front() else { return Ok((end, Stop::Reached)) };
                match result.recv_timeout(POLL) {
                    Ok(Some(candidate)) => return Ok((candidate, Stop::Reached)),
                    Ok(None) => {
                        end = *start;
                        windows.pop_front();
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    // The thread has panicked, which the scope passes on.
                    Err(RecvTimeoutError::Disconnected) => return Ok((end, Stop::Interrupted)),
                }
                if is_interrupted(end) {
                    return Ok((end, Stop::Interrupted));
                }
            };
            let result = search();
            is_cancelled.store(true, Ordering::Relaxed);
            result
        })
    }

    /// Returns the start of the step that ends with the instruction before `icount`.
    fn step_start(&self, icount: u64) -> u64 {
        icount.saturating_sub(1) / self.spacing * self.spacing
    }

    /// Returns the last snapshot at or before `icount`, or `None` if the replay must start at power-on.
    fn nearest(&self, icount: u64) -> Option<(Position, Hash)> {
        let count = self.snapshots.partition_point(|(position, _)| position.icount <= icount);
        let recorded = count.checked_sub(1).map(|at| self.snapshots[at]);
        recorded.max(self.cache.nearest(icount))
    }

    fn restore(&mut self, snapshot: Option<(Position, Hash)>) -> Result<(), SessionError> {
        self.emulator = self.emulator_at(snapshot)?;
        self.cache.set_base(self.icount());
        self.is_settled = false;
        Ok(())
    }

    fn emulator_at(&mut self, snapshot: Option<(Position, Hash)>) -> Result<Emulator, SessionError> {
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
        Ok(emulator)
    }

    /// Replays to icount `to`, until a breakpoint or watchpoint stops the vCPU, or to the end of the step in which a
    /// [`HitFilter`] passes a hit. Caches snapshots, which become denser towards `to`.
    fn advance(&mut self, to: u64, is_interrupted: Progress) -> Result<Stop, SessionError> {
        while self.icount() < to {
            if self.emulator.has_ended() {
                return Ok(Stop::End);
            }
            if is_interrupted(self.icount()) {
                return Ok(Stop::Interrupted);
            }
            let here = self.icount();
            let next = next_multiple(here, self.spacing);
            drive(&mut self.emulator, next.min(to));
            let machine = self.emulator.machine();
            let is_held = machine.is_stopped_by_debugger();
            self.is_settled = is_held || machine.icount() == here;
            if is_held {
                let found = machine.observer().and_then(DebugHook::hit);
                return Ok(found.map_or(Stop::Reached, |(_, found)| Stop::Found(found)));
            }
            if machine.observer().is_some_and(HitFilter::has_passed) {
                break;
            }
            let stride = (to.saturating_sub(next) / self.spacing / 2).min(STRIDE_MAX).next_power_of_two();
            if self.icount() == next && next % (stride * self.spacing) == 0 && !self.emulator.has_ended() {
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

    fn hook(&self, search: Search) -> DebugHook {
        let StopPoints { breakpoints, watchpoints, only_hart } = &self.points;
        DebugHook::new(search, breakpoints.iter().copied().collect(), watchpoints.clone(), *only_hart)
    }

    fn filter(&self) -> HitFilter {
        HitFilter::new(self.hook(Search::Last))
    }

    fn start_search(&mut self, search: Search) {
        let hook = self.hook(search);
        self.emulator.machine_mut().attach(hook);
    }

    /// Ends the search for breakpoints and watchpoints, and returns the icount and cause of the hit, if there
    /// was one.
    fn end_search(&mut self) -> Option<(u64, Hit)> {
        self.emulator.machine_mut().detach::<DebugHook>()?.hit()
    }
}
