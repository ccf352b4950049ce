//! Tracks the addresses and the membership of all replicas, as far as this replica knows them.

use crate::state::schema::{DesiredState, MemberRow};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet};

/// The table of replica addresses, which is updated while the replica runs.
#[derive(Debug)]
pub struct Addresses {
    /// The addresses from this replica's configuration.
    configured: BTreeMap<u64, String>,
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The address that each replica has announced for itself, which may be new if it has moved.
    announced: BTreeMap<u64, String>,
    /// The address at which each replica was last reached.
    reached: BTreeMap<u64, String>,
    /// The candidate addresses of each replica, with the most likely one first.
    candidates: BTreeMap<u64, Vec<String>>,
    /// The replicas that are voters or learners in any group, if that is known.
    members: Option<BTreeSet<u64>>,
    /// The replicas that have permanently left all groups.
    removed: BTreeSet<u64>,
}

impl Addresses {
    /// Creates a table from the configured addresses.
    pub fn new(configured: BTreeMap<u64, String>) -> Addresses {
        let addresses = Addresses { configured, known: RwLock::default() };
        addresses.update(&BTreeMap::new(), None);
        addresses
    }

    fn read(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Known> {
        self.known.write()
    }

    /// Returns the most likely address of every replica that has not been removed.
    pub fn all(&self) -> BTreeMap<u64, String> {
        let known = self.read();
        known.candidates.keys().filter_map(|id| Some((*id, known.best_address(*id)?))).collect()
    }

    /// Returns the most likely address of a replica.
    pub fn get(&self, id: u64) -> Option<String> {
        self.read().best_address(id)
    }

    /// Returns the addresses from this replica's configuration.
    pub fn configured(&self) -> &BTreeMap<u64, String> {
        &self.configured
    }

    /// Returns the candidate addresses of each replica, with the most likely one first.
    pub(crate) fn candidates(&self) -> BTreeMap<u64, Vec<String>> {
        self.read().candidates.clone()
    }

    /// Returns whether a replica has permanently left all groups.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.read().removed.contains(&id)
    }

    /// Returns whether a replica is known to be in no group. Returns false while the membership is unknown.
    pub(crate) fn is_non_member(&self, id: u64) -> bool {
        self.read().members.as_ref().is_some_and(|members| !members.contains(&id))
    }

    /// Records the address that a replica has announced for itself.
    pub(crate) fn record_announced(&self, id: u64, address: &str) {
        if !address.is_empty() && self.read().announced.get(&id).is_none_or(|announced| announced != address)
        {
            self.write().announced.insert(id, address.into());
        }
    }

    /// Records that a replica was reached at `address`.
    pub(crate) fn record_reached(&self, id: u64, address: &str) {
        self.write().reached.insert(id, address.into());
    }

    /// Returns whether a replica has accepted this replica's greeting since it started.
    pub(crate) fn has_reached(&self, id: u64) -> bool {
        self.read().reached.contains_key(&id)
    }

    /// Updates the table from the member rows of shard 0 and the actual members of the groups, if known. A
    /// replica that is being removed keeps its address until it has left every group.
    pub fn update(&self, rows: &BTreeMap<u64, MemberRow>, members: Option<BTreeSet<u64>>) {
        let is_out = |id: &u64| members.as_ref().is_some_and(|members| !members.contains(id));
        let is_removed = |id: &u64| {
            rows.get(id).is_some_and(|row| row.desired_state == DesiredState::Removed) && is_out(id)
        };
        let mut known = self.write();
        let rows_of = rows.iter().map(|(id, row)| (id, &row.address));
        let mut wanted: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        // Configured addresses come first, because a replica may announce a name that its peers cannot
        // resolve.
        for (id, address) in self.configured.iter().chain(&known.announced).chain(rows_of) {
            if is_removed(id) || address.is_empty() {
                continue;
            }
            let candidates = wanted.entry(*id).or_default();
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        known.candidates = wanted;
        known.removed = rows.keys().filter(|id| is_removed(id)).copied().collect();
        known.members = members;
    }
}

impl Known {
    fn best_address(&self, id: u64) -> Option<String> {
        let wanted = self.candidates.get(&id)?;
        let reached = self.reached.get(&id).filter(|reached| wanted.contains(reached));
        reached.or(wanted.first()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_replica_is_dialed_at_its_new_address() {
        let text = |text: &str| text.to_string();
        let addresses = Addresses::new(BTreeMap::from([(1, text("a")), (2, text("b"))]));
        addresses.record_announced(2, "c");
        let row = |wish| MemberRow { address: text("b"), desired_state: wish };
        let rows = BTreeMap::from([(2, row(DesiredState::Member))]);
        let members = Some(BTreeSet::from([1, 2]));
        addresses.update(&rows, members.clone());
        assert_eq!(addresses.candidates()[&2], ["b", "c"]);
        assert_eq!(addresses.get(2), Some(text("b")), "the old address is used until the new one works");
        addresses.record_reached(2, "c");
        assert_eq!(addresses.all(), BTreeMap::from([(1, text("a")), (2, text("c"))]));
        // A replica that is being removed keeps its address until it has left every group.
        let rows = BTreeMap::from([(2, row(DesiredState::Removed))]);
        for members in [members, None] {
            addresses.update(&rows, members);
            assert!(addresses.get(2).is_some() && !addresses.is_removed(2));
        }
        addresses.update(&rows, Some(BTreeSet::from([1])));
        assert!(addresses.get(2).is_none() && addresses.is_removed(2) && addresses.is_non_member(2));
    }
}
