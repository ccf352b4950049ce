//! Simulated clients, which write recordings and blocks, fence other writers, read and delete.

use super::promised::block;
use super::world::World;
use crate::linearizability::Op;
use crate::recording_model::{Input as Request, Output as Response, Progress, Refusal as Refused};
use bytes::Bytes;
use heddle_proto::compress::compress;
use heddle_proto::{Body, Chunk, ChunkBuilder, Event, Hash, RecordingId, Role};
use heddle_storage::raft::Input;
use heddle_storage::raft::{Answer, RequestError};
use heddle_storage::state::apply::{CommandOutcome, Refusal};
use heddle_storage::state::command::{Command, Proposal};
use heddle_storage::state::levels;
use heddle_storage::state::schema::{Key, RecordingRow, RecordingState};
use heddle_store::placement::{block_shard, placement};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use tokio::sync::oneshot;

/// The time after which a client gives up on an operation and treats its outcome as unknown.
const TIMEOUT: u64 = 1500;
/// The number of distinct blocks that clients store.
const BLOCKS: u32 = 12;

enum Waiting {
    Answer(oneshot::Receiver<Answer>),
    /// A pending read, with the index of the replica that serves it and that replica's run number (its count
    /// of starts).
    Read(oneshot::Receiver<Result<(), RequestError>>, usize, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Open,
    Blocks,
    Write,
    Delete,
    DropOwner(u32),
    Forget,
}

/// A simulated client that works on one recording.
pub struct SimClient {
    id: RecordingId,
    token: Vec<u8>,
    fences: bool,
    epoch: u64,
    chunks: Vec<Chunk>,
    /// The number of chunks that the store has acknowledged to this writer.
    next: usize,
    goal: usize,
    step: Step,
    waiting: Option<(Waiting, Request, u64, u32)>,
    blocks: Vec<u32>,
    stored: usize,
    deletes: bool,
}

fn chunks_of(id: RecordingId, count: usize, rng: &mut ChaCha8Rng) -> Vec<Chunk> {
    let mut builder = ChunkBuilder::new(id);
    let mut icount = 0;
    let mut event = |builder: &mut ChunkBuilder, rng: &mut ChaCha8Rng| {
        icount += 10;
        let body = Body::Check { value: rng.random(), output: icount };
        builder.push(&Event { icount, role: Role::Vcpu, body });
    };
    let one = |_| {
        for _ in 0..rng.random_range(1..60) {
            event(&mut builder, rng);
        }
        builder.take().expect("events were pushed")
    };
    (0..count).map(one).collect()
}

impl SimClient {
    /// Creates a writer of a new recording.
    pub fn new(rng: &mut ChaCha8Rng) -> SimClient {
        let id = RecordingId(rng.random());
        let count = rng.random_range(3..14);
        let chunks = chunks_of(id, count, rng);
        let blocks = (0..rng.random_range(0..5)).map(|_| rng.random_range(0..BLOCKS)).collect();
        SimClient {
            id,
            token: vec![1],
            fences: false,
            epoch: 0,
            goal: chunks.len(),
            chunks,
            next: 0,
            step: Step::Open,
            waiting: None,
            blocks,
            stored: 0,
            deletes: rng.random_bool(0.5),
        }
    }

    /// Creates a second client that takes over this client's recording, so that the store rejects this
    /// client's later writes.
    pub fn rival(&self, rng: &mut ChaCha8Rng) -> SimClient {
        SimClient {
            id: self.id,
            token: vec![rng.random_range(2..250)],
            fences: true,
            epoch: 0,
            chunks: self.chunks.clone(),
            next: 0,
            goal: self.chunks.len(),
            step: Step::Open,
            waiting: None,
            blocks: vec![],
            stored: 0,
            deletes: false,
        }
    }

    /// Returns whether the client is in the middle of a deletion, which it must finish so that the blocks are
    /// freed.
    pub fn is_deleting(&self) -> bool {
        matches!(self.step, Step::DropOwner(_) | Step::Forget)
    }

