//! Writes a recording into the archive: first the missing packs and the log, then the entry.
//!
//! Every step can be repeated. The store learns of packs as they arrive, so an interrupted push continues where it
//! stopped.

use crate::catalog::Catalog;
use crate::format::{
    Entry, LogPart, OBJECT_BYTES, PackPart, VERSION, is_incomplete, object_number, revision_of, to_pack_part,
};
use crate::history::History;
use crate::names::EntryName;
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::{entries, reuse};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::Archived;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, RecordingId, SnapshotPlace, v1};
use heddle_store::StoreClient;
use std::collections::{HashMap, HashSet};

/// The minimum number of bytes of packs that are uploaded before their locations are reported to the store.
const STEP_BYTES: u64 = 3 * OBJECT_BYTES as u64;
/// The maximum number of steps in which a recording's packs are uploaded. Each step asks the store for a list
/// of all the packs. To limit that cost, a large recording uploads more data per step.
const STEPS_MAX: u64 = 100;

/// The damaged data of an archived recording, which must be uploaded again.
#[derive(Default)]
pub(crate) struct Damage {
    /// The damaged objects. All of the recording's packs in them are uploaded again.
    pub objects: HashSet<u64>,
    /// Whether the log is damaged.
    pub has_log: bool,
    /// The packs that only a detached recording's entry listed, if that entry is lost.
    pub unlisted_packs: Option<Vec<v1::PackPlace>>,
}

impl Damage {
    fn has_packs(&self) -> bool {
        !self.objects.is_empty() || self.unlisted_packs.is_some()
    }
}

/// Uploads the data that is missing or damaged in the archive, and then writes a new entry.
pub(crate) async fn write(
    catalog: &Catalog,
    source: &Source<'_>,
    archive: &Archive,
    damage: &Damage,
) -> Result<(Archived, Entry)> {
    let store = source.store;
    let id = source.id;
    archive.ensure_ours().await?;
    catalog.ensure_recordings_checked().await?;
    // Read the existing entries before reading the recording's row from the store. Otherwise an entry built
    // from an outdated row could get a higher generation than an entry built from a newer row. If another
    // writer adds an entry after this read, both writers choose the same generation, and this write fails.
    let history = History::read(&archive.bucket, id).await?;
    let read_unix_ms = unix_ms();
    let row = store.get(id).await?;
    ensure!(row.state != RecordingState::Recording, "the recording is still in progress; end it first");
    ensure!(
        !is_incomplete(&row.manifest),
        "it lost blocks when the store was recovered; restore, import or delete it"
    );
    ensure!(
        !history.intact().any(|(_, entry)| row.archived.is_none() && entry.exceeds(&row)),
        "the cluster has only part of it, but the archive has the complete recording; run `heddle archive take-over {}`",
        archive.settings.url
    );
    // The check before a policy's deletion relies on the newest entry.
    ensure!(
        !(catalog.is_for_policy && history.has_other_labels(&row)),
        "the archive has newer labels for it than the cluster; run `heddle archive take-over {}`",
        archive.settings.url
    );
    let ((packs, pack_bytes), (log, log_bytes)) =
        tokio::try_join!(write_packs(source, archive, damage), write_log(source, archive, damage, &row))?;
    let known = match &row.archived {
        Some(archived) => archived.generation,
        // If the recording was deleted and then imported again, continue counting from the generation that it
        // had when it was deleted. If an operator later recovers its old entries, the new entries still have
        // higher generations.
        None => catalog.deletion(id).await?.map_or(0, |deletion| deletion.generation),
    };
    let generation = known.max(history.newest_name().map_or(0, |name| name.generation)) + 1;
    let entry = build_entry(&row, read_unix_ms, packs, log)?;
    // Another cluster may have taken the archive over during the upload.
    archive.ensure_ours().await?;
    archive.bucket.create_sealed(&own_entry(archive, id, generation).into(), &entry.encode()).await?;
    let request = v1::SetArchivedRequest {
        archived: Some(v1::ArchivedRow {
            generation,
            revision: entry.revision.to_vec().into(),
            unix_ms: entry.archived_unix_ms,
            bytes: entry.bytes(),
            shelved: false,
        }),
        last_chunk: row.last_chunk.clone(),
        log: entry.log.iter().map(log_place).collect::<Result<_>>()?,
        ..Default::default()
    };
    store.set_recording_archived(id, request).await?;
    let done = Archived {
        generation,
        bytes: entry.bytes(),
        moved_bytes: pack_bytes + log_bytes,
        ..Archived::default()
    };
    Ok((done, entry))
}

