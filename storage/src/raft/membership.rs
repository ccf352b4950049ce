//! Membership changes. Each leader moves its group step by step toward the desired state stored in shard 0.
//!
//! A new replica joins as a learner, and becomes a voter once it has caught up. Several voters are changed
//! together through joint consensus. Each step is derived from the group's current membership, so a new
//! leader can continue a change that its predecessor started.

use crate::error::Error;
use crate::raft::Group;
use crate::raft::links::{DiskState, Links};
use crate::state::catalog::Catalog;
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

/// A leader's own reasons to hand its groups over.
#[derive(Clone, Copy)]
pub(crate) struct LeaderState {
    pub(crate) is_full: bool,
    pub(crate) leaves: bool,
}

/// Returns whether the membership is checked at this tick.
pub(crate) fn is_check_due(now: u64) -> bool {
    now % CHECK_TICKS == 0
}

/// Proposes a member row for each voter that lacks one. `group` must be group 0, and this replica its leader.
/// Returns whether anything was proposed.
pub(crate) fn propose_members(
    group: &mut Group,
    catalog: &Catalog,
    addresses: &BTreeMap<u64, String>,
) -> Result<bool, Error> {
    // Wait until an entry of the current term has been applied. Until then, the log may contain member
    // rows that have not reached the catalog yet.
    if group.applied.term != group.node.raft.term {
        return Ok(false);
    }
    let known = catalog.members()?;
    let mut has_proposed = false;
    for id in group.node.store().conf_state().voters.clone() {
        if known.contains_key(&id) {
            continue;
        }
        let Some(address) = addresses.get(&id).cloned() else { continue };
        let command = Command::Member { id, address, desired_state: DesiredState::Member };
        let (reply, _) = oneshot::channel();
        group.propose(Proposal { command, bulk: Bytes::new() }, reply);
        has_proposed = true;
    }
    Ok(has_proposed)
}

fn change(kind: ConfChangeType, node: u64) -> ConfChangeSingle {
    ConfChangeSingle { change_type: kind, node_id: node, ..ConfChangeSingle::default() }
}

/// Takes the next step for one group. Returns whether its leadership still has to move to another replica.
pub(crate) fn converge(
    group: &mut Group,
    members: &BTreeMap<u64, MemberRow>,
    links: &Links,
    supports_level: impl Fn(&u64) -> bool,
    now: u64,
    leader: LeaderState,
) -> bool {
    let me = group.node.raft.id;
    let conf = group.node.store().conf_state().clone();
    let must_step_down = (leader.is_full || leader.leaves) && conf.voters.len() > 1;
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
    let mut others: Vec<u64> = eligible.iter().filter(|id| **id != me && is_caught_up(id)).copied().collect();
    // A full replica would hand the group back, and each transfer delays the deletions that free space.
    if !leader.leaves && eligible.contains(&me) {
        others.retain(|id| links.disk(*id) != Some(DiskState::Full));
    }
    let reaches_more = |id: &u64| links.compare_reach(*id).is_gt();
    let has_better_peer = others.iter().any(reaches_more);
    // Wait for a second check, because the replicas notice the loss or the return of a peer at different times.
    let is_badly_linked = has_better_peer && group.had_better_peer;
    others.retain(|id| !has_better_peer || reaches_more(id));
    let must_step_down = must_step_down || !eligible.contains(&me) || is_badly_linked;
    let preferred = eligible.get(group.id as usize % eligible.len().max(1)).copied();
    group.had_better_peer = has_better_peer;
    let target = match preferred.filter(|id| others.contains(id) && links.compare_reach(*id).is_ge()) {
        Some(target) if is_settled || must_step_down => Some(target),
        _ if must_step_down => others.get(now as usize / CHECK_TICKS as usize % others.len().max(1)).copied(),
        _ => None,
    };
    if let Some(target) = target {
        group.node.transfer_leader(target);
    }
    group.is_handed_over = target.is_some();
    group.is_handed_over || must_step_down
}