    /// Takes one step: polls for the pending response, or sends the next request.
    pub fn act(&mut self, world: &mut World, rng: &mut ChaCha8Rng) {
        if let Some((waiting, request, since, shard)) = self.waiting.take() {
            self.poll_response(world, waiting, request, since, shard);
            return;
        }
        let shards = world.groups - 1;
        let home = placement(self.id, shards);
        if self.epoch > 0 && rng.random_bool(0.2) {
            self.start_read(world, rng, home);
            return;
        }
        let recording = self.id;
        let (shard, command, bulk, request) = match self.step {
            Step::Open => {
                let command = Command::Open { recording, token: self.token.clone(), fence: self.fences };
                let request = Request::Open { token: self.token.clone(), fence: self.fences };
                (home, command, Bytes::from_static(b"{}"), request)
            }
            Step::Blocks => match self.blocks.get(self.stored) {
                None => {
                    self.step = Step::Write;
                    return;
                }
                Some(number) => {
                    let (hash, bytes) = block(*number);
                    let shard = block_shard(hash, shards);
                    // Store half of the blocks as packs (groups of blocks). To the store, a pack is a block
                    // with additional lookup hints.
                    let is_pack = number % 2 == 0;
                    if is_pack && !world.has_level(shard, levels::PACKS) {
                        self.blocks.remove(self.stored);
                        return;
                    }
                    let command = if rng.random_bool(0.5) {
                        match is_pack {
                            true => Command::PinPacks { owner: recording, packs: vec![hash] },
                            false => Command::Pin { owner: recording, hashes: vec![hash] },
                        }
                    } else {
                        let bulk = compress(&bytes, 1);
                        let blocks = vec![(hash, bulk.len() as u32, bytes.len() as u32)];
                        let command = match is_pack {
                            true => {
                                world.count_event("packs");
                                let hints = vec![[*number as u8; 8], [0; 8]];
                                Command::PutPack { owner: recording, pack: hash, hints }
                            }
                            false => Command::PutBlocks { owner: recording, blocks },
                        };
                        self.propose(world, rng, (shard, command, bulk.into(), Request::Get));
                        return;
                    };
                    (shard, command, Bytes::new(), Request::Get)
                }
            },
            Step::Write if self.next < self.goal => {
                let chunk = &self.chunks[self.next];
                let request = Request::append(self.epoch, chunk);
                let command = Command::Append { recording, epoch: self.epoch };
                (home, command, chunk.bytes.clone(), request)
            }
            Step::Write => {
                let events = self.chunks.last().map_or(0, |chunk| chunk.header.end_event());
                let last_chunk = self.chunks.last().map_or(Hash::ZERO, Chunk::id);
                let epoch = self.epoch;
                let cut = false;
                let command = Command::Seal { recording, epoch, events, last_chunk, cut };
                (home, command, Bytes::new(), Request::Seal { epoch, events, last_chunk, cut })
            }
            Step::Delete => {
                world.promised.deleted.insert(recording);
                (home, Command::Delete { recording }, Bytes::new(), Request::Delete)
            }
            Step::DropOwner(shard) => {
                // Like the real service, use the highest log index that any replica has applied. That index
                // covers every acknowledged command.
                let running = world.replicas.iter().filter_map(|replica| replica.running.as_ref());
                let applied = running.map(|running| running.core.groups()[shard as usize].applied.index);
                let command = Command::DropOwner { owner: recording, until: applied.max().unwrap_or(0) };
                (shard, command, Bytes::new(), Request::Get)
            }
            Step::Forget => (home, Command::Forget { recording }, Bytes::new(), Request::Get),
        };
        self.propose(world, rng, (shard, command, bulk, request));
    }

