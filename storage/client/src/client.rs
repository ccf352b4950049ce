//! The store's client: finds the leader, retries what is safe, checks what it gets.

mod archive;
mod blocks;
mod chunks;
pub mod cluster;
mod leaders;
mod packs;
mod writes;

use crate::wire::ARCHIVE_PREFIX;
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, connect, is_transient};
use heddle_proto::v1::log_store_client::LogStoreClient;
use heddle_proto::{Hash, RecordingId, v1};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// A client of one replica.
pub type Client = LogStoreClient<Channel>;

/// How long a request is retried while no leader is there.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_millis(50);
/// How long a request is retried that finds no room: a leader whose disk is full hands over to
/// another within a second or two.
pub const FULL_PATIENCE: Duration = Duration::from_secs(3);
/// Bytes of blocks, as they are held, put together into one request.
const BLOCKS_BYTES: usize = 1 << 20;
/// Requests that carry blocks, at a time.
const UPLOADS: usize = 4;
/// The same of a client for the background: fresh memory for each takes longer than to fill it.
const UPLOADS_APART: usize = 2;

/// What a caller can do something about.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum StoreError {
    /// A newer writer or coordinator has taken over: stop.
    #[error("{0}")]
    Fenced(String),
    /// Something else is committed: stop.
    #[error("{0}")]
    Conflict(String),
    /// Send from this event on.
    #[error("events before are missing: the store has {0}")]
    Gap(u64),
    /// The recording has ended.
    #[error("the recording has ended")]
    Sealed,
    /// Not there.
    #[error("{0}")]
    NotFound(String),
    /// The request is bad.
    #[error("the store refuses: {0}")]
    Invalid(String),
    /// Stored bytes are damaged.
    #[error("stored bytes are damaged: {0}")]
    Corrupt(String),
    /// What lies in the archive alone can't be had from there.
    #[error("{0}")]
    Archive(String),
    /// The disk has no room for more.
    #[error("{0}")]
    Full(String),
    /// Whoever asks may not.
    #[error("{0}")]
    Denied(String),
    /// No majority answers.
    #[error("no majority of the store answers ({0})")]
    Unavailable(String),
}

impl From<Status> for StoreError {
    fn from(status: Status) -> StoreError {
        let message = status.message().to_string();
        match status.code() {
            Code::Aborted => StoreError::Fenced(message),
            Code::AlreadyExists => StoreError::Conflict(message),
            Code::OutOfRange => StoreError::Gap(message.parse().unwrap_or(0)),
            Code::FailedPrecondition => StoreError::Sealed,
            Code::NotFound => StoreError::NotFound(message),
            Code::InvalidArgument => StoreError::Invalid(message),
            Code::DataLoss => match message.strip_prefix(ARCHIVE_PREFIX) {
                Some(why) => StoreError::Archive(why.into()),
                None => StoreError::Corrupt(message),
            },
            Code::ResourceExhausted => StoreError::Full(message),
            Code::PermissionDenied | Code::Unauthenticated => StoreError::Denied(message),
            _ => StoreError::Unavailable(message),
        }
    }
}

/// Who leads what is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Route {
    /// A shard by its number; 0 is the coordinator's.
    Shard(u32),
    /// The shard that a recording was placed on.
    Recording(RecordingId),
}

impl From<RecordingId> for Route {
    fn from(id: RecordingId) -> Route {
        Route::Recording(id)
    }
}

/// A client of the whole store. Clones share connections and what they know of leaders.
#[derive(Clone)]
pub struct StoreClient {
    addresses: Arc<RwLock<Vec<String>>>,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
    leaders: Arc<Mutex<HashMap<Route, usize>>>,
    shards: Arc<AtomicU32>,
    /// Replicas that were silent, and when.
    silent: Arc<Mutex<HashMap<usize, Instant>>>,
    /// The one that is asked where no leader is known.
    first: Arc<AtomicUsize>,
    /// The one that blocks are read from: any has them.
    near: Arc<AtomicUsize>,
    patience: Duration,
    /// Requests that carry blocks, at a time.
    uploads: usize,
    /// The packs that were stored last.
    stored: packs::Stored,
    /// Whose blocks are read.
    reads: Option<RecordingId>,
    session: Arc<writes::Session>,
}

