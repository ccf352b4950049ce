//! Where a recorder's events and snapshots go: into a recording. Where only the last part of a guest is kept, into two:
//!
//! ```text
//! the guest  ----------------------------------------------------------------->
//! first      power-on ------------------------| deleted: the second has all that is to be kept
//! second                 snapshot ------------+-------------------|
//! third                                          snapshot --------+---------
//! ```
//! Each begins when the one before has as much as is to be kept, so that there is once to twice as much. Events are
//! counted anew in each. [`crate::delivery::series`] opens and deletes them.

use crate::delivery::chunker::Chunker;
use crate::delivery::live::{Beginning, NewSnapshot, SnapshotQueue};
use heddle_proto::manifest::Manifest;
use heddle_proto::{Event, Position, RecordingId};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Events that wait for a snapshot at most; beyond it they are forgotten, and the next ones wait.
const WAITING_EVENTS_MAX: usize = 1 << 20;

/// How much of a guest is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// So much time.
    Time(Duration),
    /// So many instructions.
    Instructions(u64),
    /// So many bytes of log and of memory that has changed.
    Bytes(u64),
}

/// What the one that opens recordings is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// The next recording.
    Open,
    /// The first may go: the next takes its place.
    Change,
}

/// An open recording, as it is written to.
pub(crate) struct Way {
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) chunker: Chunker,
    pub(crate) snapshots: SnapshotQueue,
}

/// A recording, and which part of the guest it has.
struct Track {
    way: Way,
    /// Events of the guest that it lacks.
    lacks: u64,
    since: Instant,
    icount: u64,
    /// Of the snapshots behind its beginning.
    snapshot_bytes: u64,
    /// The store has all of its first snapshot.
    is_whole: Arc<AtomicBool>,
}

impl Track {
    fn new(way: Way, lacks: u64, icount: u64, is_whole: Arc<AtomicBool>) -> Track {
        Track { way, lacks, since: Instant::now(), icount, snapshot_bytes: 0, is_whole }
    }

    fn add(&mut self, snapshot: NewSnapshot) {
        self.snapshot_bytes += snapshot.bytes();
        self.way.snapshots.push(snapshot);
    }

    fn has(&self, length: Length, icount: u64) -> bool {
        match length {
            Length::Time(time) => self.since.elapsed() >= time,
            Length::Instructions(count) => icount.saturating_sub(self.icount) >= count,
            Length::Bytes(bytes) => self.snapshot_bytes + self.way.chunker.bytes() >= bytes,
        }
    }
}

enum Next {
    None,
    Asked,
    /// It is open, and waits for a snapshot. The guest's events from `first` on are here.
    Open {
        way: Way,
        first: u64,
        events: Vec<Event>,
    },
    Begun(Track),
}

struct Tail {
    length: Length,
    /// What each log begins with, whichever part it has: QEMU reads it before it loads a state.
    prologue: Vec<Event>,
    prologue_events: usize,
    next: Next,
    asks: mpsc::UnboundedSender<Ask>,
}

struct State {
    main: Track,
    tail: Option<Tail>,
    events: u64,
    icount: u64,
}

/// Takes what a recorder produces. Clones are the same.
#[derive(Clone)]
pub struct Out(Arc<Mutex<State>>);

impl Out {
    /// Into a recording from power-on.
    pub(crate) fn new(way: Way) -> Out {
        let main = Track::new(way, 0, 0, Arc::default());
        Out(Arc::new(Mutex::new(State { main, tail: None, events: 0, icount: 0 })))
    }

