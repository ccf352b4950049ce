//! Archives and backups, in directories and on real object-store servers.
#![allow(clippy::unwrap_used)]

mod archive;
mod archive_kills;
mod archive_model;
mod archive_operations;
mod backup;
