//! A fair-share queue of waiting tasks. It has one subqueue for each batch, and one for each user's single
//! jobs of one priority.
//!
//! The cost of a call grows with the number of subqueues and of distinct builds, but not with the number of
//! waiting tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

/// The builds that a node must offer to run a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand {
    pub(crate) build: String,
    pub(crate) against: String,
}

/// A unit of work in the queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unit {
    /// A task, identified by its job id and its index.
    Task(String, u32),
    /// An entry of the subqueue's batch that has no job yet.
    Entry(u32),
}

/// Identifies a subqueue. Higher priorities go first. Within a priority, users get equal shares, and so do
/// each user's batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub(crate) priority: Reverse<i32>,
    pub(crate) user: String,
    /// The batch's id, or empty for single jobs.
    pub(crate) batch: String,
}

/// The position of a unit in its subqueue. The lowest rank goes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    rank: u64,
    unit: Unit,
}

#[derive(Debug, Default)]
struct Waiting {
    /// The waiting units with their costs, grouped by the builds that they need.
    by_demand: BTreeMap<Demand, BTreeMap<Place, u64>>,
    count: usize,
    /// The total cost leased from this subqueue. Among a user's subqueues, the lowest usage goes first.
    had: u64,
}

#[derive(Debug, Default)]
struct User {
    had: u64,
    /// The usage of the user's most recently served subqueue. A new subqueue starts at this value, so that it
    /// gets no credit for the time before it existed.
    lanes_had: u64,
}

/// A node that requests work.
pub(crate) trait Asks {
    /// Returns whether the node may currently take work from a subqueue.
    fn may(&self, lane: &Lane) -> bool;
    /// Returns whether the node offers the required builds.
    fn can(&self, demand: &Demand) -> bool;
    /// Returns whether the unit should be left for another node.
    fn is_for_others(&self, unit: &Unit) -> bool;
    /// Returns whether the unit must not be leased together with other units.
    fn goes_alone(&self, lane: &Lane, unit: &Unit) -> bool;
    /// Returns whether the node probably has the files of the unit's guest in its cache.
    fn has_files(&self, lane: &Lane, unit: &Unit) -> bool;
    /// Returns the number of shares into which a subqueue is divided. One request takes at most one share.
    fn sharers(&self, demand: &Demand) -> usize;
    /// Returns the limits on the work that this request takes.
    fn most(&self) -> Most;
}

/// The number of units at the front of a subqueue that are searched for a guest whose files the node has
/// cached.
const NEAR: usize = 32;

/// The limits on the work that one request takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Most {
    pub(crate) tasks: usize,
    /// The maximum total cost. The first unit is taken even if it costs more.
    pub(crate) cost: u64,
}

/// All waiting work.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    lanes: BTreeMap<Lane, Waiting>,
    users: HashMap<String, User>,
    /// The usage of the most recently served user. A new user starts at this value.
    users_had: u64,
    count: usize,
    cost: u64,
}

/// The fixed cost that each task adds to a user's usage, in instructions.
const TASK_COST: u64 = 1_000_000;

impl Queue {
    /// Returns the number of waiting units.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the total cost of the waiting units, in instructions.
    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    pub(crate) fn insert(&mut self, lane: &Lane, demand: Demand, rank: u64, unit: Unit, cost: u64) {
        if !self.lanes.contains_key(lane) {
            let is_known = self.lanes.keys().any(|other| other.user == lane.user);
            let user = self.users.entry(lane.user.clone()).or_default();
            if !is_known {
                user.had = user.had.max(self.users_had);
            }
            let waiting = Waiting { had: user.lanes_had, ..Waiting::default() };
            self.lanes.insert(lane.clone(), waiting);
        }
        let Some(waiting) = self.lanes.get_mut(lane) else { return };
        if waiting.by_demand.entry(demand).or_default().insert(Place { rank, unit }, cost).is_none() {
            waiting.count += 1;
            self.count += 1;
            self.cost += cost;
        }
    }

    pub(crate) fn remove(&mut self, lane: &Lane, demand: &Demand, rank: u64, unit: Unit) {
        let Some(waiting) = self.lanes.get_mut(lane) else { return };
        let Some(places) = waiting.by_demand.get_mut(demand) else { return };
        if let Some(cost) = places.remove(&Place { rank, unit }) {
            let is_last = places.is_empty();
            self.taken(lane, demand, is_last, 1, cost);
        }
    }

    /// Removes a subqueue with all of its units.
    pub(crate) fn clear(&mut self, lane: &Lane) {
        if let Some(waiting) = self.lanes.remove(lane) {
            self.count -= waiting.count;
            self.cost -= waiting.by_demand.values().flat_map(BTreeMap::values).sum::<u64>();
        }
    }

