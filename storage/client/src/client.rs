//! The client of the log store. It finds leaders, retries requests when that is safe, and verifies the data
//! that it reads.

pub(crate) mod appends;
mod archive;
mod blocks;
mod chunks;
pub mod claim;
pub mod cluster;
mod leaders;
mod liveness;
mod packs;
mod retries;
pub mod search;
mod trash;
mod writes;

use crate::wire::{ARCHIVE_PREFIX, CLOCK_KEY, RESUME_KEY, TrashScope, clock_of};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, is_transient};
use heddle_link::tunnel::Tunnel;
use heddle_proto::v1::log_store_client::LogStoreClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, RecordingId, v1};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// The raw gRPC client for one storage replica.
pub type Client = LogStoreClient<Channel>;

/// The default time for which a request is retried while there is no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request is retried after it fails for lack of disk space. A retry can succeed, because a leader
/// whose disk is full hands leadership to another replica within a second or two.
pub const FULL_PATIENCE: Duration = Duration::from_secs(3);
/// The target size of the blocks in one upload request, measured by their size in memory.
const BLOCKS_BYTES: usize = 1 << 20;
/// The maximum number of concurrent block uploads.
const UPLOADS: usize = 4;
/// The maximum number of concurrent block uploads of a background client. It is lower than `UPLOADS`, because
/// each additional upload needs a newly allocated buffer. Handling the page faults of a new buffer takes
/// longer than copying the data into it.
const BACKGROUND_UPLOADS: usize = 2;

/// An error of a store request. The variant tells the caller how to react.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum StoreError {
    /// A newer writer or coordinator has taken over. The caller must stop.
    #[error("{0}")]
    Fenced(String),
    /// The request conflicts with data that is already committed. The caller must stop.
    #[error("{0}")]
    Conflict(String),
    /// Earlier events are missing. The caller must resend the log from this event index.
    #[error("earlier events are missing: the store expects event {0} next")]
    Gap(u64),
    /// The recording has ended.
    #[error("the recording has ended")]
    Sealed,
    /// The recording, block or other item does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid, and retrying it will not help.
    #[error("the store rejected the request: {0}")]
    Invalid(String),
    /// Stored data is corrupt.
    #[error("stored data is corrupt: {0}")]
    Corrupt(String),
    /// Evicted data cannot be read from the archive.
    #[error("{0}")]
    Archive(String),
    /// The store's disk is full.
    #[error("{0}")]
    Full(String),
    /// The caller is not authenticated or lacks permission.
    #[error("{0}")]
    Denied(String),
    /// The request timed out because no majority of the replicas responded.
    #[error("no majority of the store answers ({0}); check that the cluster is running")]
    Unavailable(String),
}

