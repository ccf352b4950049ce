//! Finds the first difference between the event logs of two recordings, without replaying them.

use crate::execution::Execution;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::{Body, Event, Manifest, Role};
use serde::{Serialize, Serializer};
use std::collections::VecDeque;
use std::fmt;

/// The number of events to read from each log, starting at the first difference, in order to classify that
/// difference.
const LOOKAHEAD: usize = 16;
/// A difference counts as an added or dropped event if, after skipping that event, this many events are equal
/// in both logs. Otherwise it counts as a changed event.
const MATCHING_EVENTS: usize = 8;

/// The result of comparing two logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogDiff {
    /// The logs are equal.
    Equal {
        /// The number of events that were compared.
        events: u64,
    },
    /// The logs differ.
    Different(Difference),
}

/// The first difference between two logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// How the second log differs from the first.
    pub kind: Change,
    /// The index of the differing event in the first log.
    pub event: u64,
    /// The first log's event, or `None` if that log has ended.
    pub a: Option<EventView>,
    /// The second log's event, or `None` if that log has ended.
    pub b: Option<EventView>,
}

/// The way in which the second log differs from the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The second log has an extra event.
    Added,
    /// The second log lacks an event.
    Dropped,
    /// Two adjacent events are in the opposite order.
    Swapped,
    /// An event has different contents, or none of the other cases applies.
    Changed,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Change::Added => "added",
            Change::Dropped => "dropped",
            Change::Swapped => "swapped",
            Change::Changed => "changed",
        })
    }
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// An event, described for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventView {
    /// The icount at which the event happened.
    pub icount: u64,
    /// The thread role that handled the event.
    pub role: Role,
    /// The description of the event's body.
    #[serde(rename = "what")]
    pub body: String,
    /// The description of the whole event, on one line.
    pub text: String,
}

impl From<&Event> for EventView {
    fn from(event: &Event) -> EventView {
        let text = event.to_string().trim().to_string();
        EventView { icount: event.icount, role: event.role, body: event.body.to_string(), text }
    }
}

/// Returns whether two recordings have their digest events at the same icounts.
///
/// Each digest depends on the earlier digests, so digests that were taken at different icounts cannot be
/// compared. [`diff`] then ignores them. The check events still show whether the states are equal.
pub fn has_comparable_digests(a: &Manifest, b: &Manifest) -> bool {
    let schedule = |manifest: &Manifest| {
        manifest.builtin().map(|(_, positions)| (positions.digest_every, positions.snapshots_at.clone()))
    };
    schedule(a) == schedule(b)
}

/// Compares the logs of two recordings, reading only as far as the first difference.
#[boxed]
pub async fn diff(a: &Execution, b: &Execution) -> Result<LogDiff> {
    let with_digests = has_comparable_digests(&a.manifest, &b.manifest);
    let mut logs = [a.replayer.log().await?, b.replayer.log().await?];
    let mut buffers = [Buffer::default(), Buffer::default()];
    let mut equal_events = 0;
    loop {
        if let Some(result) = compare_buffered(&mut buffers, &mut equal_events) {
            return Ok(result);
        }
        for (buffer, log) in buffers.iter_mut().zip(&mut logs).filter(|(buffer, _)| !buffer.has_lookahead()) {
            buffer.push(log.next().await?, with_digests);
        }
    }
}

/// The events of one log that have been read but not yet compared.
#[derive(Default)]
struct Buffer {
    /// The events, each with its index in the log.
    events: VecDeque<(u64, Event)>,
    events_read: u64,
    is_at_end: bool,
}

impl Buffer {
    /// Appends a batch from [`EventLog::next`](crate::replayer::EventLog::next).
    fn push(&mut self, batch: Option<(u64, Vec<Event>)>, with_digests: bool) {
        let Some((first, events)) = batch else {
            self.is_at_end = true;
            return;
        };
        self.events_read = first + events.len() as u64;
        let is_compared = |event: &Event| with_digests || !matches!(event.body, Body::Digest { .. });
        self.events.extend((first..).zip(events).filter(|(_, event)| is_compared(event)));
    }

    fn has_lookahead(&self) -> bool {
        self.is_at_end || self.events.len() >= LOOKAHEAD
    }

    fn lookahead(&self) -> Vec<Event> {
        self.events.iter().take(LOOKAHEAD).map(|(_, event)| event.clone()).collect()
    }
}

/// Consumes and counts the equal events at the front of both buffers. Returns `None` if more events must be read.
fn compare_buffered([a, b]: &mut [Buffer; 2], equal_events: &mut u64) -> Option<LogDiff> {
    while a.has_lookahead() && b.has_lookahead() {
        match (a.events.front(), b.events.front()) {
            (None, None) => return Some(LogDiff::Equal { events: *equal_events }),
            (Some((_, x)), Some((_, y))) if x == y => {
                a.events.pop_front();
                b.events.pop_front();
                *equal_events += 1;
            }
            (front, _) => {
                let index = front.map_or(a.events_read, |(index, _)| *index);
                return Some(LogDiff::Different(classify(index, &a.lookahead(), &b.lookahead())));
            }
        }
    }
    None
}

