//! Grants, renews and expires the leases on tasks.

use super::queue::{LeaseLimits, QueueKey, Requester, RequiredBuilds, Unit};
use super::*;
use heddle_proto::archive::ARCHIVER;
use std::cell::OnceCell;

impl Scheduler {
    /// Registers a node and renews its leases. Returns the keys of the running tasks that the node must
    /// abandon.
    pub fn handle_heartbeat(&mut self, request: &v1::HeartbeatRequest, now: u64) -> Vec<String> {
        if request.leaves {
            self.leave(request);
            return vec![];
        }
        let node = self.nodes.entry(request.node.clone()).or_default();
        if node.last_heartbeat_ms == 0 {
            let builds = [&request.builds[..], &request.former_builds].concat();
            *self.slots.entry(builds).or_default() += u64::from(request.slots);
        }
        node.builds = request.builds.clone();
        node.former_builds = request.former_builds.clone();
        node.slots = request.slots;
        node.address = request.address.clone();
        node.last_heartbeat_ms = now;
        let is_unwanted = |key: &&String| !self.renew(key, &request.node, now).unwrap_or(false);
        request.running.iter().filter(is_unwanted).cloned().collect()
    }

    /// Removes a node that is shutting down, and requeues its tasks without waiting for their leases to
    /// expire.
    pub(super) fn leave(&mut self, request: &v1::HeartbeatRequest) {
        let node = &request.node;
        self.nodes.remove(node);
        let handoff = request.given_back.iter().map(|handoff| (&handoff.task, Some(handoff)));
        for (key, handoff) in request.running.iter().map(|key| (key, None)).chain(handoff) {
            let mut parts = key.split('/');
            let (Some(id), Some(Ok(index))) = (parts.next(), parts.next().map(str::parse::<u32>)) else {
                continue;
            };
            let task = self.jobs.get_mut(id).and_then(|job| job.tasks.get_mut(index as usize));
            let Some(task) = task.filter(|task| task.node == *node && !task.has_ended()) else { continue };
            if !task.promote_backup() {
                if let Some(handoff) = handoff {
                    task.resume_from(handoff);
                }
                task.state = TaskState::Waiting;
                task.is_slow = false;
                task.node.clear();
                self.leases.remove(&(id.into(), index));
            }
            self.mark_dirty(id);
            self.queue_tasks(id);
        }
    }

    /// Renews the lease on the task with the key `JOB/INDEX/ATTEMPT`. Returns whether the node may continue
    /// the task, or `None` if the task is unknown.
    pub(super) fn renew(&mut self, key: &str, node: &str, now: u64) -> Option<bool> {
        let mut parts = key.split('/');
        let id = parts.next()?;
        let mut number = || parts.next()?.parse::<u32>().ok();
        let index = number()?;
        let attempt = number()?;
        let until = now + self.lease_ms;
        // A previous coordinator may have split the recording differently, so do not adopt its leases on
        // spans.
        if self.is_split(id) && !self.is_leased(id, index, node, attempt) {
            return Some(false);
        }
        self.adopt_reported(id);
        let is_held = self.entries.get(id).is_some_and(|entry| self.held_until.contains_key(&entry.batch));
        let task = self.jobs.get_mut(id)?.tasks.get_mut(index as usize)?;
        if is_held && task.state == TaskState::Waiting && task.attempt < attempt {
            // Adopt the lease that a previous coordinator granted.
            task.attempt = attempt;
            task.node = node.into();
        }
        if let Some(backup) =
            task.backup.as_mut().filter(|backup| backup.node == node && backup.attempt == attempt)
        {
            backup.until = until;
            return Some(!task.has_ended());
        }
        let was_expired = task.state == TaskState::Waiting;
        if task.attempt != attempt || !task.renew(node, until) {
            return Some(false);
        }
        if was_expired {
            task.leased_at = now;
            self.leases.insert((id.into(), index));
            self.mark_dirty(id);
            self.queue_tasks(id);
        }
        Some(true)
    }

    /// Returns the running batch and the entry number for a job id that a node reported. This coordinator may
    /// have no job for the entry yet, if a previous coordinator leased the entry.
    fn resolve_entry(&self, id: &str) -> Option<(&Batch, u32)> {
        let (batch, number) = match self.entries.get(id) {
            Some(entry) => (entry.batch.as_str(), entry.number),
            None if self.jobs.contains_key(id) => return None,
            None => batch::parse_job_id(id)?,
        };
        Some((self.batches.get(batch)?, number))
    }

