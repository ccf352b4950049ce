//! Records and replays the bundled guest on real threads.

use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{DivergenceKind, Event, Hash, Position};
use heddle_replay_engine::io::{self, RecordSink, ReplayOptions};
use heddle_replay_engine::machine::MachineVersion;
use heddle_replay_engine::machine::loader;
use heddle_replay_engine::{
    AsyncQueue, Build, Emulator, EventSource, LogEnd, Replayer, Snapshot, guest, schedule,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[derive(Default, Clone)]
struct MemorySink(Arc<Mutex<(Vec<Event>, Vec<Snapshot>, Vec<u8>)>>);

impl RecordSink for MemorySink {
    fn events(&mut self, events: Vec<Event>) {
        self.0.lock().unwrap().0.extend(events);
    }
    fn snapshot(&mut self, snapshot: Snapshot) {
        self.0.lock().unwrap().1.push(snapshot);
    }
    fn console(&mut self, bytes: &[u8]) {
        self.0.lock().unwrap().2.extend(bytes);
    }
    fn is_full(&self) -> bool {
        false
    }
}

fn positions() -> Positions {
    Positions {
        check_every: 1_000_000,
        digest_every: 10_000_000,
        snapshot_every: 20_000_000,
        snapshots_at: vec![],
    }
}

#[test]
fn records_and_replays_whole_guest_on_two_threads() {
    let queue = AsyncQueue::default();
    let machine = loader::build(MachineVersion::NEWEST, &guest::spec(), &guest::images()).unwrap();
    let emulator = Emulator::record(machine, positions(), Sleep::On, queue.clone());
    let sink = MemorySink::default();
    let t = std::time::Instant::now();
    let done = io::record(emulator, queue, Box::new(sink.clone()), |_| {}).unwrap();
    eprintln!("recorded {} in {:?}", done.position, t.elapsed());
    let (events, snapshots, console) = sink.0.lock().unwrap().clone();
    eprintln!("{} events {} snapshots\n{}", events.len(), snapshots.len(), String::from_utf8_lossy(&console));
    let machine = loader::build(MachineVersion::NEWEST, &guest::spec(), &guest::images()).unwrap();
    let replayer = Replayer::new(Box::new(events.into_iter()), Position::default(), LogEnd::Complete);
    let emulator = Emulator::replay(machine, replayer, positions(), Sleep::On, Build::default());
    let t = std::time::Instant::now();
    let replay = io::replay(emulator, &ReplayOptions::default()).unwrap();
    eprintln!("{:?} {:#?}", t.elapsed(), replay.verdict);
    assert!(replay.verdict.is_match());
    assert_eq!(replay.verdict.digest, Some(done.digest));
    assert_eq!(replay.console, console);
}

/// The number of events that an [`InterruptedSource`] returns before its interruption.
const FIRST_EVENTS: usize = 20;

/// An event source that returns some events, calls `interruption`, and then returns the rest.
struct InterruptedSource {
    batches: std::vec::IntoIter<Vec<Event>>,
    interruption: Box<dyn FnMut() + Send>,
}

impl EventSource for InterruptedSource {
    fn next_events(&mut self) -> Result<Option<Vec<Event>>, String> {
        if self.batches.len() == 1 {
            (self.interruption)();
        }
        Ok(self.batches.next())
    }
}

/// Returns a replay whose log is interrupted, and the icounts of the events before the interruption.
fn interrupted_replay(interruption: impl FnMut() + Send + 'static) -> (Emulator, Vec<u64>) {
    let queue = AsyncQueue::default();
    let mut recorded = Emulator::record(guest::short(1, 1).unwrap(), positions(), Sleep::On, queue.clone());
    let mut events = schedule::record(&mut recorded, &queue, 1, vec![], 1_000_000);
    let rest = events.split_off(FIRST_EVENTS);
    let icounts = events.iter().map(|event| event.icount).collect();
    let source =
        InterruptedSource { batches: vec![events, rest].into_iter(), interruption: Box::new(interruption) };
    let replayer = Replayer::new(Box::new(source), Position::default(), LogEnd::Complete);
    (
        Emulator::replay(guest::short(1, 1).unwrap(), replayer, positions(), Sleep::On, Build::default()),
        icounts,
    )
}

fn impatient() -> ReplayOptions {
    ReplayOptions { stall_timeout: Duration::from_millis(200), ..ReplayOptions::default() }
}

#[test]
fn step_that_uses_cpu_time_without_progress_is_a_stall() {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (emulator, icounts) =
        interrupted_replay(move || while released.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {});
    let options = impatient();
    let verdict = io::replay(emulator, &options).unwrap().verdict;
    drop(release);
    let divergence = verdict.divergence().unwrap();
    assert_eq!(divergence.kind, DivergenceKind::Stall);
    // The position is where the stuck step began, so its icount is between those of two events.
    let Position { icount, event } = divergence.position;
    assert!((1..FIRST_EVENTS as u64).contains(&event), "{divergence}");
    assert!((icounts[event as usize - 1]..=icounts[event as usize]).contains(&icount), "{divergence}");
    assert_eq!((verdict.instructions, options.progress.load(Ordering::Relaxed)), (icount, icount));
}

#[test]
fn replay_that_gets_no_cpu_time_is_not_a_stall() {
    let (emulator, _) = interrupted_replay(|| std::thread::sleep(5 * impatient().stall_timeout));
    assert!(io::replay(emulator, &impatient()).unwrap().verdict.is_match());
}

#[test]
fn replay_that_is_blocked_on_its_log_can_be_cancelled() {
    let options = impatient();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let cancel = options.cancel.clone();
    let (emulator, _) = interrupted_replay(move || {
        cancel.store(true, Ordering::Relaxed);
        let _ = released.recv();
    });
    assert_eq!(io::replay(emulator, &options).err().as_deref(), Some("cancelled"));
    drop(release);
}

/// A sink that reports being full for a while after each snapshot.
#[derive(Clone)]
struct SlowSink {
    busy_for: Duration,
    /// The snapshot roots, the arrival time of the last snapshot, and the number of replay pauses.
    seen: Arc<Mutex<(Vec<Hash>, Option<Instant>, u32)>>,
    /// A flag that is set when the replay pauses.
    cancel: Arc<AtomicBool>,
}

impl SlowSink {
    fn new(busy_for: Duration) -> SlowSink {
        SlowSink { busy_for, seen: Arc::default(), cancel: Arc::default() }
    }
}

impl RecordSink for SlowSink {
    fn snapshot(&mut self, snapshot: Snapshot) {
        let mut seen = self.seen.lock().unwrap();
        seen.0.push(snapshot.root);
        seen.1 = Some(Instant::now());
    }
    fn console(&mut self, _: &[u8]) {}
    fn is_full(&self) -> bool {
        self.seen.lock().unwrap().1.is_some_and(|last| last.elapsed() < self.busy_for)
    }
    fn paused(&mut self, is_paused: bool) {
        self.seen.lock().unwrap().2 += u32::from(is_paused);
        self.cancel.store(true, Ordering::Relaxed);
    }
}

#[test]
fn replay_pauses_while_snapshot_sink_is_full() {
    let queue = AsyncQueue::default();
    let mut recorded = Emulator::record(guest::short(1, 1).unwrap(), positions(), Sleep::On, queue.clone());
    let events = schedule::record(&mut recorded, &queue, 1, vec![], 1_000_000);
    let end = recorded.position().icount;
    let replay = || {
        let source = Box::new(events.clone().into_iter());
        let replayer = Replayer::new(source, Position::default(), LogEnd::Complete);
        let machine = guest::short(1, 1).unwrap();
        let mut replay = Emulator::replay(machine, replayer, positions(), Sleep::On, Build::default());
        replay.capture_at(vec![end / 3, end / 3 * 2]);
        replay
    };
    let plain = io::replay(replay(), &ReplayOptions::default()).unwrap();
    assert!(plain.verdict.is_match());
    let roots: Vec<Hash> = plain.snapshots.iter().map(|snapshot| snapshot.root).collect();
    assert_eq!(roots.len(), 2);

    // A pause that exceeds the stall timeout must not be reported as a stall.
    let slow = SlowSink::new(Duration::from_millis(1500));
    let options = ReplayOptions { stall_timeout: Duration::from_secs(1), ..ReplayOptions::default() };
    let verdict = io::replay_into(replay(), &options, Box::new(slow.clone())).unwrap().verdict;
    assert_eq!((verdict.is_match(), verdict.digest), (true, plain.verdict.digest));
    let seen = slow.seen.lock().unwrap();
    assert_eq!((&seen.0, seen.2), (&roots, 2));

    // A replay whose sink stays full forever can still be cancelled.
    let stuck = SlowSink::new(Duration::MAX);
    let options = ReplayOptions { cancel: stuck.cancel.clone(), ..ReplayOptions::default() };
    let cancelled = io::replay_into(replay(), &options, Box::new(stuck));
    assert_eq!(cancelled.err().as_deref(), Some("cancelled"));
}
