//! What client and store have to agree on beside the messages.

use bytes::Bytes;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash};
use std::cell::RefCell;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The metadata key that names the leader's address.
pub const LEADER_KEY: &str = "heddle-leader";
/// The metadata key of a replica's leadership stamp: in a `Replicas` reply, and in the refusal of a stale attempt.
pub const STAMP_KEY: &str = "heddle-stamp";
/// The metadata key of an [`Attempt`].
const ATTEMPT_KEY: &str = "heddle-attempt-bin";
/// What a replica says begins so if bytes that lie in the archive alone can't be had.
pub const ARCHIVE_PREFIX: &str = "ARCHIVE: ";
/// Largest block, decompressed.
pub const BLOCK_BYTES_MAX: usize = 1 << 20;
/// Hashes of one request to pin or put.
pub const PIN_MAX: usize = 4096;
/// Hashes of one request to find blocks.
pub const FIND_MAX: usize = 32 << 10;
/// Largest bulk of a command.
pub const BULK_BYTES_MAX: usize = 8 << 20;

/// Identifies one attempt of a write, so that the store can refuse it if it arrives after its retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// A random number that identifies the client.
    pub client: u64,
    /// Increases whenever the client abandons an attempt.
    pub generation: u64,
    /// The leadership stamp of the replica that the attempt is sent to.
    pub stamp: u64,
}

impl Attempt {
    /// Reads the attempt from a request's metadata. Clients before 0.6.0 send none.
    pub fn of(metadata: &MetadataMap) -> Option<Attempt> {
        let bytes = metadata.get_bin(ATTEMPT_KEY)?.to_bytes().ok()?;
        let [client, generation, stamp] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(Attempt { client, generation, stamp })
    }

    /// Adds the attempt to a request's metadata.
    pub fn attach(self, metadata: &mut MetadataMap) {
        let bytes = [self.client, self.generation, self.stamp].map(u64::to_le_bytes);
        metadata.insert_bin(ATTEMPT_KEY, MetadataValue::from_bytes(bytes.as_flattened()));
    }
}

/// Reads a replica's leadership stamp from the metadata of its answer.
pub fn stamp_of(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(STAMP_KEY)?.to_str().ok()?.parse().ok()
}

/// Of the blocks that lie in packs, one hash in so many is a hint by which others find the pack. Files'
/// blocks are sixteen times as long as pages, and packs have fewer of them.
pub fn hint_every(plain_bytes: usize, blocks: usize) -> u32 {
    if plain_bytes / blocks.max(1) < 16 << 10 { 64 } else { 4 }
}

/// Blocks as they are sent: hashes, lengths and data of a [`v1::PutBlocksRequest`].
pub fn pack<'a>(blocks: impl Iterator<Item = &'a (Hash, Block)> + Clone) -> (Bytes, Vec<u32>, Bytes) {
    thread_local! {
        static MEMORY: RefCell<Slabs> = RefCell::default();
    }
    let hashes: Vec<u8> = blocks.clone().flat_map(|(hash, _)| hash.0).collect();
    let (lengths, data) =
        MEMORY.with_borrow_mut(|memory| Block::pack(blocks.map(|(_, block)| block), memory));
    (hashes.into(), lengths, data)
}
