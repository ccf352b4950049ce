//! The log store, which keeps the chunks and blocks of recordings on a majority of its replicas.
//!
//! A write is acknowledged only after a majority has synced it to disk. The store reads chunk headers, but
//! never interprets events.
//!
//! The modules form layers. Each one may import only `error` and the modules listed before it:
//!
//! 1. [`journal`]: the write-ahead log, which is the only local copy of the data.
//! 2. [`state`]: the commands, and the catalog of rows that indexes the journal and can be rebuilt from it.
//! 3. [`raft`](mod@crate::raft): the replica's state machine, with one Raft group per shard.
//! 4. [`repair`]: checked reads, and the repair of corrupt data from peers.
//! 5. [`service`]: the gRPC service for clients.
//! 6. [`server`]: the data directory, the threads, and the transport between replicas.
//!
//! The service turns a write into a command. Raft replicates the command into the journals, and each replica
//! then applies it to its catalog. The simulator runs the first three layers with a simulated disk and network.
#![forbid(unsafe_code)]

pub mod error;
pub mod journal;
pub mod raft;
pub mod repair;
pub mod server;
pub mod service;
pub mod state;

pub use repair::reader::{Archive, Layout, Probing, ReadError, Reading};
pub use server::{Replica, ReplicaConfig, StopReason, Survivor};
