//! Assigns recordings and blocks to shards.

use heddle_proto::{Hash, RecordingId};

/// Returns the shard, counted from 1, for a new recording. The function uses rendezvous hashing, so adding
/// shards would change the result for only a few recordings. When the recording is opened, the chosen shard
/// number is stored in shard 0.
pub fn placement(id: RecordingId, shards: u32) -> u32 {
    let score = |shard: &u32| {
        let hash = Hash::of(&[&id.0[..], &shard.to_le_bytes()].concat());
        u64::from_le_bytes(hash.0[..8].try_into().expect("8 bytes"))
    };
    (1..=shards.max(1)).max_by_key(score).unwrap_or(1)
}

/// Returns the shard, counted from 1, of a block. Hashes are uniformly distributed, and the number of shards
/// is fixed when the cluster is created.
pub fn block_shard(hash: Hash, shards: u32) -> u32 {
    1 + u32::from_le_bytes(hash.0[..4].try_into().expect("4 bytes")) % shards.max(1)
}
