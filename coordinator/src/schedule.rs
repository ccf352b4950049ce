//! The scheduler: who works on what until when. Pure: `now` is handed in. What a call costs does not grow with what
//! has ended, what waits, or idle nodes.

mod leasing;
mod queue;
mod results;

use crate::work::batch::{self, Batch, Hunting, ResultsRow, Stage};
use crate::work::hunt;
use crate::work::job::{Job, JobKind, JobState, Lease, Task, TaskState, Work};
use crate::work::plan;
use heddle_proto::qemu::{BROUGHT, BUILD_PREFIX};
use heddle_proto::report::{CANCELLED, JobResult, Judged};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{BatchState, JobOutcome, Phase, TaskKind};
use heddle_proto::{RecordingId, v1};
use queue::{Demand, Lane, Queue, Unit};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

/// A task that so many nodes fell silent with fails its job: it may be what ends them.
const SILENCES_MAX: u32 = 8;
/// Jobs that have ended and are kept at hand: for results that come twice, and who asks just then.
const ENDED_MAX: usize = 1000;
/// Short tasks are leased together up to so much work, in seconds.
const TOGETHER_SECONDS: f64 = 0.1;
/// A task that takes so many times as long as it should, and this much longer, is given to a second node.
const LATE_TIMES: f64 = 4.0;
const LATE_MS: u64 = 10_000;
/// Files of guests that a node is taken to have: it keeps what it has fetched for a while.
const FILES_MAX: usize = 4;
/// Builds whose speed is known.
const SPEEDS_MAX: usize = 1000;

/// A node, as last heard.
#[derive(Clone, Debug, Default)]
pub struct NodeState {
    /// Builds it offers; one that ends in `+flip` stands for all with a planted fault.
    pub builds: Vec<String>,
    /// What older recordings may call them.
    pub former_builds: Vec<String>,
    /// Replays it runs at once.
    pub slots: u32,
    /// Where it answers.
    pub address: String,
    /// When it was last heard, milliseconds since 1970.
    pub heard_unix_ms: u64,
    /// Tasks it has done.
    pub done: u64,
    /// Its verdicts disagree with others': it gets no work.
    pub is_quarantined: bool,
    /// The guests' files that it has had lately.
    files: VecDeque<u64>,
}

/// Identifies one entry of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BatchEntry {
    batch: String,
    number: u32,
}

/// Jobs and nodes.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// Jobs by id: those that were begun, and the last that have ended.
    pub jobs: BTreeMap<String, Job>,
    /// Batches that have not ended.
    pub batches: BTreeMap<String, Batch>,
    /// Nodes by name.
    pub nodes: HashMap<String, NodeState>,
    /// How long a lease lasts without a sign of life.
    pub lease_ms: u64,
    /// Instructions that a slot has replayed in a second lately; zero, until one has.
    pub speed: f64,
    /// This coordinator's.
    pub epoch: u64,
    /// The time since 1970, for people: this clock may be set, the one that leases stand on may not.
    pub unix_ms: u64,
    /// The batch entry of each job in `jobs` that has one, by job id. All other jobs are single jobs.
    entries: HashMap<String, BatchEntry>,
    queue: Queue,
    /// Tasks that nodes have.
    leases: BTreeSet<(String, u32)>,
    /// The same, by what replays.
    speeds: HashMap<String, f64>,
    /// Slots of the nodes that were heard lately, by the builds that they offer.
    slots: HashMap<Vec<String>, u64>,
    ended: VecDeque<String>,
    judged: Vec<Judged>,
    jobs_begun: u64,
    /// Jobs and batches that changed since they were last taken.
    changed: HashSet<String>,
    changed_batches: BTreeSet<String>,
    /// Batches that another coordinator has begun wait until then: nodes say what they have of them.
    held_until: HashMap<String, u64>,
    /// When leases were last looked at.
    expired_unix_ms: u64,
}

