//! Examines objects that nothing refers to, and finds those whose contents are all stored elsewhere.
//!
//! Ordinary operation leaves such objects: two pushes may upload the same packs at the same time, and an interrupted
//! push uploads its last objects again.

use super::Sweep;
use super::retire::Entries;
use crate::bucket::ListedObject;
use crate::entries::{self, ListedEntry};
use crate::format::PackPart;
use crate::lost_entry::{Contents, contents};
use crate::names::Name;
use crate::objects::Objects;
use anyhow::Result;
use heddle_proto::Hash;
use rand::seq::IndexedRandom;
use std::collections::{HashMap, HashSet};

/// The maximum number of objects that one sweep examines, because it must download them. They are chosen at
/// random.
const EXAMINED_MAX: usize = 64;

impl Sweep<'_> {
    /// Returns the unreferenced objects whose contents are all stored, intact, in other objects.
    pub(super) async fn duplicates(
        &self,
        orphans: &[&ListedObject],
        entries: &Entries,
    ) -> Result<HashSet<Name>> {
        let chosen: Vec<&&ListedObject> = orphans.sample(&mut rand::rng(), EXAMINED_MAX).collect();
        let bucket = &self.archive.bucket;
        let mut examined = vec![];
        for orphan in chosen {
            // Keep an object that cannot be read, because it cannot be shown to be a duplicate.
            if let Ok(true) = self.has_our_format(&orphan.name).await
                && let Ok(Some(contents)) = contents(bucket, &orphan.name).await
            {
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
                Contents::Packs(parts) => packs.extend(parts.iter().map(|part| (part.pack, None))),
                Contents::Log { recording, .. } => drop(logs.insert(*recording, None)),
            }
        }
        entries::read(bucket, entries.kept.iter().map(ListedEntry::name), |_, entry| {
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
                Contents::Packs(parts) => {
                    let copies: Option<Vec<&PackPart>> =
                        parts.iter().map(|part| packs[&part.pack].as_ref()).collect();
                    let mut is_intact = copies.is_some();
                    for copy in copies.unwrap_or_default() {
                        is_intact = is_intact && reader.pack(copy).await.is_ok();
                    }
                    is_intact
                }
                Contents::Log { recording, end_event, .. } => match &logs[&recording] {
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
}
