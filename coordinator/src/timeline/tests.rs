//! Compares views of a summary with the times of a simulated log.

use super::*;
use heddle_proto::v1::SnapshotRow;
use heddle_proto::{CheckpointKind, ClockKind, Manifest};
use rand::{RngExt, SeedableRng};
use serde_json::json;

/// A log of a guest that alternates between work and sleep, with the time of each event.
struct Log {
    events: Vec<Event>,
    times: Vec<u64>,
    summary: Summary,
}

impl Log {
    /// Creates a log in which an instruction takes 2 ns, and a sleep takes up to a second. With `start`, the recording
    /// starts at the event with that index.
    fn new(sleeps: usize, start: Option<usize>) -> Log {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let mut events = vec![];
        let mut times = vec![];
        let mut icount = 0;
        let mut idle_ns = 0;
        for _ in 0..sleeps {
            icount += random.random_range(1..5000);
            let length = 1 << random.random_range(0..30);
            let read = |value: u64| Body::Clock { clock: ClockKind::VirtualRt, value: value as i64 };
            for (role, body, warp_ns) in [
                (Role::Iothread, Body::Checkpoint(CheckpointKind::ClockWarpStart), 0),
                (Role::Iothread, read(idle_ns), 0),
                (Role::Vcpu, Body::Checkpoint(CheckpointKind::ClockWarpAccount), 0),
                (Role::Vcpu, read(idle_ns + length), length),
            ] {
                idle_ns += warp_ns;
                events.push(Event { icount, role, body });
                times.push(2 * icount + idle_ns);
            }
        }
        let machine = json!({ "memory_bytes": 2 << 20, "shift": 1, "sleep": "on" });
        let positions = json!({ "check_every": 1000, "digest_every": 1000, "snapshot_every": 0 });
        let manifest: Manifest = serde_json::from_value(json!({
            "version": 8, "id": "0".repeat(32), "name": "", "created_unix_ms": 0, "build": "", "is_tail": start.is_some(),
            "emulator": { "builtin": { "machine": machine, "positions": positions } },
        }))
        .unwrap();
        let snapshot = |event: usize| SnapshotRow {
            icount: events[event].icount,
            event: event as u64,
            ..Default::default()
        };
        let mut summary = Summary::new(GuestClock::new(&manifest, start.map(snapshot).as_slice()));
        events.chunks(777).for_each(|events| summary.extend(events));
        Log { events, times, summary }
    }

    /// Completes an answer. Also returns the number of events that it has needed.
    fn complete<T: Sink>(&self, (mut sink, mut stretch): (T, Stretch)) -> (T, usize) {
        let events = &self.events[stretch.events.start as usize..stretch.events.end as usize];
        stretch.feed(stretch.events.start, events, &mut sink);
        stretch.finish(&mut sink);
        (sink, events.len())
    }
}

#[test]
fn views_count_exactly_at_every_zoom() {
    for log in [Log::new(3, None), Log::new(50_000, None)] {
        let middle = log.times[log.times.len() / 3];
        for radius in (0..48).map(|bits| 1 << bits) {
            let (view, read) =
                log.complete(log.summary.view(middle.saturating_sub(radius)..=middle + radius));
            let inside = (0..).zip(&log.times).filter(|(_, ns)| (view.from_ns..=view.to_ns).contains(ns));
            let inside = Vec::from_iter(inside.map(|(index, _)| index));
            assert_eq!(view.events, inside.len() as u64, "radius {radius}");
            let on_vcpu = inside.iter().filter(|index| *index % 4 == 2).count() as u64;
            assert_eq!(view.lanes[0].counts.iter().sum::<u64>(), on_vcpu);
            let listed = Vec::from_iter(view.listed.iter().map(|event| event.index));
            assert_eq!(listed, if inside.len() <= view::LISTED_MAX { inside } else { vec![] });
            assert!(view.points.is_sorted() && view.points.len() <= 2 * view::COLUMNS + 2);
            assert!(view.points[0][0] <= view.from_ns && view.points[view.points.len() - 1][0] >= view.to_ns);
            assert!(view.points.iter().all(|[ns, icount, idle_ns]| *ns == 2 * icount + idle_ns));
            assert!(read <= 12.max(log.events.len() / 6), "radius {radius} reads {read} events");
        }
        assert!(log.summary.cells.len() <= CELLS_MAX);
    }
}

#[test]
fn finds_the_times_of_an_icount() {
    let log = Log::new(50_000, None);
    let times = |icount| log.complete(log.summary.arrival(icount)).0.times();
    for index in (0..log.events.len()).step_by(4 * 499) {
        let icount = log.events[index].icount;
        let asleep_ns = log.times[index];
        assert_eq!(times(icount), [asleep_ns, log.times[index + 3]]);
        if log.events[index + 4].icount > icount + 1 {
            assert_eq!(times(icount + 1), [log.times[index + 3] + 2; 2]);
        }
    }
    assert_eq!(times(0), [0, 0]);
    assert_eq!(times(u64::MAX), [log.times[log.times.len() - 1]; 2]);
}

#[test]
fn leaves_out_the_events_before_the_first_snapshot() {
    let log = Log::new(10, Some(24));
    let (view, _) = log.complete(log.summary.view(0..=u64::MAX));
    assert_eq!(view.to_ns, log.times[39] - log.times[24]);
    assert_eq!((view.events, view.listed[0].index), (16, 24));
}
