//! Recovers a replica at startup: scans the journal, validates the catalog and rebuilds the Raft logs.
//!
//! The source of truth is the newest complete checkpoint together with the entries after it. The catalog on
//! disk is used only if it records that checkpoint's number and is not ahead of the logs. Otherwise it is
//! discarded and rebuilt.

use crate::error::Error;
use crate::journal::disk::Disk;
use crate::journal::{Frame, FrameKind, Journal, JournalConfig, Location, Scanned, Segments};
use crate::raft::checkpoint_policy::RecoveredCheckpoint;
use crate::raft::log::{FIRST, decode_hard_state};
use crate::raft::log_recovery::RecoveredLog;
use crate::raft::{Core, CoreConfig, Group};
use crate::state::apply::InjectedFault;
use crate::state::catalog::{Catalog, Changes};
use crate::state::checkpoint::{CarriedEntry, CheckpointEnd, checkpoint_frames, decode_end, decode_rows};
use crate::state::maintenance;
use crate::state::rows::Rows;
use crate::state::schema::{GroupRow, Key, VERSION, decode, encode};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::ConfState;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The highest valid entry index. It is far above any real value, and low enough that adding to it cannot
/// overflow.
const INDEX_MAX: u64 = u64::MAX >> 1;

/// The state of one group that the journal scan has found so far.
struct ScannedGroup {
    /// The `Rows` frames since the last completed checkpoint, each with whether it is intact.
    rows: Vec<(Location, bool)>,
    /// The newest completed checkpoint, with the locations of its `Rows` frames.
    base: Option<(CheckpointEnd, Vec<Location>)>,
    log: RecoveredLog,
    /// The index and location of each entry whose data is damaged or was not read.
    unverified: Vec<(u64, Location)>,
}

/// Recovers a replica from its journal. `voters` is the initial membership of a new cluster, and is used only
/// if the journal is empty. It must be empty for a replica that joins an existing cluster.
pub fn open(
    disk: Arc<dyn Disk>,
    journal_config: JournalConfig,
    rows: Arc<dyn Rows>,
    config: CoreConfig,
    groups: u32,
    voters: &[u64],
) -> Result<(Core, Journal), Error> {
    let mut scanned: Vec<Scanned> = vec![];
    let mut since_checkpoint = 0;
    let mut journal = Journal::open(disk, journal_config, |mut found| {
        // Every checkpoint ends with a `ScanFrom` frame.
        let is_end = found.frame.kind == FrameKind::ScanFrom;
        since_checkpoint = if is_end { 0 } else { since_checkpoint + found.frame.bytes() as u64 };
        // Drop the data of entries and rows, which is read again when it is needed. Copy the data of other
        // frames, because a slice would keep the scan's whole read buffer in memory.
        found.frame.data = match found.frame.kind {
            FrameKind::Entry | FrameKind::Rows => Bytes::new(),
            FrameKind::Bulk | FrameKind::Opening | FrameKind::ScanFrom => return,
            _ => Bytes::copy_from_slice(&found.frame.data),
        };
        scanned.push(found);
    })?;
    let segments = journal.segments();
    let cache = config.cache_bytes / groups as usize;
    let new = |_| ScannedGroup {
        rows: vec![],
        base: None,
        log: RecoveredLog::new(segments.clone(), cache),
        unverified: vec![],
    };
    let mut found: Vec<ScannedGroup> = (0..groups).map(new).collect();
    let mut numbers = BTreeMap::new();
    for scanned in carried_entries(&scanned, segments.scan_from()).into_iter().chain(scanned) {
        // Injected bug: drop a damaged entry as if it had never been synced.
        let is_entry = matches!(scanned.frame.kind, FrameKind::Entry | FrameKind::ConfChange);
        if config.injected_fault == InjectedFault::DamageTakenForTail && is_entry && !scanned.is_intact {
            continue;
        }
        take(&mut found, &mut numbers, scanned, groups)?;
    }
    if found.iter().all(|group| group.base.is_none()) && !voters.is_empty() {
        bootstrap(&mut journal, &mut found, &mut numbers, voters)?;
    }
    // A checkpoint is complete only if every group's part of it is complete.
    let number = numbers.iter().rev().find(|(_, count)| **count == groups).map_or(0, |(number, _)| *number);
    let catalog = Catalog::with_journal(rows, segments.clone());
    if !is_catalog_usable(&catalog, &found, number)? {
        rebuild(&catalog, &found, &segments, number)?;
    }
    for (id, group) in found.iter().enumerate() {
        let applied = catalog.group(id as u32)?.applied;
        // Damage does not matter in an entry that was applied, replaced or truncated.
        let is_needed = |(index, at): &&(u64, Location)| {
            *index > applied && group.log.contiguous.location(*index) == Some(*at)
        };
        for (index, at) in group.unverified.iter().filter(is_needed) {
            segments.read(*at).map_err(|error| match error {
                Error::Corrupt { path, offset, .. } => {
                    let what = format!("entry {index} of group {id} is damaged and was not applied yet");
                    Error::Corrupt { path, offset, what }
                }
                error => error,
            })?;
        }
    }
    catalog.count_live()?;
    let bases = found.iter().filter_map(|group| group.base.as_ref());
    let checkpoint_size = bases.flat_map(|(_, rows)| rows).map(|at| u64::from(at.bytes)).sum();
    let groups: Result<Vec<Group>, Error> = found
        .into_iter()
        .enumerate()
        .map(|(id, found)| {
            let row = catalog.group(id as u32)?;
            Group::new(id as u32, &config, found.log.contiguous, &row)
        })
        .collect();
    let checkpoint = RecoveredCheckpoint { number, size: checkpoint_size, written_since: since_checkpoint };
    let core = Core::new(config, groups?, catalog, segments, &checkpoint);
    Ok((core, journal))
}

