//! Uploads blocks in packs. If an existing pack already has a block, the recording refers to that pack
//! instead.

use super::blocks::{Sent, batches};
use super::{Client, Route, StoreClient, StoreError};
use crate::placement::block_shard;
use crate::wire::{FIND_MAX, PIN_MAX, hint_every};
use bytes::Bytes;
use futures_util::future::try_join_all;
use heddle_link::boxed;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, Pack, RecordingId, v1};
use parking_lot::{Mutex, MutexGuard};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tonic::Code;

/// The number of recently uploaded packs to remember. The client sends their hashes with its next block
/// lookup, so that the replica can apply those uploads before it answers.
const RECENT_MAX: usize = 32;

/// The most recently uploaded packs, each with its recording. Clones share the list.
#[derive(Clone, Default)]
pub(super) struct RecentPacks(Arc<Mutex<VecDeque<(RecordingId, Hash)>>>);

impl RecentPacks {
    fn all(&self) -> MutexGuard<'_, VecDeque<(RecordingId, Hash)>> {
        self.0.lock()
    }

    fn add(&self, owner: RecordingId, pack: Hash) {
        let mut all = self.all();
        all.push_back((owner, pack));
        if all.len() > RECENT_MAX {
            all.pop_front();
        }
    }

    /// Returns the concatenated hashes of the packs that were recently uploaded for a recording, and forgets
    /// them. The next block lookup sends these hashes, so that the replica waits until it has the packs.
    /// Later lookups need not wait again.
    fn take(&self, owner: RecordingId) -> Vec<u8> {
        let mut all = self.all();
        let packs =
            all.iter().filter(|(recording, _)| *recording == owner).flat_map(|(_, pack)| pack.0).collect();
        all.retain(|(recording, _)| *recording != owner);
        packs
    }
}

impl StoreClient {
    /// Uploads the blocks that are not in any pack yet, and makes the recording refer to all packs that it
    /// needs. Returns the number of blocks and bytes sent, or `None` if the store does not support packs.
    #[boxed]
    pub(super) async fn put_packed(
        &self,
        owner: RecordingId,
        blocks: &Arc<[(Hash, Block)]>,
    ) -> Result<Option<Sent>, StoreError> {
        let shards = self.shards().await?;
        let mut known = HashSet::with_capacity(blocks.len());
        let unique: Vec<usize> = (0..blocks.len()).filter(|at| known.insert(blocks[*at].0)).collect();
        let plain_bytes = unique.iter().map(|at| blocks[*at].1.plain_bytes()).sum();
        let every = hint_every(plain_bytes, unique.len());
        let hashes: Vec<Hash> = unique.iter().map(|at| blocks[*at].0).collect();
        let Some(is_missing) = self.claim_packed(owner, shards, &hashes, every).await? else {
            return Ok(None);
        };
        let missing = unique.into_iter().zip(is_missing).filter(|(_, is_missing)| *is_missing);
        self.put_packs(owner, shards, blocks, missing.map(|(at, _)| at).collect()).await.map(Some)
    }

    /// Makes the recording refer to existing packs that contain these blocks. Returns whether each block is
    /// missing, or `None` if the store does not support packs.
    pub(super) async fn claim_packed(
        &self,
        owner: RecordingId,
        shards: u32,
        hashes: &[Hash],
        hint_every: u32,
    ) -> Result<Option<Vec<bool>>, StoreError> {
        let mut is_missing = Vec::with_capacity(hashes.len());
        for part in hashes.chunks(FIND_MAX) {
            let hashes: Vec<u8> = part.iter().flat_map(|hash| hash.0).collect();
            let Some(found) = self.find_blocks(owner, hashes.into(), hint_every).await? else {
                return Ok(None);
            };
            let gone = self.refer(owner, shards, &found.packs).await?;
            is_missing.extend(found.places.iter().map(|place| *place == 0 || gone.contains(place)));
        }
        Ok(Some(is_missing))
    }

    /// Uploads the blocks with these indices in new packs. Returns the number of blocks and bytes sent.
    pub(super) async fn put_packs(
        &self,
        owner: RecordingId,
        shards: u32,
        blocks: &Arc<[(Hash, Block)]>,
        indices: Vec<usize>,
    ) -> Result<Sent, StoreError> {
        let uploads = batches(blocks, indices).into_iter().map(|indices| {
            let client = self.clone();
            let blocks = blocks.clone();
            async move { client.put_pack(owner, shards, &blocks, indices).await }
        });
        self.upload(uploads).await
    }

