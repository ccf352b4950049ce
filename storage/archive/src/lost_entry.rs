//! Finds the data of a detached recording whose entry is lost or corrupt.
//!
//! The store then knows only the numbers of the recording's objects. Packs and chunks describe themselves, so the entry
//! can be rebuilt from those objects. It may list some packs of other recordings too.

use crate::bases;
use crate::bucket::Bucket;
use crate::compacted::SplitPack;
use crate::format::{Entry, LogPart, PackPart, labels_of, object_name, object_number, revision_of};
use crate::names::Name;
use crate::write::build_entry;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::query::SymbolFile;
use heddle_proto::{ChunkHeader, Hash, RecordingId, v1};
use std::collections::HashMap;

/// The contents of a data object.
pub(crate) enum Contents {
    Packs(Vec<PackPart>),
    Log { recording: RecordingId, end_event: u64, part: LogPart },
}

/// Reads a plain or a compacted object, and lists its contents. Returns `None` if it is corrupt.
pub(crate) async fn contents(bucket: &Bucket, name: &Name) -> Result<Option<Contents>> {
    Ok(match name {
        Name::Compacted(number) => bases::head(bucket, *number).await?.map(|(head, _)| {
            let object = object_name(*number);
            let packs = head.packs.iter();
            Contents::Packs(
                packs
                    .map(|one| PackPart {
                        pack: one.pack,
                        object: object.clone(),
                        from: one.from,
                        bytes: one.bytes,
                    })
                    .collect(),
            )
        }),
        Name::Data(number) => {
            let bytes = bucket.get(name).await?;
            packs_in(*number, &bytes).or_else(|| log_in(*number, &bytes))
        }
        _ => None,
    })
}

/// An entry that was rebuilt from a recording's objects.
pub(crate) struct Rebuilt {
    pub entry: Entry,
    /// The first object that could not be read, in which case the entry may lack packs.
    damaged: Option<u64>,
}

impl Rebuilt {
    /// Rebuilds the entry of the recording in `row`.
    pub(crate) async fn read(bucket: &Bucket, row: &v1::RecordingRow, objects: &[u64]) -> Result<Rebuilt> {
        let mut packs = vec![];
        let mut log = vec![];
        let mut damaged = None;
        for &object in objects {
            let mut found = None;
            for name in [Name::Data(object), Name::Compacted(object)] {
                if found.is_none() && bucket.has(&name).await? {
                    found = contents(bucket, &name).await?;
                }
            }
            match found {
                Some(Contents::Packs(parts)) => packs.extend(parts),
                Some(Contents::Log { end_event, part, .. }) => log.push((end_event, part)),
                None => damaged = damaged.or(Some(object)),
            }
        }
        log.sort_by_key(|(end_event, _)| *end_event);
        let entry = build_entry(row, 0, packs, log.into_iter().map(|(_, part)| part).collect())?;
        Ok(Rebuilt { entry, damaged })
    }

    /// Returns the recording's packs. Those that were not found have no object. `copies` are its other entries, which
    /// are needed if an object is damaged.
    pub(crate) fn packs<'a>(
        &self,
        row: &v1::RecordingRow,
        copies: impl Iterator<Item = &'a Entry> + Clone,
    ) -> Result<Vec<v1::PackPlace>> {
        let symbols = |entry: &Entry| labels_of(entry.manifest.as_bytes()).remove(SymbolFile::LABEL);
        let has_same_symbols = |copy: &Entry| symbols(copy) == symbols(&self.entry);
        let is_like_row = |copy: &&Entry| {
            has_same_symbols(copy)
                && self.entry.snapshots.iter().all(|snapshot| copy.snapshots.contains(snapshot))
        };
        // The packs of snapshots and symbols that are newer than the lost entry still have rows.
        let is_like_lost_entry = |copy: &&Entry| {
            let is_lost =
                |revision: Hash| row.archived.as_ref().is_some_and(|lost| lost.revision == revision.0[..]);
            let snapshots = copy.snapshots.iter().map(Into::into).collect();
            is_lost(copy.revision)
                || has_same_symbols(copy)
                    && is_lost(revision_of(&v1::RecordingRow { snapshots, ..row.clone() }))
        };
        let mut copies = copies.filter(|copy| copy.events == self.entry.events);
        let listed = match (copies.clone().find(is_like_row), self.damaged) {
            (Some(copy), _) => copy.packs.clone(),
            (None, None) => self.entry.packs.clone(),
            (None, Some(object)) => {
                let copy = copies.find(is_like_lost_entry);
                let copy = copy.with_context(|| format!("object {object:016x} is missing or corrupt too"))?;
                [&copy.packs[..], &self.entry.packs].concat()
            }
        };
        let found: HashMap<_, _> = self.entry.packs.iter().map(|part| (part.pack, part)).collect();
        let mut packs = HashMap::new();
        for PackPart { pack, bytes, .. } in &listed {
            let mut place = v1::PackPlace {
                pack: pack.to_vec().into(),
                bytes: *bytes,
                shelved: true,
                ..Default::default()
            };
            if let Some(part) = found.get(pack) {
                place.object = object_number(&part.object).context("invalid object name")?;
                place.from = part.from;
            }
            packs.insert(*pack, place);
        }
        Ok(packs.into_values().collect())
    }
}

fn packs_in(object: u64, bytes: &Bytes) -> Option<Contents> {
    let mut parts = vec![];
    let mut from = 0;
    while from < bytes.len() {
        let pack = SplitPack::first(&bytes.slice(from..))?;
        parts.push(PackPart {
            pack: pack.name,
            object: object_name(object),
            from: from as u32,
            bytes: pack.bytes,
        });
        from += pack.bytes as usize;
    }
    (!parts.is_empty()).then_some(Contents::Packs(parts))
}

fn log_in(object: u64, mut bytes: &[u8]) -> Option<Contents> {
    let recording = ChunkHeader::decode(bytes).ok()?.recording;
    let mut part = LogPart { object: object_name(object), from: 0, bytes: bytes.len() as u32, chunks: 0 };
    let mut end_event = 0;
    while !bytes.is_empty() {
        let header = ChunkHeader::decode(bytes).ok().filter(|header| header.recording == recording)?;
        end_event = end_event.max(header.end_event());
        part.chunks += 1;
        bytes = bytes.get(HEADER_BYTES + header.payload_bytes as usize..)?;
    }
    Some(Contents::Log { recording, end_event, part })
}
