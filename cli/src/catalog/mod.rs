//! Finds and changes what a cluster stores: its recordings, their labels, the trash and the archive.

pub(crate) mod archive;
pub(crate) mod emulators;
pub(crate) mod exposure;
pub(crate) mod import;
pub(crate) mod labels;
pub mod listing;
pub mod recordings;
pub(crate) mod restore;
pub(crate) mod run_ending;
pub(crate) mod scan;
pub(crate) mod selection;
pub(crate) mod symbols;
pub(crate) mod trash;
mod unreadable;
pub(crate) mod views;
