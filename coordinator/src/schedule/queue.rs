//! A fair-share queue of waiting tasks. It has one subqueue for each batch, and one for each user's single
//! jobs of one priority.
//!
//! The cost of a call grows with the number of subqueues and of distinct builds, but not with the number of
//! waiting tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

/// The builds that a node must offer to run a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequiredBuilds {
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
pub(crate) struct QueueKey {
    pub(crate) priority: Reverse<i32>,
    pub(crate) user: String,
    /// The batch's id, or empty for single jobs.
    pub(crate) batch: String,
}

/// The position of a unit in its subqueue. The lowest rank goes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    rank: u64,
    unit: Unit,
}

#[derive(Debug, Default)]
struct Subqueue {
    /// The waiting units with their costs, grouped by the builds that they need.
    by_builds: BTreeMap<RequiredBuilds, BTreeMap<Position, u64>>,
    count: usize,
    /// The total cost leased from this subqueue. Among a user's subqueues, the lowest usage goes first.
    usage: u64,
}

#[derive(Debug, Default)]
struct User {
    usage: u64,
    /// The usage of the user's most recently served subqueue. A new subqueue starts at this value, because
    /// starting at zero would put it ahead of the older subqueues until it caught up.
    last_subqueue_usage: u64,
}

/// A node that requests work.
pub(crate) trait Requester {
    /// Returns whether the node may currently take work from a subqueue.
    fn is_eligible(&self, queue_key: &QueueKey) -> bool;
    /// Returns whether the node offers the required builds.
    fn can_run(&self, required: &RequiredBuilds) -> bool;
    /// Returns whether the unit should be left for another node, or for later.
    fn must_skip(&self, queue_key: &QueueKey, unit: &Unit) -> bool;
    /// Returns whether the unit must not be leased together with other units.
    fn must_run_alone(&self, queue_key: &QueueKey, unit: &Unit) -> bool;
    /// Returns whether the node probably has the files of the unit's guest in its cache.
    fn has_files(&self, queue_key: &QueueKey, unit: &Unit) -> bool;
    /// Returns the number of equal parts into which the queue divides a subqueue's waiting work. One lease
    /// request takes at most one part, which leaves work for the other slots.
    fn share_count(&self, required: &RequiredBuilds) -> usize;
    /// Returns the limits on the work that this request takes.
    fn limits(&self) -> LeaseLimits;
}

/// The number of units at the front of a subqueue that are searched for a guest whose files the node has
/// cached.
const CACHE_LOOKAHEAD: usize = 32;

/// The limits on the work that one request takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseLimits {
    pub(crate) tasks: usize,
    /// The maximum total cost. The first unit is taken even if it costs more.
    pub(crate) cost: u64,
}

/// All waiting work.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    subqueues: BTreeMap<QueueKey, Subqueue>,
    users: HashMap<String, User>,
    /// The usage (total cost of leased work) of the most recently served user. A new user's usage starts at
    /// this value.
    last_user_usage: u64,
    count: usize,
    cost: u64,
}

/// The fixed cost that each task adds to a user's usage, in instructions.
const TASK_COST: u64 = 1_000_000;

impl FairQueue {
    /// Returns the number of waiting units.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the total cost of the waiting units, in instructions.
    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    pub(crate) fn insert(
        &mut self,
        queue_key: &QueueKey,
        required: RequiredBuilds,
        rank: u64,
        unit: Unit,
        cost: u64,
    ) {
        if !self.subqueues.contains_key(queue_key) {
            let is_known = self.subqueues.keys().any(|other| other.user == queue_key.user);
            let user = self.users.entry(queue_key.user.clone()).or_default();
            if !is_known {
                user.usage = user.usage.max(self.last_user_usage);
            }
            let waiting = Subqueue { usage: user.last_subqueue_usage, ..Subqueue::default() };
            self.subqueues.insert(queue_key.clone(), waiting);
        }
        let Some(waiting) = self.subqueues.get_mut(queue_key) else { return };
        if waiting.by_builds.entry(required).or_default().insert(Position { rank, unit }, cost).is_none() {
            waiting.count += 1;
            self.count += 1;
            self.cost += cost;
        }
    }

    pub(crate) fn remove(&mut self, queue_key: &QueueKey, required: &RequiredBuilds, rank: u64, unit: Unit) {
        let Some(waiting) = self.subqueues.get_mut(queue_key) else { return };
        let Some(pending) = waiting.by_builds.get_mut(required) else { return };
        if let Some(cost) = pending.remove(&Position { rank, unit }) {
            let is_last = pending.is_empty();
            self.taken(queue_key, required, is_last, 1, cost);
        }
    }

    /// Removes a subqueue with all of its units.
    pub(crate) fn clear(&mut self, queue_key: &QueueKey) {
        if let Some(waiting) = self.subqueues.remove(queue_key) {
            self.count -= waiting.count;
            self.cost -= waiting.by_builds.values().flat_map(BTreeMap::values).sum::<u64>();
        }
    }

