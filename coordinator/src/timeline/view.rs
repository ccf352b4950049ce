//! One interval of a timeline, divided into columns.

use super::{Cell, LANES, Sink, lane_of};
use heddle_proto::clock::Reading;
use heddle_proto::{Event, Role};
use serde::Serialize;
use std::ops::RangeInclusive;

/// The number of columns in a view.
pub(super) const COLUMNS: usize = 1000;
/// The maximum number of events that a view lists.
pub(super) const LISTED_MAX: usize = 200;
/// The maximum length of an event's description, in characters.
const TEXT_MAX: usize = 200;

/// The curve and the events between two times.
#[derive(Serialize)]
pub struct View {
    pub(super) from_ns: u64,
    pub(super) to_ns: u64,
    /// The time at the end of the recording.
    end_ns: u64,
    first_icount: u64,
    last_icount: u64,
    columns: usize,
    /// The time, the icount and the idle time at the first and the last reading of each column, and at the nearest
    /// reading on each side of the view.
    pub(super) points: Vec<[u64; 3]>,
    pub(super) lanes: [Lane; LANES],
    pub(super) events: u64,
    /// The events, if they are few or if zooming cannot separate them further.
    pub(super) listed: Vec<ListedEvent>,
    /// The icounts of the recording's snapshots.
    pub snapshots: Vec<u64>,
    caveat: Option<&'static str>,
}

/// The events of one class on one thread.
#[derive(Serialize)]
pub(super) struct Lane {
    role: Role,
    class: &'static str,
    /// The number of events in each column.
    pub(super) counts: Vec<u64>,
}

#[derive(Serialize)]
pub(super) struct ListedEvent {
    pub(super) index: u64,
    ns: u64,
    icount: u64,
    role: Role,
    text: String,
}

impl View {
    pub(super) fn new(
        times: RangeInclusive<u64>,
        [start, end]: [Reading; 2],
        caveat: Option<&'static str>,
    ) -> View {
        let lane = |index: usize| Lane {
            role: if index < LANES / 2 { Role::Vcpu } else { Role::Iothread },
            class: ["checkpoint", "async", "other"][index % (LANES / 2)],
            counts: vec![0; COLUMNS],
        };
        View {
            from_ns: *times.start(),
            to_ns: *times.end(),
            end_ns: end.ns,
            first_icount: start.icount,
            last_icount: end.icount,
            columns: COLUMNS,
            points: vec![],
            lanes: std::array::from_fn(lane),
            events: 0,
            listed: vec![],
            snapshots: vec![],
            caveat,
        }
    }

    /// Adds a cell that lies within the view.
    pub(super) fn add_cell(&mut self, cell: &Cell) {
        self.add_point(cell.first);
        self.add_point(cell.last);
        let Some(column) = self.column(cell.first.ns) else { return };
        for (lane, count) in self.lanes.iter_mut().zip(cell.counts) {
            lane.counts[column] += count;
            self.events += count;
        }
    }

    fn column(&self, ns: u64) -> Option<usize> {
        let offset = ns.checked_sub(self.from_ns).filter(|_| ns <= self.to_ns)?;
        Some((u128::from(offset) * COLUMNS as u128 / (u128::from(self.to_ns - self.from_ns) + 1)) as usize)
    }

    fn add_point(&mut self, reading: Reading) {
        let point = [reading.ns, reading.icount, reading.idle_ns];
        match self.points[..] {
            [.., last] if last == point || last[0] > self.to_ns => return,
            _ if reading.ns < self.from_ns => self.points.clear(),
            [.., [before, ..], _]
                if before >= self.from_ns && self.column(before) == self.column(reading.ns) =>
            {
                self.points.pop();
            }
            _ => {}
        }
        self.points.push(point);
    }
}

impl Sink for View {
    fn add(&mut self, reading: Reading, event: Option<(u64, &Event)>) {
        self.add_point(reading);
        let Some(((index, event), column)) = event.zip(self.column(reading.ns)) else { return };
        self.lanes[lane_of(event)].counts[column] += 1;
        self.events += 1;
        if self.events <= LISTED_MAX as u64 {
            let text = event.body.to_string().chars().take(TEXT_MAX).collect();
            self.listed.push(ListedEvent {
                index,
                ns: reading.ns,
                icount: event.icount,
                role: event.role,
                text,
            });
        } else if self.to_ns - self.from_ns >= COLUMNS as u64 {
            self.listed.clear();
        }
    }
}