/// Returns the entries that each group's last checkpoint carries from before segment `scan_from`, as if the scan had
/// found them. That checkpoint may have been interrupted, and then also lists entries that the scan has found.
fn carried_entries(scanned: &[Scanned], scan_from: u64) -> Vec<Scanned> {
    let mut carried = BTreeMap::new();
    for Scanned { frame, .. } in scanned.iter().filter(|found| found.frame.kind == FrameKind::Checkpoint) {
        // `take` reports a damaged frame. The number 0 marks a snapshot from the leader.
        if let Some((CheckpointEnd { number: 1.., .. }, entries)) = decode_end(&frame.data) {
            carried.insert(frame.group, entries);
        }
    }
    let mut found = vec![];
    for (group, entries) in carried {
        for CarriedEntry { index, term, is_conf_change, at } in entries {
            let kind = if is_conf_change { FrameKind::ConfChange } else { FrameKind::Entry };
            let frame = Frame { kind, group, term, index, data: Bytes::new() };
            found.extend((at.segment < scan_from).then_some(Scanned {
                frame,
                at,
                is_intact: true,
                is_read: false,
            }));
        }
    }
    found
}

fn take(
    found: &mut [ScannedGroup],
    numbers: &mut BTreeMap<u64, u32>,
    scanned: Scanned,
    groups: u32,
) -> Result<(), Error> {
    let Scanned { frame, at, is_intact, is_read } = scanned;
    let Some(group) = found.get_mut(frame.group as usize) else {
        return Err(Error::Row(format!(
            "the journal has a frame of group {}, but there are {groups} groups",
            frame.group
        )));
    };
    let damaged = |what: &str| Error::Corrupt {
        path: format!("segment {:016x}", at.segment).into(),
        offset: u64::from(at.offset),
        what: format!("{what} of group {} is damaged", frame.group),
    };
    match frame.kind {
        FrameKind::Entry | FrameKind::ConfChange => {
            if !(1..=INDEX_MAX).contains(&frame.index) {
                return Err(damaged("an entry's index"));
            }
            if !is_intact || !is_read {
                group.unverified.push((frame.index, at));
            }
            group.log.add_recovered(frame.index, frame.term, frame.kind, at);
        }
        FrameKind::HardState => {
            if !is_intact {
                return Err(damaged("a hard state"));
            }
            group.log.contiguous.set_hard_state(decode_hard_state(&frame));
        }
        FrameKind::Rows => group.rows.push((at, is_intact)),
        FrameKind::Checkpoint => {
            if !is_intact {
                return Err(damaged("a checkpoint"));
            }
            let (end, _) = decode_end(&frame.data).ok_or_else(|| damaged("the end of a checkpoint"))?;
            if end.group.applied > INDEX_MAX {
                return Err(damaged("the end of a checkpoint"));
            }
            let mut rows = std::mem::take(&mut group.rows);
            // Discard the leading frames, which are left over from an interrupted checkpoint.
            let extra = rows.len().saturating_sub(end.frames as usize);
            rows.drain(..extra);
            if rows.len() != end.frames as usize {
                return Ok(());
            }
            if rows.iter().any(|(_, is_intact)| !is_intact) {
                return Err(damaged("a checkpoint"));
            }
            let rows = rows.into_iter().map(|(at, _)| at).collect();
            if end.number > 0 {
                *numbers.entry(end.number).or_default() += 1;
            }
            let is_newer =
                group.base.as_ref().is_none_or(|(base, _)| base.group.applied <= end.group.applied);
            if is_newer {
                // If this checkpoint is a snapshot from the leader and does not match the local log, this
                // call discards the log.
                group.log.start_after(end.group.applied, end.group.term);
                group.base = Some((end, rows));
            }
        }
        FrameKind::Opening | FrameKind::Bulk | FrameKind::ScanFrom => {}
    }
    Ok(())
}

