//! Which life of a replica's directory this is: one that was put back from an older copy must not vote on
//! what it has forgotten.
//!
//! Each start is a life with a name of its own, and names those before. Peers remember the last one
//! they have met, durably, and refuse one that does not come after it. A peer that was away may have met
//! none of what was forgotten; so a directory that lies elsewhere than it did, which is a copy, takes
//! part only once every other member has let it in. It forgets the lives of others that it has met, since
//! that is as old: so replicas that were all put back from copies let each other in.
//!
//! A copy that is put back over the directory leaves the journal where it lay. So the life's file says
//! where it lies itself, and is replaced every minute.
//!
//! Not noticed here: a copy of a whole file system, in which everything lies where it did. A peer that has
//! met a later life refuses it, and so does a leader that knows of more entries than it has.

use crate::error::{Error, IoContext};
use crate::known_peers;
use crate::server::write_synced_with;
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

pub(crate) const FILE: &str = "life.json";
/// Former lives that are named.
const NAMED: usize = 256;
/// A mistake at a replica's first start shows in this time.
const FIRST_MOMENTS: Duration = Duration::from_secs(30);
/// The file is replaced so often. A younger copy of it, put back over a killed replica's, is not noticed.
const RENEWED: Duration = Duration::from_secs(60);

/// How the replica was when its directory was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Copied {
    /// It had been stopped, so the copy has all that it had done.
    Stopped,
    /// It ran, or was killed: it may have gone on.
    Running,
}

impl Copied {
    /// As others are told.
    fn word(copied: Option<Copied>) -> &'static str {
        match copied {
            None => "",
            Some(Copied::Stopped) => "stopped",
            Some(Copied::Running) => "running",
        }
    }
}

/// A life, as its directory has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    number: u64,
    /// Zero: it has none, and is not stored.
    name: u64,
    before: Vec<u64>,
    /// Where the journal lies in its file system.
    place: u64,
    /// Where the file lay that this was written to.
    file: Option<u64>,
    /// It was ended in order.
    has_ended: bool,
    /// It is a copy that was not let in yet.
    copied: Option<Copied>,
    /// A peer knows of a later life.
    is_refused: bool,
}

impl Stored {
    /// The one after it. One that never took part is no life, and goes on.
    fn next(self) -> Stored {
        if self.copied.is_some() || self.is_refused {
            return Stored { has_ended: false, ..self };
        }
        let mut before = self.before;
        before.push(self.name);
        before.drain(..before.len().saturating_sub(NAMED));
        Stored { number: self.number + 1, before, ..Stored::first(self.place) }
    }

    fn first(place: u64) -> Stored {
        Stored {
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

/// This replica's life.
#[derive(Debug)]
pub(crate) struct Life {
    dir: PathBuf,
    stored: Mutex<Stored>,
    /// Members that have not let this copy in.
    waits_for: Mutex<BTreeSet<u64>>,
    takes_part: AtomicBool,
    began: Instant,
}

impl Life {
    /// Begins another life of the directory of a replica, whose journal is there. `others` are the other
    /// replicas. `trusted`: the operator says that nothing was written since the directory was copied.
    pub(crate) fn begin(dir: &Path, others: BTreeSet<u64>, trusted: bool) -> Result<Life, Error> {
        let (path, journal) = (dir.join(FILE), dir.join("journal"));
        if others.is_empty() && !path.exists() {
            // Nobody else could have been promised anything.
            return Ok(Life::of(dir, Stored { name: 0, ..Stored::first(0) }, BTreeSet::new()));
        }
        let place = place_of(&journal)?;
        let last: Option<Stored> = match fs::read(&path) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).map_err(|error| Error::Identity {
                path: path.clone(),
                what: format!("{error}; it is damaged: replace this replica"),
            })?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).at("read", &path),
        };
        let is_moved = match &last {
            Some(Stored { file: Some(file), .. }) if *file != place_of(&path)? => true,
            last => last.as_ref().is_some_and(|last| last.place != place),
        };
        if is_moved {
            known_peers::forget_lives(dir)?;
        }
        let copied = last.as_ref().and_then(|last| match last.copied {
            None if is_moved => Some(if last.has_ended { Copied::Stopped } else { Copied::Running }),
            waits => waits,
        });
        let stored = Stored {
            place,
            copied: copied.filter(|_| !trusted && !others.is_empty()),
            ..last.clone().map_or_else(|| Stored::first(place), Stored::next)
        };
        let stored = match (store(dir, &stored), last) {
            // Reads and deletions go on on a full disk: in the life before, which did not move.
            (Err(error), Some(last)) if error.is_no_space() && copied.is_none() => last,
            (done, _) => done.map(|()| stored)?,
        };
        let waits_for = if stored.copied.is_some() { others } else { BTreeSet::new() };
        if !waits_for.is_empty() {
            tracing::warn!(
                dir = %dir.display(), members = ?waits_for,
                "this directory is a copy: the replica takes part once all other members have let it in"
            );
        }
        Ok(Life::of(dir, stored, waits_for))
    }

