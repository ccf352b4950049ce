//! Whose turn it is: a node runs as many tasks as it has slots, and fetches the next ones meanwhile.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Tasks that take longer are not leased ahead: another node may be idle by then.
const SHORT: Duration = Duration::from_secs(1);

/// The slots of a node.
#[derive(Clone)]
pub(crate) struct Turns {
    slots: Arc<Semaphore>,
    /// Woken when a slot begins, and tasks were short lately.
    pub(crate) short: Arc<Notify>,
    /// What tasks took lately, in microseconds.
    lately: Arc<AtomicU64>,
}

/// One task's turn.
#[derive(Clone)]
pub(crate) struct Turn {
    turns: Turns,
    asked: Instant,
    began: Arc<OnceLock<Instant>>,
}

impl Turns {
    pub(crate) fn new(slots: u32) -> Turns {
        let lately = Arc::new(AtomicU64::new(u64::MAX));
        Turns { slots: Arc::new(Semaphore::new(slots as usize)), short: Arc::default(), lately }
    }

    /// For the next task.
    pub(crate) fn next(&self) -> Turn {
        Turn { turns: self.clone(), asked: Instant::now(), began: Arc::default() }
    }

    /// A task took so long.
    pub(crate) fn took(&self, time: Duration) {
        let (time, lately) = (time.as_micros() as u64, self.lately.load(Ordering::Relaxed));
        let smooth = if lately == u64::MAX { time } else { (lately * 3 + time) / 4 };
        self.lately.store(smooth, Ordering::Relaxed);
    }
}

impl Turn {
    /// Waits for a slot.
    pub(crate) async fn take(&self) -> Option<OwnedSemaphorePermit> {
        let slot = self.turns.slots.clone().acquire_owned().await.ok();
        let _first = self.began.set(Instant::now());
        if self.turns.lately.load(Ordering::Relaxed) < SHORT.as_micros() as u64 {
            self.turns.short.notify_one();
        }
        slot
    }

    /// When it had its slot; one that never had one, when it asked.
    pub(crate) fn began(&self) -> Instant {
        self.began.get().copied().unwrap_or(self.asked)
    }
}
