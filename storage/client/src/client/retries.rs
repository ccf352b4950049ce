//! Spaces the attempts of a request, and decides when to give up.

use super::{FULL_PATIENCE, RETRY_TIMEOUT, StoreClient, StoreError};
use heddle_link::backoff::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// The bounds of the delay between two attempts. The upper one is shorter than an election.
const DELAY_MIN: Duration = Duration::from_millis(20);
const DELAY_MAX: Duration = Duration::from_millis(400);
/// The bounds of the timeout of one attempt. A client with a short retry timeout uses shorter attempts, so that it
/// still has time to try another replica.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
pub(super) const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The number of attempts that should fit into the retry timeout.
const ATTEMPTS: u32 = 3;
const _: () = assert!(RETRY_TIMEOUT.as_millis() >= ATTEMPT_TIMEOUT_MAX.as_millis() * ATTEMPTS as u128);

/// The failed attempts of one request.
pub(super) struct Retries {
    backoff: Backoff,
    /// The rest of the retry timeout.
    left: Duration,
    /// The time for which a full disk is still tolerated.
    left_while_full: Duration,
    attempt_timeout: Duration,
    counted_until: Instant,
}

impl StoreClient {
    /// Returns the timeout of one attempt on an idle connection.
    pub(super) fn attempt_timeout(&self) -> Duration {
        (self.retry_timeout / ATTEMPTS).clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX)
    }

    /// Starts the retry timeout. A request that makes progress starts it again.
    pub(super) fn retries(&self) -> Retries {
        Retries {
            backoff: Backoff::new(DELAY_MIN, DELAY_MAX),
            left: self.retry_timeout,
            left_while_full: self.retry_timeout.min(FULL_PATIENCE),
            attempt_timeout: self.attempt_timeout(),
            counted_until: Instant::now(),
        }
    }
}

impl Retries {
    /// Sleeps until the next attempt is due. Returns `error` if it is final, or if the time is up.
    pub(super) async fn wait(&mut self, error: StoreError) -> Result<(), StoreError> {
        // An attempt outlasts its timeout only while data flows, and that time does not count.
        let spent = self.counted_until.elapsed().min(self.attempt_timeout + DELAY_MAX);
        self.counted_until = Instant::now();
        match error {
            StoreError::Unavailable(_) if spent < self.left => self.left -= spent,
            StoreError::Full(_) if !self.left_while_full.is_zero() => {
                self.left_while_full = self.left_while_full.saturating_sub(spent);
            }
            _ => return Err(error),
        }
        self.backoff.wait().await;
        Ok(())
    }
}
