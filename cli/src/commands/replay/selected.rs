//! `heddle replay -l`: replays all recordings that match a selector in one batch.

use crate::args::{Format, Replay};
use crate::catalog::recordings;
use crate::cluster::{Cluster, user_work};
use crate::exit::is_denied;
use crate::work::batch::{self, WaitOptions, with_events};
use crate::work::{findings, other_release};
use anyhow::Result;
use heddle_coordinator_client::{Entry, JobSpec, Work};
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
    // A replay stops at its first divergence, so an accepted divergence could hide a new one later in the
    // same recording. So if any findings are accepted, split each recording at every snapshot and replay each
    // section separately, unless the user chose the number of spans.
    let has_accepted = against.is_some()
        && command.spans.is_none()
        && match findings::accepted(cluster).await {
            // Accepted findings do not apply to a user whose access is limited to some labels. Such a user
            // gets a warning about this if a replay diverges.
            Err(error) if is_denied(&error) => false,
            accepted => !accepted?.is_empty(),
        };
    let spans = if has_accepted || tests_release { u32::MAX } else { command.spans.unwrap_or(0) };
    let work = Work {
        max_failures: command.fail_fast.into(),
        waived: command.waive.iter().copied().collect(),
        ..user_work(JobSpec::Replay { spans }, &command.scheduling)
    };
    let plan = work.batch_plan(selector.to_string());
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
