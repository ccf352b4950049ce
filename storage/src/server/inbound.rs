//! Receives the greetings, Raft messages and repair requests of other replicas.

use crate::error::Error;
use crate::journal::Segments;
use crate::raft::Input;
use crate::raft::addresses::Addresses;
use crate::raft::admission::{Introduction, Relation};
use crate::raft::handle::Handle;
use crate::repair::reader;
use crate::server::known_peers::{KnownPeers, require_peer};
use crate::server::transport::{REMOVED, decode};
use crate::state::catalog::Catalog;
use crate::state::levels::{LEVEL, highest_level};
use heddle_proto::v1::raft_transport_server::RaftTransport;
use heddle_proto::v1::{self, RaftAck, RaftBatch};
use heddle_store::replica_id::number;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

/// The implementation of the `RaftTransport` gRPC service, which receives messages from peers.
pub struct TransportService {
    /// The cluster's id.
    pub cluster: u64,
    /// This replica's id.
    pub me: u64,
    /// The handle for passing messages to the replica's core.
    pub replica: Handle,
    /// The recorded identity of each peer's data directory.
    pub known: Arc<KnownPeers>,
    /// The addresses and membership of all replicas.
    pub addresses: Arc<Addresses>,
    /// This replica's catalog.
    pub catalog: Catalog,
    /// The segments of this replica's journal.
    pub segments: Segments,
    /// The number of Raft groups, including group 0.
    pub groups: u32,
    /// The peers that have announced their feature level since this replica started.
    pub greeted: Arc<Mutex<BTreeSet<u64>>>,
}

#[tonic::async_trait]
impl RaftTransport for TransportService {
    async fn greet(&self, request: Request<v1::GreetRequest>) -> Result<Response<v1::GreetReply>, Status> {
        let mut answer =
            self.check_greeting(request).map(|()| Response::new(v1::GreetReply { level: LEVEL }));
        self.known
            .own()
            .borrow()
            .attach(answer.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut));
        answer
    }

    async fn stream(&self, request: Request<Streaming<RaftBatch>>) -> Result<Response<RaftAck>, Status> {
        let introduced = Introduction::of(request.metadata());
        let mut batches = request.into_inner();
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            self.check_recipient(batch.cluster, batch.to)?;
            let theirs = introduced.unwrap_or(Introduction::of_old_release(batch.from, batch.incarnation));
            // A sender that has not called `Greet` runs release 0.4.0, which supports only feature level 0.
            // Check on every batch, because the cluster's level can be raised while the stream is open.
            if batch.life == 0 && !self.greeted().contains(&batch.from) {
                let level = highest_level(&self.catalog, self.groups);
                if level.map_err(|error| Status::internal(error.to_string()))? > 0 {
                    return Err(Status::failed_precondition(
                        "the sender's release is too old for the cluster's feature level",
                    ));
                }
                require_peer(
                    batch.from,
                    self.known.update(|admission| admission.handle_greeting(theirs, false))?,
                )?;
                self.replica.send(Input::PeerLevel(batch.from, 0));
            }
            if self.addresses.is_removed(batch.from) {
                return Err(Status::unavailable(REMOVED));
            }
            self.known.check(theirs, batch.life)?;
            for message in batch.messages {
                let envelope = decode(message, batch.from, self.me, self.groups)?;
                self.replica.send(Input::Message(batch.from, envelope));
            }
        }
        Ok(Response::new(RaftAck {}))
    }

    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<v1::FetchReply>, Status> {
        if let Some(theirs) = Introduction::of(request.metadata()) {
            require_peer(theirs.replica, self.known.inspect(|admission| admission.relation(theirs)))?;
        }
        let request = request.into_inner();
        if request.cluster != self.cluster {
            return Err(Status::invalid_argument("this replica belongs to another cluster"));
        }
        let internal = |error: Error| match error {
            Error::Corrupt { .. } | Error::Io { .. } if !error.is_out_of_files() => {
                Status::data_loss(error.to_string())
            }
            _ => Status::unavailable(error.to_string()),
        };
        let parts = reader::parts(&self.catalog, &self.segments, &request.key).map_err(internal)?;
        let parts =
            parts.ok_or_else(|| Status::not_found("this replica does not have the requested catalog row"))?;
        Ok(Response::new(v1::FetchReply { parts }))
    }
}

impl TransportService {
    fn check_greeting(&self, request: Request<v1::GreetRequest>) -> Result<(), Status> {
        let introduced = Introduction::of(request.metadata());
        let request = request.into_inner();
        let peer = request.from;
        let theirs = introduced.unwrap_or(Introduction::of_old_release(peer, request.incarnation));
        let relation = self.known.inspect(|admission| admission.relation(theirs));
        // This cluster's membership says nothing about a replica of another cluster.
        if relation == Relation::Stranger {
            return require_peer(peer, relation);
        }
        // A replica that restarts with an empty directory knows only the original ids. If all of them have been
        // replaced, only a replacement can tell it that it was removed.
        let is_for_this_number = (request.cluster, number(request.to)) == (self.cluster, number(self.me));
        if is_for_this_number && self.addresses.is_removed(peer) {
            return Err(Status::failed_precondition(format!("{REMOVED}: replica {}", number(peer))));
        }
        // An empty replica learns of its cluster from the answers to its own greetings, so it needs the address. It must
        // notice the sender even if that expects a replacement here.
        if is_for_this_number && relation == Relation::Undecided {
            self.addresses.record_announced(peer, &request.address);
            self.known.update(|admission| admission.handle_greeting(theirs, introduced.is_some()))?;
        }
        self.check_recipient(request.cluster, request.to)?;
        if request.founds && self.addresses.is_non_member(peer) {
            return Err(Status::failed_precondition(format!(
                "replica {} is not a member of this cluster: start it with --join, and add it with \
                 `heddle replica add`",
                number(peer)
            )));
        }
        let level =
            highest_level(&self.catalog, self.groups).map_err(|error| Status::internal(error.to_string()))?;
        if request.level < level {
            return Err(Status::failed_precondition(format!(
                "replica {} supports feature level {}, but the cluster is at level {level}: upgrade it to the release \
                 that the other replicas run",
                number(peer),
                request.level
            )));
        }
        let life = request.life.unwrap_or_default();
        self.known.greet(theirs, introduced.is_some(), &life)?;
        self.addresses.record_announced(peer, &request.address);
        self.greeted().insert(peer);
        self.replica.send(Input::PeerLevel(peer, request.level));
        Ok(())
    }

    fn greeted(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.greeted.lock()
    }

    fn check_recipient(&self, cluster: u64, to: u64) -> Result<(), Status> {
        if (cluster, to) == (self.cluster, self.me) {
            return Ok(());
        }
        let own_cluster = self.cluster;
        let me = number(self.me);
        let to = number(to);
        if (cluster, to) == (own_cluster, me) {
            return Err(Status::unavailable(format!("replica {me} was replaced")));
        }
        Err(Status::invalid_argument(format!(
            "this is replica {me} of cluster {own_cluster:x}, not replica {to} of cluster {cluster:x}"
        )))
    }
}