    /// Returns whether `id` is a job of a batch that the planner splits into spans.
    pub(super) fn is_split(&self, id: &str) -> bool {
        self.resolve_entry(id).is_some_and(|(batch, number)| batch.is_split(number))
    }

    pub(super) fn is_leased(&self, id: &str, index: u32, node: &str, attempt: u32) -> bool {
        let task = self.jobs.get(id).and_then(|job| job.tasks.get(index as usize));
        task.is_some_and(|task| {
            let is_backup =
                task.backup.as_ref().is_some_and(|backup| backup.node == node && backup.attempt == attempt);
            is_backup || (task.attempt == attempt && task.node == node)
        })
    }

    /// Creates the job for a batch entry that a node reports on, if a previous coordinator leased that entry.
    pub(super) fn adopt_reported(&mut self, id: &str) {
        if !self.jobs.contains_key(id)
            && let Some((batch, number)) = self.resolve_entry(id)
        {
            self.start_entry(BatchEntry { batch: batch.plan().id.clone(), number });
        }
    }

    /// Replaces a waiting entry by a job with one task. Does nothing if the entry has already started.
    pub(super) fn start_entry(&mut self, entry: BatchEntry) {
        let batch = self.batches.get_mut(&entry.batch);
        let Some(job) = batch.and_then(|batch| batch.start_entry(entry.number, None)) else { return };
        let rank = rank_by(job.tasks[0].span.instructions);
        self.queue.remove(&job.queue_key(Some(&entry)), &job.required(), rank, Unit::Entry(entry.number));
        self.put(job, Some(entry));
    }

    /// Returns whether a task is waiting that a node with these builds could lease.
    pub fn has_work(&self, builds: &[String]) -> bool {
        self.queue.has(|queue_key| self.may_lease(queue_key), |required| self.can_run_with(builds, required))
    }

    pub(super) fn may_lease(&self, queue_key: &QueueKey) -> bool {
        let slots = self.batches.get(&queue_key.batch).map_or(0, |batch| batch.plan().slots) as usize;
        let leased = || {
            let ids = batch::job_ids(&queue_key.batch);
            self.leases.range((ids.start, 0)..(ids.end, 0)).count()
        };
        !self.held_until.contains_key(&queue_key.batch) && (slots == 0 || leased() < slots)
    }

    /// Leases one task, or several short tasks, to a node with a free slot. Returns no tasks if none is
    /// suitable.
    pub fn lease(&mut self, request: &v1::LeaseRequest, epoch: u64, now: u64) -> Vec<v1::Task> {
        let node = request.node.as_str();
        if self.nodes.get(node).is_some_and(|state| state.is_quarantined) {
            return vec![];
        }
        let builds = [&request.builds[..], &request.former_builds].concat();
        let mut queue = std::mem::take(&mut self.queue);
        let limits =
            LeaseLimits { tasks: request.tasks as usize, cost: (self.speed * GROUPED_LEASE_SECONDS) as u64 };
        let taken = queue.take(&LeaseRequester {
            scheduler: self,
            node,
            builds,
            now,
            limits,
            being_archived: OnceCell::new(),
        });
        self.queue = queue;
        let Some((queue_key, units)) = taken else { return vec![] };
        let lease = |unit| {
            let (id, index) = match unit {
                Unit::Task(id, index) => (id, index),
                Unit::Entry(number) => {
                    let mut job = self.batches.get_mut(&queue_key.batch)?.start_entry(number, None)?;
                    let id = job.id.clone();
                    // Mark the task as leased first, so that `put` does not queue it.
                    job.tasks[0].state = TaskState::Leased { node: node.into(), until_unix_ms: 0 };
                    self.put(job, Some(BatchEntry { batch: queue_key.batch.clone(), number }));
                    (id, 0)
                }
            };
            self.lease_task(&id, index, node, now);
            let files = self.jobs.get(&id).map_or(0, |job| job.files);
            if let Some(state) = self.nodes.get_mut(node).filter(|state| !state.files.contains(&files)) {
                state.files.push_front(files);
                state.files.truncate(CACHED_GUESTS_MAX);
            }
            let guest = self.batches.get(&queue_key.batch).map(|batch| batch.spec().task_payload());
            Some(v1::Task { guest: guest.unwrap_or_default(), ..message(self.jobs.get(&id)?, index, epoch) })
        };
        let mut tasks: Vec<v1::Task> = units.into_iter().filter_map(lease).collect();
        tasks.iter_mut().skip(1).for_each(|task| task.roles.clear());
        tasks
    }

