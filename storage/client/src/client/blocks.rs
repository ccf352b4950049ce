//! Uploads and downloads of blocks. A block's hash determines its shard.

use super::{BLOCKS_BYTES, Client, Route, StoreClient, StoreError};
use crate::placement::block_shard;
use crate::wire::{BLOCK_BYTES_MAX, BULK_BYTES_MAX, PIN_MAX, pack};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::channel::is_transient;
use heddle_proto::compress::decompress;
use heddle_proto::{Block, Hash, RecordingId, v1};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;
use tonic::Status;
use tracing::Instrument;

/// The amount of data that an upload has sent.
#[derive(Default)]
pub(super) struct Sent {
    pub blocks: u64,
    pub bytes: u64,
}

impl StoreClient {
    /// Uploads the blocks that the store lacks, and records that `owner` refers to all of them. Returns the
    /// number of blocks and compressed bytes that were sent.
    pub async fn put_blocks(
        &self,
        owner: RecordingId,
        blocks: impl IntoIterator<Item = (Hash, impl Into<Block>)>,
    ) -> Result<(u64, u64), StoreError> {
        let blocks: Arc<[(Hash, Block)]> =
            blocks.into_iter().map(|(hash, block)| (hash, block.into())).collect();
        let sent = match self.put_packed(owner, &blocks).await? {
            Some(sent) => sent,
            // A replica runs a release that cannot read packs, so store the blocks individually.
            None => self.put_all(owner, blocks).await?,
        };
        Ok((sent.blocks, sent.bytes))
    }

    #[boxed]
    pub(super) async fn put_all(
        &self,
        owner: RecordingId,
        blocks: Arc<[(Hash, Block)]>,
    ) -> Result<Sent, StoreError> {
        let shards = self.shards().await?;
        let mut by_shard: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        let mut known = HashSet::with_capacity(blocks.len());
        for (at, (hash, _)) in blocks.iter().enumerate().filter(|(_, (hash, _))| known.insert(*hash)) {
            by_shard.entry(block_shard(*hash, shards)).or_default().push(at);
        }
        let mut groups: Vec<(u32, Vec<usize>)> = vec![];
        for (shard, indices) in by_shard {
            groups.extend(batches(&blocks, indices).into_iter().map(|group| (shard, group)));
        }
        let uploads = groups.into_iter().map(|(shard, group)| {
            let client = self.clone();
            let blocks = blocks.clone();
            async move { client.put_group(owner, shard, &blocks, group).await }
        });
        self.upload(uploads).await
    }

    /// Runs the uploads with limited concurrency, and returns the total number of blocks and bytes sent.
    pub(super) async fn upload(
        &self,
        mut uploads: impl Iterator<Item = impl Future<Output = Result<Sent, StoreError>> + Send + 'static>,
    ) -> Result<Sent, StoreError> {
        let mut sent = Sent::default();
        let mut running = JoinSet::new();
        loop {
            while running.len() < self.uploads
                && let Some(upload) = uploads.next()
            {
                running.spawn(upload.in_current_span());
            }
            let Some(done) = running.join_next().await else { return Ok(sent) };
            let done = done.map_err(|error| StoreError::Unavailable(error.to_string()))??;
            sent.blocks += done.blocks;
            sent.bytes += done.bytes;
        }
    }

    /// Uploads the blocks with the indices in `group`, unless the store already has them.
    async fn put_group(
        &self,
        owner: RecordingId,
        shard: u32,
        blocks: &[(Hash, Block)],
        group: Vec<usize>,
    ) -> Result<Sent, StoreError> {
        let hashes: Vec<u8> = group.iter().flat_map(|at| blocks[*at].0.0).collect();
        let owner: Bytes = owner.to_vec().into();
        let request =
            v1::PinRequest { owner: owner.clone(), shard, hashes: hashes.into(), ..Default::default() };
        let is_missing = self.pin(request).await?;
        let missing = group.iter().zip(is_missing).filter(|(_, is_missing)| *is_missing);
        let (hashes, lengths, data) = pack(missing.map(|(at, _)| &blocks[*at]));
        if lengths.is_empty() {
            return Ok(Sent::default());
        }
        let sent = Sent { blocks: lengths.len() as u64, bytes: data.len() as u64 };
        let request = v1::PutBlocksRequest { owner, shard, hashes, lengths, data };
        let put = |mut client: Client| {
            let request = request.clone();
            async move { client.put_blocks(request).await }
        };
        self.call_with_data(Route::Shard(shard), put).await?;
        Ok(sent)
    }