/// Uploads the missing packs. Returns the locations of all packs and the number of bytes uploaded.
async fn write_packs(
    source: &Source<'_>,
    archive: &Archive,
    damage: &Damage,
) -> Result<(Vec<PackPart>, u64)> {
    let lacks = |pack: &&v1::PackPlace| pack.object == 0 || damage.objects.contains(&pack.object);
    // The store cannot remember the new location of a pack without a row, so only the new entry has it.
    let mut moved = HashMap::<Bytes, v1::PackPlace>::new();
    let objects = Objects::new(archive.bucket.clone());
    let mut sent = 0;
    loop {
        let mut packs = list_packs(source.store, source.id, damage).await?;
        for pack in packs.iter_mut().filter(|pack| lacks(&&**pack)) {
            if let Some(copy) = moved.get(&pack.pack) {
                pack.clone_from(copy);
            }
        }
        let all: u64 = packs.iter().map(|pack| u64::from(pack.bytes)).sum();
        let until = sent + STEP_BYTES.max(all / STEPS_MAX);
        let mut step = vec![];
        let mut written = vec![];
        for pack in packs.iter().filter(lacks) {
            if sent >= until {
                break;
            }
            let copy = match damage.has_packs() {
                true => reuse::repaired_copy(&objects, Hash::from_slice(&pack.pack)?).await,
                false => None,
            };
            let copy = copy.and_then(|copy| {
                Some(v1::PackPlace { object: object_number(&copy.object)?, from: copy.from, ..pack.clone() })
            });
            match copy.filter(|copy| !lacks(&copy)) {
                Some(copy) => written.push(copy),
                None => {
                    sent += u64::from(pack.bytes);
                    step.push(pack.clone());
                }
            }
        }
        if step.is_empty() && written.is_empty() {
            return Ok((packs.iter().map(to_pack_part).collect::<Result<_>>()?, sent));
        }
        for pack in source.copy_packs(&archive.bucket, step).await? {
            if damage.has_packs() {
                reuse::remember_repair(to_pack_part(&pack)?);
            }
            written.push(pack);
        }
        moved.extend(written.iter().map(|pack| (pack.pack.clone(), pack.clone())));
        // Another recording that shares some of these packs may have been archived in the meantime. The store
        // keeps the first location reported for each pack, so read the locations from the store again.
        let packs = list_packs(source.store, source.id, damage).await?;
        let lacking: HashSet<_> = packs.iter().filter(lacks).map(|pack| &pack.pack[..]).collect();
        written.retain(|pack| lacking.contains(&pack.pack[..]));
        source.store.set_packs_archived(written).await?;
    }
}

/// Returns all packs of a recording.
pub(crate) async fn list_packs(
    store: &StoreClient,
    id: RecordingId,
    damage: &Damage,
) -> Result<Vec<v1::PackPlace>> {
    let Some(unlisted) = &damage.unlisted_packs else { return Ok(store.packs(id).await?.0) };
    let mut packs = store.locate(id).await?.packs;
    let with_rows: HashSet<Bytes> = packs.iter().map(|pack| pack.pack.clone()).collect();
    packs.extend(unlisted.iter().filter(|pack| !with_rows.contains(&pack.pack)).cloned());
    Ok(packs)
}

/// Uploads the log unless the archive has it. Returns its locations and the number of bytes uploaded.
async fn write_log(
    source: &Source<'_>,
    archive: &Archive,
    damage: &Damage,
    row: &v1::RecordingRow,
) -> Result<(Vec<LogPart>, u64)> {
    if let Some(archived) = row.archived.as_ref().filter(|_| !damage.has_log)
        && let Ok(before) =
            entries::read_one(&archive.bucket, &own_entry(archive, source.id, archived.generation)).await
        && before.has_log_of(row)
    {
        return Ok((before.log, 0));
    }
    let log = source.copy_log(&archive.bucket, row).await?;
    let sent = log.iter().map(|part| u64::from(part.bytes)).sum();
    Ok((log, sent))
}

fn log_place(part: &LogPart) -> Result<v1::LogPlace> {
    let object = object_number(&part.object).context("the log has an invalid object name")?;
    Ok(v1::LogPlace { object, from: part.from, chunks: part.chunks })
}

/// Returns the name of an entry that this cluster wrote.
pub(crate) fn own_entry(archive: &Archive, recording: RecordingId, generation: u64) -> EntryName {
    EntryName { recording, generation, owner: archive.settings.owner.clone() }
}

pub(crate) fn build_entry(
    row: &v1::RecordingRow,
    archived_unix_ms: u64,
    packs: Vec<PackPart>,
    log: Vec<LogPart>,
) -> Result<Entry> {
    let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from);
    Ok(Entry {
        version: VERSION,
        recording: RecordingId::from_slice(&row.recording)?,
        revision: revision_of(row),
        archived_unix_ms,
        state: row.state.clone(),
        events: row.committed_events,
        icount: row.committed_icount,
        last_chunk: Hash::from_slice(&row.last_chunk)?,
        anchor: Hash::from_slice(&row.rewritten_from)?,
        manifest: String::from_utf8(row.manifest.to_vec())
            .context("the recording's manifest is not valid UTF-8")?,
        snapshots: snapshots.collect::<Result<_, _>>()?,
        log,
        packs,
    })
}
