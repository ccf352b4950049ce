//! Decides how long a replay may stay at one icount before it counts as stalled.
//!
//! QEMU's monitor answers only while the vCPU is outside the guest's code. If it keeps reporting one icount, the vCPU
//! is waiting for something. Nothing outside the log can end that wait, except work that the host has to finish.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::span::QemuSpan;
use heddle_proto::{Body, Event, QemuEvent};
use std::time::Duration;

/// The time after which a replay that waits for no work of the host has stalled.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeouts for one replay, in QEMU's own time.
pub(crate) struct StallTimeout {
    long: Duration,
    /// The icounts at which the replay may wait for the host, in ascending order. `None` if they are unknown.
    waits: Option<Vec<u64>>,
}

impl StallTimeout {
    /// Returns the timeout `long` for every icount.
    pub(crate) fn fixed(long: Duration) -> StallTimeout {
        StallTimeout { long, waits: None }
    }

    /// Returns the timeout `long` for the start of `span`, where QEMU loads its state, and for its async events. A QEMU
    /// without the tap gets it everywhere, because it sleeps as long as the guest did.
    pub(crate) fn for_span(span: &QemuSpan, build: &QemuBuild, long: Duration) -> StallTimeout {
        match build.is_tapped {
            true => StallTimeout::for_events(span.from.icount, &span.events, long),
            false => StallTimeout::fixed(long),
        }
    }

    fn for_events(from: u64, events: &[Event], long: Duration) -> StallTimeout {
        let is_async = |event: &&Event| {
            matches!(event.body, Body::Async(_) | Body::Qemu(QemuEvent::BottomHalfOneshot { .. }))
        };
        let waits = [0, from].into_iter().chain(events.iter().filter(is_async).map(|event| event.icount));
        StallTimeout { long, waits: Some(waits.collect()) }
    }

    /// Returns the timeout for a QEMU that has just reported `icount`, or whose monitor has not answered.
    pub(crate) fn at(&self, icount: Option<u64>) -> Duration {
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
        assert_eq!(StallTimeout::fixed(long).at(Some(20)), long);
    }
}
