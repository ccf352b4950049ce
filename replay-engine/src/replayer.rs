//! The replayer, which makes the emulator follow the log.
//!
//! A checkpoint runs only when it is the log's next event, on its recorded thread role (vCPU or iothread),
//! and with the vCPU at its recorded icount. Any mismatch between the emulator and the log is reported as a
//! divergence.

use crate::machine::cpu::chaos::ChaosAction;
use crate::role;
use heddle_proto::verdict::Side;
use heddle_proto::{
    Body, CheckpointKind, ClockKind, Divergence, DivergenceKind, Event, Position, QemuEvent, Role,
};
use std::collections::{BTreeMap, VecDeque};

/// Provides the events of a log in order.
pub trait EventSource: Send {
    /// Returns the next batch of events, or `None` at the end of the log. An error ends the replay without a
    /// verdict.
    fn next_events(&mut self) -> Result<Option<Vec<Event>>, String>;
}

impl EventSource for std::vec::IntoIter<Event> {
    fn next_events(&mut self) -> Result<Option<Vec<Event>>, String> {
        let events: Vec<Event> = self.by_ref().take(4096).collect();
        Ok((!events.is_empty()).then_some(events))
    }
}

/// The expected end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEnd {
    /// The log ends with an `End` event.
    Complete,
    /// The log is truncated at its last committed event, because the recording node was lost.
    Truncated,
    /// The replay covers only a span (a part of the recording), which ends before the event with this index.
    Before(u64),
}

/// How a replay ended.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplayEnd {
    /// The replay reached the end of the log without any difference.
    Match,
    /// The replay differed from the recording.
    Diverged(Box<Divergence>),
    /// An error prevented a verdict.
    Failed(String),
}

/// The replaying side of the log. It hands out the recorded events, and decides how the replay ends.
///
/// # Invariants
///
/// - Events are consumed once each and in order, and the first buffered event is the one with the index `index`. The
///   caller must supply a source that starts at the replay's first event.
/// - An event is consumed only at its recorded icount. While the replayer is pinned, it is also consumed only on its
///   recorded thread, unless it is a state check or a digest. For a checkpoint, the caller upholds this by calling
///   [`Replayer::take_checkpoint`] only directly after [`Replayer::checkpoint`] has returned one.
/// - The first outcome is final. No event is consumed after it, or from the index in [`LogEnd::Before`] onwards.
/// - `last_good` is the start of the replay, or the position just after the latest state check or digest that was
///   accepted.
/// - A checkpoint reports a blocked replay only once both threads have made an offer since the last progress.
///   Consuming an event is progress, and the caller reports executed instructions with [`Replayer::progress`].
pub struct Replayer {
    source: Box<dyn EventSource>,
    buffer: VecDeque<Event>,
    index: u64,
    end: LogEnd,
    /// Whether each checkpoint runs only on the thread (vCPU or iothread) that recorded it. This is turned
    /// off only to demonstrate that replays diverge without this rule.
    is_pinned: bool,
    /// Whether the state's digests must equal the recorded ones.
    compares_digests: bool,
    /// The checkpoints that each thread (vCPU and iothread) has reported that it can run. An entry is `None`
    /// if its thread has not reported since the replay last made progress.
    offers: [Option<Vec<CheckpointKind>>; 2],
    outcome: Option<ReplayEnd>,
    last_good: Position,
    role_checked: u64,
    role_mismatches: u64,
    /// The number of checkpoints that have run, indexed by checkpoint kind and thread role.
    checkpoints: [[u64; 2]; CheckpointKind::ALL.len()],
}

impl Replayer {
    /// Creates a replayer. The first event from `source` must be the one with index `from.event`.
    pub fn new(source: Box<dyn EventSource>, from: Position, end: LogEnd) -> Replayer {
        Replayer {
            source,
            buffer: VecDeque::new(),
            index: from.event,
            end,
            is_pinned: true,
            compares_digests: true,
            offers: [None, None],
            outcome: None,
            last_good: from,
            role_checked: 0,
            role_mismatches: 0,
            checkpoints: Default::default(),
        }
    }

    /// Allows either thread to run any checkpoint. This exists only to demonstrate that a replay diverges
    /// unless each checkpoint runs on the thread that recorded it.
    pub fn unpin(&mut self) {
        self.is_pinned = false;
    }

