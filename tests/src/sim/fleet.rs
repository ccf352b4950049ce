//! A deterministic simulation of the real scheduler with up to thousands of worker nodes, in virtual time.
//!
//! Nodes crash with their tasks and restart, miss heartbeats, run slowly and report wrong results. The
//! coordinator pauses and fails over. Every run checks that each recording of the batch has exactly one
//! result, that the result belongs to that recording, and that the batch's counters agree with the results.

use heddle_coordinator::schedule::{Changes, Scheduler};
use heddle_coordinator::work::batch::{
    Batch, ResultsRow, decode_results, encode_results, parse_job_id, results_prefix,
};
use heddle_proto::v1;
use heddle_proto::verdict::{Outcome, Proof, TaskResult, Verdict};
use heddle_proto::wire::{BatchState, JobKind};
use heddle_proto::{Hash, Position};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

const LEASE_MS: u64 = 10_000;
const BUILD: &str = "builtin-1";
/// The number of instructions that a slot replays per millisecond.
const SPEED: u64 = 200_000;
/// The time that leasing, fetching and reporting add to each lease.
const OVERHEAD_MS: u64 = 5;

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of worker nodes. Each has one slot.
    pub nodes: usize,
    /// The number of recordings in the batch.
    pub recordings: u32,
    /// The percentage of nodes that crash per hour.
    pub lost_percent: f64,
    /// Whether to also inject lost heartbeats, slow nodes, wrong results and coordinator failovers.
    pub injects_faults: bool,
}

/// The results of a simulation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcomes {
    /// The time until the last result, in virtual milliseconds.
    pub makespan_ms: u64,
    /// A lower bound on the makespan of any schedule without faults.
    pub bound_ms: u64,
    /// The number of duplicate or stale reports that the scheduler ignored.
    pub duplicate_reports: u64,
    /// The number of coordinator failovers.
    pub replaced: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A node requests work.
    RequestWork(usize),
    /// A node finishes its tasks. The second field is the node's restart count when it leased them.
    Done(usize, u32),
    /// A node sends a heartbeat. The second field is the node's restart count when the heartbeat was
    /// scheduled.
    Heartbeat(usize, u32),
    /// A node crashes.
    Die(usize),
    /// A node restarts.
    Return(usize),
    /// The coordinator expires overdue leases.
    ExpireLeases,
    /// Another coordinator takes over.
    Replace,
}

#[derive(Default)]
struct Node {
    /// The number of times that the node has restarted. Events that were scheduled before the latest restart
    /// are ignored.
    run_number: u32,
    is_alive: bool,
    tasks: Vec<v1::Task>,
    /// Whether the node sometimes reports a wrong result.
    is_faulty: bool,
}

struct Fleet {
    plan: Plan,
    rng: ChaCha8Rng,
    now: u64,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    count: u64,
    nodes: Vec<Node>,
    idle: Vec<usize>,
    scheduler: Scheduler,
    batch_request: v1::BatchRequest,
    /// The result rows that were written to the store.
    results: BTreeMap<String, Vec<u8>>,
    ended: Option<v1::BatchRow>,
    duplicate_reports: u64,
    replaced: u32,
}

fn verdict(recording: &[u8], is_faulty: bool) -> Vec<u8> {
    let digest = if is_faulty { Hash::ZERO } else { Hash::of(recording) };
    let verdict = Verdict {
        outcome: Outcome::Match,
        from: Position::default(),
        to: Position::default(),
        instructions: 1,
        events: 1,
        role_checked: 1,
        role_mismatches: 0,
        checkpoints: BTreeMap::new(),
        digest: Some(digest),
        coverage: String::new(),
        proof: Proof::Spans,
    };
    serde_json::to_vec(&TaskResult::Replay(verdict)).expect("a verdict has only string keys")
}

/// Simulates a batch until it finishes.
///
/// Panics if a check fails. The message includes the seed that reproduces the failure.
pub fn run(plan: Plan) -> Outcomes {
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    // Use roughly log-normal lengths, as in real test suites: many boots that take seconds and a few runs
    // that take minutes.
    let length = |rng: &mut ChaCha8Rng| {
        let normal: f64 = (0..12).map(|_| rng.random_range(0.0..1.0f64)).sum::<f64>() - 6.0;
        ((normal * 1.3).exp() * 2e9).clamp(1e7, 1e11) as u64
    };
    let mut entries: Vec<v1::BatchEntry> = (0..plan.recordings)
        .map(|number| {
            let mut recording = vec![0; 16];
            recording[..4].copy_from_slice(&number.to_le_bytes());
            v1::BatchEntry {
                recording: recording.into(),
                instructions: length(&mut rng),
                ..Default::default()
            }
        })
        .collect();
    // Clients submit the longest recordings first.
    entries.sort_by_key(|entry| Reverse(entry.instructions));
    let (work, longest) = entries.iter().fold((0, 0), |(sum, longest), entry| {
        let duration_ms = entry.instructions / SPEED;
        (sum + duration_ms, longest.max(duration_ms))
    });
    let batch_request = v1::BatchRequest {
        plan: Some(v1::BatchPlan { id: "b".into(), kind: JobKind::Replay.into(), ..Default::default() }),
        builds: vec![BUILD.into()],
        entries,
    };
    let mut fleet = Fleet {
        plan,
        now: 1,
        events: BinaryHeap::new(),
        count: 0,
        nodes: (0..plan.nodes).map(|_| Node { is_alive: true, ..Node::default() }).collect(),
        idle: vec![],
        scheduler: Scheduler::new(LEASE_MS),
        batch_request,
        results: BTreeMap::new(),
        ended: None,
        duplicate_reports: 0,
        replaced: 0,
        rng,
    };
    let makespan_ms = fleet.run();
    fleet.check();
    let bound_ms = (work / plan.nodes as u64).max(longest);
    Outcomes { makespan_ms, bound_ms, duplicate_reports: fleet.duplicate_reports, replaced: fleet.replaced }
}

