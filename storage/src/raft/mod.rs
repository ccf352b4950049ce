//! Replication. [`Core`] drives one Raft group per shard, and leaves networking and journal writes to its caller.

pub(crate) mod addresses;
pub mod admission;
mod attempts;
mod checkpoint_policy;
mod config;
mod core;
mod envelope;
mod full_disk;
mod group;
pub(crate) mod handle;
mod links;
pub mod log;
mod log_recovery;
mod membership;
mod messages;
pub(crate) mod reclaim;
pub mod recover;
pub mod snapshot;
pub mod survivor;
mod upgrade;
pub mod writer;

pub use self::core::Core;
pub use config::CoreConfig;
pub use envelope::{Envelope, Page, PageRow};
pub use group::Group;
pub use messages::{
    Answer, GroupStatus, Input, Output, ReadReply, Reply, RequestError, ShutdownRequest, Status, WriteToken,
};
