//! A typed client of the coordinator.
//!
//! All work reaches the cluster in the same three steps, whether it covers one recording or many:
//!
//! 1. Describe the work with a [`JobSpec`] inside a [`Work`], and turn that into a [`Request`].
//! 2. Pass the request to [`submit`].
//! 3. Read the results from the [`Follower`] that `submit` returns.
//!
//! The client retries while the coordinator fails over. The modules [`recordings`] and [`log`] find and read the
//! recordings that work refers to. This crate prints nothing and knows no command-line arguments or exit codes.
//! `examples/record_and_replay.rs` is a complete program.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod answers;
pub mod batches;
pub mod candidates;
mod error;
pub mod findings;
mod follow;
pub mod policies;
pub mod queries;
pub mod recordings;
mod retry;
mod submit;
mod work;

pub use error::{Error, Result};
pub use follow::{Follower, Update};
pub use recordings::Recording;
pub use retry::{may_be_failover, retry};
pub use submit::{batch_messages, submit};
pub use work::{Entry, JobSpec, Request, Work, new_job_id};

use heddle_link::backoff::Backoff;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use std::time::Duration;

/// A gRPC connection to the coordinator.
pub type Connection = CoordinatorClient<Channel>;

/// The metadata key that a `Nodes` reply has while no node is ready and new work waits for one.
pub const WAITS_FOR_NODES_KEY: &str = "heddle-waits-for-nodes";

/// How long the client retries after a transient error. A standby coordinator takes over well within this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the retry policy for all requests that submit or follow work. Its timeout starts now.
fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_millis(200)).with_timeout(RETRY_TIMEOUT)
}
