//! The host's clocks and random number generator, as read by a recording.

use crate::emulator::World;
use heddle_proto::ClockKind;
use rand::TryRng;
use rand::rngs::SysRng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The host's clocks. The VirtualRt clock (elapsed real time) does not advance while the recording is paused.
#[derive(Clone)]
pub struct HostClocks {
    start: Instant,
    paused: Duration,
    exit: Arc<AtomicBool>,
}

impl HostClocks {
    /// Creates clocks with the VirtualRt clock starting at zero. Setting `exit` asks the vCPU to stop
    /// executing.
    pub fn new(exit: Arc<AtomicBool>) -> HostClocks {
        HostClocks { start: Instant::now(), paused: Duration::ZERO, exit }
    }

    /// Subtracts `pause`, the time for which the recording was paused, from the VirtualRt clock.
    pub fn add_pause(&mut self, pause: Duration) {
        self.paused += pause;
    }

    /// Returns the time remaining until `clock` reaches `deadline`.
    pub fn until(&mut self, clock: ClockKind, deadline: i64) -> Duration {
        Duration::from_nanos((deadline - self.now(clock)).max(0) as u64)
    }
}

impl World for HostClocks {
    fn now(&mut self, clock: ClockKind) -> i64 {
        let elapsed = match clock {
            ClockKind::Host => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            ClockKind::VirtualRt => self.start.elapsed().saturating_sub(self.paused),
        };
        elapsed.as_nanos() as i64
    }

    fn entropy(&mut self, out: &mut [u8]) {
        SysRng.try_fill_bytes(out).expect("the kernel provides random bytes");
    }

    fn must_exit(&mut self) -> bool {
        self.exit.load(Ordering::Relaxed)
    }
}
