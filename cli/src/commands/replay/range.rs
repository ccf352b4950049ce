//! `heddle replay --from --to`: replays a range of a recording in this process.

use super::print;
use crate::args::{Format, Replay};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, TIMEOUT, coded};
use crate::local_replay;
use crate::recordings::Recording;
use anyhow::Result;
use heddle_node::control::Control;
use heddle_node::query::location::Location;
use heddle_node::query::range::Range;
use heddle_proto::report::ReplayReport;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Replays from the last snapshot before `--from`, and prints the verdict for the range up to `--to`.
pub(super) async fn run(
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
    format: Format,
) -> Result<u8> {
    let build = recording.resolve_build(command.against.as_deref());
    let recording = local_replay::open_locally(cluster, recording, &[]);
    let [from, to] = [&command.from, &command.to].map(|place| place.as_ref().map(Location::from));
    let range = Range::resolve(&recording, from, to).await?;
    let started = Instant::now();
    let control = Control::default();
    let cancel = control.cancel.clone();
    let timeout = Duration::from_secs(command.timeout.unwrap_or(u64::from(u32::MAX)));
    let Ok(verdict) = tokio::time::timeout(timeout, range.replay(build, control)).await else {
        cancel.store(true, Ordering::Relaxed);
        return Err(coded(TIMEOUT, format!("the replay did not finish within {} s", timeout.as_secs())));
    };
    let verdict = verdict?;
    let report = ReplayReport::from_verdict(&verdict, started.elapsed().as_secs_f64());
    print(&report, &command.recording, format)?;
    Ok(if verdict.is_match() { OK } else { DIVERGED })
}
