//! The metadata keys, limits and encodings that the client and the store share, in addition to the gRPC
//! messages.

use bytes::Bytes;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash};
use std::cell::RefCell;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The metadata key that names the leader's address.
pub const LEADER_KEY: &str = "heddle-leader";
/// The gRPC metadata key of a replica's leadership stamp, a value that changes with every Raft term. The
/// stamp is sent in a `Replicas` reply and when a stale write is refused.
pub const STAMP_KEY: &str = "heddle-stamp";
/// The metadata key of an [`Attempt`].
const ATTEMPT_KEY: &str = "heddle-attempt-bin";
/// The metadata key of a [`DiskUsage`].
const DISK_KEY: &str = "heddle-disk-bin";
/// The metadata key of a [`TrashScope`].
const TRASH_KEY: &str = "heddle-trash";
/// The metadata key of the sender's clock, in milliseconds since 1970. It is in the `Open` request for a new
/// recording, and in a `Replicas` reply.
pub const CLOCK_KEY: &str = "heddle-clock";
/// The metadata key with which an `Open` request asks to reopen a truncated recording for its writer. Its reply
/// and that of `Seal` have the key too, unless the replica runs a release before 0.8.0.
pub const RESUME_KEY: &str = "heddle-resume";
/// The metadata key with which a `SetArchived` request shows that its client supports detached recordings. Their packs
/// may have no rows, so the client does not expect `ListPacks` to show the new locations.
pub const DETACHED_KEY: &str = "heddle-detached";
/// The prefix of a replica's error message if evicted data cannot be read from the archive.
pub const ARCHIVE_PREFIX: &str = "ARCHIVE: ";
/// The maximum uncompressed size of a block.
pub const BLOCK_BYTES_MAX: usize = 1 << 20;
/// The maximum number of hashes in a `PinBlocks` or `PutBlocks` request.
pub const PIN_MAX: usize = 4096;
/// The maximum number of hashes in a `FindBlocks` request.
pub const FIND_MAX: usize = 32 << 10;
/// The maximum number of items that one `Search`, `GetMany` or `MetaGet` request covers.
pub const SEARCH_MAX: usize = 1024;
/// The maximum size of the block or pack data in one Raft command.
pub const BULK_BYTES_MAX: usize = 8 << 20;

/// The usage of a replica's file system. A `Replicas` reply has it if the request has one, whose values are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The space that all files use, except for that which the replica is about to free.
    pub used_bytes: u64,
    /// The size, without the part that is reserved for root.
    pub total_bytes: u64,
    /// The size of the data that the replica's catalog refers to.
    pub live_bytes: u64,
    /// The part of the size that `used_bytes` may not have reached when the replica starts to refuse data.
    pub spare_bytes: u64,
}

impl DiskUsage {
    /// Reads the usage from metadata. Releases before 0.8.0 send none.
    pub fn of(metadata: &MetadataMap) -> Option<DiskUsage> {
        let [used_bytes, total_bytes, live_bytes, spare_bytes] = read_numbers(metadata, DISK_KEY)?;
        Some(DiskUsage { used_bytes, total_bytes, live_bytes, spare_bytes })
    }

    /// Adds the usage to metadata.
    pub fn add_to(self, metadata: &mut MetadataMap) {
        add_numbers(
            metadata,
            DISK_KEY,
            [self.used_bytes, self.total_bytes, self.live_bytes, self.spare_bytes],
        );
    }
}

fn read_numbers<const N: usize>(metadata: &MetadataMap, key: &str) -> Option<[u64; N]> {
    let bytes = metadata.get_bin(key)?.to_bytes().ok()?;
    Some(bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes))
}

fn add_numbers<const N: usize>(metadata: &mut MetadataMap, key: &'static str, numbers: [u64; N]) {
    metadata.insert_bin(key, MetadataValue::from_bytes(numbers.map(u64::to_le_bytes).as_flattened()));
}

/// Identifies one attempt of a write, so that the store can refuse it if it arrives after its retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// A random number that identifies the client.
    pub client: u64,
    /// A counter that increases whenever the client abandons an attempt.
    pub generation: u64,
    /// The leadership stamp of the replica that the attempt is sent to.
    pub stamp: u64,
}

impl Attempt {
    /// Reads the attempt from a request's metadata. Clients before 0.6.0 send none.
    pub fn of(metadata: &MetadataMap) -> Option<Attempt> {
        let [client, generation, stamp] = read_numbers(metadata, ATTEMPT_KEY)?;
        Some(Attempt { client, generation, stamp })
    }

    /// Adds the attempt to a request's metadata.
    pub fn attach(self, metadata: &mut MetadataMap) {
        add_numbers(metadata, ATTEMPT_KEY, [self.client, self.generation, self.stamp]);
    }
}

/// Whether a `List` request covers the recordings in the trash. With `Only`, a `Delete` request refuses all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrashScope {
    /// Only recordings that are not in the trash. This is the default.
    Excluded,
    /// All recordings.
    Included,
    /// Only recordings in the trash.
    Only,
}

impl TrashScope {
    /// Reads the scope from a request's metadata.
    pub fn of(metadata: &MetadataMap) -> TrashScope {
        match metadata.get(TRASH_KEY).map(MetadataValue::as_bytes) {
            Some(b"included") => TrashScope::Included,
            Some(b"only") => TrashScope::Only,
            _ => TrashScope::Excluded,
        }
    }

    /// Adds the scope to a request's metadata.
    pub fn attach(self, metadata: &mut MetadataMap) {
        let word = match self {
            TrashScope::Excluded => return,
            TrashScope::Included => "included",
            TrashScope::Only => "only",
        };
        metadata.insert(TRASH_KEY, MetadataValue::from_static(word));
    }

    /// Returns whether the scope covers a recording.
    pub fn covers(self, is_in_trash: bool) -> bool {
        self == TrashScope::Included || is_in_trash == (self == TrashScope::Only)
    }
}

/// Reads the sender's clock from the metadata of a request or a reply.
pub fn clock_of(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(CLOCK_KEY)?.to_str().ok()?.parse().ok()
}

/// Reads a replica's leadership stamp from the metadata of its answer.
pub fn stamp_of(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(STAMP_KEY)?.to_str().ok()?.parse().ok()
}

/// Returns the sampling interval N for a pack. The store indexes one in N of the pack's block hashes, and
/// uses them as hints to find the pack. File blocks are 16 times as large as memory pages, so a pack of file
/// blocks has fewer blocks and needs a smaller N.
pub fn hint_every(plain_bytes: usize, blocks: usize) -> u32 {
    if plain_bytes / blocks.max(1) < 16 << 10 { 64 } else { 4 }
}

/// Encodes blocks as the `hashes`, `lengths` and `data` fields of a `PutBlocksRequest`.
pub fn pack<'a>(blocks: impl Iterator<Item = &'a (Hash, Block)> + Clone) -> (Bytes, Vec<u32>, Bytes) {
    thread_local! {
        static MEMORY: RefCell<Slabs> = RefCell::default();
    }
    let hashes: Vec<u8> = blocks.clone().flat_map(|(hash, _)| hash.0).collect();
    let (lengths, data) =
        MEMORY.with_borrow_mut(|memory| Block::pack(blocks.map(|(_, block)| block), memory));
    (hashes.into(), lengths, data)
}
