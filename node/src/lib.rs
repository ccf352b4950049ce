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
pub mod given;
pub mod guest;
mod memory;
mod metrics;
pub mod qemu;
pub mod transfer;
mod turns;
pub mod worker;
