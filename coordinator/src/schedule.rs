//! The scheduler leases tasks to nodes and tracks their results. It does no I/O, and callers pass in the time
//! as `now`.
//!
//! The cost of leasing a task or handling its result does not grow with the number of finished jobs, waiting
//! tasks or idle nodes.

mod absent_nodes;
mod leasing;
mod queue;
mod results;

use crate::work::batch::{self, Batch, Hunting, ResultsRow, Stage, WaitingEntry};
use crate::work::job::{
    FAULT_NEEDS_BUILTIN, Job, JobKind, JobState, Lease, Task, TaskState, Work, is_faulty_qemu,
};
use crate::work::summary::Summary;
use crate::work::{hunt, plan, replay};
use absent_nodes::NodeWait;
use heddle_proto::qemu::{BROUGHT, BUILD_PREFIX, MISSING_BUILD_REMEDY, closest_build};
use heddle_proto::report::{CANCELLED, Conclusion, JobResult, Judgement, LastReplay};
use heddle_proto::verdict::TaskResult;
use heddle_proto::verification::VerificationNote;
use heddle_proto::wire::{BatchState, JobOutcome, Phase, TaskKind};
use heddle_proto::{RecordingId, v1};
use queue::{FairQueue, QueueKey, RequiredBuilds, Unit};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

/// A job fails once this many leases on one of its tasks have expired, because the task may be crashing the
/// nodes.
const EXPIRED_LEASES_MAX: u32 = 8;
/// The number of finished jobs that stay in memory, to answer duplicate reports and clients that are
/// following the jobs.
const ENDED_MAX: usize = 1000;
/// Short tasks are leased together, up to this many seconds of estimated work.
const GROUPED_LEASE_SECONDS: f64 = 0.1;
/// A task is also leased to a second node once it has taken this multiple of its expected time, plus
/// `SLOW_MARGIN_MS`.
const SLOW_FACTOR: f64 = 4.0;
const SLOW_MARGIN_MS: u64 = 10_000;
/// The scheduler assumes that a node's cache holds the files of this many guests, namely those that the node
/// ran most recently.
const CACHED_GUESTS_MAX: usize = 4;
/// The maximum number of builds whose replay speed is tracked.
const SPEEDS_MAX: usize = 1000;

/// The state of a node as of its last heartbeat.
#[derive(Clone, Debug, Default)]
pub struct NodeState {
    /// The emulator builds that the node offers. A name of the form `BUILD+flip` means that the node can run
    /// `BUILD` with any injected fault.
    pub builds: Vec<String>,
    /// The names that older recordings use for the node's builds.
    pub former_builds: Vec<String>,
    /// The number of tasks that the node runs concurrently.
    pub slots: u32,
    /// The address of the node's gRPC service.
    pub address: String,
    /// The time of the node's last heartbeat, in milliseconds since the Unix epoch.
    pub last_heartbeat_ms: u64,
    /// The number of tasks that the node has completed.
    pub done: u64,
    /// Whether the node gets no more work, because its verdict on a task contradicted an earlier verdict on
    /// the same task.
    pub is_quarantined: bool,
    /// The keys of the guest files that the node used most recently, newest first.
    files: VecDeque<u64>,
}

/// Identifies one entry of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BatchEntry {
    batch: String,
    number: u32,
}

