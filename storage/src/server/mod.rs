//! Runs a replica as a server: opens its data directory, starts its threads and provides its gRPC services.

mod atomic_file;
mod available;
mod batch_stream;
mod identity;
mod inbound;
mod known_peers;
mod layout;
mod ready;
mod recovery;
mod run_history;
mod threads;
pub mod transport;

pub use recovery::Survivor;
pub use threads::StopReason;

use crate::error::{Error, IoContext};
use crate::raft::addresses::Addresses;
use crate::raft::admission::{Introduction, Standing};
use crate::raft::handle::Handle;
use crate::raft::{CoreConfig, Input, ShutdownRequest};
use crate::repair::reader::{Archive, Reader};
use crate::server::identity::{Identity, check_identity, raise_version, read_identity, update_identity};
use crate::server::inbound::TransportService;
use crate::server::known_peers::{KnownPeers, SUPERSEDED};
use crate::server::layout::IDENTITY;
use crate::server::run_history::ReplicaRun;
use crate::server::transport::Outbound;
use crate::service::StoreService;
use crate::state::schema::DesiredState;
use heddle_link::boxed;
use heddle_link::channel::MESSAGE_BYTES_MAX;
use heddle_link::private::private_dir;
use heddle_link::serve::Ready;
use heddle_proto::v1::log_store_server::LogStoreServer;
use heddle_proto::v1::raft_transport_server::RaftTransportServer;
use heddle_store::StoreClient;
use heddle_store::replica_id::number;
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

/// The configuration for starting a replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The replica's id, which must be at least 1.
    pub id: u64,
    /// The cluster's id. Replicas with a different cluster id are rejected.
    pub cluster: u64,
    /// The replica's data directory.
    pub dir: PathBuf,
    /// The addresses of replicas by id, including this one. For a new cluster, this must list all members.
    pub peers: BTreeMap<u64, String>,
    /// The number of shards for recordings and blocks. It is used only when the directory is created.
    pub shards: u32,
    /// Whether the replica joins an existing cluster. It votes only after the cluster has added it.
    pub joins: bool,
    /// Whether to start from a copied data directory without the peers' acceptance. The operator guarantees
    /// that the original was not written to after the copy was made.
    pub trusts_copy: bool,
    /// The name of a recovery that a new directory must never perform.
    pub declined_recovery: Option<String>,
    /// The reader for data that was evicted to the archive.
    pub archive: Option<Arc<dyn Archive>>,
}

impl ReplicaConfig {
    /// Sets the cluster id and the number of shards from the existing replica in the data directory.
    pub fn adopt_cluster(&mut self) -> Result<(), Error> {
        let found = read_identity(&self.dir.join(IDENTITY))?;
        self.cluster = found.cluster;
        self.shards = found.shards;
        Ok(())
    }
}

/// A running replica.
pub struct Replica {
    service: Arc<StoreService>,
    reader: Reader,
    cluster: u64,
    id: u64,
    handle: Handle,
    threads: Vec<JoinHandle<()>>,
    groups: u32,
    /// The reason why the replica stopped, or `None` while it runs.
    stopped: watch::Receiver<Option<StopReason>>,
    known: Arc<KnownPeers>,
    run: Arc<ReplicaRun>,
    is_ready: watch::Receiver<Ready>,
    is_available: watch::Receiver<Ready>,
    dir: PathBuf,
    _lock: File,
}