    fn of(dir: &Path, stored: Stored, waits_for: BTreeSet<u64>) -> Life {
        Life {
            dir: dir.into(),
            stored: Mutex::new(stored),
            takes_part: AtomicBool::new(waits_for.is_empty()),
            waits_for: Mutex::new(waits_for),
            began: Instant::now(),
        }
    }

    fn now(&self) -> Stored {
        self.stored.lock().clone()
    }

    /// As others are told.
    pub(crate) fn greeting(&self) -> v1::Life {
        let Stored { number, name, before, copied, .. } = self.now();
        v1::Life { number, name, before, copied: Copied::word(copied).into() }
    }

    /// Its name.
    pub(crate) fn name(&self) -> u64 {
        self.now().name
    }

    /// Whether the replica has just been started for the first time.
    pub(crate) fn is_new(&self) -> bool {
        self.now().number == 1 && self.began.elapsed() < FIRST_MOMENTS
    }

    /// Whether the replica may vote and acknowledge.
    pub(crate) fn takes_part(&self) -> bool {
        self.takes_part.load(Ordering::Acquire)
    }

    /// A member knows of no later life.
    pub(crate) fn let_in_by(&self, peer: u64) -> Result<(), Error> {
        if self.takes_part() {
            return Ok(());
        }
        let mut waits_for = self.waits_for.lock();
        waits_for.remove(&peer);
        if waits_for.is_empty() {
            self.change(|stored| stored.copied = None)?;
            self.takes_part.store(true, Ordering::Release);
            tracing::info!("all other members have let this copy in");
        }
        Ok(())
    }

    /// A peer knows of a later life.
    pub(crate) fn refused(&self) {
        if let Err(error) = self.change(|stored| stored.is_refused = true) {
            tracing::debug!(%error, "the refusal of this life is not noted");
        }
    }

    /// Replaces its file, so that copies of the one before are told from it.
    pub(crate) fn renew(&self) {
        if let Err(error) = self.change(|_| {}) {
            tracing::debug!(%error, "the file of this life stays as it is");
        }
    }

    /// Renews a life again and again, until it is dropped or ended.
    pub(crate) async fn keep_renewed(life: Weak<Life>) {
        loop {
            tokio::time::sleep(RENEWED).await;
            let Some(life) = life.upgrade().filter(|life| !life.now().has_ended) else { return };
            let _ended = tokio::task::spawn_blocking(move || life.renew()).await;
        }
    }

    /// Ends it in order: all that was done is in the directory.
    pub(crate) fn end(&self) {
        // One that can't say so is taken for killed.
        if let Err(error) = self.change(|stored| stored.has_ended = true) {
            tracing::debug!(%error, "the end of this life is not noted");
        }
    }

    fn change(&self, change: impl FnOnce(&mut Stored)) -> Result<(), Error> {
        let mut stored = self.stored.lock();
        change(&mut stored);
        if stored.name == 0 { Ok(()) } else { store(&self.dir, &stored) }
    }
}

/// Where a file or directory lies in its file system. The next one that is made may get the same inode.
fn place_of(path: &Path) -> Result<u64, Error> {
    let found = fs::metadata(path).at("look at", path)?;
    // Not every file system knows it.
    let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    Ok(found.ino() ^ born.map_or(0, |born| born.as_nanos() as u64))
}

fn store(dir: &Path, stored: &Stored) -> Result<(), Error> {
    write_synced_with(dir, &dir.join(FILE), |new| {
        Ok(serde_json::to_vec(&Stored { file: Some(place_of(new)?), ..stored.clone() }).unwrap_or_default())
    })
}
