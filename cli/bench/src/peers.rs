//! The baselines for the log store: etcd and NATS JetStream, each with three members on this machine.
//!
//! - Every system gets the same load: `window` operations in flight over one connection to its leader, with
//!   pregenerated incompressible payloads.
//! - An operation counts if it is acknowledged within the measured interval, whenever it was sent. The
//!   warm-up and the final drain therefore affect neither the bytes nor the time.
//! - An operation that fails or is never acknowledged fails the run, because ignoring it would change the
//!   load.
//!
//! The member processes are killed when their owner is dropped. `stop` also waits for them to exit, so that
//! their directory can be removed.

mod etcd;
mod members;
mod nats;

pub use etcd::{ETCD_SETTINGS, Etcd};
pub use members::installed;
pub use nats::{NATS_SETTINGS, Nats};

use anyhow::{Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};

/// The time for connections, caches and congestion windows to settle before the measurement starts.
const WARM_UP: Duration = Duration::from_secs(1);
/// The number of distinct payloads that a client cycles through. It is large enough that consecutive
/// operations differ, and small enough that the payloads are quick to generate.
const PAYLOADS: usize = 16;
/// The maximum payload size, which is half of the message size limit.
const PAYLOAD_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;
/// The message size limit that the baselines are configured with.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The maximum number of operations in flight. etcd refuses new operations once 5,000 are waiting to be
/// applied.
const WINDOW_MAX: usize = 4096;
/// The maximum duration of a measurement. It limits the stored latencies to about 400 MB at 80,000 operations
/// per second.
const SECONDS_MAX: f64 = 600.0;
/// An operation that is not acknowledged within this time counts as failed.
const STALL: Duration = Duration::from_secs(20);

/// A workload for the store or a baseline.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The payload size of each operation.
    pub payload_bytes: usize,
    /// The number of operations in flight.
    pub window: usize,
    /// The duration of the measurement in seconds, after the warm-up.
    pub seconds: f64,
}

impl Load {
    /// Generates the payloads. They are random, so that no system benefits from compression.
    pub fn payloads(&self) -> Result<Vec<Bytes>> {
        self.check()?;
        let mut random = StdRng::seed_from_u64(0);
        let mut payload = || {
            let mut bytes = vec![0; self.payload_bytes];
            random.fill_bytes(&mut bytes);
            Bytes::from(bytes)
        };
        Ok((0..PAYLOADS).map(|_| payload()).collect())
    }

    /// Starts the clock.
    pub fn start(&self) -> Result<Timing> {
        self.check()?;
        let started_at = Instant::now();
        let from = started_at + WARM_UP;
        Ok(Timing { started_at, from, until: from + Duration::from_secs_f64(self.seconds) })
    }

    /// Rejects a load that exceeds the limits of a baseline.
    fn check(&self) -> Result<()> {
        let bytes = self.payload_bytes;
        let window = self.window;
        ensure!(
            (1..=PAYLOAD_BYTES_MAX).contains(&bytes),
            "the payload must be 1 to {PAYLOAD_BYTES_MAX} bytes, not {bytes}"
        );
        ensure!(
            (1..=WINDOW_MAX).contains(&window),
            "the window must be 1 to {WINDOW_MAX} operations, not {window}"
        );
        ensure!(
            self.seconds > 0.0 && self.seconds <= SECONDS_MAX,
            "a measurement must last more than 0 and at most {SECONDS_MAX} seconds"
        );
        Ok(())
    }
}

/// The interval in which acknowledgements are measured.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    started_at: Instant,
    from: Instant,
    until: Instant,
}

impl Timing {
    /// Returns the time at which the warm-up started.
    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Returns whether the measured interval has ended, so that the client should stop sending.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.until
    }

    /// Records the latency of an operation if its acknowledgement at `now` falls within the measured
    /// interval.
    pub fn take(&self, sent: Instant, now: Instant, latencies_ms: &mut Vec<f64>) {
        if (self.from..self.until).contains(&now) {
            latencies_ms.push(now.duration_since(sent).as_secs_f64() * 1e3);
        }
    }
}

/// The operations that were acknowledged within the measured interval.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The total size of their payloads.
    pub bytes: u64,
    /// The length of the interval in seconds.
    pub seconds: f64,
    /// The time from sending each operation to its acknowledgement, in no particular order.
    pub latencies_ms: Vec<f64>,
}

impl Measured {
    /// Creates a result from the recorded latencies. Fails if there are none.
    pub fn new(load: &Load, latencies_ms: Vec<f64>) -> Result<Measured> {
        ensure!(!latencies_ms.is_empty(), "nothing was acknowledged within {} s", load.seconds);
        let ops = latencies_ms.len() as u64;
        Ok(Measured { bytes: ops * load.payload_bytes as u64, seconds: load.seconds, latencies_ms })
    }

    /// Returns the payload throughput in MB (10^6 bytes) per second.
    pub fn mb_per_second(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.seconds.max(1e-9)
    }

    /// Returns the `p`th percentile of the latency, in milliseconds.
    pub fn percentile(&self, p: f64) -> f64 {
        let mut sorted = self.latencies_ms.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (p / 100.0 * sorted.len() as f64).ceil() as usize;
        let last = sorted.len().saturating_sub(1);
        sorted.get(rank.saturating_sub(1).min(last)).copied().unwrap_or(f64::NAN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: Load = Load { payload_bytes: 1000, window: 4, seconds: 2.0 };

    #[test]
    fn percentile_uses_nearest_rank() {
        let measured = Measured::new(&LOAD, (1..=200).rev().map(f64::from).collect()).unwrap();
        let ranks = [0.0, 50.0, 99.0, 100.0, 200.0].map(|p| measured.percentile(p));
        assert_eq!(ranks, [1.0, 100.0, 198.0, 200.0, 200.0]);
        assert_eq!((measured.bytes, measured.mb_per_second()), (200_000, 0.1));
        assert!(Measured::new(&LOAD, vec![]).is_err());
    }

    #[test]
    fn counts_only_acknowledgements_within_the_interval() {
        let timing = LOAD.start().unwrap();
        let at = |ms: u64| timing.started_at() + Duration::from_millis(ms);
        let mut latencies_ms = vec![];
        for (sent, now) in [(0, 999), (900, 1000), (2990, 2999), (2990, 3000)] {
            timing.take(at(sent), at(now), &mut latencies_ms);
        }
        let rounded: Vec<f64> = latencies_ms.iter().map(|ms| ms.round()).collect();
        assert_eq!(rounded, [100.0, 9.0]);
        assert!(!timing.is_over(at(2999)) && timing.is_over(at(3000)));
    }

    #[test]
    fn rejects_loads_beyond_the_limits() {
        let refused = [
            Load { payload_bytes: 0, ..LOAD },
            Load { payload_bytes: PAYLOAD_BYTES_MAX + 1, ..LOAD },
            Load { window: 0, ..LOAD },
            Load { window: WINDOW_MAX + 1, ..LOAD },
            Load { seconds: 0.0, ..LOAD },
            Load { seconds: f64::NAN, ..LOAD },
            Load { seconds: 2.0 * SECONDS_MAX, ..LOAD },
        ];
        assert!(refused.iter().all(|load| load.start().is_err() && load.payloads().is_err()));
    }
}
