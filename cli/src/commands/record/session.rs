//! The steps that `record builtin` and `record qemu` share: preparing the outbox (the local buffer for
//! events) and printing a summary.

use crate::args::RecordCommon;
use crate::cluster::Cluster;
use crate::output;
use anyhow::{Context, Result};
use heddle_link::private::private_dir;
use heddle_node::console::Watermarks;
use heddle_node::delivery::Recorded;
use heddle_proto::{Hash, Position, RecordingId};
use serde::Serialize;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// A finished recording, as printed by `-o json`. Each way of recording adds its own keys to these.
#[derive(Serialize)]
pub(super) struct Summary<Extra> {
    /// The name of the recording.
    pub recording: String,
    pub id: RecordingId,
    pub instructions: u64,
    pub events: u64,
    pub committed_events: u64,
    /// The digest of the guest's final state, if it could be taken.
    pub digest: Option<Hash>,
    pub exit_code: u16,
    pub seconds: f64,
    #[serde(flatten)]
    pub extra: Extra,
}

impl<Extra> Summary<Extra> {
    /// Summarizes a recording that began at `started`. `extra` holds the keys that only one emulator prints.
    pub fn new(recorded: &Recorded, watermarks: &Watermarks, started: Instant, extra: Extra) -> Self {
        Summary {
            recording: recorded.name.clone(),
            id: recorded.id,
            instructions: recorded.end.icount,
            events: recorded.end.event,
            committed_events: watermarks.committed.load(Ordering::Relaxed),
            digest: recorded.digest,
            exit_code: recorded.exit_code,
            seconds: started.elapsed().as_secs_f64(),
            extra,
        }
    }
}

/// Formats the number of recorded instructions, and the total if the recording does not start at power-on.
pub fn instructions(from: Position, end: Position) -> String {
    let all = output::grouped(end.icount);
    match from.icount {
        0 => format!("{all} instructions"),
        start => format!("the last {} of {all} instructions", output::grouped(end.icount - start)),
    }
}

/// Returns the outbox directory, after delivering any events that a crashed recorder left in it.
pub async fn prepare_outbox(cluster: &Cluster, common: &RecordCommon) -> Result<PathBuf> {
    let dir = common.outbox.clone().unwrap_or_else(|| cluster.outbox_dir.clone());
    if common.outbox.is_none() {
        private_dir(&dir, true)?;
    }
    let dir =
        std::path::absolute(&dir).with_context(|| format!("cannot resolve the path {}", dir.display()))?;
    for message in heddle_node::recovery::recover(&cluster.store, &cluster.coordinator, &dir).await {
        eprintln!("heddle: {message}");
    }
    Ok(dir)
}
