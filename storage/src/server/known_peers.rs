//! Durably remembers the random id of each peer's data directory (its *incarnation*), and the peer's most
//! recent *run*. Each start of a replica begins a new run.
//!
//! A peer that lost its directory, or was restored from an older copy, has forgotten votes and
//! acknowledgements that it gave. Such a peer is rejected.

use crate::error::{Error, IoContext};
use crate::raft::admission::{Admission, Introduction, Relation, Standing};
use crate::server::atomic_file::write_synced;
use crate::server::identity::update_identity;
use crate::server::layout::{INCARNATIONS, RUNS};
use crate::state::apply::InjectedFault;
use heddle_proto::v1;
use heddle_store::replica_id::number;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tonic::Status;

pub(crate) const SUPERSEDED: &str = "another replica has recovered the cluster without this one. Keep this directory, \
    because it may hold writes that the recovered cluster lacks. To rejoin, start with an empty directory and --replace";
const RECOVERY_ADVICE: &str =
    "restore its most recent directory, or start it once with an empty one and --replace";

/// One run (process start) of a peer: its sequence number and its random id (`name`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PeerRun {
    number: u64,
    name: u64,
}

/// The recorded directory id (incarnation) and most recent run of each peer.
#[derive(Debug)]
pub struct KnownPeers {
    dir: PathBuf,
    known: Mutex<Known>,
    own: watch::Sender<Introduction>,
}

#[derive(Debug)]
struct Known {
    admission: Admission,
    runs: BTreeMap<u64, PeerRun>,
    /// The runs of peers on copied directories that have called `Greet` but sent no Raft message yet. These
    /// runs are not persisted, because another peer may still reject the copied directory.
    greeted: BTreeMap<u64, PeerRun>,
    is_closed: bool,
}

impl KnownPeers {
    /// Loads the records that are stored in the data directory `dir`.
    pub(crate) fn open(dir: &Path, own: Introduction, founders: &[u64]) -> Result<KnownPeers, Error> {
        let incarnations = read(&dir.join(INCARNATIONS))?;
        let admission = Admission::new(own, founders, incarnations, rand::random(), InjectedFault::None);
        store_identity(dir, own.standing, admission.own().standing)?;
        let own = watch::Sender::new(admission.own());
        let runs = read(&dir.join(RUNS))?;
        let known = Known { admission, runs, greeted: BTreeMap::new(), is_closed: false };
        Ok(KnownPeers { dir: dir.to_path_buf(), known: Mutex::new(known), own })
    }

    /// Returns this replica's introduction, which changes when the replica learns about its cluster.
    pub(crate) fn own(&self) -> watch::Receiver<Introduction> {
        self.own.subscribe()
    }

    /// Fails if a request to the store's service comes from a replica of another cluster.
    pub(crate) fn refuse_strangers(&self, request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(theirs) = Introduction::of(request.metadata())
            && self.inspect(|admission| admission.relation(theirs)) == Relation::Stranger
        {
            require_peer(theirs.replica, Relation::Stranger)?;
        }
        Ok(request)
    }

