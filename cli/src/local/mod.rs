//! Runs a cluster's servers on this machine: one of them, all of them in this process, or each as a child process.

mod archive_reader;
pub mod certificates;
mod cluster_file;
pub(crate) mod embedded;
mod processes;
pub mod serve;

pub use crate::args::{DEFAULT_LEASE_MS, DEFAULT_SHARDS};
pub use cluster_file::{ClusterFile, FILE, wait_ready};
pub use processes::{LocalCluster, LocalConfig, TLS_DIR};
