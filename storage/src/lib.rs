//! The log store: recordings' chunks and blocks, on a majority's disks before they are
//! acknowledged.
//!
//! A write goes [`service`] > [`core`] (Raft, a group for each shard) > [`journal`] (fsynced,
//! and the bytes' only home) > [`apply`] (rows) > [`catalog`] (rebuildable). [`core`] is the
//! replica without its surroundings, [`replica`] gives it threads, and simulations a seed.
//! The store reads chunk headers only; what an event means it does not know.
#![forbid(unsafe_code)]

mod addresses;
pub mod apply;
mod attempts;
pub mod blocks;
pub mod catalog;
pub mod command;
pub mod core;
mod deletion;
mod directory;
pub mod disk;
pub mod error;
mod file_system;
mod found_log;
mod full;
pub mod group;
pub mod install;
pub mod journal;
pub mod keeper;
mod keeping;
mod known_peers;
mod labels;
mod layout;
pub mod levels;
mod life;
mod limits;
mod members;
pub mod mend;
mod metrics;
pub(crate) mod packs;
mod peers;
pub mod raft_log;
mod ready;
mod reclaim;
mod reconcile;
pub mod recover;
mod references;
pub mod replica;
mod rewrite;
pub mod rows;
pub mod schema;
mod scrub;
pub mod server;
pub mod service;
mod shelf;
mod shelving;
mod standing;
mod streams;
pub mod transport;
pub mod writer;

pub use mend::{Archive, Probing, Reading};
pub use replica::End;
pub use server::{Replica, ReplicaConfig};
