//! Repeats a call to the coordinator after a transient error.

use crate::{Error, Result};
use heddle_link::backoff::Backoff;
use heddle_link::channel::{is_certificate_error, is_transient};
use tonic::Status;

/// Repeats an idempotent call while it fails with a status that `is_retryable` accepts, until `backoff` expires.
/// Returns the result of the last attempt.
pub async fn retry<T, F: Future<Output = Result<T>>>(
    mut backoff: Backoff,
    is_retryable: fn(&Status) -> bool,
    call: impl Fn() -> F,
) -> Result<T> {
    loop {
        match call().await {
            Err(Error::Coordinator(status)) if is_retryable(&status) && backoff.wait().await => {}
            result => return result,
        }
    }
}

/// Returns whether a failover may explain a failed call: the error is transient, and no certificate was rejected.
pub fn may_be_failover(status: &Status) -> bool {
    is_transient(status) && !is_certificate_error(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backoff;
    use std::cell::Cell;

    #[tokio::test]
    async fn retries_only_transient_errors() {
        let calls = Cell::new(0);
        let result: Result<()> = retry(backoff(), is_transient, || async {
            calls.set(calls.get() + 1);
            let status =
                if calls.get() < 3 { Status::unavailable("failing over") } else { Status::not_found("gone") };
            Err(Error::Coordinator(status))
        })
        .await;
        assert_eq!((calls.get(), result.unwrap_err().to_string().as_str()), (3, "gone"));
    }
}
