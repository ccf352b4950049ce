//! Delivers a recording to the store: [`writer`] > [`chunker`] > [`outbox`] > [`upload`].
//!
//! [`live`] sets up this pipeline for either emulator. [`series`] rotates recordings for `--keep-last`.
//! [`import`] stores an existing recording, and [`rewrite`] compacts the chunks of a sealed recording.

pub mod chunker;
pub mod heartbeat;
pub mod import;
pub mod live;
pub mod outbox;
pub mod rewrite;
pub mod series;
pub mod upload;
pub mod writer;

// TEMPORARY: old paths.
pub use {crate::recovery as recover, heartbeat as life, writer as out};
