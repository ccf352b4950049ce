//! Builds the feed, which is the log file that QEMU reads during a replay.
//!
//! The feed differs from the recorded log in these ways:
//!
//! - It has a generated header, covers only a range of events, and ends with END. If no SHUTDOWN precedes the
//!   END, QEMU pauses the guest at the last icount and does not exit.
//! - A SHUTDOWN is moved after the next INSTRUCTION record. QEMU writes a SHUTDOWN without first logging the
//!   instructions executed before it, so a replay would shut down too early.
//! - Events that the vCPU thread logged between a reset request and the reset are moved before the request,
//!   because the main loop would not wait for them in a replay.
//! - The records of the guest's output are omitted, but not the INSTRUCTION records before them. So the feed has the same
//!   stretches of instructions as the events, which the choice of snapshots relies on.
//! - A stored 9p reply is expanded. The feed only names its blocks, and the caller inserts their contents.
//!
//! Each event keeps its original index, so that an offset in the feed can be mapped to a position in the
//! recording.

pub mod growing;

use super::log::{Dialect, EncodeError, HEADER_BYTES, encode_body, encode_instructions};
use crate::shared_folder::{BlockPart, StoredReply};
use crate::tap_record::TapRecord;
use heddle_proto::event::output::Output;
use heddle_proto::{Body, CheckpointKind, ClockKind, Event, QemuEvent, Role};

/// The byte range of an event in the feed (the log file that QEMU replays).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventRange {
    /// The event's index in the recording.
    pub event: u64,
    /// The offset of the event's first byte, which gives its kind. When QEMU reads this byte, the guest has
    /// executed all instructions before the event.
    pub start: u64,
    /// The offset just past the event's last byte. When QEMU reads at this offset, it has handled the event.
    pub end: u64,
}

/// A checkpoint in the feed, and the thread that must pass it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The offset of the checkpoint's only byte.
    pub offset: u64,
    /// The thread that recorded it.
    pub role: Role,
}

/// A range of a recording's events, encoded as a log file for QEMU to replay.
///
/// # Invariants
///
/// - The bytes and the blocks between them are whole records. They end with END, except in the parts of a [`growing::GrowingFeed`] before the last
///   one, and in the default feed, which is empty.
/// - Each event that was not omitted has exactly one range within those bytes. The ranges ascend and do not overlap,
///   but the events' indexes need not ascend, because some events are moved.
/// - The vCPU-only ranges ascend and do not overlap, and no event inside one needs QEMU's main loop.
/// - The clock reads for saving the final state come directly before END, and have no ranges.
#[derive(Clone, Debug, Default)]
pub struct Feed {
    offset: u64,
    bytes: Vec<u8>,
    /// The blocks of each stored reply, with the index in `bytes` before which they belong.
    blocks: Vec<(usize, Vec<BlockPart>)>,
    /// The total length of `blocks`.
    block_bytes: u64,
    event_ranges: Vec<EventRange>,
    pins: Vec<Pin>,
    /// The size in bytes of the clock-read events that follow the last event. QEMU consumes them when it
    /// saves the final state.
    reads_bytes: u64,
    vcpu_only: Vec<VcpuOnly>,
}

/// A part of a feed's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// These bytes.
    Bytes(Vec<u8>),
    /// The contents of a block.
    Block(BlockPart),
}

/// A range of feed offsets whose events are all handled by the vCPU thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VcpuOnly {
    /// The start of the range, exclusive.
    pub from: u64,
    /// The end of the range, inclusive.
    pub to: u64,
    /// Whether the range may contain a shutdown. If QEMU's main loop were awake, it would act on the shutdown
    /// too early.
    ///
    /// This is always true for the range with the vCPU's last events, because the log does not show every
    /// shutdown. With `-no-reboot`, a guest's reset also shuts the machine down.
    pub has_shutdown: bool,
}

/// The start and end of a feed (the range of the log that QEMU replays).
#[derive(Clone, Copy, Debug)]
pub struct FeedBounds {
    /// The offset in the log file at which the feed starts. This is the offset saved in the starting
    /// snapshot, or the end of the header for a replay from power-on.
    pub offset: u64,
    /// The icount at the start of the feed.
    pub icount: u64,
    /// The index, within the whole recording, of the feed's first event.
    pub first_event: u64,
    /// The icount at which QEMU must stop executing and wait.
    pub to_icount: u64,
}

