//! A workload for linearizability tests on real replicas. Several clients concurrently write and read one
//! recording and log their requests and responses. [`crate::linearizability`] then checks the history.
//!
//! One client writes at a time, and another occasionally fences it. A client that gets no response tries
//! another replica next. Each request is sent only once, as [`crate::recording_model`] requires.

use crate::linearizability::check;
use crate::recording_model::{Input, Output, Progress, RecordingModel, RecordingOp};
use crate::{append_once, until};
use bytes::Bytes;
use heddle_proto::{Body, Chunk, ChunkBuilder, Event, Hash, RecordingId, Role, v1};
use heddle_store::{StoreClient, StoreError};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tonic::Status;

/// The number of clients per recording. More clients slow down the check and find little more.
const CLIENTS: u64 = 2;
/// How long a client waits for a response before it treats the outcome as unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// The pause between requests. It keeps one recording's history from growing too long while the test waits
/// for another recording's shard to elect a leader.
const PAUSE: Duration = Duration::from_millis(10);
const MANIFEST: &[u8] = b"{}";

/// A running workload on one recording.
pub struct Workload {
    /// The id of the recording.
    pub id: RecordingId,
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Client>>,
}

/// The state that the clients share.
#[derive(Default)]
struct Shared {
    is_stopping: AtomicBool,
    acked: AtomicU64,
    lost: AtomicU64,
}

impl Workload {
    /// Starts the clients. Each client opens its own connections to the replicas at `addresses`.
    pub fn start(id: RecordingId, addresses: &[String], random: &mut StdRng) -> Workload {
        let shared = Arc::<Shared>::default();
        let started = Instant::now();
        let client = |number: u64| Client {
            id,
            store: StoreClient::new(addresses.to_vec()),
            token: format!("client {number}").into_bytes(),
            shared: shared.clone(),
            started,
            random: StdRng::seed_from_u64(random.next_u64()),
            writer: None,
            is_fenced: false,
            ops: vec![],
            acked: vec![],
        };
        let clients: Vec<Client> = (0..CLIENTS).map(client).collect();
        let clients = clients.into_iter().map(|client| tokio::spawn(client.run())).collect();
        Workload { id, shared, clients }
    }

    /// Returns the number of acknowledged chunks.
    pub fn acked(&self) -> u64 {
        self.shared.acked.load(Ordering::Relaxed)
    }

    /// Returns the number of requests whose outcome is unknown.
    pub fn lost(&self) -> u64 {
        self.shared.lost.load(Ordering::Relaxed)
    }

    /// Stops the clients, seals the recording, and returns the acknowledged chunks. Panics if the history is
    /// not linearizable.
    pub async fn finish(self) -> Vec<Chunk> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let mut clients = vec![];
        for client in self.clients {
            clients.push(client.await.unwrap());
        }
        clients[0].seal().await;
        let ops: Vec<RecordingOp> = clients.iter_mut().flat_map(|w| std::mem::take(&mut w.ops)).collect();
        if let Err(stuck) = check(&RecordingModel, &ops) {
            let stuck: Vec<String> = stuck.iter().map(|op| format!("{:?}", ops[*op])).collect();
            panic!("the history of recording {} is not linearizable: {}", self.id, stuck.join("; "));
        }
        clients.into_iter().flat_map(|client| client.acked).collect()
    }
}

struct Client {
    id: RecordingId,
    store: StoreClient,
    token: Vec<u8>,
    shared: Arc<Shared>,
    /// The common time origin of all clients.
    started: Instant,
    random: StdRng,
    /// The write position, if this client is the writer.
    writer: Option<WriterState>,
    /// Whether another client has opened the recording.
    is_fenced: bool,
    ops: Vec<RecordingOp>,
    acked: Vec<Chunk>,
}

/// A writer's position and its next chunk.
struct WriterState {
    epoch: u64,
    events: u64,
    last_chunk: Hash,
    next: Chunk,
}

impl Client {
    async fn run(mut self) -> Client {
        while !self.shared.is_stopping.load(Ordering::Relaxed) {
            let input = self.next_input();
            self.perform(input).await;
            tokio::time::sleep(PAUSE).await;
        }
        self
    }

    fn next_input(&mut self) -> Input {
        if self.random.random_bool(0.3) {
            return Input::Get;
        }
        if let Some(writer) = &self.writer {
            return Input::append(writer.epoch, &writer.next);
        }
        // Let the current writer continue for a while before taking the recording over from it.
        if self.is_fenced && self.random.random_bool(0.95) {
            return Input::Get;
        }
        Input::Open { token: self.token.clone(), fence: self.is_fenced }
    }