    /// Proposes a command to a replica that believes it is the leader.
    fn propose(
        &mut self,
        world: &mut World,
        rng: &mut ChaCha8Rng,
        (shard, command, bulk, request): (u32, Command, Bytes, Request),
    ) {
        let leads = |index: &usize| {
            let running = world.replicas[*index].running.as_ref();
            running.is_some_and(|running| running.core.groups()[shard as usize].is_leader())
        };
        let leaders: Vec<usize> = (0..world.replicas.len()).filter(leads).collect();
        if leaders.is_empty() {
            return;
        }
        let leader = leaders[rng.random_range(0..leaders.len())];
        let (sender, answer) = oneshot::channel();
        let since = world.next_timestamp();
        let input = Input::Propose(shard, Proposal { command, bulk }, sender);
        self.waiting = Some((Waiting::Answer(answer), request, since, shard));
        world.input(leader, input);
    }

    /// Starts a read of the recording's row at a random replica, using a read index.
    fn start_read(&mut self, world: &mut World, rng: &mut ChaCha8Rng, home: u32) {
        let index = rng.random_range(0..world.replicas.len());
        if world.replicas[index].running.is_none() {
            return;
        }
        let (sender, answer) = oneshot::channel();
        let since = world.next_timestamp();
        let life = world.replicas[index].run_number;
        self.waiting = Some((Waiting::Read(answer, index, life), Request::Get, since, home));
        world.input(index, Input::ReadIndex(home, sender));
    }

    fn poll_response(
        &mut self,
        world: &mut World,
        waiting: Waiting,
        request: Request,
        since: u64,
        shard: u32,
    ) {
        let is_late = world.now > since + TIMEOUT;
        match waiting {
            Waiting::Answer(mut answer) => match answer.try_recv() {
                Ok(Ok(outcome)) => self.handle_outcome(world, request, since, outcome),
                // The replica rejected the command before proposing it, so it had no effect.
                Ok(Err(RequestError::NotLeader(_) | RequestError::Full)) => {}
                Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => {
                    self.record_unknown(world, request, since)
                }
                Err(oneshot::error::TryRecvError::Empty) if is_late => {
                    self.record_unknown(world, request, since)
                }
                Err(oneshot::error::TryRecvError::Empty) => {
                    self.waiting = Some((Waiting::Answer(answer), request, since, shard));
                }
            },
            Waiting::Read(mut answer, index, life) => match answer.try_recv() {
                Ok(Ok(())) => {
                    let replica = &world.replicas[index];
                    let Some(running) = replica.running.as_ref().filter(|_| replica.run_number == life)
                    else {
                        return;
                    };
                    let row = running.core.catalog().get::<RecordingRow>(&Key::recording(shard, self.id));
                    if row.is_err() && world.may_fail_reads(index) {
                        return;
                    }
                    let row = row.ok().flatten().filter(|row| row.state != RecordingState::Deleted);
                    let found = row.map(|row| (progress(row.state), row.chain.events));
                    if let Some((_, events)) = found {
                        self.read_last(world, index, shard, events);
                    }
                    self.record_op(world, Request::Get, since, Some(Response::Found(found)));
                }
                Err(oneshot::error::TryRecvError::Empty) if !is_late => {
                    self.waiting = Some((Waiting::Read(answer, index, life), request, since, shard));
                }
                _ => {}
            },
        }
    }

    /// Reads the last chunk within the first `events` events. The read must return the original bytes, and
    /// may fail only because of bit rot.
    fn read_last(&self, world: &mut World, index: usize, shard: u32, events: u64) {
        let known = self.chunks.iter().rev().find(|chunk| chunk.header.end_event() <= events);
        let Some(running) = &world.replicas[index].running else { return };
        let Some(chunk) = known else { return };
        let first = chunk.header.first_event;
        let page = running.core.catalog().chunks_at(shard, self.id, first);
        let row = page.ok().and_then(|(key, rows)| {
            rows.into_iter().find(|row| row.first_event == first).map(|row| (key, row.at))
        });
        let read = row.map(|(key, at)| world.read(index, &key, at));
        match read {
            Some(Ok(bytes)) if bytes == chunk.bytes => {}
            Some(Err(_)) if world.has_bit_rot(index) => {
                world.count_event("reads that failed because of bit rot")
            }
            other => {
                let result = other.map(|read| read.map(|bytes| bytes.len()).map_err(|e| e.to_string()));
                let id = self.id;
                world.violation(format!(
                    "a reader of the chunk at event {first} of {id} at replica {} got {result:?}",
                    index + 1
                ));
            }
        }
    }

