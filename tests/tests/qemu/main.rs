//! Tests recording and replaying with real QEMU.
#![allow(clippy::unwrap_used)]

mod architectures;
mod backends;
mod devices;
mod lines;
mod record_replay;
mod tail;
