//! Replication. [`Core`] drives one Raft group per shard, and leaves networking and journal writes to its caller.

pub(crate) mod addresses;
mod attempts;
mod checkpoint_policy;
mod core;
mod full_disk;
mod group;
pub(crate) mod handle;
pub mod log;
mod log_recovery;
mod membership;
mod messages;
mod reclaim;
pub mod recover;
pub mod snapshot;
mod upgrade;
pub mod writer;

pub use self::core::{Core, CoreConfig};
pub use group::Group;
pub use messages::{
    Answer, Envelope, GroupStatus, Input, Output, ReadReply, Reply, RequestError, ShutdownRequest, Status,
    WriteToken,
};
