//! `heddle archive push`, `pull` and `verify`. Each command submits a batch in which the worker nodes perform
//! its operation on every selected recording.

use crate::args::{ArchiveTargets, Format, Scheduling};
use crate::catalog::archive::progress::show_progress;
use crate::catalog::archive::{open_cluster, warn};
use crate::catalog::listing::stored_recordings;
use crate::catalog::recordings::{self, Recording};
use crate::catalog::trash;
use crate::cluster::{Cluster, user_work};
use crate::exit::{NOTHING, OK, UNEXPECTED, coded};
use crate::output::{self, grouped};
use crate::work::batch::{self, WaitOptions};
use anyhow::Result;
use heddle_archive::cost::{Cost, count_fitting};
use heddle_archive::{quota, results};
use heddle_coordinator_client::{Entry, JobSpec};
use heddle_node::qemu::install::uploaded::EMULATOR;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::qemu::BROUGHT;
use heddle_proto::v1;
use std::collections::BTreeSet;

/// Applies `step` to the recordings that the command line selects.
pub(super) async fn run(
    cluster: &Cluster,
    target: ArchiveTargets,
    step: ArchiveStep,
    format: Format,
) -> Result<u8> {
    open_cluster(cluster).await?;
    let selector = target.batch.selector.as_ref();
    let selected_by = selector.map_or_else(|| target.recording.clone(), ToString::to_string);
    let mut selected = match step {
        ArchiveStep::Push { .. } => {
            recordings::selected_or_named(cluster, selector, &target.recording).await?
        }
        // The archive must stay intact and movable while some of its recordings are in the trash.
        _ => trash::selected_or_named_anywhere(cluster, selector, &target.recording).await?,
    };
    if !matches!(step, ArchiveStep::Push { .. }) && target.batch.selector.is_some() {
        let matched = selected.len();
        selected.retain(|recording| recording.row.archived.is_some());
        match (selected.len(), step) {
            (0, ArchiveStep::Verify) if !target.batch.dry_run => {
                return Err(coded(
                    NOTHING,
                    "none of the selected recordings is archived, so nothing was verified",
                ));
            }
            (0, _) => output::eprint_line(
                "heddle: none of the selected recordings is archived, so there is nothing to do",
            ),
            (archived, _) if archived < matched => output::eprint_line(format_args!(
                "heddle: skipping {} not in the archive",
                output::counted(matched - archived, "selected recording")
            )),
            _ => {}
        }
    }
    if !target.batch.dry_run {
        return apply_step(cluster, selected, selected_by, step, &target.batch.scheduling, format).await;
    }
    let costs = Cost::measure_each(&cluster.store, selected.iter().collect()).await?;
    let moved = grouped(costs.iter().map(|cost| cost.moved_by(step)).sum());
    let action = match step {
        ArchiveStep::Push { .. } => "archived",
        ArchiveStep::Pull => "pulled from the archive",
        ArchiveStep::Verify => "verified",
    };
    recordings::print_dry_run(&selected, &format!("{action}, which transfers {moved} bytes"), format)
}

/// Applies `step` to the recordings in `selected`, and returns an exit code. A push leaves out the recordings
/// that exceed the archive's quota.
pub async fn apply_step(
    cluster: &Cluster,
    mut selected: Vec<Recording>,
    selected_by: String,
    step: ArchiveStep,
    share: &Scheduling,
    format: Format,
) -> Result<u8> {
    let plan = user_work(JobSpec::Archive(step), share).batch_plan(selected_by);
    let options = WaitOptions {
        cancels_on_timeout: true,
        hides_progress: step != ArchiveStep::Verify,
        ..WaitOptions::default()
    };
    let run = async |selected: Vec<Recording>| match selected.is_empty() {
        true => Ok(OK),
        false => {
            let entries = selected.iter().map(Entry::for_archive).collect();
            batch::run(cluster, plan, entries, selected, &options, format).await
        }
    };
    if step == ArchiveStep::Verify {
        add_emulators(cluster, &mut selected).await?;
        return run(selected).await;
    }
    let costs = Cost::measure_each(&cluster.store, selected.iter().collect()).await?;
    let count = selected.len();
    let mut planned: Vec<(Recording, Cost)> = selected.into_iter().zip(costs).collect();
    if step != ArchiveStep::Pull {
        planned = within_quota(cluster, planned).await?;
    }
    let is_complete = planned.len() == count;
    let moved = planned.iter().map(|(recording, cost)| (recording.id(), cost.moved_by(step))).collect();
    let selected = planned.into_iter().map(|(recording, _)| recording).collect();
    let code = tokio::select! {
        code = run(selected) => code?,
        never = show_progress(&cluster.store, step, moved) => match never {},
    };
    if step != ArchiveStep::Pull {
        let catalog = cluster.catalog();
        let archive = open_cluster(cluster).await?;
        results::update_archive(&catalog, &archive, warn).await?;
        quota::measure(&catalog, &archive).await?;
    }
    Ok(if code == OK && !is_complete { UNEXPECTED } else { code })
}

/// Leaves out the recordings at the end of the list that do not fit into the archive's quota, and warns about them.
///
/// The nodes enforce the quota. This check gives the first recordings priority, and replaces many errors by one warning.
async fn within_quota(
    cluster: &Cluster,
    mut planned: Vec<(Recording, Cost)>,
) -> Result<Vec<(Recording, Cost)>> {
    let catalog = cluster.catalog();
    let Some(quota) = catalog.settings().await?.and_then(|settings| settings.quota_bytes) else {
        return Ok(planned);
    };
    let fitting =
        |used| count_fitting(planned.iter().map(|(_, cost)| cost.unarchived), quota.saturating_sub(used));
    let mut used = quota::estimate(&catalog).await?;
    if fitting(used) < planned.len() {
        // The estimate may be too high. It has to do if this machine cannot list the archive.
        used = async { catalog.archive().await?.bytes().await }.await.unwrap_or(used);
    }
    let rest = planned.split_off(fitting(used));
    // A recording that is already archived may only need its labels updated, which the quota never prevents.
    let (archived, skipped): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|(recording, _)| recording.row.archived.is_some());
    planned.extend(archived);
    if !skipped.is_empty() {
        output::eprint_line(format_args!(
            "heddle: skipping {} because of the quota: the archive uses {} of {} bytes. Free space with `heddle archive \
             compact` or `heddle archive sweep`, or raise the quota with `heddle archive set --quota`",
            output::counted(skipped.len(), "recording"),
            grouped(used),
            grouped(quota)
        ));
    }
    Ok(planned)
}

/// Adds to `selected` the archived QEMU builds that are needed to replay its recordings.
async fn add_emulators(cluster: &Cluster, selected: &mut Vec<Recording>) -> Result<()> {
    let manifests =
        selected.iter().map(|recording| &recording.manifest).filter(|manifest| manifest.qemu().is_some());
    for name in BTreeSet::from_iter(manifests.map(|manifest| format!("{BROUGHT}{}", manifest.build))) {
        let options = v1::ListRequest { labels: [(EMULATOR.into(), name)].into(), ..Default::default() };
        for emulator in stored_recordings(&cluster.store, options).await? {
            if emulator.row.archived.is_some() && selected.iter().all(|known| known.id() != emulator.id()) {
                selected.push(emulator);
            }
        }
    }
    Ok(())
}
