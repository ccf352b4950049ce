//! `heddle archive apply`: applies a retention policy, which archives old recordings and deletes expired
//! ones.

use super::sweep::sweep_and_report;
use super::{compact, steps};
use crate::archive::open_cluster;
use crate::args::{Apply, Format};
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK};
use crate::output::{self, counted, grouped, plain};
use crate::periodic::run_periodically;
use crate::recordings::{self, Recording};
use crate::selection::Purpose;
use anyhow::Result;
use heddle_archive::compact::DEFAULT_LEVEL;
use heddle_archive::cost::Cost;
use heddle_archive::holds::{LabelCheck, check_labels};
use heddle_archive::retention::{ArchiveRule, is_expired};
use heddle_archive::sweep::{GRACE_PERIOD, Options};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::view::RetentionPlanView;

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
        let costs = Cost::measure_each(&cluster.store, to_archive.iter().chain(&to_delete).collect()).await?;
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
        match check_labels(&catalog, &archive, &recording.row, is_dry_run).await? {
            LabelCheck::NoEntry | LabelCheck::Current => deletable.push(recording),
            LabelCheck::Held => {}
            LabelCheck::NewerLabels => output::eprint_line(format_args!(
                "heddle: {} is not deleted, because the archive has newer labels for it than the cluster; run `heddle archive restore {}`",
                plain(&recording.manifest.name),
                archive.settings.url
            )),
        }
    }
    Ok(deletable)
}

/// Returns the recordings to archive and the recordings to delete.
async fn choose(cluster: &Cluster, command: &Apply) -> Result<(Vec<Recording>, Vec<Recording>)> {
    let purpose = Purpose::Retention { deletes: command.keep.is_some() };
    let selected = recordings::selected_for(cluster, &command.selector, purpose).await?;
    if command.keep.is_some() {
        for recording in &selected {
            recordings::report_misspelled_hold(recording);
        }
    }
    let now = unix_ms();
    let (to_delete, kept) =
        selected.into_iter().partition(|recording| is_expired(recording, command.keep, now));
    let rule = ArchiveRule { after: command.after, max_local_bytes: command.max_local_size };
    let to_archive = rule.choose(&cluster.store, kept, now).await?;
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
