//! The replicated state: the commands, the catalog rows that they change, and checkpoints of those rows.

pub mod apply;
pub mod catalog;
pub mod checkpoint;
pub mod command;
mod eviction;
pub mod levels;
pub mod maintenance;
mod references;
mod rewrite;
pub mod rows;
pub mod schema;
