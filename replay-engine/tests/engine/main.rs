//! The replay engine and the built-in machine, tested in process.
#![allow(clippy::unwrap_used)]

mod alarm;
mod debugger;
mod float;
mod harts;
mod interleavings;
mod jit;
mod loom;
mod machine;
mod machine_versions;
mod observers;
mod reference;
mod snapshots;
mod virtio;
