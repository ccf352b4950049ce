//! Doing something once, or again and again until Ctrl-C.

use crate::exit::{INTERRUPTED, OK, code_of};
use crate::output;
use crate::serve::asked_to_stop;
use anyhow::Result;
use std::time::Duration;

/// The exit code: the first round's that did not go well.
pub async fn rounds(every: Option<Duration>, mut once: impl AsyncFnMut() -> Result<u8>) -> Result<u8> {
    let mut all = OK;
    loop {
        let Some(every) = every else { return once().await };
        // The cluster or the archive may be back by the next round.
        let code = once().await.unwrap_or_else(|error| {
            output::say(format_args!("heddle: {error:#}"));
            code_of(&error)
        });
        all = if all == OK { code } else { all };
        if code == INTERRUPTED {
            return Ok(all);
        }
        tokio::select! {
            () = tokio::time::sleep(every) => {}
            () = asked_to_stop() => return Ok(if all == OK { INTERRUPTED } else { all }),
        }
    }
}