/// Returns whether `event` is a record of the guest's output, which QEMU must not read.
pub fn is_output(event: &Event) -> bool {
    Output::from_event(&event.body).is_some()
}

/// Returns whether `event` is the record of a device's action. Such a record can lie between any two of QEMU's events.
pub fn is_action(event: &Event) -> bool {
    matches!(Output::from_event(&event.body), Some(Output::Action(_)))
}

/// Returns whether events like this one are logged when QEMU exits. A feed ends before those.
pub fn is_closing(event: &Event) -> bool {
    matches!(event.body, Body::End | Body::Qemu(QemuEvent::Shutdown { .. } | QemuEvent::Instruction))
        || matches!(Output::from_event(&event.body), Some(Output::FinalState(_) | Output::Exit(_)))
}

/// Returns the first events of a log, with a second copy of the random-number events that follow the initial
/// reset.
///
/// QEMU resets the machine a second time when it loads a snapshot, and QEMU 7's pseries machine then reads
/// random bytes from the log again. Other boards leave the duplicates unread.
pub fn with_second_reset(first: &[Event]) -> Vec<Event> {
    let reset = first.iter().position(|event| event.body == Body::Checkpoint(CheckpointKind::Reset));
    let after_reset = reset.map_or(first.len(), |at| at + 1);
    let is_random =
        |event: &&Event| event.icount == 0 && matches!(event.body, Body::Qemu(QemuEvent::Random { .. }));
    let count = first[after_reset..].iter().take_while(is_random).count();
    [&first[..after_reset + count], &first[after_reset..]].concat()
}

/// Counts the consecutive clock reads, starting at `events[at]`, that were caused by saving a snapshot at
/// `icount`.
///
/// Devices that track the host's time read the clock when they are saved, and the same number of times when
/// they are loaded. A replay that runs past the snapshot neither saves nor loads it, so its feed must omit
/// these reads.
pub fn saving_reads(events: &[Event], at: usize, icount: u64) -> usize {
    let rest = events.get(at..).unwrap_or_default();
    rest.iter().take_while(|event| event.icount == icount && matches!(event.body, Body::Clock { .. })).count()
}

/// The maximum distance, in events, between a `ClockHost` checkpoint and a read of the host clock that QEMU's
/// main loop makes for an armed timer.
const HOST_TIMER_WINDOW: usize = 64;

/// Returns the indexes of clock reads left by snapshot attempts that did not complete, because saving failed
/// or the recorder was killed.
///
/// During a replay, QEMU's main loop reads the host clock only for timers, async events and resets. No thread
/// would consume any other recorded read, so the replay would hang there. `events` must start at
/// `from_icount`, and their thread roles must have been observed while recording, not inferred.
pub fn stray_reads(events: &[Event], from_icount: u64) -> Vec<usize> {
    use CheckpointKind::{ClockHost, ClockVirtualRt, ClockWarpStart, ResetRequested};
    let mut stray = vec![];
    // `cause` is the icount of the last event that could make QEMU's main loop read the clock. `reset` is the
    // icount of the last reset request.
    let mut cause = Some(from_icount);
    let mut reset = None;
    for (at, event) in events.iter().enumerate() {
        match (&event.body, event.role) {
            (Body::Clock { clock: ClockKind::Host, .. }, Role::Iothread) => {
                let before = events[..at].iter().rev().take(HOST_TIMER_WINDOW);
                let mut near = before.chain(events[at..].iter().take(HOST_TIMER_WINDOW));
                if ![cause, reset].contains(&Some(event.icount))
                    && near.all(|near| near.body != Body::Checkpoint(ClockHost))
                {
                    stray.push(at);
                }
            }
            (Body::Clock { .. }, _) => {}
            (_, Role::Iothread) if is_action(event) => {}
            (Body::Checkpoint(ResetRequested), _) => reset = Some(event.icount),
            (Body::Checkpoint(ClockVirtualRt | ClockWarpStart), _) | (_, Role::Vcpu) => cause = None,
            _ => cause = Some(event.icount),
        }
    }
    stray
}

/// The minimum number of consecutive vCPU events for which it is worth putting QEMU's main loop to sleep.
const RUN_EVENTS_MIN: usize = 12;

/// Returns the log header for a feed in `dialect`.
pub fn header(dialect: Dialect) -> [u8; HEADER_BYTES as usize] {
    let mut header = [0; HEADER_BYTES as usize];
    header[..4].copy_from_slice(&dialect.version().to_be_bytes());
    header
}

