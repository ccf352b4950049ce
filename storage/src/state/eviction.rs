//! Applies the commands that archive, evict and restore data.
//!
//! A pack's row holds the location that the pack is read from, either in the journal or in an archive object.
//! A pack may be dropped from the journal once all of its owners are *evicted*, which means that they need
//! their data only in the archive.
//!
//! The pack's row names one of its owners, the primary owner. An owner that is not evicted is always
//! preferred for this role. If the primary owner is evicted, all owners therefore are, and the others need
//! not be checked. The individual blocks that release 0.4.0 stored are never evicted.

use crate::error::Error;
use crate::journal::Location;
use crate::state::apply::{ApplyContext, CommandOutcome, Refusal, refused};
use crate::state::levels::COLD_ROWS;
use crate::state::schema::{
    ArchivedRow, BlockRow, ChunkRow, Key, OWNED_PACKS, RecordingRow, RecordingState, chunks_of,
};
use heddle_proto::{Hash, RecordingId};

impl ApplyContext<'_, '_> {
    pub(crate) fn archive_packs(&mut self, packs: Vec<(Hash, u64, u32)>) -> Result<CommandOutcome, Error> {
        for (pack, object, from) in packs {
            let row_key = Key::block(self.group, pack);
            // Skip a pack that was deleted while it was being archived.
            let Some(row) = self.rows.get::<BlockRow>(&row_key)? else { continue };
            let location = Location::in_archive(object, from, row.at.bytes, row.at.crc);
            self.drop_archived(pack)?;
            self.rows.put(&Key::archived_pack(self.group, pack), &location);
            self.rows.retain(location);
            if row.at.object().is_some() {
                self.move_row(&row_key, row, location);
            }
        }
        Ok(CommandOutcome::Done)
    }

    fn move_row(&mut self, key: &Key, row: BlockRow, to: Location) {
        self.rows.release(row.at);
        self.rows.put(key, &BlockRow { at: to, ..row });
        self.rows.retain(to);
    }

