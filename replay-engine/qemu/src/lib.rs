//! Real QEMU, as far as it is pure: its log's format, what is fed to it, its
//! snapshots' format, its command line. Processes and files are the node's.

pub mod allowlist;
pub mod clock;
pub mod command;
pub mod feed;
pub mod log;
mod options;
pub mod recorded;
pub mod roles;
pub mod saved_state;
pub mod vmstate;

// TEMPORARY: the old module paths, until all callers use the new ones.
pub use {allowlist as allowed, saved_state as begin};
