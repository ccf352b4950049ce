//! Durably remembers the random id of each peer's data directory (its *incarnation*), and the peer's most
//! recent *run*. Each start of a replica begins a new run.
//!
//! A peer that lost its directory, or was restored from an older copy, has forgotten votes and
//! acknowledgements that it gave. Such a peer is rejected.

use crate::error::{Error, IoContext};
use crate::server::atomic_file::write_synced;
use heddle_proto::v1;
use heddle_store::replica_id::number;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tonic::Status;

pub(crate) const INCARNATIONS: &str = "peers.json";
pub(crate) const RUNS: &str = "lives.json";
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
}

#[derive(Debug)]
struct Known {
    incarnations: BTreeMap<u64, u64>,
    runs: BTreeMap<u64, PeerRun>,
    /// The runs of peers on copied directories that have called `Greet` but sent no Raft message yet. These
    /// runs are not persisted, because another peer may still reject the copied directory.
    greeted: BTreeMap<u64, PeerRun>,
    is_closed: bool,
}

impl KnownPeers {
    /// Loads the records that are stored in the data directory `dir`.
    pub fn open(dir: &Path) -> Result<KnownPeers, Error> {
        let incarnations = read(&dir.join(INCARNATIONS))?;
        let runs = read(&dir.join(RUNS))?;
        let known = Known { incarnations, runs, greeted: BTreeMap::new(), is_closed: false };
        Ok(KnownPeers { dir: dir.to_path_buf(), known: Mutex::new(known) })
    }

    /// Waits for a write in progress, and rejects all later calls from peers. Their connections outlast the replica,
    /// and must not write to its directory any more.
    pub(crate) fn close(&self) {
        self.known.lock().is_closed = true;
    }

    /// Rejects a message if the peer has a different data directory than before, or if the peer has not
    /// called `Greet` since it started.
    pub(crate) fn check(&self, peer: u64, incarnation: u64, life: u64) -> Result<(), Status> {
        let mut known = self.lock_if_open()?;
        self.check_incarnation(&mut known, peer, incarnation)?;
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
    pub(crate) fn greet(&self, peer: u64, incarnation: u64, life: &v1::Life) -> Result<(), Status> {
        let mut known = self.lock_if_open()?;
        self.check_incarnation(&mut known, peer, incarnation)?;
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

    fn check_incarnation(&self, known: &mut Known, peer: u64, incarnation: u64) -> Result<(), Status> {
        match known.incarnations.get(&peer) {
            Some(first) if *first == incarnation => Ok(()),
            Some(_) => {
                let peer = number(peer);
                tracing::error!(peer, "rejecting a replica that restarted with a different directory");
                Err(Status::failed_precondition(format!(
                    "replica {peer} restarted with a different directory: {RECOVERY_ADVICE}"
                )))
            }
            None => {
                known.incarnations.insert(peer, incarnation);
                self.write(INCARNATIONS, &known.incarnations)
            }
        }
    }

    fn write<T: Serialize>(&self, name: &str, known: &BTreeMap<u64, T>) -> Result<(), Status> {
        let bytes = serde_json::to_vec(known).unwrap_or_default();
        let written = write_synced(&self.dir, &self.dir.join(name), &bytes);
        written.map_err(|error| Status::unavailable(error.to_string()))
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

    const PEER: u64 = 2;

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
        peer.greet(PEER, 7, &life.greeting()).is_ok() && peer.check(PEER, 7, life.name()).is_ok()
    }

    #[test]
    fn rejects_older_copy_and_accepts_newest_copy() {
        let memory = tempfile::tempdir().unwrap();
        let open = || KnownPeers::open(memory.path()).unwrap();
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
        assert!(open().greet(PEER, 7, &moved.greeting()).is_ok());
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
        assert!(open().check(PEER, 7, next.name()).is_ok() && open().check(PEER, 7, moved.name()).is_err());
        assert!(open().check(PEER, 7, 0).is_ok(), "a release without run ids is accepted");
        assert!(open().check(PEER, 8, 0).is_err(), "a different directory is rejected");
    }

    #[test]
    fn detects_copy_restored_over_the_original() {
        let advance: [fn(&ReplicaRun); 2] = [ReplicaRun::end, ReplicaRun::renew];
        for advance in advance {
            let memory = tempfile::tempdir().unwrap();
            let peer = KnownPeers::open(memory.path()).unwrap();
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
