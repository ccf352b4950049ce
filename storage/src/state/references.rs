//! Applies the commands that store content-addressed blocks and packs, and tracks their owners.
//!
//! Each block has a set of owning recordings rather than a reference count, so adding or dropping a reference
//! is idempotent.

use crate::error::Error;
use crate::state::apply::{ApplyContext, CommandOutcome, InjectedFault, Refusal, refused};
use crate::state::schema::{BlockRow, HINTS_MAX, Hint, Key, OWNED_BLOCKS, OWNED_PACKS, is_owner_page_full};
use heddle_proto::{Hash, RecordingId};
use std::collections::HashSet;

impl ApplyContext<'_, '_> {
    /// Adds `owner` to the owners of a block or pack. Returns false if it already was an owner.
    fn add_owner(&mut self, hash: Hash, row: &BlockRow, owner: RecordingId) -> Result<bool, Error> {
        let additional = Key::owner(self.group, hash, owner);
        if row.owner == owner || self.rows.has(&additional)? {
            return Ok(false);
        }
        if self.rows.has(&Key::evicted_owner(self.group, hash, owner))? {
            return Ok(false);
        }
        if self.rows.has(&Key::evicted(self.group, owner))? {
            self.rows.put(&Key::evicted_owner(self.group, hash, owner), &());
        } else if self.rows.has(&Key::evicted(self.group, row.owner))? {
            // The current primary owner is evicted, but the new owner is not. Make the new owner the primary
            // owner, because the primary owner may be an evicted recording only if all owners are evicted.
            self.rows.put(&Key::evicted_owner(self.group, hash, row.owner), &());
            self.rows.put(&Key::block(self.group, hash), &BlockRow { owner, ..*row });
        } else {
            self.rows.put(&additional, &());
        }
        Ok(true)
    }

    /// Records that the current log entry uses the recording's blocks or shard assignment. If a cleanup
    /// command for a deleted recording with the same id arrives late, this record prevents it from removing
    /// the blocks or the assignment.
    pub(crate) fn record_use(&mut self, id: RecordingId) {
        self.rows.put(&Key::last_use(self.group, id), &self.index);
    }

    /// Returns whether an entry after index `until` relies on the recording's blocks or shard assignment.
    pub(crate) fn is_used_after(&self, id: RecordingId, until: u64) -> Result<bool, Error> {
        let last = self.rows.get::<u64>(&Key::last_use(self.group, id))?;
        Ok(last.is_some_and(|last| last > until))
    }

    /// Appends hashes to the owner's list, which is used to release all of its references on deletion.
    fn add_to_owner_list(&mut self, kind: u8, owner: RecordingId, hashes: &[Hash]) -> Result<(), Error> {
        let from = Key::owned(self.group, kind, owner, 0);
        let last = self.rows.last(&from, &Key::owned(self.group, kind, owner, u32::MAX))?;
        let page_of = |key: &[u8]| key.last_chunk::<4>().map_or(0, |bytes| u32::from_be_bytes(*bytes));
        let mut page = last.as_ref().map_or(0, |(key, _)| page_of(key));
        let mut bytes = last.map(|(_, page)| page).unwrap_or_default();
        for hash in hashes {
            if is_owner_page_full(&bytes) {
                self.rows.put_raw(Key::owned(self.group, kind, owner, page).0, std::mem::take(&mut bytes));
                page += 1;
            }
            bytes.extend_from_slice(&hash.0);
        }
        if !hashes.is_empty() {
            self.rows.put_raw(Key::owned(self.group, kind, owner, page).0, bytes);
        }
        Ok(())
    }

    /// Adds references to stored blocks or packs, depending on `kind`, and reports which hashes are missing.
    pub(crate) fn pin(
        &mut self,
        kind: u8,
        owner: RecordingId,
        hashes: Vec<Hash>,
    ) -> Result<CommandOutcome, Error> {
        let mut wanted = Vec::with_capacity(hashes.len());
        let mut owned = vec![];
        for hash in hashes {
            let row = self.rows.get::<BlockRow>(&Key::block(self.group, hash))?;
            if let Some(row) = &row
                && self.add_owner(hash, row, owner)?
            {
                owned.push(hash);
            }
            wanted.push(row.is_none());
        }
        self.add_to_owner_list(kind, owner, &owned)?;
        if wanted.contains(&false) {
            self.record_use(owner);
        }
        Ok(CommandOutcome::Missing(wanted))
    }