    /// Seals the recording, after taking it over from the current writer if necessary.
    async fn seal(&mut self) {
        until("the recording to be sealed", async || {
            let input = match &self.writer {
                Some(WriterState { epoch, events, last_chunk, .. }) => {
                    Input::Seal { epoch: *epoch, events: *events, last_chunk: *last_chunk, cut: false }
                }
                None => Input::Open { token: self.token.clone(), fence: true },
            };
            matches!(self.perform(input).await, Output::Committed { .. }).then_some(())
        })
        .await;
    }

    /// Sends a request and adds it to the history with its response.
    async fn perform(&mut self, input: Input) -> Output {
        let called = self.now();
        let tried = self.store.tried(self.id);
        let output = match tokio::time::timeout(REQUEST_TIMEOUT, self.attempt(&input)).await {
            Ok(Ok(output)) => output,
            Ok(Err(status)) => self.failed(&input, tried, &status),
            Err(_) => self.failed(&input, tried, &Status::deadline_exceeded("no answer in time")),
        };
        let returned = (output != Output::Unknown).then(|| self.now());
        match (&input, &output) {
            (Input::Get, _) => {}
            (Input::Append { .. }, Output::Committed { .. }) => self.handle_ack(),
            (_, Output::Refused(_)) => {
                self.writer = None;
                self.is_fenced = true;
            }
            _ => {}
        }
        // A read without a response does not constrain the history.
        if returned.is_some() || input != Input::Get {
            self.ops.push(RecordingOp { input, output: output.clone(), called, returned });
        }
        output
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    async fn attempt(&mut self, input: &Input) -> Result<Output, Status> {
        let recording: Bytes = self.id.to_vec().into();
        let mut leader = self.store.leader(self.id).unwrap();
        Ok(match input {
            Input::Open { token, fence } => {
                let token = token.clone().into();
                let manifest = Bytes::from_static(MANIFEST);
                let request = v1::OpenRequest { recording, token, manifest, fence: *fence };
                let reply = leader.open(request).await?.into_inner();
                let epoch = reply.epoch;
                let events = reply.committed_events;
                self.resume_at(epoch, events, Hash::from_slice(&reply.last_chunk).unwrap());
                Output::Opened { epoch, events }
            }
            Input::Append { epoch, .. } => {
                let next = self.writer.as_ref().unwrap().next.clone();
                Output::Committed { events: append_once(&self.store, *epoch, &[next]).await? }
            }
            Input::Seal { epoch, events, last_chunk, cut } => {
                let last_chunk = last_chunk.to_vec().into();
                let cut = *cut;
                let request = v1::SealRequest { recording, epoch: *epoch, events: *events, last_chunk, cut };
                Output::Committed { events: leader.seal(request).await?.into_inner().committed_events }
            }
            Input::Get => {
                // Read from a random replica, because every replica must return all previously acknowledged
                // writes.
                let address = self.store.addresses().choose(&mut self.random).unwrap().clone();
                let mut replica = self.store.at(&address).unwrap();
                let row = replica.get(v1::GetRequest { recording }).await?.into_inner();
                Output::Found(Some((progress(&row.state), row.committed_events)))
            }
            Input::Delete => unreachable!("the workload never deletes"),
        })
    }

    /// Maps a failed request to a response, which may be unknown.
    fn failed(&self, input: &Input, tried: usize, status: &Status) -> Output {
        let error = StoreError::from(status.clone());
        let is_wrong = matches!(error, StoreError::Invalid(_) | StoreError::Corrupt(_) | StoreError::Full(_));
        assert!(!is_wrong, "the store rejected a valid request: {error}");
        let output = Output::from(&error);
        if output == Output::Unknown {
            self.shared.lost.fetch_add(1, Ordering::Relaxed);
            // Reads go to a random replica, so a failed read reveals nothing about the leader.
            if *input != Input::Get {
                self.store.redirect(self.id, tried, status);
            }
        }
        output
    }

    /// Records that the pending chunk was acknowledged, and prepares the next one.
    fn handle_ack(&mut self) {
        let WriterState { epoch, next, .. } = self.writer.take().unwrap();
        self.resume_at(epoch, next.header.end_event(), next.id());
        self.acked.push(next);
        self.shared.acked.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes this client the writer, positioned after `events` events, and generates its next chunk.
    fn resume_at(&mut self, epoch: u64, events: u64, last_chunk: Hash) {
        let mut builder = ChunkBuilder::resume(self.id, events, last_chunk);
        for output in events..events + self.random.random_range(1..40u64) {
            let body = Body::Check { value: self.random.next_u64(), output };
            builder.push(&Event { icount: output * 10, role: Role::Vcpu, body });
        }
        let next = builder.take().unwrap();
        self.writer = Some(WriterState { epoch, events, last_chunk, next });
    }
}

fn progress(state: &str) -> Progress {
    match state {
        "recording" => Progress::Recording,
        "sealed" => Progress::Sealed,
        "cut" => Progress::Truncated,
        other => panic!("a recording is {other}"),
    }
}
