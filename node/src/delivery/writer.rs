//! Routes a guest's events and snapshots to its recording. With `--keep-last`, routes them to two overlapping
//! recordings:
//!
//! ```text
//! the guest  ----------------------------------------------------------------->
//! first      power-on ------------------------| deleted once the second is long enough
//! second                 snapshot ------------+-------------------|
//! third                                          snapshot --------+---------
//! ```
//!
//! A new recording starts when the current one reaches the requested length, so the retained recording covers
//! between one and two times that length. Each recording numbers its events from zero.
//! [`crate::delivery::series`] opens and deletes the recordings.

use crate::delivery::chunker::Chunker;
use crate::delivery::snapshots::{NewSnapshot, SnapshotQueue, TailOrigin};
use heddle_proto::manifest::Manifest;
use heddle_proto::{Event, Position, RecordingId};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The maximum number of events to buffer while the next recording waits for the snapshot that it will start
/// from. At this limit, the buffered events are discarded and only later events are buffered.
const WAITING_EVENTS_MAX: usize = 1 << 20;

/// The amount of recent execution that `--keep-last` retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepLength {
    /// A wall-clock duration.
    Time(Duration),
    /// A number of instructions.
    Instructions(u64),
    /// A number of bytes of log and snapshot data.
    Bytes(u64),
}

/// A request to the `Series`, which opens and deletes the recordings for `--keep-last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesRequest {
    /// Open the next recording.
    Open,
    /// Delete the current recording, and make the next recording current.
    Rotate,
}

/// The manifest of an open recording, and the queues for its events and snapshots.
pub(crate) struct RecordingWriter {
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) chunker: Chunker,
    pub(crate) snapshots: SnapshotQueue,
    /// Whether a full queue truncates the recording instead of pausing the guest.
    pub(crate) may_overflow: Arc<AtomicBool>,
}

/// An open recording and the point in the guest's execution at which it starts.
struct Track {
    writer: RecordingWriter,
    /// The difference between the guest's event numbers and this recording's event numbers.
    event_offset: u64,
    started: Instant,
    icount: u64,
    /// The total size of the recording's snapshots, excluding the start snapshot.
    snapshot_bytes: u64,
    /// Whether the start snapshot is completely stored.
    is_start_stored: Arc<AtomicBool>,
}

impl Track {
    fn new(
        writer: RecordingWriter,
        event_offset: u64,
        icount: u64,
        is_start_stored: Arc<AtomicBool>,
    ) -> Track {
        Track { writer, event_offset, started: Instant::now(), icount, snapshot_bytes: 0, is_start_stored }
    }

    fn add(&mut self, snapshot: NewSnapshot) {
        self.snapshot_bytes += snapshot.bytes();
        self.writer.snapshots.push(snapshot);
    }

    fn has_reached(&self, length: KeepLength, icount: u64) -> bool {
        match length {
            KeepLength::Time(time) => self.started.elapsed() >= time,
            KeepLength::Instructions(count) => icount.saturating_sub(self.icount) >= count,
            KeepLength::Bytes(bytes) => self.snapshot_bytes + self.writer.chunker.bytes() >= bytes,
        }
    }
}

/// The state of the recording that will replace the current one.
enum Next {
    None,
    Requested,
    /// The recording is open and waits for its start snapshot. `events` buffers the guest's events from
    /// number `first` onwards.
    Open {
        writer: RecordingWriter,
        first: u64,
        events: Vec<Event>,
    },
    Started(Track),
}

/// The rotation state for `--keep-last`.
struct Rotation {
    length: KeepLength,
    /// The guest's first events. Every recording's log starts with a copy of them, because QEMU reads these
    /// events before it loads a snapshot.
    prologue: Vec<Event>,
    prologue_events: usize,
    next: Next,
    requests: mpsc::UnboundedSender<SeriesRequest>,
}

struct State {
    main: Track,
    tail: Option<Rotation>,
    events: u64,
    icount: u64,
    /// Set when further events and snapshots are dropped.
    truncation: Option<Truncation>,
}

/// The reason why a guest runs on unrecorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Truncation {
    /// The store is unreachable, and the guest must not wait.
    #[error("its outbox was full")]
    FullOutbox,
    /// No replay could reach the guest's later states.
    #[error("a device with chardev= got input that this QEMU cannot log")]
    UnloggedInput,
}