    pub(crate) fn archive(
        &mut self,
        id: RecordingId,
        archived: ArchivedRow,
        last_chunk: Hash,
        log: Vec<(u64, u32, u32)>,
    ) -> Result<CommandOutcome, Error> {
        let row = self.rows.get::<RecordingRow>(&Key::recording(self.group, id))?;
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            return refused(Refusal::NotFound);
        };
        let newer = self.rows.get::<ArchivedRow>(&Key::archived(self.group, id))?;
        if newer.is_some_and(|newer| newer.generation > archived.generation) {
            return refused(Refusal::Conflict("the archive has a newer generation of the recording".into()));
        }
        if row.state == RecordingState::Recording || row.chain.last_chunk != last_chunk {
            return refused(Refusal::Conflict(
                "the recording's event log has changed; archive it again".into(),
            ));
        }
        if log.iter().map(|(.., chunks)| u64::from(*chunks)).sum::<u64>() != row.chain.chunks {
            return refused(Refusal::Invalid(
                "the archived event log has a different number of chunks".into(),
            ));
        }
        self.drop_rows_of(id, b"g")?;
        let mut parts = log.into_iter();
        let mut object = 0;
        let mut at = 0;
        let mut left = 0;
        for (key, page) in self.rows.scan(Key::span_of(self.group, b'c', &id.0))? {
            let first = chunks_of(&page).next().map_or(0, |chunk| chunk.first_event);
            let mut archived_page = Vec::with_capacity(page.len());
            let mut current_page = Vec::with_capacity(page.len());
            for chunk in chunks_of(&page) {
                while left == 0 {
                    // The check above ensures that the extents cover all chunks, so the default is never
                    // used.
                    (object, at, left) = parts.next().unwrap_or((0, 0, u32::MAX));
                }
                let location = Location::in_archive(object, at, chunk.at.bytes, chunk.at.crc);
                ChunkRow { at: location, ..chunk }.encode(&mut archived_page);
                self.rows.retain(location);
                // If the chunk is already evicted, point it at the newly archived copy, because the previous
                // archived copy may be damaged.
                let now = if chunk.at.object().is_some() { location } else { chunk.at };
                self.rows.release(chunk.at);
                self.rows.retain(now);
                ChunkRow { at: now, ..chunk }.encode(&mut current_page);
                at = at.saturating_add(chunk.at.bytes);
                left -= 1;
            }
            self.rows.put_raw(Key::page(self.group, b'g', id, first).0, archived_page);
            self.rows.put_raw(key, current_page);
        }
        let key = Key::archived(self.group, id);
        let is_evicted = self.rows.has(&Key::evicted(self.group, id))?;
        self.rows.put(&key, &ArchivedRow { is_evicted, ..archived });
        Ok(CommandOutcome::Done)
    }

    pub(crate) fn evict(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        self.rows.put(&Key::evicted(self.group, id), &());
        // Evict the packs even if the recording is already marked as evicted, because it may have gained
        // packs since then.
        for pack in self.packs_of(id)? {
            self.demote_owner(pack, id)?;
            self.evict_pack_if_unneeded(pack)?;
        }
        self.evict_log(id)
    }

    /// Points the recording's chunks at the archive. Does nothing in shards other than the one that stores
    /// the recording's log.
    fn evict_log(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        let key = Key::archived(self.group, id);
        let Some(archived) = self.rows.get::<ArchivedRow>(&key)? else { return Ok(CommandOutcome::Done) };
        for (_, page) in self.rows.scan(Key::span_of(self.group, b'g', &id.0))? {
            let first = chunks_of(&page).next().map_or(0, |chunk| chunk.first_event);
            let key_of_page = Key::page(self.group, b'c', id, first);
            let Some(before) = self.rows.get_raw(&key_of_page.0)? else { continue };
            let is_same = chunks_of(&before).map(|chunk| chunk.id).eq(chunks_of(&page).map(|chunk| chunk.id));
            if is_same {
                chunks_of(&before).for_each(|chunk| self.rows.release(chunk.at));
                chunks_of(&page).for_each(|chunk| self.rows.retain(chunk.at));
                self.rows.put_raw(key_of_page.0, page);
            }
        }
        self.rows.put(&key, &ArchivedRow { is_evicted: true, ..archived });
        Ok(CommandOutcome::Done)
    }

    pub(crate) fn restore(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        if self.level()? >= COLD_ROWS {
            self.record_use(id);
        }
        let mark = Key::evicted(self.group, id);
        if self.rows.has(&mark)? {
            self.rows.remove(mark.0)?;
            for pack in self.packs_of(id)? {
                self.promote_owner(pack, id)?;
            }
        }
        let key = Key::archived(self.group, id);
        if let Some(archived) = self.rows.get::<ArchivedRow>(&key)? {
            self.rows.put(&key, &ArchivedRow { is_evicted: false, ..archived });
        }
        Ok(CommandOutcome::Done)
    }

    pub(crate) fn put_chunks(&mut self, id: RecordingId, first_event: u64) -> Result<CommandOutcome, Error> {
        let from = Key::page(self.group, b'c', id, 0);
        let found = self.rows.last(&from, &Key::page(self.group, b'c', id, first_event))?;
        let Some((key, page)) = found else { return refused(Refusal::NotFound) };
        let mut new_page = Vec::with_capacity(page.len());
        let mut at = 0;
        for chunk in chunks_of(&page) {
            let bytes = chunk.at.bytes as usize;
            let is_next = chunk.first_event >= first_event && at < self.bulk.len();
            let location = if is_next { self.bulk_range_location(at, bytes) } else { None };
            // Ignore data that does not match the checksum of the archived chunk.
            let location = location.filter(|location| location.crc == chunk.at.crc);
            at += if is_next { bytes } else { 0 };
            match location.filter(|_| chunk.at.object().is_some()) {
                Some(location) => {
                    self.rows.release(chunk.at);
                    self.rows.retain(location);
                    ChunkRow { at: location, ..chunk }.encode(&mut new_page);
                }
                None => chunk.encode(&mut new_page),
            }
        }
        self.rows.put_raw(key, new_page);
        Ok(CommandOutcome::Done)
    }

    /// Restores an evicted pack by pointing its row at the command's bulk data. Does nothing unless that data
    /// has the pack's length and checksum. Returns the resulting row.
    pub(crate) fn restore_pack(&mut self, key: &Key, row: BlockRow) -> Result<BlockRow, Error> {
        let at = self.bulk_location();
        if row.at.object().is_none() || (at.bytes, at.crc) != (row.at.bytes, row.at.crc) {
            return Ok(row);
        }
        self.move_row(key, row, at);
        Ok(BlockRow { at, ..row })
    }

    /// Points a pack's row at the archive, if the pack is archived and all of its owners are evicted.
    pub(crate) fn evict_pack_if_unneeded(&mut self, pack: Hash) -> Result<(), Error> {
        let key = Key::block(self.group, pack);
        let Some(row) = self.rows.get::<BlockRow>(&key)?.filter(|row| row.at.object().is_none()) else {
            return Ok(());
        };
        let Some(location) = self.rows.get::<Location>(&Key::archived_pack(self.group, pack))? else {
            return Ok(());
        };
        if self.rows.has(&Key::evicted(self.group, row.owner))? {
            self.move_row(&key, row, location);
        }
        Ok(())
    }

    /// Removes the reference to a pack's copy in the archive.
    pub(crate) fn drop_archived(&mut self, pack: Hash) -> Result<(), Error> {
        let key = Key::archived_pack(self.group, pack);
        if let Some(location) = self.rows.get::<Location>(&key)? {
            self.rows.release(location);
            self.rows.remove(key.0)?;
        }
        Ok(())
    }

    pub(crate) fn packs_of(&self, id: RecordingId) -> Result<Vec<Hash>, Error> {
        let pages = self.rows.scan(Key::span_of(self.group, OWNED_PACKS, &id.0))?;
        Ok(pages.iter().flat_map(|(_, page)| page.as_chunks().0.iter().copied().map(Hash)).collect())
    }

    /// Chooses the recording that becomes the next primary owner of a block or pack, preferring one that is
    /// not evicted. Returns the key of its owner row and its id.
    pub(crate) fn next_owner(&self, hash: Hash) -> Result<Option<(Vec<u8>, RecordingId)>, Error> {
        for kind in *b"ou" {
            if let Some((key, _)) = self.rows.first(Key::span_of(self.group, kind, &hash.0))? {
                let id = key.last_chunk::<16>().copied().unwrap_or_default();
                return Ok(Some((key, RecordingId(id))));
            }
        }
        Ok(None)
    }

    /// Records that the recording `owner` no longer needs a local copy of a pack. If it was the pack's
    /// primary owner, an owner that is not evicted takes its place.
    fn demote_owner(&mut self, hash: Hash, owner: RecordingId) -> Result<(), Error> {
        let key = Key::block(self.group, hash);
        let Some(row) = self.rows.get::<BlockRow>(&key)? else { return Ok(()) };
        let additional_key = Key::owner(self.group, hash, owner);
        let evicted_key = Key::evicted_owner(self.group, hash, owner);
        if row.owner != owner {
            if self.rows.has(&additional_key)? {
                self.rows.remove(additional_key.0)?;
                self.rows.put(&evicted_key, &());
            }
        } else if let Some((next, _)) = self.rows.first(Key::span_of(self.group, b'o', &hash.0))? {
            let id = next.last_chunk::<16>().copied().unwrap_or_default();
            self.rows.remove(next)?;
            self.rows.put(&key, &BlockRow { owner: RecordingId(id), ..row });
            self.rows.put(&evicted_key, &());
        }
        Ok(())
    }

    /// Records that the recording `owner` needs a local copy of a pack. It becomes the pack's primary owner
    /// if the current primary owner is evicted.
    fn promote_owner(&mut self, hash: Hash, owner: RecordingId) -> Result<(), Error> {
        let key = Key::block(self.group, hash);
        let Some(row) = self.rows.get::<BlockRow>(&key)? else { return Ok(()) };
        let evicted_key = Key::evicted_owner(self.group, hash, owner);
        if row.owner == owner || !self.rows.has(&evicted_key)? {
            return Ok(());
        }
        self.rows.remove(evicted_key.0)?;
        if self.rows.has(&Key::evicted(self.group, row.owner))? {
            self.rows.put(&Key::evicted_owner(self.group, hash, row.owner), &());
            self.rows.put(&key, &BlockRow { owner, ..row });
        } else {
            self.rows.put(&Key::owner(self.group, hash, owner), &());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::apply::InjectedFault;
    use crate::state::catalog::Catalog;
    use crate::state::command::{Command, Proposal};
    use crate::state::rows::MemRows;
    use bytes::Bytes;
    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt, SeedableRng};
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    const PACKS: [&[u8]; 3] = [b"one", b"two", b"three"];

    fn apply(catalog: &Catalog, index: u64, command: Command, bulk: &[u8]) -> CommandOutcome {
        let bulk = Bytes::copy_from_slice(bulk);
        let entry_at = Location { segment: index, offset: 4096, bytes: 100, crc: 0 };
        let rows = &mut catalog.begin();
        let planted = InjectedFault::None;
        let entry = ApplyContext {
            group: 1,
            index,
            bulk: bulk.clone(),
            entry_at,
            bulk_from: 20,
            rows,
            injected_fault: planted,
        };
        entry.apply(Proposal { command, bulk }).unwrap()
    }

    /// After any sequence of commands, a pack exists exactly while it has an owner, its primary owner is
    /// evicted only if all owners are, and it is read from the archive only if it was archived.
    #[test]
    fn random_commands_preserve_ownership_invariants() {
        for seed in 0..300 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let catalog = Catalog::new(Arc::new(MemRows::default()));
            apply(&catalog, 1, Command::Level { level: 2 }, b"");
            let mut owners: BTreeMap<usize, BTreeSet<u8>> = BTreeMap::new();
            let mut shelved = BTreeSet::new();
            let mut archived = BTreeSet::new();
            for index in 2..60 {
                let owner = random.random_range(0..4u8);
                let pack = random.random_range(0..PACKS.len());
                let id = RecordingId([owner; 16]);
                let name = Hash::of(PACKS[pack]);
                let exists = owners.get(&pack).is_some_and(|owners| !owners.is_empty());
                match random.random_range(0..6) {
                    0 => {
                        apply(
                            &catalog,
                            index,
                            Command::PutPack { owner: id, pack: name, hints: vec![] },
                            PACKS[pack],
                        );
                        owners.entry(pack).or_default().insert(owner);
                    }
                    1 => {
                        apply(&catalog, index, Command::PinPacks { owner: id, packs: vec![name] }, b"");
                        if exists {
                            owners.entry(pack).or_default().insert(owner);
                        }
                    }
                    2 => {
                        apply(&catalog, index, Command::ArchivePacks { packs: vec![(name, 9, 0)] }, b"");
                        if exists {
                            archived.insert(pack);
                        }
                    }
                    3 => {
                        apply(&catalog, index, Command::Evict { recording: id }, b"");
                        shelved.insert(owner);
                    }
                    4 => {
                        apply(&catalog, index, Command::Restore { recording: id }, b"");
                        shelved.remove(&owner);
                    }
                    _ => {
                        apply(&catalog, index, Command::DropOwner { owner: id, until: index }, b"");
                        shelved.remove(&owner);
                        owners.values_mut().for_each(|owners| owners.retain(|other| *other != owner));
                        archived.retain(|pack| owners.get(pack).is_some_and(|owners| !owners.is_empty()));
                    }
                }
                for (pack, bytes) in PACKS.iter().enumerate() {
                    let name = Hash::of(bytes);
                    let owners = owners.get(&pack).cloned().unwrap_or_default();
                    let row = catalog.get::<BlockRow>(&Key::block(1, name)).unwrap();
                    assert_eq!(row.is_some(), !owners.is_empty(), "seed {seed}, entry {index}");
                    for owner in 0..4 {
                        let owns = catalog.owns(1, name, RecordingId([owner; 16])).unwrap();
                        assert_eq!(
                            owns,
                            owners.contains(&owner),
                            "seed {seed}, entry {index}, owner {owner}"
                        );
                    }
                    let Some(row) = row else { continue };
                    let is_first_shelved = shelved.contains(&row.owner.0[0]);
                    assert_eq!(is_first_shelved, owners.is_subset(&shelved), "seed {seed}, entry {index}");
                    assert!(
                        row.at.object().is_none() || archived.contains(&pack),
                        "seed {seed}, entry {index}"
                    );
                }
            }
            for owner in 0..4 {
                apply(&catalog, 100, Command::DropOwner { owner: RecordingId([owner; 16]), until: 100 }, b"");
            }
            let (rows, _) = catalog.stored_range(&[], &[0xff; 8], 100).unwrap();
            assert_eq!(rows.len(), 1, "seed {seed}: only the level row should remain: {rows:?}");
            assert_eq!(catalog.live_objects(), BTreeSet::new());
        }
    }
}
