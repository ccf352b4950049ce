//! Collects the console output of a recording for searches and for the coordinator's index.

use crate::error::QueryError;
use crate::execution::Execution;
use crate::replayer::Printed;
use anyhow::{Result, bail};
use heddle_proto::query::console::ConsolePiece;

/// Replays a whole recording, and returns its console output. Fails if the replay diverges.
pub(crate) async fn replay(execution: &Execution) -> Result<Printed> {
    let printed = execution.replayer.console().await?;
    if let Some(divergence) = printed.verdict.divergence() {
        bail!(QueryError::Diverged(format!("the replay diverged: {divergence}")));
    }
    Ok(printed)
}

/// Like [`replay`], but also adds the output to the index.
pub(crate) async fn replay_and_index(execution: &Execution) -> Result<ConsolePiece> {
    let printed = replay(execution).await?;
    if printed.is_truncated {
        bail!(QueryError::Invalid(
            "the console output has 64 MiB or more, which is too much to search".into()
        ));
    }
    let piece = piece(printed, execution.row.committed_icount, true);
    execution.replayer.index_console(&piece).await;
    Ok(piece)
}

/// Returns the output of a span as a piece of the index. `end` is the recording's last icount, and `is_last` says whether
/// the replay has reached it.
pub fn piece(printed: Printed, end: u64, is_last: bool) -> ConsolePiece {
    let Printed { verdict, text, icounts, .. } = printed;
    let from = verdict.from.icount;
    let to = verdict.to.icount;
    let mut icounts = icounts.unwrap_or_default();
    let is_approximate = icounts.len() != text.len();
    if is_approximate {
        icounts = vec![to; text.len()];
    }
    ConsolePiece { from, to, end, is_last, is_approximate, text, icounts }
}