    /// From now on only the last `length` is kept. Of the guest's first events, so many are in each log.
    pub(crate) fn keep_last(&self, length: Length, prologue_events: usize) -> mpsc::UnboundedReceiver<Ask> {
        let (asks, asked) = mpsc::unbounded_channel();
        self.lock().tail = Some(Tail { length, prologue: vec![], prologue_events, next: Next::None, asks });
        asked
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Takes the events of whole steps.
    pub fn events(&self, events: Vec<Event>) {
        let Some(last) = events.last() else { return };
        let mut state = self.lock();
        let State { main, tail, events: count, icount } = &mut *state;
        *icount = last.icount;
        let before = *count;
        *count += events.len() as u64;
        let Some(tail) = tail else { return main.way.chunker.push(events) };
        let missing = tail.prologue_events.saturating_sub(tail.prologue.len());
        tail.prologue.extend(events.iter().take(missing).cloned());
        match &mut tail.next {
            Next::Open { events: waiting, .. } if waiting.len() < WAITING_EVENTS_MAX => {
                waiting.extend_from_slice(&events);
            }
            Next::Open { first, events: waiting, .. } => {
                (*first, *waiting) = (before, events.clone());
            }
            Next::Begun(next) => next.way.chunker.push(events.clone()),
            Next::None | Next::Asked => {}
        }
        main.way.chunker.push(events);
        tail.turn(main, *icount);
    }

    /// Takes a snapshot of the guest at `at`, all events up to which were taken; `make` counts its event anew.
    pub fn snapshot(&self, at: Position, make: &dyn Fn(u64) -> NewSnapshot) {
        let mut state = self.lock();
        let State { main, tail, .. } = &mut *state;
        main.add(make(at.event - main.lacks));
        let Some(tail) = tail else { return };
        match std::mem::replace(&mut tail.next, Next::None) {
            Next::Begun(mut next) => {
                next.add(make(at.event - next.lacks));
                tail.next = Next::Begun(next);
            }
            Next::Open { way, first, events }
                if (first..=first + events.len() as u64).contains(&at.event) =>
            {
                let own = events.into_iter().skip((at.event - first) as usize);
                let events: Vec<Event> = tail.prologue.iter().cloned().chain(own).collect();
                let before = tail.prologue.len() as u64;
                let is_whole: Arc<AtomicBool> = Arc::default();
                let beginning = Beginning { of: main.way.manifest.clone(), is_whole: is_whole.clone() };
                if !events.is_empty() {
                    way.chunker.push(events);
                }
                way.snapshots.push(NewSnapshot { beginning: Some(beginning), ..make(before) });
                let lacks = at.event - before;
                tail.next = Next::Begun(Track::new(way, lacks, at.icount, is_whole));
            }
            other => tail.next = other,
        }
    }

    /// A snapshot is wanted soon, for the next recording to begin.
    pub fn wants_snapshot(&self) -> bool {
        matches!(&self.lock().tail, Some(Tail { next: Next::Open { .. }, .. }))
    }

    /// Whether the guest must pause, since there is no room for more.
    pub fn is_full(&self) -> bool {
        let state = self.lock();
        let is_full = |way: &Way| {
            way.snapshots.is_full() || way.chunker.with_outbox(|outbox| outbox.is_full()).unwrap_or(false)
        };
        let next = match &state.tail {
            Some(Tail { next: Next::Begun(next), .. }) => Some(&next.way),
            _ => None,
        };
        is_full(&state.main.way) || next.is_some_and(is_full)
    }

    /// How many of the guest's events are in an outbox's file, or beyond it.
    pub(crate) fn written(&self) -> u64 {
        let state = self.lock();
        let written = state.main.way.chunker.with_outbox(|outbox| outbox.written_events()).unwrap_or(0);
        state.main.lacks + written
    }

    /// The next recording is open.
    pub(crate) fn opened(&self, way: Way) {
        let mut state = self.lock();
        let first = state.events;
        if let Some(tail) = &mut state.tail {
            tail.next = Next::Open { way, first, events: vec![] };
        }
    }

    /// There is none, or none any more: another one will be asked for.
    pub(crate) fn lost(&self) {
        if let Some(tail) = &mut self.lock().tail {
            tail.next = Next::None;
        }
    }

    /// There will be no more. Where the recording begins that stays, with how many events it lacks.
    pub(crate) fn end(&self) -> Position {
        let mut state = self.lock();
        state.tail = None;
        // Whoever stores snapshots waits for others as long as there is a queue.
        state.main.way.snapshots = SnapshotQueue::new().0;
        Position { icount: state.main.icount, event: state.main.lacks }
    }
}

impl Tail {
    /// Asks for the next recording, or puts it in the place of the first.
    fn turn(&mut self, main: &mut Track, icount: u64) {
        match std::mem::replace(&mut self.next, Next::None) {
            Next::None if main.has(self.length, icount) => {
                // Where nobody listens any more, the recording is at its end.
                let _ = self.asks.send(Ask::Open);
                self.next = Next::Asked;
            }
            Next::Begun(next) if next.has(self.length, icount) && next.is_whole.load(Ordering::Acquire) => {
                let _ = self.asks.send(Ask::Change);
                *main = next;
            }
            other => self.next = other,
        }
    }
}

/// Of the recording that has this manifest, for one that begins later.
pub(crate) fn later(manifest: &Manifest) -> Manifest {
    Manifest { id: RecordingId(rand::random()), is_tail: true, ..manifest.clone() }
}
