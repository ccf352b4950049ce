//! Membership changes. Each leader moves its group step by step toward the desired state stored in shard 0.
//!
//! A new replica joins as a learner, and becomes a voter once it has caught up. Several voters are changed
//! together through joint consensus. Each step is derived from the group's current membership, so a new
//! leader can continue a change that its predecessor started.

use crate::error::Error;
use crate::raft::{Core, Group};
use crate::state::command::{Command, Proposal};
use crate::state::schema::{DesiredState, MemberRow};
use bytes::Bytes;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The interval between membership checks, in ticks. It must not be a multiple of the election timeout. Raft
/// marks all followers as inactive at the end of each election timeout, so every check could then happen
/// while they appear inactive.
const CHECK_TICKS: u64 = 23;
/// A replica counts as caught up if it lags by at most this many entries.
const MAX_LAG_ENTRIES: u64 = 64;
/// The number of ticks that a replica must have led a group before leadership is moved for balance.
const MIN_LEAD_TICKS: u64 = 60;

impl Core {
    /// Takes the next membership or leadership step in each group that this replica leads. Returns whether a
    /// leadership transfer is pending.
    pub(crate) fn converge(&mut self) -> Result<bool, Error> {
        let leaves = self.leaving.as_ref().is_some_and(|leaving| leaving.hands_over);
        if self.now % CHECK_TICKS != 0 && !leaves {
            return Ok(false);
        }
        let members = self.catalog.members()?;
        if members.is_empty() && !leaves {
            return Ok(false);
        }
        let mut is_moving = false;
        for id in 0..self.groups.len() {
            let now = self.now;
            let must_step_down = self.is_full || leaves;
            let group = &mut self.groups[id];
            if group.is_leader() {
                let level = self.catalog.level(id as u32)?;
                let supports_level =
                    |id: &u64| level == 0 || self.levels.get(id).is_some_and(|known| *known >= level);
                is_moving |= converge(group, &members, supports_level, now, must_step_down);
                self.touched.insert(id as u32);
            } else if group.is_handed_over {
                // The transfer is complete only once the new leader has announced itself.
                group.is_handed_over = group.node.raft.leader_id == 0;
                is_moving |= group.is_handed_over;
            }
        }
        Ok(is_moving)
    }

    /// Proposes a member row for each voter that lacks one, using the addresses from the configuration. Does
    /// nothing unless this replica leads group 0.
    pub fn propose_members(&mut self, addresses: &BTreeMap<u64, String>) -> Result<(), Error> {
        let Some(group) = self.groups.first_mut().filter(|group| group.is_leader()) else { return Ok(()) };
        // Wait until an entry of the current term has been applied. Until then, the log may contain member
        // rows that have not reached the catalog yet.
        if group.applied.term != group.node.raft.term {
            return Ok(());
        }
        let known = self.catalog.members()?;
        for id in group.node.store().conf_state().voters.clone() {
            if known.contains_key(&id) {
                continue;
            }
            let Some(address) = addresses.get(&id).cloned() else { continue };
            let command = Command::Member { id, address, desired_state: DesiredState::Member };
            let (reply, _) = oneshot::channel();
            group.propose(Proposal { command, bulk: Bytes::new() }, reply);
            self.touched.insert(0);
        }
        Ok(())
    }
}

fn change(kind: ConfChangeType, node: u64) -> ConfChangeSingle {
    ConfChangeSingle { change_type: kind, node_id: node, ..ConfChangeSingle::default() }
}

/// Takes the next step for one group. Returns whether its leadership still has to move to another replica.
fn converge(
    group: &mut Group,
    members: &BTreeMap<u64, MemberRow>,
    supports_level: impl Fn(&u64) -> bool,
    now: u64,
    must_step_down: bool,
) -> bool {
    let me = group.node.raft.id;
    let conf = group.node.store().conf_state().clone();
    let must_step_down = must_step_down && conf.voters.len() > 1;
    if group.node.raft.has_pending_conf() {
        return must_step_down;
    }
    if !conf.voters_outgoing.is_empty() {
        // Leave the joint configuration, which needs majorities of both the old and the new voters. raft-rs
        // does this automatically, but not if the leader changed in the meantime.
        group.propose_change(ConfChangeV2::default());
        return must_step_down;
    }
    let is_wanted = |id: &u64| members.get(id).is_some_and(|row| row.desired_state != DesiredState::Removed);
    // Do not remove a replica just because it has no member row, as the row may not have been applied yet.
    let is_removed = |id: &u64| members.get(id).is_some_and(|row| row.desired_state == DesiredState::Removed);
    let is_known = |id: &u64| conf.voters.contains(id) || conf.learners.contains(id);
    let last = group.node.raft.raft_log.last_index();
    let is_caught_up = |id: &u64| {
        let progress = group.node.raft.prs().get(*id);
        progress.is_some_and(|progress| progress.recent_active && progress.matched + MAX_LAG_ENTRIES >= last)
    };
    // A replica that does not support the group's feature level would silently diverge, so it is not added.
    let is_new = |id: &&u64| is_wanted(id) && !is_known(id) && supports_level(id);
    let new: Vec<u64> = members.keys().filter(is_new).copied().collect();
    let ready: Vec<u64> =
        conf.learners.iter().filter(|id| is_wanted(id) && is_caught_up(id)).copied().collect();
    let leaving: Vec<u64> =
        conf.voters.iter().chain(&conf.learners).filter(|id| is_removed(id) && **id != me).copied().collect();
    // Postpone removals while a replica is joining, so that one joint membership change both makes the new
    // replica a voter and removes the old ones.
    let is_joining = conf.learners.iter().any(|id| is_wanted(id) && !ready.contains(id)) || !new.is_empty();
    let mut changes: Vec<ConfChangeSingle> =
        new.iter().map(|id| change(ConfChangeType::AddLearnerNode, *id)).collect();
    changes.extend(ready.iter().map(|id| change(ConfChangeType::AddNode, *id)));
    if !is_joining {
        changes.extend(leaving.iter().map(|id| change(ConfChangeType::RemoveNode, *id)));
    }
    if !changes.is_empty() {
        let mut joint = ConfChangeV2::default();
        joint.set_changes(changes.into());
        group.propose_change(joint);
        return must_step_down;
    }
    // Spread leadership evenly: each group prefers a different one of the eligible voters.
    let mut eligible: Vec<u64> = conf
        .voters
        .iter()
        .filter(|id| members.get(id).is_none_or(|row| row.desired_state == DesiredState::Member))
        .copied()
        .collect();
    eligible.sort_unstable();
    let is_settled = group.led_since.is_some_and(|since| now - since >= MIN_LEAD_TICKS);
    let must_step_down = must_step_down || !eligible.contains(&me);
    let others: Vec<u64> = eligible.iter().filter(|id| **id != me && is_caught_up(id)).copied().collect();
    let preferred = eligible.get(group.id as usize % eligible.len().max(1)).copied();
    let target = match preferred {
        Some(target) if target != me && is_caught_up(&target) && (is_settled || must_step_down) => {
            Some(target)
        }
        _ if must_step_down => others.get(now as usize / CHECK_TICKS as usize % others.len().max(1)).copied(),
        _ => None,
    };
    if let Some(target) = target {
        group.node.transfer_leader(target);
    }
    group.is_handed_over = target.is_some();
    group.is_handed_over || must_step_down
}