    pub(super) fn another_node_can_run(
        &self,
        required: &RequiredBuilds,
        now: u64,
        has_failed_on: impl Fn(&str) -> bool,
    ) -> bool {
        self.nodes.iter().any(|(name, state)| {
            let is_live = !state.is_quarantined && now < state.last_heartbeat_ms + self.lease_ms;
            is_live && !has_failed_on(name) && self.can_run_with(&state.known_builds(), required)
        })
    }

    pub(super) fn lease_task(&mut self, id: &str, index: u32, node: &str, now: u64) {
        let until = now + self.lease_ms;
        let Some(task) = self.jobs.get_mut(id).and_then(|job| job.tasks.get_mut(index as usize)) else {
            return;
        };
        task.is_queued = false;
        let is_slow = std::mem::take(&mut task.is_slow);
        if is_slow && matches!(task.state, TaskState::Leased { .. }) {
            task.backup = Some(Lease { node: node.into(), attempt: task.attempt + 1, until });
            return;
        }
        task.state = TaskState::Leased { node: node.into(), until_unix_ms: until };
        task.attempt += 1;
        task.node = node.into();
        task.leased_at = now;
        self.leases.insert((id.into(), index));
        self.mark_dirty(id);
    }

    /// Requeues the tasks whose leases have expired, and offers slow tasks to a second node.
    pub fn expire(&mut self, now: u64) {
        let was_paused = self.expired_unix_ms != 0 && now > self.expired_unix_ms + self.lease_ms / 2;
        self.expired_unix_ms = now;
        let is_live =
            |node: &&NodeState| !node.is_quarantined && now < node.last_heartbeat_ms + self.lease_ms;
        self.slots.clear();
        for node in self.nodes.values().filter(is_live) {
            *self.slots.entry(node.known_builds()).or_default() += u64::from(node.slots);
        }
        self.held_until.retain(|_, until| now < *until);
        self.end_waits(now);
        let mut gone = vec![];
        let mut touched = BTreeSet::new();
        let is_idle = self.queue.count() == 0;
        for (id, index) in &self.leases {
            let job = self.jobs.get_mut(id);
            // A job that follows a guest is never slow, because it has no expected duration.
            let timed = job.as_ref().filter(|job| !job.is_following());
            let speed = timed.and_then(|job| self.speeds.get(base_build(&job.against))).copied();
            let task =
                job.and_then(|job| job.tasks.get_mut(*index as usize)).filter(|task| !task.has_ended());
            let Some(task) = task else {
                gone.push((id.clone(), *index));
                continue;
            };
            if was_paused {
                // This coordinator was paused and could not receive heartbeats, so extend every lease. Nodes
                // renew a lease every quarter of its period, so a pause of less than half a period needs no
                // extension.
                task.extend(now + self.lease_ms);
            }
            task.backup.take_if(|backup| backup.until <= now);
            if matches!(task.state, TaskState::Leased { until_unix_ms, .. } if until_unix_ms <= now) {
                if !task.promote_backup() {
                    task.state = TaskState::Waiting;
                    task.is_slow = false;
                    task.expired_leases += 1;
                    gone.push((id.clone(), *index));
                }
                touched.insert(id.clone());
            } else if let Some(speed) = speed
                && is_idle
                && task.backup.is_none()
                && !matches!(task.work, Work::Record | Work::Archive)
            {
                let usual = task.span.instructions as f64 / speed * 1000.0 * SLOW_FACTOR;
                task.is_slow = now > task.leased_at + SLOW_MARGIN_MS + usual as u64;
                if task.is_slow != task.is_queued {
                    touched.insert(id.clone());
                }
            }
        }
        for lease in &gone {
            self.leases.remove(lease);
        }
        for id in touched {
            self.mark_dirty(&id);
            self.advance(&id);
        }
    }
}

/// A node's lease request, with the scheduler state that the queue needs to choose its tasks.
struct LeaseRequester<'a> {
    scheduler: &'a Scheduler,
    node: &'a str,
    builds: Vec<String>,
    now: u64,
    limits: LeaseLimits,
    being_archived: OnceCell<HashSet<RecordingId>>,
}

