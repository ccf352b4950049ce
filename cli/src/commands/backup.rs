//! `heddle backup` and `heddle restore`: all that a cluster has, in a directory or bucket of its own.

use super::archive::{NOTES, YOUNG, notes_of, open, read_settings, restore, write_settings};
use crate::args::{Backup as Command, Format, Restore};
use crate::cluster::Cluster;
use crate::exit::{OK, UNEXPECTED, USAGE, coded};
use crate::output::{self, grouped};
use crate::progress::Progress;
use anyhow::{Context, Result};
use heddle_archive::backup::Backup;
use heddle_archive::format::{OWNERS, RECORDINGS};
use heddle_archive::settings::{BACKUP_NOTES, NOTE};
use heddle_archive::{Archive, Settings, notes};
use heddle_node::archive::{keep_emulator, pack};
use heddle_node::blocks::BlockCache;
use heddle_node::qemu::builds::offered;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, v1};
use heddle_store::StoreError;
use serde_json::json;
use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

/// Jobs and batches that have ended are kept as notes with this prefix.
const ENDED: &str = "ended/";

/// A directory as the URL that it has.
fn url_of(place: &str) -> Result<String> {
    let scheme = place.split_once(':').map(|(scheme, _)| scheme);
    if scheme.is_some_and(|scheme| ["file", "s3", "gs", "az"].contains(&scheme)) {
        return Ok(place.into());
    }
    let path = std::path::absolute(place).with_context(|| format!("{place:?} is no directory"))?;
    Ok(format!("file:{}", path.display()))
}

/// The place, which is this cluster's from the first backup on.
async fn place(cluster: &Cluster, url: &str) -> Result<Archive> {
    if read_settings(cluster, NOTE).await?.is_some_and(|archive| archive.url == url) {
        return Err(coded(
            USAGE,
            format!("{url} is the cluster's archive: a backup needs a place of its own"),
        ));
    }
    let note = format!("{BACKUP_NOTES}{}", Hash::of(url.as_bytes()).short());
    if let Some(settings) = read_settings(cluster, &note).await? {
        let archive = Archive { bucket: open(url)?, settings };
        // Another disk may be there by now, or somebody has emptied this one.
        if !archive.bucket.list(OWNERS).await?.is_empty() {
            archive.ensure_ours().await?;
            return Ok(archive);
        }
    }
    if !open(url)?.list(RECORDINGS).await?.is_empty() {
        return Err(coded(USAGE, format!("{url} has recordings of another cluster: choose an empty place")));
    }
    let archive = Archive::take(url).await?;
    write_settings(cluster, &note, &archive.settings).await?;
    Ok(archive)
}

/// The recordings that have ended, with the QEMUs that made them, as far as those are stored or installed here.
async fn rows(cluster: &Cluster) -> Result<Vec<v1::RecordingRow>> {
    let (mut known, mut builds) = (BTreeSet::new(), None);
    for row in cluster.store.list().await? {
        let manifest = Manifest::decode(&row.manifest)?;
        let is_emulator = manifest.labels.contains_key(heddle_node::qemu::brought::EMULATOR);
        if manifest.qemu().is_some() && !is_emulator && known.insert(manifest.build.clone()) {
            let builds = builds.get_or_insert_with(|| offered(&[]).0);
            if let Err(error) = keep_emulator(&cluster.store, builds, &manifest).await {
                output::say(format_args!("heddle: {} is not in the backup: {error:#}", manifest.build));
            }
        }
    }
    let mut rows = cluster.store.list().await?;
    rows.retain(|row| row.state != RecordingState::Recording);
    Ok(rows)
}

/// `heddle backup`.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    let archive = place(cluster, &url_of(&command.to)?).await?;
    let mut backup = Backup::open(&archive).await?;
    // Before the recordings: each result is of one that is listed then, or was deleted.
    let mut all = notes_of(cluster, &NOTES).await?;
    let ended = heddle_coordinator::ended::rows(&cluster.store).await?;
    all.extend(ended.into_iter().map(|row| (format!("{ENDED}{}", row.key), row.value.to_vec())));
    let rows = rows(cluster).await?;
    let blocks = BlockCache::new(cluster.store.clone());
    let (began, total) = (Instant::now(), rows.iter().map(|row| row.bytes_stored.max(1)).sum());
    let mut progress = Progress::new("backup", total);
    let (mut at, mut sent, mut new, mut kept) = (0, 0, 0, HashSet::new());
    for row in &rows {
        let manifest = Manifest::decode(&row.manifest)?;
        let (id, name) = (manifest.id, manifest.name.clone());
        let added = async {
            if !backup.has(row) {
                pack(&cluster.store, &blocks, row, manifest).await?;
            }
            backup.add(&cluster.store, row).await
        };
        match added.await {
            Ok(bytes) => {
                kept.insert(id);
                sent += bytes;
                new += u64::from(bytes > 0);
            }
            // It was deleted meanwhile.
            Err(_) if matches!(cluster.store.get(id).await, Err(StoreError::NotFound(_))) => {}
            Err(error) => return Err(error.context(format!("{name} is not in the backup"))),
        }
        at += row.bytes_stored.max(1);
        let rate = sent as f64 / 1e6 / began.elapsed().as_secs_f64().max(0.001);
        progress.at(at, &format!("{:.1} MB written, {rate:.1} MB/s{}", sent as f64 / 1e6, progress.left(at)));
    }
    drop(progress);
    notes::keep(&archive, &all).await?;
    let swept = backup.sweep(&kept, YOUNG).await?;
    let value = json!({
        "recordings": kept.len(), "new": new, "bytes_written": sent, "bytes_freed": swept.bytes,
        "seconds": began.elapsed().as_secs_f64(),
    });
    match format {
        Format::Json | Format::Yaml => output::value(format, &value)?,
        _ => output::line(format!(
            "{} recordings are in {}: {new} new or changed, {} bytes written, {} freed",
            kept.len(),
            archive.settings.url,
            grouped(sent),
            grouped(swept.bytes)
        ))?,
    }
    Ok(OK)
}

/// `heddle restore`.
pub async fn bring_back(cluster: &Cluster, command: Restore, format: Format) -> Result<u8> {
    let url = url_of(&command.from)?;
    let archive = Archive { bucket: restore::source(&url).await?, settings: Settings::default() };
    let (restored, failed) = restore::store_all(cluster, &archive, false).await?;
    match format {
        Format::Json | Format::Yaml => {
            output::value(format, &json!({ "recordings": restored, "failed": failed }))?;
        }
        _ => output::line(format!("restored {restored} of {} recordings from {url}", restored + failed))?,
    }
    Ok(if failed == 0 { OK } else { UNEXPECTED })
}