/// Encodes `events` so that QEMU handles them all and then waits at `bounds.to_icount`.
///
/// Omits the events for whose index `skipped` returns true (see [`saving_reads`]). Appends `reads`, the clock
/// reads that QEMU needs to save its state at the end of the feed.
pub fn feed(
    events: &[Event],
    bounds: FeedBounds,
    skipped: &dyn Fn(u64) -> bool,
    reads: &[Event],
) -> Result<Feed, EncodeError> {
    encode(events, bounds, skipped, reads, Neighbors::default())
}

/// Whether other parts of a [`growing::GrowingFeed`] come before and after the events that are being encoded.
#[derive(Clone, Copy, Default)]
struct Neighbors {
    has_previous: bool,
    has_next: bool,
}

fn encode(
    events: &[Event],
    bounds: FeedBounds,
    skipped: &dyn Fn(u64) -> bool,
    reads: &[Event],
    neighbors: Neighbors,
) -> Result<Feed, EncodeError> {
    let mut feed = Feed { offset: bounds.offset, ..Feed::default() };
    let mut icount = bounds.icount;
    let mut deferred_shutdowns: Vec<(u64, &Body)> = vec![];
    let put = |feed: &mut Feed, event: u64, body: &Body| {
        let start = feed.next_offset();
        match StoredReply::from_event(body) {
            Some(reply) => {
                reply.encode_head(&mut feed.bytes);
                feed.block_bytes += u64::from(reply.data_bytes());
                feed.blocks.push((feed.bytes.len(), reply.blocks));
            }
            None => encode_body(&mut feed.bytes, body)?,
        }
        feed.event_ranges.push(EventRange { event, start, end: feed.next_offset() });
        Ok(())
    };
    for (at, event) in feed_order(events) {
        let index = bounds.first_event + at as u64;
        if skipped(index) {
            continue;
        }
        if is_output(event) {
            encode_instructions(&mut feed.bytes, &mut icount, event.icount)?;
            continue;
        }
        if matches!(event.body, Body::Qemu(QemuEvent::Shutdown { .. })) {
            deferred_shutdowns.push((index, &event.body));
            continue;
        }
        encode_instructions(&mut feed.bytes, &mut icount, event.icount)?;
        for (index, body) in deferred_shutdowns.drain(..) {
            put(&mut feed, index, body)?;
        }
        if matches!(event.body, Body::Checkpoint(_)) {
            feed.pins.push(Pin { offset: feed.next_offset(), role: event.role });
        }
        put(&mut feed, index, &event.body)?;
    }
    encode_instructions(&mut feed.bytes, &mut icount, bounds.to_icount)?;
    for (index, body) in deferred_shutdowns {
        put(&mut feed, index, body)?;
    }
    let before = feed.bytes.len();
    for event in reads {
        encode_body(&mut feed.bytes, &event.body)?;
    }
    feed.reads_bytes = (feed.bytes.len() - before) as u64;
    encode_body(&mut feed.bytes, &Body::End)?;
    feed.vcpu_only = vcpu_only(events, &feed, bounds.first_event, neighbors);
    Ok(feed)
}

/// Returns the events with their indexes, in feed order.
///
/// After a reset request, QEMU's main loop releases the log's lock while it stops the vCPU. The vCPU thread
/// can log events during that time, so they come before the random numbers that the reset uses. In a replay,
/// the main loop tries to read those random numbers right after the request, and would find the vCPU's events
/// instead. The feed therefore moves the vCPU's events before the request, so that they have been handled by
/// then. The tap's record for the start of a reset counts as such a random number.
fn feed_order(events: &[Event]) -> impl Iterator<Item = (usize, &Event)> {
    let mut order: Vec<usize> = (0..events.len()).collect();
    let requests = events
        .iter()
        .enumerate()
        .filter(|(_, event)| matches!(event.body, Body::Checkpoint(CheckpointKind::ResetRequested)));
    for (at, request) in requests {
        order[at..=at + count_before_reset(&events[at + 1..], request.icount)].rotate_left(1);
    }
    order.into_iter().map(|at| (at, &events[at]))
}

