//! A typed client for Heddle's log store. It finds leaders, retries requests when that is safe, and verifies
//! the data that it reads. It does not depend on Raft or on the store's disk format. `examples/events.rs` reads a log.
#![forbid(unsafe_code)]

pub mod client;
pub mod log;
pub mod placement;
pub mod replica_id;
pub mod wire;

pub use client::appends::{AppendRequests, append_request};
pub use client::claim::Claim;
pub use client::cluster::Replaced;
pub use client::search::{MetaPages, Pages};
pub use client::{FULL_PATIENCE, Route, StoreClient, StoreError};
