//! A whole copy of what a store has, in a place of its own and in the archive's format. Each time only what is new goes
//! there.

use crate::entries;
use crate::fence::Turn;
use crate::format::{DATA, Entry, EntryName, PackPart, RECORDINGS, revision_of};
use crate::settings::Archive;
use crate::source::Source;
use crate::sweep::Swept;
use crate::write::{entry_of, part_of};
use anyhow::{Context, Result};
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// What a copy has.
pub struct Backup<'a> {
    archive: &'a Archive,
    turn: Turn<'a>,
    newest: HashMap<RecordingId, (EntryName, Entry)>,
    packs: HashMap<Hash, PackPart>,
    /// The newest entries that were there, the damaged ones, too.
    listed: HashMap<RecordingId, EntryName>,
}

impl Backup<'_> {
    /// Reads what is there. A recording whose entry is damaged, or whose object is missing, counts as absent.
    pub async fn open(archive: &Archive) -> Result<Backup<'_>> {
        let turn = Turn::take(archive).await?;
        let names = entries::newest(archive).await?;
        let paths = names.values().map(ToString::to_string);
        let mut read = vec![];
        entries::read(archive, paths.collect(), |entry| read.push(entry)).await?;
        let there: HashSet<u64> =
            archive.bucket.list(DATA).await?.iter().filter_map(|object| object.number()).collect();
        read.retain(|entry| entry.objects().iter().all(|object| there.contains(object)));
        let mut backup =
            Backup { archive, turn, newest: HashMap::new(), packs: HashMap::new(), listed: names };
        for entry in read {
            let name = backup.listed.get(&entry.recording).context("an entry is another recording's")?;
            backup.know(name.clone(), entry);
        }
        Ok(backup)
    }

    fn know(&mut self, name: EntryName, entry: Entry) {
        self.packs.extend(entry.packs.iter().map(|part| (part.pack, part.clone())));
        self.newest.insert(entry.recording, (name, entry));
    }

    /// Whether a recording is there as this row says it is.
    pub fn has(&self, row: &v1::RecordingRow) -> bool {
        let entry = RecordingId::from_slice(&row.recording).ok().and_then(|id| self.newest.get(&id));
        entry.is_some_and(|(_, entry)| entry.revision == revision_of(row))
    }

    /// Puts a recording that has ended there, as this row says it is; the bytes that were sent. All its blocks are in packs.
    pub async fn add(&mut self, store: &StoreClient, row: &v1::RecordingRow) -> Result<u64> {
        let (id, revision) = (RecordingId::from_slice(&row.recording)?, revision_of(row));
        let before = self.newest.get(&id);
        let generation = self.listed.get(&id).map_or(0, |name| name.generation);
        if self.has(row) {
            return Ok(0);
        }
        let (source, bucket, mut sent) = (Source { store, id, backups: &[] }, &self.archive.bucket, 0);
        let (packs, _) = store.packs(id).await?;
        let is_there = |pack: &v1::PackPlace| {
            Hash::from_slice(&pack.pack).ok().and_then(|name| self.packs.get(&name)).cloned()
        };
        let mut parts: Vec<PackPart> = packs.iter().filter_map(is_there).collect();
        let missing = packs.into_iter().filter(|pack| is_there(pack).is_none()).collect();
        for written in source.copy_packs(bucket, missing).await? {
            sent += u64::from(written.bytes);
            parts.push(part_of(&written)?);
        }
        let log = match before.filter(|(_, entry)| entry.has_log_of(row)) {
            Some((_, entry)) => entry.log.clone(),
            None => {
                sent += row.bytes_stored;
                source.copy_log(bucket, row).await?
            }
        };
        let entry = entry_of(row, revision, parts, log)?;
        let owner = self.archive.settings.owner.clone();
        let name = EntryName { recording: id, generation: generation + 1, owner };
        self.turn.ensure_ours().await?;
        bucket.create_sealed(&name.to_string(), &entry.encode()).await?;
        self.know(name, entry);
        Ok(sent)
    }

    /// Deletes older entries, those of recordings that are not kept, and what nobody names any more and is at least so
    /// old: what is younger may be another backup's that is under way.
    pub async fn sweep(&self, kept: &HashSet<RecordingId>, age: Duration) -> Result<Swept> {
        let (mut swept, mut dead) = (Swept::default(), vec![]);
        let is_kept = |name: &EntryName| {
            kept.contains(&name.recording)
                && self.newest.get(&name.recording).is_some_and(|(newest, _)| newest == name)
        };
        for listed in self.archive.bucket.list(RECORDINGS).await? {
            if EntryName::parse(&listed.name).is_some_and(|name| !is_kept(&name)) {
                swept.entries += 1;
                swept.bytes += listed.bytes;
                dead.push(listed.name);
            }
        }
        self.turn.delete(&dead).await?;
        let entries = self.newest.values().filter(|(name, _)| is_kept(name));
        let named: HashSet<u64> = entries.flat_map(|(_, entry)| entry.objects()).collect();
        dead.clear();
        for listed in self.archive.bucket.list(DATA).await?.into_iter().filter(|listed| listed.age >= age) {
            if listed.number().is_some_and(|number| !named.contains(&number)) {
                swept.objects += 1;
                swept.bytes += listed.bytes;
                dead.push(listed.name);
            }
        }
        self.turn.delete(&dead).await?;
        Ok(swept)
    }
}
