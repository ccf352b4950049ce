//! Detects a data directory that was restored from an older copy. Such a replica has forgotten votes and
//! acknowledgements that it gave, so it must not rejoin the quorum.
//!
//! Each start of a replica is a *run*, which files and RPCs call a *life*. A run has a random id and lists
//! the ids of earlier runs. Peers durably remember the last run that they saw, and reject a run that does not
//! follow it.
//!
//! A peer that was offline may not have seen the runs that a copy lacks, so the acceptance of one peer is not
//! enough. A replica recognizes that its directory is a copy by the changed inodes, and then participates
//! only after every other member has accepted it. The replica also discards its records of its peers' runs,
//! which may be outdated. This lets replicas accept each other if all of them were restored from copies.
//!
//! Copying a backup over the original directory leaves the journal's inode unchanged. To detect this,
//! `life.json` records its own inode and is replaced every minute.
//!
//! A copy of a whole file system keeps all inodes, and is not detected here. It is still rejected by a peer
//! that saw a later run, and by a leader that knows of entries that the copy lacks.

use crate::error::{Error, IoContext};
use crate::server::atomic_file::write_synced_with;
use crate::server::known_peers;
use crate::server::layout::OWN_RUN;
use heddle_proto::v1;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The maximum number of earlier run ids that `life.json` lists.
const HISTORY_MAX: usize = 256;
/// If a peer reports a wrong cluster or replica id within this time of a replica's first start, the replica
/// assumes that its own configuration is wrong, and stops.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);
/// The interval at which `life.json` is replaced by a new file. If a replica is killed, and a copy made
/// within the last interval is restored over its directory, the restore is not detected.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The state that a replica was in when its directory was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Copied {
    /// The replica had shut down cleanly, so the copy contains everything that the replica had written.
    Stopped,
    /// The replica was running or had been killed, so it may have written more after the copy was made.
    Running,
}

impl Copied {
    /// Returns the string that represents this state in the `Greet` RPC.
    fn wire_name(copied: Option<Copied>) -> &'static str {
        match copied {
            None => "",
            Some(Copied::Stopped) => "stopped",
            Some(Copied::Running) => "running",
        }
    }
}

/// The contents of `life.json`, which describes the current run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RunRecord {
    number: u64,
    /// The run's random id. It is zero for a replica without peers, whose run is not stored.
    name: u64,
    /// The ids of earlier runs, oldest first.
    before: Vec<u64>,
    /// The fingerprint of the journal directory's inode.
    place: u64,
    /// The fingerprint of the inode that this record was written to.
    file: Option<u64>,
    /// Whether the run ended with a clean shutdown.
    has_ended: bool,
    /// Set if the directory is a copy that the other members have not all accepted yet.
    copied: Option<Copied>,
    /// Whether a peer has rejected this run because the peer has seen a later run of this replica.
    is_refused: bool,
}

impl RunRecord {
    /// Returns the record to use after a restart. If the peers never accepted the previous run, that run is
    /// continued instead of starting a new one.
    fn next(self) -> RunRecord {
        if self.copied.is_some() || self.is_refused {
            return RunRecord { has_ended: false, ..self };
        }
        let mut before = self.before;
        before.push(self.name);
        before.drain(..before.len().saturating_sub(HISTORY_MAX));
        RunRecord { number: self.number + 1, before, ..RunRecord::first(self.place) }
    }

    fn first(place: u64) -> RunRecord {
        RunRecord {
            number: 1,
            name: rand::random::<u64>().max(1),
            before: vec![],
            place,
            file: None,
            has_ended: false,
            copied: None,
            is_refused: false,
        }
    }
}

/// The current run of this replica.
#[derive(Debug)]
pub(crate) struct ReplicaRun {
    dir: PathBuf,
    stored: Mutex<RunRecord>,
    /// The members that have not yet accepted this copied directory.
    waits_for: Mutex<BTreeSet<u64>>,
    may_participate: AtomicBool,
    /// Whether the run has ended, after which it no longer writes to the directory.
    is_closed: AtomicBool,
    started: Instant,
}

