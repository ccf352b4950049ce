//! Where the replicas are, and which of them are members: as far as this one knows.

use crate::schema::{MemberRow, Wish};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet};

/// What is known of the others. It changes while the replica runs.
#[derive(Debug)]
pub struct Addresses {
    /// Those that this replica was started with.
    configured: BTreeMap<u64, String>,
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// What replicas say of themselves: one may have moved.
    told: BTreeMap<u64, String>,
    /// Where each was reached last.
    reached: BTreeMap<u64, String>,
    /// All addresses at which each may be, the likeliest first.
    wanted: BTreeMap<u64, Vec<String>>,
    /// Those that vote or learn in some group, if that is known.
    members: Option<BTreeSet<u64>>,
    /// Those that are out of every group, for good.
    removed: BTreeSet<u64>,
}

impl Addresses {
    /// Those that a replica was started with.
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

    /// All replicas but removed ones, each at the address that is likeliest right.
    pub fn all(&self) -> BTreeMap<u64, String> {
        let known = self.read();
        known.wanted.keys().filter_map(|id| Some((*id, known.now(*id)?))).collect()
    }

    /// One replica's.
    pub fn get(&self, id: u64) -> Option<String> {
        self.read().now(id)
    }

    /// Those that this replica was started with.
    pub fn configured(&self) -> &BTreeMap<u64, String> {
        &self.configured
    }

    /// All addresses at which each may be.
    pub(crate) fn wanted(&self) -> BTreeMap<u64, Vec<String>> {
        self.read().wanted.clone()
    }

    /// Whether it is out of every group, for good.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.read().removed.contains(&id)
    }

    /// Whether it is known to be in no group. A replica that has just come knows of nobody.
    pub(crate) fn is_stranger(&self, id: u64) -> bool {
        self.read().members.as_ref().is_some_and(|members| !members.contains(&id))
    }

    /// A replica says where it is.
    pub(crate) fn tell(&self, id: u64, address: &str) {
        if !address.is_empty() && self.read().told.get(&id).is_none_or(|told| told != address) {
            self.write().told.insert(id, address.into());
        }
    }

    /// It was reached there.
    pub(crate) fn reached(&self, id: u64, address: &str) {
        self.write().reached.insert(id, address.into());
    }

    /// Follows the rows of shard 0, and who is in some group, if that is known. One that is to be removed is
    /// needed until it is out of all.
    pub fn update(&self, rows: &BTreeMap<u64, MemberRow>, members: Option<BTreeSet<u64>>) {
        let is_out = |id: &u64| members.as_ref().is_some_and(|members| !members.contains(id));
        let is_removed = |id: &u64| rows.get(id).is_some_and(|row| row.wish == Wish::Removed) && is_out(id);
        let mut known = self.write();
        let rows_of = rows.iter().map(|(id, row)| (id, &row.address));
        let mut wanted: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        // What an operator has said comes first: a replica may know itself by a name that others don't.
        for (id, address) in self.configured.iter().chain(&known.told).chain(rows_of) {
            if is_removed(id) || address.is_empty() {
                continue;
            }
            let of_one = wanted.entry(*id).or_default();
            if !of_one.contains(address) {
                of_one.push(address.clone());
            }
        }
        known.wanted = wanted;
        known.removed = rows.keys().filter(|id| is_removed(id)).copied().collect();
        known.members = members;
    }
}

impl Known {
    fn now(&self, id: u64) -> Option<String> {
        let wanted = self.wanted.get(&id)?;
        let reached = self.reached.get(&id).filter(|reached| wanted.contains(reached));
        reached.or(wanted.first()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_moved_is_where_it_was_reached() {
        let text = |text: &str| text.to_string();
        let addresses = Addresses::new(BTreeMap::from([(1, text("a")), (2, text("b"))]));
        addresses.tell(2, "c");
        let row = |wish| MemberRow { address: text("b"), wish };
        let (rows, members) = (BTreeMap::from([(2, row(Wish::Member))]), Some(BTreeSet::from([1, 2])));
        addresses.update(&rows, members.clone());
        assert_eq!(addresses.wanted()[&2], ["b", "c"]);
        assert_eq!(addresses.get(2), Some(text("b")), "until it is known to be elsewhere");
        addresses.reached(2, "c");
        assert_eq!(addresses.all(), BTreeMap::from([(1, text("a")), (2, text("c"))]));
        // One that is to be removed is needed until it is out of every group.
        let rows = BTreeMap::from([(2, row(Wish::Removed))]);
        for members in [members, None] {
            addresses.update(&rows, members);
            assert!(addresses.get(2).is_some() && !addresses.is_removed(2));
        }
        addresses.update(&rows, Some(BTreeSet::from([1])));
        assert!(addresses.get(2).is_none() && addresses.is_removed(2) && addresses.is_stranger(2));
    }
}