    /// Records that a recording refers to these blocks or packs, and returns whether each is missing from the
    /// store.
    pub(super) async fn pin(&self, request: v1::PinRequest) -> Result<Vec<bool>, StoreError> {
        let pin = |mut client: Client| {
            let request = request.clone();
            async move { client.pin_blocks(request).await }
        };
        let is_missing = self.call(Route::Shard(request.shard), pin).await?.is_missing;
        let requested = request.hashes.len() / 32;
        if is_missing.len() != requested {
            let message =
                format!("the request had {requested} blocks, but the reply has {}", is_missing.len());
            return Err(StoreError::Invalid(format!(
                "{message}; check that the store runs a compatible release"
            )));
        }
        Ok(is_missing)
    }

    /// Reads blocks in the given order, and verifies their hashes. An interrupted stream is resumed.
    #[boxed]
    pub async fn get_blocks(&self, hashes: &[Hash]) -> Result<Vec<Bytes>, StoreError> {
        let mut blocks = Vec::with_capacity(hashes.len());
        let mut retries = self.retries();
        while blocks.len() < hashes.len() {
            let before = blocks.len();
            if let Err(error) = self.try_get_blocks(&hashes[before..], &mut blocks).await {
                if blocks.len() > before {
                    retries = self.retries();
                }
                retries.wait(error).await?;
            }
        }
        Ok(blocks)
    }

    /// Converts the error of a block read. After a transient error, later reads go to the next replica,
    /// because every replica has all blocks.
    pub(super) fn read_error(&self, tried: usize, status: Status) -> StoreError {
        if is_transient(&status) {
            let next = (tried + 1) % self.addresses().len();
            let _moved =
                self.read_replica.compare_exchange(tried, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        status.into()
    }

    async fn try_get_blocks(&self, hashes: &[Hash], blocks: &mut Vec<Bytes>) -> Result<(), StoreError> {
        let recording = self.reads.map(|id| id.to_vec().into()).unwrap_or_default();
        let request =
            v1::BlockHashes { hashes: hashes.iter().map(|h| h.to_vec().into()).collect(), recording };
        let tried = self.read_replica.load(Ordering::Relaxed);
        let to_error = |status| self.read_error(tried, status);
        let mut client = self.replica(tried)?;
        let stream = self.await_response(tried, client.get_blocks(request)).await.map_err(to_error)?;
        let mut stream = stream.into_inner();
        let reading = async {
            for hash in hashes {
                let block = stream.message().await?;
                let block = block.ok_or_else(|| Status::unavailable("the stream of blocks ended early"))?;
                let raw = decompress(&block.data, BLOCK_BYTES_MAX)
                    .ok_or_else(|| Status::data_loss(format!("cannot decompress block {hash}")))?;
                if Hash::of(&raw) != *hash {
                    return Err(Status::data_loss(format!("block {hash} does not match its hash")));
                }
                blocks.push(Bytes::from(raw));
            }
            Ok(())
        };
        self.await_stream(tried, reading).await.map_err(to_error)
    }
}

/// Splits block indices into groups that each fit one request. A group is limited by its size in memory, its
/// uncompressed size and its number of blocks.
pub(super) fn batches(blocks: &[(Hash, Block)], indices: Vec<usize>) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = vec![];
    let mut held = BLOCKS_BYTES;
    let mut plain = 0;
    for at in indices {
        let is_full = held >= BLOCKS_BYTES || plain >= BULK_BYTES_MAX - BLOCK_BYTES_MAX;
        if is_full || groups.last().is_some_and(|group| group.len() >= PIN_MAX) {
            groups.push(vec![]);
            held = 0;
            plain = 0;
        }
        held += blocks[at].1.held_bytes();
        plain += blocks[at].1.plain_bytes();
        groups.last_mut().expect("pushed above").push(at);
    }
    groups
}