impl ReplicaRun {
    /// Starts a new run in `dir`, whose journal must already exist. `others` are the ids of the other
    /// replicas. `trusted` means that the operator guarantees that nothing was written since the directory
    /// was copied.
    pub(crate) fn start(dir: &Path, others: BTreeSet<u64>, trusted: bool) -> Result<ReplicaRun, Error> {
        let path = dir.join(OWN_RUN);
        let journal = dir.join("journal");
        if others.is_empty() && !path.exists() {
            // A replica without peers needs no run history, because no other replica relies on its votes or
            // acknowledgements.
            return Ok(ReplicaRun::new(dir, RunRecord { name: 0, ..RunRecord::first(0) }, BTreeSet::new()));
        }
        let place = inode_fingerprint(&journal)?;
        let last: Option<RunRecord> = match fs::read(&path) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).map_err(|error| Error::Identity {
                path: path.clone(),
                what: format!("{error}; the file is damaged, so replace this replica"),
            })?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).at("read", &path),
        };
        let is_moved = match &last {
            Some(RunRecord { file: Some(file), .. }) if *file != inode_fingerprint(&path)? => true,
            last => last.as_ref().is_some_and(|last| last.place != place),
        };
        if is_moved {
            known_peers::forget_peer_runs(dir)?;
        }
        let copied = last.as_ref().and_then(|last| match last.copied {
            None if is_moved => Some(if last.has_ended { Copied::Stopped } else { Copied::Running }),
            waits => waits,
        });
        let stored = RunRecord {
            place,
            copied: copied.filter(|_| !trusted && !others.is_empty()),
            ..last.clone().map_or_else(|| RunRecord::first(place), RunRecord::next)
        };
        let stored = match (store(dir, &stored), last) {
            // If the disk is too full to record a new run, continue the previous run, so that reads and
            // deletions still work.
            (Err(error), Some(last)) if error.is_no_space() && copied.is_none() => last,
            (done, _) => done.map(|()| stored)?,
        };
        let waits_for = if stored.copied.is_some() { others } else { BTreeSet::new() };
        if !waits_for.is_empty() {
            tracing::warn!(
                dir = %dir.display(), members = ?waits_for,
                "this directory is a copy; the replica will participate once all other members have accepted it"
            );
        }
        Ok(ReplicaRun::new(dir, stored, waits_for))
    }

    fn new(dir: &Path, stored: RunRecord, waits_for: BTreeSet<u64>) -> ReplicaRun {
        ReplicaRun {
            dir: dir.into(),
            stored: Mutex::new(stored),
            may_participate: AtomicBool::new(waits_for.is_empty()),
            is_closed: AtomicBool::new(false),
            waits_for: Mutex::new(waits_for),
            started: Instant::now(),
        }
    }

    fn record(&self) -> RunRecord {
        self.stored.lock().clone()
    }

    /// Returns the description of this run that is sent to peers.
    pub(crate) fn greeting(&self) -> v1::Life {
        let RunRecord { number, name, before, copied, .. } = self.record();
        v1::Life { number, name, before, copied: Copied::wire_name(copied).into() }
    }

    /// Returns the run's random id.
    pub(crate) fn name(&self) -> u64 {
        self.record().name
    }

    /// Returns whether the replica has just been started for the first time.
    pub(crate) fn is_new(&self) -> bool {
        self.record().number == 1 && self.started.elapsed() < STARTUP_PERIOD
    }

    /// Returns whether the replica may vote and acknowledge entries.
    pub(crate) fn may_participate(&self) -> bool {
        self.may_participate.load(Ordering::Acquire)
    }

    /// Records that `peer` has accepted this replica's copied directory. The replica starts voting once all
    /// members have accepted it.
    pub(crate) fn record_acceptance(&self, peer: u64) -> Result<(), Error> {
        if self.may_participate() {
            return Ok(());
        }
        let mut waits_for = self.waits_for.lock();
        waits_for.remove(&peer);
        if waits_for.is_empty() {
            self.change(|stored| stored.copied = None)?;
            self.may_participate.store(true, Ordering::Release);
            tracing::info!("all other members have accepted this copied directory");
        }
        Ok(())
    }

    /// Records that a peer has rejected this run because the peer has seen a later run of this replica.
    pub(crate) fn record_rejection(&self) {
        if let Err(error) = self.change(|stored| stored.is_refused = true) {
            tracing::debug!(%error, "cannot record that a peer rejected this run");
        }
    }

    /// Replaces `life.json` with a new file, so that copies of the previous file can be detected.
    pub(crate) fn renew(&self) {
        if let Err(error) = self.change(|_| {}) {
            tracing::debug!(%error, "cannot replace life.json");
        }
    }

    /// Periodically replaces `life.json`, until the run ends or is dropped.
    pub(crate) async fn renew_periodically(life: Weak<ReplicaRun>) {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            let Some(life) = life.upgrade().filter(|life| !life.record().has_ended) else { return };
            let _ended = tokio::task::spawn_blocking(move || life.renew()).await;
        }
    }

    /// Records a clean shutdown, after which the directory contains everything from this run.
    pub(crate) fn end(&self) {
        let end = |stored: &mut RunRecord| {
            stored.has_ended = true;
            self.is_closed.store(true, Ordering::Relaxed);
        };
        // If this fails, the next start treats the run as killed, which is safe.
        if let Err(error) = self.change(end) {
            tracing::debug!(%error, "cannot record the clean shutdown");
        }
    }

    fn change(&self, change: impl FnOnce(&mut RunRecord)) -> Result<(), Error> {
        let mut stored = self.stored.lock();
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(Error::Stopped);
        }
        change(&mut stored);
        if stored.name == 0 { Ok(()) } else { store(&self.dir, &stored) }
    }
}

/// Returns a fingerprint of a file's inode. It includes the creation time, because inode numbers are reused.
fn inode_fingerprint(path: &Path) -> Result<u64, Error> {
    let found = fs::metadata(path).at("inspect", path)?;
    // Some file systems do not record the creation time.
    let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    Ok(found.ino() ^ born.map_or(0, |born| born.as_nanos() as u64))
}

fn store(dir: &Path, stored: &RunRecord) -> Result<(), Error> {
    write_synced_with(dir, &dir.join(OWN_RUN), |new| {
        Ok(serde_json::to_vec(&RunRecord { file: Some(inode_fingerprint(new)?), ..stored.clone() })
            .unwrap_or_default())
    })
}
