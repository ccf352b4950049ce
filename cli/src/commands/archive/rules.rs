//! `heddle archive apply`: applies a retention policy, which archives old recordings and deletes expired
//! ones.

use super::periodic::run_periodically;
use super::sweep::sweep_and_report;
use super::{compact, steps};
use crate::args::{Apply, Format};
use crate::catalog::archive::{open_cluster, readable_error, warn};
use crate::catalog::recordings::{self, Recording, name_and_id};
use crate::catalog::selection::Purpose;
use crate::catalog::{exposure, labels, trash};
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK, UNEXPECTED};
use crate::output::policy::grace_sentence;
use crate::output::units::duration;
use crate::output::{self, counted, grouped, plain};
use anyhow::{Context, Result};
use heddle_archive::compact::DEFAULT_LEVEL;
use heddle_archive::cost::Cost;
use heddle_archive::holds::DeletionCheck;
use heddle_archive::retention::ArchiveRule;
use heddle_archive::sweep::{GRACE_PERIOD, Options};
use heddle_proto::archive::{ArchiveStep, was_resumed};
use heddle_proto::policy::expiry::{Expiry, Retention, Survey, Tally};
use heddle_proto::policy::{MAX_DELETE_PERCENT, Policy, PolicySpec};
use heddle_proto::trash::TrashMark;
use heddle_proto::view::RetentionPlanView;
use heddle_store::StoreError;

/// The name of this command's rule in the trash. No policy can have it, because of its space.
const RULE: &str = "archive apply";

/// Applies the policy once, or periodically until Ctrl-C.
pub async fn run(cluster: &Cluster, command: Apply, format: Format) -> Result<u8> {
    open_cluster(cluster).await?;
    if command.delete_after().zip(command.after).is_some_and(|(delete_after, after)| delete_after < after) {
        output::eprint_line(format_args!(
            "heddle: --delete-after is shorter than --after, so recordings are deleted before they are archived"
        ));
    }
    run_periodically(command.every, async || apply_once(cluster, &command, format).await).await
}

async fn apply_once(cluster: &Cluster, command: &Apply, format: Format) -> Result<u8> {
    let purpose = Purpose::Retention { deletes: command.delete_after().is_some() };
    let selected = recordings::selected_for(cluster, &command.selector, purpose).await?;
    let expiry = decide_expiry(cluster, command, &selected).await?;
    let (expired, kept) =
        selected.into_iter().partition(|recording| expiry.deleted.contains_key(&recording.id()));
    let rule = ArchiveRule { after: command.after, max_local_bytes: command.max_local_size };
    let to_archive = rule.choose(&cluster.store, kept, cluster.store.unix_ms().await?).await?;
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
        if !plan.delete.is_empty() {
            output::eprint_line(format_args!("heddle: {}", grace_sentence(command.grace)));
        }
        return print_dry_run(&plan, format).map(|()| OK);
    }
    let mut code = if expiry.deleted.len() < expiry.expired.len() { UNEXPECTED } else { OK };
    if let Some(recovery) = cluster.catalog().recovery().await?.filter(|_| !to_delete.is_empty()) {
        warn(&recovery.explain("deletions"));
        code = UNEXPECTED;
    } else if command.delete_after().is_some() {
        move_to_trash(cluster, &to_delete, &expiry).await?;
        // Sweep even if nothing was deleted now, because the cluster may have purged the trash since the last run.
        let options = Options { grace_period: GRACE_PERIOD, ..Options::default() };
        match sweep_and_report(cluster, options).await {
            swept if !to_delete.is_empty() => code = code.max(swept?.1),
            Err(error) => warn(&format!("warning: cannot sweep the archive: {:#}", readable_error(error))),
            Ok(_) => {}
        }
    }
    let step = ArchiveStep::Push { keeps_here: false };
    match steps::apply_step(
        cluster,
        to_archive,
        command.selector.to_string(),
        step,
        &command.scheduling,
        format,
    )
    .await?
    {
        // Compact even if the push failed because the archive's quota is used up, since compaction frees
        // space.
        pushed if command.compact && pushed != INTERRUPTED => {
            Ok(pushed.max(code).max(compact(cluster, DEFAULT_LEVEL, None, format).await?))
        }
        pushed => Ok(pushed.max(code)),
    }
}

