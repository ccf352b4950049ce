//! Storing what another cluster has written: `heddle archive restore` goes on with its archive, `heddle restore` copies.

use super::{NOTES, keep, notes_of, settings};
use crate::cluster::Cluster;
use crate::commands::get::away;
use crate::exit::{NOTHING, OK, UNEXPECTED, USAGE, coded};
use crate::output;
use crate::progress::Progress;
use anyhow::{Context, Result};
use heddle_archive::format::OWNERS;
use heddle_archive::objects::Objects;
use heddle_archive::{Archive, Bucket, entries, notes};
use heddle_node::archive::restore::{adopt, copy};
use heddle_proto::v1;
use std::collections::HashSet;

/// A place that has an archive or a backup.
pub async fn source(url: &str) -> Result<Bucket> {
    let bucket = Bucket::open(url).map_err(|error| coded(USAGE, format!("{error:#}")))?;
    match bucket.list(OWNERS).await?.is_empty() {
        true => Err(coded(NOTHING, format!("{url} has no archive and no backup"))),
        false => Ok(bucket),
    }
}

/// Makes an archive this cluster's, and stores what is there. Asked again, it goes on with what is left.
pub async fn take_over(cluster: &Cluster, url: &str) -> Result<u8> {
    let bucket = source(url).await?;
    let archive = match settings(cluster).await? {
        Some(known) if known.url != url => {
            return Err(coded(USAGE, "this cluster has another archive: restore into a new one"));
        }
        Some(settings) => Archive { bucket, settings },
        None => Archive::take(url).await?,
    };
    // The other cluster may have freed what this one's rows name.
    archive.ensure_ours().await.context("restore into a new cluster")?;
    let (restored, failed) = store_all(cluster, &archive, true).await?;
    super::measure(cluster, &archive).await?;
    eprintln!("restored {restored} of {} recordings from {url}", restored + failed);
    Ok(if failed == 0 { OK } else { UNEXPECTED })
}

/// Stores the notes and recordings that others have written; how many recordings were stored, and how many were not.
pub async fn store_all(cluster: &Cluster, archive: &Archive, adopts: bool) -> Result<(u64, u64)> {
    // Notes first, since the next push replaces them. What is known here is newer.
    if !adopts || settings(cluster).await?.is_none() {
        let notes = notes::newest(archive)
            .await
            .context("read results and findings; to go on without them, remove notes/ there")?;
        let known: HashSet<String> =
            notes_of(cluster, &NOTES).await?.into_iter().map(|(key, _)| key).collect();
        for (key, value) in notes.into_iter().filter(|(key, _)| !known.contains(key)) {
            cluster
                .coordinator
                .clone()
                .note(v1::NoteRequest { key, value: value.into() })
                .await
                .map_err(away)?;
        }
    }
    if adopts {
        keep(cluster, &archive.settings).await?;
    }
    let mut names = Vec::from_iter(entries::newest(archive).await?.into_values());
    names.retain(|name| name.owner != archive.settings.owner);
    names.sort_by_key(|name| name.recording);
    let (objects, total, mut failed) = (Objects::new(archive.bucket.clone()), names.len() as u64, 0);
    let mut progress = Progress::new("restoring", total);
    for (number, name) in (1..).zip(&names) {
        let restored = async {
            let entry = entries::one(&archive.bucket, &name.to_string()).await?;
            copy(&cluster.store, &cluster.coordinator, &objects, &entry).await?;
            if adopts { adopt(&cluster.store, archive, &entry).await } else { Ok(()) }
        };
        if let Err(error) = restored.await {
            failed += 1;
            output::say(format_args!("heddle: {} is not restored: {error:#}", name.recording.short()));
        }
        progress.at(number, &format!("{number} of {total}{}", progress.left(number)));
    }
    Ok((total - failed, failed))
}
