//! A sequential model of one recording in the log store, for [`crate::linearizability::check`].
//!
//! The model is an independent implementation of the rules by which the store applies commands. Each appended
//! chunk is one operation. A client must send each operation only once, because a retry counts as a second
//! operation. The model does not cover rewritten chunks, snapshots, decreasing icounts or malformed requests.

use crate::linearizability::{Model, Op};
use heddle_proto::{Chunk, Hash};
use heddle_store::StoreError;
use std::sync::Arc;

/// The sequential specification of a recording.
pub struct RecordingModel;

/// An operation on one recording.
pub type RecordingOp = Op<Input, Output>;

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Opens the recording for writing, and optionally takes it over from (fences) its current writer.
    Open {
        /// The token that identifies the writer.
        token: Vec<u8>,
        /// Whether to take over from a writer with a different token.
        fence: bool,
    },
    /// Appends a chunk.
    Append {
        /// The writer's epoch.
        epoch: u64,
        /// The index of the chunk's first event.
        first_event: u64,
        /// The number of events in the chunk.
        events: u64,
        /// The id of the chunk.
        id: Hash,
        /// The id of the preceding chunk.
        previous: Hash,
    },
    /// Ends the recording.
    Seal {
        /// The writer's epoch.
        epoch: u64,
        /// The total number of events.
        events: u64,
        /// The id of the last chunk.
        last_chunk: Hash,
        /// Whether the recording is truncated because its recorder was lost.
        cut: bool,
    },
    /// Deletes the recording.
    Delete,
    /// Reads the state of the recording.
    Get,
}

impl Input {
    /// Returns the request that appends `chunk`.
    pub fn append(epoch: u64, chunk: &Chunk) -> Input {
        Input::Append {
            epoch,
            first_event: chunk.header.first_event,
            events: u64::from(chunk.header.events),
            id: chunk.id(),
            previous: chunk.header.previous,
        }
    }
}

/// A response from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The recording was opened.
    Opened {
        /// The writer's epoch.
        epoch: u64,
        /// The number of committed events, after which the writer resumes.
        events: u64,
    },
    /// An append or a seal succeeded.
    Committed {
        /// The number of committed events.
        events: u64,
    },
    /// The recording was deleted.
    Done,
    /// The state and the number of committed events, or `None` if the recording does not exist.
    Found(Option<(Progress, u64)>),
    /// The store rejected the request.
    Refused(Refusal),
    /// The outcome is unknown.
    Unknown,
}

impl From<&StoreError> for Output {
    /// Maps an error to a response. Errors such as an unreachable leader leave the outcome unknown.
    fn from(error: &StoreError) -> Output {
        Output::Refused(match error {
            StoreError::Fenced(_) => Refusal::Fenced,
            StoreError::Conflict(_) => Refusal::Conflict,
            StoreError::Gap(events) => Refusal::Gap { events: *events },
            StoreError::Sealed => Refusal::Sealed,
            StoreError::NotFound(_) => Refusal::NotFound,
            _ => return Output::Unknown,
        })
    }
}

/// The reason why the store rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A newer writer has taken over.
    Fenced,
    /// The request conflicts with committed data.
    Conflict,
    /// Chunks are missing before this one.
    Gap {
        /// The number of committed events.
        events: u64,
    },
    /// The recording is sealed.
    Sealed,
    /// The recording does not exist.
    NotFound,
}

/// The lifecycle state of a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Progress {
    /// The recording accepts more chunks.
    Recording,
    /// The recording is complete.
    Sealed,
    /// The recording was truncated because its recorder was lost.
    Truncated,
}

/// The state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// The recording was never opened.
    Absent,
    /// The recording exists.
    Present(Row),
    /// The recording was deleted. It can be opened again like a new one.
    Deleted,
}

/// The state of an existing recording.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Row {
    progress: Progress,
    epoch: u64,
    token: Vec<u8>,
    events: u64,
    /// Each chunk's first event and id.
    chunks: Arc<Vec<(u64, Hash)>>,
}

impl Model for RecordingModel {
    type State = State;
    type Input = Input;
    type Output = Output;

    fn initial(&self) -> State {
        State::Absent
    }

    fn step(&self, state: &State, input: &Input, output: &Output) -> Option<State> {
        let (next, expected) = state.apply(input);
        let is_allowed = match (input, output) {
            (_, Output::Unknown) => true,
            // The client also reports success for a recording that was already deleted.
            (Input::Delete, Output::Done) => {
                matches!(expected, Output::Done | Output::Refused(Refusal::NotFound))
            }
            (Input::Get, Output::Refused(Refusal::NotFound)) => expected == Output::Found(None),
            _ => *output == expected,
        };
        is_allowed.then_some(next)
    }
}

