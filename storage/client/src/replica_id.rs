//! Replica ids. An id combines the number that the operator gave the replica with a count of its
//! replacements.
//!
//! The lower 48 bits are the replica number, and the upper bits count the replacements. An id is never reused
//! after its replica leaves the cluster, because other replicas remember its votes. A replica that has lost
//! its data directory therefore rejoins under a new id, with the same number and a higher replacement count.

/// The amount that each replacement adds to the id.
const REPLACEMENT: u64 = 1 << 48;

/// Returns the replica number that the operator assigned.
pub fn number(id: u64) -> u64 {
    id % REPLACEMENT
}

/// Returns the id for the replacement of this replica.
pub fn next(id: u64) -> u64 {
    id + REPLACEMENT
}
