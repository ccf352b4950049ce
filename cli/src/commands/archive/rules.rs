//! `heddle archive apply`: what is old enough is archived, and what is older than it is kept is deleted.

use super::cost::{Cost, fitting};
use super::sweep::sweep_and_report;
use super::{GRACE_PERIOD, compact, open_cluster, steps};
use crate::args::{Apply, Format};
use crate::cluster::Cluster;
use crate::commands::recordings::{self, Recording};
use crate::commands::rounds::rounds;
use crate::exit::{INTERRUPTED, NOTHING, OK, code_of};
use crate::output::{self, grouped, plain};
use anyhow::Result;
use heddle_archive::compact::LEVEL;
use heddle_archive::format::is_current;
use heddle_archive::history::History;
use heddle_archive::holds;
use heddle_archive::sweep::Options;
use heddle_node::qemu::brought::EMULATOR;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::manifest::HOLD;
use serde_json::json;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Once, or again and again until Ctrl-C.
pub async fn run(cluster: &Cluster, command: Apply, format: Format) -> Result<u8> {
    open_cluster(cluster).await?;
    if command.keep.is_some_and(|keep| command.after.is_some_and(|after| keep < after)) {
        output::say(format_args!(
            "heddle: --keep is shorter than --after, so recordings are deleted before they are archived"
        ));
    }
    rounds(command.every, async || once(cluster, &command, format).await).await
}

async fn once(cluster: &Cluster, command: &Apply, format: Format) -> Result<u8> {
    let (ripe, expired) = choose(cluster, command).await?;
    let old = without_lost_labels(cluster, expired, command.dry_run).await?;
    if command.dry_run {
        let costs = Cost::of_each(&cluster.store, ripe.iter().chain(&old)).await?;
        let (of_ripe, of_old) = costs.split_at(ripe.len());
        let bytes = (
            of_ripe.iter().map(|cost| cost.here).sum(),
            of_old.iter().map(|cost| cost.here + cost.away).sum(),
        );
        return would(&ripe, &old, bytes, format);
    }
    for recording in &old {
        cluster.store.delete(recording.id()).await?;
        output::say(format_args!("deleted {} ({})", plain(&recording.manifest.name), recording.id().short()));
    }
    let swept = match old.is_empty() {
        true => OK,
        false => {
            sweep_and_report(cluster, Options { grace_period: GRACE_PERIOD, ..Options::default() }).await?.1
        }
    };
    let step = (ArchiveStep::Push { keeps_here: false }, &command.share);
    match steps::with_all(cluster, ripe, command.selector.to_string(), step, format).await? {
        // Also if the quota is reached: it makes room.
        code if command.compact && code != INTERRUPTED => {
            Ok(code.max(swept).max(compact(cluster, LEVEL, None, format).await?))
        }
        code => Ok(code.max(swept)),
    }
}

/// Leaves out the recordings whose archived labels the cluster has lost, because it was restored from an older copy.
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
            output::say(format_args!(
                "heddle: {} is not deleted, because the archive has a newer entry for it; run `heddle archive restore {}`",
                plain(&recording.manifest.name),
                archive.settings.url
            ));
        } else {
            deletable.push(recording);
        }
    }
    Ok(deletable)
}

/// The recordings to archive, and those to delete.
async fn choose(cluster: &Cluster, command: &Apply) -> Result<(Vec<Recording>, Vec<Recording>)> {
    let selected = match recordings::selected(cluster, &command.selector).await {
        Err(error) if code_of(&error) == NOTHING => {
            output::say(format_args!("heddle: {error:#}"));
            vec![]
        }
        selected => selected?,
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let is_older = |recording: &Recording, age: Option<Duration>| {
        age.is_some_and(|age| {
            now.saturating_sub(Duration::from_millis(recording.manifest.created_unix_ms)) > age
        })
    };
    // An emulator is older than the recordings that need it.
    let stays = |recording: &Recording| {
        [HOLD, EMULATOR].iter().any(|label| recording.manifest.labels.contains_key(*label))
    };
    let (old, mut ripe): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|recording| is_older(recording, command.keep) && !stays(recording));
    ripe.retain(|Recording { row, .. }| {
        !row.archived.as_ref().is_some_and(|there| there.shelved && is_current(row))
    });
    let mut young = ripe.iter().filter(|recording| !is_older(recording, command.after)).count();
    if let Some(room) = command.room {
        let costs = Cost::of_each(&cluster.store, ripe.iter().rev().take(young)).await?;
        young = fitting(costs.iter().map(|cost| cost.here), room);
    }
    ripe.truncate(ripe.len() - young);
    Ok((ripe, old))
}

fn would(ripe: &[Recording], old: &[Recording], bytes: (u64, u64), format: Format) -> Result<u8> {
    let names = |of: &[Recording]| -> Vec<String> {
        of.iter().map(|recording| recording.manifest.name.clone()).collect()
    };
    if output::is_for_programs(format) {
        let value = json!({
            "archive": names(ripe), "archive_bytes": bytes.0, "delete": names(old), "delete_bytes": bytes.1,
        });
        output::value(format, &value)?;
        return Ok(OK);
    }
    for (names, done) in [(names(ripe), "archived"), (names(old), "deleted")] {
        for name in names {
            output::line(format!("{}: would be {done}", plain(&name)))?;
        }
    }
    output::line(format!(
        "{} recordings would be archived, which frees up to {} bytes on each replica; {} deleted, up to {} bytes",
        ripe.len(),
        grouped(bytes.0),
        old.len(),
        grouped(bytes.1)
    ))?;
    Ok(OK)
}