/// The state of all running jobs, batches and nodes.
///
/// The methods keep these invariants:
///
/// - The queue holds a task exactly if the task's `is_queued` is set. An entry of a batch is in the queue only until it
///   has a job.
/// - A leased task is listed in `leases`. A job that has ended has no leases, and all of its tasks have ended.
/// - A report never replaces the result of a task that has ended. It can only mark the task as disputed, and quarantine
///   the node. The job may still run the task again, if its snapshot was faulty.
/// - A quarantined node gets no new task. Its heartbeats still renew its earlier leases.
/// - Only jobs that have ended are forgotten, oldest first, and only after their changes were taken.
/// - A batch stays in `batches` until [`Scheduler::take_changed`] returns its final row.
///
/// The caller must pass a `now` from a monotonic clock, set the wall clock before each change, and store the results of
/// [`Scheduler::take_changed`] in the order in which it took them.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// The running jobs and the most recently finished jobs, by id.
    jobs: BTreeMap<String, Job>,
    /// The batches that have not ended, by id.
    batches: BTreeMap<String, Batch>,
    /// The registered nodes, by name.
    nodes: HashMap<String, NodeState>,
    /// The time after which a lease expires unless a heartbeat renews it.
    lease_ms: u64,
    /// The moving average of one slot's replay speed, in instructions per second. It is 0 until a task has
    /// finished.
    speed: f64,
    /// This coordinator's epoch, a number that increases whenever a coordinator takes over.
    epoch: u64,
    /// The wall-clock time for timestamps, in milliseconds since the Unix epoch. Leases use `now` instead,
    /// because the wall clock can jump.
    unix_ms: u64,
    /// Maps the id of each job in `jobs` that belongs to a batch to its entry in that batch. Jobs that are
    /// not listed here are single jobs.
    entries: HashMap<String, BatchEntry>,
    queue: FairQueue,
    /// The leased tasks, each as its job id and task index.
    leases: BTreeSet<(String, u32)>,
    /// The moving average of the replay speed of each build, in instructions per second.
    speeds: HashMap<String, f64>,
    /// The total number of slots on live nodes, grouped by the list of builds that the nodes offer.
    slots: HashMap<Vec<String>, u64>,
    ended: VecDeque<String>,
    judged: Vec<LastReplay>,
    verified: Vec<VerificationNote>,
    serial: Vec<RecordingId>,
    surplus_runs: Vec<SurplusRun>,
    jobs_started: u64,
    /// The ids of the single jobs that changed since the last call of `take_changed`.
    changed: HashSet<String>,
    changed_batches: BTreeSet<String>,
    /// For each batch adopted from a previous coordinator, the time at which leasing resumes. The pause lets
    /// nodes report which of the batch's tasks they are already running.
    held_until: HashMap<String, u64>,
    /// The time of the last check for expired leases.
    expired_unix_ms: u64,
    node_wait: NodeWait,
}

/// The result of [`Scheduler::tasks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskCounts {
    /// The number of tasks and batch entries in the queue.
    pub waiting: u64,
    /// The number of tasks that a node is running.
    pub leased: u64,
}

/// The changes that the service must write to the store or act on.
#[derive(Debug, Default)]
pub struct Changes {
    /// The single jobs that changed.
    pub jobs: Vec<Job>,
    /// The rows of results that changed, with their keys.
    pub results: Vec<(String, ResultsRow)>,
    /// The final rows of the batches that have ended.
    pub batches: Vec<v1::BatchRow>,
    /// The same rows, each with the summaries of its jobs.
    pub summaries: Vec<(v1::BatchRow, Vec<Summary>)>,
    /// The [`Hunting`] record to write for each batch that is investigating its divergences. `None` deletes
    /// the record.
    pub hunting: Vec<(String, Option<Hunting>)>,
    /// The batches whose divergences the service must now investigate. The service calls
    /// [`Scheduler::finish_hunting`] when it is done with a batch.
    pub to_hunt: Vec<v1::BatchRow>,
    /// The outcomes of the replays that have ended.
    pub judged: Vec<LastReplay>,
    /// The recordings that were found to be verified or unreplayable.
    pub verified: Vec<VerificationNote>,
    /// The recordings whose snapshots were found not to replay.
    pub serial: Vec<RecordingId>,
    /// The guest templates (recordings that hold only a guest's files and settings) to delete, because their
    /// batches have ended.
    pub templates: Vec<RecordingId>,
    /// The passing runs to delete once the results in this set of changes are durable.
    pub surplus_runs: Vec<SurplusRun>,
}

/// A guest run that passed, and whose recording must be deleted under its batch's `--keep` policy.
#[derive(Debug, PartialEq, Eq)]
pub struct SurplusRun {
    /// The run's recording, as the node reported it.
    pub recording: RecordingId,
    /// The id of the job that made the recording.
    pub job: String,
}