    fn taken(&mut self, lane: &Lane, demand: &Demand, is_last: bool, count: usize, cost: u64) {
        self.count -= count;
        self.cost -= cost;
        let Some(waiting) = self.lanes.get_mut(lane) else { return };
        waiting.count -= count;
        if is_last {
            waiting.by_demand.remove(demand);
        }
        if waiting.by_demand.is_empty() {
            self.lanes.remove(lane);
            if !self.lanes.keys().any(|other| other.user == lane.user) {
                self.users.remove(&lane.user);
            }
        }
    }

    /// Returns whether an eligible subqueue has a unit whose builds satisfy `can_run`.
    pub(crate) fn has(&self, may: impl Fn(&Lane) -> bool, can: impl Fn(&Demand) -> bool) -> bool {
        self.lanes.iter().any(|(lane, waiting)| may(lane) && waiting.by_demand.keys().any(&can))
    }

    /// Removes and returns the next units for a node. They all come from one subqueue and need the same
    /// builds.
    pub(crate) fn take(&mut self, node: &impl Asks) -> Option<(Lane, Vec<Unit>)> {
        let had = |user: &str| self.users.get(user).map_or(0, |user| user.had);
        let mut lanes: Vec<(&Lane, &Waiting)> =
            self.lanes.iter().filter(|(lane, _)| node.may(lane)).collect();
        lanes.sort_by_key(|(lane, waiting)| (lane.priority, had(&lane.user), waiting.had));
        let (lane, demand, mut first) = lanes.into_iter().find_map(|(lane, waiting)| {
            let doable = waiting.by_demand.iter().filter(|(demand, _)| node.can(demand));
            let firsts = doable.filter_map(|(demand, places)| {
                let first = places.keys().find(|place| !node.is_for_others(&place.unit))?;
                Some((first, demand))
            });
            firsts.min().map(|(first, demand)| (lane.clone(), demand.clone(), first.clone()))
        })?;
        let most = node.most();
        let waiting = self.lanes.get_mut(&lane)?;
        let places = waiting.by_demand.get_mut(&demand)?;
        // Prefer a unit whose files the node has cached, if it is at least half as long as the first unit.
        let least = places.get(&first).map_or(0, |cost| cost / 2);
        let near = places.range(&first..).take(NEAR).filter(|(_, cost)| **cost >= least);
        let mut near = near.map(|(place, _)| place).filter(|place| !node.is_for_others(&place.unit));
        if let Some(known) = near.find(|place| node.has_files(&lane, &place.unit)) {
            first = known.clone();
        }
        let share = (waiting.count / node.sharers(&demand).max(1)).clamp(1, most.tasks.max(1));
        let (mut units, mut cost) = (vec![], 0);
        let is_alone = node.goes_alone(&lane, &first.unit);
        let next = places.range(first..).take(share).map(|(place, cost)| (place.clone(), *cost));
        let next: Vec<(Place, u64)> = next.collect();
        for (place, costs) in next {
            let is_first = units.is_empty();
            let goes_too = !is_alone
                && cost + costs <= most.cost
                && !node.is_for_others(&place.unit)
                && !node.goes_alone(&lane, &place.unit);
            if !is_first && !goes_too {
                break;
            }
            places.remove(&place);
            cost += costs;
            units.push(place.unit);
        }
        let is_last = places.is_empty();
        let charged = cost + TASK_COST * units.len() as u64;
        let user = self.users.entry(lane.user.clone()).or_default();
        self.users_had = self.users_had.max(user.had);
        user.had += charged;
        user.lanes_had = user.lanes_had.max(waiting.had);
        waiting.had += charged;
        self.taken(&lane, &demand, is_last, units.len(), cost);
        Some((lane, units))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Most = Most { tasks: 1, cost: 0 };

    /// A node that offers one build, or all builds if `build` is `None`.
    struct Node {
        build: Option<&'static str>,
        has: Option<u32>,
        most: Most,
    }

    impl Asks for Node {
        fn may(&self, _: &Lane) -> bool {
            true
        }
        fn can(&self, demand: &Demand) -> bool {
            self.build.is_none_or(|build| demand.build == build)
        }
        fn is_for_others(&self, _: &Unit) -> bool {
            false
        }
        fn goes_alone(&self, _: &Lane, _: &Unit) -> bool {
            false
        }
        fn has_files(&self, _: &Lane, unit: &Unit) -> bool {
            self.has.is_some_and(|has| *unit == Unit::Entry(has))
        }
        fn sharers(&self, _: &Demand) -> usize {
            4
        }
        fn most(&self) -> Most {
            self.most
        }
    }

    fn lane(priority: i32, user: &str, batch: &str) -> Lane {
        Lane { priority: Reverse(priority), user: user.into(), batch: batch.into() }
    }

    fn demand(build: &str) -> Demand {
        Demand { build: build.into(), against: build.into() }
    }

    fn take(queue: &mut Queue, most: Most) -> Option<(String, Vec<u32>)> {
        let taken = queue.take(&Node { build: None, has: None, most });
        let number = |unit: &Unit| match unit {
            Unit::Entry(number) | Unit::Task(_, number) => *number,
        };
        taken
            .map(|(lane, units)| (format!("{}{}", lane.user, lane.batch), units.iter().map(number).collect()))
    }

    #[test]
    fn users_share_evenly_and_so_do_their_batches() {
        let mut queue = Queue::default();
        for (user, batch, count) in [("ann", "1", 90), ("ann", "2", 90), ("bob", "1", 90)] {
            for number in 0..count {
                queue.insert(&lane(0, user, batch), demand("b"), 0, Unit::Entry(number), 1000);
            }
        }
        let mut had: BTreeMap<String, u32> = BTreeMap::new();
        for _ in 0..80 {
            *had.entry(take(&mut queue, ONE).unwrap().0).or_default() += 1;
        }
        assert_eq!(had, [("ann1".into(), 20), ("ann2".into(), 20), ("bob1".into(), 40)].into());
        // A user who arrives later gets no credit for the time before.
        for number in 0..90 {
            queue.insert(&lane(0, "cid", "1"), demand("b"), 0, Unit::Entry(number), 1000);
        }
        let later: Vec<String> = (0..30).map(|_| take(&mut queue, ONE).unwrap().0).collect();
        let of = |user: &str| later.iter().filter(|taken| taken.starts_with(user)).count();
        assert!((9..=11).contains(&of("cid")) && (9..=11).contains(&of("bob")), "{later:?}");
        queue.insert(&lane(1, "dan", ""), demand("b"), 0, Unit::Entry(0), 1 << 40);
        assert_eq!(take(&mut queue, ONE).unwrap().0, "dan", "a higher priority goes first");
    }

    #[test]
    fn short_ones_go_together_and_others_keep_their_share() {
        let mut queue = Queue::default();
        for number in 0..100 {
            queue.insert(&lane(0, "", "b"), demand("b"), 0, Unit::Entry(number), 10);
        }
        let most = Most { tasks: 64, cost: 1000 };
        assert_eq!(take(&mut queue, most).unwrap().1.len(), 25);
        assert_eq!(take(&mut queue, Most { cost: 50, ..most }).unwrap().1.len(), 5);
        assert_eq!(take(&mut queue, Most { cost: 0, ..most }).unwrap().1, [30]);
        assert_eq!((queue.count(), queue.cost()), (69, 690));
        queue.remove(&lane(0, "", "b"), &demand("b"), 0, Unit::Entry(31));
        queue.remove(&lane(0, "", "b"), &demand("b"), 0, Unit::Entry(31));
        assert_eq!((queue.count(), queue.cost()), (68, 680));
        queue.clear(&lane(0, "", "b"));
        assert_eq!((queue.count(), queue.cost(), take(&mut queue, most)), (0, 0, None));
    }

    #[test]
    fn only_what_can_be_done_goes_and_the_lowest_rank_first() {
        let mut queue = Queue::default();
        for (build, rank) in [("b", 5), ("c", 1), ("b", 2)] {
            queue.insert(&lane(0, "", ""), demand(build), rank, Unit::Task("j".into(), rank as u32), 1);
        }
        let mut b = || queue.take(&Node { build: Some("b"), has: None, most: ONE }).map(|taken| taken.1);
        assert_eq!(b(), Some(vec![Unit::Task("j".into(), 2)]));
        assert_eq!(b(), Some(vec![Unit::Task("j".into(), 5)]));
        assert_eq!(b(), None);
        assert!(queue.has(|_| true, |of| of.build == "c") && !queue.has(|_| false, |_| true));
    }

    #[test]
    fn a_node_goes_on_with_files_that_it_has() {
        let mut queue = Queue::default();
        for (number, cost) in [(0, 100), (1, 90), (2, 80), (3, 10)] {
            queue.insert(&lane(0, "", "b"), demand("b"), 1000 - cost, Unit::Entry(number), cost);
        }
        let mut take = |has| queue.take(&Node { build: None, has: Some(has), most: ONE }).unwrap().1;
        // Cached files do not let a much shorter task overtake a long task.
        assert_eq!([take(2), take(3), take(9), take(3)].concat(), [2, 0, 1, 3].map(Unit::Entry));
    }
}