    fn record_op(&mut self, world: &mut World, input: Request, called: u64, output: Option<Response>) {
        let returned = output.is_some().then(|| world.next_timestamp());
        let op = Op { input, output: output.unwrap_or(Response::Unknown), called, returned };
        world.promised.history.entry(self.id).or_default().push(op);
    }

    fn record_unknown(&mut self, world: &mut World, request: Request, since: u64) {
        if request != Request::Get {
            self.record_op(world, request, since, None);
        }
    }

    fn handle_outcome(&mut self, world: &mut World, request: Request, since: u64, outcome: CommandOutcome) {
        world.promised.answered += 1;
        let response = match &outcome {
            CommandOutcome::Opened { epoch, events, .. } => {
                Response::Opened { epoch: *epoch, events: *events }
            }
            CommandOutcome::Committed { events } => Response::Committed { events: *events },
            CommandOutcome::Done => Response::Done,
            CommandOutcome::Refused(refusal) => match refusal {
                Refusal::Fenced { .. } => Response::Refused(Refused::Fenced),
                Refusal::Conflict(_) | Refusal::Changed => Response::Refused(Refused::Conflict),
                Refusal::Gap { events } => Response::Refused(Refused::Gap { events: *events }),
                Refusal::Sealed => Response::Refused(Refused::Sealed),
                Refusal::NotFound => Response::Refused(Refused::NotFound),
                // The command had no effect and can be retried later.
                Refusal::BeingDeleted => return,
                Refusal::Invalid(reason) => {
                    world.violation(format!("a valid command was rejected: {reason}"));
                    return;
                }
            },
            _ => Response::Done,
        };
        if request != Request::Get {
            self.record_op(world, request.clone(), since, Some(response));
        }
        let is_refused = matches!(outcome, CommandOutcome::Refused(_));
        match (self.step, outcome) {
            (Step::Open, CommandOutcome::Opened { epoch, events, .. }) => {
                self.epoch = epoch;
                self.next = self.chunks.partition_point(|chunk| chunk.header.end_event() <= events);
                self.step = Step::Blocks;
            }
            (Step::Blocks, outcome) => {
                let is_wanted = matches!(&outcome, CommandOutcome::Missing(wanted) if wanted.contains(&true));
                if !is_wanted {
                    let number = self.blocks[self.stored];
                    world.promised.blocks.entry(self.id).or_default().insert(number);
                    self.stored += 1;
                }
            }
            (Step::Write, CommandOutcome::Committed { events }) if self.next < self.goal => {
                let chunk = &self.chunks[self.next];
                if events >= chunk.header.end_event() {
                    let key = (self.id, chunk.header.first_event);
                    world.promised.chunks.insert(key, chunk.clone());
                    self.next += 1;
                }
            }
            (Step::Write, CommandOutcome::Committed { .. }) if self.deletes => self.step = Step::Delete,
            (Step::Delete, CommandOutcome::Done) => self.step = Step::DropOwner(1),
            (Step::DropOwner(shard), CommandOutcome::Done) => {
                let is_last = shard + 1 >= world.groups;
                self.step = if is_last { Step::Forget } else { Step::DropOwner(shard + 1) };
            }
            (Step::Write, CommandOutcome::Committed { .. }) | (Step::Forget, _) => self.finish(),
            // Another writer has taken over, or the recording has ended.
            _ if is_refused => self.finish(),
            _ => {}
        }
    }

    fn finish(&mut self) {
        self.goal = usize::MAX;
    }

    /// Returns whether the client has finished.
    pub fn is_done(&self) -> bool {
        self.goal == usize::MAX && self.waiting.is_none()
    }
}

fn progress(state: RecordingState) -> Progress {
    match state {
        RecordingState::Recording => Progress::Recording,
        RecordingState::Sealed => Progress::Sealed,
        RecordingState::Truncated | RecordingState::Deleted => Progress::Truncated,
    }
}