/// Returns the expired recordings that are safe to delete.
///
/// A cluster that was restored from an older copy may have lost labels that a copy still has. A
/// recording with lost labels is not deleted, and its legal hold is set again if that was lost.
async fn without_lost_labels(
    cluster: &Cluster,
    expired: Vec<Recording>,
    is_dry_run: bool,
) -> Result<Vec<Recording>> {
    let catalog = cluster.catalog();
    let check = DeletionCheck::open(&catalog, is_dry_run).await?;
    let mut deletable = vec![];
    for recording in expired {
        match check.objection(&recording.row).await? {
            Some(objection) => {
                warn(&format!("{} is not deleted, because {objection}", plain(&recording.manifest.name)))
            }
            None => deletable.push(recording),
        }
    }
    Ok(deletable)
}

/// Decides which of the selected recordings `--delete-after` deletes, and explains why it keeps any that are older.
async fn decide_expiry(cluster: &Cluster, command: &Apply, selected: &[Recording]) -> Result<Expiry> {
    let policy = Policy {
        name: RULE.into(),
        selector: Some(command.selector.to_string()),
        delete_after_seconds: command.delete_after().map(|age| age.as_secs()),
        max_delete_percent: command.max_delete.map_or(MAX_DELETE_PERCENT, |percent| percent.0),
        ..Policy::default()
    };
    let policy = PolicySpec::new(policy, command.grace);
    let Some(rule) = Retention::of(&policy, false) else { return Ok(Expiry::default()) };
    for recording in selected {
        recordings::report_misspelled_hold(recording);
    }
    let policies = exposure::retentions(cluster).await.context("cannot read the policies")?;
    let mut scan =
        exposure::scan_for(cluster, &[&policies[..], std::slice::from_ref(&rule)].concat()).await?;
    let now = cluster.store.unix_ms().await?;
    let mut survey = Survey::new(&rule, &policies, now);
    let mut alone = Tally::default();
    while let Some(found) = scan.next().await? {
        survey.add(&found.view);
        alone.add(&rule, &[], &found.view, now);
    }
    let expiry = survey.decide(0);
    let kept = (alone.expired as usize).saturating_sub(expiry.expired.len());
    let longer =
        (kept > 0).then(|| format!("policies with a longer age keep {}", counted(kept, "recording")));
    let own_stop = expiry.exceeds_limit().then(|| {
        format!(
            "the deletion limit stops the deletion, because {} of the {} selected recordings have expired, which is \
             more than {}%; if that is intended, pass --max-delete 100%",
            expiry.expired.len(),
            expiry.selected,
            policy.max_delete_percent
        )
    });
    for text in [longer, own_stop, expiry.explain_stopped_by()].into_iter().flatten() {
        output::eprint_line(format_args!("heddle: {text}"));
    }
    Ok(expiry)
}

async fn move_to_trash(cluster: &Cluster, recordings: &[Recording], expiry: &Expiry) -> Result<()> {
    let mut kept = vec![];
    let now = cluster.store.unix_ms().await?;
    for recording in recordings {
        let id = recording.id();
        let row = match cluster.store.get(id).await {
            Err(StoreError::NotFound(_)) => continue,
            row => row?,
        };
        if row.manifest != recording.row.manifest || was_resumed(&recording.row, &row) {
            warn(&format!("{} is not deleted, because it has changed meanwhile", name_and_id(recording)));
            continue;
        }
        let grace_seconds = expiry.deleted[&recording.id()];
        cluster.store.move_to_trash(id, &TrashMark::new(RULE, now, grace_seconds)).await?;
        let mut text = format!("deleted {}", name_and_id(recording));
        if grace_seconds > 0 {
            text += &format!("; `heddle undelete` can restore it for {}", duration(grace_seconds));
            kept.push(id);
        }
        output::eprint_line(text);
    }
    labels::copy_to_archive(cluster, &kept).await;
    let trashed = if cluster.is_embedded() { trash::all(&cluster.store).await? } else { vec![] };
    if !trashed.is_empty() {
        let costs = Cost::measure_each(&cluster.store, trashed.iter().collect()).await?;
        output::eprint_line(format_args!(
            "the trash holds {} with up to {} bytes. Its grace periods pass only while the embedded cluster runs; to \
             purge it now, run `heddle delete recordings --deleted -l deleted_by`",
            counted(trashed.len(), "recording"),
            grouped(costs.iter().map(|cost| cost.local + cost.archive_only).sum())
        ));
    }
    Ok(())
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
