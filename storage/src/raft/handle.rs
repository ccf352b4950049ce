//! The channels through which other threads reach a running replica's core and journal writer.

use crate::error::Error;
use crate::journal::{Frame, Location};
use crate::raft::{Answer, Input, RequestError, Status, WriteToken};
use crate::state::command::Proposal;
use crate::state::maintenance::Sink;
use heddle_store::wire::Attempt;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use tokio::sync::oneshot;

/// The duration of one Raft tick. Heartbeats are sent every 2 ticks, and elections start after 10 to 20.
pub const TICK: Duration = Duration::from_millis(50);

/// A handle for sending inputs to a replica's core from any thread.
#[derive(Clone)]
pub struct Handle(pub(crate) Sender<Input>);

impl Handle {
    /// Sends an input to the core without waiting for it to be processed.
    pub fn send(&self, input: Input) {
        // If the replica has stopped, the input is dropped, and the caller sees its reply channel close.
        let _ = self.0.send(input);
    }

    /// Proposes a command in a group.
    pub async fn propose(&self, group: u32, proposal: Proposal) -> Answer {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Propose(group, proposal, sender));
        answer.await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Proposes a command in a group, unless its client has abandoned this attempt.
    pub async fn propose_attempt(&self, attempt: Attempt, group: u32, proposal: Proposal) -> Answer {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Attempt(attempt, group, proposal, sender));
        answer.await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Waits until this replica has applied every entry that the group had committed at the time of the call.
    pub async fn read_index(&self, group: u32) -> Result<(), RequestError> {
        let (sender, answer) = oneshot::channel();
        self.send(Input::ReadIndex(group, sender));
        answer.await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Returns the replica's status, or `None` if the replica has stopped.
    pub async fn status(&self) -> Option<Status> {
        let (sender, answer) = oneshot::channel();
        self.send(Input::Status(sender));
        answer.await.ok()
    }
}

/// A request to the journal's writer thread.
pub(crate) enum WriteRequest {
    Core(Vec<Frame>, Vec<(WriteToken, usize)>),
    Other(Vec<Frame>, Sender<Vec<Location>>),
    Stop,
}

/// A handle for writing frames through the journal's writer thread.
#[derive(Clone)]
pub struct WriterHandle(pub(crate) Sender<WriteRequest>);

impl Sink for WriterHandle {
    fn write(&mut self, frames: Vec<Frame>) -> Result<Vec<Location>, Error> {
        let (sender, places) = channel();
        self.0.send(WriteRequest::Other(frames, sender)).map_err(|_| Error::Stopped)?;
        places.recv().map_err(|_| Error::Stopped)
    }
}
