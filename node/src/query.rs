//! Answers questions about stored recordings. Results are typed values, and nothing here prints.

pub mod location;
pub mod log_diff;
pub mod range;
pub mod run_diff;
pub mod state;
pub mod symbols;
