//! `heddle archive apply`: applies a retention policy, which archives old recordings and deletes expired
//! ones.

use super::sweep::sweep_and_report;
use super::{compact, steps};
use crate::archive::cost::{Cost, count_fitting};
use crate::archive::{GRACE_PERIOD, open_cluster};
use crate::args::{Apply, Format};
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK};
use crate::output::{self, counted, grouped, plain};
use crate::periodic::run_periodically;
use crate::recordings::{self, Recording};
use crate::selection::Purpose;
use anyhow::Result;
use heddle_archive::compact::DEFAULT_LEVEL;
use heddle_archive::format::is_current;
use heddle_archive::history::History;
use heddle_archive::holds;
use heddle_archive::sweep::Options;
use heddle_link::clock::unix_ms;
use heddle_node::qemu::install::uploaded::EMULATOR;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::manifest::HOLD;
use heddle_proto::view::RetentionPlanView;
use std::time::Duration;

/// Applies the policy once, or periodically until Ctrl-C.
pub async fn run(cluster: &Cluster, command: Apply, format: Format) -> Result<u8> {
    open_cluster(cluster).await?;
    if command.keep.is_some_and(|keep| command.after.is_some_and(|after| keep < after)) {
        output::eprint_line(format_args!(
            "heddle: --keep is shorter than --after, so recordings are deleted before they are archived"
        ));
    }
    run_periodically(command.every, async || apply_once(cluster, &command, format).await).await
}

async fn apply_once(cluster: &Cluster, command: &Apply, format: Format) -> Result<u8> {
    let (to_archive, expired) = choose(cluster, command).await?;
    let to_delete = without_lost_labels(cluster, expired, command.dry_run).await?;
    if command.dry_run {
        let costs = Cost::measure_each(&cluster.store, to_archive.iter().chain(&to_delete)).await?;
        let (archive_costs, delete_costs) = costs.split_at(to_archive.len());
        let names = |recordings: Vec<Recording>| {
            recordings.into_iter().map(|recording| recording.manifest.name).collect()
        };
        let plan = RetentionPlanView {
            archive: names(to_archive),
            archive_bytes: archive_costs.iter().map(|cost| cost.local).sum(),
            delete: names(to_delete),
            delete_bytes: delete_costs.iter().map(|cost| cost.local + cost.archive_only).sum(),
        };
        return print_dry_run(&plan, format).map(|()| OK);
    }
    for recording in &to_delete {
        cluster.store.delete(recording.id()).await?;
        output::eprint_line(format_args!(
            "deleted {} ({})",
            plain(&recording.manifest.name),
            recording.id().short()
        ));
    }
    let swept = match to_delete.is_empty() {
        true => OK,
        false => {
            sweep_and_report(cluster, Options { grace_period: GRACE_PERIOD, ..Options::default() }).await?.1
        }
    };
    let step = (ArchiveStep::Push { keeps_here: false }, &command.scheduling);
    match steps::apply_step(cluster, to_archive, command.selector.to_string(), step, format).await? {
        // Compact even if the push failed because the archive's quota is used up, since compaction frees
        // space.
        code if command.compact && code != INTERRUPTED => {
            Ok(code.max(swept).max(compact(cluster, DEFAULT_LEVEL, None, format).await?))
        }
        code => Ok(code.max(swept)),
    }
}

/// Returns the expired recordings that are safe to delete.
///
/// A cluster that was restored from an older copy may have lost labels that the archive still has. A
/// recording with lost labels is not deleted, and its legal hold is set again if that was lost.
async fn without_lost_labels(
    cluster: &Cluster,
    expired: Vec<Recording>,
    is_dry_run: bool,
) -> Result<Vec<Recording>> {
    let (catalog, archive, mut deletable) = (cluster.catalog(), open_cluster(cluster).await?, vec![]);
    for recording in expired {
        let (history, row) = (History::read(&archive.bucket, recording.id()).await?, &recording.row);
        if let Some(entry) = history.held()
            && holds::lost_hold(&catalog, row, entry).await?.is_some()
        {
            if !is_dry_run {
                holds::reinstate(&catalog, row, entry).await?;
            }
        } else if history.has_other_labels(row) {
            output::eprint_line(format_args!(
                "heddle: {} is not deleted, because the archive has newer labels for it than the cluster; run `heddle archive restore {}`",
                plain(&recording.manifest.name),
                archive.settings.url
            ));
        } else {
            deletable.push(recording);
        }
    }
    Ok(deletable)
}

/// Returns the recordings to archive and the recordings to delete.
async fn choose(cluster: &Cluster, command: &Apply) -> Result<(Vec<Recording>, Vec<Recording>)> {
    let purpose = Purpose::Retention { deletes: command.keep.is_some() };
    let selected = recordings::selected_for(cluster, &command.selector, purpose).await?;
    let now = Duration::from_millis(unix_ms());
    let is_older = |recording: &Recording, age: Option<Duration>| {
        age.is_some_and(|age| {
            now.saturating_sub(Duration::from_millis(recording.manifest.created_unix_ms)) > age
        })
    };
    // Recordings under legal hold and stored emulators never expire. A stored emulator is older than the
    // recordings that need it, so it would otherwise expire before they do.
    let never_expires = |recording: &Recording| {
        [HOLD, EMULATOR].iter().any(|label| recording.manifest.labels.contains_key(*label))
    };
    let (to_delete, mut to_archive): (Vec<_>, Vec<_>) = selected
        .into_iter()
        .partition(|recording| is_older(recording, command.keep) && !never_expires(recording));
    to_archive.retain(|Recording { row, .. }| {
        !row.archived.as_ref().is_some_and(|archived| archived.shelved && is_current(row))
    });
    let mut kept_local = to_archive.iter().filter(|recording| !is_older(recording, command.after)).count();
    if let Some(capacity) = command.max_local_size {
        let costs = Cost::measure_each(&cluster.store, to_archive.iter().rev().take(kept_local)).await?;
        kept_local = count_fitting(costs.iter().map(|cost| cost.local), capacity);
    }
    to_archive.truncate(to_archive.len() - kept_local);
    Ok((to_archive, to_delete))
}

fn print_dry_run(plan: &RetentionPlanView, format: Format) -> Result<()> {
    if output::is_machine_readable(format) {
        return output::value(format, plan);
    }
    for (names, action) in [(&plan.archive, "archived"), (&plan.delete, "deleted")] {
        for name in names {
            output::line(format!("{}: would be {action}", plain(name)))?;
        }
    }
    output::line(format!(
        "{} would be archived, which frees up to {} bytes on each replica; {} would be deleted, which frees up to {} bytes",
        counted(plan.archive.len(), "recording"),
        grouped(plan.archive_bytes),
        counted(plan.delete.len(), "recording"),
        grouped(plan.delete_bytes)
    ))
}
