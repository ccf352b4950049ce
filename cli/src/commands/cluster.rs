//! The commands that start and maintain a cluster.

mod recovery;
pub(super) mod replica;
pub(super) mod scrub;
pub(super) mod up;