    pub(crate) fn put_blocks(
        &mut self,
        owner: RecordingId,
        blocks: Vec<(Hash, u32, u32)>,
    ) -> Result<CommandOutcome, Error> {
        let total: usize = blocks.iter().map(|(_, bytes, _)| *bytes as usize).sum();
        if total != self.bulk.len() {
            return refused(Refusal::Invalid("the block lengths do not match the data size".into()));
        }
        if !blocks.is_empty() {
            self.record_use(owner);
        }
        let mut from = 0;
        let mut owned = vec![];
        for (hash, bytes, raw_bytes) in blocks {
            let key = Key::block(self.group, hash);
            match self.rows.get::<BlockRow>(&key)? {
                // The block is already stored, so no row will point at this second copy.
                Some(row) => {
                    if self.add_owner(hash, &row, owner)? {
                        owned.push(hash);
                    }
                }
                None => {
                    if let Some(at) = self.bulk_range_location(from, bytes as usize) {
                        self.rows.put(&key, &BlockRow { at, raw_bytes, owner });
                        self.rows.retain(at);
                        owned.push(hash);
                    }
                }
            }
            from += bytes as usize;
        }
        self.add_to_owner_list(OWNED_BLOCKS, owner, &owned)?;
        Ok(CommandOutcome::Done)
    }

    pub(crate) fn put_pack(
        &mut self,
        owner: RecordingId,
        pack: Hash,
        hints: Vec<Hint>,
    ) -> Result<CommandOutcome, Error> {
        if hints.len() > HINTS_MAX {
            return refused(Refusal::Invalid(format!(
                "too many hints: {}; the limit is {HINTS_MAX}",
                hints.len()
            )));
        }
        self.record_use(owner);
        let key = Key::block(self.group, pack);
        let is_new = match self.rows.get::<BlockRow>(&key)? {
            Some(row) => {
                let row = self.restore_pack(&key, row)?;
                self.add_owner(pack, &row, owner)?
            }
            None => {
                let at = self.bulk_location();
                self.rows.put(&key, &BlockRow { at, raw_bytes: at.bytes, owner });
                self.rows.retain(at);
                for hint in &hints {
                    // Point the hint at this pack even if it pointed at an older one, because future
                    // recordings are most likely to resemble the newest pack.
                    self.rows.put_raw(Key::hint(self.group, *hint).0, pack.to_vec());
                }
                self.rows.put_raw(Key::hints_of(self.group, pack).0, hints.into_flattened());
                true
            }
        };
        if is_new {
            self.add_to_owner_list(OWNED_PACKS, owner, &[pack])?;
        }
        Ok(CommandOutcome::Done)
    }

    pub(crate) fn drop_owner(&mut self, owner: RecordingId, until: u64) -> Result<CommandOutcome, Error> {
        if self.is_used_after(owner, until)? {
            return refused(Refusal::BeingDeleted);
        }
        for kind in [OWNED_BLOCKS, OWNED_PACKS] {
            for (page, hashes) in self.rows.scan(Key::span_of(self.group, kind, &owner.0))? {
                for hash in hashes.as_chunks().0.iter().copied().map(Hash) {
                    match kind {
                        OWNED_PACKS => self.release_pack(hash, owner)?,
                        _ => drop(self.remove_owner(hash, owner)?),
                    }
                }
                self.rows.remove(page)?;
            }
        }
        self.rows.remove(Key::last_use(self.group, owner).0)?;
        self.rows.remove(Key::evicted(self.group, owner).0)?;
        Ok(CommandOutcome::Done)
    }

    /// Drops a detached owner's references to some of its packs. The owner leaves no row if it has no other packs.
    pub(crate) fn detach_packs(
        &mut self,
        owner: RecordingId,
        until: u64,
        packs: Vec<Hash>,
    ) -> Result<CommandOutcome, Error> {
        let mark = Key::evicted(self.group, owner);
        if !self.rows.has(&mark)? || self.is_used_after(owner, until)? {
            return refused(Refusal::Changed);
        }
        let packs = HashSet::<Hash>::from_iter(packs);
        let (dropped, kept): (Vec<Hash>, _) =
            self.packs_of(owner)?.into_iter().partition(|pack| packs.contains(pack));
        dropped.into_iter().try_for_each(|pack| self.release_pack(pack, owner))?;
        self.drop_rows_of(owner, &[OWNED_PACKS])?;
        self.add_to_owner_list(OWNED_PACKS, owner, &kept)?;
        if kept.is_empty() {
            self.rows.remove(mark.0)?;
            if self.rows.first(Key::span_of(self.group, OWNED_BLOCKS, &owner.0))?.is_none() {
                self.rows.remove(Key::last_use(self.group, owner).0)?;
            }
        }
        Ok(CommandOutcome::Done)
    }