    /// Looks up which packs contain these blocks. Returns `None` if the store does not support packs.
    async fn find_blocks(
        &self,
        owner: RecordingId,
        hashes: Bytes,
        hint_every: u32,
    ) -> Result<Option<v1::FindReply>, StoreError> {
        let after = self.recent_packs.take(owner).into();
        let requested = hashes.len() / 32;
        let request = v1::FindRequest { owner: owner.to_vec().into(), hashes, after, hint_every };
        let mut retries = self.retries();
        loop {
            let tried = self.read_replica.load(Ordering::Relaxed);
            let mut client = self.replica(tried)?;
            match self.await_response(tried, client.find_blocks(request.clone())).await {
                Ok(found) if found.get_ref().places.len() == requested => {
                    return Ok(Some(found.into_inner()));
                }
                Ok(_) => {
                    return Err(StoreError::Invalid(
                        "the block lookup returned the wrong number of results".into(),
                    ));
                }
                Err(status) if status.code() == Code::Unimplemented => return Ok(None),
                Err(status) => retries.wait(self.read_error(tried, status)).await?,
            }
        }
    }

    /// Adds references from a recording to these packs. Returns the 1-based positions in the list of the
    /// packs that no longer exist.
    async fn refer(&self, owner: RecordingId, shards: u32, names: &[u8]) -> Result<HashSet<u32>, StoreError> {
        let mut by_shard: BTreeMap<u32, Vec<(u32, Hash)>> = BTreeMap::new();
        for (number, pack) in (1..).zip(names.as_chunks().0.iter().copied().map(Hash)) {
            by_shard.entry(block_shard(pack, shards)).or_default().push((number, pack));
        }
        let pinning = by_shard.into_iter().map(|(shard, packs)| async move {
            let mut gone = vec![];
            for part in packs.chunks(PIN_MAX) {
                let hashes = part.iter().flat_map(|(_, pack)| pack.0).collect();
                let request = v1::PinRequest { owner: owner.to_vec().into(), shard, hashes, packs: true };
                let numbers = self.pin(request).await?.into_iter().zip(part);
                gone.extend(numbers.filter(|(is_missing, _)| *is_missing).map(|(_, (number, _))| *number));
            }
            Ok::<_, StoreError>(gone)
        });
        Ok(try_join_all(pinning).await?.into_iter().flatten().collect())
    }

    /// Uploads the blocks with these indices as one pack. Returns the number of blocks and bytes sent.
    async fn put_pack(
        &self,
        owner: RecordingId,
        shards: u32,
        blocks: &[(Hash, Block)],
        indices: Vec<usize>,
    ) -> Result<Sent, StoreError> {
        thread_local! {
            static MEMORY: RefCell<Slabs> = RefCell::default();
        }
        let pack = MEMORY.with_borrow_mut(|memory| Pack::of(indices.iter().map(|at| &blocks[*at]), memory));
        let bytes = pack.len() as u64;
        self.send_pack(owner, shards, pack).await?;
        Ok(Sent { blocks: indices.len() as u64, bytes })
    }

    /// Adds references from a recording to each of these packs that the store has. Returns, for each pack,
    /// whether it is missing.
    #[boxed]
    pub async fn pin_packs(&self, owner: RecordingId, packs: &[Hash]) -> Result<Vec<bool>, StoreError> {
        let names: Vec<u8> = packs.iter().flat_map(|name| name.0).collect();
        let gone = self.refer(owner, self.shards().await?, &names).await?;
        Ok((1..=packs.len() as u32).map(|number| gone.contains(&number)).collect())
    }

    /// Uploads an already encoded pack, for example one that was exported from another store.
    #[boxed]
    pub async fn put_pack_as_it_is(&self, owner: RecordingId, pack: Bytes) -> Result<(), StoreError> {
        let shards = self.shards().await?;
        self.send_pack(owner, shards, pack).await
    }

    async fn send_pack(&self, owner: RecordingId, shards: u32, pack: Bytes) -> Result<(), StoreError> {
        let name = Hash::of(&pack);
        let shard = block_shard(name, shards);
        let request = v1::PutPackRequest { owner: owner.to_vec().into(), shard, pack };
        let put = |mut client: Client| {
            let request = request.clone();
            async move { client.put_pack(request).await }
        };
        self.call_with_data(Route::Shard(shard), put).await?;
        self.recent_packs.add(owner, name);
        Ok(())
    }
}