impl StoreClient {
    /// A client of the replicas at these addresses.
    pub fn new(addresses: Vec<String>) -> StoreClient {
        assert!(!addresses.is_empty(), "a cluster has replicas");
        let near = rand::random::<u32>() as usize % addresses.len();
        StoreClient {
            addresses: Arc::new(RwLock::new(addresses)),
            channels: Arc::default(),
            leaders: Arc::default(),
            shards: Arc::default(),
            silent: Arc::default(),
            first: Arc::default(),
            near: Arc::new(AtomicUsize::new(near)),
            patience: PATIENCE,
            uploads: UPLOADS,
            stored: packs::Stored::default(),
            reads: None,
            session: Arc::new(writes::Session::new()),
        }
    }

    /// The same client with another patience.
    pub fn with_patience(&self, patience: Duration) -> StoreClient {
        StoreClient { patience, ..self.clone() }
    }

    /// The same client for a recording's blocks, which the store then finds at once.
    pub fn reading(&self, id: RecordingId) -> StoreClient {
        StoreClient { reads: Some(id), ..self.clone() }
    }

    /// The same client for work in the background, over connections of its own, whose work is done
    /// on the runtime that first uses them.
    pub fn apart(&self) -> StoreClient {
        StoreClient { channels: Arc::default(), uploads: UPLOADS_APART, ..self.clone() }
    }

