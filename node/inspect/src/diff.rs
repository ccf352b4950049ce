//! Compares executions: two logs, or a bad run with good ones.

pub mod interleavings;
pub mod logs;
pub mod runs;
