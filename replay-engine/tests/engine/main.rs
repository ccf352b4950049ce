//! The replay engine and the built-in machine, tested in process.
#![allow(clippy::unwrap_used)]

mod alarm;
mod debugger;
mod float;
mod harts;
mod interleavings;
mod loom;
mod machine;
mod plain;
mod second;
mod snapshots;
mod virtio;