    /// The replicas' addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.read().clone()
    }

    /// A client of the replica at `address`.
    pub fn at(&self, address: &str) -> Result<Client, StoreError> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(address) {
            Some(channel) => channel.clone(),
            None => {
                let channel = connect(address).map_err(|e| StoreError::Invalid(e.to_string()))?;
                channels.insert(address.to_string(), channel.clone());
                channel
            }
        };
        Ok(LogStoreClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// The replica that is taken for the leader.
    pub fn leader(&self, route: impl Into<Route>) -> Result<Client, StoreError> {
        self.number(self.tried(route))
    }

    fn number(&self, index: usize) -> Result<Client, StoreError> {
        self.at(&self.address(index))
    }

    fn address(&self, index: usize) -> String {
        let addresses = self.addresses.read();
        addresses[index % addresses.len()].clone()
    }

    /// How many shards hold recordings and blocks.
    #[boxed]
    pub async fn shards(&self) -> Result<u32, StoreError> {
        let known = self.shards.load(Ordering::Relaxed);
        if known > 0 {
            return Ok(known);
        }
        let ask = |mut client: Client| async move { client.replicas(v1::ReplicasRequest {}).await };
        let shards = self.call(Route::Shard(0), ask).await?.shards;
        self.shards.store(shards, Ordering::Relaxed);
        Ok(shards.max(1))
    }

    /// Opens a recording for writing, or fences its writer.
    #[boxed]
    pub async fn open(
        &self,
        id: RecordingId,
        token: &[u8],
        manifest: &[u8],
        fence: bool,
    ) -> Result<v1::OpenReply, StoreError> {
        let request = v1::OpenRequest {
            recording: id.to_vec().into(),
            token: Bytes::copy_from_slice(token),
            manifest: Bytes::copy_from_slice(manifest),
            fence,
        };
        self.write(id, request, |mut client, request| async move { client.open(request).await }).await
    }

    /// Fixes the end of a recording.
    #[boxed]
    pub async fn seal(
        &self,
        id: RecordingId,
        epoch: u64,
        events: u64,
        last_chunk: Hash,
        cut: bool,
    ) -> Result<(), StoreError> {
        let request = v1::SealRequest {
            recording: id.to_vec().into(),
            epoch,
            events,
            last_chunk: last_chunk.to_vec().into(),
            cut,
        };
        self.call(id, |mut client| {
            let request = request.clone();
            async move { client.seal(request).await }
        })
        .await
        .map(drop)
    }

    /// Puts the chunks that were written anew in the place of those that end with `old`.
    #[boxed]
    pub async fn adopt(&self, id: RecordingId, epoch: u64, old: Hash, new: Hash) -> Result<(), StoreError> {
        let request = v1::AdoptRequest {
            recording: id.to_vec().into(),
            epoch,
            old: old.to_vec().into(),
            new: new.to_vec().into(),
        };
        self.call(id, |mut client| {
            let request = request.clone();
            async move { client.adopt(request).await }
        })
        .await
        .map(drop)
    }

    /// Registers a snapshot whose blocks are stored.
    #[boxed]
    pub async fn add_snapshot(
        &self,
        id: RecordingId,
        epoch: u64,
        snapshot: v1::SnapshotRow,
    ) -> Result<(), StoreError> {
        let request =
            v1::AddSnapshotRequest { recording: id.to_vec().into(), epoch, snapshot: Some(snapshot) };
        self.call(id, |mut client| {
            let request = request.clone();
            async move { client.add_snapshot(request).await }
        })
        .await
        .map(drop)
    }

    /// Sets and takes away labels of a recording that has ended.
    #[boxed]
    pub async fn label(&self, request: v1::LabelRequest) -> Result<(), StoreError> {
        let id =
            RecordingId::from_slice(&request.recording).map_err(|e| StoreError::Invalid(e.to_string()))?;
        self.write(id, request, |mut client, request| async move { client.label(request).await })
            .await
            .map(drop)
    }

    /// Removes a recording that nobody writes any more. One that is gone already is fine.
    pub async fn delete(&self, id: RecordingId) -> Result<(), StoreError> {
        self.delete_as(id, &[]).await
    }

    /// The same by its writer, who had opened it with this token.
    #[boxed]
    pub async fn delete_as(&self, id: RecordingId, token: &[u8]) -> Result<(), StoreError> {
        let request = v1::DeleteRequest { recording: id.to_vec().into(), token: token.to_vec().into() };
        let done =
            self.write(id, request, |mut client, request| async move { client.delete(request).await }).await;
        match done {
            Ok(_) | Err(StoreError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// All recordings.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<v1::RecordingRow>, StoreError> {
        self.find(v1::ListRequest::default()).await
    }

    /// The recordings that are asked for; from a store of before all, so the caller looks again.
    #[boxed]
    pub async fn find(&self, wanted: v1::ListRequest) -> Result<Vec<v1::RecordingRow>, StoreError> {
        paged(|last: Option<&v1::RecordingRow>| {
            let after = last.map(|row| row.recording.clone()).unwrap_or_default();
            let wanted = wanted.clone();
            let list = move |mut client: Client| {
                let request = v1::ListRequest { after: after.clone(), ..wanted.clone() };
                async move { client.list(request).await }
            };
            async move { self.call(Route::Shard(0), list).await.map(|reply| (reply.recordings, reply.more)) }
        })
        .await
    }

    /// One recording.
    #[boxed]
    pub async fn get(&self, id: RecordingId) -> Result<v1::RecordingRow, StoreError> {
        self.call(id, |mut client| async move {
            client.get(v1::GetRequest { recording: id.to_vec().into() }).await
        })
        .await
    }

    fn transient(&self, route: Route, tried: usize, status: Status) -> StoreError {
        if is_transient(&status) {
            self.redirect(route, tried, &status);
            return StoreError::Unavailable(status.message().into());
        }
        status.into()
    }

    /// Takes over as coordinator.
    #[boxed]
    pub async fn meta_acquire(&self, holder: &str) -> Result<u64, StoreError> {
        let request = v1::MetaAcquireRequest { holder: holder.into() };
        let acquire = |mut client: Client, request| async move { client.meta_acquire(request).await };
        Ok(self.write(Route::Shard(0), request, acquire).await?.epoch)
    }

    /// Writes a coordinator's rows.
    #[boxed]
    pub async fn meta_write(
        &self,
        epoch: u64,
        puts: Vec<v1::MetaRow>,
        deletes: Vec<String>,
    ) -> Result<(), StoreError> {
        let request = v1::MetaWriteRequest { epoch, puts, deletes };
        self.write(
            Route::Shard(0),
            request,
            |mut client, request| async move { client.meta_write(request).await },
        )
        .await
        .map(drop)
    }

    /// A coordinator's rows.
    #[boxed]
    pub async fn meta_scan(&self, prefix: &str) -> Result<Vec<v1::MetaRow>, StoreError> {
        paged(|last: Option<&v1::MetaRow>| {
            let after = last.map(|row| row.key.clone()).unwrap_or_default();
            async move { self.meta_page(prefix, &after).await }
        })
        .await
    }

    /// Those of a coordinator's rows that are behind `after`, as many as a message may hold, and whether there are more.
    #[boxed]
    pub async fn meta_page(&self, prefix: &str, after: &str) -> Result<(Vec<v1::MetaRow>, bool), StoreError> {
        let scan = |mut client: Client| {
            let request = v1::MetaScanRequest { prefix: prefix.into(), after: after.into() };
            async move { client.meta_scan(request).await }
        };
        self.call(Route::Shard(0), scan).await.map(|reply| (reply.rows, reply.more))
    }
}

/// All rows of what is told in pages: `ask` gets the last row that is known, and says whether there
/// are more behind its own.
async fn paged<Row, Page>(ask: impl Fn(Option<&Row>) -> Page) -> Result<Vec<Row>, StoreError>
where
    Page: Future<Output = Result<(Vec<Row>, bool), StoreError>>,
{
    let mut all = vec![];
    loop {
        let (rows, more) = ask(all.last()).await?;
        all.extend(rows);
        if !more || all.is_empty() {
            return Ok(all);
        }
    }
}