/// Counts the vCPU's events between a reset request at `icount` and the reset. `events` start after the request.
fn count_before_reset(events: &[Event], icount: u64) -> usize {
    // These can be of any kind. For example, a vCPU takes a pending interrupt before it notices that it must stop.
    let is_before = |event: &&Event| (event.role == Role::Vcpu || is_action(event)) && event.icount == icount;
    let count = events.iter().take_while(is_before).count();
    // In QEMU 10, some devices read the clock before the tap learns of the reset.
    let is_read = |event: &&Event| event.role == Role::Iothread && matches!(event.body, Body::Clock { .. });
    let next = events[count..].iter().find(|event| !is_read(event) && !is_action(event));
    if let Some((TapRecord::Reset, _)) = next.and_then(|event| TapRecord::from_event(&event.body)) {
        return count;
    }
    // Without the tap's record, only its random numbers show the reset, and the guest's own events may come after it.
    let is_from_loop = |event: &&Event| {
        matches!(event.body, Body::Checkpoint(_) | Body::Clock { .. }) || event.body.is_async()
    };
    let count = events[..count].iter().take_while(is_from_loop).count();
    match events.get(count) {
        Some(Event { body: Body::Qemu(QemuEvent::Random { .. }), .. }) => count,
        _ => 0,
    }
}

/// Returns whether the vCPU thread can handle `event` while QEMU's main loop sleeps. This includes the vCPU's
/// clock reads, which the main loop might wrongly consume if it were awake. It excludes I/O completions and
/// input, because the main loop delivers them.
fn is_vcpu_only_event(event: &Event) -> bool {
    use heddle_proto::CheckpointKind::{ClockVirtual, ClockWarpAccount};
    if let Some((kind, _)) = TapRecord::from_event(&event.body) {
        return !matches!(kind, TapRecord::MonitorCommand | TapRecord::Reset);
    }
    if is_output(event) {
        return event.role == Role::Vcpu;
    }
    event.role == Role::Vcpu
        && matches!(
            event.body,
            Body::Checkpoint(ClockWarpAccount | ClockVirtual)
                | Body::Clock { .. }
                | Body::Qemu(
                    QemuEvent::Interrupt
                        | QemuEvent::Exception
                        | QemuEvent::CharWrite { .. }
                        | QemuEvent::Instruction
                        | QemuEvent::Shutdown { .. }
                )
        )
}

fn vcpu_only(events: &[Event], feed: &Feed, first: u64, neighbors: Neighbors) -> Vec<VcpuOnly> {
    let event_at = |entry: &EventRange| &events[(entry.event - first) as usize];
    let mut ranges = vec![];
    let mut from = None;
    for (at, entry) in feed.event_ranges.iter().enumerate() {
        let is_vcpu_only = is_vcpu_only_event(event_at(entry));
        match (is_vcpu_only, from) {
            (true, None) => from = Some(at),
            (false, Some(start)) => {
                ranges.extend(range(feed, start, at, neighbors, event_at));
                from = None;
            }
            _ => {}
        }
    }
    if let Some(start) = from {
        ranges.extend(range(feed, start, feed.event_ranges.len(), neighbors, event_at));
    }
    ranges
}

/// Returns the range of feed offsets in which QEMU's main loop can sleep while the vCPU thread handles the
/// events `from..to`. Returns `None` if there are fewer than [`RUN_EVENTS_MIN`] events and the range cannot
/// contain a shutdown or continue in a neighboring part.
///
/// The range extends from the end of the previous event to the start of the next one, because the vCPU thread
/// also executes the instructions before and after its events.
fn range<'e>(
    feed: &Feed,
    from: usize,
    to: usize,
    neighbors: Neighbors,
    event_at: impl Fn(&EventRange) -> &'e Event,
) -> Option<VcpuOnly> {
    let has_shutdown = feed.event_ranges[from..to]
        .iter()
        .any(|entry| matches!(event_at(entry).body, Body::Qemu(QemuEvent::Shutdown { .. })));
    let is_last = feed.event_ranges[to..].iter().all(|entry| event_at(entry).role == Role::Iothread);
    let has_shutdown = has_shutdown || (is_last && !neighbors.has_next);
    let continues =
        (neighbors.has_previous && from == 0) || (neighbors.has_next && to == feed.event_ranges.len());
    let start = from.checked_sub(1).map_or(feed.offset, |before| feed.event_ranges[before].end);
    let end = feed.event_ranges.get(to).map_or(feed.end_offset(), |next| next.start);
    let range = VcpuOnly { from: start, to: end, has_shutdown };
    (to - from >= RUN_EVENTS_MIN || has_shutdown || continues).then_some(range)
}

impl Feed {
    /// Returns the offset in the log file at which [`Feed::pieces`] must be written.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the offset just past the last record.
    pub fn next_offset(&self) -> u64 {
        self.offset + self.bytes.len() as u64 + self.block_bytes
    }