/// What has to be written.
#[derive(Debug, Default)]
pub struct Changes {
    /// Jobs that belong to no batch.
    pub jobs: Vec<Job>,
    /// Rows of results by their keys.
    pub results: Vec<(String, ResultsRow)>,
    /// How far batches are.
    pub batches: Vec<v1::BatchRow>,
    /// The records of the last phase to write, by batch. `None` deletes the record.
    pub hunting: Vec<(String, Option<Hunting>)>,
    /// The batches whose last phase the service must now run. It calls [`Scheduler::finish_hunting`] for each.
    pub to_hunt: Vec<v1::BatchRow>,
    /// What replays came to.
    pub judged: Vec<Judged>,
    /// Recordings that are of no use any more.
    pub templates: Vec<RecordingId>,
}

fn offers(builds: &[String], wanted: &str) -> bool {
    builds.iter().any(|build| {
        let stands_for_many = build.ends_with("+flip") || build == BROUGHT;
        // A node that runs emulators out of the store may find any there.
        let may_be_kept = build == BROUGHT && wanted.starts_with(BUILD_PREFIX);
        build == wanted || may_be_kept || (stands_for_many && wanted.starts_with(build.as_str()))
    })
}

fn can_do(builds: &[String], demand: &Demand) -> bool {
    offers(builds, &demand.against) && offers(builds, &demand.build)
}

impl NodeState {
    /// All names by which a recording may ask for one of its builds.
    fn known_builds(&self) -> Vec<String> {
        [&self.builds[..], &self.former_builds].concat()
    }
}

/// The speed of a build with a planted fault is that of the build.
fn machine(build: &str) -> &str {
    build.split('+').next().unwrap_or_default()
}

impl Job {
    /// Returns the job's queue. A batch has its own queue, and a user's single jobs of one priority share a queue.
    fn lane(&self, entry: Option<&BatchEntry>) -> Lane {
        let batch = entry.map(|entry| entry.batch.clone()).unwrap_or_default();
        Lane { priority: Reverse(self.priority), user: self.user.clone(), batch }
    }

    fn demand(&self) -> Demand {
        Demand { build: self.build.clone(), against: self.against.clone() }
    }
}

impl Batch {
    fn lane(&self) -> Lane {
        let plan = self.plan();
        Lane { priority: Reverse(plan.priority), user: plan.user.clone(), batch: plan.id.clone() }
    }
}

/// The longest go first.
fn rank_by(instructions: u64) -> u64 {
    u64::MAX - instructions
}

impl Scheduler {
    /// An empty scheduler.
    pub fn new(lease_ms: u64) -> Scheduler {
        Scheduler { lease_ms, ..Scheduler::default() }
    }

    /// Tasks that wait, and those that nodes have.
    pub fn tasks(&self) -> (u64, u64) {
        (self.queue.count() as u64, self.leases.len() as u64)
    }

    /// Tasks that a node has.
    pub fn busy(&self) -> HashMap<&str, u32> {
        let mut busy = HashMap::new();
        for (job, index) in &self.leases {
            if let Some(task) = self.jobs.get(job).and_then(|job| job.tasks.get(*index as usize)) {
                *busy.entry(task.node.as_str()).or_default() += 1;
            }
        }
        busy
    }

    /// The jobs of a batch that were begun and have not ended.
    pub fn running_of(&self, batch: &str) -> impl Iterator<Item = &Job> {
        let jobs = self.jobs.range(batch::job_ids(batch));
        jobs.map(|(_, job)| job).filter(|job| job.state == JobState::Running)
    }

    /// Slots of the nodes that were heard lately.
    pub fn slots(&self) -> u64 {
        self.slots.values().sum()
    }

    /// Seconds until all that waits is done, if it goes on as lately on so many slots.
    pub fn remaining_seconds(&self, slots: u64) -> Option<f64> {
        let task = |(job, index): &(String, u32)| self.jobs.get(job)?.tasks.get(*index as usize);
        let leased: u64 = self.leases.iter().filter_map(task).map(|task| task.span.instructions).sum();
        let (left, speed) = (self.queue.cost() + leased, self.speed * slots as f64);
        if left == 0 { Some(0.0) } else { (speed > 0.0).then(|| left as f64 / speed) }
    }

    /// Whether there is a known node that offers all of these builds and gets work.
    pub fn is_offered(&self, builds: &[&str]) -> bool {
        let mut nodes = self.nodes.values().filter(|node| !node.is_quarantined);
        nodes.any(|node| {
            let known = node.known_builds();
            builds.iter().all(|build| offers(&known, build))
        })
    }