impl Fleet {
    fn schedule(&mut self, wait: u64, event: Event) {
        self.count += 1;
        self.events.push(Reverse((self.now + wait, self.count, event)));
    }

    fn run(&mut self) -> u64 {
        for node in 0..self.nodes.len() {
            self.schedule(0, Event::Heartbeat(node, 0));
            self.schedule(1, Event::RequestWork(node));
            self.schedule_crash(node);
            self.nodes[node].is_faulty = self.plan.injects_faults && self.rng.random_ratio(1, 50);
        }
        self.schedule(0, Event::ExpireLeases);
        if self.plan.injects_faults {
            let first = self.rng.random_range(1000..200_000);
            self.schedule(first, Event::Replace);
        }
        while self.scheduler.nodes().len() < self.nodes.len() {
            self.step();
        }
        let batch = Batch::new(std::slice::from_ref(&self.batch_request), self.now)
            .expect("the batch request is valid");
        self.change(|scheduler| scheduler.submit_batch(batch, vec![]));
        let started = self.now;
        while self.ended.is_none() {
            self.step();
            assert!(self.now - started < 1 << 32, "seed {}: the batch does not finish", self.plan.seed);
        }
        self.now - started
    }

    fn schedule_crash(&mut self, node: usize) {
        if self.plan.lost_percent > 0.0 {
            let hours = -self.rng.random_range(0.0..1.0f64).max(1e-12).ln() * 100.0 / self.plan.lost_percent;
            self.schedule((hours * 3.6e6) as u64, Event::Die(node));
        }
    }

    /// Applies a change to the scheduler and persists the resulting rows before returning, as the coordinator
    /// does.
    fn change<T>(&mut self, change: impl FnOnce(&mut Scheduler) -> T) -> T {
        self.scheduler.set_unix_ms(self.now);
        let value = change(&mut self.scheduler);
        let Changes { results, batches, .. } = self.scheduler.take_changed();
        self.results
            .extend(results.into_iter().map(|(key, row): (String, ResultsRow)| (key, encode_results(&row))));
        self.ended = batches.into_iter().next().or(self.ended.take());
        if self.scheduler.has_work(&[BUILD.to_string()]) {
            for node in std::mem::take(&mut self.idle) {
                self.schedule(1, Event::RequestWork(node));
            }
        }
        value
    }

    fn step(&mut self) {
        let Reverse((at, _, event)) = self.events.pop().expect("a lease check is always scheduled");
        self.now = at;
        match event {
            Event::ExpireLeases => {
                let now = self.now;
                self.change(|scheduler| scheduler.expire(now));
                // Occasionally delay the next check for expired leases by two lease periods, as if the
                // coordinator's host were suspended.
                let jumps = self.plan.injects_faults && self.rng.random_ratio(1, 200);
                self.schedule(LEASE_MS / 8 + if jumps { LEASE_MS * 2 } else { 0 }, Event::ExpireLeases);
            }
            Event::Replace => {
                self.replace();
                let next = self.rng.random_range(20_000..400_000);
                self.schedule(next, Event::Replace);
            }
            Event::Die(node) => {
                self.nodes[node].is_alive = false;
                self.nodes[node].tasks.clear();
                self.schedule(600_000, Event::Return(node));
            }
            Event::Return(node) => {
                self.nodes[node].run_number += 1;
                self.nodes[node].is_alive = true;
                self.schedule(0, Event::Heartbeat(node, self.nodes[node].run_number));
                self.schedule(1, Event::RequestWork(node));
                self.schedule_crash(node);
            }
            Event::Heartbeat(node, run_number) if self.is_current_run(node, run_number) => {
                self.heartbeat(node)
            }
            Event::RequestWork(node) if self.nodes[node].is_alive && self.nodes[node].tasks.is_empty() => {
                self.request_work(node)
            }
            Event::Done(node, run_number) if self.is_current_run(node, run_number) => self.report(node),
            Event::Heartbeat(..) | Event::RequestWork(_) | Event::Done(..) => {}
        }
    }

    fn is_current_run(&self, node: usize, run_number: u32) -> bool {
        self.nodes[node].is_alive && self.nodes[node].run_number == run_number
    }

