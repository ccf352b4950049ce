//! Runs a cluster's servers on this machine: one in this process, or all as child processes.

pub(crate) mod archive_reader;
pub mod certificates;
mod processes;
pub mod serve;

pub use processes::{DEFAULT_LEASE_MS, DEFAULT_SHARDS, LocalCluster, LocalConfig, TLS_DIR};
