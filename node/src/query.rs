//! Answers questions about stored recordings. Results are typed values, and nothing here prints.

mod backtrace;
pub mod cached;
pub mod console;
mod describe;
pub mod gdb_symbols;
pub mod interleavings;
pub mod location;
pub mod log_diff;
mod moment;
mod observation;
pub mod profile;
pub mod qemu_state;
mod races;
pub mod range;
mod raw_hits;
pub mod run_diff;
mod search;
pub mod span;
pub(crate) mod span_question;
pub mod state;
mod subject;
mod summaries;
pub mod symbols;
mod trap_cause;
mod values;
