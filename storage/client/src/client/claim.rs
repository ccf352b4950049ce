//! Stores blocks in two steps, for a caller that knows their hashes and wants to read only the missing ones.

use super::{StoreClient, StoreError};
use crate::placement::block_shard;
use crate::wire::PIN_MAX;
use bytes::Bytes;
use heddle_link::boxed;
use heddle_proto::{Block, Hash, RecordingId, v1};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The result of [`StoreClient::claim_blocks`].
#[derive(Debug)]
pub struct Claim {
    owner: RecordingId,
    missing: Vec<Hash>,
    /// Whether the store supports packs.
    is_packed: bool,
}

impl Claim {
    /// Returns the blocks that the caller must upload with [`StoreClient::put_claimed`].
    pub fn missing(&self) -> &[Hash] {
        &self.missing
    }
}

impl StoreClient {
    /// Records that `owner` refers to those of the blocks that the store has, and lists the others.
    ///
    /// A pack is shared only if one call names most of its blocks, so pass thousands of hashes at a time.
    #[boxed]
    pub async fn claim_blocks(&self, owner: RecordingId, hashes: &[Hash]) -> Result<Claim, StoreError> {
        let shards = self.shards().await?;
        // Look up every hash rather than a sample. A sample misses a few packs, which would be stored again.
        let (missing, is_packed) = match self.claim_packed(owner, shards, hashes, 1).await? {
            Some(is_missing) => (select(hashes, is_missing).collect(), true),
            None => (self.claim_loose(owner, shards, hashes).await?, false),
        };
        Ok(Claim { owner, missing, is_packed })
    }

    /// Uploads some of the blocks that `claim` lists as missing.
    #[boxed]
    pub async fn put_claimed(&self, claim: &Claim, blocks: Vec<(Hash, Bytes)>) -> Result<(), StoreError> {
        let blocks: Arc<[(Hash, Block)]> =
            blocks.into_iter().map(|(hash, block)| (hash, block.into())).collect();
        if !claim.is_packed {
            return self.put_all(claim.owner, blocks).await.map(drop);
        }
        let shards = self.shards().await?;
        let all = (0..blocks.len()).collect();
        self.put_packs(claim.owner, shards, &blocks, all).await.map(drop)
    }

    /// Makes `owner` refer to individually stored blocks, and returns the missing ones.
    async fn claim_loose(
        &self,
        owner: RecordingId,
        shards: u32,
        hashes: &[Hash],
    ) -> Result<Vec<Hash>, StoreError> {
        let mut by_shard: BTreeMap<u32, Vec<Hash>> = BTreeMap::new();
        for hash in hashes {
            by_shard.entry(block_shard(*hash, shards)).or_default().push(*hash);
        }
        let mut missing = vec![];
        for (shard, hashes) in by_shard {
            for part in hashes.chunks(PIN_MAX) {
                let hashes: Vec<u8> = part.iter().flat_map(|hash| hash.0).collect();
                let owner = owner.to_vec().into();
                let hashes = hashes.into();
                let is_missing = self.pin(v1::PinRequest { owner, shard, hashes, packs: false }).await?;
                missing.extend(select(part, is_missing));
            }
        }
        Ok(missing)
    }
}

fn select(hashes: &[Hash], is_selected: Vec<bool>) -> impl Iterator<Item = Hash> {
    hashes.iter().zip(is_selected).filter(|(_, is_selected)| *is_selected).map(|(hash, _)| *hash)
}
