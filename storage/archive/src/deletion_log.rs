//! The deletion log, which lists the objects that a sweep has decided to delete but may not have deleted yet.
//!
//! A sweep writes a record before it deletes anything, and removes the record once all the listed objects are
//! gone. If objects remain, the record tells a later sweep that it may delete them. Objects can remain
//! because the sweep crashed, because the bucket refused to delete them, or because another recording is
//! still compressed against them. The record also keeps a restore from bringing back a recording whose data
//! is already partly deleted.
//!
//! A backup keeps a deleted recording on purpose, until the record that lists it has reached a certain age.

use crate::bucket::Bucket;
use crate::format::{object_name, object_number};
use crate::names::{DELETIONS, EntryName, Name};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// One record of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The name and `archived_unix_ms` of the last entry of each deleted recording. The name alone is not
    /// enough: if the recording is imported and archived again, its new entry can have the same name.
    pub entries: BTreeMap<String, u64>,
    /// The names of objects that deleted or replaced entries referred to.
    pub objects: BTreeSet<String>,
}

impl Record {
    pub(crate) fn object_numbers(&self) -> impl Iterator<Item = u64> {
        self.objects.iter().filter_map(|name| object_number(name))
    }

    pub(crate) fn add_object(&mut self, object: u64) {
        self.objects.insert(object_name(object));
    }
}

/// All records of an archive.
#[derive(Debug, Default)]
pub struct DeletionLog {
    pub(crate) records: Vec<(Name, Record)>,
    /// The age of the record that lists each entry, by the entry's name and `archived_unix_ms`.
    ages: HashMap<(String, u64), Duration>,
}

impl DeletionLog {
    /// Reads the log. A corrupt record is skipped, so the objects that it lists are kept.
    pub async fn read(bucket: &Bucket) -> Result<DeletionLog> {
        let mut log = DeletionLog::default();
        for listed in bucket.list(DELETIONS).await? {
            let read = async { anyhow::Ok(serde_json::from_slice(&bucket.get_sealed(&listed.name).await?)?) };
            match read.await {
                Ok(record) => log.add(listed.name, record, listed.age),
                Err(error) => {
                    let damage = bucket.certain_damage(error).await?;
                    tracing::warn!("skipping a record of the deletion log: {damage}");
                }
            }
        }
        Ok(log)
    }

    /// Returns whether the deletion log lists this archive entry as the last entry of a deleted recording.
    pub fn has_entry(&self, name: &EntryName, archived_unix_ms: u64) -> bool {
        self.age_of(name, archived_unix_ms).is_some()
    }

    /// Returns the time for which the log has listed an entry.
    pub(crate) fn age_of(&self, name: &EntryName, archived_unix_ms: u64) -> Option<Duration> {
        self.ages.get(&(name.to_string(), archived_unix_ms)).copied()
    }

    fn add(&mut self, name: Name, record: Record, age: Duration) {
        self.ages.extend(record.entries.clone().into_iter().map(|entry| (entry, age)));
        self.records.push((name, record));
    }

    /// Adds a record, unless it is empty.
    pub(crate) async fn append(&mut self, bucket: &Bucket, record: Record) -> Result<()> {
        if record != Record::default() {
            let name = Name::Deletions(rand::random());
            bucket.create_sealed(&name, &serde_json::to_vec(&record)?).await?;
            self.add(name, record, Duration::ZERO);
        }
        Ok(())
    }
}
