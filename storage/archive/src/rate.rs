//! Limits the transfer rate, so that the archive does not saturate a shared network link.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The earliest start of this process's next transfer. All archives and backups share the limit.
static NEXT: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns how long a transfer of `bytes` must wait, and the earliest start of the following transfer.
fn schedule(next: Option<Instant>, now: Instant, bytes: usize, bytes_per_second: u64) -> (Duration, Instant) {
    let start = next.map_or(now, |next| next.max(now));
    let duration = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
    (start - now, start + duration)
}

/// Waits until the rate limit allows transferring `bytes`.
pub(crate) async fn wait(bytes: usize, bytes_per_second: u64) {
    let pause = {
        let mut next = NEXT.lock();
        let (pause, then) = schedule(*next, Instant::now(), bytes, bytes_per_second);
        *next = Some(then);
        pause
    };
    tokio::time::sleep(pause).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_spaced_by_their_size() {
        let now = Instant::now();
        let (pause, next) = schedule(None, now, 3000, 1000);
        assert_eq!((pause, next), (Duration::ZERO, now + Duration::from_secs(3)));
        let later = now + Duration::from_secs(1);
        assert_eq!(
            schedule(Some(next), later, 500, 1000),
            (Duration::from_secs(2), now + Duration::from_millis(3500))
        );
        let idle = now + Duration::from_secs(60);
        assert_eq!(schedule(Some(next), idle, 0, 1000), (Duration::ZERO, idle));
    }
}
