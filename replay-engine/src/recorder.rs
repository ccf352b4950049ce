//! The recorder, which appends events to the log as they happen. Its methods mirror the replayer's.

use crate::chaos::Director;
use crate::controls::{Cutoff, Supervisor};
use crate::queue::AsyncQueue;
use crate::role;
use heddle_proto::{Body, Event};

/// The recording side of the log.
pub struct Recorder {
    events: Vec<Event>,
    count: u64,
    /// The async events that are waiting to be delivered to the guest.
    pub queue: AsyncQueue,
    /// Applies the recording's controls, if it has any.
    pub(crate) supervisor: Option<Supervisor>,
    /// Chooses the chaos actions, if chaos scheduling is on.
    pub(crate) director: Option<Director>,
    /// The reason to end the guest. Once it is set, the guest executes no more instructions.
    pub(crate) cutoff: Option<Cutoff>,
    /// The error that ended the recording. Later events are dropped, because no replay could reproduce them.
    pub(crate) failure: Option<String>,
}

impl Recorder {
    /// Creates a recorder at the beginning of a log.
    pub fn new(queue: AsyncQueue) -> Recorder {
        Recorder {
            events: vec![],
            count: 0,
            queue,
            supervisor: None,
            director: None,
            cutoff: None,
            failure: None,
        }
    }

    /// Appends an event that is tagged with the current thread role (vCPU or iothread), and returns a copy of
    /// the event.
    pub fn event(&mut self, icount: u64, body: Body) -> Event {
        let event = Event { icount, role: role::current(), body };
        if self.failure.is_none() {
            self.events.push(event.clone());
        }
        self.count += 1;
        event
    }

    /// Returns the index of the next event.
    pub fn index(&self) -> u64 {
        self.count
    }

    /// Removes and returns the events recorded since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        // The next batch is probably about as large as this one, so reserve the space to avoid reallocations.
        let next_batch = Vec::with_capacity(self.events.len());
        std::mem::replace(&mut self.events, next_batch)
    }
}
