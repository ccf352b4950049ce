//! `heddle archive`: recordings in an object store.

pub mod cost;
pub mod restore;
mod rules;
pub mod steps;

use super::findings;
use super::get::away;
use super::recordings::Recording;
use crate::args::{Archive as Command, Format};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::progress::Progress;
use anyhow::{Context, Result};
use heddle_archive::format::{RECORDINGS, revision_of};
use heddle_archive::settings::NOTE;
use heddle_archive::sweep::sweep;
use heddle_archive::{Archive, Bucket, Settings, notes};
use heddle_node::archive::of_cluster;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::v1;
use serde_json::{Value, json};
use std::time::Duration;

/// What the coordinator keeps for users, and goes with the recordings.
pub(super) const NOTES: [&str; 4] = ["findings/", "accepted/", "judged/", "proved/"];

/// The note that has the archive's size, for those who have no credentials to list it.
const BYTES_NOTE: &str = "archive/bytes";

/// What nobody names may be on its way, if it is younger.
pub(super) const YOUNG: Duration = Duration::from_secs(3600);

/// Runs one of its commands.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    match command {
        Command::Set { url, limit, quota } => set(cluster, &url, limit, quota).await,
        Command::Push { of, keep_here } => {
            steps::run(cluster, of, ArchiveStep::Push { keeps_here: keep_here }, format).await
        }
        Command::Apply(command) => rules::run(cluster, command, format).await,
        Command::Pull { of } => steps::run(cluster, of, ArchiveStep::Pull, format).await,
        Command::Verify { of } => steps::run(cluster, of, ArchiveStep::Verify, format).await,
        Command::Compact { level, limit } => compact(cluster, level, limit, format).await,
        Command::Sweep { dry_run, older_than } => {
            let archive = open_cluster(cluster).await?;
            let swept = sweep(&cluster.store, &archive, older_than, dry_run).await?;
            if !dry_run {
                measure(cluster, &archive).await?;
            }
            let value = json!({ "entries": swept.entries, "objects": swept.objects, "bytes": swept.bytes });
            match format {
                Format::Json | Format::Yaml => output::value(format, &value)?,
                _ => output::line(format!(
                    "{} {} entries and {} objects, {} bytes",
                    if dry_run { "would free" } else { "freed" },
                    swept.entries,
                    swept.objects,
                    output::grouped(swept.bytes)
                ))?,
            }
            Ok(OK)
        }
        Command::Restore { url } => restore::take_over(cluster, &url).await,
    }
}

/// A wrong address is found before anything is kept.
pub(super) fn open(url: &str) -> Result<Bucket> {
    Bucket::make(url).map_err(|error| coded(USAGE, format!("{error:#}")))
}

async fn settings(cluster: &Cluster) -> Result<Option<Settings>> {
    read_settings(cluster, NOTE).await
}

pub(super) async fn read_settings(cluster: &Cluster, note: &str) -> Result<Option<Settings>> {
    let notes = findings::notes(&cluster.coordinator, note).await?;
    let note = notes.first().map(|note| serde_json::from_slice(&note.value));
    note.transpose().context("read the archive's settings")
}

async fn keep(cluster: &Cluster, settings: &Settings) -> Result<()> {
    write_settings(cluster, NOTE, settings).await
}

pub(super) async fn write_settings(cluster: &Cluster, note: &str, settings: &Settings) -> Result<()> {
    let value = serde_json::to_vec(settings)?.into();
    let note = v1::NoteRequest { key: note.into(), value };
    cluster.coordinator.clone().note(note).await.map_err(away)?;
    Ok(())
}

async fn set(cluster: &Cluster, url: &str, limit: Option<u64>, quota: Option<u64>) -> Result<u8> {
    let known = settings(cluster).await?;
    let limited = |settings: Settings| Settings {
        bytes_per_second: limit.or(settings.bytes_per_second).filter(|bytes| *bytes > 0),
        quota_bytes: quota.or(settings.quota_bytes).filter(|bytes| *bytes > 0),
        ..settings
    };
    if let Some(known) = known.as_ref().filter(|known| known.url == url) {
        keep(cluster, &limited(known.clone())).await?;
        eprintln!("the archive is at {url} already");
        return Ok(OK);
    }
    if let Some(known) = known {
        let mut archived = 0;
        for row in cluster.store.list().await? {
            // It may share packs with one that was archived.
            let cost = cost::Cost::of(&cluster.store, &row, |_| true).await?;
            archived += u64::from(row.archived.is_some() || cost.away > 0 || cost.unsent < cost.here);
        }
        if archived > 0 {
            let text = format!(
                "{archived} recordings have bytes in the archive at {}: delete them first, or use a new cluster",
                known.url
            );
            return Err(coded(USAGE, text));
        }
    }
    let there = open(url)?.list(RECORDINGS).await?.len();
    if there > 0 {
        let text =
            format!("the archive at {url} has recordings of another cluster: heddle archive restore {url}");
        return Err(coded(USAGE, text));
    }
    let archive = Archive::take(url).await?;
    keep(cluster, &limited(archive.settings)).await?;
    eprintln!("the archive is at {url}");
    Ok(OK)
}

