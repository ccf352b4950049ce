//! Finds blocks inside packs, and finds existing packs that a new recording can share.
//!
//! The catalog has no rows for the blocks in a pack. A recording references its packs, and each pack has a
//! directory that lists its blocks. For each recently used recording, the replica caches an index of the
//! blocks in that recording's packs.
//!
//! Packs of other recordings are found through *hints*, which are catalog rows that map a block hash to a
//! pack. Only some of a pack's blocks get a hint: the block with the lowest hash, plus one in 64 memory pages
//! or one in 4 larger blocks. A recording shares an existing pack only if it needs at least half of the
//! pack's bytes. At least half of every referenced pack is therefore in use, so packs never need to be
//! rewritten to reclaim space.

use crate::error::Error;
use crate::journal::Location;
use crate::repair::reader::Reader;
use crate::service::detached::Detached;
use crate::service::shards::{Shards, feature_unavailable};
use crate::service::{internal, recording_id};
use crate::state::apply::CommandOutcome;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::levels::PACKS;
use crate::state::schema::{BlockRow, HINTS_MAX, Hint, Key};
use bytes::Bytes;
use futures_util::future::join_all;
use heddle_proto::compress::decompress;
use heddle_proto::pack::{self, Place};
use heddle_proto::{Hash, Pack, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::{BLOCK_BYTES_MAX, BULK_BYTES_MAX, FIND_MAX, hint_every};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::Status;

/// The maximum total number of blocks in the cached indexes. Each block takes about 60 bytes of memory. The
/// cache exceeds this limit only if a single index is larger than the limit.
const INDEXED_MAX: usize = 1 << 20;
/// The maximum number of recordings whose block index is cached.
const INDEXES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("4096 is not zero");
/// The maximum number of other recordings' packs that one block lookup considers for sharing.
const CANDIDATES_MAX: usize = 2048;
/// The maximum number of hints (rows that map a block hash to a pack) that one block lookup reads.
const HINT_READS_MAX: usize = 128 << 10;
/// The number of a recording's packs whose directories are read at once.
const DIRECTORIES_IN_FLIGHT: usize = 16;
/// The number of unreadable objects that count as an outage, in which each further read would wait for its retries.
const FAILED_OBJECTS_MAX: usize = 3;
/// How long a block lookup waits for this replica to apply the packs that the client has just uploaded.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maps the blocks of one recording to their positions in its packs.
#[derive(Default)]
struct Index {
    known: tokio::sync::Mutex<IndexEntries>,
    /// The number of blocks in the index, readable without taking the lock.
    count: AtomicUsize,
}

#[derive(Default)]
struct IndexEntries {
    packs: Vec<Hash>,
    /// For each block, the position of its pack in `packs` and the block's position in that pack.
    blocks: HashMap<[u8; 16], (u32, Place)>,
}

impl IndexEntries {
    fn add(&mut self, pack: Hash, directory: Vec<(Hash, Place)>) {
        let number = self.packs.len() as u32;
        self.packs.push(pack);
        for (hash, place) in directory {
            self.blocks.entry(short(&hash)).or_insert((number, place));
        }
    }
}

/// The place from which a pack is read.
#[derive(Clone, Copy, Debug)]
enum Source {
    /// The location in the pack's row.
    Row(Location),
    /// The location in the entry of a detached recording, which has no checksum.
    Entry(Location),
}

impl Source {
    fn at(self) -> Location {
        let (Source::Row(at) | Source::Entry(at)) = self;
        at
    }
}

/// Whether a lookup may refresh the cached block index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// Use only the cached index.
    Cached,
    /// Refresh the index from the catalog if it does not contain the block.
    Refresh,
}

/// Returns a prefix of a hash that is long enough to distinguish the blocks of one recording.
fn short(hash: &Hash) -> [u8; 16] {
    *hash.0.first_chunk().expect("a hash has 32 bytes")
}

