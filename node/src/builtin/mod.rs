//! The built-in machine on a node: recorded, replayed, indexed, debugged.

pub mod debug;
pub mod gdb;
pub mod index;
pub mod network;
pub mod record;
pub mod replay;

// TEMPORARY: old path.
pub use debug as debugger;