    /// Reads the state of the admission.
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Admission) -> T) -> T {
        inspect(&self.known.lock().admission)
    }

    /// Durably changes the state of the admission.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Admission) -> T) -> Result<T, Status> {
        let mut known = self.lock_if_open()?;
        let mut changed = known.admission.clone();
        let result = change(&mut changed);
        if changed.incarnations() != known.admission.incarnations() {
            self.write(INCARNATIONS, changed.incarnations())?;
        }
        if changed.own() != known.admission.own() {
            store_identity(&self.dir, known.admission.own().standing, changed.own().standing)
                .map_err(|error| Status::unavailable(error.to_string()))?;
            self.own.send_replace(changed.own());
        }
        known.admission = changed;
        Ok(result)
    }

    /// Keeps this replica from starting again, because the old members could elect a leader while the survivor is down.
    pub(crate) fn record_superseded(&self) {
        if let Ok(_open) = self.lock_if_open()
            && let Err(error) = update_identity(&self.dir, |identity| identity.is_superseded = true)
        {
            tracing::error!(%error, "cannot record that the cluster was recovered without this replica");
        }
    }

    /// Waits for a write in progress, and rejects all later calls from peers. Their connections outlast the replica,
    /// and must not write to its directory any more.
    pub(crate) fn close(&self) {
        self.known.lock().is_closed = true;
    }

    /// Rejects a message if the peer has a different data directory than before, or if the peer has not
    /// called `Greet` since it started.
    pub(crate) fn check(&self, theirs: Introduction, life: u64) -> Result<(), Status> {
        let peer = theirs.replica;
        let mut known = self.lock_if_open()?;
        require_peer(peer, known.admission.relation(theirs))?;
        // Release 0.4.0 has no run ids, and sends 0 instead.
        if life == 0 || known.runs.get(&peer).is_some_and(|seen| seen.name == life) {
            return Ok(());
        }
        match known.greeted.get(&peer).copied().filter(|greeted| greeted.name == life) {
            Some(seen) => {
                known.runs.insert(peer, seen);
                self.write(RUNS, &known.runs)
            }
            None => Err(Status::unavailable("the sending replica has not called Greet since it started")),
        }
    }

    /// Handles a peer's `Greet` call, which announces that the peer has started, and records the new run.
    /// Rejects a run that does not descend from the last run that this replica saw.
    pub(crate) fn greet(
        &self,
        theirs: Introduction,
        is_upgraded: bool,
        life: &v1::Life,
    ) -> Result<(), Status> {
        let peer = theirs.replica;
        require_peer(peer, self.update(|admission| admission.handle_greeting(theirs, is_upgraded))?)?;
        let mut known = self.lock_if_open()?;
        let seen = known.runs.get(&peer).copied();
        if seen.is_some_and(|seen| seen.name == life.name) {
            return Ok(());
        }
        if seen.is_some_and(|seen| !follows(life, seen)) {
            tracing::error!(
                peer = number(peer),
                "rejecting a replica that restarted with an older copy of its directory"
            );
            return Err(Status::data_loss(older_copy_message(peer)));
        }
        let seen = PeerRun { number: life.number, name: life.name };
        if life.name == 0 || !life.copied.is_empty() {
            known.greeted.insert(peer, seen);
            return Ok(());
        }
        known.runs.insert(peer, seen);
        self.write(RUNS, &known.runs)
    }

    fn lock_if_open(&self) -> Result<MutexGuard<'_, Known>, Status> {
        let known = self.known.lock();
        if known.is_closed { Err(Status::unavailable("the replica has stopped")) } else { Ok(known) }
    }

    fn write<T: Serialize>(&self, name: &str, known: &BTreeMap<u64, T>) -> Result<(), Status> {
        let bytes = serde_json::to_vec(known).unwrap_or_default();
        let written = write_synced(&self.dir, &self.dir.join(name), &bytes);
        written.map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// Returns the error for a request from a replica that is not a peer.
pub(crate) fn require_peer(peer: u64, relation: Relation) -> Result<(), Status> {
    match relation {
        Relation::Peer => Ok(()),
        Relation::Undecided => Err(Status::unavailable("one of the two replicas belongs to no cluster yet")),
        // An earlier release would stop after any other code.
        Relation::Stranger => Err(Status::unavailable("this replica belongs to another cluster")),
        Relation::OtherDirectory => {
            let peer = number(peer);
            tracing::error!(peer, "rejecting a replica that restarted with a different directory");
            Err(Status::failed_precondition(format!(
                "replica {peer} restarted with a different directory: {RECOVERY_ADVICE}. If most replicas have lost \
                 their directories, first start a surviving one with --recover"
            )))
        }
    }
}

/// Stores the cluster's identity if the replica has just learned it.
fn store_identity(dir: &Path, before: Standing, after: Standing) -> Result<(), Error> {
    let Some(identity) = after.identity().filter(|_| before != after) else { return Ok(()) };
    tracing::info!("the cluster has the identity {identity:016x}");
    match update_identity(dir, |stored| stored.cluster_identity = Some(identity)) {
        // A member with a full disk must keep working. It learns the identity again after a restart.
        Err(error) if error.is_no_space() && before == Standing::Unnamed => Ok(()),
        stored => stored,
    }
}

/// Returns the message that rejects a replica whose directory is an outdated copy.
pub(crate) fn older_copy_message(replica: u64) -> String {
    format!(
        "the directory of replica {} is an older copy, which lacks data that the replica has acknowledged: {RECOVERY_ADVICE}",
        number(replica)
    )
}

/// Deletes the recorded runs of all peers. This is needed if this replica's directory is a copy, because the
/// records may then be outdated.
pub(crate) fn forget_peer_runs(dir: &Path) -> Result<(), Error> {
    let path = dir.join(RUNS);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).at("remove", &path),
        _ => Ok(()),
    }
}