fn hint(hash: &Hash) -> Hint {
    *hash.0.first_chunk().expect("a hash has 32 bytes")
}

/// Selects the hashes that become hints, which let other recordings find the pack. `hashes` must be sorted.
/// The first hash is always selected, and about one in `every` of the others.
fn hints<'a>(every: u32, hashes: impl Iterator<Item = &'a Hash>) -> impl Iterator<Item = Hint> {
    let is_sampled = move |at: usize, hash: &Hash| at == 0 || u32::from(hash.0[31]) % every == 0;
    hashes.enumerate().filter(move |(at, hash)| is_sampled(*at, hash)).map(|(_, hash)| hint(hash))
}

/// Stores packs and finds the blocks in them.
pub(crate) struct Packs {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    detached: Arc<Detached>,
    /// The block indexes of recently used recordings.
    indexes: Mutex<LruCache<RecordingId, Arc<Index>>>,
    /// Whether all groups are known to have the feature level for packs.
    is_enabled: AtomicBool,
    /// Ensures that only one search through all packs runs at a time.
    search: tokio::sync::Mutex<()>,
}

impl Packs {
    pub(crate) fn new(shards: Arc<Shards>, reader: Reader, detached: Arc<Detached>) -> Packs {
        Packs {
            shards,
            catalog: reader.catalog.clone(),
            reader,
            detached,
            indexes: Mutex::new(LruCache::new(INDEXES_MAX)),
            is_enabled: AtomicBool::new(false),
            search: tokio::sync::Mutex::default(),
        }
    }

    fn index(&self, id: RecordingId) -> Arc<Index> {
        self.indexes.lock().get_or_insert(id, Arc::default).clone()
    }

    /// Evicts the least recently used indexes until the cache is within its limit.
    fn shrink(&self) {
        let mut indexes = self.indexes.lock();
        let mut count: usize = indexes.iter().map(|(_, index)| index.count.load(Ordering::Relaxed)).sum();
        while count > INDEXED_MAX && indexes.len() > 1 {
            let Some((_, oldest)) = indexes.pop_lru() else { return };
            count -= oldest.count.load(Ordering::Relaxed).min(count);
        }
    }

