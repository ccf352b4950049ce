//! Holds transfers to a rate: others use the line, too.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// When the next upload of this process may begin, whichever archive it is for.
static NEXT: Mutex<Option<Instant>> = Mutex::new(None);

/// How long an upload of so many bytes waits, and when the next one may begin.
fn turn(next: Option<Instant>, now: Instant, bytes: usize, bytes_per_second: u64) -> (Duration, Instant) {
    let begins = next.map_or(now, |next| next.max(now));
    let takes = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
    (begins - now, begins + takes)
}

/// Waits until so many bytes may be sent.
pub(crate) async fn wait(bytes: usize, bytes_per_second: u64) {
    let pause = {
        let mut next = NEXT.lock();
        let (pause, then) = turn(*next, Instant::now(), bytes, bytes_per_second);
        *next = Some(then);
        pause
    };
    tokio::time::sleep(pause).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_take_turns() {
        let now = Instant::now();
        let (pause, next) = turn(None, now, 3000, 1000);
        assert_eq!((pause, next), (Duration::ZERO, now + Duration::from_secs(3)));
        let later = now + Duration::from_secs(1);
        assert_eq!(
            turn(Some(next), later, 500, 1000),
            (Duration::from_secs(2), now + Duration::from_millis(3500))
        );
        let idle = now + Duration::from_secs(60);
        assert_eq!(turn(Some(next), idle, 0, 1000), (Duration::ZERO, idle));
    }
}
