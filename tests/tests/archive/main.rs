//! Archives and backups, in directories and on real object-store servers.
#![allow(clippy::unwrap_used)]

mod backup;
mod crashes;
mod detached;
mod lifecycle;
mod maintenance;
mod model;
mod node_reads;
mod operations;
mod policies;
mod survivor;
