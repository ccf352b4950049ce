//! The inputs, outputs and replies of a replica's core.

use crate::journal::{Frame, Location};
use crate::raft::Envelope;
use crate::raft::log::EntryId;
use crate::raft::snapshot::ServePage;
use crate::state::apply::CommandOutcome;
use crate::state::command::Proposal;
use crate::state::maintenance::{Job, JobResult};
use heddle_store::wire::Attempt;
use raft::eraftpb::Message;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// An event that the driver passes to the core.
#[derive(Debug)]
pub enum Input {
    /// Proposes a command in the given group.
    Propose(u32, Proposal, Reply),
    /// Proposes a command in the given group, unless the client has abandoned this attempt.
    Attempt(Attempt, u32, Proposal, Reply),
    /// A message from the peer with the given id.
    Message(u64, Envelope),
    /// Requests a reply once this replica has applied every entry that the group has committed so far.
    ReadIndex(u32, ReadReply),
    /// The peer with the given id is unreachable.
    Unreachable(u64),
    /// A peer (first field) has announced the feature level that it supports (second field).
    PeerLevel(u64, u32),
    /// The frames of earlier [`Output::Write`] requests are now durable. Each write's token is paired with
    /// the locations of its frames.
    Written(Vec<(WriteToken, Vec<Location>)>),
    /// The disk has become full (true), or has free space again (false).
    Full(bool),
    /// A maintenance job has finished.
    MaintenanceDone(Box<JobResult>),
    /// The data of the row with this key was repaired. The map gives the new location of each old range.
    Repaired(Vec<u8>, BTreeMap<(u64, u32), Location>),
    /// Advances Raft's logical clock by one tick.
    Tick,
    /// Requests the replica's status.
    Status(oneshot::Sender<Status>),
    /// A peer has rejected this replica for the given reason.
    Refused(String),
    /// Asks the replica to prepare for a graceful shutdown.
    Leave(ShutdownRequest),
    /// Stops the replica immediately.
    Stop,
}

/// A request to prepare for a graceful shutdown.
#[derive(Debug)]
pub struct ShutdownRequest {
    /// Whether to transfer the leadership of all groups to other replicas first.
    pub hands_over: bool,
    /// Signalled when the replica is ready to stop.
    pub ready: oneshot::Sender<()>,
}

/// An action that the core asks its driver to perform.
#[derive(Debug)]
pub enum Output {
    /// Send a message to the peer with the given id.
    Send(u64, Envelope),
    /// Write and sync the frames, then return their tokens in [`Input::Written`].
    Write(Vec<Frame>, Vec<(WriteToken, usize)>),
    /// Run a maintenance job in the background.
    Maintain(Job),
    /// Read a page of a Raft snapshot and send it to the peer that requested it.
    Serve(ServePage),
}

/// The status of a replica.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct Status {
    pub id: u64,
    pub groups: Vec<GroupStatus>,
    pub journal_bytes: u64,
    pub live_bytes: u64,
    pub is_full: bool,
    /// Whether the groups whose feature level is lower than this release supports are expected to raise it
    /// soon.
    pub expects_level: bool,
    /// The leadership stamp, which changes with every Raft term. Write attempts must carry the current value.
    pub stamp: u64,
}

/// The status of one Raft group on a replica.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct GroupStatus {
    pub group: u32,
    pub role: &'static str,
    pub leader: u64,
    pub term: u64,
    pub committed: u64,
    pub applied: u64,
    pub first: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    pub is_fetching: bool,
}

/// The reason why a proposal or a read has no outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// This replica is not the leader. The value is the leader's id, or zero if it is unknown.
    NotLeader(u64),
    /// The leader changed, so the outcome is unknown. Retrying is safe.
    Retry,
    /// The client may have abandoned this write attempt. The value is the current leadership stamp, which the
    /// next attempt must carry.
    Stale(u64),
    /// The leader's disk is full.
    Full,
    /// The replica has stopped.
    Stopped,
}

/// The answer to a proposal.
pub type Answer = Result<CommandOutcome, RequestError>;
/// The channel that receives the answer to a proposal.
pub type Reply = oneshot::Sender<Answer>;
/// The channel that receives the answer to a read index request.
pub type ReadReply = oneshot::Sender<Result<(), RequestError>>;

/// Accompanies a journal write, and tells the core how to continue once the write is durable.
#[derive(Debug)]
pub enum WriteToken {
    /// The write holds the entries and hard state of a raft-rs `Ready`.
    Ready {
        /// The Raft group that produced the `Ready`.
        group: u32,
        /// The sequence number of the `Ready`.
        number: u64,
        /// The entries, in the order of the frames.
        entries: Vec<EntryId>,
        /// The messages that may be sent only after the write is durable.
        after: Vec<Message>,
    },
    /// The write holds a hard state that persists the commit index.
    Commit {
        /// The Raft group of the hard state.
        group: u32,
        /// The commit index in the hard state.
        commit: u64,
    },
    /// The write holds the data of one page of a fetched snapshot.
    Page {
        /// The Raft group that the snapshot belongs to.
        group: u32,
        /// The serial number of the fetch that the page belongs to. A newer fetch may start while the page is
        /// being written.
        serial: u64,
    },
    /// The write holds all rows of a fetched snapshot, and the frame that completes it.
    Installed {
        /// The Raft group that the snapshot belongs to.
        group: u32,
        /// The serial number of the fetch.
        serial: u64,
    },
}
