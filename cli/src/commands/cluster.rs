//! The commands that start and maintain a cluster.

pub(super) mod replica;
pub(super) mod scrub;
pub(super) mod up;