    fn heartbeat(&mut self, node: usize) {
        let key = |task: &v1::Task| format!("{}/{}/{}", task.job, task.index, task.attempt);
        let request = v1::HeartbeatRequest {
            node: format!("n{node}"),
            builds: vec![BUILD.into()],
            slots: 1,
            running: self.nodes[node].tasks.iter().map(key).collect(),
            ..Default::default()
        };
        let now = self.now;
        // Drop some heartbeats.
        if !self.plan.injects_faults || !self.rng.random_ratio(1, 10) {
            let cancelled = self.change(|scheduler| scheduler.handle_heartbeat(&request, now));
            self.nodes[node].tasks.retain(|task| !cancelled.contains(&key(task)));
        }
        self.schedule(LEASE_MS / 4, Event::Heartbeat(node, self.nodes[node].run_number));
    }

    fn request_work(&mut self, node: usize) {
        let request = v1::LeaseRequest {
            node: format!("n{node}"),
            builds: vec![BUILD.into()],
            tasks: 64,
            ..Default::default()
        };
        let now = self.now;
        let tasks = self.change(|scheduler| scheduler.lease(&request, 1, now));
        if tasks.is_empty() {
            return self.idle.push(node);
        }
        let instructions = |task: &v1::Task| {
            let (_, number) = parse_job_id(&task.job).expect("the job belongs to the batch");
            self.batch_request.entries[number as usize].instructions
        };
        let mut duration_ms = tasks.iter().map(|task| instructions(task) / SPEED).sum::<u64>() + OVERHEAD_MS;
        // Some tasks run slowly, as on an overloaded host.
        if self.plan.injects_faults && self.rng.random_ratio(1, 20) {
            duration_ms *= self.rng.random_range(2..20);
        }
        self.nodes[node].tasks = tasks;
        self.schedule(duration_ms, Event::Done(node, self.nodes[node].run_number));
    }

    fn report(&mut self, node: usize) {
        let tasks = std::mem::take(&mut self.nodes[node].tasks);
        for task in &tasks {
            let is_faulty = self.nodes[node].is_faulty && self.rng.random_ratio(1, 10);
            let (_, number) = parse_job_id(&task.job).expect("the job belongs to the batch");
            let entry = &self.batch_request.entries[number as usize];
            let report = v1::ReportRequest {
                node: format!("n{node}"),
                job: task.job.clone(),
                index: task.index,
                attempt: task.attempt,
                verdict: verdict(&entry.recording, is_faulty).into(),
                elapsed_us: (entry.instructions / SPEED).max(1) * 1000,
                ..Default::default()
            };
            if !self.change(|scheduler| scheduler.handle_report(&report)) {
                self.duplicate_reports += 1;
            }
        }
        self.schedule(0, Event::RequestWork(node));
    }

    /// Replaces the coordinator with a new one that restores its state from the store.
    fn replace(&mut self) {
        if self.ended.is_some() || !self.scheduler.batches().contains_key("b") {
            return;
        }
        self.replaced += 1;
        let mut batch =
            Batch::new(std::slice::from_ref(&self.batch_request), 0).expect("the batch request is valid");
        let prefix = results_prefix("b");
        for (key, value) in &self.results {
            let number = key[prefix.len()..].parse().expect("rows are numbered");
            batch.restore(number, decode_results(value).expect("cannot decode a result row"));
        }
        let nodes = std::mem::take(&mut self.idle);
        self.scheduler = Scheduler::new(LEASE_MS);
        let now = self.now;
        self.change(|scheduler| scheduler.take_over_batch(batch, vec![], now));
        // Idle nodes request work from the new coordinator.
        nodes.into_iter().for_each(|node| self.schedule(1, Event::RequestWork(node)));
    }

    fn check(&self) {
        let seed = self.plan.seed;
        let row = self.ended.as_ref().expect("the batch has finished");
        assert!(row.state == BatchState::Done, "seed {seed}: {row:?}");
        assert_eq!((row.matched, row.diverged, row.failed), (self.plan.recordings, 0, 0), "seed {seed}");
        let mut results: HashMap<u32, String> = HashMap::new();
        for value in self.results.values() {
            for job in decode_results(value).expect("cannot decode a result row").into_iter().flatten() {
                let (_, number) = parse_job_id(&job.id).expect("the job belongs to the batch");
                let entry = &self.batch_request.entries[number as usize];
                assert_eq!(job.recording.to_vec(), entry.recording, "seed {seed}: {}", job.id);
                let task = &job.tasks[0];
                let Some(TaskResult::Replay(verdict)) = &task.result else {
                    panic!("seed {seed}: {} has no verdict", job.id)
                };
                let node: usize = task.node[1..].parse().expect("nodes are numbered");
                let is_true = verdict.digest == Some(Hash::of(&entry.recording));
                assert!(
                    is_true || self.nodes[node].is_faulty,
                    "seed {seed}: {} has the verdict of another job",
                    job.id
                );
                assert!(
                    results.insert(number, job.id.clone()).is_none(),
                    "seed {seed}: {} has two results",
                    job.id
                );
            }
        }
        assert_eq!(results.len(), self.plan.recordings as usize, "seed {seed}");
    }
}
