//! The steps that wait until all members are upgraded: raising a group's feature level, and naming the cluster.

use crate::error::Error;
use crate::raft::Group;
use crate::state::catalog::Catalog;
use crate::state::command::{Command, Proposal};
use crate::state::schema::Key;
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The number of ticks after which a proposal to raise the feature level is repeated.
const RETRY_TICKS: u64 = 50;
/// The number of ticks that newly started replicas need to connect, elect leaders and raise the feature
/// level.
const UPGRADE_TICKS: u64 = 80;
/// The prefix of the metadata key whose rest is the identity of an upgraded cluster. A metadata value needs no new
/// feature level, so the cluster can still be rolled back.
pub(super) const IDENTITY_KEY: &str = "store/identity/";

/// A leader's progress in raising its group's feature level.
#[derive(Clone, Copy, Debug, Default)]
struct UpgradeProgress {
    is_done: bool,
    /// The tick at which the leader next checks whether the feature level can be raised.
    next: u64,
}

/// The feature levels of a replica and its peers, and the progress in raising those of the groups.
pub(crate) struct Upgrade {
    /// The highest feature level that this replica supports.
    level: u32,
    /// The feature level that each peer has announced.
    levels: BTreeMap<u64, u32>,
    /// The tick at which `levels` last changed.
    levels_changed: u64,
    /// The progress of each group, indexed by its id.
    progress: Vec<UpgradeProgress>,
}

impl Upgrade {
    pub(crate) fn new(level: u32, groups: usize) -> Upgrade {
        Upgrade {
            level,
            levels: BTreeMap::new(),
            levels_changed: 0,
            progress: vec![UpgradeProgress::default(); groups],
        }
    }

    /// Returns whether a peer has announced that it supports feature level `level`.
    pub(crate) fn peer_supports(&self, peer: u64, level: u32) -> bool {
        self.levels.get(&peer).is_some_and(|supported| *supported >= level)
    }

    /// Records the feature level that a peer supports.
    pub(crate) fn record_peer_level(&mut self, peer: u64, level: u32, now: u64) {
        if self.levels.insert(peer, level) != Some(level) {
            self.levels_changed = now;
        }
    }

    /// Returns whether the feature level is likely to be raised soon. This is the case if this replica has
    /// just started or heard from a new peer, and no known peer is limited to a lower level.
    pub(crate) fn expects_level(&self, now: u64) -> bool {
        now < self.levels_changed + UPGRADE_TICKS
            && self.levels.values().all(|supported| *supported >= self.level)
    }

    /// Proposes raising a group's feature level to the highest one that all members support, if this replica is
    /// the leader.
    pub(crate) fn raise_level(
        &mut self,
        group: &mut Group,
        catalog: &Catalog,
        now: u64,
    ) -> Result<(), Error> {
        let progress = &mut self.progress[group.id as usize];
        if progress.is_done || !group.is_leader() || now < progress.next {
            return Ok(());
        }
        progress.next = now + 1;
        let current = catalog.level(group.id)?;
        let supported = lowest_level_of_peers(group, &self.levels).min(self.level);
        if current >= self.level {
            progress.is_done = true;
        } else if supported > current {
            progress.next = now + RETRY_TICKS;
            let (reply, _) = oneshot::channel();
            group.propose(
                Proposal { command: Command::Level { level: supported }, bulk: Bytes::new() },
                reply,
            );
        }
        Ok(())
    }
}

/// Implements [`Core::agree_on_identity`](super::Core::agree_on_identity) for group 0.
pub(crate) fn agree_on_identity(
    group: &mut Group,
    catalog: &Catalog,
    candidate: Option<u64>,
) -> Result<Option<u64>, Error> {
    if let Some((key, _)) = catalog.meta(IDENTITY_KEY, "")?.first() {
        return Ok(u64::from_str_radix(&key[IDENTITY_KEY.len()..], 16).ok());
    }
    // Until an entry of this term is applied, the log may hold another leader's candidate.
    if let Some(candidate) =
        candidate.filter(|_| group.is_leader() && group.applied.term == group.node.raft.term)
    {
        let epoch = catalog.get(&Key::epoch())?.unwrap_or(0);
        let puts = vec![(format!("{IDENTITY_KEY}{candidate:016x}"), 1)];
        let command = Command::MetaWrite { epoch, puts, deletes: vec![] };
        group.propose(Proposal { command, bulk: Bytes::from_static(b"1") }, oneshot::channel().0);
    }
    Ok(None)
}

fn lowest_level_of_peers(group: &Group, levels: &BTreeMap<u64, u32>) -> u32 {
    let conf = group.node.store().conf_state();
    let members = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next];
    let others = members.into_iter().flatten().filter(|id| **id != group.node.raft.id);
    others.map(|id| levels.get(id).copied().unwrap_or(0)).min().unwrap_or(u32::MAX)
}
