//! The in-memory snapshots that a debug session takes in order to move backwards quickly.

use super::Origin;
use crate::page_tree::BlockSource;
use crate::state::{Snapshot, snapshot_blocks};
use heddle_proto::{Block, Hash, Position};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The maximum number of snapshots. Above this limit every second snapshot is dropped, so older snapshots
/// become sparser over time.
const SNAPSHOTS_MAX: usize = 256;
/// The maximum total size of the cached blocks. Above this limit every second snapshot is dropped.
const BYTES_MAX: usize = 256 << 20;
/// While the cache has at most this many snapshots, it drops none of them, even if they exceed [`BYTES_MAX`].
/// The latest snapshots are the most likely to be needed.
const SNAPSHOTS_MIN: usize = 4;

/// Cached snapshots and their blocks. Blocks inherited from the recording's own snapshots are not stored
/// here.
#[derive(Default)]
pub(super) struct SnapshotCache {
    snapshots: BTreeMap<u64, (Position, Hash)>,
    blocks: HashMap<Hash, Block>,
    bytes: usize,
    /// The icount of the snapshot that the emulator last saved or restored. That snapshot must not be
    /// dropped, because the next snapshot contains only the blocks that changed since then.
    base: Option<u64>,
}

impl SnapshotCache {
    /// Returns whether the cache has a snapshot at `icount`.
    pub(super) fn contains(&self, icount: u64) -> bool {
        self.snapshots.contains_key(&icount)
    }

    /// Returns the position and root hash of the last cached snapshot at or before `icount`.
    pub(super) fn nearest(&self, icount: u64) -> Option<(Position, Hash)> {
        self.snapshots.range(..=icount).next_back().map(|(_, snapshot)| *snapshot)
    }

    /// Records that the emulator was restored to `icount`, from either a cached snapshot or one of the
    /// recording's.
    pub(super) fn set_base(&mut self, icount: u64) {
        self.base = Some(icount);
    }

    /// Adds a snapshot of the emulator's current state, and drops every second snapshot if the cache exceeds
    /// its limits.
    pub(super) fn insert(&mut self, snapshot: Snapshot, origin: &mut dyn Origin) -> Result<(), String> {
        let icount = snapshot.position.icount;
        self.snapshots.insert(icount, (snapshot.position, snapshot.root));
        self.base = Some(icount);
        for (hash, block) in snapshot.blocks {
            if self.blocks.insert(hash, block.apart()).is_none() {
                self.bytes += block.held_bytes();
            }
        }
        while self.snapshots.len() > SNAPSHOTS_MIN
            && (self.snapshots.len() > SNAPSHOTS_MAX || self.bytes > BYTES_MAX)
        {
            self.thin(origin)?;
        }
        Ok(())
    }

    /// Drops every second snapshot, and then all blocks that are no longer referenced.
    fn thin(&mut self, origin: &mut dyn Origin) -> Result<(), String> {
        let base = self.base;
        let mut is_second = false;
        self.snapshots.retain(|icount, _| {
            is_second = !is_second;
            !is_second || base == Some(*icount)
        });
        let roots: Vec<Hash> = self.snapshots.values().map(|(_, root)| *root).collect();
        let mut used = HashSet::new();
        for root in roots {
            used.extend(snapshot_blocks(root, &mut self.source(origin))?);
        }
        self.blocks.retain(|hash, _| used.contains(hash));
        self.bytes = self.blocks.values().map(Block::held_bytes).sum();
        Ok(())
    }

    /// Returns a block source that reads from this cache and falls back to the recording.
    pub(super) fn source<'a>(&'a self, origin: &'a mut dyn Origin) -> CachedSource<'a> {
        CachedSource { blocks: &self.blocks, origin }
    }
}

/// A block source that reads cached blocks first and fetches the others from the recording.
pub(super) struct CachedSource<'a> {
    blocks: &'a HashMap<Hash, Block>,
    origin: &'a mut dyn Origin,
}

impl BlockSource for CachedSource<'_> {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let is_missing = |hash: &&Hash| !self.blocks.contains_key(*hash);
        let missing: Vec<Hash> = hashes.iter().filter(is_missing).copied().collect();
        let fetched = if missing.is_empty() { vec![] } else { self.origin.blocks(&missing)? };
        let mut fetched = fetched.into_iter();
        let found = hashes.iter().map(|hash| match self.blocks.get(hash) {
            Some(block) => {
                block.plain().map(Vec::from).ok_or_else(|| format!("cached snapshot block {hash} is corrupt"))
            }
            None => fetched.next().ok_or_else(|| format!("snapshot block {hash} is missing")),
        });
        found.collect()
    }
}