    /// Returns the encoded records.
    pub fn pieces(&self) -> Vec<Piece> {
        let mut pieces = vec![];
        let mut done = 0;
        for (at, blocks) in &self.blocks {
            pieces.push(Piece::Bytes(self.bytes[done..*at].to_vec()));
            pieces.extend(blocks.iter().copied().map(Piece::Block));
            done = *at;
        }
        pieces.push(Piece::Bytes(self.bytes[done..].to_vec()));
        pieces
    }

    /// Returns the ranges of offsets in which QEMU's main loop has no events to handle.
    pub fn vcpu_only(&self) -> &[VcpuOnly] {
        &self.vcpu_only
    }

    /// Returns the pin of each checkpoint, in feed order.
    pub fn pins(&self) -> &[Pin] {
        &self.pins
    }

    /// Returns the range of each event, in feed order.
    pub fn event_ranges(&self) -> &[EventRange] {
        &self.event_ranges
    }

    /// Returns the byte range of each event, in feed order.
    pub fn into_event_ranges(self) -> Vec<EventRange> {
        self.event_ranges
    }

    /// Returns the offset after the last event and its trailing instructions. Once QEMU reads there, it has
    /// replayed the whole feed. The feed must end with END.
    pub fn end_offset(&self) -> u64 {
        self.next_offset() - 1 - self.reads_bytes
    }

    /// Gives the last instruction a record of its own, if it follows the last event. The feed must end with END and have
    /// no clock reads for saving.
    ///
    /// An instruction that makes QEMU exit is never accounted for, so QEMU does not read on. With this record, it reaches
    /// [`Feed::end_offset`] only if the guest has executed all earlier instructions.
    pub fn isolate_last_instruction(&mut self) {
        let end = self.end_offset();
        let has_instructions = self.event_ranges.last().map_or(self.offset, |last| last.end) < end;
        if let Some([count @ .., _]) = self.bytes.last_chunk_mut::<5>().filter(|_| has_instructions)
            && let before @ 1.. = u32::from_be_bytes(*count) - 1
        {
            *count = before.to_be_bytes();
            let record = [0, 0, 0, 0, 1];
            let at = self.bytes.len() - 1;
            self.bytes.splice(at..at, record);
            if let Some(last) = self.vcpu_only.last_mut().filter(|last| last.to == end) {
                last.to += record.len() as u64;
            }
        }
    }