impl LeaseRequester<'_> {
    fn task(&self, unit: &Unit) -> Option<(&Job, &Task)> {
        let Unit::Task(id, index) = unit else { return None };
        let job = self.scheduler.jobs.get(id)?;
        Some((job, job.tasks.get(*index as usize)?))
    }

    fn is_for_other_node(&self, unit: &Unit) -> bool {
        self.task(unit).is_some_and(|(job, task)| match task.is_slow {
            true => task.node == self.node,
            false => {
                let has_failed_on = |node: &str| {
                    task.avoid.as_deref() == Some(node) || task.failed_nodes.iter().any(|other| other == node)
                };
                has_failed_on(self.node)
                    && self.scheduler.another_node_can_run(&job.required(), self.now, has_failed_on)
            }
        })
    }

    /// Returns whether the unit is archive work on a recording for which such work is running. Two batches that start with
    /// the same recordings would otherwise upload each of them twice.
    fn is_being_archived(&self, queue_key: &QueueKey, unit: &Unit) -> bool {
        let batch =
            self.scheduler.batches.get(&queue_key.batch).filter(|batch| batch.kind() == JobKind::Archive);
        let recording = batch.and_then(|batch| match unit {
            Unit::Task(..) => self.task(unit).map(|(job, _)| job.recording),
            Unit::Entry(number) => batch.recording(*number),
        });
        let running = || {
            self.scheduler
                .leased()
                .filter(|(job, _)| job.build == ARCHIVER)
                .map(|(job, _)| job.recording)
                .collect()
        };
        recording.is_some_and(|id| self.being_archived.get_or_init(running).contains(&id))
    }
}

impl Requester for LeaseRequester<'_> {
    fn is_eligible(&self, queue_key: &QueueKey) -> bool {
        // A node of release 0.4.0 cannot record guests. Such a node leaves the `tasks` field of its request
        // at 0.
        let batch = self.scheduler.batches.get(&queue_key.batch);
        let is_too_old = self.limits.tasks == 0 && batch.is_some_and(|batch| batch.kind() == JobKind::Record);
        !is_too_old && self.scheduler.may_lease(queue_key)
    }

    fn can_run(&self, required: &RequiredBuilds) -> bool {
        self.scheduler.can_run_with(&self.builds, required)
    }

    fn must_skip(&self, queue_key: &QueueKey, unit: &Unit) -> bool {
        self.is_for_other_node(unit) || self.is_being_archived(queue_key, unit)
    }

    fn must_run_alone(&self, queue_key: &QueueKey, unit: &Unit) -> bool {
        let batch = self.scheduler.batches.get(&queue_key.batch);
        // Guest runs are leased one at a time, because their duration is unknown.
        let is_single = batch.is_some_and(|batch| batch.plan().slots > 0 || batch.kind() == JobKind::Record);
        is_single || self.task(unit).is_some_and(|(job, task)| task.attempt > 0 || job.is_following())
    }

    fn has_files(&self, queue_key: &QueueKey, unit: &Unit) -> bool {
        let files = match unit {
            Unit::Task(..) => self.task(unit).map_or(0, |(job, _)| job.files),
            Unit::Entry(number) => {
                self.scheduler.batches.get(&queue_key.batch).map_or(0, |batch| batch.files(*number))
            }
        };
        files != 0 && self.scheduler.nodes.get(self.node).is_some_and(|node| node.files.contains(&files))
    }

    fn share_count(&self, required: &RequiredBuilds) -> usize {
        let able =
            self.scheduler.slots.iter().filter(|(builds, _)| self.scheduler.can_run_with(builds, required));
        2 * able.map(|(_, slots)| *slots as usize).sum::<usize>()
    }

    fn limits(&self) -> LeaseLimits {
        self.limits
    }
}

/// Builds the message that describes a task to a node.
fn message(job: &Job, index: u32, epoch: u64) -> v1::Task {
    let task = &job.tasks[index as usize];
    v1::Task {
        job: job.id.clone(),
        index,
        attempt: task.backup.as_ref().map_or(task.attempt, |backup| backup.attempt),
        kind: match task.work {
            _ if task.snapshot_icount.is_some() => TaskKind::Snapshot,
            Work::Replay => TaskKind::Replay,
            Work::Index => TaskKind::Index,
            Work::Record => TaskKind::Record,
            Work::Archive => TaskKind::Archive,
            Work::Lockstep | Work::Trace => TaskKind::Lockstep,
        }
        .into(),
        recording: job.recording.to_vec().into(),
        build: job.build.clone(),
        against: if task.is_baseline { &job.build } else { &job.against }.clone(),
        span: Some(task.span.bounds()),
        roles: plan::roles(),
        epoch,
        every_instruction: task.work == Work::Trace,
        side_b: if task.is_baseline { Default::default() } else { job.side_b.clone().into() },
        snapshots: job.snapshots,
        snapshot_icount: task.snapshot_icount.unwrap_or(0),
        guest: Default::default(),
        traceparent: String::new(),
    }
}
