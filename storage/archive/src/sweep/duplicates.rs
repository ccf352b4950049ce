//! Examines objects that nothing refers to, and finds those whose contents are all stored elsewhere.
//!
//! Ordinary operation leaves such objects: two pushes may upload the same packs at the same time, and an interrupted
//! push uploads its last objects again.

use super::Sweep;
use super::retire::Entries;
use crate::bucket::ListedObject;
use crate::compacted::SplitPack;
use crate::format::PackPart;
use crate::names::Name;
use crate::objects::Objects;
use crate::{bases, entries};
use anyhow::Result;
use bytes::Bytes;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{ChunkHeader, Hash, RecordingId};
use rand::seq::SliceRandom;
use std::collections::{HashMap, HashSet};

/// The maximum number of objects that one sweep examines, because it must download them. They are chosen at
/// random.
const EXAMINED_MAX: usize = 64;

/// The contents of a data object.
enum Contents {
    Packs(Vec<Hash>),
    /// Chunks of a recording's log, up to this event.
    Log(RecordingId, u64),
}

impl Sweep<'_> {
    /// Returns the unreferenced objects whose contents are all stored, intact, in other objects.
    pub(super) async fn duplicates(
        &self,
        orphans: &[&ListedObject],
        entries: &Entries,
    ) -> Result<HashSet<Name>> {
        let chosen: Vec<&&ListedObject> =
            orphans.choose_multiple(&mut rand::thread_rng(), EXAMINED_MAX).collect();
        let bucket = &self.archive.bucket;
        let mut examined = vec![];
        for orphan in chosen {
            // Keep an object that cannot be read, because it cannot be shown to be a duplicate.
            if let Ok(Some(contents)) = self.contents(&orphan.name).await {
                examined.push((&orphan.name, contents));
            }
        }
        if examined.is_empty() {
            return Ok(HashSet::new());
        }

        let mut packs = HashMap::<Hash, Option<PackPart>>::new();
        let mut logs = HashMap::new();
        for (_, contents) in &examined {
            match contents {
                Contents::Packs(names) => packs.extend(names.iter().map(|name| (*name, None))),
                Contents::Log(id, _) => drop(logs.insert(*id, None)),
            }
        }
        entries::read(bucket, entries.kept.iter().map(|entry| entry.name.clone()).collect(), |_, entry| {
            let Ok(entry) = entry else { return };
            for part in &entry.packs {
                packs.entry(part.pack).and_modify(|found| *found = Some(part.clone()));
            }
            logs.entry(entry.recording).and_modify(|found| *found = Some(entry));
        })
        .await?;

        let reader = Objects::new(bucket.clone());
        let mut duplicates = HashSet::new();
        for (name, contents) in examined {
            let is_duplicate = match contents {
                Contents::Packs(names) => {
                    let copies: Option<Vec<&PackPart>> =
                        names.iter().map(|name| packs[name].as_ref()).collect();
                    let mut is_intact = copies.is_some();
                    for copy in copies.unwrap_or_default() {
                        is_intact = is_intact && reader.pack(copy).await.is_ok();
                    }
                    is_intact
                }
                Contents::Log(id, end_event) => match &logs[&id] {
                    Some(entry) => entry.events >= end_event && reader.check_log(entry).await.is_ok(),
                    None => false,
                },
            };
            duplicates.extend(is_duplicate.then(|| name.clone()));
        }
        Ok(duplicates)
    }

    /// Returns whether an object starts like one that Heddle writes.
    pub(super) async fn has_our_format(&self, name: &Name) -> Result<bool> {
        let magic = self.archive.bucket.get_range(name, 0, 4).await?;
        // The temporary file of an interrupted upload is empty, or it holds the first part of a data object
        // or of an entry.
        let is_upload = matches!(name, Name::Temporary(..)) && matches!(&magic[..], b"" | b"{\"ve");
        Ok(is_upload || matches!(&magic[..], b"HDLP" | b"HDLC" | b"HDLD"))
    }

    async fn contents(&self, name: &Name) -> Result<Option<Contents>> {
        let bucket = &self.archive.bucket;
        Ok(match name {
            Name::Compacted(object) => {
                let head = bases::head(bucket, *object).await?;
                head.map(|(head, _)| Contents::Packs(head.packs.iter().map(|piece| piece.pack).collect()))
            }
            Name::Data(_) if self.has_our_format(name).await? => {
                let bytes = bucket.get(name).await?;
                packs_in(bytes.clone()).or_else(|| log_in(&bytes))
            }
            _ => None,
        })
    }
}

fn packs_in(mut bytes: Bytes) -> Option<Contents> {
    let mut names = vec![];
    while !bytes.is_empty() {
        let pack = SplitPack::first(&bytes)?;
        bytes = bytes.slice(pack.bytes as usize..);
        names.push(pack.name);
    }
    Some(Contents::Packs(names))
}

fn log_in(mut bytes: &[u8]) -> Option<Contents> {
    let id = ChunkHeader::decode(bytes).ok()?.recording;
    let mut end_event = 0;
    while !bytes.is_empty() {
        let header = ChunkHeader::decode(bytes).ok().filter(|header| header.recording == id)?;
        end_event = end_event.max(header.end_event());
        bytes = bytes.get(HEADER_BYTES + header.payload_bytes as usize..)?;
    }
    Some(Contents::Log(id, end_event))
}