    fn taken(
        &mut self,
        queue_key: &QueueKey,
        required: &RequiredBuilds,
        is_last: bool,
        count: usize,
        cost: u64,
    ) {
        self.count -= count;
        self.cost -= cost;
        let Some(waiting) = self.subqueues.get_mut(queue_key) else { return };
        waiting.count -= count;
        if is_last {
            waiting.by_builds.remove(required);
        }
        if waiting.by_builds.is_empty() {
            self.subqueues.remove(queue_key);
            if !self.subqueues.keys().any(|other| other.user == queue_key.user) {
                self.users.remove(&queue_key.user);
            }
        }
    }

    /// Returns whether some waiting work passes both tests: `is_eligible` must accept the key of its
    /// subqueue, and `can_run` must accept the emulator builds that it needs.
    pub(crate) fn has(
        &self,
        is_eligible: impl Fn(&QueueKey) -> bool,
        can_run: impl Fn(&RequiredBuilds) -> bool,
    ) -> bool {
        self.subqueues
            .iter()
            .any(|(queue_key, waiting)| is_eligible(queue_key) && waiting.by_builds.keys().any(&can_run))
    }

    /// Removes and returns the next units for a node. They all come from one subqueue and need the same
    /// builds.
    pub(crate) fn take(&mut self, node: &impl Requester) -> Option<(QueueKey, Vec<Unit>)> {
        let usage = |user: &str| self.users.get(user).map_or(0, |user| user.usage);
        let mut subqueues: Vec<(&QueueKey, &Subqueue)> =
            self.subqueues.iter().filter(|(queue_key, _)| node.is_eligible(queue_key)).collect();
        subqueues
            .sort_by_key(|(queue_key, waiting)| (queue_key.priority, usage(&queue_key.user), waiting.usage));
        let (queue_key, required, mut first) = subqueues.into_iter().find_map(|(queue_key, waiting)| {
            let runnable = waiting.by_builds.iter().filter(|(required, _)| node.can_run(required));
            let firsts = runnable.filter_map(|(required, pending)| {
                let first = pending.keys().find(|position| !node.must_skip(queue_key, &position.unit))?;
                Some((first, required))
            });
            firsts.min().map(|(first, required)| (queue_key.clone(), required.clone(), first.clone()))
        })?;
        let limits = node.limits();
        let waiting = self.subqueues.get_mut(&queue_key)?;
        let pending = waiting.by_builds.get_mut(&required)?;
        // Prefer a unit whose files the node has cached, if it is at least half as long as the first unit.
        let cost_min = pending.get(&first).map_or(0, |cost| cost / 2);
        let near = pending.range(&first..).take(CACHE_LOOKAHEAD).filter(|(_, cost)| **cost >= cost_min);
        let mut near =
            near.map(|(position, _)| position).filter(|position| !node.must_skip(&queue_key, &position.unit));
        if let Some(known) = near.find(|position| node.has_files(&queue_key, &position.unit)) {
            first = known.clone();
        }
        let share = (waiting.count / node.share_count(&required).max(1)).clamp(1, limits.tasks.max(1));
        let mut units = vec![];
        let mut cost = 0;
        let is_alone = node.must_run_alone(&queue_key, &first.unit);
        let next = pending.range(first..).take(share).map(|(position, cost)| (position.clone(), *cost));
        let next: Vec<(Position, u64)> = next.collect();
        for (position, unit_cost) in next {
            let is_first = units.is_empty();
            let fits = !is_alone
                && cost + unit_cost <= limits.cost
                && !node.must_skip(&queue_key, &position.unit)
                && !node.must_run_alone(&queue_key, &position.unit);
            if !is_first && !fits {
                break;
            }
            pending.remove(&position);
            cost += unit_cost;
            units.push(position.unit);
        }
        let is_last = pending.is_empty();
        let charged = cost + TASK_COST * units.len() as u64;
        let user = self.users.entry(queue_key.user.clone()).or_default();
        self.last_user_usage = self.last_user_usage.max(user.usage);
        user.usage += charged;
        user.last_subqueue_usage = user.last_subqueue_usage.max(waiting.usage);
        waiting.usage += charged;
        self.taken(&queue_key, &required, is_last, units.len(), cost);
        Some((queue_key, units))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: LeaseLimits = LeaseLimits { tasks: 1, cost: 0 };

    /// A node that offers one build, or all builds if `build` is `None`.
    struct Node {
        build: Option<&'static str>,
        has: Option<u32>,
        limits: LeaseLimits,
    }

    impl Requester for Node {
        fn is_eligible(&self, _: &QueueKey) -> bool {
            true
        }
        fn can_run(&self, required: &RequiredBuilds) -> bool {
            self.build.is_none_or(|build| required.build == build)
        }
        fn must_skip(&self, _: &QueueKey, _: &Unit) -> bool {
            false
        }
        fn must_run_alone(&self, _: &QueueKey, _: &Unit) -> bool {
            false
        }
        fn has_files(&self, _: &QueueKey, unit: &Unit) -> bool {
            self.has.is_some_and(|has| *unit == Unit::Entry(has))
        }
        fn share_count(&self, _: &RequiredBuilds) -> usize {
            4
        }
        fn limits(&self) -> LeaseLimits {
            self.limits
        }
    }

    fn queue_key(priority: i32, user: &str, batch: &str) -> QueueKey {
        QueueKey { priority: Reverse(priority), user: user.into(), batch: batch.into() }
    }

    fn required(build: &str) -> RequiredBuilds {
        RequiredBuilds { build: build.into(), against: build.into() }
    }

    fn take(queue: &mut FairQueue, limits: LeaseLimits) -> Option<(String, Vec<u32>)> {
        let taken = queue.take(&Node { build: None, has: None, limits });
        let number = |unit: &Unit| match unit {
            Unit::Entry(number) | Unit::Task(_, number) => *number,
        };
        taken.map(|(queue_key, units)| {
            (format!("{}{}", queue_key.user, queue_key.batch), units.iter().map(number).collect())
        })
    }

    #[test]
    fn users_and_their_batches_get_equal_shares() {
        let mut queue = FairQueue::default();
        for (user, batch, count) in [("ann", "1", 90), ("ann", "2", 90), ("bob", "1", 90)] {
            for number in 0..count {
                queue.insert(&queue_key(0, user, batch), required("b"), 0, Unit::Entry(number), 1000);
            }
        }
        let mut usage: BTreeMap<String, u32> = BTreeMap::new();
        for _ in 0..80 {
            *usage.entry(take(&mut queue, ONE).unwrap().0).or_default() += 1;
        }
        assert_eq!(usage, [("ann1".into(), 20), ("ann2".into(), 20), ("bob1".into(), 40)].into());
        // A user who submits later gets an equal share from then on, and no extra share to catch up.
        for number in 0..90 {
            queue.insert(&queue_key(0, "cid", "1"), required("b"), 0, Unit::Entry(number), 1000);
        }
        let later: Vec<String> = (0..30).map(|_| take(&mut queue, ONE).unwrap().0).collect();
        let of = |user: &str| later.iter().filter(|taken| taken.starts_with(user)).count();
        assert!((9..=11).contains(&of("cid")) && (9..=11).contains(&of("bob")), "{later:?}");
        queue.insert(&queue_key(1, "dan", ""), required("b"), 0, Unit::Entry(0), 1 << 40);
        assert_eq!(take(&mut queue, ONE).unwrap().0, "dan", "a higher priority goes first");
    }

    #[test]
    fn short_tasks_are_grouped_up_to_one_share() {
        let mut queue = FairQueue::default();
        for number in 0..100 {
            queue.insert(&queue_key(0, "", "b"), required("b"), 0, Unit::Entry(number), 10);
        }
        let limits = LeaseLimits { tasks: 64, cost: 1000 };
        assert_eq!(take(&mut queue, limits).unwrap().1.len(), 25);
        assert_eq!(take(&mut queue, LeaseLimits { cost: 50, ..limits }).unwrap().1.len(), 5);
        assert_eq!(take(&mut queue, LeaseLimits { cost: 0, ..limits }).unwrap().1, [30]);
        assert_eq!((queue.count(), queue.cost()), (69, 690));
        queue.remove(&queue_key(0, "", "b"), &required("b"), 0, Unit::Entry(31));
        queue.remove(&queue_key(0, "", "b"), &required("b"), 0, Unit::Entry(31));
        assert_eq!((queue.count(), queue.cost()), (68, 680));
        queue.clear(&queue_key(0, "", "b"));
        assert_eq!((queue.count(), queue.cost(), take(&mut queue, limits)), (0, 0, None));
    }

    #[test]
    fn takes_runnable_tasks_in_rank_order() {
        let mut queue = FairQueue::default();
        for (build, rank) in [("b", 5), ("c", 1), ("b", 2)] {
            queue.insert(
                &queue_key(0, "", ""),
                required(build),
                rank,
                Unit::Task("j".into(), rank as u32),
                1,
            );
        }
        let mut b = || queue.take(&Node { build: Some("b"), has: None, limits: ONE }).map(|taken| taken.1);
        assert_eq!(b(), Some(vec![Unit::Task("j".into(), 2)]));
        assert_eq!(b(), Some(vec![Unit::Task("j".into(), 5)]));
        assert_eq!(b(), None);
        assert!(queue.has(|_| true, |of| of.build == "c") && !queue.has(|_| false, |_| true));
    }

    #[test]
    fn prefers_tasks_whose_files_are_cached() {
        let mut queue = FairQueue::default();
        for (number, cost) in [(0, 100), (1, 90), (2, 80), (3, 10)] {
            queue.insert(&queue_key(0, "", "b"), required("b"), 1000 - cost, Unit::Entry(number), cost);
        }
        let mut take = |has| queue.take(&Node { build: None, has: Some(has), limits: ONE }).unwrap().1;
        // Entry 3 is much shorter than entry 0, so entry 0 goes first even to a node that has cached the
        // files of entry 3.
        assert_eq!([take(2), take(3), take(9), take(3)].concat(), [2, 0, 1, 3].map(Unit::Entry));
    }
}
