//! Who the other replicas are: the directory and the life of each, as last met, kept in files.
//!
//! A replica that has lost its directory, or got an older copy of it back, would vote on what it forgot.

use crate::error::{Error, IoContext};
use crate::server::write_synced;
use heddle_proto::v1;
use heddle_store::replica_id::number;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tonic::Status;

pub(crate) const INCARNATIONS: &str = "peers.json";
pub(crate) const LIVES: &str = "lives.json";
const WAY_BACK: &str = "give it the newest directory back, or start it once with an empty one and --replace";

/// A life of a peer: its number and its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Met {
    number: u64,
    name: u64,
}

/// What is known of each peer.
#[derive(Debug)]
pub struct KnownPeers {
    dir: PathBuf,
    known: Mutex<Known>,
}

#[derive(Debug)]
struct Known {
    incarnations: BTreeMap<u64, u64>,
    lives: BTreeMap<u64, Met>,
    /// Copies that greeted, and of which nothing was heard since. One that others refuse gets no further.
    greeted: BTreeMap<u64, Met>,
}

impl KnownPeers {
    /// Those that this directory remembers.
    pub fn open(dir: &Path) -> Result<KnownPeers, Error> {
        let (incarnations, lives) = (read(&dir.join(INCARNATIONS))?, read(&dir.join(LIVES))?);
        let known = Known { incarnations, lives, greeted: BTreeMap::new() };
        Ok(KnownPeers { dir: dir.to_path_buf(), known: Mutex::new(known) })
    }

    /// Refuses a message of a peer that has lost its directory, or whose life was not greeted.
    pub(crate) fn check(&self, peer: u64, incarnation: u64, life: u64) -> Result<(), Status> {
        let mut known = self.known.lock();
        self.check_incarnation(&mut known, peer, incarnation)?;
        // A release of before has no lives.
        if life == 0 || known.lives.get(&peer).is_some_and(|met| met.name == life) {
            return Ok(());
        }
        match known.greeted.get(&peer).copied().filter(|greeted| greeted.name == life) {
            Some(met) => {
                known.lives.insert(peer, met);
                self.write(LIVES, &known.lives)
            }
            None => Err(Status::unavailable("this life of the replica has not been greeted")),
        }
    }

    /// Meets a life of a peer.
    pub(crate) fn greet(&self, peer: u64, incarnation: u64, life: &v1::Life) -> Result<(), Status> {
        let mut known = self.known.lock();
        self.check_incarnation(&mut known, peer, incarnation)?;
        let met = known.lives.get(&peer).copied();
        if met.is_some_and(|met| met.name == life.name) {
            return Ok(());
        }
        if met.is_some_and(|met| !follows(life, met)) {
            tracing::error!(
                peer = number(peer),
                "a replica came back with an older copy of its directory: it is refused"
            );
            return Err(Status::data_loss(older_copy(peer)));
        }
        let met = Met { number: life.number, name: life.name };
        if life.name == 0 || !life.copied.is_empty() {
            known.greeted.insert(peer, met);
            return Ok(());
        }
        known.lives.insert(peer, met);
        self.write(LIVES, &known.lives)
    }