impl State {
    /// Returns the state after the operation, and the expected response.
    fn apply(&self, input: &Input) -> (State, Output) {
        let State::Present(row) = self else {
            return match input {
                Input::Open { token, fence: false } => {
                    let row = Row {
                        progress: Progress::Recording,
                        epoch: 1,
                        token: token.clone(),
                        events: 0,
                        chunks: Arc::default(),
                    };
                    (State::Present(row), Output::Opened { epoch: 1, events: 0 })
                }
                Input::Get => (self.clone(), Output::Found(None)),
                _ => (self.clone(), Output::Refused(Refusal::NotFound)),
            };
        };
        let mut row = row.clone();
        let output = match input {
            Input::Open { token, fence } => row.open(token, *fence),
            Input::Append { epoch, first_event, events, id, previous } => {
                row.append(*epoch, *first_event, *events, (*id, *previous))
            }
            Input::Seal { epoch, events, last_chunk, cut } => row.seal(*epoch, *events, *last_chunk, *cut),
            Input::Delete if row.progress == Progress::Recording => Output::Refused(Refusal::Conflict),
            Input::Delete => return (State::Deleted, Output::Done),
            Input::Get => Output::Found(Some((row.progress, row.events))),
        };
        (State::Present(row), output)
    }
}

impl Row {
    fn open(&mut self, token: &[u8], fence: bool) -> Output {
        // A retry gets the same response, even after the recording was sealed.
        if self.token != token {
            if self.progress != Progress::Recording {
                return Output::Refused(Refusal::Sealed);
            }
            if !fence {
                return Output::Refused(Refusal::Fenced);
            }
            self.epoch += 1;
            self.token = token.to_vec();
        }
        Output::Opened { epoch: self.epoch, events: self.events }
    }

    fn append(&mut self, epoch: u64, first_event: u64, events: u64, (id, previous): (Hash, Hash)) -> Output {
        if epoch != self.epoch {
            return Output::Refused(Refusal::Fenced);
        }
        // A duplicate chunk is acknowledged, even after the recording was sealed.
        if first_event < self.events {
            return match self.chunks.contains(&(first_event, id)) {
                true => Output::Committed { events: self.events },
                false => Output::Refused(Refusal::Conflict),
            };
        }
        if self.progress != Progress::Recording {
            return Output::Refused(Refusal::Sealed);
        }
        if first_event > self.events {
            return Output::Refused(Refusal::Gap { events: self.events });
        }
        if previous != self.last_chunk() {
            return Output::Refused(Refusal::Conflict);
        }
        Arc::make_mut(&mut self.chunks).push((first_event, id));
        self.events += events;
        Output::Committed { events: self.events }
    }

    fn seal(&mut self, epoch: u64, events: u64, last_chunk: Hash, cut: bool) -> Output {
        if epoch != self.epoch {
            return Output::Refused(Refusal::Fenced);
        }
        if events > self.events {
            return Output::Refused(Refusal::Gap { events: self.events });
        }
        if events != self.events || last_chunk != self.last_chunk() {
            return Output::Refused(Refusal::Conflict);
        }
        if self.progress == Progress::Recording {
            self.progress = if cut { Progress::Truncated } else { Progress::Sealed };
        }
        Output::Committed { events }
    }