impl Replica {
    /// Opens the data directory and starts the replica's threads. Must be called within a tokio runtime.
    pub fn start(config: ReplicaConfig) -> Result<Replica, Error> {
        layout::check_unused(&config.dir)?;
        let lock = lock(&config.dir)?;
        let stored = check_identity(&config)?;
        let refuse = |what: &str| Err(Error::Identity { path: config.dir.clone(), what: what.into() });
        if stored.is_recovering {
            return refuse("a recovery was interrupted; start the replica with --recover again");
        }
        if stored.is_superseded {
            if !config.trusts_copy {
                return refuse(SUPERSEDED);
            }
            update_identity(&config.dir, |identity| identity.is_superseded = false)?;
        }
        let Identity { replica: id, voters, incarnation, shards, cluster_identity, predecessor, .. } = stored;
        let ReplicaConfig { cluster, dir, mut peers, trusts_copy, archive, .. } = config;
        // A replacement replica keeps the configured replica number, but has a different id.
        if let Some(address) = peers.remove(&number(id)) {
            peers.insert(id, address);
        }
        let groups = shards + 1;
        let opened = threads::open(&dir, CoreConfig::new(id, rand::random()), groups, &voters)?;
        let handle = opened.handle();
        let rows = opened.core().catalog().members()?;
        let members = opened.core().active_members();
        let is_gone =
            |other: &u64| rows.get(other).is_some_and(|row| row.desired_state == DesiredState::Removed);
        let others = members.iter().flatten().chain(peers.keys()).copied();
        let others = others.filter(|other| *other != id && !is_gone(other)).collect();
        let life = Arc::new(ReplicaRun::start(&dir, others, trusts_copy)?);
        let is_founder = !voters.is_empty();
        let standing = Standing::at_start(cluster_identity, is_founder, opened.core().is_empty());
        let own = Introduction { replica: id, incarnation, standing, predecessor };
        let known = Arc::new(KnownPeers::open(&dir, own, &voters)?);
        let replicas: Vec<String> = peers.values().cloned().collect();
        let addresses = Arc::new(Addresses::new(peers));
        addresses.update(&rows, members);
        let identity =
            transport::Identity { cluster, me: id, known: known.clone(), is_founder, run: life.clone() };
        let catalog = opened.core().catalog().clone();
        let outbound = Outbound::new(identity, addresses, handle.clone(), catalog, groups);
        let (stopping, stopped) = watch::channel(None);
        let raise_version = {
            let dir = dir.clone();
            move |level| raise_version(&dir, level)
        };
        let started = opened.start(outbound, raise_version, archive, move |end| {
            // Keep the first reason, because later failures are usually its consequences.
            stopping.send_if_modified(|known| {
                let is_first = known.is_none();
                known.get_or_insert(end);
                is_first
            });
        });
        let (reader, threads) = started.at("start the threads for", &dir)?;
        let introduction = known.own();
        let peers =
            StoreClient::new(replicas).for_replica(move |metadata| introduction.borrow().attach(metadata));
        let service = Arc::new(StoreService::start(reader.clone(), shards, peers));
        tokio::spawn(ReplicaRun::renew_periodically(Arc::downgrade(&life)));
        let (readiness, is_ready) = watch::channel(Err("the replica has just started".to_string()));
        let segments = reader.segments.clone();
        tokio::spawn(ready::watch(handle.clone(), segments, life.clone(), known.clone(), readiness));
        let (availability, is_available) = watch::channel(Err("the replica has just started".to_string()));
        tokio::spawn(available::watch(handle.clone(), availability));
        Ok(Replica {
            service,
            reader,
            cluster,
            id,
            handle,
            threads,
            groups,
            stopped,
            known,
            run: life,
            is_ready,
            is_available,
            dir,
            _lock: lock,
        })
    }

    /// Returns whether `dir` is the data directory of a replica.
    pub fn is_in(dir: &Path) -> bool {
        dir.join(IDENTITY).exists()
    }

    /// Fails if a new replica in this directory would overwrite or delete files that are not Heddle's.
    pub fn check_dir(dir: &Path) -> Result<(), Error> {
        layout::check_unused(dir)
    }

    /// Adds this replica's gRPC services to a server's routes.
    pub fn add_to(&self, routes: Routes) -> Routes {
        let store = LogStoreServer::from_arc(self.service.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let known = self.known.clone();
        let store = InterceptedService::new(store, move |request| known.refuse_strangers(request));
        let transport = TransportService {
            cluster: self.cluster,
            me: self.id,
            replica: self.handle.clone(),
            known: self.known.clone(),
            addresses: self.reader.addresses.clone(),
            catalog: self.reader.catalog.clone(),
            segments: self.reader.segments.clone(),
            groups: self.groups,
            greeted: Arc::default(),
        };
        let transport = RaftTransportServer::new(transport)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        routes.add_service(store).add_service(transport)
    }

    /// Returns the replica's readiness. It is ready when it may vote and every shard has a leader.
    pub fn is_ready(&self) -> watch::Receiver<Ready> {
        self.is_ready.clone()
    }

    /// Returns the replica's availability. It is available when it is a voter that has caught up in every
    /// shard.
    pub fn is_available(&self) -> watch::Receiver<Ready> {
        self.is_available.clone()
    }

    /// Waits until the replica has stopped, and returns the reason.
    #[boxed]
    pub async fn stopped(&self) -> StopReason {
        let mut stopped = self.stopped.clone();
        let end = stopped.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        end.unwrap_or_else(|| StopReason::Failed("the replica's threads exited unexpectedly".into()))
    }

    /// Prepares for a graceful shutdown. Writes a checkpoint if that speeds up the next start, and transfers
    /// leadership if `hands_over` is set. Gives up after `timeout`; stopping without these steps loses no
    /// data.
    #[boxed]
    pub async fn leave(&self, hands_over: bool, timeout: Duration) {
        let (ready, is_ready) = oneshot::channel();
        self.handle.send(Input::Leave(ShutdownRequest { hands_over, ready }));
        let _ = tokio::time::timeout(timeout, is_ready).await;
    }

    /// Stops the threads and waits for them.
    pub fn stop(mut self) {
        self.join();
        let (has_failed, wants_room) = match *self.stopped.borrow() {
            Some(StopReason::Catalog { is_disk_full: wants_room, .. }) => (true, wants_room),
            _ => (self.reader.catalog.rows().fault().is_some(), false),
        };
        // Remove a failed catalog now, so that the next start rebuilds it. That start reads only some rows,
        // so it might not notice the damage itself.
        if has_failed && let Err(error) = threads::remove_catalog(&self.dir) {
            tracing::error!(%error, "cannot remove the damaged catalog; remove it by hand so that it is rebuilt");
        }
        if wants_room && let Err(error) = threads::record_no_space(&self.dir) {
            tracing::warn!(%error, "cannot record that the catalog ran out of space; the next start will try the disk again");
        }
    }

    /// Stops the replica, and removes its files if it has ended with [`StopReason::RefusedEmpty`].
    pub fn discard_if_empty(mut self) -> Result<(), Error> {
        self.join();
        match *self.stopped.borrow() {
            Some(StopReason::RefusedEmpty { .. }) => {
                // After a crash in between, a directory with an identity but no journal would not start.
                update_identity(&self.dir, |identity| identity.cluster_identity = None)?;
                layout::remove_replica(&self.dir)
            }
            _ => Ok(()),
        }
    }

    /// Stops everything that writes to the data directory.
    fn join(&mut self) {
        self.handle.send(Input::Stop);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
        self.known.close();
        self.run.end();
    }
}

/// Locks the data directory. A second process would mistake the first one's partly written batch for a torn
/// tail and discard it.
fn lock(dir: &Path) -> Result<File, Error> {
    private_dir(dir, dir.join(IDENTITY).exists())?;
    let path = dir.join("lock");
    let file = File::options().write(true).create(true).truncate(false).open(&path).at("create", &path)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| Error::Identity {
        path: dir.to_path_buf(),
        what: "another process serves this directory".into(),
    })?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Envelope;
    use crate::raft::log::{EntryId, FIRST};
    use heddle_proto::v1;
    use raft::eraftpb::{Entry, Message, MessageType};

