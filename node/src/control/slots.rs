//! Limits the number of tasks that a node runs at once. Other tasks can fetch their data while they wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// If a node's tasks take less than this on average, the node leases more tasks before it has a free slot. It
/// does not do so with longer tasks, because such a task could wait for a slot while another node is idle.
const SHORT_TASK: Duration = Duration::from_secs(1);

/// The slots of a node. A task holds one slot while it runs an emulator.
#[derive(Clone)]
pub(crate) struct Slots {
    free: Arc<Semaphore>,
    /// Tells the node to lease more tasks in advance. It is notified when a task takes a slot, if recent
    /// tasks were short.
    pub(crate) lease_ahead: Arc<Notify>,
    /// The moving average of task durations in microseconds, or `u64::MAX` before the first task has ended.
    average_us: Arc<AtomicU64>,
}

/// A ticket with which one task waits for a slot. It also records when the task got the slot.
#[derive(Clone)]
pub struct SlotTicket {
    slots: Slots,
    issued: Instant,
    acquired: Arc<OnceLock<Instant>>,
}

impl Slots {
    pub(crate) fn new(count: u32) -> Slots {
        let average_us = Arc::new(AtomicU64::new(u64::MAX));
        Slots { free: Arc::new(Semaphore::new(count as usize)), lease_ahead: Arc::default(), average_us }
    }

    /// Issues a ticket for the next task.
    pub(crate) fn ticket(&self) -> SlotTicket {
        SlotTicket { slots: self.clone(), issued: Instant::now(), acquired: Arc::default() }
    }

    /// Adds a finished task's duration to the moving average.
    pub(crate) fn record_duration(&self, duration: Duration) {
        let latest = duration.as_micros() as u64;
        let average = self.average_us.load(Ordering::Relaxed);
        let average = if average == u64::MAX { latest } else { (average * 3 + latest) / 4 };
        self.average_us.store(average, Ordering::Relaxed);
    }
}

impl SlotTicket {
    /// Waits for a free slot. Dropping the returned permit frees the slot.
    pub(crate) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        let slot = self.slots.free.clone().acquire_owned().await.ok();
        // A replay that follows a running guest takes a slot many times.
        let is_first = self.acquired.set(Instant::now()).is_ok();
        if is_first && self.slots.average_us.load(Ordering::Relaxed) < SHORT_TASK.as_micros() as u64 {
            self.slots.lease_ahead.notify_one();
        }
        slot
    }

    /// Returns when the task got its slot or, if it never got one, when the ticket was issued.
    pub(crate) fn started_at(&self) -> Instant {
        self.acquired.get().copied().unwrap_or(self.issued)
    }
}