    fn last_chunk(&self) -> Hash {
        self.chunks.last().map_or(Hash::ZERO, |(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linearizability::check;

    fn open(token: u8, fence: bool) -> Input {
        Input::Open { token: vec![token], fence }
    }

    /// Returns an append of ten events. `name` and `previous` determine the ids of the chunk and its
    /// predecessor, and zero means no predecessor.
    fn append(epoch: u64, first_event: u64, name: u8, previous: u8) -> Input {
        Input::Append { epoch, first_event, events: 10, id: Hash([name; 32]), previous: Hash([previous; 32]) }
    }

    fn seal(epoch: u64, events: u64, name: u8, cut: bool) -> Input {
        Input::Seal { epoch, events, last_chunk: Hash([name; 32]), cut }
    }

    fn opened(epoch: u64, events: u64) -> Output {
        Output::Opened { epoch, events }
    }

    fn committed(events: u64) -> Output {
        Output::Committed { events }
    }

    /// Builds a history in which each operation starts after the previous one has returned.
    fn sequential(steps: Vec<(Input, Output)>) -> Vec<RecordingOp> {
        let numbered = steps.into_iter().enumerate();
        numbered
            .map(|(i, (input, output))| {
                let called = 10 * i as u64;
                Op { input, output, called, returned: Some(called + 5) }
            })
            .collect()
    }

    #[test]
    fn model_follows_the_rules_of_the_store() {
        use Output::{Done, Found, Refused};
        use Refusal::{Conflict, Fenced, Gap, NotFound, Sealed};
        let steps = vec![
            (Input::Get, Found(None)),
            (Input::Get, Refused(NotFound)),
            (append(1, 0, 1, 0), Refused(NotFound)),
            (open(1, true), Refused(NotFound)),
            (open(1, false), opened(1, 0)),
            (open(1, false), opened(1, 0)),
            (open(2, false), Refused(Fenced)),
            (append(1, 0, 1, 0), committed(10)),
            (append(1, 10, 2, 1), committed(20)),
            (append(1, 0, 1, 0), committed(20)),
            (append(1, 0, 9, 0), Refused(Conflict)),
            (append(1, 5, 1, 0), Refused(Conflict)),
            (append(1, 30, 4, 3), Refused(Gap { events: 20 })),
            (append(1, 20, 3, 9), Refused(Conflict)),
            (Input::Delete, Refused(Conflict)),
            (open(2, true), opened(2, 20)),
            (append(1, 20, 3, 2), Refused(Fenced)),
            (append(3, 20, 3, 2), Refused(Fenced)),
            (seal(1, 20, 2, false), Refused(Fenced)),
            (seal(2, 30, 3, true), Refused(Gap { events: 20 })),
            (seal(2, 10, 1, true), Refused(Conflict)),
            (seal(2, 20, 1, true), Refused(Conflict)),
            (seal(2, 20, 2, true), committed(20)),
            // A second seal does not change the state that the first one set.
            (seal(2, 20, 2, false), committed(20)),
            (Input::Get, Found(Some((Progress::Truncated, 20)))),
            (append(2, 10, 2, 1), committed(20)),
            (append(2, 20, 3, 2), Refused(Sealed)),
            (open(2, false), opened(2, 20)),
            (open(3, true), Refused(Sealed)),
            (Input::Delete, Done),
            (Input::Delete, Refused(NotFound)),
            (Input::Delete, Done),
            (open(3, false), opened(1, 0)),
        ];
        let ops = sequential(steps);
        assert_eq!(check(&RecordingModel, &ops), Ok(()));
        // The check must detect a wrong response at every position.
        for wrong in 0..ops.len() {
            let mut ops = ops.clone();
            ops[wrong].output = committed(999);
            assert_eq!(check(&RecordingModel, &ops), Err(vec![wrong]), "{:?}", ops[wrong].input);
        }
    }

    #[test]
    fn detects_loss_of_an_acknowledged_chunk() {
        let lost = sequential(vec![
            (open(1, false), opened(1, 0)),
            (append(1, 0, 1, 0), committed(10)),
            (Input::Get, Output::Found(Some((Progress::Recording, 0)))),
        ]);
        assert_eq!(check(&RecordingModel, &lost), Err(vec![2]));
    }

    #[test]
    fn unknown_append_may_take_effect_only_before_a_fence() {
        let mut ops = sequential(vec![
            (open(1, false), opened(1, 0)),
            (append(1, 0, 1, 0), Output::Unknown),
            (open(2, true), opened(2, 0)),
            (append(2, 0, 7, 0), committed(10)),
            (Input::Get, Output::Found(Some((Progress::Recording, 10)))),
        ]);
        ops[1].returned = None;
        assert_eq!(check(&RecordingModel, &ops), Ok(()));
        // If the first writer's append was committed before the second writer took over, the second writer's
        // append must conflict with it.
        ops[2].output = opened(2, 10);
        assert_eq!(check(&RecordingModel, &ops), Err(vec![3]));
        ops[3].output = Output::Refused(Refusal::Conflict);
        assert_eq!(check(&RecordingModel, &ops), Ok(()));
        // A count of twenty events would mean that the first writer's append took effect after the second
        // writer had taken over.
        ops[4].output = Output::Found(Some((Progress::Recording, 20)));
        assert_eq!(check(&RecordingModel, &ops), Err(vec![4]));
    }
}