    /// Starts replica 1 of a new cluster. It cannot reach its peer, replica 2.
    fn start(dir: &Path) -> Replica {
        let config = ReplicaConfig {
            id: 1,
            cluster: 7,
            dir: dir.to_path_buf(),
            peers: BTreeMap::from([(1, String::new()), (2, String::new())]),
            shards: 1,
            joins: false,
            trusts_copy: false,
            declined_recovery: None,
            archive: None,
        };
        Replica::start(config).unwrap()
    }

    /// Refuses the replica as a peer would, and returns whether its directory can be discarded.
    async fn is_empty_when_refused(replica: &Replica) -> bool {
        replica.handle.send(Input::Refused("a different directory".into()));
        matches!(replica.stopped().await, StopReason::RefusedEmpty { .. })
    }

    #[tokio::test]
    async fn stays_empty_until_the_sending_peer_has_accepted_it() {
        for is_accepted in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let replica = start(dir.path());
            if is_accepted {
                replica.reader.addresses.record_reached(2, "");
            }
            let EntryId { index, term: log_term } = FIRST;
            let entries = vec![Entry { index: index + 1, term: 5, ..Entry::default() }].into();
            let mut append =
                Message { from: 2, to: 1, term: 5, index, log_term, entries, ..Message::default() };
            append.set_msg_type(MessageType::MsgAppend);
            replica.handle.send(Input::Message(2, Envelope::Raft { group: 0, message: Box::new(append) }));
            // The core stores entries at the end of a round, which this many inputs are certain to outlast.
            for _ in 0..=threads::INPUTS_MAX {
                replica.handle.status().await.unwrap();
            }
            assert_eq!(is_empty_when_refused(&replica).await, !is_accepted);
            replica.stop();
        }
    }

    /// Connections from and to peers stay open until the process restarts. A file that one of them wrote would make
    /// the new replica refuse the directory.
    #[tokio::test]
    async fn late_calls_do_not_write_to_a_discarded_directory() {
        let dir = tempfile::tempdir().unwrap();
        let replica = start(dir.path());
        let known = replica.known.clone();
        let run = replica.run.clone();
        assert!(is_empty_when_refused(&replica).await);
        replica.discard_if_empty().unwrap();

        let life = v1::Life { number: 1, name: 5, ..Default::default() };
        let greeted = known.greet(Introduction::of_old_release(2, 9), true, &life);
        let checked = known.check(Introduction::of_old_release(3, 9), 0);
        run.record_rejection();
        run.renew();
        assert!(!Replica::is_in(dir.path()));
        Replica::check_dir(dir.path()).unwrap();
        // Any other code would make the peer stop.
        assert_eq!(
            [greeted, checked].map(|result| result.unwrap_err().code()),
            [tonic::Code::Unavailable; 2]
        );
    }
}