fn offers(builds: &[String], wanted: &str) -> bool {
    if is_faulty_qemu(wanted) {
        return false;
    }
    builds.iter().any(|build| {
        let stands_for_many = build.ends_with("+flip") || build == BROUGHT;
        // A node that runs uploaded emulators can fetch any QEMU build from the store.
        let may_be_kept = build == BROUGHT && wanted.starts_with(BUILD_PREFIX);
        build == wanted || may_be_kept || (stands_for_many && wanted.starts_with(build.as_str()))
    })
}

impl NodeState {
    /// Returns the current and former names of the node's builds.
    fn known_builds(&self) -> Vec<String> {
        [&self.builds[..], &self.former_builds].concat()
    }
}

/// Returns a build name without its injected-fault suffix. Speeds are tracked by this name, because a fault
/// does not affect the speed.
fn base_build(build: &str) -> &str {
    build.split('+').next().unwrap_or_default()
}

impl Job {
    /// Returns the job's queue. A batch has its own queue, and a user's single jobs of one priority share a queue.
    fn queue_key(&self, entry: Option<&BatchEntry>) -> QueueKey {
        let batch = entry.map(|entry| entry.batch.clone()).unwrap_or_default();
        QueueKey { priority: Reverse(self.priority), user: self.user.clone(), batch }
    }

    fn required(&self) -> RequiredBuilds {
        RequiredBuilds { build: self.build.clone(), against: self.against.clone() }
    }
}

impl Batch {
    fn queue_key(&self) -> QueueKey {
        let plan = self.plan();
        QueueKey { priority: Reverse(plan.priority), user: plan.user.clone(), batch: plan.id.clone() }
    }
}

/// Returns a rank that sorts longer work first.
fn rank_by(instructions: u64) -> u64 {
    u64::MAX - instructions
}

impl Scheduler {
    /// Creates an empty scheduler.
    pub fn new(lease_ms: u64) -> Scheduler {
        Scheduler { lease_ms, ..Scheduler::default() }
    }

    /// Sets the epoch of the coordinator that runs this scheduler.
    pub fn with_epoch(self, epoch: u64) -> Scheduler {
        Scheduler { epoch, ..self }
    }

    /// Sets the wall-clock time for the timestamps of the following changes.
    pub fn set_unix_ms(&mut self, unix_ms: u64) {
        self.unix_ms = unix_ms;
    }

    /// Returns the running jobs and the most recently finished jobs, by id.
    pub fn jobs(&self) -> &BTreeMap<String, Job> {
        &self.jobs
    }

    /// Returns the batches that have not ended, by id.
    pub fn batches(&self) -> &BTreeMap<String, Batch> {
        &self.batches
    }

    /// Returns the registered nodes, by name.
    pub fn nodes(&self) -> &HashMap<String, NodeState> {
        &self.nodes
    }

    /// Counts the queued and the leased tasks. A slow task can be both.
    pub fn tasks(&self) -> TaskCounts {
        TaskCounts { waiting: self.queue.count() as u64, leased: self.leases.len() as u64 }
    }

    /// Returns the number of leased tasks on each node.
    pub fn busy(&self) -> HashMap<&str, u32> {
        let mut busy = HashMap::new();
        for (_, task) in self.leased() {
            *busy.entry(task.node.as_str()).or_default() += 1;
        }
        busy
    }

    /// Returns each leased task with its job.
    pub fn leased(&self) -> impl Iterator<Item = (&Job, &Task)> {
        self.leases.iter().filter_map(|(job, index)| {
            let job = self.jobs.get(job)?;
            Some((job, job.tasks.get(*index as usize)?))
        })
    }

    /// Returns the jobs of a batch that have started and not ended.
    pub fn running_jobs(&self, batch: &str) -> impl Iterator<Item = &Job> {
        let jobs = self.jobs.range(batch::job_ids(batch));
        jobs.map(|(_, job)| job).filter(|job| job.state == JobState::Running)
    }