    /// Returns the number of events that QEMU has handled when its read position is `offset`.
    pub fn handled(&self, offset: u64) -> usize {
        self.event_ranges.partition_point(|entry| entry.end < offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(icount: u64, body: Body) -> Event {
        Event { icount, role: Role::Vcpu, body }
    }

    #[test]
    fn moves_shutdown_after_pending_instructions() {
        let events = [
            Event { role: Role::Iothread, ..event(5, Body::Checkpoint(CheckpointKind::Init)) },
            event(5, Body::Qemu(QemuEvent::Shutdown { cause: 6 })),
            Event { role: Role::Iothread, ..event(9, Body::Checkpoint(CheckpointKind::ClockHost)) },
        ];
        let bounds = FeedBounds { offset: 100, icount: 0, first_event: 7, to_icount: 11 };
        let fed = feed(&events, bounds, &|_| false, &[]).unwrap();
        let bytes = [0, 0, 0, 0, 5, 0x25, 0, 0, 0, 0, 4, 0x10, 0x23, 0, 0, 0, 0, 2, 0x27];
        assert_eq!(fed.bytes, bytes);
        let places: Vec<_> = fed.event_ranges.iter().map(|entry| (entry.event, entry.end)).collect();
        assert_eq!(places, [(7, 106), (8, 112), (9, 113)]);
        assert_eq!(fed.pins, [105, 112].map(|offset| Pin { offset, role: Role::Iothread }));
        assert_eq!(fed.end_offset(), 118);
        assert_eq!([fed.handled(106), fed.handled(107), fed.handled(119)], [0, 1, 3]);
        // QEMU's main loop sleeps from its last event before the shutdown until its first event after the
        // shutdown.
        assert_eq!(fed.vcpu_only, [VcpuOnly { from: 106, to: 112, has_shutdown: true }]);
        // Even if the shutdown is the last event, the feed puts it after all instructions.
        let fed = feed(&events[..2], FeedBounds { to_icount: 8, ..bounds }, &|_| false, &[]).unwrap();
        assert_eq!(fed.bytes, [0, 0, 0, 0, 5, 0x25, 0, 0, 0, 0, 3, 0x10, 0x27]);
    }

    #[test]
    fn omits_output_and_isolates_the_last_instruction() {
        let events = [event(5, Body::Qemu(QemuEvent::Exception)), event(5, Output::Exit(1).to_event())];
        for (to_icount, rest) in
            [(5, &[0x27][..]), (6, &[0, 0, 0, 0, 1, 0x27]), (9, &[0, 0, 0, 0, 3, 0, 0, 0, 0, 1, 0x27])]
        {
            let bounds = FeedBounds { offset: 12, icount: 0, first_event: 0, to_icount };
            let mut fed = feed(&events, bounds, &|_| false, &[]).unwrap();
            fed.isolate_last_instruction();
            assert_eq!(fed.bytes, [&[0, 0, 0, 0, 5, 2], rest].concat());
            assert_eq!(fed.vcpu_only[0].to, fed.end_offset());
        }
    }

    #[test]
    fn detects_host_clock_reads_without_cause() {
        use CheckpointKind::*;
        let main = |body| Event { role: Role::Iothread, ..event(5, body) };
        let read = Body::Clock { clock: ClockKind::Host, value: 1 };
        let vcpu = event(5, Body::Checkpoint(ClockWarpAccount));
        let checkpoint = |kind| main(Body::Checkpoint(kind));
        for (before, is_stray) in [
            (vec![], true),
            (vec![vcpu.clone()], true),
            (vec![checkpoint(ClockVirtualRt)], true),
            (vec![checkpoint(ClockVirtual)], false),
            (vec![checkpoint(ClockHost), vcpu.clone()], false),
            (vec![checkpoint(ResetRequested), vcpu], false),
        ] {
            let events = [&before[..], &[main(read.clone()), event(5, read.clone())]].concat();
            assert_eq!(
                stray_reads(&events, 0),
                Vec::from_iter(is_stray.then_some(before.len())),
                "{before:?}"
            );
        }
        assert!(
            stray_reads(&[main(read)], 5).is_empty(),
            "a clock read caused by loading the snapshot was reported as stray"
        );
    }

    #[test]
    fn duplicates_only_random_events_of_reset() {
        let random =
            |icount, byte| event(icount, Body::Qemu(QemuEvent::Random { result: 0, data: vec![byte] }));
        let log =
            [random(0, 1), event(0, Body::Checkpoint(CheckpointKind::Reset)), random(0, 2), random(9, 3)];
        assert_eq!(with_second_reset(&log), [0, 1, 2, 2, 3].map(|at| log[at].clone()));
        assert_eq!(with_second_reset(&log[..1]), log[..1]);
    }

    #[test]
    fn moves_vcpu_events_before_reset_request() {
        use heddle_proto::CheckpointKind::{ClockWarpAccount, ResetRequested};
        let event = |role, body| Event { icount: 5, role, body };
        let random = QemuEvent::Random { result: 0, data: vec![1] };
        let events = [
            event(Role::Iothread, Body::Checkpoint(ResetRequested)),
            event(Role::Vcpu, Body::Checkpoint(ClockWarpAccount)),
            event(Role::Vcpu, Body::Clock { clock: ClockKind::VirtualRt, value: 7 }),
            event(Role::Iothread, Body::Qemu(random.clone())),
        ];
        let bounds = FeedBounds { offset: 12, icount: 5, first_event: 100, to_icount: 5 };
        let places = |events: &[Event]| -> Vec<u64> {
            feed(events, bounds, &|_| false, &[])
                .unwrap()
                .event_ranges
                .iter()
                .map(|entry| entry.event)
                .collect()
        };
        assert_eq!(places(&events), [101, 102, 100, 103]);
        let read = event(Role::Iothread, Body::Clock { clock: ClockKind::Host, value: 7 });
        let marked =
            [&events[..3], &[read, event(Role::Iothread, TapRecord::Reset.to_event(vec![]))]].concat();
        assert_eq!(places(&marked), [101, 102, 100, 103, 104]);
        for late in [QemuEvent::Interrupt, QemuEvent::Exception, random] {
            let log = [&marked[..1], &[event(Role::Vcpu, Body::Qemu(late))], &marked[1..]].concat();
            assert_eq!(places(&log), [101, 102, 103, 100, 104, 105]);
        }
        assert_eq!(
            places(&events[..3]),
            [100, 101, 102],
            "the events were reordered although no reset follows"
        );
    }
}