    /// The jobs as another coordinator has left them. Renewals are not written: who holds a
    /// lease has as long as one lasts to be heard.
    pub fn take_over(&mut self, jobs: impl IntoIterator<Item = Job>, now: u64) {
        for mut job in jobs {
            job.extend_leases(now + self.lease_ms);
            self.put(job, None);
        }
    }

    /// A batch as another coordinator has left it. Whom it has leased tasks to is not written.
    pub fn take_over_batch(&mut self, batch: Batch, planned: Vec<(u32, Job)>, now: u64) {
        // Nodes show life every quarter of a lease.
        let (id, is_over) = (batch.plan().id.clone(), batch.is_over());
        self.held_until.insert(id.clone(), now + self.lease_ms / 2);
        self.submit_batch(batch, planned);
        if !is_over {
            self.changed_batches.remove(&id);
        }
    }

    /// What changed since the last call.
    pub fn take_changed(&mut self) -> Changes {
        let mut changes = Changes { judged: std::mem::take(&mut self.judged), ..Changes::default() };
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
                changes.templates.extend(batch.template());
                self.batches.remove(&id);
                self.held_until.remove(&id);
            }
        }
        changes
    }

    /// Takes a job in; the same id again changes nothing.
    pub fn submit(&mut self, job: Job) {
        if !self.jobs.contains_key(&job.id) {
            self.changed.insert(job.id.clone());
            self.put(job, None);
        }
    }

    /// Returns whether a batch is in its last phase and has not been cancelled.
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

    /// Ends a batch that is in its last phase.
    pub fn finish_hunting(&mut self, id: &str) {
        if let Some(batch) = self.batches.get_mut(id).filter(|batch| batch.stage == Stage::Hunting) {
            batch.stage = Stage::Concluded;
            self.changed_batches.insert(id.into());
        }
    }

    /// Adds a batch. `planned` holds the jobs that the planner has already created, each with its entry's number.
    pub fn submit_batch(&mut self, batch: Batch, planned: Vec<(u32, Job)>) {
        let (id, lane) = (batch.plan().id.clone(), batch.lane());
        if self.batches.contains_key(&id) {
            return;
        }
        for (number, build, against, instructions) in batch.waiting() {
            let demand = Demand { build: build.into(), against: against.into() };
            self.queue.insert(&lane, demand, rank_by(instructions), Unit::Entry(number), instructions);
        }
        self.changed_batches.insert(id.clone());
        self.batches.insert(id.clone(), batch);
        for (number, job) in planned {
            self.put(job, Some(BatchEntry { batch: id.clone(), number }));
        }
    }

    /// Adds a job and queues its tasks. A batch runs its longest jobs first, and single jobs run in submission order.
    fn put(&mut self, mut job: Job, entry: Option<BatchEntry>) {
        self.jobs_begun += 1;
        job.rank = match entry {
            Some(_) => rank_by(job.tasks.iter().map(|task| task.span.instructions).sum()),
            None => self.jobs_begun,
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

    /// Tasks that wait are queued, others are not.
    fn queue_tasks(&mut self, id: &str) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        let (lane, demand, rank) = (job.lane(self.entries.get(id)), job.demand(), job.rank);
        for (index, task) in (0..).zip(&mut job.tasks) {
            let is_wanted = task.state == TaskState::Waiting && !task.has_failed();
            let waits = is_wanted || (task.is_late && !task.has_ended());
            if waits == task.is_queued {
                continue;
            }
            task.is_queued = waits;
            let unit = Unit::Task(id.into(), index);
            match waits {
                true => self.queue.insert(&lane, demand.clone(), rank, unit, task.span.instructions),
                false => self.queue.remove(&lane, &demand, rank, unit),
            }
        }
    }

    /// Marks a single job for writing. A job of a batch is not written until it has ended.
    fn has_changed(&mut self, id: &str) {
        if !self.entries.contains_key(id) {
            self.changed.insert(id.into());
        }
    }
}

#[cfg(test)]
mod tests;