    /// Returns the total number of slots on live nodes.
    pub fn slots(&self) -> u64 {
        self.slots.values().sum()
    }

    /// Estimates how many seconds all waiting and leased tasks will take if `slots` tasks run at a time.
    /// Returns `None` if there are tasks but the replay speed is not known yet.
    pub fn remaining_seconds(&self, slots: u64) -> Option<f64> {
        let task = |(job, index): &(String, u32)| self.jobs.get(job)?.tasks.get(*index as usize);
        let leased: u64 = self.leases.iter().filter_map(task).map(|task| task.span.instructions).sum();
        let left = self.queue.cost() + leased;
        let speed = self.speed * slots as f64;
        if left == 0 { Some(0.0) } else { (speed > 0.0).then(|| left as f64 / speed) }
    }

    /// Returns whether any node has registered and has not shut down. A node that has crashed still counts.
    pub fn has_nodes(&self) -> bool {
        // A late report of a node that has shut down creates an entry without builds.
        self.nodes.values().any(|node| !node.builds.is_empty())
    }

    /// Returns whether a single node that is not quarantined offers all of `builds`.
    pub fn is_offered(&self, builds: &[&str]) -> bool {
        let mut nodes = self.nodes.values().filter(|node| !node.is_quarantined);
        nodes.any(|node| {
            let known = node.known_builds();
            builds.iter().all(|build| offers(&known, build))
        })
    }

    /// Returns whether a node has `build` itself, and need not fetch it from the store.
    pub fn is_installed(&self, build: &str) -> bool {
        self.nodes.values().any(|node| node.known_builds().iter().any(|known| known == build))
    }

    /// Returns the build that runs for recordings of `build`: that build or, if no node offers it, the closest QEMU that
    /// one does. The node checks that such a substitute reproduces the recording.
    fn or_substitute<'a>(&'a self, build: &'a str) -> &'a str {
        if !build.starts_with(BUILD_PREFIX) || self.is_offered(&[build]) {
            return build;
        }
        let nodes = self.nodes.values().filter(|node| !node.is_quarantined);
        let offered: BTreeSet<&str> = nodes.flat_map(|node| &node.builds).map(String::as_str).collect();
        closest_build(build, offered).unwrap_or(build)
    }

