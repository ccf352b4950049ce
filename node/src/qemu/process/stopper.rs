//! Pauses a guest that is being recorded.

use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::ring::{Freeze, Ring};
use anyhow::Result;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use std::time::{Duration, Instant};

/// The maximum wait for QEMU's clock to freeze, which can take long on an overloaded host.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);
const FREEZE_POLL: Duration = Duration::from_micros(200);

/// Pauses the guest of one QEMU.
pub struct Stopper {
    ring: Ring,
    is_tapped: bool,
}

impl Stopper {
    pub(super) fn new(ring: Ring, is_tapped: bool) -> Stopper {
        Stopper { ring, is_tapped }
    }

    /// Pauses the guest in a way that keeps the log replayable. Returns whether this call has paused it, which is
    /// not so if it had not started, had ended, or was already stopped.
    ///
    /// QEMU's host-clock timers keep firing while the guest is paused, but behave differently. One of them
    /// ends a clock warp, in which QEMU advances the virtual clock of an idle guest. If that timer fires
    /// during the pause, it discards the time that the guest was idle. A replay does not pause there and adds
    /// that time, so it would diverge.
    ///
    /// No timer may therefore become due between QEMU's last run of its timers and the pause. To ensure this,
    /// the preloaded tap library freezes QEMU's clock, and QEMU runs the timers that are already due before
    /// it pauses.
    pub fn stop_guest(&self, qmp: &mut Qmp) -> Result<bool> {
        self.ring.freeze_clock(Freeze::Soon)?;
        let stopped = self.stop_with_frozen_clock(qmp);
        self.ring.freeze_clock(Freeze::Never)?;
        stopped
    }

    fn stop_with_frozen_clock(&self, qmp: &mut Qmp) -> Result<bool> {
        // QEMU's main loop runs its timers after answering a command and before reading the next one.
        qmp.status()?;
        let start_time = Instant::now();
        // Wait for the clock to freeze. Only the preloaded tap library can freeze it, so skip the wait for a
        // QEMU without the tap.
        while self.is_tapped && start_time.elapsed() < FREEZE_TIMEOUT {
            let now = clock_gettime(ClockId::Monotonic);
            let now = Duration::new(now.tv_sec as u64, now.tv_nsec as u32).as_nanos() as u64;
            match self.ring.frozen_at()? {
                Some(limit) if limit <= now => break,
                Some(_) => std::thread::sleep(FREEZE_POLL),
                None => {
                    // A second status query ensures that QEMU has run its timers once more. If QEMU has not
                    // read the clock by then, it has no timers that could fire. A guest that goes idle later
                    // starts one, so the clock must then stand still from its first read.
                    self.ring.freeze_clock(Freeze::AtOnce)?;
                    qmp.status()?;
                    if self.ring.frozen_at()?.is_none() {
                        break;
                    }
                }
            }
        }
        if qmp.status()? == "paused" {
            return Ok(false);
        }
        qmp.command("stop", json!({}))?;
        Ok(qmp.status()? == "paused")
    }
}
