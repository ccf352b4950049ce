//! Reads all archive entries of one recording, so that decisions about the recording still work if one entry
//! is damaged.

use crate::bucket::Bucket;
use crate::entries;
use crate::format::{Entry, labels_of};
use crate::names::EntryName;
use crate::settings::Archive;
use anyhow::{Result, anyhow};
use heddle_proto::{RecordingId, v1};

/// The entries of a recording, oldest generation first. A damaged entry is replaced by a description of the
/// damage.
pub struct History(Vec<(EntryName, Result<Entry, String>)>);

impl History {
    /// Lists and reads the entries.
    pub async fn read(bucket: &Bucket, id: RecordingId) -> Result<History> {
        let mut all = vec![];
        for name in entries::list_for_recording(bucket, id).await? {
            let entry = match entries::read_one(bucket, &name).await {
                Ok(entry) => Ok(entry),
                Err(error) => Err(bucket.certain_damage(error).await?),
            };
            all.push((name, entry));
        }
        Ok(History(all))
    }

    /// Returns the name with the highest generation, even if that entry is damaged.
    pub fn newest_name(&self) -> Option<&EntryName> {
        self.0.last().map(|(name, _)| name)
    }

    /// Describes the damage of the newest entry, if it is damaged.
    pub fn damage(&self) -> Option<&str> {
        self.0.last()?.1.as_ref().err().map(String::as_str)
    }

    /// Returns the intact entry with the highest generation.
    pub fn current(&self) -> Option<(&EntryName, &Entry)> {
        self.intact().next_back()
    }

    /// Returns whether the archive may have labels that `row` lacks, because the cluster was restored from an older copy.
    pub fn has_other_labels(&self, row: &v1::RecordingRow) -> bool {
        match self.0.last() {
            None => false,
            Some((name, Err(_))) => {
                row.archived.as_ref().is_none_or(|archived| archived.generation < name.generation)
            }
            Some((_, Ok(entry))) => {
                entry.is_newer_than(row) && labels_of(entry.manifest.as_bytes()) != labels_of(&row.manifest)
            }
        }
    }

    /// Returns the recording's latest archive entry if that entry has a legal hold.
    ///
    /// This checks two entries: the one with the highest generation and the one that was written last. They
    /// can be different entries. A recording that was deleted and archived again may restart at generation 1,
    /// and an operator may then recover its old entries, which have higher generations.
    pub fn held(&self) -> Option<&Entry> {
        let latest = self.intact().max_by_key(|(_, entry)| entry.archived_unix_ms);
        latest.into_iter().chain(self.current()).map(|(_, entry)| entry).find(|entry| entry.hold().is_some())
    }

    /// Returns the intact entries, oldest generation first.
    pub fn intact(&self) -> impl DoubleEndedIterator<Item = (&EntryName, &Entry)> {
        self.0.iter().filter_map(|(name, entry)| Some((name, entry.as_ref().ok()?)))
    }
}

/// Reads the entry of this generation and time, for a replica. Without it, returns the newest entry that is newer: a
/// sweep may have deleted the entry before the cluster was restored from an older copy.
pub async fn read_entry_or_newer(
    archive: &Archive,
    id: RecordingId,
    generation: u64,
    unix_ms: u64,
) -> Result<Entry> {
    let name = EntryName { recording: id, generation, owner: archive.settings.owner.clone() };
    let damage = match entries::read_one(&archive.bucket, &name).await {
        Ok(entry) if entry.archived_unix_ms == unix_ms => return Ok(entry),
        Ok(_) => format!("{name} has been replaced"),
        Err(error) => archive.bucket.certain_damage(error).await?,
    };
    let history = History::read(&archive.bucket, id).await?;
    let entries = || history.intact().map(|(_, entry)| entry);
    let same = entries().find(|entry| entry.archived_unix_ms == unix_ms);
    let found = same.or_else(|| entries().rfind(|entry| entry.archived_unix_ms > unix_ms));
    found.cloned().ok_or_else(|| {
        anyhow!("{damage}; check `heddle get archives`, and run `heddle archive verify -l id={id}`")
    })
}
