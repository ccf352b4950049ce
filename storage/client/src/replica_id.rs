//! Replica ids. An id combines the number that the operator gave the replica with a count of its
//! replacements.
//!
//! An id is never reused after its replica leaves the cluster, because other replicas remember its votes. A
//! replica that has lost its data directory rejoins with the same number and the next id.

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