    /// Accepts any digest. A guest with a replaced file needs this, because its digests cover that file and
    /// so differ from the recorded ones even if the guest never reads it.
    pub fn ignore_digests(&mut self) {
        self.compares_digests = false;
    }

    /// Returns how the replay ended, or `None` while it is still running.
    pub fn outcome(&self) -> Option<&ReplayEnd> {
        self.outcome.as_ref()
    }

    /// Returns the index of the next event.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the last position at which a state check or digest matched the recording.
    pub fn last_good(&self) -> Position {
        self.last_good
    }

    /// Returns the number of events for which the replay checked that they ran on the same thread as in the
    /// recording.
    pub fn role_checked(&self) -> u64 {
        self.role_checked
    }

    /// Returns the number of events that ran on a different thread than in the recording.
    pub fn role_mismatches(&self) -> u64 {
        self.role_mismatches
    }

    /// Ends the replay with the outcome `end`, unless it has already ended.
    pub fn finish(&mut self, end: ReplayEnd) {
        self.outcome.get_or_insert(end);
    }

    /// Returns the next event without consuming it, or `None` if the replay has ended. Reaching the end of
    /// the log ends the replay.
    pub fn peek(&mut self) -> Option<&Event> {
        if self.outcome.is_some() {
            return None;
        }
        if let LogEnd::Before(end) = self.end
            && self.index >= end
        {
            self.finish(ReplayEnd::Match);
            return None;
        }
        while self.buffer.is_empty() {
            match self.source.next_events() {
                Ok(Some(events)) => self.buffer.extend(events),
                Ok(None) => {
                    self.log_ended();
                    return None;
                }
                Err(error) => {
                    self.finish(ReplayEnd::Failed(error));
                    return None;
                }
            }
        }
        self.buffer.front()
    }

    /// Returns whether the replay runs to the end of the log, and not only to the end of one span of it.
    pub fn covers_end_of_log(&self) -> bool {
        !matches!(self.end, LogEnd::Before(_))
    }

    /// Returns whether each checkpoint runs only on the thread (vCPU or iothread) that recorded it.
    pub fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    fn log_ended(&mut self) {
        if self.end == LogEnd::Truncated {
            return self.finish(ReplayEnd::Match);
        }
        let at = self.last_good.icount;
        let side = |what: &str| Side { what: what.into(), role: None, icount: at };
        self.diverge(DivergenceKind::LogEndedEarly, at, side("the log's end event"), side("nothing more"), 0);
    }

    fn take(&mut self) -> Event {
        self.index += 1;
        self.progress();
        self.buffer.pop_front().expect("the event that peek() returned is no longer buffered")
    }

    /// Discards both threads' reports of the checkpoints that they can run. Call this when the replay makes
    /// progress, because the reports are then out of date.
    pub fn progress(&mut self) {
        self.offers = [None, None];
    }

    fn diverge(&mut self, kind: DivergenceKind, icount: u64, expected: Side, found: Side, pc: u64) {
        let position = Position { icount, event: self.index };
        let last_good = self.last_good;
        self.finish(ReplayEnd::Diverged(Box::new(Divergence {
            kind,
            position,
            expected,
            found,
            last_good,
            pc,
            hart: None,
            device: None,
        })));
    }

    /// Ends the replay with a divergence in which `found` happened instead of the log's next event.
    pub fn diverge_from_next(&mut self, kind: DivergenceKind, found: Side, pc: u64) {
        let Some(next) = self.peek() else { return };
        let expected = side_of(next);
        let icount = next.icount;
        let wrong_role = kind == DivergenceKind::WrongRole;
        self.role_mismatches += u64::from(wrong_role);
        self.diverge(kind, icount, expected, found, pc);
    }

    /// Returns the log's next checkpoint if the calling thread may run it now. `offered` lists all
    /// checkpoints that this thread is able to run. If neither the vCPU thread nor the iothread can run the
    /// next event, the replay ends with a divergence.
    pub fn checkpoint(&mut self, offered: &[CheckpointKind], icount: u64, pc: u64) -> Option<CheckpointKind> {
        let is_pinned = self.is_pinned;
        let role = role::current();
        let next = self.peek()?;
        if let Body::Checkpoint(kind) = next.body
            && next.icount == icount
            && offered.contains(&kind)
            && (next.role == role || !is_pinned)
        {
            return Some(kind);
        }
        self.offers[role as usize] = Some(offered.to_vec());
        self.diverge_if_blocked(icount, pc);
        None
    }

