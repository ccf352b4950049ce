//! Lets work wait while the cluster has no node, so that an autoscaler can start one when the queue grows.
//!
//! Such work is queued without a check that a node offers its builds. The check follows once nodes have registered, or
//! when the wait has lasted too long.

use super::*;

/// The number of slots for which a batch is split while the real number is unknown.
const ASSUMED_SLOTS: u64 = 16;

/// The work that has yet to be checked.
#[derive(Debug, Default)]
pub(super) struct NodeWait {
    /// The time for which work may wait, or 0 if it must fail at once.
    limit_ms: u64,
    /// The end of the wait of each batch and single job, by id. The next check sets a missing one.
    deadlines: BTreeMap<String, Option<u64>>,
    /// The time since which the cluster has had a ready node.
    nodes_since: Option<u64>,
}

impl Scheduler {
    /// Lets work wait for up to `limit_ms` while no node is ready.
    pub fn with_node_wait(self, limit_ms: u64) -> Scheduler {
        Scheduler { node_wait: NodeWait { limit_ms, ..NodeWait::default() }, ..self }
    }

    /// Returns whether new work is queued without a check of its builds.
    pub fn waits_for_nodes(&self, now: u64) -> bool {
        self.node_wait.limit_ms > 0 && !self.has_ready_node(now)
    }

    /// Returns the number of slots over which a new batch should be spread.
    pub fn expected_slots(&self, now: u64) -> u64 {
        if self.waits_for_nodes(now) { ASSUMED_SLOTS } else { self.slots() }
    }

    /// Schedules the check of a batch or a single job, if work may wait.
    pub(super) fn check_later(&mut self, id: &str) {
        if self.node_wait.limit_ms > 0 {
            self.node_wait.deadlines.insert(id.into(), None);
        }
    }

    fn has_ready_node(&self, now: u64) -> bool {
        self.nodes.values().any(|node| !node.is_quarantined && now < node.last_heartbeat_ms + self.lease_ms)
    }

    /// Fails the jobs that no node can run, among the work whose wait is over.
    pub(super) fn end_waits(&mut self, now: u64) {
        let has_nodes = self.node_wait.limit_ms > 0 && self.has_ready_node(now);
        let NodeWait { limit_ms, deadlines, nodes_since } = &mut self.node_wait;
        *nodes_since = has_nodes.then(|| nodes_since.unwrap_or(now));
        // Nodes with other builds get one lease period to follow the first.
        let have_registered = nodes_since.is_some_and(|since| now >= since + self.lease_ms);
        let over = deadlines.extract_if(.., |_, deadline| {
            let is_late = now >= *deadline.get_or_insert(now + *limit_ms);
            have_registered || (is_late && !has_nodes)
        });
        for (id, _) in Vec::from_iter(over) {
            self.refuse_unoffered(&id, now);
        }
    }

    /// Fails those jobs and entries of a batch that no ready node can run, or a single job if none can run that.
    fn refuse_unoffered(&mut self, id: &str, now: u64) {
        let mut known = HashMap::new();
        let mut is_unoffered = |required: RequiredBuilds| {
            !*known
                .entry(required)
                .or_insert_with_key(|required| self.another_node_can_run(required, now, |_| false))
        };
        let started =
            self.running_jobs(id).chain(self.jobs.get(id)).filter(|job| is_unoffered(job.required()));
        let started = Vec::from_iter(started.map(|job| job.id.clone()));
        let waiting =
            self.batches.get(id).filter(|batch| !batch.is_over()).into_iter().flat_map(Batch::waiting);
        let waiting = waiting.filter(|entry| {
            is_unoffered(RequiredBuilds { build: entry.build.into(), against: entry.against.into() })
        });
        let waiting = Vec::from_iter(waiting.map(|entry| entry.number));
        let mut errors = HashMap::new();
        started.iter().for_each(|job| self.refuse_job(job, &mut errors));
        self.refuse(id, waiting);
    }
}
