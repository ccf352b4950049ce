//! Starts batches, verifications and queries, and follows them to their results.

pub(crate) mod batch;
pub(crate) mod findings;
pub(crate) mod local_replay;
pub(crate) mod locate;
pub(crate) mod other_release;
pub(crate) mod queries;
pub(crate) mod series;
pub(crate) mod sources;
pub mod verification;
