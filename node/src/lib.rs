//! A node: runs emulators, records them live, replays spans under lease.
//!
//! [`builtin`] and [`qemu`] run the two kinds of emulators. What they record goes the way of
//! [`delivery`] to the store; [`worker`] takes leases, and reports verdicts. What is committed, and
//! what to replay next, a node is told.
#![forbid(unsafe_code)]

pub mod archive;
pub mod blocks;
pub mod bounds;
pub mod builtin;
pub mod console;
pub mod container;
pub mod control;
pub mod delivery;
pub mod guest;
pub mod input_file;
mod metrics;
pub mod qemu;
pub mod recovery;
mod slots;
pub mod transfer;
pub mod worker;
pub mod xdg;

// TEMPORARY: old path.
pub use input_file as given;
