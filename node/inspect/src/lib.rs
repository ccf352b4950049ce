//! Answers questions about a recorded execution: searches, values, profiles, backtraces, states and differences.
//!
//! The crate depends on neither an emulator nor the store. It reaches them through two traits:
//!
//! | trait | job |
//! |---|---|
//! | [`Replayer`] | observes a span, pauses at an icount, and reads the recording's log and files |
//! | [`PausedMachine`] | reads the registers and the memory of a paused replay |
//!
//! An [`Execution`] is a recording with its replayer. [`span::answer`] answers a question about one of its spans, and
//! [`state`], [`dump`], [`location`] and [`diff`] serve the commands that run locally. Nothing here prints.
#![forbid(unsafe_code)]

mod backtrace;
mod board;
pub mod bounds;
pub mod cache;
pub mod cached;
pub mod console;
mod describe;
pub mod diff;
pub mod dump;
pub mod error;
mod execution;
pub mod gdb_symbols;
pub mod guest_symbols;
mod hit_file;
pub mod location;
mod moment;
mod observation;
pub mod paused;
pub mod probe;
pub mod profile;
pub mod programs;
mod races;
pub mod replayer;
mod search;
mod sources;
pub mod span;
mod span_question;
pub mod stack;
pub mod state;
pub mod step;
pub mod symbol_file;
pub mod symbols;
pub mod task_list;
mod tasks;
mod trap_cause;

pub use board::{Board, SYMBOLS_REMEDY};
pub use execution::Execution;
pub use paused::PausedMachine;
pub use replayer::Replayer;
pub use span_question::SpanQuestion;
