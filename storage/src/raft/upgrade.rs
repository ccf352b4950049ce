//! Raises a group's feature level once all of its members support the new level.

use crate::error::Error;
use crate::raft::{Core, Group};
use crate::state::command::{Command, Proposal};
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The number of ticks after which a proposal to raise the feature level is repeated.
const RETRY_TICKS: u64 = 50;
/// The number of ticks that newly started replicas need to connect, elect leaders and raise the feature
/// level.
const UPGRADE_TICKS: u64 = 80;

/// A leader's progress in raising its group's feature level.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UpgradeProgress {
    is_done: bool,
    /// The tick at which the leader next checks whether the feature level can be raised.
    next: u64,
}

impl Core {
    /// Records the feature level that a peer supports.
    pub(crate) fn record_peer_level(&mut self, peer: u64, level: u32) {
        if self.levels.insert(peer, level) != Some(level) {
            self.levels_changed = self.now;
        }
    }

    /// Returns whether the feature level is likely to be raised soon. This is the case if this replica has
    /// just started or heard from a new peer, and no known peer is limited to a lower level.
    pub(crate) fn expects_level(&self) -> bool {
        self.now < self.levels_changed + UPGRADE_TICKS
            && self.levels.values().all(|supported| *supported >= self.config.level)
    }

    /// Proposes raising a group's feature level, if this replica is the leader and all members support the
    /// new level.
    pub(crate) fn raise_level(&mut self, id: u32) -> Result<(), Error> {
        let now = self.now;
        let supported = self.config.level;
        let group = &mut self.groups[id as usize];
        if group.upgrade.is_done || !group.is_leader() || now < group.upgrade.next {
            return Ok(());
        }
        group.upgrade.next = now + 1;
        if self.catalog.level(id)? >= supported {
            group.upgrade.is_done = true;
        } else if all_members_support(group, &self.levels, supported) {
            group.upgrade.next = now + RETRY_TICKS;
            let (reply, _) = oneshot::channel();
            group.propose(
                Proposal { command: Command::Level { level: supported }, bulk: Bytes::new() },
                reply,
            );
        }
        Ok(())
    }
}

fn all_members_support(group: &Group, levels: &BTreeMap<u64, u32>, level: u32) -> bool {
    let conf = group.node.store().conf_state();
    let members = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next];
    let others = members.into_iter().flatten().filter(|id| **id != group.node.raft.id);
    others.into_iter().all(|id| levels.get(id).is_some_and(|supported| *supported >= level))
}
