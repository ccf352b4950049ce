//! The data types and formats that Heddle's components exchange and store.
//!
//! Start with [`event`], then read [`chunk`]. This crate does no I/O, has no async code, and never reads a
//! clock. `examples/chunk.rs` encodes and reads a log.
#![forbid(unsafe_code)]

pub mod archive;
mod block;
pub mod chunk;
pub mod clock;
pub mod compress;
pub mod event;
pub mod finding;
pub mod id;
mod image;
pub mod manifest;
pub mod pack;
pub mod policy;
pub mod qemu;
pub mod query;
#[doc(hidden)]
pub mod question;
mod recording_view;
pub mod recovery;
pub mod report;
#[doc(hidden)]
pub mod riscv;
pub mod run;
mod selectable;
pub mod selector;
pub mod slabs;
mod snapshot;
pub mod trash;
pub mod units;
pub mod verdict;
pub mod verification;
pub mod view;
pub mod wire;
mod words;

pub use block::Block;
pub use chunk::{Chunk, ChunkBuilder, ChunkError, ChunkHeader};
pub use event::{AsyncEvent, Body, CheckpointKind, ClockKind, Event, Position, Role};
pub use id::{Hash, RecordingId};
pub use manifest::{EmulatorSpec, Manifest};
pub use pack::Pack;
pub use qemu::{QemuEvent, QemuSpec};
pub use snapshot::SnapshotPlace;
pub use verdict::{Divergence, DivergenceKind, Outcome, Verdict};

/// The gRPC messages, clients and servers of `heddle.v1`, generated from `proto/proto`. The generated code is
/// checked in, so that building needs no generator. A test regenerates it and fails if it is out of date.
#[allow(missing_docs, clippy::all, clippy::pedantic, unused_qualifications)]
pub mod v1 {
    include!("../generated/heddle.v1.inc");
}

/// The encoded descriptors of `heddle.v1`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/heddle.fds");
