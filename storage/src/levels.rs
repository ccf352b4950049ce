//! Feature levels, which allow a cluster to be upgraded while it runs.
//!
//! Every group starts at level 0, the format of release 0.4.0. Once the leader knows that every member
//! supports a higher level, it commits an entry that raises the group's level. Commands of that level are
//! accepted only after this entry. Until then, replicas can be downgraded to the older release.
//!
//! Afterwards, peers reject a replica that supports only a lower level, because release 0.4.0 would skip the
//! entries that it does not understand. For the same reason, a replica raises the version of its data
//! directory before it stores the first such entry.
//!
//! The effect of a released command must never change, because entries are applied again after a restart.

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

/// The highest feature level that this release supports.
pub const LEVEL: u32 = 2;
/// The feature level that adds packs of blocks.
pub const PACKS: u32 = 1;
/// The feature level that allows changing the labels of a recording.
pub const LABELS: u32 = 1;
/// The feature level that allows evicting data to the archive.
pub const ARCHIVE: u32 = 2;
/// The number of ticks after which a proposal to raise the level is repeated.
const RETRY_TICKS: u64 = 50;
/// The number of ticks that newly started replicas need to connect, elect leaders and raise the level.
const UPGRADE_TICKS: u64 = 80;

/// A leader's progress in raising its group's feature level.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rise {
    is_over: bool,
    /// The tick at which the level is checked next.
    next: u64,
}

impl Core {
    /// Records the feature level that a peer supports.
    pub(crate) fn note_level(&mut self, peer: u64, level: u32) {
        if self.levels.insert(peer, level) != Some(level) {
            self.levels_changed = self.now;
        }
    }

    /// Returns whether the level is likely to be raised soon: this replica has just started or heard from a
    /// new peer, and no known peer supports only a lower level.
    pub(crate) fn expects_level(&self) -> bool {
        self.now < self.levels_changed + UPGRADE_TICKS
            && self.levels.values().all(|supported| *supported >= self.config.level)
    }

    /// Proposes raising a group's level, if this replica is the leader and all members support the new level.
    pub(crate) fn raise(&mut self, id: u32) -> Result<(), Error> {
        let (now, supported) = (self.now, self.config.level);
        let group = &mut self.groups[id as usize];
        if group.rise.is_over || !group.leads() || now < group.rise.next {
            return Ok(());
        }
        group.rise.next = now + 1;
        if self.catalog.level(id)? >= supported {
            group.rise.is_over = true;
        } else if all_members_support(group, &self.levels, supported) {
            group.rise.next = now + RETRY_TICKS;
            let (reply, _) = oneshot::channel();
            group.propose(
                Proposal { command: Command::Level { level: supported }, bulk: Bytes::new() },
                reply,
            );
        }
        Ok(())
    }
}

impl StoreService {
    /// Returns whether a group has reached `level`. Waits if the level is about to be raised, because
    /// otherwise a new cluster would briefly behave as if one of its replicas ran an older release.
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

/// Returns the error for a request that needs a higher feature level. `limitation` describes what older
/// releases cannot do, for example "cannot read packs".
pub(crate) fn not_yet(limitation: &str) -> Status {
    let why = format!("a replica runs a release that {limitation}, or has not been reached yet");
    Status::unimplemented(format!("{why}: see `heddle get replicas`"))
}

fn all_members_support(group: &Group, levels: &BTreeMap<u64, u32>, level: u32) -> bool {
    let conf = group.node.store().conf_state();
    let members = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next];
    let others = members.into_iter().flatten().filter(|id| **id != group.node.raft.id);
    others.into_iter().all(|id| levels.get(id).is_some_and(|supported| *supported >= level))
}

/// Returns whether a release that supports only feature level 0 would misinterpret this frame.
pub(crate) fn is_above_0(frame: &Frame) -> bool {
    match frame.kind {
        FrameKind::Entry => newer_version(&frame.data, 0).is_some(),
        FrameKind::Rows => {
            decode_rows(&frame.data).is_ok_and(|rows| rows.iter().any(|(key, _)| Key::is_level(key)))
        }
        _ => false,
    }
}

/// Returns the highest feature level of any group on this replica.
pub(crate) fn highest(catalog: &Catalog, groups: u32) -> Result<u32, Error> {
    let mut highest = 0;
    for group in 0..groups {
        highest = highest.max(catalog.level(group)?);
    }
    Ok(highest)
}
