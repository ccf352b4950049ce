//! Blocks that lie in packs: which pack has a block, and which packs of others a new recording can use.
//!
//! No row names a block of a pack. A recording refers to its packs, and their directories say the rest; they
//! are kept in memory for the recordings that are used. Others' packs are found by *hints*: rows that name a
//! pack for one hash in 64 of its pages, one in 4 of its larger blocks, and the lowest. A recording refers to
//! another's pack only if it needs half of it, so that whatever keeps a pack alive uses half of it, and none
//! has to be rewritten.

use crate::apply::Outcome;
use crate::command::Command;
use crate::levels::{PACKS, not_yet};
use crate::schema::{BlockRow, HINTS_MAX, Hint, Key};
use crate::service::{StoreService, internal, recording_id};
use bytes::Bytes;
use heddle_proto::compress::decompress;
use heddle_proto::pack::{self, Place};
use heddle_proto::{Hash, Pack, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::{BLOCK_BYTES_MAX, BULK_BYTES_MAX, FIND_MAX, hint_every};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::Status;

/// Blocks that are known of recordings, some 60 bytes for each; one recording may have more.
const INDEXED_MAX: usize = 1 << 20;
/// Recordings whose blocks are known.
const INDEXES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("it is not zero");
/// Of others' packs, so many are looked into for one request.
const LOOKED_INTO: usize = 2048;
/// Rows of hints that one request reads.
const HINTS_READ: usize = 128 << 10;
/// How long a request waits for packs that its caller knows to be stored.
const PATIENCE: Duration = Duration::from_secs(1);

/// The recordings that were used lately, with where their blocks are. Clones share them.
#[derive(Clone)]
pub struct Packs(Arc<Shared>);

struct Shared {
    indexes: Mutex<LruCache<RecordingId, Arc<Index>>>,
    /// All groups have the level.
    are_taken: AtomicBool,
    /// One looks through all packs at a time.
    search: tokio::sync::Mutex<()>,
}

/// Where the blocks of a recording are.
#[derive(Default)]
struct Index {
    known: tokio::sync::Mutex<Known>,
    /// How many blocks are known.
    count: AtomicUsize,
}

#[derive(Default)]
struct Known {
    packs: Vec<Hash>,
    /// The number of a pack, and where in it.
    blocks: HashMap<[u8; 16], (u32, Place)>,
}

/// Which packs a recording has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rows {
    /// As they were when last looked at.
    AsKnown,
    /// Looked at again, if those have not what is wanted.
    AsTheyAre,
}

/// As much of a hash as tells blocks of one recording apart.
fn short(hash: &Hash) -> [u8; 16] {
    *hash.0.first_chunk().expect("a hash has 32 bytes")
}

fn hint(hash: &Hash) -> Hint {
    *hash.0.first_chunk().expect("a hash has 32 bytes")
}

/// The hints of hashes that rise: of the lowest, and of one in so many.
fn hints<'a>(every: u32, hashes: impl Iterator<Item = &'a Hash>) -> impl Iterator<Item = Hint> {
    let is_one = move |at: usize, hash: &Hash| at == 0 || u32::from(hash.0[31]) % every == 0;
    hashes.enumerate().filter(move |(at, hash)| is_one(*at, hash)).map(|(_, hash)| hint(hash))
}

impl Default for Packs {
    fn default() -> Packs {
        Packs(Arc::new(Shared {
            indexes: Mutex::new(LruCache::new(INDEXES_MAX)),
            are_taken: AtomicBool::new(false),
            search: tokio::sync::Mutex::default(),
        }))
    }
}

impl Packs {
    fn indexes(&self) -> MutexGuard<'_, LruCache<RecordingId, Arc<Index>>> {
        self.0.indexes.lock()
    }

    fn index(&self, id: RecordingId) -> Arc<Index> {
        self.indexes().get_or_insert(id, Arc::default).clone()
    }

    /// Forgets what was not used for long, if there is too much.
    fn keep(&self) {
        let mut indexes = self.indexes();
        let mut count: usize = indexes.iter().map(|(_, index)| index.count.load(Ordering::Relaxed)).sum();
        while count > INDEXED_MAX && indexes.len() > 1 {
            let Some((_, oldest)) = indexes.pop_lru() else { return };
            count -= oldest.count.load(Ordering::Relaxed).min(count);
        }
    }
}

