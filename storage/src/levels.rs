//! Levels: what all members of a group read, so that a cluster can be upgraded while it runs.
//!
//! A group begins at level 0, which is release 0.4.0's. Once its leader has heard from every member that
//! it reads a later one, it commits an entry that says so; only behind that entry may the group hold what
//! the level brings, and until then the older release can come back. Afterwards a replica that reads less
//! is kept out: it would take an entry that it does not know for one that does nothing. For the same reason a
//! directory says that it holds such an entry before it does.
//!
//! What an entry of a level does never changes, since each restart applies it again.

use crate::catalog::Catalog;
use crate::command::{Command, Proposal, newer_version};
use crate::core::Core;
use crate::error::Error;
use crate::group::Group;
use crate::install::decode_rows;
use crate::journal::{Frame, FrameKind};
use crate::replica::TICK;
use crate::schema::Key;
use crate::service::{StoreService, internal};
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::oneshot;
use tonic::Status;

/// What this release reads.
pub const LEVEL: u32 = 2;
/// From this level on, blocks lie in packs.
pub const PACKS: u32 = 1;
/// From this level on, the labels of a recording can be changed.
pub const LABELS: u32 = 1;
/// From this level on, bytes may lie in the archive alone.
pub const ARCHIVE: u32 = 2;
/// An entry that raises a level is proposed again after so many ticks.
const AGAIN: u64 = 50;
/// In so many ticks replicas that start together have met, elected leaders and raised the level.
const RISES_IN: u64 = 80;

/// How a replica's group stands with its level.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rise {
    is_over: bool,
    /// When it is to be looked at again.
    next: u64,
}

impl Core {
    /// A peer has said which level it reads.
    pub(crate) fn note_level(&mut self, peer: u64, level: u32) {
        if self.levels.insert(peer, level) != Some(level) {
            self.levels_changed = self.now;
        }
    }

    /// Whether this replica has only just started or met a peer, and knows of none that reads less.
    pub(crate) fn expects_level(&self) -> bool {
        self.now < self.levels_changed + RISES_IN
            && self.levels.values().all(|reads| *reads >= self.config.level)
    }

    /// Raises the level of a group that this replica leads, if all its members read more.
    pub(crate) fn raise(&mut self, id: u32) -> Result<(), Error> {
        let (now, reads) = (self.now, self.config.level);
        let group = &mut self.groups[id as usize];
        if group.rise.is_over || !group.leads() || now < group.rise.next {
            return Ok(());
        }
        group.rise.next = now + 1;
        if self.catalog.level(id)? >= reads {
            group.rise.is_over = true;
        } else if members_read(group, &self.levels, reads) {
            group.rise.next = now + AGAIN;
            let (reply, _) = oneshot::channel();
            group.propose(Proposal { command: Command::Level { level: reads }, bulk: Bytes::new() }, reply);
        }
        Ok(())
    }
}

impl StoreService {
    /// Whether a group has a level. One that is expected is waited for: else a new cluster would, for a moment,
    /// answer as if it had a replica of an older release.
    pub(crate) async fn has_level(&self, group: u32, level: u32) -> Result<bool, Status> {
        while self.catalog.level(group).map_err(internal)? < level {
            if !self.replica.status().await.is_some_and(|status| status.expects_level) {
                return Ok(false);
            }
            tokio::time::sleep(TICK / 5).await;
        }
        Ok(true)
    }
}

/// Why something is refused that needs a level: what an older release `lacks`.
pub(crate) fn not_yet(lacks: &str) -> Status {
    let why = format!("some replica runs a release that {lacks}, or has not been reached yet");
    Status::unimplemented(format!("{why}: see `heddle get replicas`"))
}

fn members_read(group: &Group, levels: &BTreeMap<u64, u32>, level: u32) -> bool {
    let conf = group.node.store().conf_state();
    let members = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next];
    let others = members.into_iter().flatten().filter(|id| **id != group.node.raft.id);
    others.into_iter().all(|id| levels.get(id).is_some_and(|reads| *reads >= level))
}

/// Whether a release of level 0 would take this frame for something else than it is.
pub(crate) fn is_above_0(frame: &Frame) -> bool {
    match frame.kind {
        FrameKind::Entry => newer_version(&frame.data, 0).is_some(),
        FrameKind::Rows => {
            decode_rows(&frame.data).is_ok_and(|rows| rows.iter().any(|(key, _)| Key::is_level(key)))
        }
        _ => false,
    }
}

/// The highest level that a group has here.
pub(crate) fn highest(catalog: &Catalog, groups: u32) -> Result<u32, Error> {
    let mut highest = 0;
    for group in 0..groups {
        highest = highest.max(catalog.level(group)?);
    }
    Ok(highest)
}
