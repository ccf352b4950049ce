//! Detects a replay that has stalled.
//!
//! QEMU's monitor answers only while the vCPU is outside the guest's code. If it keeps reporting one icount, the vCPU
//! is waiting for something. Nothing outside the log can end that wait, except work that the host has to finish.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::stopwatch::Stopwatch;
use crate::qemu::span::QemuSpan;
use anyhow::Result;
use heddle_proto::{Body, Event, QemuEvent};
use std::sync::Arc;
use std::time::Duration;

/// The time after which a replay has stalled, unless the caller sets another.
const LONG_TIMEOUT: Duration = Duration::from_secs(8);
/// The time after which a replay that waits for no work of the host has stalled.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Measures the time since a replay's icount or log offset last changed. An idle guest can have many events at one icount, and
/// a busy one can run for long without an event.
pub(crate) struct StallDetector {
    timeout: StallTimeout,
    idle: Stopwatch,
    offset: u64,
    icount: Option<u64>,
}

impl StallDetector {
    /// Starts to measure with QEMU's stopwatch `idle`.
    pub(crate) fn new(timeout: StallTimeout, idle: Stopwatch) -> StallDetector {
        StallDetector { timeout, idle, offset: 0, icount: None }
    }

    /// Notes QEMU's position, and returns whether it has been there for too long.
    pub(crate) fn check(&mut self, icount: u64, offset: u64) -> Result<bool> {
        self.note_icount(icount);
        self.note_offset(offset);
        Ok(self.idle()? >= self.timeout(Some(icount)))
    }

    /// Notes the log offset, and returns whether it has changed.
    pub(crate) fn note_offset(&mut self, offset: u64) -> bool {
        let has_changed = std::mem::replace(&mut self.offset, offset) != offset;
        has_changed.then(|| self.restart()).is_some()
    }

    /// Notes the icount that QEMU has reported, and returns whether it has changed.
    pub(crate) fn note_icount(&mut self, icount: u64) -> bool {
        let has_changed = self.icount.replace(icount) != Some(icount);
        has_changed.then(|| self.restart()).is_some()
    }

    /// Notes progress of another kind.
    pub(crate) fn restart(&mut self) {
        self.idle.restart();
    }

    /// Returns the icount that QEMU last reported.
    pub(crate) fn icount(&self) -> Option<u64> {
        self.icount
    }

    /// Returns QEMU's own time since the last progress.
    pub(crate) fn idle(&mut self) -> Result<Duration> {
        self.idle.elapsed()
    }

    /// Returns the timeout for a QEMU that has just reported `icount`, or whose monitor has not answered.
    pub(crate) fn timeout(&self, icount: Option<u64>) -> Duration {
        self.timeout.at(icount)
    }
}

/// The timeouts for one replay, in QEMU's own time.
#[derive(Clone)]
pub(crate) struct StallTimeout {
    long: Duration,
    /// The icounts at which the replay may wait for the host, in ascending order. `None` if they are unknown.
    waits: Option<Arc<[u64]>>,
}

impl StallTimeout {
    /// Returns one timeout for every icount.
    pub(crate) fn fixed(long: Option<Duration>) -> StallTimeout {
        StallTimeout { long: long.unwrap_or(LONG_TIMEOUT), waits: None }
    }

    /// Returns the long timeout for the start of `span`, where QEMU loads its state, and for its async events. A QEMU
    /// without the tap gets it everywhere, because it sleeps as long as the guest did.
    pub(crate) fn for_span(span: &QemuSpan, build: &QemuBuild) -> StallTimeout {
        match build.is_tapped {
            true => StallTimeout::for_events(span.from.icount, &span.events, LONG_TIMEOUT),
            false => StallTimeout::fixed(None),
        }
    }

    fn for_events(from: u64, events: &[Event], long: Duration) -> StallTimeout {
        let is_async = |event: &&Event| {
            matches!(event.body, Body::Async(_) | Body::Qemu(QemuEvent::BottomHalfOneshot { .. }))
        };
        let waits = [0, from].into_iter().chain(events.iter().filter(is_async).map(|event| event.icount));
        StallTimeout { long, waits: Some(waits.collect()) }
    }

    fn at(&self, icount: Option<u64>) -> Duration {
        match (&self.waits, icount) {
            (Some(waits), Some(icount)) if waits.binary_search(&icount).is_err() => {
                SHORT_TIMEOUT.min(self.long)
            }
            _ => self.long,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::{AsyncEvent, Role};

    #[test]
    fn waits_long_only_for_the_host() {
        let long = Duration::from_secs(8);
        let event = |icount, body| Event { icount, role: Role::Vcpu, body };
        let events = [
            event(20, Body::Qemu(QemuEvent::Interrupt)),
            event(30, Body::Async(AsyncEvent::Block { id: 1 })),
        ];
        let timeout = StallTimeout::for_events(10, &events, long);
        let waits_long =
            [None, Some(10), Some(15), Some(20), Some(30)].map(|icount| timeout.at(icount) == long);
        assert_eq!(waits_long, [true, true, false, false, true]);
        assert_eq!(StallTimeout::fixed(Some(long)).at(Some(20)), long);
    }
}
