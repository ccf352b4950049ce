//! Runs emulators: records guests, replays recordings, and lets [`heddle_inspect`] answer questions about them.
//!
//! The table follows the path of a recording. A module imports only from the rows above it.
//!
//! | modules | job |
//! |---|---|
//! | [`error`], [`host`], [`files`], [`control`] | prepare a run: the guest's files, its console and its input |
//! | [`delivery`] | sends a recorder's events and snapshots to the store |
//! | [`builtin`], [`qemu`] | record and replay; the two emulators do not import each other |
//! | [`backend`] | one interface to both emulators, for a stored recording |
//! | [`verify`], [`guest`], [`transfer`] | check a recording, run its guest again, or move it to or from a file |
//! | [`archive`] | moves recordings to and from an archive or a backup |
//! | [`worker`] | leases such tasks from the coordinator, and reports their results |
#![deny(unsafe_code)]

pub mod archive;
pub mod backend;
pub mod builtin;
pub mod control;
pub mod delivery;
pub mod error;
pub mod files;
pub mod guest;
pub mod host;
pub mod qemu;
pub mod transfer;
pub mod verify;
pub mod worker;
