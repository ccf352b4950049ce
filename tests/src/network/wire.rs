//! A link with delay, loss and limited bandwidth. Threads carry the frames between two TAP devices, because not every
//! kernel has `netem`.

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tun_tap::Iface;

/// A frame that would queue for longer than this is dropped.
const QUEUE_TIME: Duration = Duration::from_millis(200);

/// The quality of each direction of a link.
#[derive(Clone, Copy, Debug)]
pub struct Quality {
    /// The bandwidth.
    pub bits_per_second: f64,
    /// Half of the round-trip time.
    pub delay: Duration,
    /// The fraction of frames that are lost.
    pub loss: f64,
}

/// The link between a host and the hub. It lasts until the process exits.
pub struct Wire {
    quality: Arc<Mutex<Quality>>,
    sent_bytes: Arc<AtomicU64>,
}

impl Wire {
    pub(super) fn new(host: Iface, hub: Iface, seed: u64) -> Wire {
        let perfect = Quality { bits_per_second: f64::INFINITY, delay: Duration::ZERO, loss: 0.0 };
        let wire = Wire { quality: Arc::new(Mutex::new(perfect)), sent_bytes: Arc::default() };
        let (host, hub) = (Arc::new(host), Arc::new(hub));
        wire.carry(host.clone(), hub.clone(), wire.sent_bytes.clone(), seed);
        wire.carry(hub, host, Arc::default(), !seed);
        wire
    }

    /// Changes the quality for all further frames.
    pub fn set(&self, quality: Quality) {
        *self.quality.lock() = quality;
    }

    /// Returns the size of all frames that the host has sent, including the lost ones.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    fn carry(&self, from: Arc<Iface>, to: Arc<Iface>, count: Arc<AtomicU64>, seed: u64) {
        let (sender, travelling) = std::sync::mpsc::channel();
        let quality = self.quality.clone();
        std::thread::spawn(move || {
            let mut random = StdRng::seed_from_u64(seed);
            let mut frame = [0; 2048];
            let mut free_at = Instant::now();
            while let Ok(bytes) = from.recv(&mut frame) {
                count.fetch_add(bytes as u64, Ordering::Relaxed);
                let Quality { bits_per_second, delay, loss } = *quality.lock();
                let now = Instant::now();
                if free_at < now + QUEUE_TIME && !random.random_bool(loss) {
                    free_at =
                        free_at.max(now) + Duration::from_secs_f64(8.0 * bytes as f64 / bits_per_second);
                    sender.send((free_at + delay, frame[..bytes].to_vec())).unwrap();
                }
            }
        });
        std::thread::spawn(move || {
            for (arrival, frame) in travelling {
                std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
                // This fails while the port is down, which loses the frame.
                let _ = to.send(&frame);
            }
        });
    }
}
