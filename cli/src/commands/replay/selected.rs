//! `heddle replay -l`: replays all recordings that match a selector in one batch.

use crate::args::{Format, Replay};
use crate::catalog::recordings;
use crate::cluster::{Cluster, user_work};
use crate::work::batch::{self, WaitOptions, with_events};
use crate::work::other_release;
use anyhow::Result;
use heddle_coordinator_client::{Entry, JobSpec, Work};
use heddle_proto::finding::ReplayOptions;
use heddle_proto::selector::Selector;

/// Replays the selected recordings in a batch. Returns exit code 3 if any diverged.
pub(super) async fn run(
    cluster: &Cluster,
    command: &Replay,
    selector: &Selector,
    format: Format,
) -> Result<u8> {
    let selected = with_events(recordings::selected(cluster, selector).await?, selector)?;
    if command.dry_run {
        return recordings::print_dry_run(&selected, "replayed", format);
    }
    let against = command.against.as_deref();
    let mut timeout = command.timeout;
    let tests_release = command.spans.is_none()
        && selected.iter().any(|recording| other_release::is_tested(recording, against));
    if tests_release {
        other_release::add_snapshots(cluster, &selected, against, &command.scheduling, &mut timeout).await?;
    }
    let spans = if tests_release { u32::MAX } else { command.spans.unwrap_or(0) };
    let work = Work {
        max_failures: command.fail_fast.into(),
        waived: command.waive.iter().copied().collect(),
        min_compared: command.min_compared.unwrap_or_default(),
        ..user_work(JobSpec::Replay { spans }, &command.scheduling)
    };
    let mut plan = work.batch_plan(selector.to_string());
    ReplayOptions { hunts: command.hunts, restarts: command.restarts }.write_to(&mut plan);
    let options = WaitOptions {
        junit: command.junit.clone(),
        hunts: command.hunts,
        timeout,
        cancels_on_timeout: true,
        hides_progress: false,
        verifies_passing_runs: false,
    };
    let entries = selected.iter().map(|recording| Entry::new(recording, against)).collect();
    batch::run(cluster, plan, entries, selected, &options, format).await
}