    /// Returns the builds that a node needs to run a recording of `build` on `against`. A candidate has no substitute.
    fn needed_builds<'a>(&'a self, build: &'a str, against: &'a str) -> [&'a str; 2] {
        let own = self.or_substitute(build);
        [own, if against == build { own } else { against }]
    }

    /// Returns whether a node that is not quarantined can run a recording of `build` on `against`.
    pub fn can_run(&self, build: &str, against: &str) -> bool {
        self.is_offered(&self.needed_builds(build, against))
    }

    fn can_run_with(&self, builds: &[String], RequiredBuilds { build, against }: &RequiredBuilds) -> bool {
        (offers(builds, build) && offers(builds, against))
            || self.needed_builds(build, against).iter().all(|needed| offers(builds, needed))
    }

    /// Returns the nodes that can replay a recording of `build`, have sent a recent heartbeat and are not quarantined,
    /// with their names.
    pub fn live_nodes_offering<'a>(
        &'a self,
        build: &'a str,
        now: u64,
    ) -> impl Iterator<Item = (&'a String, &'a NodeState)> {
        let build = self.or_substitute(build);
        self.nodes.iter().filter(move |(_, node)| {
            !node.is_quarantined
                && now < node.last_heartbeat_ms + self.lease_ms
                && offers(&node.known_builds(), build)
        })
    }

    /// Explains why no node can run a recording of the emulator `build` on the emulator `against`.
    pub fn explain_unoffered(&self, build: &str, against: &str) -> String {
        if is_faulty_qemu(against) {
            return FAULT_NEEDS_BUILTIN.into();
        }
        if !self.has_nodes() {
            return format!("no node offers build {against}, because no node is running; start a node");
        }
        if self.can_run(build, against) {
            return format!("no node offers build {against}, because those that did have stopped responding");
        }
        let [own, candidate] = self.needed_builds(build, against);
        let builds = match (self.is_offered(&[own]), self.is_offered(&[candidate])) {
            (_, false) if against.split_once("+flip").is_some_and(|(base, _)| self.is_offered(&[base])) => {
                format!("build {against}, which needs nodes with --allow-fault-injection")
            }
            (_, false) if against.starts_with(BROUGHT) => {
                format!("build {against}, an upload that needs nodes with a matching --allow-emulators")
            }
            (_, false) => format!("build {against}"),
            (true, true) => format!("both {own} and {against}"),
            (false, true) => {
                format!("build {build}, which made the recording, so the baseline was not checked")
            }
        };
        let text = format!("no node offers {builds}; `heddle get nodes -o wide` shows what they offer");
        match build.starts_with(BUILD_PREFIX) && !self.is_offered(&[own]) {
            true => format!("{text}; to replay on this machine, {MISSING_BUILD_REMEDY}"),
            false => text,
        }
    }

    /// Adopts the running jobs of a previous coordinator. Lease renewals are not stored, so every lease gets
    /// a full new period.
    pub fn take_over(&mut self, jobs: impl IntoIterator<Item = Job>, now: u64) {
        for mut job in jobs {
            job.extend_leases(now + self.lease_ms);
            self.put(job, None);
        }
    }

    /// Adopts a batch of a previous coordinator. A batch's leases are not stored, so leasing pauses until the
    /// nodes have reported their tasks.
    pub fn take_over_batch(&mut self, batch: Batch, planned: Vec<(u32, Job)>, now: u64) {
        // Pause leasing for half a lease period. That is long enough for every node to report its tasks,
        // because nodes send four heartbeats in each lease period.
        let id = batch.plan().id.clone();
        let is_over = batch.is_over();
        self.held_until.insert(id.clone(), now + self.lease_ms / 2);
        self.submit_batch(batch, planned);
        if !is_over {
            self.changed_batches.remove(&id);
        }
    }

    /// Returns the changes since the last call, and removes the batches that have ended.
    pub fn take_changed(&mut self) -> Changes {
        let mut changes = Changes { judged: std::mem::take(&mut self.judged), ..Changes::default() };
        changes.serial = std::mem::take(&mut self.serial);
        changes.verified = std::mem::take(&mut self.verified);
        changes.surplus_runs = std::mem::take(&mut self.surplus_runs);
        for id in std::mem::take(&mut self.changed) {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            changes.jobs.push(job.clone());
        }
        while self.ended.len() > ENDED_MAX
            && let Some(id) = self.ended.pop_front()
        {
            self.jobs.remove(&id);
            self.entries.remove(&id);
        }
        for id in std::mem::take(&mut self.changed_batches) {
            let Some(batch) = self.batches.get_mut(&id) else { continue };
            changes.results.extend(batch.take_changed());
            if let Some(hunting) = batch.hunting() {
                if std::mem::replace(&mut batch.stage, Stage::Hunting) != Stage::Hunting {
                    changes.to_hunt.push(batch.row.clone());
                }
                changes.hunting.push((id, Some(hunting)));
            } else if batch.is_over() {
                if batch.stage != Stage::Jobs {
                    changes.hunting.push((id.clone(), None));
                }
                batch.row.ended_unix_ms = self.unix_ms;
                changes.batches.push(batch.row.clone());
                changes.summaries.push((batch.row.clone(), std::mem::take(&mut batch.summaries)));
                changes.templates.extend(batch.template());
                self.batches.remove(&id);
                self.held_until.remove(&id);
            }
        }
        changes
    }

    /// Adds a single job. Does nothing if a job with the same id exists.
    pub fn submit(&mut self, job: Job) {
        if !self.jobs.contains_key(&job.id) {
            self.changed.insert(job.id.clone());
            self.put(job, None);
        }
    }

    /// Adds a single job in place of a failed job with the same id.
    pub fn resubmit(&mut self, job: Job) {
        if self.jobs.get(&job.id).is_some_and(|old| old.state != JobState::Running) {
            self.jobs.remove(&job.id);
            self.ended.retain(|id| *id != job.id);
        }
        self.submit(job);
    }

    /// Returns whether a batch may start hunts: its replays have ended, its findings are pending, and it has
    /// not been cancelled.
    pub fn may_hunt(&self, batch: &str) -> bool {
        self.batches
            .get(batch)
            .is_some_and(|batch| batch.stage == Stage::Hunting && !batch.is_cancelled_by_user)
    }

    /// Adds a hunt for a divergence of the batch `job.batch`, unless that batch has been cancelled.
    pub fn submit_hunt(&mut self, job: Job) {
        if self.may_hunt(&job.batch) {
            self.submit(job);
        }
    }

    /// Ends a batch after the service has finished investigating its divergences.
    pub fn finish_hunting(&mut self, id: &str) {
        if let Some(batch) = self.batches.get_mut(id).filter(|batch| batch.stage == Stage::Hunting) {
            batch.stage = Stage::Concluded;
            self.changed_batches.insert(id.into());
        }
    }

    /// Adds a batch. `planned` holds the jobs that the planner has already created, each with its entry's number.
    pub fn submit_batch(&mut self, batch: Batch, planned: Vec<(u32, Job)>) {
        let id = batch.plan().id.clone();
        let queue_key = batch.queue_key();
        if self.batches.contains_key(&id) {
            return;
        }
        for WaitingEntry { number, build, against, instructions } in batch.waiting() {
            let required = RequiredBuilds { build: build.into(), against: against.into() };
            self.queue.insert(&queue_key, required, rank_by(instructions), Unit::Entry(number), instructions);
        }
        self.check_later(&id);
        self.changed_batches.insert(id.clone());
        self.batches.insert(id.clone(), batch);
        for (number, job) in planned {
            self.put(job, Some(BatchEntry { batch: id.clone(), number }));
        }
    }

    /// Adds a job and queues its tasks. A batch runs its longest jobs first, and single jobs run in submission order.
    fn put(&mut self, mut job: Job, entry: Option<BatchEntry>) {
        if entry.is_none() {
            self.check_later(&job.id);
        }
        self.jobs_started += 1;
        job.rank = match entry {
            Some(_) => rank_by(job.tasks.iter().map(|task| task.span.instructions).sum()),
            None => self.jobs_started,
        };
        self.entries.extend(entry.map(|entry| (job.id.clone(), entry)));
        for (index, task) in job.tasks.iter().enumerate() {
            if matches!(task.state, TaskState::Leased { .. }) {
                self.leases.insert((job.id.clone(), index as u32));
            }
        }
        let id = job.id.clone();
        self.jobs.insert(id.clone(), job);
        self.queue_tasks(&id);
    }

    /// Updates the queue so that it holds exactly those tasks of a job that need a node.
    fn queue_tasks(&mut self, id: &str) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        let queue_key = job.queue_key(self.entries.get(id));
        let required = job.required();
        let rank = job.rank;
        for (index, task) in (0..).zip(&mut job.tasks) {
            let is_wanted = task.state == TaskState::Waiting && !task.has_failed();
            let waits = is_wanted || (task.is_slow && !task.has_ended());
            if waits == task.is_queued {
                continue;
            }
            task.is_queued = waits;
            let unit = Unit::Task(id.into(), index);
            match waits {
                true => self.queue.insert(&queue_key, required.clone(), rank, unit, task.span.instructions),
                false => self.queue.remove(&queue_key, &required, rank, unit),
            }
        }
    }

    /// Marks a job as changed, so that it is written to the store. Jobs of a batch are skipped, because they
    /// are written only when they end.
    fn mark_dirty(&mut self, id: &str) {
        if !self.entries.contains_key(id) {
            self.changed.insert(id.into());
        }
    }
}

#[cfg(test)]
mod tests;
