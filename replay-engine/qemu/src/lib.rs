//! QEMU's replay log format, VM state format, command line and quirks.
//!
//! This crate does no I/O. The node crate manages QEMU's processes and files.

pub mod adaptation;
pub mod capabilities;
pub mod command;
pub mod feed;
pub mod log;
mod options;
pub mod query;
pub mod recorded;
pub mod roles;
pub mod saved_state;
pub mod semihosting;
pub mod shared_folder;
pub mod tap_record;
pub mod vmstate;

pub use command::allowlist;
