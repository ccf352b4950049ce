//! `heddle archive push`, `pull` and `verify`: batches in which nodes do one step with each recording.

use super::cost::{Cost, fitting, watch};
use super::{measure, notes, open_cluster};
use crate::args::{Archived, Format, Share};
use crate::cluster::Cluster;
use crate::commands::batch::{self, Wanted, client::Entry};
use crate::commands::recordings::{self, Recording};
use crate::exit::{OK, UNEXPECTED};
use crate::output::{self, grouped};
use anyhow::Result;
use heddle_node::qemu::brought::EMULATOR;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::qemu::BROUGHT;
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use std::collections::BTreeSet;

/// Does a step with the recordings that the command line means.
pub(super) async fn run(cluster: &Cluster, of: Archived, step: ArchiveStep, format: Format) -> Result<u8> {
    open_cluster(cluster).await?;
    let (mut selected, selected_by) = match &of.many.selector {
        Some(selector) => (recordings::selected(cluster, selector).await?, selector.to_string()),
        None => (vec![recordings::find(&cluster.store, &of.recording).await?], of.recording.clone()),
    };
    if !matches!(step, ArchiveStep::Push { .. }) && of.many.selector.is_some() {
        selected.retain(|recording| recording.row.archived.is_some());
        if selected.is_empty() {
            output::say(format_args!(
                "heddle: none of the selected recordings is archived, so there is nothing to do"
            ));
        }
    }
    if !of.many.dry_run {
        return with_all(cluster, selected, selected_by, (step, &of.many.share), format).await;
    }
    let costs = Cost::of_each(&cluster.store, selected.iter()).await?;
    let moved = grouped(costs.iter().map(|cost| cost.moved_by(step)).sum());
    let done = match step {
        ArchiveStep::Push { .. } => "archived",
        ArchiveStep::Pull => "brought back",
        ArchiveStep::Verify => "verified",
    };
    recordings::would(&selected, &format!("{done}, which moves {moved} bytes"), format)
}

/// Does a step with these recordings.
pub async fn with_all(
    cluster: &Cluster,
    mut selected: Vec<Recording>,
    selected_by: String,
    (step, share): (ArchiveStep, &Share),
    format: Format,
) -> Result<u8> {
    let plan = v1::BatchPlan {
        guest: serde_json::to_vec(&step)?.into(),
        ..batch::plan(JobKind::Archive, selected_by, share)
    };
    let wanted = Wanted { is_ours: true, hides_progress: step != ArchiveStep::Verify, ..Wanted::default() };
    let run = async |selected: Vec<Recording>| match selected.is_empty() {
        true => Ok(OK),
        false => {
            let entries = selected.iter().map(Entry::of_archiver).collect();
            batch::run(cluster, plan, entries, selected, &wanted, format).await
        }
    };
    if step == ArchiveStep::Verify {
        add_emulators(cluster, &mut selected).await?;
        return run(selected).await;
    }
    let costs = Cost::of_each(&cluster.store, selected.iter()).await?;
    if step != ArchiveStep::Pull {
        selected.truncate(within_quota(cluster, &costs).await?);
    }
    let is_all = selected.len() == costs.len();
    let moved =
        selected.iter().zip(costs).map(|(recording, cost)| (recording.id(), cost.moved_by(step))).collect();
    let code = tokio::select! {
        code = run(selected) => code?,
        never = watch(&cluster.store, step, moved) => match never {},
    };
    if step != ArchiveStep::Pull {
        let (catalog, archive) = (cluster.catalog(), open_cluster(cluster).await?);
        notes::update_archive(&catalog, &archive).await?;
        measure(&catalog, &archive).await?;
    }
    Ok(if code == OK && !is_all { UNEXPECTED } else { code })
}

/// How many of the first recordings the archive has room for.
async fn within_quota(cluster: &Cluster, costs: &[Cost]) -> Result<usize> {
    let archive = open_cluster(cluster).await?;
    let Some(quota) = archive.settings.quota_bytes else { return Ok(costs.len()) };
    let used = archive.bytes().await?;
    let fit = fitting(costs.iter().map(|cost| cost.unsent), quota.saturating_sub(used));
    if fit < costs.len() {
        output::say(format_args!(
            "heddle: {} recordings stay here: the archive has {} bytes, and a quota of {}. Make room by `heddle archive \
             compact` or `sweep`, or set another --quota",
            costs.len() - fit,
            grouped(used),
            grouped(quota)
        ));
    }
    Ok(fit)
}

/// Adds the archived QEMUs that replay these recordings.
async fn add_emulators(cluster: &Cluster, selected: &mut Vec<Recording>) -> Result<()> {
    let manifests = selected.iter().map(|recording| &recording.manifest).filter(|of| of.qemu().is_some());
    for name in BTreeSet::from_iter(manifests.map(|manifest| format!("{BROUGHT}{}", manifest.build))) {
        let wanted = v1::ListRequest { labels: [(EMULATOR.into(), name)].into(), ..Default::default() };
        for emulator in recordings::all(&cluster.store, wanted).await? {
            if emulator.row.archived.is_some() && selected.iter().all(|known| known.id() != emulator.id()) {
                selected.push(emulator);
            }
        }
    }
    Ok(())
}
