//! The work that clients submit: jobs, batches, their tasks, and the rules that advance them.
//!
//! This module does no I/O and imports no other module of this crate.

pub mod batch;
pub mod confirm;
pub mod hunt;
pub mod job;
mod keep;
pub mod plan;
pub(crate) mod replay;
pub mod spec;
pub mod summary;
pub(crate) mod verification;
