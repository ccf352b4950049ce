//! Re-exports the log reader of the coordinator client.
// TEMPORARY: callers should import `heddle_coordinator_client::log::Log`.

pub use heddle_coordinator_client::log::Log;
