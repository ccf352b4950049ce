//! Records, replays, indexes, compares and debugs guests on the built-in RISC-V machine, which runs in this process.

mod accesses;
pub mod compare;
pub mod debug;
pub mod execution;
pub mod gdb;
mod hits;
pub mod index;
pub mod network;
pub(crate) mod observe;
pub(crate) mod paused;
mod profiler;
mod races;
pub mod range;
pub mod record;
pub mod replay;
mod shifts;
mod summarizer;