impl From<Status> for StoreError {
    fn from(status: Status) -> StoreError {
        let message = status.message().to_string();
        match status.code() {
            _ if is_transient(&status) => StoreError::Unavailable(message),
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

/// The destination of a request, which is sent to the leader of the selected shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Route {
    /// The shard with this number. Shard 0 holds the cluster's metadata and the coordinator's state.
    Shard(u32),
    /// The shard that a recording was placed on.
    Recording(RecordingId),
}

impl From<RecordingId> for Route {
    fn from(id: RecordingId) -> Route {
        Route::Recording(id)
    }
}

/// A client for all replicas of the store. Clones share connections and the cache of leaders.
#[derive(Clone)]
pub struct StoreClient {
    addresses: Arc<RwLock<Vec<String>>>,
    connections: Arc<Mutex<HashMap<String, liveness::Connections>>>,
    /// The time that recent health checks took.
    check_latency: Arc<Mutex<Duration>>,
    leaders: Arc<Mutex<HashMap<Route, leaders::Leader>>>,
    shards: Arc<AtomicU32>,
    /// The time at which each replica was last found unresponsive, by replica index.
    unresponsive: Arc<Mutex<HashMap<usize, Instant>>>,
    /// The index of the replica to try first if the leader is unknown.
    first: Arc<AtomicUsize>,
    /// The index of the replica that blocks are read from. Every replica has all blocks.
    read_replica: Arc<AtomicUsize>,
    retry_timeout: Duration,
    /// The maximum number of concurrent block uploads.
    uploads: usize,
    /// The most recently uploaded packs.
    recent_packs: packs::RecentPacks,
    /// The recording whose blocks this client reads, as a hint for the store.
    reads: Option<RecordingId>,
    session: Arc<writes::Session>,
    tunnel: Option<Tunnel>,
    introduce: Arc<dyn Fn(&mut MetadataMap) + Send + Sync>,
}

impl StoreClient {
    /// Creates a client for the replicas at these addresses. Panics if the list is empty.
    pub fn new(addresses: Vec<String>) -> StoreClient {
        assert!(!addresses.is_empty(), "a store client needs at least one replica address");
        let read_replica = rand::random::<u32>() as usize % addresses.len();
        StoreClient {
            addresses: Arc::new(RwLock::new(addresses)),
            connections: Arc::default(),
            check_latency: Arc::default(),
            leaders: Arc::default(),
            shards: Arc::default(),
            unresponsive: Arc::default(),
            first: Arc::default(),
            read_replica: Arc::new(AtomicUsize::new(read_replica)),
            retry_timeout: RETRY_TIMEOUT,
            uploads: UPLOADS,
            recent_packs: packs::RecentPacks::default(),
            reads: None,
            session: Arc::new(writes::Session::new()),
            tunnel: None,
            introduce: Arc::new(|_| {}),
        }
    }

    /// Returns a clone that reaches the replicas through a coordinator, as far as the tunnel's mode asks for that.
    pub fn with_tunnel(&self, tunnel: Tunnel) -> StoreClient {
        StoreClient { tunnel: Some(tunnel), connections: Arc::default(), ..self.clone() }
    }

    /// Returns a clone for a replica's calls to its peers. `introduce` adds the replica's identity to each write.
    pub fn for_replica(&self, introduce: impl Fn(&mut MetadataMap) + Send + Sync + 'static) -> StoreClient {
        StoreClient { introduce: Arc::new(introduce), ..self.clone() }
    }

    fn introduced<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        (self.introduce)(request.metadata_mut());
        request
    }

    /// Returns a clone that gives up on a request after `retry_timeout` without progress.
    pub fn with_retry_timeout(&self, retry_timeout: Duration) -> StoreClient {
        StoreClient { retry_timeout, ..self.clone() }
    }

    /// The former name of [`StoreClient::with_retry_timeout`].
    #[deprecated = "use `with_retry_timeout`"]
    pub fn with_patience(&self, retry_timeout: Duration) -> StoreClient {
        self.with_retry_timeout(retry_timeout)
    }

    /// Returns a clone for reading the blocks of one recording. The clone sends the recording's id with each
    /// read, so that the store does not have to search for the blocks.
    pub fn reading(&self, id: RecordingId) -> StoreClient {
        StoreClient { reads: Some(id), ..self.clone() }
    }

    /// Returns a clone for background work. The clone has its own connections, which are driven by the
    /// runtime that first uses them.
    pub fn apart(&self) -> StoreClient {
        StoreClient { connections: Arc::default(), uploads: BACKGROUND_UPLOADS, ..self.clone() }
    }

    /// Returns the addresses of all known replicas.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.read().clone()
    }

    /// Returns a raw client for the replica at `address`.
    pub fn at(&self, address: &str) -> Result<Client, StoreError> {
        Ok(client_on(self.connections(address)?.control))
    }

    /// Returns a raw client for the replica that is presumed to be the leader for `route`.
    pub fn leader(&self, route: impl Into<Route>) -> Result<Client, StoreError> {
        self.at(&self.address(self.tried(route)))
    }

    /// Awaits a request that may have to connect first. The limit is extended if the connection needs a tunnel.
    async fn within<T>(&self, address: &str, limit: Duration, request: impl Future<Output = T>) -> Option<T> {
        match &self.tunnel {
            Some(tunnel) => tunnel.timeout(address, limit, request).await,
            None => tokio::time::timeout(limit, request).await.ok(),
        }
    }

    /// Returns a client whose calls must be watched, because its connection outlasts a frozen replica.
    fn replica(&self, index: usize) -> Result<Client, StoreError> {
        Ok(client_on(self.connections(&self.address(index))?.data))
    }

    fn address(&self, index: usize) -> String {
        let addresses = self.addresses.read();
        addresses[index % addresses.len()].clone()
    }

    /// Returns the number of data shards, which hold recordings and blocks.
    #[boxed]
    pub async fn shards(&self) -> Result<u32, StoreError> {
        let known = self.shards.load(Ordering::Relaxed);
        if known > 0 {
            return Ok(known);
        }
        let ask = |mut client: Client| async move { client.replicas(v1::ReplicasRequest {}).await };
        let reply = self.call(Route::Shard(0), ask).await?;
        self.learn_leaders(&reply);
        self.shards.store(reply.shards, Ordering::Relaxed);
        Ok(reply.shards.max(1))
    }

    /// Returns the time by the store's clock, which dates recordings. For a store of release 0.6.0 or older, returns
    /// this machine's time.
    #[boxed]
    pub async fn unix_ms(&self) -> Result<u64, StoreError> {
        let ask = |mut client: Client| async move {
            let reply = client.replicas(v1::ReplicasRequest {}).await?;
            Ok(tonic::Response::new(clock_of(reply.metadata())))
        };
        Ok(self.call(Route::Shard(0), ask).await?.unwrap_or_else(heddle_link::clock::unix_ms))
    }

    /// Opens a recording for writing. With `fence`, takes the recording over from its current writer.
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

