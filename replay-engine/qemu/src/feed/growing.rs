//! Builds the feed of a recording that is still growing, in parts.
//!
//! Together, the parts hold the same bytes as the feed of the finished recording. The newest events are held
//! back for as long as later events could change how they are fed, or could show that the replay must end before
//! them.

use super::{
    Feed, FeedBounds, HOST_TIMER_WINDOW, Neighbors, encode, is_closing, is_vcpu_only_event, saving_reads,
    stray_reads,
};
use crate::log::{EncodeError, HEADER_BYTES};
use heddle_proto::{Body, ClockKind, Event, Position, QemuEvent, Role};
use std::collections::BTreeSet;

/// The feed of a log from power-on, whose thread roles were observed by the tap.
///
/// # Invariants
///
/// - Each part starts at the offset, icount and event index at which the previous one ended.
/// - `events[context]` is the event with the index `fed.event`, and `context` is at most `HOST_TIMER_WINDOW`.
/// - Every part but the last ends between two icounts, and is followed by an event of the vCPU thread.
/// - The caller pushes each event once and in order, and takes no part after [`GrowingFeed::finish`] has returned one.
pub struct GrowingFeed {
    /// The last few events that were fed, which [`stray_reads`] needs, followed by the events that are held back.
    events: Vec<Event>,
    /// The number of entries of `events` that were fed.
    context: usize,
    /// The log offset at which the next part starts.
    offset: u64,
    /// The icount of the last event that was fed, and the index of the next one.
    fed: Position,
}

/// Consecutive events, and the bytes that encode them.
pub struct FeedPart {
    /// The index of the first event in the recording.
    pub first_event: u64,
    /// The events, including those that the feed omits.
    pub events: Vec<Event>,
    /// The encoded events. Only the last part ends with END.
    pub feed: Feed,
}

impl Default for GrowingFeed {
    fn default() -> GrowingFeed {
        GrowingFeed { events: vec![], context: 0, offset: HEADER_BYTES, fed: Position::default() }
    }
}

impl GrowingFeed {
    /// Appends the log's next events.
    pub fn push(&mut self, events: Vec<Event>) {
        self.events.extend(events);
    }

    /// Returns the index of the first event that has not been fed.
    pub fn next_event(&self) -> u64 {
        self.fed.event
    }

    /// Returns the number of events that are held back.
    pub fn held_back(&self) -> usize {
        self.events.len() - self.context
    }

    /// Returns the next part, which ends at event index `limit` or earlier, or `None` if no event can be fed yet.
    /// The part omits the clock reads that were caused by saving `snapshots`.
    pub fn take(&mut self, limit: u64, snapshots: &[Position]) -> Result<Option<FeedPart>, EncodeError> {
        let Some(count) = self.feedable(limit) else { return Ok(None) };
        let to_icount = self.events[self.context + count - 1].icount;
        let mut part = self.encode(count, to_icount, snapshots, None)?;
        part.feed.bytes.pop();
        self.offset = part.feed.next_offset();
        self.fed = Position { icount: to_icount, event: self.fed.event + count as u64 };
        let fed = self.context + count;
        self.context = fed.min(HOST_TIMER_WINDOW);
        self.events.drain(..fed - self.context);
        Ok(Some(part))
    }

    /// Returns the last part, which makes QEMU wait at `to`. Returns `None` if `to` is not among the events that
    /// are held back.
    pub fn finish(&mut self, to: Position, snapshots: &[Position]) -> Result<Option<FeedPart>, EncodeError> {
        let count = to.event.checked_sub(self.fed.event).filter(|count| *count <= self.held_back() as u64);
        let Some(count) = count.map(|count| count as usize) else { return Ok(None) };
        let mut reads = self.events.split_off(self.context + count);
        reads.truncate(if snapshots.contains(&to) { saving_reads(&reads, 0, to.icount) } else { 0 });
        self.encode(count, to.icount, snapshots, Some(&reads)).map(Some)
    }

    /// Returns how many of the events that are held back can be fed, if any.
    ///
    /// A part ends where the icount increases and the vCPU thread continues. Every rule that moves or omits
    /// events concerns a single icount, and a recording ends at its last icount. The vCPU's last event is thus
    /// always in the last part, which keeps QEMU's main loop from handling the final shutdown too early.
    fn feedable(&self, limit: u64) -> Option<usize> {
        let held = &self.events[self.context..];
        let last_icount = held.last()?.icount;
        let mut end = held.partition_point(|event| event.icount < last_icount);
        end = end.min(usize::try_from(limit.saturating_sub(self.fed.event)).unwrap_or(usize::MAX));
        // Whether a read of the host clock is stray depends on the events after it.
        let is_main_loop_read = |event: &Event| {
            event.role == Role::Iothread && matches!(event.body, Body::Clock { clock: ClockKind::Host, .. })
        };
        let mut recent = held.len().saturating_sub(HOST_TIMER_WINDOW)..end;
        end = recent.find(|at| is_main_loop_read(&held[*at])).unwrap_or(end);
        loop {
            let count = (1..=end).rev().find(|at| {
                let before = &held[at - 1];
                let after = &held[*at];
                before.icount < after.icount
                    && after.role == Role::Vcpu
                    && !is_closing(before)
                    && !is_closing(after)
            })?;
            // The range in which the main loop sleeps through a shutdown must not be split.
            let run = (0..count).rev().take_while(|at| is_vcpu_only_event(&held[*at]));
            match run.filter(|at| matches!(held[*at].body, Body::Qemu(QemuEvent::Shutdown { .. }))).last() {
                Some(shutdown) => end = shutdown,
                None => return Some(count),
            }
        }
    }

