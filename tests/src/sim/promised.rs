//! What the simulated store has acknowledged to its clients.

use crate::recording_model::RecordingOp;
use bytes::Bytes;
use heddle_proto::{Chunk, Hash, RecordingId};
use std::collections::{BTreeMap, BTreeSet};

/// The responses that clients received, and the data that the store must therefore keep.
#[derive(Default)]
pub struct Promised {
    /// All operations on each recording.
    pub history: BTreeMap<RecordingId, Vec<RecordingOp>>,
    /// The acknowledged chunks, by recording and first event.
    pub chunks: BTreeMap<(RecordingId, u64), Chunk>,
    /// The acknowledged blocks, by owner.
    pub blocks: BTreeMap<RecordingId, BTreeSet<u32>>,
    /// The recordings whose deletion has started. The store need not keep their data.
    pub deleted: BTreeSet<RecordingId>,
    /// The number of operations that got a response.
    pub answered: u64,
}

/// Returns the hash and contents of the test block with this number.
pub fn block(number: u32) -> (Hash, Bytes) {
    let bytes = Bytes::from(number.to_le_bytes().repeat(64));
    (Hash::of(&bytes), bytes)
}
