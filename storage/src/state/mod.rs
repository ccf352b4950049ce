//! The replicated state: the commands, the catalog rows that they change, and checkpoints of those rows.

pub mod apply;
pub mod catalog;
pub mod checkpoint;
mod cold;
pub mod command;
mod detachment;
mod eviction;
pub mod index;
pub mod levels;
pub mod maintenance;
pub mod merge;
mod overlay;
mod references;
pub mod renewal;
mod rewrite;
pub mod rows;
pub mod schema;
pub mod table;
