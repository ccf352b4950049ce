//! Real QEMU: its processes, its files, its recordings and replays.

mod begin;
pub mod brought;
pub mod builds;
pub mod difference;
pub mod doctor;
mod driver;
pub mod firmware;
mod flat;
pub mod hunt;
mod installed;
pub mod log_file;
pub mod process;
pub mod pump;
pub mod qcow2;
pub mod qmp;
pub mod record;
pub mod replay;
pub mod ring;
pub mod room;
pub mod sandbox;
pub mod scratch;
pub mod self_test;
pub mod snapshot;
pub mod span;
pub mod stepped;
pub mod task;
mod typing;