/// Writes the first checkpoint of a new cluster, which has the initial membership and no rows.
fn bootstrap(
    journal: &mut Journal,
    found: &mut [ScannedGroup],
    numbers: &mut BTreeMap<u64, u32>,
    voters: &[u64],
) -> Result<(), Error> {
    let conf = ConfState::from((voters.to_vec(), vec![]));
    let conf = conf.write_to_bytes().map_err(|error| Error::Row(error.to_string()))?;
    let row = GroupRow { applied: FIRST.index, term: FIRST.term, conf };
    let ids = 0..found.len() as u32;
    let frames: Vec<Frame> =
        ids.clone().flat_map(|id| checkpoint_frames(id, 1, &row, std::iter::empty())).collect();
    let places = journal.append(&frames)?;
    for (frame, at) in frames.into_iter().zip(places) {
        take(found, numbers, Scanned { frame, at, is_intact: true, is_read: true }, ids.end)?;
    }
    Ok(())
}

/// Returns whether the stored catalog can be used. It must record the checkpoint `number`, and each group's
/// applied index must lie between the group's checkpoint and the end of its log.
fn is_catalog_usable(catalog: &Catalog, found: &[ScannedGroup], number: u64) -> Result<bool, Error> {
    // Reads a row. Unlike `Catalog::get`, this does not mark the catalog as failed on a decoding error,
    // because the caller then rebuilds the catalog.
    fn row<T: DeserializeOwned>(catalog: &Catalog, key: &Key) -> Option<T> {
        decode(&key.0, &catalog.raw(&key.0).ok()??).ok()
    }
    let is_right = row(catalog, &Key::version()) == Some(VERSION)
        && row(catalog, &Key::checkpoint()).unwrap_or(0) == number;
    if !is_right {
        return Ok(false);
    }
    for (id, group) in found.iter().enumerate() {
        let Some(row) = row::<GroupRow>(catalog, &Key::group(id as u32)) else { return Ok(false) };
        let base = group.base.as_ref().map_or(0, |(end, _)| end.group.applied);
        if row.applied > group.log.contiguous.last() || row.applied < base {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Clears the catalog and refills it from each group's newest checkpoint.
fn rebuild(catalog: &Catalog, found: &[ScannedGroup], segments: &Segments, number: u64) -> Result<(), Error> {
    if catalog.raw(&Key::version().0)?.is_some() {
        tracing::warn!(number, "the catalog does not match the journal; rebuilding it from a checkpoint");
    }
    let rows = catalog.rows();
    let mut gone = Changes::new();
    maintenance::visit(&**rows, (vec![], vec![0xff; 8]), |key, _| {
        gone.insert(key, None);
        if gone.len() >= 8192 {
            rows.apply(&std::mem::take(&mut gone))?;
        }
        Ok(())
    })?;
    rows.apply(&gone)?;
    for (id, group) in found.iter().enumerate() {
        let Some((end, places)) = &group.base else { continue };
        for at in places {
            let bytes = segments.read(*at)?;
            rows.apply(&decode_rows(&bytes)?.into_iter().map(|(key, value)| (key, Some(value))).collect())?;
        }
        let row = Changes::from([(Key::group(id as u32).0, Some(encode(&end.group)))]);
        rows.apply(&row)?;
    }
    maintenance::store_checkpoint_number(&**rows, number)?;
    // Sync now, so that a full disk is noticed while the caller can still fall back to a catalog in memory.
    rows.sync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::disk::Directory;
    use crate::raft::log::hard_state_frame;
    use crate::state::rows::MemRows;
    use raft::eraftpb::HardState;
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    const CONFIG: JournalConfig =
        JournalConfig { segment_bytes: 256 << 10, reserve_bytes: 0, in_background: false };

    fn open(dir: &Path) -> Result<(Core, Journal), Error> {
        let disk = Arc::new(Directory::open(dir)?);
        super::open(disk, CONFIG, Arc::new(MemRows::default()), CoreConfig::new(1, 1), 1, &[1, 2, 3])
    }

    fn entry(term: u64, index: u64) -> Frame {
        let data = Bytes::from(vec![term as u8; 300]);
        Frame { kind: FrameKind::Entry, group: 0, term, index, data }
    }

    #[test]
    fn verifies_unapplied_long_entry_in_closed_segment() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        let mut journal =
            Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), CONFIG, |_| {}).unwrap();
        let long = |index| Frame { data: Bytes::from(vec![7; 100_000]), ..entry(1, index) };
        let places: Vec<Location> =
            (2..8).flat_map(|index| journal.append(&[long(index)]).unwrap()).collect();
        drop(journal);
        assert!(places[0].segment < places[5].segment);
        let (core, _journal) = open(dir.path()).unwrap();
        assert_eq!(
            (core.groups()[0].node.store().last(), core.groups()[0].node.store().location(2)),
            (7, Some(places[0]))
        );
        drop((core, _journal));
        flip(dir.path(), places[1]);
        let error = open(dir.path()).err().unwrap();
        assert!(error.to_string().contains("entry 3 of group 0 is damaged"), "{error}");
    }

    /// Corrupts the first byte at a location.
    fn flip(dir: &Path, at: Location) {
        let path = dir.join(format!("{:016x}.seg", at.segment));
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        let at = u64::from(at.offset);
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
    }

    #[test]
    fn damaged_entry_is_fatal_only_if_it_is_still_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        let mut journal =
            Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), CONFIG, |_| {}).unwrap();
        let hard_state = HardState { term: 2, commit: 1, ..HardState::default() };
        let frames = [entry(1, 2), entry(1, 3), entry(2, 2), hard_state_frame(0, &hard_state)];
        let places: Vec<Location> =
            frames.iter().flat_map(|frame| journal.append(std::slice::from_ref(frame)).unwrap()).collect();
        drop(journal);
        // The entry of term 2 replaced the first entry of term 1 and truncated the second.
        flip(dir.path(), places[0]);
        flip(dir.path(), places[1]);
        let (core, journal) = open(dir.path()).unwrap();
        assert_eq!(core.groups()[0].node.store().location(2), Some(places[2]));
        assert_eq!(core.groups()[0].node.store().last(), 2);
        drop((core, journal));
        flip(dir.path(), places[2]);
        let error = open(dir.path()).err().unwrap();
        assert!(error.to_string().contains("entry 2 of group 0 is damaged"), "{error}");
    }
}