    /// Opens a recording that is being made now. If this machine's clock is wrong, the store corrects the date.
    #[boxed]
    pub async fn open_new(
        &self,
        manifest: &heddle_proto::Manifest,
        token: &[u8],
    ) -> Result<v1::OpenReply, StoreError> {
        let request = v1::OpenRequest {
            recording: manifest.id.to_vec().into(),
            token: Bytes::copy_from_slice(token),
            manifest: manifest.encode().into(),
            fence: false,
        };
        self.write(manifest.id, request, |mut client, mut request| async move {
            request.metadata_mut().insert(CLOCK_KEY, heddle_link::clock::unix_ms().into());
            client.open(request).await
        })
        .await
    }

    /// Seals a recording, so that no more events can be appended. `cut` marks the recording as truncated. Without
    /// it, fails with [`StoreError::Sealed`] if the recording is already truncated.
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
        let sealing = self.call(id, |mut client| {
            let request = request.clone();
            async move {
                Ok(tonic::Response::new(client.seal(request).await?.metadata().contains_key(RESUME_KEY)))
            }
        });
        // Releases before 0.8.0 also report success if the recording stays truncated.
        if !sealing.await? && !cut && self.get(id).await?.state == RecordingState::Cut {
            return Err(StoreError::Sealed);
        }
        Ok(())
    }

    /// Replaces the log that ends with chunk `old` by the rewritten log that ends with chunk `new`.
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

    /// Registers a snapshot. Its blocks must already be stored.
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

    /// Sets and removes labels of a recording that has ended.
    #[boxed]
    pub async fn label(&self, request: v1::LabelRequest) -> Result<(), StoreError> {
        let id =
            RecordingId::from_slice(&request.recording).map_err(|e| StoreError::Invalid(e.to_string()))?;
        self.write(id, request, |mut client, request| async move { client.label(request).await })
            .await
            .map(drop)
    }

    /// Deletes a recording that is no longer being written. Succeeds if the recording does not exist.
    pub async fn delete(&self, id: RecordingId) -> Result<(), StoreError> {
        self.delete_as(id, &[]).await
    }

    /// Like [`StoreClient::delete`], but authorized by the token with which the recording's writer opened it.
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

    /// Returns all recordings that are not in the trash.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<v1::RecordingRow>, StoreError> {
        self.find(v1::ListRequest::default()).await
    }

    /// Returns the recordings that match a filter. A store from an older release ignores the filter, so the
    /// caller must also filter the result.
    #[boxed]
    pub async fn find(&self, filter: v1::ListRequest) -> Result<Vec<v1::RecordingRow>, StoreError> {
        self.find_in(filter, TrashScope::Excluded).await
    }

    /// Like [`StoreClient::find`], but `scope` decides about the recordings in the trash.
    #[boxed]
    pub async fn find_in(
        &self,
        filter: v1::ListRequest,
        scope: TrashScope,
    ) -> Result<Vec<v1::RecordingRow>, StoreError> {
        self.pages_by_id(filter, scope).collect().await
    }

    /// Returns the row of one recording.
    #[boxed]
    pub async fn get(&self, id: RecordingId) -> Result<v1::RecordingRow, StoreError> {
        self.call(id, |mut client| async move {
            client.get(v1::GetRequest { recording: id.to_vec().into() }).await
        })
        .await
    }

    fn stream_error(&self, route: Route, tried: usize, status: Status) -> StoreError {
        if is_transient(&status) {
            self.redirect(route, tried, &status);
        }
        status.into()
    }

    /// Makes `holder` the active coordinator, and returns its new epoch.
    #[boxed]
    pub async fn meta_acquire(&self, holder: &str) -> Result<u64, StoreError> {
        let request = v1::MetaAcquireRequest { holder: holder.into() };
        let acquire = |mut client: Client, request| async move { client.meta_acquire(request).await };
        Ok(self.write(Route::Shard(0), request, acquire).await?.epoch)
    }

    /// Writes and deletes rows of the coordinator's state. Fails unless `epoch` is the newest.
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

    /// Returns all rows of the coordinator's state whose keys start with `prefix`.
    #[boxed]
    pub async fn meta_scan(&self, prefix: &str) -> Result<Vec<v1::MetaRow>, StoreError> {
        let mut pages = self.meta_pages(prefix);
        let mut all = vec![];
        while let Some(rows) = pages.next_page().await? {
            all.extend(rows);
        }
        Ok(all)
    }

    /// Returns one page of the coordinator's rows with keys after `after`, and whether more pages follow.
    #[boxed]
    pub async fn meta_page(&self, prefix: &str, after: &str) -> Result<(Vec<v1::MetaRow>, bool), StoreError> {
        let scan = |mut client: Client| {
            let request = v1::MetaScanRequest { prefix: prefix.into(), after: after.into() };
            async move { client.meta_scan(request).await }
        };
        self.call(Route::Shard(0), scan).await.map(|reply| (reply.rows, reply.more))
    }
}

fn client_on(channel: Channel) -> Client {
    LogStoreClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}