    /// Ends the replay with a divergence if neither the vCPU thread nor the iothread can run the log's next
    /// event. Does nothing until both threads have reported which checkpoints they can run.
    fn diverge_if_blocked(&mut self, icount: u64, pc: u64) {
        let [Some(_), Some(_)] = &self.offers else { return };
        let Some(next) = self.peek() else { return };
        let expected_role = next.role;
        let body = next.body.clone();
        let other = expected_role.other();
        let offers = std::mem::take(&mut self.offers).map(Option::unwrap_or_default);
        let side = |kind: CheckpointKind, role: Role| Side {
            what: format!("checkpoint {kind:?}"),
            role: Some(role),
            icount,
        };
        if let Body::Checkpoint(kind) = body
            && offers[other as usize].contains(&kind)
        {
            return self.diverge_from_next(DivergenceKind::WrongRole, side(kind, other), pc);
        }
        // Choose a runnable checkpoint to report as what the replay found. Prefer one of the thread that
        // recorded the expected event. Never report `Shutdown`, because the iothread can always run it, so it
        // explains nothing.
        let found = [expected_role, other].into_iter().find_map(|role| {
            let own = offers[role as usize].iter().find(|k| **k != CheckpointKind::Shutdown);
            own.map(|kind| side(*kind, role))
        });
        let nothing = Side { what: "nothing that can run".into(), role: None, icount };
        self.diverge_from_next(DivergenceKind::WrongKind, found.unwrap_or(nothing), pc);
    }

    /// Consumes the checkpoint event that [`Replayer::checkpoint`] has just returned.
    pub fn take_checkpoint(&mut self) -> Event {
        self.count_role();
        let event = self.take();
        if let Body::Checkpoint(kind) = event.body {
            self.checkpoints[kind as usize][role::current() as usize] += 1;
        }
        event
    }

    /// Returns the number of checkpoints that have run, keyed by kind and then by the thread role that ran
    /// them.
    pub fn checkpoints(&self) -> BTreeMap<String, BTreeMap<String, u64>> {
        let mut out: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
        for kind in CheckpointKind::ALL {
            for role in [Role::Vcpu, Role::Iothread] {
                let count = self.checkpoints[kind as usize][role as usize];
                if count > 0 {
                    out.entry(format!("{kind:?}")).or_default().insert(role.to_string(), count);
                }
            }
        }
        out
    }

    fn count_role(&mut self) {
        self.role_checked += 1;
        if self.buffer.front().is_some_and(|next| next.role != role::current()) {
            self.role_mismatches += 1;
        }
    }

    /// Consumes a read of `clock` at `icount`, and returns the event and the recorded value. Reports a
    /// divergence if the next event is not such a read.
    pub fn read_clock(&mut self, clock: ClockKind, icount: u64, pc: u64) -> Option<(Event, i64)> {
        let role = role::current();
        let is_pinned = self.is_pinned;
        let next = self.peek()?;
        let value = match next.body {
            Body::Clock { clock: logged, value } if logged == clock => Some(value),
            _ => None,
        };
        let kind = match value {
            None => DivergenceKind::WrongKind,
            Some(_) if next.icount != icount => DivergenceKind::WrongIcount,
            Some(_) if next.role != role && is_pinned => DivergenceKind::WrongRole,
            Some(value) => {
                self.count_role();
                return Some((self.take(), value));
            }
        };
        let found = Side { what: format!("clock {clock:?}"), role: Some(role), icount };
        self.diverge_from_next(kind, found, pc);
        None
    }

    /// Consumes and returns an event with `bytes` random bytes at `icount`. Reports a divergence if the next
    /// event does not match.
    pub fn read_entropy(&mut self, bytes: usize, icount: u64, pc: u64) -> Option<Event> {
        let role = role::current();
        let is_pinned = self.is_pinned;
        let next = self.peek()?;
        let logged = match &next.body {
            Body::Qemu(QemuEvent::Random { data, .. }) => Some(data.len()),
            _ => None,
        };
        let kind = match logged {
            None => DivergenceKind::WrongKind,
            Some(_) if next.icount != icount => DivergenceKind::WrongIcount,
            Some(_) if next.role != role && is_pinned => DivergenceKind::WrongRole,
            Some(logged) if logged != bytes => DivergenceKind::WrongPayload,
            Some(_) => {
                self.count_role();
                return Some(self.take());
            }
        };
        let found = Side { what: format!("random {bytes} bytes"), role: Some(role), icount };
        self.diverge_from_next(kind, found, pc);
        None
    }

