//! Doing something once, or again and again until Ctrl-C.

use crate::exit::{INTERRUPTED, OK, code_of};
use crate::output;
use crate::serve::asked_to_stop;
use anyhow::Result;
use std::pin::pin;
use std::time::Duration;

/// Runs `once`, repeatedly if `every` is set, and returns the exit code of the first round that failed.
///
/// SIGINT and SIGTERM also stop a round that is running.
pub async fn rounds(every: Option<Duration>, mut once: impl AsyncFnMut() -> Result<u8>) -> Result<u8> {
    // One listener covers all rounds: a signal that arrives while nothing listens is lost.
    let mut stop = pin!(asked_to_stop());
    let mut all = OK;
    loop {
        let result = tokio::select! {
            // A round that waits for a batch handles the signal itself, and prints how to resume.
            biased;
            result = once() => result,
            () = &mut stop => Ok(INTERRUPTED),
        };
        let Some(every) = every else { return result };
        // The cluster or the archive may be back by the next round.
        let code = result.unwrap_or_else(|error| {
            output::say(format_args!("heddle: {error:#}"));
            code_of(&error)
        });
        all = if all == OK { code } else { all };
        if code == INTERRUPTED {
            return Ok(all);
        }
        tokio::select! {
            biased;
            () = &mut stop => return Ok(if all == OK { INTERRUPTED } else { all }),
            () = tokio::time::sleep(every) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, getpid, kill_process};

    #[tokio::test]
    async fn a_signal_stops_a_running_round() {
        for signal in [Signal::TERM, Signal::INT] {
            let mut count = 0;
            let running = rounds(Some(Duration::from_millis(1)), async || {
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