/// Describes the difference between two sequences whose first events differ and have the given `index` in the log.
fn classify(index: u64, a: &[Event], b: &[Event]) -> Difference {
    let x = a.first();
    let y = b.first();
    let next_x = a.get(1);
    let next_y = b.get(1);
    let is_equal_after = |skip_a: usize, skip_b: usize| {
        a.iter().skip(skip_a).zip(b.iter().skip(skip_b)).take(MATCHING_EVENTS).all(|(x, y)| x == y)
    };
    let has_body_of =
        |event: &Event, other: Option<&Event>| other.is_some_and(|other| other.body == event.body);
    let kind = match (x, y) {
        (None, _) => Change::Added,
        (_, None) => Change::Dropped,
        (Some(x), Some(y)) if has_body_of(x, next_y) && has_body_of(y, next_x) && is_equal_after(2, 2) => {
            Change::Swapped
        }
        _ if is_equal_after(1, 1) => Change::Changed,
        _ if next_x == y && is_equal_after(1, 0) => Change::Dropped,
        _ if next_y == x && is_equal_after(0, 1) => Change::Added,
        _ => Change::Changed,
    };
    Difference { kind, event: index, a: x.map(EventView::from), b: y.map(EventView::from) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::Hash;

    fn log() -> Vec<Event> {
        (0..20)
            .map(|i| Event { icount: i, role: Role::Vcpu, body: Body::Check { value: i * i, output: 0 } })
            .collect()
    }

    /// Compares two logs that are entirely in memory.
    fn compare(a: &[Event], b: &[Event]) -> LogDiff {
        match (0..a.len().max(b.len())).find(|i| a.get(*i) != b.get(*i)) {
            Some(index) => LogDiff::Different(classify(index as u64, &a[index..], &b[index..])),
            None => LogDiff::Equal { events: a.len() as u64 },
        }
    }

    /// Compares two logs that are read `batch` events at a time.
    fn compare_in_batches(a: &[Event], b: &[Event], with_digests: bool, batch: usize) -> LogDiff {
        let mut logs = [a, b].map(|log| (0..).step_by(batch).zip(log.chunks(batch).map(<[Event]>::to_vec)));
        let mut buffers = [Buffer::default(), Buffer::default()];
        let mut equal_events = 0;
        loop {
            if let Some(result) = compare_buffered(&mut buffers, &mut equal_events) {
                return result;
            }
            for (buffer, log) in
                buffers.iter_mut().zip(&mut logs).filter(|(buffer, _)| !buffer.has_lookahead())
            {
                buffer.push(log.next(), with_digests);
            }
        }
    }

    fn change(diff: LogDiff) -> Option<(Change, u64)> {
        match diff {
            LogDiff::Equal { .. } => None,
            LogDiff::Different(difference) => Some((difference.kind, difference.event)),
        }
    }

    #[test]
    fn classifies_the_first_difference() {
        let a = log();
        assert_eq!(change(compare(&a, &a)), None);
        let mut b = log();
        b.remove(7);
        assert_eq!(change(compare(&a, &b)), Some((Change::Dropped, 7)));
        assert_eq!(change(compare(&b, &a)), Some((Change::Added, 7)));
        let mut b = log();
        let x = b[3].body.clone();
        let y = b[4].body.clone();
        b[3].body = y;
        b[4].body = x;
        assert_eq!(change(compare(&a, &b)), Some((Change::Swapped, 3)));
        let mut b = log();
        b[9].body = Body::End;
        assert_eq!(change(compare(&a, &b)), Some((Change::Changed, 9)));
        assert_eq!(change(compare(&a, &a[..12])), Some((Change::Dropped, 12)));
    }

    #[test]
    fn batch_size_does_not_affect_the_result() {
        let a: Vec<Event> = [log(), log(), log()].concat();
        for at in 0..a.len() {
            let mut b = a.clone();
            match at % 3 {
                0 => drop(b.remove(at)),
                1 => b[at].icount += 1,
                _ => b.truncate(at),
            }
            for batch in [1, 7, 100] {
                assert_eq!(compare_in_batches(&a, &b, true, batch), compare(&a, &b), "{at} {batch}");
                assert_eq!(compare_in_batches(&b, &a, true, batch), compare(&b, &a), "{at} {batch}");
            }
        }
        assert_eq!(compare_in_batches(&a, &a, true, 5), compare(&a, &a));
    }

    #[test]
    fn digest_events_can_be_ignored() {
        let digest = |icount| Event {
            icount,
            role: Role::Vcpu,
            body: Body::Digest { root: Hash::ZERO, history: Hash::of(&[1]) },
        };
        let mut a = log();
        let b = log();
        a.insert(5, digest(4));
        a.insert(11, digest(9));
        assert!(change(compare_in_batches(&a, &b, true, 3)).is_some());
        assert_eq!(change(compare_in_batches(&a, &b, false, 3)), None);
        a[15].body = Body::End;
        assert_eq!(change(compare_in_batches(&a, &b, false, 3)), Some((Change::Changed, 15)));
    }
}
