//! The settings of a replica's core.

use crate::state::apply::InjectedFault;
use crate::state::levels::LEVEL;

/// The settings of a replica's core.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// The replica's id.
    pub id: u64,
    /// The seed for the random election timeouts.
    pub seed: u64,
    /// The highest feature level that the replica supports.
    pub level: u32,
    /// The number of changed rows that triggers a flush of the catalog.
    pub flush_rows: usize,
    /// The number of ticks after which changed rows are flushed, however few there are.
    pub flush_ticks: u64,
    /// The minimum number of bytes by which the journal must grow before the next regular checkpoint. If
    /// checkpoints are large, `CHECKPOINT_RATIO` requires more growth than this.
    pub checkpoint_bytes: u64,
    /// The maximum size of the entries that are retained for lagging followers, in bytes over all groups.
    pub retain_bytes: u64,
    /// The size of the in-memory cache of recent entries, in bytes over all groups.
    pub cache_bytes: usize,
    /// The maximum size of the entries in one message, in bytes. A single entry may exceed it.
    pub message_bytes: u64,
    /// The bug to inject, which only the simulator sets.
    pub injected_fault: InjectedFault,
}

impl CoreConfig {
    /// Returns the production settings.
    pub fn new(id: u64, seed: u64) -> CoreConfig {
        CoreConfig {
            id,
            seed,
            level: LEVEL,
            flush_rows: 8192,
            flush_ticks: 20,
            checkpoint_bytes: 512 << 20,
            retain_bytes: 256 << 20,
            cache_bytes: 64 << 20,
            message_bytes: 1 << 20,
            injected_fault: InjectedFault::None,
        }
    }
}