/// The cluster's archive: that it has none is said once, and not for each recording.
pub(super) async fn open_cluster(cluster: &Cluster) -> Result<Archive> {
    of_cluster(&cluster.coordinator).await.map_err(|error| match error.downcast() {
        Ok(status) => away(status),
        Err(error) => coded(USAGE, format!("{error:#}")),
    })
}

async fn compact(cluster: &Cluster, level: i32, limit: Option<u64>, format: Format) -> Result<u8> {
    let mut archive = open_cluster(cluster).await?;
    archive.bucket =
        archive.bucket.held_to(limit.or(archive.settings.bytes_per_second).filter(|bytes| *bytes > 0));
    let mut progress = None;
    let done = heddle_archive::compact::compact(&archive, level, |done| {
        progress
            .get_or_insert_with(|| Progress::new("compacting", done.bytes_wanted))
            .at_byte(done.bytes_before);
    })
    .await?;
    drop(progress);
    for object in &done.damaged {
        output::say(format_args!(
            "heddle: object {object} is damaged, and stays as it is: `heddle archive verify` mends its recordings"
        ));
    }
    let (before, after, all) = (done.bytes_before, done.bytes_after, measure(cluster, &archive).await?);
    let value = json!({ "objects": done.objects, "bytes_before": before, "bytes_after": after, "archive_bytes": all });
    let [before, after, all] = [before, after, all].map(output::grouped);
    match format {
        Format::Json | Format::Yaml => output::value(format, &value)?,
        _ => output::line(format!(
            "compacted {} objects from {before} to {after} bytes; the archive has {all}",
            done.objects
        ))?,
    }
    Ok(OK)
}

/// Puts the results and findings of all recordings into the archive.
async fn keep_notes(cluster: &Cluster) -> Result<()> {
    let archive = open_cluster(cluster).await?;
    notes::keep(&archive, &notes_of(cluster, &NOTES).await?).await?;
    measure(cluster, &archive).await.map(drop)
}

/// Finds out and notes what the archive takes.
async fn measure(cluster: &Cluster, archive: &Archive) -> Result<u64> {
    let bytes = archive.bytes().await?;
    let note = v1::NoteRequest { key: BYTES_NOTE.into(), value: bytes.to_string().into() };
    cluster.coordinator.clone().note(note).await.map_err(away)?;
    Ok(bytes)
}

pub(super) async fn notes_of(cluster: &Cluster, prefixes: &[&str]) -> Result<Vec<(String, Vec<u8>)>> {
    let mut all = vec![];
    for prefix in prefixes {
        let of_prefix = findings::notes(&cluster.coordinator, prefix).await?;
        all.extend(of_prefix.into_iter().map(|note| (note.key, note.value.to_vec())));
    }
    Ok(all)
}

/// The cluster's archive, as it is listed.
pub async fn rows(cluster: &Cluster) -> Result<Vec<Value>> {
    let Some(settings) = settings(cluster).await? else { return Ok(vec![]) };
    let rows = cluster.store.list().await?;
    let archived = || rows.iter().filter_map(|row| Some((row, row.archived.as_ref()?)));
    let is_behind = |(row, archived): &(&v1::RecordingRow, &v1::ArchivedRow)| {
        archived.revision[..] != revision_of(row).0[..]
    };
    let measured = findings::notes(&cluster.coordinator, BYTES_NOTE).await?;
    Ok(vec![json!({
        "name": settings.url,
        "recordings": archived().count(),
        "behind": archived().filter(is_behind).count(),
        "shelved": archived().filter(|(_, archived)| archived.shelved).count(),
        "bytes": measured.first().and_then(|note| serde_json::from_slice::<u64>(&note.value).ok()),
        "not_archived": rows.iter().filter(|row| row.archived.is_none()).count(),
        "owner": settings.owner,
        "epoch": settings.epoch,
        "bytes_per_second": settings.bytes_per_second,
        "quota_bytes": settings.quota_bytes,
    })])
}

/// What is said of a recording's place in the archive.
pub fn of_recording(recording: &Recording) -> Value {
    match &recording.row.archived {
        None => Value::Null,
        Some(archived) => json!({
            "generation": archived.generation,
            "bytes": archived.bytes,
            "unix_ms": archived.unix_ms,
            "is_current": archived.revision[..] == revision_of(&recording.row).0[..],
            "is_here": !archived.shelved,
        }),
    }
}
