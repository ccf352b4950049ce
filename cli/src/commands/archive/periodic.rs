//! Runs a command once, or periodically until it is interrupted.

use crate::exit::{INTERRUPTED, OK, exit_code};
use crate::output;
use crate::process::signals::shutdown_signal;
use anyhow::Result;
use std::pin::pin;
use std::time::Duration;

/// Runs `once`. If `every` is set, repeats it with that pause in between, and returns the exit code of the
/// first iteration that failed.
///
/// SIGINT and SIGTERM also stop an iteration that is running.
pub async fn run_periodically(
    every: Option<Duration>,
    mut once: impl AsyncFnMut() -> Result<u8>,
) -> Result<u8> {
    // Use one listener for all iterations, because a signal is lost if it arrives while no listener exists.
    let mut stop = pin!(shutdown_signal());
    let mut first_failure = OK;
    loop {
        let result = tokio::select! {
            // Poll `once` before the signal. If `once` is waiting for a batch, it handles the signal itself
            // and prints how to resume waiting.
            biased;
            result = once() => result,
            () = &mut stop => Ok(INTERRUPTED),
        };
        let Some(every) = every else { return result };
        // Continue after an error, because the cluster or the archive may be available again in the next
        // iteration.
        let code = result.unwrap_or_else(|error| {
            output::error::print(&error);
            exit_code(&error)
        });
        first_failure = if first_failure == OK { code } else { first_failure };
        if code == INTERRUPTED {
            return Ok(first_failure);
        }
        tokio::select! {
            biased;
            () = &mut stop => return Ok(if first_failure == OK { INTERRUPTED } else { first_failure }),
            () = tokio::time::sleep(every) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, getpid, kill_process};

    #[tokio::test]
    async fn signal_stops_a_running_iteration() {
        for signal in [Signal::TERM, Signal::INT] {
            let mut count = 0;
            let running = run_periodically(Some(Duration::from_millis(1)), async || {
                count += 1;
                if count == 2 {
                    kill_process(getpid(), signal).unwrap();
                    std::future::pending::<()>().await;
                }
                Ok(OK)
            });
            let code = tokio::time::timeout(Duration::from_secs(30), running).await.unwrap();
            assert_eq!(code.unwrap(), INTERRUPTED);
        }
    }
}