    /// Fails unless all groups have the feature level for packs.
    pub(crate) async fn require_packs(&self) -> Result<(), Status> {
        let known = &self.is_enabled;
        if !known.load(Ordering::Relaxed) {
            for group in 1..=self.shards.count() {
                if !self.shards.has_level(group, PACKS).await? {
                    return Err(feature_unavailable("cannot read packs"));
                }
            }
            known.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn pack_row(&self, name: Hash) -> Result<Option<(Key, BlockRow)>, Status> {
        let key = Key::block(block_shard(name, self.shards.count()), name);
        let row = self.catalog.get::<BlockRow>(&key).map_err(internal)?;
        Ok(row.map(|row| (key, row)))
    }

    /// Returns the source of a pack, if the recording has that pack.
    async fn source(&self, id: RecordingId, name: Hash) -> Result<Option<Source>, Status> {
        if let Some(row) =
            self.catalog.owned(block_shard(name, self.shards.count()), name, id).map_err(internal)?
        {
            return Ok(Some(Source::Row(row.at)));
        }
        let layout = self.detached.layout(id).await?;
        let Some(at) = layout.and_then(|layout| layout.packs.get(&name).copied()) else { return Ok(None) };
        // Another recording may have the pack on this replica's disk.
        let local = self.pack_row(name)?.filter(|(_, row)| row.at.object().is_none());
        Ok(Some(local.map_or(Source::Entry(at), |(_, row)| Source::Row(row.at))))
    }

    /// Returns whether a recording has a pack, either through a row or through its entry.
    pub(crate) async fn has_pack(&self, id: RecordingId, name: Hash) -> Result<bool, Status> {
        Ok(self.source(id, name).await?.is_some())
    }

    /// Reads a whole pack of a recording.
    pub(crate) async fn read_pack(&self, id: RecordingId, name: Hash) -> Result<Bytes, Status> {
        let mut source = self.source(id, name).await?;
        if source.is_none() {
            self.shards.read_index_all().await?;
            source = self.source(id, name).await?;
        }
        self.read_whole(
            name,
            source.ok_or_else(|| Status::not_found(format!("the recording has no pack {name}")))?,
        )
        .await
    }

    async fn read_whole(&self, name: Hash, source: Source) -> Result<Bytes, Status> {
        let key = Key::block(block_shard(name, self.shards.count()), name);
        match source {
            Source::Row(at) => self.reader.read(&key.0, at).await.map_err(internal),
            Source::Entry(at) => match (self.detached.read_pack(name, at).await, self.pack_row(name)?) {
                // Another recording may have a repaired copy.
                (Err(status), Some((_, row)))
                    if (row.at.segment, row.at.offset) != (at.segment, at.offset) =>
                {
                    self.reader.read(&key.0, row.at).await.map_err(|_| status)
                }
                (read, _) => read,
            },
        }
    }

    /// Returns a pack's directory of blocks, or `None` if the pack is missing or unreadable. An unreadable
    /// pack is not an error, so that blocks in other packs can still be found.
    async fn directory(&self, name: Hash, source: Source) -> Option<Vec<(Hash, Place)>> {
        let directory = async {
            let head = self.reader.read_part(source.at(), 0, pack::HEAD as u32).await.ok()?;
            let head = head.first_chunk()?;
            let bytes = u32::try_from(pack::directory_bytes(head)?).ok()?;
            pack::directory(head, &self.reader.read_part(source.at(), pack::HEAD as u32, bytes).await.ok()?)
        };
        if let Some(found) = directory.await {
            return Some(found);
        }
        // The pack was moved or is corrupt. Reading it whole finds the new location or repairs it.
        let whole = self.read_whole(name, source).await;
        let whole = whole.inspect_err(
            |error| tracing::error!(error = error.message(), pack = %name, "cannot read a pack"),
        );
        pack::directory_in(&whole.ok()?)
    }

    /// Like [`Packs::directory`], but fetches nothing else from the archive, and fails if that is inaccessible.
    async fn indexed_directory(
        &self,
        name: Hash,
        source: Source,
    ) -> Result<Option<Vec<(Hash, Place)>>, Error> {
        if source.at().object().is_some()
            && let Some(start) = self.reader.read_directory(name, source.at()).await?
        {
            return Ok(pack::directory_in(&start));
        }
        Ok(self.directory(name, source).await)
    }

    /// Reads one block from the pack `name`.
    async fn block_in(&self, name: Hash, source: Source, place: Place) -> Result<Option<Bytes>, Status> {
        if let Ok(block) = self.reader.read_part(source.at(), place.from, place.bytes).await
            && place.holds(&block)
        {
            return Ok(Some(block));
        }
        let whole = self.read_whole(name, source).await?;
        let part = whole.get(place.from as usize..).and_then(|rest| rest.get(..place.bytes as usize));
        Ok(part.map(Bytes::copy_from_slice))
    }

    /// Updates a recording's cached block index from the catalog. Returns the error if the index lacks packs because
    /// the archive could not be read.
    async fn update(
        &self,
        id: RecordingId,
        index: &Index,
        known: &mut IndexEntries,
    ) -> Result<Option<Error>, Status> {
        let mut packs = vec![];
        for group in 1..=self.shards.count() {
            packs.extend(self.catalog.packs_of(group, id).map_err(internal)?);
        }
        let mut now: HashSet<Hash> = packs.iter().copied().collect();
        if let Some(layout) = self.detached.layout(id).await? {
            let mut others = Vec::from_iter(layout.packs.iter().filter(|(name, _)| now.insert(**name)));
            others.sort_by_key(|(_, at)| (at.segment, at.offset));
            packs.extend(others.into_iter().map(|(name, _)| *name));
        }
        // A recording loses packs only when it is deleted, after which a new recording may reuse its id. If a
        // cached pack is gone, the index is therefore outdated and must be rebuilt.
        if !known.packs.iter().all(|pack| now.contains(pack)) {
            *known = IndexEntries::default();
        }
        let before: HashSet<Hash> = known.packs.iter().copied().collect();
        packs.retain(|name| !before.contains(name));
        let mut failures: HashMap<Option<u64>, Error> = HashMap::new();
        for names in packs.chunks(DIRECTORIES_IN_FLIGHT) {
            let mut reads = vec![];
            for &name in names {
                let Some(source) = self.source(id, name).await? else { continue };
                let object = source.at().object();
                if object.is_none()
                    || (failures.len() < FAILED_OBJECTS_MAX && !failures.contains_key(&object))
                {
                    reads.push(async move { (name, object, self.indexed_directory(name, source).await) });
                }
            }
            for (name, object, directory) in join_all(reads).await {
                match directory {
                    Ok(directory) => directory.into_iter().for_each(|directory| known.add(name, directory)),
                    Err(error) => {
                        tracing::error!(%error, pack = %name, "cannot read a pack");
                        failures.insert(object, error);
                    }
                }
            }
        }
        index.count.store(known.blocks.len(), Ordering::Relaxed);
        self.shrink();
        Ok(failures.into_values().next())
    }

    /// Returns a compressed block from one of a recording's packs, if this replica has it.
    pub(crate) async fn read_packed(
        &self,
        id: RecordingId,
        hash: &Hash,
        rows: Lookup,
    ) -> Result<Option<Bytes>, Status> {
        let index = self.index(id);
        let mut known = index.known.lock().await;
        let mut failure = None;
        for is_updated in [false, true] {
            if is_updated {
                if rows == Lookup::Cached {
                    return Ok(None);
                }
                failure = self.update(id, &index, &mut known).await?;
            }
            let Some((number, place)) = known.blocks.get(&short(hash)).copied() else { continue };
            let name = known.packs[number as usize];
            // Check the ownership again, because the recording may have been deleted since it was indexed.
            if let Some(source) = self.source(id, name).await?
                && let Some(block) = self.block_in(name, source, place).await?
            {
                return Ok(Some(block));
            }
        }
        // A caller may conclude from a missing block that it is lost.
        failure.map_or(Ok(None), |error| Err(internal(error)))
    }

    /// Searches all cached indexes for a block. This serves clients of release 0.4.0, whose requests do not
    /// say which recording the block belongs to.
    pub(crate) async fn search_cached_indexes(&self, hash: &Hash) -> Result<Option<Bytes>, Status> {
        let indexes: Vec<(RecordingId, Arc<Index>)> =
            self.indexes.lock().iter().map(|(id, index)| (*id, index.clone())).collect();
        for (id, index) in indexes {
            if index.known.lock().await.blocks.contains_key(&short(hash)) {
                let found = self.read_packed(id, hash, Lookup::Cached).await?;
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
        Ok(None)
    }

    /// Searches the directories of all packs for a block, which is slow.
    pub(crate) async fn search_all_packs(&self, hash: &Hash) -> Result<Option<Bytes>, Status> {
        let _one_at_a_time = self.search.lock().await;
        for group in 1..=self.shards.count() {
            let (mut next, to) = Key::all_hints_of(group);
            loop {
                let (rows, resume_at) = self.catalog.range(&next, &to, 512).map_err(internal)?;
                for (key, _) in rows {
                    let Ok(name) = Hash::from_slice(Key::rest(&key)) else { continue };
                    let Some((_, row)) = self.pack_row(name)? else { continue };
                    let directory = self.directory(name, Source::Row(row.at)).await.unwrap_or_default();
                    let Some((_, place)) = directory.iter().find(|(known, _)| known == hash) else {
                        continue;
                    };
                    // Cache the block index of the recording that owns this pack, because the next requests
                    // are probably for the same recording.
                    let index = self.index(row.owner);
                    self.update(row.owner, &index, &mut *index.known.lock().await).await?;
                    return self.block_in(name, Source::Row(row.at), *place).await;
                }
                match resume_at {
                    Some(resume_at) => next = resume_at,
                    None => break,
                }
            }
        }
        for group in 1..=self.shards.count() {
            let (first, to) = Key::span_of(group, b'D', &[]);
            let mut next = Some(first);
            while let Some(from) = next {
                let rows;
                (rows, next) = self.catalog.range(&from, &to, 512).map_err(internal)?;
                for (key, _) in rows {
                    if let Ok(Some(block)) = self.read_packed(Key::id_of(&key), hash, Lookup::Refresh).await {
                        return Ok(Some(block));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Finds the packs that contain the requested blocks. Unless `may_share` is set, searches only the
    /// recording's own packs.
    pub(crate) async fn handle_find_blocks(
        &self,
        r: v1::FindRequest,
        may_share: bool,
    ) -> Result<v1::FindReply, Status> {
        let id = recording_id(&r.owner)?;
        let (hashes, rest) = r.hashes.as_chunks();
        let (after, rest_after) = r.after.as_chunks();
        if hashes.is_empty() || hashes.len() > FIND_MAX || !rest.is_empty() || !rest_after.is_empty() {
            let message = format!(
                "invalid hash list of length {}; expected 1 to {FIND_MAX} hashes of 32 bytes",
                r.hashes.len()
            );
            return Err(Status::invalid_argument(message));
        }
        self.require_packs().await?;
        let hashes: Vec<Hash> = hashes.iter().copied().map(Hash).collect();
        self.wait_for(id, after).await?;
        let index = self.index(id);
        let mut known = index.known.lock().await;
        self.update(id, &index, &mut known).await?;
        let mut found = FoundBlocks::default();
        let mut missing = BTreeMap::new();
        found.places = vec![0; hashes.len()];
        for (at, hash) in hashes.iter().enumerate() {
            match known.blocks.get(&short(hash)) {
                Some((number, _)) => found.place(at, known.packs[*number as usize]),
                None => drop(missing.insert(*hash, at)),
            }
        }
        drop(known);
        if may_share {
            self.find_shared_packs(missing, r.hint_every.clamp(1, 256), &mut found).await?;
        }
        let packs: Vec<u8> = found.packs.iter().flat_map(|name| name.0).collect();
        Ok(v1::FindReply { places: found.places, packs: packs.into() })
    }

    /// Waits briefly for packs that are committed but not yet applied on this replica.
    async fn wait_for(&self, id: RecordingId, packs: &[[u8; 32]]) -> Result<(), Status> {
        let until = tokio::time::Instant::now() + APPLY_TIMEOUT;
        for pack in packs.iter().copied().map(Hash) {
            let shard = block_shard(pack, self.shards.count());
            loop {
                // Subscribe before checking, so that a change in between is not missed.
                let changed = self.catalog.changed().notified();
                if self.catalog.owns(shard, pack, id).map_err(internal)? {
                    break;
                }
                if tokio::time::timeout_at(until, changed).await.is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Finds packs of other recordings in which at least half of the bytes belong to `missing` blocks.
    async fn find_shared_packs(
        &self,
        mut missing: BTreeMap<Hash, usize>,
        hint_every: u32,
        found: &mut FoundBlocks,
    ) -> Result<(), Status> {
        let mut hits: HashMap<Hash, usize> = HashMap::new();
        for hint in hints(hint_every, missing.keys()).take(1 + HINT_READS_MAX / self.shards.count() as usize)
        {
            for group in 1..=self.shards.count() {
                if let Some(pack) = self.catalog.pack_for_hint(group, hint).map_err(internal)? {
                    *hits.entry(pack).or_default() += 1;
                }
            }
        }
        let mut likely: Vec<(usize, Hash)> = hits.into_iter().map(|(pack, hits)| (hits, pack)).collect();
        likely.sort_unstable_by(|a, b| b.cmp(a));
        for (_, name) in likely.into_iter().take(CANDIDATES_MAX) {
            // Skip evicted packs, so that a new recording never waits for or depends on the archive.
            let Some((_, row)) = self.pack_row(name)?.filter(|(_, row)| row.at.object().is_none()) else {
                continue;
            };
            let Some(directory) = self.directory(name, Source::Row(row.at)).await else { continue };
            let bytes =
                |blocks: &[(Hash, Place)]| blocks.iter().map(|(_, place)| u64::from(place.bytes)).sum();
            let all: u64 = bytes(&directory);
            let wanted: Vec<(Hash, Place)> =
                directory.into_iter().filter(|(hash, _)| missing.contains_key(hash)).collect();
            if !wanted.is_empty() && 2 * bytes(&wanted) >= all {
                for at in wanted.iter().filter_map(|(hash, _)| missing.remove(hash)) {
                    found.place(at, name);
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn handle_put_pack(&self, r: v1::PutPackRequest) -> Result<v1::PutPackReply, Status> {
        let shard = self.shards.validate(r.shard)?;
        let owner = recording_id(&r.owner)?;
        let name = Hash::of(&r.pack);
        let bad = |message: String| Err(Status::invalid_argument(message));
        if block_shard(name, self.shards.count()) != shard {
            return bad(format!("pack {name} does not belong to shard {shard}"));
        }
        if r.pack.len() > BULK_BYTES_MAX {
            return bad(format!("the pack has {} bytes; the limit is {BULK_BYTES_MAX}", r.pack.len()));
        }
        let Some(pack) = Pack::parse(r.pack.clone()) else {
            return bad("invalid pack; the client may be from an incompatible release".into());
        };
        let mut hashes = vec![];
        let mut raw_bytes = 0;
        for (hash, block) in pack.blocks() {
            let raw = decompress(&block, BLOCK_BYTES_MAX).filter(|raw| Hash::of(raw) == hash);
            let Some(raw) = raw else {
                return bad(format!("block {hash} in the pack does not match its hash"));
            };
            // Limit the decompressed size, because a tiny request could otherwise cause a lot of hashing.
            raw_bytes += raw.len();
            if raw_bytes > BULK_BYTES_MAX {
                return bad(format!("the pack decompresses to more than {BULK_BYTES_MAX} bytes"));
            }
            hashes.push(hash);
        }
        let every = hint_every(raw_bytes, hashes.len());
        let hints = hints(every, hashes.iter()).take(HINTS_MAX).collect();
        self.require_packs().await?;
        // If this pack is already stored but corrupt on all replicas, the client's copy repairs it.
        if let Some((key, row)) = self.pack_row(name)? {
            self.reader.repair_with(&key.0, row.at, &r.pack).await.map_err(internal)?;
        }
        match self.shards.propose(shard, Command::PutPack { owner, pack: name, hints }, r.pack).await? {
            CommandOutcome::Done => Ok(v1::PutPackReply {}),
            _ => Err(Status::internal("unexpected outcome of a PutPack command")),
        }
    }
}

/// Builds a `FindReply`. For each requested block, `places` holds the 1-based index in `packs` of the pack
/// that contains the block, or 0 if the block was not found.
#[derive(Default)]
struct FoundBlocks {
    places: Vec<u32>,
    packs: Vec<Hash>,
    numbers: HashMap<Hash, u32>,
}

impl FoundBlocks {
    fn place(&mut self, at: usize, pack: Hash) {
        let packs = &mut self.packs;
        self.places[at] = *self.numbers.entry(pack).or_insert_with(|| {
            packs.push(pack);
            packs.len() as u32
        });
    }
}