/// Returns whether a peer's current run `life` descends from the run `seen` that was recorded earlier.
/// Returns false for a run with id 0, which a replica uses only when it runs without peers.
fn follows(life: &v1::Life, seen: PeerRun) -> bool {
    if life.name == 0 {
        return false;
    }
    match life.before.iter().rposition(|name| *name == seen.name) {
        // A copy taken during the run `seen` may lack data that was acknowledged later in that run.
        Some(at) => life.copied != "running" || at + 1 < life.before.len(),
        // `seen` is not in the peer's list of earlier runs. Accept that only if `seen` is too old to be
        // listed.
        None => life.number.saturating_sub(seen.number) > life.before.len() as u64,
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<BTreeMap<u64, T>, Error> {
    if !path.exists() {
        return Ok(BTreeMap::new());
    }
    let bytes = std::fs::read(path).at("read", path)?;
    let invalid = |e: serde_json::Error| Error::Identity { path: path.to_path_buf(), what: e.to_string() };
    serde_json::from_slice(&bytes).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::run_history::ReplicaRun;
    use std::collections::BTreeSet;
    use std::fs;
    use std::process::Command;

    fn directory(incarnation: u64) -> Introduction {
        Introduction::of_old_release(2, incarnation)
    }

    fn known_peers(dir: &Path) -> KnownPeers {
        KnownPeers::open(dir, Introduction::of_old_release(1, 1), &[]).unwrap()
    }

    /// A data directory with only the files that run tracking needs.
    struct Directory(tempfile::TempDir);

    impl Directory {
        fn new() -> Directory {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("journal")).unwrap();
            Directory(dir)
        }

        fn start(&self) -> ReplicaRun {
            ReplicaRun::start(self.0.path(), BTreeSet::from([1, 3]), false).unwrap()
        }

        /// Copies the directory with `cp -a`, as an operator would.
        fn copy(&self) -> Directory {
            let to = Directory(tempfile::tempdir().unwrap());
            self.copy_over(&to);
            to
        }

        /// Copies the directory over `to`. Files and directories that exist there keep their inodes.
        fn copy_over(&self, to: &Directory) {
            let from = self.0.path().join(".");
            assert!(Command::new("cp").arg("-a").arg(from).arg(to.0.path()).status().unwrap().success());
        }
    }

    /// Returns whether `peer` accepts a greeting and a message from this run.
    fn is_accepted(peer: &KnownPeers, life: &ReplicaRun) -> bool {
        peer.greet(directory(7), true, &life.greeting()).is_ok()
            && peer.check(directory(7), life.name()).is_ok()
    }

    #[test]
    fn rejects_older_copy_and_accepts_newest_copy() {
        let memory = tempfile::tempdir().unwrap();
        let open = || known_peers(memory.path());
        let dir = Directory::new();
        let first = dir.start();
        assert!(first.may_participate() && is_accepted(&open(), &first) && is_accepted(&open(), &first));
        let in_use = dir.copy();
        first.end();
        let stopped = dir.copy();
        // A copy taken while the replica was running may lack data.
        assert!(!is_accepted(&open(), &in_use.start()));
        // A copy taken after a clean shutdown is complete, so a replica that starts from it is accepted.
        let moved = stopped.start();
        assert!(open().greet(directory(7), true, &moved.greeting()).is_ok());
        assert!(is_accepted(&open(), &first), "a greeting alone is not persisted");
        assert!(!moved.may_participate() && is_accepted(&open(), &moved));
        // The original directory is now outdated, however often it is restarted.
        for _ in 0..4 {
            assert!(!is_accepted(&open(), &dir.start()));
        }
        for member in [1, 3] {
            moved.record_acceptance(member).unwrap();
        }
        let next = stopped.start();
        assert!(is_accepted(&open(), &next), "a restart after a crash is accepted");
        assert!(
            open().check(directory(7), next.name()).is_ok()
                && open().check(directory(7), moved.name()).is_err()
        );
        assert!(open().check(directory(7), 0).is_ok(), "a release without run ids is accepted");
        assert!(open().check(directory(8), 0).is_err(), "a different directory is rejected");
    }

    #[test]
    fn detects_copy_restored_over_the_original() {
        let advance: [fn(&ReplicaRun); 2] = [ReplicaRun::end, ReplicaRun::renew];
        for advance in advance {
            let memory = tempfile::tempdir().unwrap();
            let peer = known_peers(memory.path());
            let dir = Directory::new();
            dir.start().renew();
            let life = dir.start();
            assert!(life.may_participate() && is_accepted(&peer, &life));
            let copy = dir.copy();
            advance(&life);
            copy.copy_over(&dir);
            let older = dir.start();
            assert!(!older.may_participate() && !is_accepted(&peer, &older));
        }
    }

    #[test]
    fn copy_participates_once_all_peers_accept_it() {
        let dir = Directory::new();
        dir.start().end();
        let copy = dir.copy();
        copy.start().record_acceptance(1).unwrap();
        // After a crash, the directory is still known to be an unaccepted copy.
        let life = copy.start();
        life.record_acceptance(1).unwrap();
        assert!(!life.may_participate());
        life.record_acceptance(3).unwrap();
        assert!(life.may_participate());
        assert!(copy.start().may_participate());
        // A copied directory can be used without the peers' acceptance if there are no peers, or if the
        // operator trusts the copy.
        for (others, trusted) in [(BTreeSet::new(), false), (BTreeSet::from([1]), true)] {
            assert!(ReplicaRun::start(dir.copy().0.path(), others, trusted).unwrap().may_participate());
        }
    }
}
