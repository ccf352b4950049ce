//! Runs emulators: records guests, replays recordings, and answers queries about them.
//!
//! The modules form layers. Each layer imports only from the layers below it.
//!
//! | layer | job |
//! |---|---|
//! | [`worker`] | leases tasks from the coordinator and reports their results |
//! | [`guest`], [`archive`], [`transfer`], [`recovery`], [`verify`] | operations on whole recordings |
//! | [`query`] | answers questions about an execution |
//! | [`backend`], [`container`] | one interface to both emulators; the export file format |
//! | [`builtin`], [`qemu`] | the two emulators, which do not import each other |
//! | [`delivery`] | sends a recorder's events and snapshots to the store |
//! | all other modules | small types that the layers above share |
#![forbid(unsafe_code)]

pub mod answer_cache;
pub mod archive;
pub mod backend;
pub mod blocks;
pub mod builtin;
pub mod chaos;
pub mod completeness;
pub mod console;
pub mod container;
pub mod control;
pub mod delivery;
pub mod disk_image;
pub mod error;
pub mod gdb_server;
pub mod guest;
pub mod input_file;
pub mod input_script;
mod metrics;
pub mod qemu;
pub mod recovery;
mod replaced_file;
pub mod replacement;
pub mod slots;
pub mod symbol_files;
pub mod transfer;
pub mod user_settings;
pub mod verify;
pub mod worker;
pub mod xdg;
