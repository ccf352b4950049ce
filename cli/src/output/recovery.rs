//! Describes the writes that a store may have lost when it was recovered from one replica.

use super::policy::timestamp;
use heddle_proto::recovery::Recovery;

/// Returns a summary, followed by one line for each shard.
pub fn possible_losses(recovery: &Recovery) -> Vec<String> {
    let summary = format!(
        "the store was recovered from one replica at {}, and has the new identity {}. It lacks the recordings, labels, \
         legal holds, deletions, policies and results that had not reached that replica",
        timestamp(recovery.at_unix_ms),
        recovery.identity
    );
    let shards = (1..).zip(&recovery.newest_unix_ms).map(|(shard, newest): (u32, _)| match newest {
        0 => format!("shard {shard} has no recording that shows how recent it is"),
        _ => format!(
            "shard {shard} may lack writes since {}, when its newest recording started",
            timestamp(*newest)
        ),
    });
    [summary].into_iter().chain(shards).collect()
}