impl StoreService {
    /// Refuses unless all groups may hold packs.
    pub(crate) async fn can_pack(&self) -> Result<(), Status> {
        let known = &self.packs.0.are_taken;
        if !known.load(Ordering::Relaxed) {
            for group in 1..=self.shards {
                if !self.has_level(group, PACKS).await? {
                    return Err(not_yet("can't read packs"));
                }
            }
            known.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn pack_row(&self, name: Hash) -> Result<Option<(Key, BlockRow)>, Status> {
        let key = Key::block(block_shard(name, self.shards), name);
        let row = self.catalog.get::<BlockRow>(&key).map_err(internal)?;
        Ok(row.map(|row| (key, row)))
    }

    /// What a pack has, if it is here and can be read. One that has rotted everywhere does not keep others
    /// from being found.
    async fn directory(&self, name: Hash) -> Result<Option<Vec<(Hash, Place)>>, Status> {
        let Some((key, row)) = self.pack_row(name)? else { return Ok(None) };
        let directory = async {
            let head = self.reader.read_part(row.at, 0, pack::HEAD as u32).await.ok()?;
            let head = head.first_chunk()?;
            let bytes = u32::try_from(pack::directory_bytes(head)?).ok()?;
            pack::directory(head, &self.reader.read_part(row.at, pack::HEAD as u32, bytes).await.ok()?)
        };
        if let Some(found) = directory.await {
            return Ok(Some(found));
        }
        // It was moved, or its bytes are damaged: then they come from a peer.
        let whole = self.reader.read(&key.0, row.at).await;
        let whole = whole.inspect_err(|error| tracing::error!(%error, pack = %name, "a pack can't be read"));
        Ok(whole.ok().and_then(|bytes| {
            let (head, rest) = bytes.split_first_chunk()?;
            pack::directory(head, rest.get(..pack::directory_bytes(head)?)?)
        }))
    }

    /// A block of a pack, which has this row.
    async fn block_in(&self, name: Hash, row: &BlockRow, place: Place) -> Result<Option<Bytes>, Status> {
        if let Ok(block) = self.reader.read_part(row.at, place.from, place.bytes).await
            && place.holds(&block)
        {
            return Ok(Some(block));
        }
        let key = Key::block(block_shard(name, self.shards), name);
        let whole = self.reader.read(&key.0, row.at).await.map_err(internal)?;
        let part = whole.get(place.from as usize..).and_then(|rest| rest.get(..place.bytes as usize));
        Ok(part.map(Bytes::copy_from_slice))
    }

    /// Brings what is known of a recording up to date with the rows that are here.
    async fn update(&self, id: RecordingId, index: &Index, known: &mut Known) -> Result<(), Status> {
        let mut packs = vec![];
        for group in 1..=self.shards {
            packs.extend(self.catalog.packs_of(group, id).map_err(internal)?);
        }
        let now: HashSet<Hash> = packs.iter().copied().collect();
        // The id is used anew.
        if !known.packs.iter().all(|pack| now.contains(pack)) {
            *known = Known::default();
        }
        let before: HashSet<Hash> = known.packs.iter().copied().collect();
        for name in packs.into_iter().filter(|name| !before.contains(name)) {
            let Some(directory) = self.directory(name).await? else { continue };
            let number = known.packs.len() as u32;
            known.packs.push(name);
            for (hash, place) in directory {
                known.blocks.entry(short(&hash)).or_insert((number, place));
            }
        }
        index.count.store(known.blocks.len(), Ordering::Relaxed);
        self.packs.keep();
        Ok(())
    }

    /// A block of a recording, compressed, if one of its packs has it here.
    pub(crate) async fn packed(
        &self,
        id: RecordingId,
        hash: &Hash,
        rows: Rows,
    ) -> Result<Option<Bytes>, Status> {
        let index = self.packs.index(id);
        let mut known = index.known.lock().await;
        for is_updated in [false, true] {
            if is_updated {
                if rows == Rows::AsKnown {
                    return Ok(None);
                }
                self.update(id, &index, &mut known).await?;
            }
            let Some((number, place)) = known.blocks.get(&short(hash)).copied() else { continue };
            let name = known.packs[number as usize];
            // A recording that was deleted since then refers to nothing.
            if let Some(row) =
                self.catalog.owned(block_shard(name, self.shards), name, id).map_err(internal)?
                && let Some(block) = self.block_in(name, &row, place).await?
            {
                return Ok(Some(block));
            }
        }
        Ok(None)
    }

    /// A block of a recording that was used lately. Clients of level 0 don't say whose it is.
    pub(crate) async fn packed_lately(&self, hash: &Hash) -> Result<Option<Bytes>, Status> {
        let indexes: Vec<(RecordingId, Arc<Index>)> =
            self.packs.indexes().iter().map(|(id, index)| (*id, index.clone())).collect();
        for (id, index) in indexes {
            if index.known.lock().await.blocks.contains_key(&short(hash)) {
                let found = self.packed(id, hash, Rows::AsKnown).await?;
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
        Ok(None)
    }

    /// A block of any pack: all have to be looked through.
    pub(crate) async fn packed_anywhere(&self, hash: &Hash) -> Result<Option<Bytes>, Status> {
        let _one_at_a_time = self.packs.0.search.lock().await;
        for group in 1..=self.shards {
            let (mut next, to) = Key::all_hints_of(group);
            loop {
                let (rows, then) = self.catalog.range(&next, &to, 512).map_err(internal)?;
                for (key, _) in rows {
                    let Ok(name) = Hash::from_slice(Key::rest(&key)) else { continue };
                    let directory = self.directory(name).await?.unwrap_or_default();
                    let Some((_, place)) = directory.iter().find(|(known, _)| known == hash) else {
                        continue;
                    };
                    let Some((_, row)) = self.pack_row(name)? else { continue };
                    // The next ones that are asked for are of the same recording.
                    let index = self.packs.index(row.owner);
                    self.update(row.owner, &index, &mut *index.known.lock().await).await?;
                    return self.block_in(name, &row, *place).await;
                }
                match then {
                    Some(then) => next = then,
                    None => break,
                }
            }
        }
        Ok(None)
    }

    /// Who does not `borrow` is told of its own recording's packs alone.
    pub(crate) async fn find_blocks_here(
        &self,
        r: v1::FindRequest,
        borrows: bool,
    ) -> Result<v1::FindReply, Status> {
        let id = recording_id(&r.owner)?;
        let (hashes, rest) = r.hashes.as_chunks();
        let (after, rest_after) = r.after.as_chunks();
        if hashes.is_empty() || hashes.len() > FIND_MAX || !rest.is_empty() || !rest_after.is_empty() {
            let what = format!("{} bytes of hashes; they are 1 to {FIND_MAX} of 32 bytes", r.hashes.len());
            return Err(Status::invalid_argument(what));
        }
        self.can_pack().await?;
        let hashes: Vec<Hash> = hashes.iter().copied().map(Hash).collect();
        self.wait_for(id, after).await?;
        let index = self.packs.index(id);
        let mut known = index.known.lock().await;
        self.update(id, &index, &mut known).await?;
        let mut found = Found::default();
        let mut missing = BTreeMap::new();
        found.places = vec![0; hashes.len()];
        for (at, hash) in hashes.iter().enumerate() {
            match known.blocks.get(&short(hash)) {
                Some((number, _)) => found.place(at, known.packs[*number as usize]),
                None => drop(missing.insert(*hash, at)),
            }
        }
        drop(known);
        if borrows {
            self.borrow(missing, r.hint_every.clamp(1, 256), &mut found).await?;
        }
        let packs: Vec<u8> = found.packs.iter().flat_map(|name| name.0).collect();
        Ok(v1::FindReply { places: found.places, packs: packs.into() })
    }

    /// Waits a moment for packs that are committed and not applied here.
    async fn wait_for(&self, id: RecordingId, packs: &[[u8; 32]]) -> Result<(), Status> {
        let until = tokio::time::Instant::now() + PATIENCE;
        for pack in packs.iter().copied().map(Hash) {
            let shard = block_shard(pack, self.shards);
            loop {
                // Asked for before the look, so that nothing that comes between is missed.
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

    /// Finds others' packs that have so many of the missing blocks that they are worth referring to.
    async fn borrow(
        &self,
        mut missing: BTreeMap<Hash, usize>,
        hint_every: u32,
        found: &mut Found,
    ) -> Result<(), Status> {
        let mut hits: HashMap<Hash, usize> = HashMap::new();
        for hint in hints(hint_every, missing.keys()).take(1 + HINTS_READ / self.shards as usize) {
            for group in 1..=self.shards {
                if let Some(pack) = self.catalog.hinted(group, hint).map_err(internal)? {
                    *hits.entry(pack).or_default() += 1;
                }
            }
        }
        let mut likely: Vec<(usize, Hash)> = hits.into_iter().map(|(pack, hits)| (hits, pack)).collect();
        likely.sort_unstable_by(|a, b| b.cmp(a));
        for (_, name) in likely.into_iter().take(LOOKED_INTO) {
            // A new recording neither waits for the archive nor relies on it.
            if self.pack_row(name)?.is_some_and(|(_, row)| row.at.object().is_some()) {
                continue;
            }
            let Some(directory) = self.directory(name).await? else { continue };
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

    pub(crate) async fn put_pack_here(&self, r: v1::PutPackRequest) -> Result<v1::PutPackReply, Status> {
        let (shard, owner, name) = (self.shard(r.shard)?, recording_id(&r.owner)?, Hash::of(&r.pack));
        let bad = |what: String| Err(Status::invalid_argument(what));
        if block_shard(name, self.shards) != shard {
            return bad(format!("pack {name} is not of shard {shard}"));
        }
        if r.pack.len() > BULK_BYTES_MAX {
            return bad(format!("a pack of {} bytes; at most {BULK_BYTES_MAX}", r.pack.len()));
        }
        let Some(pack) = Pack::parse(r.pack.clone()) else {
            return bad("these bytes are no pack: is this client of another build?".into());
        };
        let (mut hashes, mut raw_bytes) = (vec![], 0);
        for (hash, block) in pack.blocks() {
            let raw = decompress(&block, BLOCK_BYTES_MAX).filter(|raw| Hash::of(raw) == hash);
            let Some(raw) = raw else { return bad(format!("block {hash} of the pack has other bytes")) };
            // A few bytes can be a block of zeros, and all of them are hashed here.
            raw_bytes += raw.len();
            if raw_bytes > BULK_BYTES_MAX {
                return bad(format!("a pack of more than {BULK_BYTES_MAX} bytes, decompressed"));
            }
            hashes.push(hash);
        }
        let every = hint_every(raw_bytes, hashes.len());
        let hints = hints(every, hashes.iter()).take(HINTS_MAX).collect();
        self.can_pack().await?;
        // The same pack may be there, and damaged everywhere.
        if let Some((key, row)) = self.pack_row(name)? {
            self.reader.mend_with(&key.0, row.at, &r.pack).await.map_err(internal)?;
        }
        match self.propose(shard, Command::PutPack { owner, pack: name, hints }, r.pack).await? {
            Outcome::Done => Ok(v1::PutPackReply {}),
            _ => Err(Status::internal("a pack has another outcome")),
        }
    }
}

/// Where blocks were found.
#[derive(Default)]
struct Found {
    places: Vec<u32>,
    packs: Vec<Hash>,
    numbers: HashMap<Hash, u32>,
}

impl Found {
    fn place(&mut self, at: usize, pack: Hash) {
        let packs = &mut self.packs;
        self.places[at] = *self.numbers.entry(pack).or_insert_with(|| {
            packs.push(pack);
            packs.len() as u32
        });
    }
}