    /// Encodes the first `count` events that are held back. `reads` is given only for the last part.
    fn encode(
        &self,
        count: usize,
        to_icount: u64,
        snapshots: &[Position],
        reads: Option<&[Event]>,
    ) -> Result<FeedPart, EncodeError> {
        let first_event = self.fed.event;
        let events = &self.events[self.context..][..count];
        let first_kept = first_event - self.context as u64;
        let mut skipped: BTreeSet<u64> =
            stray_reads(&self.events, 0).into_iter().map(|at| first_kept + at as u64).collect();
        let inside = first_event.max(1)..first_event + count as u64;
        for snapshot in snapshots.iter().filter(|snapshot| inside.contains(&snapshot.event)) {
            let count = saving_reads(events, (snapshot.event - first_event) as usize, snapshot.icount);
            skipped.extend(snapshot.event..snapshot.event + count as u64);
        }
        let bounds = FeedBounds { offset: self.offset, icount: self.fed.icount, first_event, to_icount };
        let neighbors = Neighbors { has_previous: first_event > 0, has_next: reads.is_none() };
        let feed =
            encode(events, bounds, &|event| skipped.contains(&event), reads.unwrap_or_default(), neighbors)?;
        Ok(FeedPart { first_event, events: events.to_vec(), feed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feed::feed;
    use heddle_proto::CheckpointKind::{ClockHost, ClockVirtual, ClockWarpAccount, ResetRequested};

    /// Returns a log that needs every rule of the feed, and its snapshots. The log ends at the last snapshot.
    fn log() -> (Vec<Event>, Vec<Position>) {
        let read = Body::Clock { clock: ClockKind::Host, value: 1 };
        let mut events = vec![];
        let mut snapshots = vec![];
        for step in 1..=600 {
            let mut push = |role, body| {
                events.push(Event { icount: step * 10, role, body });
                Position { icount: step * 10, event: events.len() as u64 }
            };
            push(Role::Vcpu, Body::Checkpoint(ClockWarpAccount));
            match step {
                // The first read is stray, but the second belongs to the timer that fires later.
                100 | 200 => _ = push(Role::Iothread, read.clone()),
                240 => _ = push(Role::Iothread, Body::Checkpoint(ClockHost)),
                350 => _ = push(Role::Vcpu, Body::Qemu(QemuEvent::Shutdown { cause: 7 })),
                355 => {
                    push(Role::Iothread, Body::Checkpoint(ResetRequested));
                    push(Role::Vcpu, Body::Checkpoint(ClockWarpAccount));
                    push(Role::Iothread, Body::Qemu(QemuEvent::Random { result: 0, data: vec![1] }));
                }
                450 | 600 => {
                    snapshots.push(push(Role::Iothread, Body::Checkpoint(ClockVirtual)));
                    push(Role::Iothread, read.clone());
                }
                _ => {}
            }
        }
        (events, snapshots)
    }

    #[test]
    fn parts_add_up_to_the_feed_of_the_finished_log() {
        let (events, snapshots) = log();
        let to = snapshots[1];
        let offset = HEADER_BYTES;
        let (span, reads) = events.split_at(to.event as usize);
        let stray = stray_reads(span, 0);
        assert_eq!(stray.len(), 1);
        let skipped = |event| stray.contains(&(event as usize)) || event == snapshots[0].event;
        let bounds = FeedBounds { offset, icount: 0, first_event: 0, to_icount: to.icount };
        let whole = feed(span, bounds, &skipped, reads).unwrap();
        let shutdown = whole.vcpu_only.iter().find(|range| range.has_shutdown).unwrap();

        for batch in [1, 2, 7, 64, 1000] {
            let mut growing = GrowingFeed::default();
            let mut parts = vec![];
            for events in events.chunks(batch) {
                growing.push(events.to_vec());
                parts.extend(growing.take(u64::MAX, &snapshots).unwrap());
                assert!(growing.held_back() <= HOST_TIMER_WINDOW + 4, "batches of {batch}");
            }
            parts.extend(growing.finish(to, &snapshots).unwrap());
            let feeds = || parts.iter().map(|part| &part.feed);
            assert_eq!(feeds().flat_map(|feed| feed.bytes.clone()).collect::<Vec<_>>(), whole.bytes);
            assert_eq!(
                feeds().flat_map(|feed| feed.event_ranges.clone()).collect::<Vec<_>>(),
                whole.event_ranges
            );
            assert_eq!(feeds().flat_map(|feed| feed.pins.clone()).collect::<Vec<_>>(), whole.pins);
            let strict: Vec<_> =
                feeds().flat_map(|feed| &feed.vcpu_only).filter(|range| range.has_shutdown).collect();
            assert_eq!((strict.len(), strict[0].to), (2, shutdown.to), "batches of {batch}");
        }
    }

    #[test]
    fn holds_back_events_from_the_limit_on() {
        let mut growing = GrowingFeed::default();
        growing.push(log().0);
        assert!(growing.take(0, &[]).unwrap().is_none());
        assert_eq!(growing.take(50, &[]).unwrap().unwrap().events.len(), 50);
        assert!(growing.finish(Position { icount: 0, event: 49 }, &[]).unwrap().is_none());
    }
}
