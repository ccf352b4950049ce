//! Delays between attempts of a request that failed with a transient error.

use std::time::Duration;
use tokio::time::Instant;

/// An exponential backoff with jitter and an optional deadline.
///
/// The jitter keeps clients that failed at the same moment from all retrying at the same moment.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
    deadline: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `first` and doubles up to `max`. It never expires.
    pub fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { next: first.min(max), max, deadline: None }
    }

    /// Makes the backoff expire after `timeout`, counted from now.
    pub fn with_timeout(self, timeout: Duration) -> Backoff {
        Backoff { deadline: Instant::now().checked_add(timeout), ..self }
    }

    /// Sleeps until the next attempt is due and returns true. Returns false at once if the backoff has expired.
    pub async fn wait(&mut self) -> bool {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return false;
        }
        tokio::time::sleep(self.next_delay()).await;
        true
    }

    /// Returns a random delay between half of the current delay and all of it, and doubles the current delay.
    fn next_delay(&mut self) -> Duration {
        let delay = self.next.mul_f64(0.5 + rand::random::<f64>() / 2.0);
        self.next = self.next.saturating_mul(2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        for limit in [100, 200, 400, 500, 500].map(Duration::from_millis) {
            assert!((limit / 2..=limit).contains(&backoff.next_delay()));
        }
    }

    #[tokio::test]
    async fn expired_backoff_stops_retrying() {
        let backoff = Backoff::new(Duration::ZERO, Duration::ZERO);
        assert!(backoff.clone().wait().await);
        assert!(!backoff.with_timeout(Duration::ZERO).wait().await);
    }
}