    fn check_incarnation(&self, known: &mut Known, peer: u64, incarnation: u64) -> Result<(), Status> {
        match known.incarnations.get(&peer) {
            Some(first) if *first == incarnation => Ok(()),
            Some(_) => {
                let peer = number(peer);
                tracing::error!(peer, "a replica came back with another directory: it is refused");
                Err(Status::failed_precondition(format!(
                    "replica {peer} came back with another directory than it had: {WAY_BACK}"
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

/// Why a replica is refused that has forgotten something.
pub(crate) fn older_copy(replica: u64) -> String {
    format!(
        "the directory of replica {} is an older copy, which lacks what the replica has acknowledged since: {WAY_BACK}",
        number(replica)
    )
}

/// Forgets the lives of others: a copy knows them as they were.
pub(crate) fn forget_lives(dir: &Path) -> Result<(), Error> {
    let path = dir.join(LIVES);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).at("remove", &path),
        _ => Ok(()),
    }
}

/// Whether a life can come after one that was met. One without a name is of the time when the replica was
/// alone.
fn follows(life: &v1::Life, met: Met) -> bool {
    if life.name == 0 {
        return false;
    }
    match life.before.iter().rposition(|name| *name == met.name) {
        // The copy of a directory in use may be older than what was acknowledged in that same life.
        Some(at) => life.copied != "running" || at + 1 < life.before.len(),
        // It was so long ago that it is not named any more.
        None => life.number.saturating_sub(met.number) > life.before.len() as u64,
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<BTreeMap<u64, T>, Error> {
    if !path.exists() {
        return Ok(BTreeMap::new());
    }
    let bytes = std::fs::read(path).at("read", path)?;
    let what = |e: serde_json::Error| Error::Identity { path: path.to_path_buf(), what: e.to_string() };
    serde_json::from_slice(&bytes).map_err(what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::life::Life;
    use std::collections::BTreeSet;
    use std::fs;
    use std::process::Command;

    const PEER: u64 = 2;

    /// A replica's directory, as far as lives go.
    struct Directory(tempfile::TempDir);

    impl Directory {
        fn new() -> Directory {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("journal")).unwrap();
            Directory(dir)
        }

        fn begin(&self) -> Life {
            Life::begin(self.0.path(), BTreeSet::from([1, 3]), false).unwrap()
        }

        /// As people make one.
        fn copy(&self) -> Directory {
            let to = Directory(tempfile::tempdir().unwrap());
            self.copy_over(&to);
            to
        }

        /// The directories and files that are there stay where they lie.
        fn copy_over(&self, to: &Directory) {
            let from = self.0.path().join(".");
            assert!(Command::new("cp").arg("-a").arg(from).arg(to.0.path()).status().unwrap().success());
        }
    }

    /// Greets a peer, and sends it something.
    fn meets(peer: &KnownPeers, life: &Life) -> bool {
        peer.greet(PEER, 7, &life.greeting()).is_ok() && peer.check(PEER, 7, life.name()).is_ok()
    }

    #[test]
    fn an_older_copy_of_a_directory_is_refused_and_the_newest_is_not() {
        let memory = tempfile::tempdir().unwrap();
        let open = || KnownPeers::open(memory.path()).unwrap();
        let dir = Directory::new();
        let first = dir.begin();
        assert!(first.takes_part() && meets(&open(), &first) && meets(&open(), &first));
        let in_use = dir.copy();
        first.end();
        let stopped = dir.copy();
        // What was copied while the replica ran may lack something.
        assert!(!meets(&open(), &in_use.begin()));
        // Nothing was written since: it goes on where the first one was.
        let moved = stopped.begin();
        assert!(open().greet(PEER, 7, &moved.greeting()).is_ok());
        assert!(meets(&open(), &first), "a greeting alone is soon forgotten");
        assert!(!moved.takes_part() && meets(&open(), &moved));
        // The first directory is the older one now, however often it is tried.
        for _ in 0..4 {
            assert!(!meets(&open(), &dir.begin()));
        }
        for member in [1, 3] {
            moved.let_in_by(member).unwrap();
        }
        let next = stopped.begin();
        assert!(meets(&open(), &next), "killed, and started again");
        assert!(open().check(PEER, 7, next.name()).is_ok() && open().check(PEER, 7, moved.name()).is_err());
        assert!(open().check(PEER, 7, 0).is_ok(), "a release without lives");
        assert!(open().check(PEER, 8, 0).is_err(), "another directory");
    }

    #[test]
    fn a_copy_that_is_put_back_over_the_directory_is_a_copy() {
        let go_on: [fn(&Life); 2] = [Life::end, Life::renew];
        for go_on in go_on {
            let memory = tempfile::tempdir().unwrap();
            let peer = KnownPeers::open(memory.path()).unwrap();
            let dir = Directory::new();
            dir.begin().renew();
            let life = dir.begin();
            assert!(life.takes_part() && meets(&peer, &life));
            let copy = dir.copy();
            go_on(&life);
            copy.copy_over(&dir);
            let older = dir.begin();
            assert!(!older.takes_part() && !meets(&peer, &older));
        }
    }

    #[test]
    fn a_copy_takes_part_once_all_others_have_let_it_in() {
        let dir = Directory::new();
        dir.begin().end();
        let copy = dir.copy();
        copy.begin().let_in_by(1).unwrap();
        // It was killed meanwhile: that is not forgotten.
        let life = copy.begin();
        life.let_in_by(1).unwrap();
        assert!(!life.takes_part());
        life.let_in_by(3).unwrap();
        assert!(life.takes_part());
        assert!(copy.begin().takes_part());
        // Alone, or by its operator's word, it need not ask.
        for (others, trusted) in [(BTreeSet::new(), false), (BTreeSet::from([1]), true)] {
            assert!(Life::begin(dir.copy().0.path(), others, trusted).unwrap().takes_part());
        }
    }
}
