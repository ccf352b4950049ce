//! Checked reads of stored data, and the repair of corrupt data from other replicas.

pub mod reader;
pub(crate) mod scrub;