/// Receives a recorder's events and snapshots and forwards them to the open recordings. Clones share their
/// state.
#[derive(Clone)]
pub struct SeriesWriter(Arc<Mutex<State>>);

impl SeriesWriter {
    /// Creates a writer for a recording that starts at power-on.
    pub(crate) fn new(writer: RecordingWriter) -> SeriesWriter {
        let main = Track::new(writer, 0, 0, Arc::default());
        SeriesWriter(Arc::new(Mutex::new(State { main, tail: None, events: 0, icount: 0, truncation: None })))
    }

    /// Enables rotation, so that only the last `length` of execution is retained. Every log starts with the
    /// guest's first `prologue_events` events.
    ///
    /// Returns the channel on which requests to open and rotate recordings arrive.
    pub(crate) fn keep_last(
        &self,
        length: KeepLength,
        prologue_events: usize,
    ) -> mpsc::UnboundedReceiver<SeriesRequest> {
        let (requests, receiver) = mpsc::unbounded_channel();
        self.lock().tail =
            Some(Rotation { length, prologue: vec![], prologue_events, next: Next::None, requests });
        receiver
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Appends events. A checkpoint and its async events must be passed in the same call.
    pub fn events(&self, events: Vec<Event>) {
        let Some(last) = events.last() else { return };
        let mut state = self.lock();
        let State { main, tail, events: count, icount, truncation } = &mut *state;
        *icount = last.icount;
        let before = *count;
        *count += events.len() as u64;
        if truncation.is_some() {
            return;
        }
        let Some(tail) = tail else { return main.writer.chunker.push(events) };
        let missing = tail.prologue_events.saturating_sub(tail.prologue.len());
        tail.prologue.extend(events.iter().take(missing).cloned());
        match &mut tail.next {
            Next::Open { events: waiting, .. } if waiting.len() < WAITING_EVENTS_MAX => {
                waiting.extend_from_slice(&events);
            }
            Next::Open { first, events: waiting, .. } => {
                *first = before;
                *waiting = events.clone();
            }
            Next::Started(next) => next.writer.chunker.push(events.clone()),
            Next::None | Next::Requested => {}
        }
        main.writer.chunker.push(events);
        tail.rotate_if_due(main, *icount);
    }

    /// Adds a snapshot taken at position `at`. All events before that position must already have been
    /// appended.
    ///
    /// `make` builds the snapshot, given its event number. That number depends on the recording, because each
    /// recording numbers its events from zero.
    pub fn snapshot(&self, at: Position, make: &dyn Fn(u64) -> NewSnapshot) {
        let mut state = self.lock();
        let State { main, tail, truncation: None, .. } = &mut *state else { return };
        main.add(make(at.event - main.event_offset));
        let Some(tail) = tail else { return };
        match std::mem::replace(&mut tail.next, Next::None) {
            Next::Started(mut next) => {
                next.add(make(at.event - next.event_offset));
                tail.next = Next::Started(next);
            }
            Next::Open { writer, first, events }
                if (first..=first + events.len() as u64).contains(&at.event) =>
            {
                let own = events.into_iter().skip((at.event - first) as usize);
                // A guest with few events can reach the snapshot before the end of the prologue.
                let before = at.event.min(tail.prologue.len() as u64);
                let events: Vec<Event> =
                    tail.prologue[..before as usize].iter().cloned().chain(own).collect();
                let is_start_stored: Arc<AtomicBool> = Arc::default();
                let beginning =
                    TailOrigin { previous: main.writer.manifest.clone(), is_stored: is_start_stored.clone() };
                if !events.is_empty() {
                    writer.chunker.push(events);
                }
                writer.snapshots.push(NewSnapshot { origin: Some(beginning), ..make(before) });
                let event_offset = at.event - before;
                tail.next = Next::Started(Track::new(writer, event_offset, at.icount, is_start_stored));
            }
            other => tail.next = other,
        }
    }

    /// Returns whether the next recording is waiting for a snapshot to start from.
    pub fn wants_snapshot(&self) -> bool {
        matches!(&self.lock().tail, Some(Rotation { next: Next::Open { .. }, .. }))
    }

    /// Returns whether the guest must pause because an outbox or a snapshot queue is full. If the guest must
    /// not wait for the store, truncates the recording instead.
    pub fn is_full(&self) -> bool {
        let mut state = self.lock();
        let is_full = |writer: &RecordingWriter| {
            writer.snapshots.is_full()
                || writer.chunker.with_outbox(|outbox| outbox.is_full()).unwrap_or(false)
        };
        let next = match &state.tail {
            Some(Rotation { next: Next::Started(next), .. }) => Some(&next.writer),
            _ => None,
        };
        let is_full = is_full(&state.main.writer) || next.is_some_and(is_full);
        if is_full && state.main.writer.may_overflow.load(Ordering::Relaxed) {
            state.truncate(Truncation::FullOutbox);
        }
        is_full && state.truncation.is_none()
    }

    /// Drops all further events and snapshots.
    pub(crate) fn truncate(&self, reason: Truncation) {
        self.lock().truncate(reason);
    }

    pub(crate) fn truncation(&self) -> Option<Truncation> {
        self.lock().truncation
    }

    /// Returns the number of guest events that have been written to the outbox file, including those already
    /// uploaded or dropped.
    pub(crate) fn written(&self) -> u64 {
        // A caller may be waiting for this number to grow, so an overflow must be noticed here too.
        let mut state = self.lock();
        let writer = &state.main.writer;
        if writer.may_overflow.load(Ordering::Relaxed)
            && writer.chunker.with_outbox(|outbox| outbox.is_full()) == Some(true)
        {
            state.truncate(Truncation::FullOutbox);
        }
        if state.truncation.is_some() {
            return state.events;
        }
        let written = state.main.writer.chunker.with_outbox(|outbox| outbox.written_events()).unwrap_or(0);
        state.main.event_offset + written
    }

    /// Registers the newly opened next recording, which will start at the next snapshot.
    pub(crate) fn set_next(&self, writer: RecordingWriter) {
        let mut state = self.lock();
        let first = state.events;
        if let Some(tail) = &mut state.tail {
            tail.next = Next::Open { writer, first, events: vec![] };
        }
    }

    /// Forgets the next recording after it has failed or could not be opened. Another recording is requested
    /// when more events arrive.
    pub(crate) fn clear_next(&self) {
        if let Some(tail) = &mut self.lock().tail {
            tail.next = Next::None;
        }
    }

    /// Keeps the current recording from now on.
    pub(crate) fn stop_rotating(&self) {
        self.lock().tail = None;
    }

    /// Stops starting new recordings, and closes the snapshot queue. Returns the position in the guest's run
    /// at which the retained recording starts.
    pub(crate) fn end(&self) -> Position {
        let mut state = self.lock();
        state.tail = None;
        // Drop the queue's sender, because the snapshot uploader runs until all senders are gone.
        state.main.writer.snapshots = SnapshotQueue::new().0;
        Position { icount: state.main.icount, event: state.main.event_offset }
    }
}

impl State {
    fn truncate(&mut self, reason: Truncation) {
        if self.truncation.is_none() {
            tracing::warn!(
                "the guest of {} runs on unrecorded, because {reason}",
                self.main.writer.manifest.name
            );
            self.truncation = Some(reason);
        }
        self.tail = None;
    }
}

impl Rotation {
    /// Requests the next recording once the current one has reached the `--keep-last` length. Switches to the
    /// next recording once it has also reached that length and its start snapshot is stored.
    fn rotate_if_due(&mut self, main: &mut Track, icount: u64) {
        match std::mem::replace(&mut self.next, Next::None) {
            Next::None if main.has_reached(self.length, icount) => {
                // Sending fails only if the series has ended, and then no further recording is needed.
                let _ = self.requests.send(SeriesRequest::Open);
                self.next = Next::Requested;
            }
            Next::Started(next)
                if next.has_reached(self.length, icount) && next.is_start_stored.load(Ordering::Acquire) =>
            {
                let _ = self.requests.send(SeriesRequest::Rotate);
                *main = next;
            }
            other => self.next = other,
        }
    }
}

/// Returns a copy of `manifest` with a new id, for a recording of the same guest that starts at a snapshot.
pub(crate) fn tail_manifest(manifest: &Manifest) -> Manifest {
    Manifest { id: RecordingId(rand::random()), is_tail: true, ..manifest.clone() }
}