    /// Removes `owner` from the owners of a pack, and deletes the pack if it was the last.
    fn release_pack(&mut self, pack: Hash, owner: RecordingId) -> Result<(), Error> {
        if self.remove_owner(pack, owner)? {
            self.drop_hints(pack)?;
            self.drop_archived(pack)?;
        }
        Ok(())
    }

    /// Removes the hints that point at a deleted pack.
    fn drop_hints(&mut self, pack: Hash) -> Result<(), Error> {
        let key = Key::hints_of(self.group, pack);
        for hint in self.rows.get_raw(&key.0)?.unwrap_or_default().as_chunks().0 {
            let hint = Key::hint(self.group, *hint);
            // The hint may have been reassigned to a newer pack.
            if self.rows.get_raw(&hint.0)?.is_some_and(|named| named == pack.0) {
                self.rows.remove(hint.0)?;
            }
        }
        self.rows.remove(key.0)?;
        Ok(())
    }

    /// Removes `owner` from the owners of a block or pack. Returns whether that deleted the block or pack.
    fn remove_owner(&mut self, hash: Hash, owner: RecordingId) -> Result<bool, Error> {
        let key = Key::block(self.group, hash);
        let Some(row) = self.rows.get::<BlockRow>(&key)? else { return Ok(false) };
        let is_first = row.owner == owner;
        if !is_first {
            self.rows.remove(Key::owner(self.group, hash, owner).0)?;
            self.rows.remove(Key::evicted_owner(self.group, hash, owner).0)?;
            if self.injected_fault != InjectedFault::ReferenceDroppedEarly {
                return Ok(false);
            }
        }
        match self.next_owner(hash)? {
            Some((next, id)) if self.injected_fault != InjectedFault::ReferenceDroppedEarly => {
                self.rows.put(&key, &BlockRow { owner: id, ..row });
                self.rows.remove(next)?;
                // If all remaining owners are evicted, the pack can be evicted too.
                self.evict_pack_if_unneeded(hash)?;
                Ok(false)
            }
            _ => {
                self.rows.release(row.at);
                self.rows.remove(key.0)?;
                Ok(true)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Location;
    use crate::state::catalog::Catalog;
    use crate::state::command::{Command, Proposal};
    use crate::state::rows::MemRows;
    use bytes::Bytes;
    use std::sync::Arc;

    const ID: RecordingId = RecordingId([7; 16]);

    fn apply(
        catalog: &Catalog,
        group: u32,
        index: u64,
        command: Command,
        bulk: &'static [u8],
    ) -> CommandOutcome {
        let bulk = Bytes::from_static(bulk);
        let planted = InjectedFault::None;
        let entry_at = Location { segment: 1, offset: 4096, bytes: 100, crc: 0 };
        let rows = &mut catalog.begin();
        let entry = ApplyContext {
            group,
            index,
            bulk: bulk.clone(),
            entry_at,
            bulk_from: 20,
            rows,
            injected_fault: planted,
        };
        entry.apply(Proposal { command, bulk }).unwrap()
    }

    fn late() -> CommandOutcome {
        CommandOutcome::Refused(Refusal::BeingDeleted)
    }

    /// Two replicas finish the same deletion. The second one is delayed until the id is in use again.
    #[test]
    fn delayed_cleanup_keeps_blocks_of_a_new_recording_with_the_same_id() {
        let catalog = Catalog::new(Arc::new(MemRows::default()));
        let hash = Hash::of(b"block");
        let put = || Command::PutBlocks { owner: ID, blocks: vec![(hash, 5, 5)] };
        let drop_owner = |until| Command::DropOwner { owner: ID, until };
        assert_eq!(apply(&catalog, 1, 10, put(), b"block"), CommandOutcome::Done);
        assert_eq!(
            apply(&catalog, 1, 11, drop_owner(9), b""),
            late(),
            "`until` is before the blocks were stored"
        );
        assert_eq!(apply(&catalog, 1, 12, drop_owner(10), b""), CommandOutcome::Done);
        assert!(!catalog.owns(1, hash, ID).unwrap());
        assert_eq!(catalog.raw(&Key::last_use(1, ID).0).unwrap(), None, "no row of the owner remains");
        assert_eq!(apply(&catalog, 1, 13, put(), b"block"), CommandOutcome::Done);
        assert_eq!(apply(&catalog, 1, 14, drop_owner(10), b""), late());
        assert!(catalog.owns(1, hash, ID).unwrap());
        // Pinning a block that the recording already owns also protects the block from the delayed cleanup.
        let pin = Command::Pin { owner: ID, hashes: vec![hash] };
        assert_eq!(apply(&catalog, 1, 15, pin, b""), CommandOutcome::Missing(vec![false]));
        assert_eq!(apply(&catalog, 1, 16, drop_owner(14), b""), late());
    }

    /// Clients send each block once, but a duplicate must be harmless.
    #[test]
    fn duplicate_block_is_stored_once() {
        let catalog = Catalog::new(Arc::new(MemRows::default()));
        let hash = Hash::of(b"block");
        let pin = || Command::Pin { owner: ID, hashes: vec![hash, hash] };
        let put = Command::PutBlocks { owner: ID, blocks: vec![(hash, 5, 5), (hash, 5, 5)] };
        assert_eq!(apply(&catalog, 1, 10, pin(), b""), CommandOutcome::Missing(vec![true, true]));
        assert_eq!(apply(&catalog, 1, 11, put, b"blockblock"), CommandOutcome::Done);
        assert_eq!(apply(&catalog, 1, 12, pin(), b""), CommandOutcome::Missing(vec![false, false]));
        let drop_owner = Command::DropOwner { owner: ID, until: 12 };
        assert_eq!(apply(&catalog, 1, 13, drop_owner, b""), CommandOutcome::Done);
        assert_eq!(catalog.raw(&Key::block(1, hash).0).unwrap(), None, "the block has no owner left");
    }

    #[test]
    fn pack_and_hints_are_removed_with_the_last_owner() {
        let catalog = Catalog::new(Arc::new(MemRows::default()));
        let other = RecordingId([8; 16]);
        let first = Hash::of(b"first");
        let second = Hash::of(b"second");
        let hint = |number| [number; 8];
        let put = |pack, hints: &[u8]| Command::PutPack {
            owner: ID,
            pack,
            hints: hints.iter().map(|number| hint(*number)).collect(),
        };
        let early = apply(&catalog, 1, 9, put(first, &[1, 2]), b"first");
        assert!(matches!(early, CommandOutcome::Refused(Refusal::Invalid(_))), "packs need feature level 1");
        assert_eq!(apply(&catalog, 1, 9, Command::Level { level: 1 }, b""), CommandOutcome::Done);
        assert_eq!(apply(&catalog, 1, 10, put(first, &[1, 2]), b"first"), CommandOutcome::Done);
        assert_eq!(apply(&catalog, 1, 11, put(second, &[2, 3]), b"second"), CommandOutcome::Done);
        let pin = Command::PinPacks { owner: other, packs: vec![first, Hash::ZERO] };
        assert_eq!(apply(&catalog, 1, 12, pin, b""), CommandOutcome::Missing(vec![false, true]));
        assert_eq!(catalog.packs_of(1, ID).unwrap(), [first, second]);
        let found = || [1, 2, 3].map(|number| catalog.pack_for_hint(1, hint(number)).unwrap());
        assert_eq!(found(), [Some(first), Some(second), Some(second)]);
        let drop_owner = |owner| Command::DropOwner { owner, until: 12 };
        assert_eq!(apply(&catalog, 1, 13, drop_owner(ID), b""), CommandOutcome::Done);
        assert_eq!(found(), [Some(first), None, None]);
        assert!(catalog.owns(1, first, other).unwrap() && !catalog.owns(1, second, ID).unwrap());
        assert_eq!(apply(&catalog, 1, 14, drop_owner(other), b""), CommandOutcome::Done);
        let (rows, _) = catalog.stored_range(&[], &[0xff; 8], 100).unwrap();
        assert_eq!(rows.len(), 1, "only the level row should remain: {rows:?}");
    }

    #[test]
    fn delayed_cleanup_keeps_the_shard_of_a_new_recording_with_the_same_id() {
        let catalog = Catalog::new(Arc::new(MemRows::default()));
        let place = || Command::Place { recording: ID, shard: 3 };
        let unplace = |until| Command::Unplace { recording: ID, until };
        assert_eq!(apply(&catalog, 0, 10, place(), b""), CommandOutcome::Placed(3));
        assert_eq!(apply(&catalog, 0, 12, place(), b""), CommandOutcome::Placed(3));
        assert_eq!(apply(&catalog, 0, 13, unplace(11), b""), late());
        assert_eq!(catalog.get::<u32>(&Key::placement(ID)).unwrap(), Some(3));
        assert_eq!(apply(&catalog, 0, 14, unplace(13), b""), CommandOutcome::Done);
        assert_eq!(catalog.get::<u32>(&Key::placement(ID)).unwrap(), None);
    }
}
