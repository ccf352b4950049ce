//! States how closely a QEMU divergence can be located if there is no second replay to compare with.
//!
//! A QEMU recording holds the guest's state only in its snapshots. Between them, the only evidence is the
//! synchronous events, which a replay reproduces only if the guest causes them at the recorded icount.

use super::location;
use crate::output::grouped;
use heddle_proto::report::{EventLine, Interval};
use heddle_proto::{Body, ClockKind, DivergenceKind, Event, Position, QemuEvent, Role};
use serde::Serialize;

/// The number of events before the divergence that the text lists.
const LISTED_EVENTS: usize = 5;

/// The narrowest range in which a replay is known to have visibly left its recording.
#[derive(Debug, PartialEq, Serialize)]
pub struct Range {
    /// The last position with evidence that the replay agrees with the recording.
    pub from: Position,
    /// The first position with evidence that it does not.
    pub to: Position,
    /// The last snapshot whose state the replay is known to have had, or 0 for power-on.
    state_equal_at: u64,
    /// The last synchronous event after that snapshot that the replay reproduced.
    last_reproduced: Option<EventLine>,
    /// The point at which the replay stalled or QEMU exited, if it is known.
    pub stop: Option<Stop>,
    #[serde(skip)]
    kind: DivergenceKind,
}

/// The last state that a replay reached.
#[derive(Debug, PartialEq, Serialize)]
pub struct Stop {
    /// The number of instructions executed.
    pub icount: u64,
    /// The program counter.
    pub pc: u64,
    /// The instruction at the program counter, or empty if it is not known.
    pub instruction: String,
}

impl Range {
    /// Computes the range for a replay of `log` that started at `snapshot` and diverged as `interval` says.
    pub fn new(interval: &Interval, snapshot: Position, log: &[Event], stop: Option<Stop>) -> Range {
        let reproduced = snapshot.event as usize..log.len().min(interval.to.event as usize);
        let last = reproduced.rev().find(|index| is_synchronous(&log[*index]));
        let last_reproduced = last.map(|index| {
            let Event { icount, role, body } = &log[index];
            EventLine { event: index as u64, icount: *icount, role: *role, what: body.to_string() }
        });
        let from = match &last_reproduced {
            // If only the final state differs, the events say nothing about when it began to differ.
            Some(last) if interval.kind != DivergenceKind::State => {
                Position { icount: last.icount, event: last.event }
            }
            _ => snapshot,
        };
        let icount = stop.as_ref().map_or(super::noticed_at(interval), |stop| stop.icount);
        let to = Position { icount: icount.max(from.icount), event: interval.to.event };
        Range { from, to, state_equal_at: snapshot.icount, last_reproduced, stop, kind: interval.kind }
    }

    /// Returns the events that the text lists, which are the last of `events`.
    pub(super) fn last_events<'e>(&self, events: &'e [EventLine]) -> &'e [EventLine] {
        let count = if self.kind == DivergenceKind::State { 0 } else { LISTED_EVENTS };
        &events[events.len().saturating_sub(count)..]
    }

    /// Formats the lines that say what is known and what is not. `function` contains the pc of the stop.
    pub(super) fn text(&self, function: Option<&str>) -> String {
        let mut lines = vec![];
        if let Some(Stop { icount, pc, instruction }) = &self.stop {
            let location = location(*pc, None, function, instruction);
            lines.push(("stopped", format!("at icount {}, before {location}", grouped(*icount))));
        }
        let equal_at = grouped(self.state_equal_at);
        let to = grouped(self.to.icount);
        lines.push(match self.state_equal_at {
            0 => ("known", "the replay started with the recorded files at icount 0".into()),
            _ => ("known", format!("the state equals the recorded snapshot at icount {equal_at}")),
        });
        let reproduced = match (&self.last_reproduced, self.kind) {
            (_, DivergenceKind::State) => format!(
                "the guest reproduced every event, but its state differs from the recorded one at icount {to}"
            ),
            (Some(last), _) => format!(
                "the last event that the guest reproduced is event {} at icount {}: {}",
                last.event,
                grouped(last.icount),
                last.what
            ),
            (None, _) => {
                "the log has no event between that point and the divergence that the guest causes".into()
            }
        };
        lines.push(("known", reproduced));
        let unknown = match self.kind {
            DivergenceKind::WrongRole => {
                "whether the state differs; the replay ended at the event on the wrong thread".into()
            }
            DivergenceKind::State => {
                "the first instruction whose state differs; the recording has no state between the two".into()
            }
            _ => format!(
                "which state differs, and since when; the recording has no state between icounts {equal_at} and {to}"
            ),
        };
        lines.push(("unknown", unknown));
        lines.iter().map(|(label, text)| format!("   {label:<9} {text}\n")).collect()
    }
}

/// Returns whether the guest causes `event`. QEMU replays the other events whatever the guest does.
fn is_synchronous(event: &Event) -> bool {
    match &event.body {
        body if body.next_cpu().is_some() => false,
        Body::Clock { clock: ClockKind::Host, .. } | Body::Qemu(QemuEvent::Random { .. }) => {
            event.role == Role::Vcpu
        }
        Body::Qemu(QemuEvent::Interrupt | QemuEvent::Exception | QemuEvent::CharWrite { .. }) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::CheckpointKind;
    use heddle_proto::verdict::Side;

    fn range(kind: DivergenceKind, snapshot: Position, stop: Option<u64>) -> (u64, u64) {
        let event = |icount, body| Event { icount, role: Role::Vcpu, body };
        let checkpoint = || Body::Checkpoint(CheckpointKind::ClockWarpAccount);
        let exception = || Body::Qemu(QemuEvent::Exception);
        let log = [
            event(10, exception()),
            event(20, checkpoint()),
            event(30, checkpoint()),
            event(90, exception()),
        ];
        let side = Side { what: String::new(), role: None, icount: 90 };
        let to = Position { icount: 90, event: 3 };
        let interval = Interval {
            kind,
            from: Position::default(),
            to,
            expected: side.clone(),
            found: side,
            pc: 0,
            hart: None,
        };
        let stop = stop.map(|icount| Stop { icount, pc: 0, instruction: String::new() });
        let range = Range::new(&interval, snapshot, &log, stop);
        (range.from.icount, range.to.icount)
    }

    #[test]
    fn starts_at_the_last_evidence_of_agreement() {
        let power_on = Position::default();
        let snapshot = Position { icount: 20, event: 1 };
        assert_eq!(range(DivergenceKind::Stall, power_on, None), (10, 90));
        assert_eq!(range(DivergenceKind::Stall, snapshot, None), (20, 90));
        assert_eq!(range(DivergenceKind::WrongKind, power_on, Some(42)), (10, 42));
        assert_eq!(range(DivergenceKind::State, power_on, None), (0, 90));
    }
}