    /// Consumes and returns the next event if it is a chaos action of the calling thread at `icount`.
    pub(crate) fn next_chaos_action(&mut self, icount: u64) -> Option<(Event, ChaosAction)> {
        let next = self.peek().filter(|next| next.icount == icount && next.role == role::current())?;
        let action = ChaosAction::from_event(&next.body)?;
        self.count_role();
        Some((self.take(), action))
    }

    /// Consumes and returns the next event if it is an async event of the current checkpoint.
    pub fn next_async(&mut self, icount: u64, pc: u64) -> Option<Event> {
        let role = role::current();
        let is_pinned = self.is_pinned;
        let next = self.peek()?;
        if !next.body.is_async() {
            return None;
        }
        let what = next.body.to_string();
        let kind = if next.icount != icount {
            DivergenceKind::WrongIcount
        } else if next.role != role && is_pinned {
            DivergenceKind::WrongRole
        } else {
            self.count_role();
            return Some(self.take());
        };
        self.diverge_from_next(kind, Side { what, role: Some(role), icount }, pc);
        None
    }

    /// Reports a divergence for a recorded async event that matches no pending bottom half or request of the
    /// guest.
    pub fn diverge_on_unmatched_async(&mut self, event: &Event, pc: u64) {
        let found = Side {
            what: "no such bottom half or request outstanding".into(),
            role: Some(role::current()),
            icount: event.icount,
        };
        let index = self.index;
        self.index -= 1;
        self.diverge(DivergenceKind::WrongPayload, event.icount, side_of(event), found, pc);
        self.index = index;
    }

    /// Compares `body` (a state check, digest, shutdown or end event) with the log's next event. Consumes and
    /// returns the log's event if they match, and reports a divergence otherwise.
    pub fn expect(&mut self, icount: u64, body: &Body, pc: u64) -> Option<Event> {
        let role = role::current();
        let is_compared = self.compares_digests || !matches!(body, Body::Digest { .. });
        let next = self.peek()?;
        let kind = if next.body.code() != body.code() {
            match body {
                Body::Shutdown { .. } | Body::End => DivergenceKind::LogLeftOver,
                _ => DivergenceKind::WrongKind,
            }
        } else if next.icount != icount {
            DivergenceKind::WrongIcount
        } else if next.role != role && !next.body.is_mark() {
            DivergenceKind::WrongRole
        } else if is_compared && next.body != *body {
            match (&next.body, body) {
                (Body::Check { value: a, .. }, Body::Check { value: b, .. }) if a == b => {
                    DivergenceKind::Output
                }
                (Body::Check { .. } | Body::Digest { .. }, _) => DivergenceKind::State,
                _ => DivergenceKind::WrongPayload,
            }
        } else {
            if next.body.is_mark() {
                let event = self.index + 1;
                self.last_good = Position { icount, event };
            } else {
                self.count_role();
            }
            return Some(self.take());
        };
        let found = Side { what: body.to_string(), role: Some(role), icount };
        self.diverge_from_next(kind, found, pc);
        None
    }

    /// Ends the replay after the `End` event: with a match if the log has no more events, and with a
    /// divergence otherwise.
    pub fn expect_end_of_log(&mut self, pc: u64) {
        let left_over = match self.buffer.front() {
            Some(event) => Some(event.clone()),
            None => match self.source.next_events() {
                Ok(events) => events.and_then(|events| events.into_iter().next()),
                Err(error) => return self.finish(ReplayEnd::Failed(error)),
            },
        };
        match left_over {
            None => self.finish(ReplayEnd::Match),
            Some(event) => {
                let found = Side { what: "the end".into(), role: None, icount: event.icount };
                let expected = side_of(&event);
                self.diverge(DivergenceKind::LogLeftOver, event.icount, expected, found, pc);
            }
        }
    }
}

fn side_of(event: &Event) -> Side {
    Side { what: event.body.to_string(), role: Some(event.role), icount: event.icount }
}
