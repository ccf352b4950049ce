//! A deterministic, single-threaded simulation of a log store cluster.
//!
//! The real state machines run on a simulated disk (torn and lost writes, full disks, I/O errors, bit rot), a
//! simulated network (lost, delayed, duplicated and reordered messages, one-way and two-way partitions) and
//! irregular clocks. A second part wipes disks and recovers from a survivor. The same seed always produces the same trace.

mod checks;
mod client;
pub(crate) mod disk;
mod driver;
pub mod fleet;
mod lost_disks;
mod promised;
mod replica;
mod world;

pub use driver::run;
pub use world::SimReport;
