//! Finds and identifies QEMU programs: those installed on this host and those that users upload.

pub mod builds;
pub(super) mod cache;
pub(crate) mod copies;
pub mod discovery;
pub mod firmware;
mod former_names;
mod loader;
pub mod offer;
mod package;
mod probe;
mod questions;
mod search;
pub mod stand_in;
pub(crate) mod topology;
pub mod uploaded;
pub(crate) mod wrapper;
