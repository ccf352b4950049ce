//! The wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the number of milliseconds since the Unix epoch, or 0 if the clock is set to an earlier time.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
