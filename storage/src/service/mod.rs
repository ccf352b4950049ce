//! The `LogStore` gRPC service. It validates and authorizes requests, proposes commands and serves reads.

mod archive;
mod archived_log;
mod authorization;
mod blocks;
mod deletion;
mod detached;
mod exposure;
mod grpc;
mod index;
mod labels;
mod listing;
pub(crate) mod metrics;
mod origin;
mod packs;
mod placement;
mod reconcile;
mod recordings;
mod restoration;
mod resumption;
mod shards;
mod status;
mod streams;
mod upkeep;

pub(crate) use authorization::created_unix_ms;

use crate::error::Error;
use crate::repair::reader::Reader;
use crate::service::archive::Archiving;
use crate::service::authorization::Authorizer;
use crate::service::blocks::Blocks;
use crate::service::deletion::DeletionRecords;
use crate::service::detached::Detached;
use crate::service::index::Index;
use crate::service::packs::Packs;
use crate::service::placement::Placements;
use crate::service::reconcile::Reconciler;
use crate::service::shards::Shards;
use crate::service::status::Members;
use crate::service::streams::Streams;
use crate::service::upkeep::Upkeep;
use crate::state::catalog::Catalog;
use heddle_proto::{Hash, RecordingId};
use heddle_store::StoreClient;
use heddle_store::wire::ARCHIVE_PREFIX;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The implementation of the `LogStore` gRPC service on one replica. It passes each request to the parts that
/// authorize and serve it.
pub struct StoreService {
    catalog: Catalog,
    reader: Reader,
    shards: Arc<Shards>,
    placements: Arc<Placements>,
    authorizer: Arc<Authorizer>,
    streams: Arc<Streams>,
    packs: Arc<Packs>,
    blocks: Arc<Blocks>,
    archiving: Arc<Archiving>,
    reconciler: Arc<Reconciler>,
    deletion_records: DeletionRecords,
    members: Members,
    peers: StoreClient,
    index: Index,
    /// A lock that label changes take exclusively. A deletion takes it in shared mode, so that no legal hold
    /// can be added between the deletion's check and its commit.
    labelling: tokio::sync::RwLock<()>,
}

pub(crate) type ReplyStream<T> = ReceiverStream<Result<T, Status>>;

impl StoreService {
    /// Creates the service of the replica that `reader` reads from, and starts its garbage collection. `shards`
    /// excludes shard 0. `peers` is a client of this same store, for operations that the leader of another shard
    /// must perform.
    pub(crate) fn start(reader: Reader, shards: u32, peers: StoreClient) -> StoreService {
        let catalog = reader.catalog.clone();
        let shards =
            Arc::new(Shards::new(shards, reader.replica.clone(), catalog.clone(), reader.addresses.clone()));
        let placements = Arc::new(Placements::new(shards.clone(), catalog.clone(), peers.clone()));
        let authorizer = Arc::new(Authorizer::new(shards.clone(), reader.clone(), placements.clone()));
        let detached = Arc::new(Detached::new(shards.clone(), reader.clone()));
        let packs = Arc::new(Packs::new(shards.clone(), reader.clone(), detached.clone()));
        let index = Index::new(catalog.clone(), shards.count());
        tokio::spawn(Upkeep::run(shards.clone(), reader.clone(), detached.clone()));
        let reconciler =
            Arc::new(Reconciler::new(shards.clone(), catalog.clone(), peers.clone(), index.clone()));
        tokio::spawn(reconciler.clone().reconcile_all());
        StoreService {
            streams: Arc::new(Streams::new(
                shards.clone(),
                reader.clone(),
                placements.clone(),
                authorizer.clone(),
                detached.clone(),
            )),
            blocks: Arc::new(Blocks::new(shards.clone(), reader.clone(), placements.clone(), packs.clone())),
            archiving: Arc::new(Archiving::new(
                shards.clone(),
                reader.clone(),
                placements.clone(),
                detached,
                packs.clone(),
                peers.clone(),
            )),
            deletion_records: DeletionRecords::new(shards.clone(), catalog.clone(), peers.clone()),
            peers,
            members: Members::new(reader.cluster, shards.clone(), catalog.clone(), reader.addresses.clone()),
            catalog,
            reader,
            shards,
            placements,
            authorizer,
            packs,
            reconciler,
            index,
            labelling: Default::default(),
        }
    }
}

pub(crate) fn internal(error: Error) -> Status {
    tracing::error!(%error, "cannot read stored data");
    match error {
        // Another replica can answer, and so can this one a moment later.
        Error::DamagedTable { .. } | Error::Outdated => Status::unavailable(error.to_string()),
        Error::Archive(why) => Status::data_loss(format!("{ARCHIVE_PREFIX}{why}")),
        error => Status::data_loss(error.to_string()),
    }
}

pub(crate) fn recording_id(bytes: &[u8]) -> Result<RecordingId, Status> {
    RecordingId::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

pub(crate) fn hash(bytes: &[u8]) -> Result<Hash, Status> {
    Hash::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}
