//! Detects a replay that has stalled inside a step.
//!
//! A stall is measured in the CPU time that the emulator's threads use without making progress. The wall clock
//! plays no part, so a replay that is stopped, starved by other processes or waiting for its log is not stalled.

use heddle_proto::verdict::{Proof, Side};
use heddle_proto::{Divergence, DivergenceKind, Outcome, Position, Verdict};
use parking_lot::Mutex;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// The unit of the CPU times in `/proc`, which is 1/`USER_HZ` seconds.
const TICK: Duration = Duration::from_millis(10);
/// The index of `utime` among the fields of a `stat` file that follow the thread's name. `stime` is next.
const UTIME_FIELD: usize = 11;

/// The progress and the CPU time of a replay. They can be read while a thread holds the emulator's lock.
#[derive(Default)]
pub(super) struct Vitals {
    progress: Mutex<Progress>,
    /// The `stat` file of each thread.
    threads: Mutex<Vec<File>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Progress {
    position: Position,
    /// The number of times that the replay has found its sink full.
    pauses: u64,
}

impl Vitals {
    /// Includes the calling thread in the CPU time. Without `/proc`, no CPU time is counted.
    pub(super) fn add_current_thread(&self) {
        self.threads.lock().extend(File::open("/proc/thread-self/stat").ok());
    }

    pub(super) fn set_position(&self, position: Position) {
        self.progress.lock().position = position;
    }

    pub(super) fn position(&self) -> Position {
        self.progress.lock().position
    }

    /// Notes that the replay is waiting for its sink, which counts as progress.
    pub(super) fn note_pause(&self) {
        self.progress.lock().pauses += 1;
    }

    fn cpu_time(&self) -> Duration {
        TICK * self.threads.lock().iter().filter_map(cpu_ticks).sum::<u32>()
    }
}

/// Returns the user and system time of a thread, or `None` if the thread has exited.
fn cpu_ticks(stat: &File) -> Option<u32> {
    let mut buffer = [0; 1024];
    let length = stat.read_at(&mut buffer, 0).ok()?;
    let text = String::from_utf8_lossy(&buffer[..length]);
    let fields = text.rsplit_once(')')?.1.split_whitespace();
    fields.skip(UTIME_FIELD).take(2).map(|field| field.parse::<u32>().ok()).sum()
}

/// Measures how much CPU time a replay has used since it last made progress.
#[derive(Default)]
pub(super) struct Watchdog {
    seen: Progress,
    /// The CPU time at the first check that found no new progress.
    stuck_since: Option<Duration>,
}

impl Watchdog {
    /// Returns the CPU time that the replay has used without making progress.
    pub(super) fn wasted_cpu_time(&mut self, vitals: &Vitals) -> Duration {
        let progress = *vitals.progress.lock();
        if progress != self.seen {
            *self = Watchdog { seen: progress, stuck_since: None };
            return Duration::ZERO;
        }
        let now = vitals.cpu_time();
        now.saturating_sub(*self.stuck_since.get_or_insert(now))
    }
}

/// Builds the stall verdict for a replay that started at `from`, and whose step at `position` never returned.
/// The thread cannot be stopped, and the emulator's state cannot be read.
pub(super) fn stuck_verdict(from: Position, position: Position) -> Verdict {
    let side = |what: &str| Side { what: what.into(), role: None, icount: position.icount };
    Verdict {
        outcome: Outcome::Diverged(Box::new(Divergence {
            kind: DivergenceKind::Stall,
            position,
            expected: side("progress"),
            found: side("a step that never came back"),
            last_good: from,
            pc: 0,
            hart: None,
            device: None,
        })),
        from,
        to: position,
        instructions: position.icount - from.icount,
        events: position.event - from.event,
        role_checked: 0,
        role_mismatches: 0,
        checkpoints: Default::default(),
        digest: None,
        coverage: crate::state::COVERAGE.into(),
        proof: if from == Position::default() { Proof::Whole } else { Proof::Spans },
    }
}
