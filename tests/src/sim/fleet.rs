//! A thousand nodes from one seed: the shipped scheduler, in virtual time.
//!
//! Nodes die with their tasks and come back, are cut off and go on, lag, and say the wrong thing; coordinators are
//! replaced, with the last changes written or lost; clocks jump. Always checked: every recording of a batch has one
//! result, from a node that had its lease, and the counts are those of the results.

use heddle_coordinator::schedule::{Changes, Scheduler};
use heddle_coordinator::work::batch::{
    Batch, ResultsRow, decode_results, encode_results, of_job, results_prefix,
};
use heddle_proto::v1;
use heddle_proto::verdict::{Outcome, Proof, TaskResult, Verdict};
use heddle_proto::wire::{BatchState, JobKind};
use heddle_proto::{Hash, Position};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

const LEASE_MS: u64 = 10_000;
const BUILD: &str = "builtin-1";
/// Instructions that a slot replays in a millisecond.
const SPEED: u64 = 200_000;
/// What a lease, its fetching and its report take beside the work.
const OVERHEAD_MS: u64 = 5;

/// What goes on.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Draws all the rest.
    pub seed: u64,
    /// Nodes with a slot each.
    pub nodes: usize,
    /// Recordings of the batch.
    pub recordings: u32,
    /// Of a hundred nodes, how many are lost in an hour.
    pub lost_percent: f64,
    /// Whether other things go wrong, too.
    pub is_rough: bool,
}

/// What came of it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcomes {
    /// Until the last result, in virtual milliseconds.
    pub makespan_ms: u64,
    /// No schedule is shorter, if nothing goes wrong.
    pub bound_ms: u64,
    /// Results that came twice, and did not count.
    pub twice: u64,
    /// Coordinators that were replaced.
    pub replaced: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A node asks for work.
    Ask(usize),
    /// It has done what it was given in this life.
    Done(usize, u32),
    /// It shows life.
    Beat(usize, u32),
    /// It dies.
    Die(usize),
    /// It is there again.
    Return(usize),
    /// The coordinator looks at its leases.
    Look,
    /// Another coordinator takes over.
    Replace,
}

#[derive(Default)]
struct Node {
    /// Counts its lives: what a dead one had under way comes to nothing.
    life: u32,
    is_alive: bool,
    tasks: Vec<v1::Task>,
    /// It says the wrong thing at times.
    lies: bool,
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
    told: v1::BatchRequest,
    /// What is in the store.
    results: BTreeMap<String, Vec<u8>>,
    ended: Option<v1::BatchRow>,
    twice: u64,
    replaced: u32,
}

fn verdict(recording: &[u8], lies: bool) -> Vec<u8> {
    let digest = if lies { Hash::ZERO } else { Hash::of(recording) };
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
    serde_json::to_vec(&TaskResult::Replay(verdict)).expect("it has string keys only")
}

/// Runs a batch to its end.
///
/// Panics where a check fails; the seed says how to see it again.
pub fn run(plan: Plan) -> Outcomes {
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    // Many boots of seconds, few runs of minutes: about log-normal, as test suites are.
    let length = |rng: &mut ChaCha8Rng| {
        let normal: f64 = (0..12).map(|_| rng.gen_range(0.0..1.0f64)).sum::<f64>() - 6.0;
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
    // As clients send them.
    entries.sort_by_key(|entry| Reverse(entry.instructions));
    let (work, longest) = entries.iter().fold((0, 0), |(sum, longest), entry| {
        let takes = entry.instructions / SPEED;
        (sum + takes, longest.max(takes))
    });
    let told = v1::BatchRequest {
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
        told,
        results: BTreeMap::new(),
        ended: None,
        twice: 0,
        replaced: 0,
        rng,
    };
    let makespan_ms = fleet.run();
    fleet.check();
    let bound_ms = (work / plan.nodes as u64).max(longest);
    Outcomes { makespan_ms, bound_ms, twice: fleet.twice, replaced: fleet.replaced }
}

impl Fleet {
    fn after(&mut self, wait: u64, event: Event) {
        self.count += 1;
        self.events.push(Reverse((self.now + wait, self.count, event)));
    }

    fn run(&mut self) -> u64 {
        for node in 0..self.nodes.len() {
            self.after(0, Event::Beat(node, 0));
            self.after(1, Event::Ask(node));
            self.draw_death(node);
            self.nodes[node].lies = self.plan.is_rough && self.rng.gen_ratio(1, 50);
        }
        self.after(0, Event::Look);
        if self.plan.is_rough {
            let first = self.rng.gen_range(1000..200_000);
            self.after(first, Event::Replace);
        }
        while self.scheduler.nodes.len() < self.nodes.len() {
            self.step();
        }
        let batch = Batch::new(std::slice::from_ref(&self.told), self.now).expect("it is a batch");
        self.change(|scheduler| scheduler.submit_batch(batch, vec![]));
        let began = self.now;
        while self.ended.is_none() {
            self.step();
            assert!(self.now - began < 1 << 32, "seed {}: it does not end", self.plan.seed);
        }
        self.now - began
    }

    fn draw_death(&mut self, node: usize) {
        if self.plan.lost_percent > 0.0 {
            let hours = -self.rng.gen_range(0.0..1.0f64).max(1e-12).ln() * 100.0 / self.plan.lost_percent;
            self.after((hours * 3.6e6) as u64, Event::Die(node));
        }
    }

    /// Changes the scheduler and writes what it says: then it is true, and answered.
    fn change<T>(&mut self, change: impl FnOnce(&mut Scheduler) -> T) -> T {
        self.scheduler.unix_ms = self.now;
        let value = change(&mut self.scheduler);
        let Changes { results, batches, .. } = self.scheduler.take_changed();
        self.results
            .extend(results.into_iter().map(|(key, row): (String, ResultsRow)| (key, encode_results(&row))));
        self.ended = batches.into_iter().next().or(self.ended.take());
        if self.scheduler.has_work(&[BUILD.to_string()]) {
            for node in std::mem::take(&mut self.idle) {
                self.after(1, Event::Ask(node));
            }
        }
        value
    }

    fn step(&mut self) {
        let Reverse((at, _, event)) = self.events.pop().expect("the coordinator always looks again");
        self.now = at;
        match event {
            Event::Look => {
                let now = self.now;
                self.change(|scheduler| scheduler.expire(now));
                // A host that sleeps for a while hears nothing meanwhile.
                let jumps = self.plan.is_rough && self.rng.gen_ratio(1, 200);
                self.after(LEASE_MS / 8 + if jumps { LEASE_MS * 2 } else { 0 }, Event::Look);
            }
            Event::Replace => {
                self.replace();
                let next = self.rng.gen_range(20_000..400_000);
                self.after(next, Event::Replace);
            }
            Event::Die(node) => {
                self.nodes[node].is_alive = false;
                self.nodes[node].tasks.clear();
                self.after(600_000, Event::Return(node));
            }
            Event::Return(node) => {
                self.nodes[node].life += 1;
                self.nodes[node].is_alive = true;
                self.after(0, Event::Beat(node, self.nodes[node].life));
                self.after(1, Event::Ask(node));
                self.draw_death(node);
            }
            Event::Beat(node, life) if self.is(node, life) => self.beat(node),
            Event::Ask(node) if self.nodes[node].is_alive && self.nodes[node].tasks.is_empty() => {
                self.ask(node)
            }
            Event::Done(node, life) if self.is(node, life) => self.report(node),
            Event::Beat(..) | Event::Ask(_) | Event::Done(..) => {}
        }
    }

    fn is(&self, node: usize, life: u32) -> bool {
        self.nodes[node].is_alive && self.nodes[node].life == life
    }

    fn beat(&mut self, node: usize) {
        let key = |task: &v1::Task| format!("{}/{}/{}", task.job, task.index, task.attempt);
        let request = v1::HeartbeatRequest {
            node: format!("n{node}"),
            builds: vec![BUILD.into()],
            slots: 1,
            running: self.nodes[node].tasks.iter().map(key).collect(),
            ..Default::default()
        };
        let now = self.now;
        // Some signs of life are lost.
        if !self.plan.is_rough || !self.rng.gen_ratio(1, 10) {
            let cancelled = self.change(|scheduler| scheduler.handle_heartbeat(&request, now));
            self.nodes[node].tasks.retain(|task| !cancelled.contains(&key(task)));
        }
        self.after(LEASE_MS / 4, Event::Beat(node, self.nodes[node].life));
    }

    fn ask(&mut self, node: usize) {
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
            let (_, number) = of_job(&task.job).expect("it is the batch's");
            self.told.entries[number as usize].instructions
        };
        let mut takes = tasks.iter().map(|task| instructions(task) / SPEED).sum::<u64>() + OVERHEAD_MS;
        // Some hosts have other things to do.
        if self.plan.is_rough && self.rng.gen_ratio(1, 20) {
            takes *= self.rng.gen_range(2..20);
        }
        self.nodes[node].tasks = tasks;
        self.after(takes, Event::Done(node, self.nodes[node].life));
    }

    fn report(&mut self, node: usize) {
        let tasks = std::mem::take(&mut self.nodes[node].tasks);
        for task in &tasks {
            let lies = self.nodes[node].lies && self.rng.gen_ratio(1, 10);
            let (_, number) = of_job(&task.job).expect("it is the batch's");
            let entry = &self.told.entries[number as usize];
            let report = v1::ReportRequest {
                node: format!("n{node}"),
                job: task.job.clone(),
                index: task.index,
                attempt: task.attempt,
                verdict: verdict(&entry.recording, lies).into(),
                elapsed_us: (entry.instructions / SPEED).max(1) * 1000,
                ..Default::default()
            };
            if !self.change(|scheduler| scheduler.handle_report(&report)) {
                self.twice += 1;
            }
        }
        self.after(0, Event::Ask(node));
    }

    /// Another coordinator begins with what the store has.
    fn replace(&mut self) {
        if self.ended.is_some() || !self.scheduler.batches.contains_key("b") {
            return;
        }
        self.replaced += 1;
        let mut batch = Batch::new(std::slice::from_ref(&self.told), 0).expect("it was a batch");
        let prefix = results_prefix("b");
        for (key, value) in &self.results {
            let number = key[prefix.len()..].parse().expect("rows are numbered");
            batch.restore(number, decode_results(value).expect("it was encoded"));
        }
        let nodes = std::mem::take(&mut self.idle);
        self.scheduler = Scheduler::new(LEASE_MS);
        let now = self.now;
        self.change(|scheduler| scheduler.take_over_batch(batch, vec![], now));
        // They ask again.
        nodes.into_iter().for_each(|node| self.after(1, Event::Ask(node)));
    }

    fn check(&self) {
        let seed = self.plan.seed;
        let row = self.ended.as_ref().expect("it has ended");
        assert!(row.state == BatchState::Done, "seed {seed}: {row:?}");
        assert_eq!((row.matched, row.diverged, row.failed), (self.plan.recordings, 0, 0), "seed {seed}");
        let mut results: HashMap<u32, String> = HashMap::new();
        for value in self.results.values() {
            for job in decode_results(value).expect("it was encoded").into_iter().flatten() {
                let (_, number) = of_job(&job.id).expect("it is the batch's");
                let entry = &self.told.entries[number as usize];
                assert_eq!(job.recording.to_vec(), entry.recording, "seed {seed}: {}", job.id);
                let task = &job.tasks[0];
                let Some(TaskResult::Replay(verdict)) = &task.result else {
                    panic!("seed {seed}: {} has no verdict", job.id)
                };
                let node: usize = task.node[1..].parse().expect("nodes are numbered");
                let is_true = verdict.digest == Some(Hash::of(&entry.recording));
                assert!(is_true || self.nodes[node].lies, "seed {seed}: {} has another's verdict", job.id);
                assert!(
                    results.insert(number, job.id.clone()).is_none(),
                    "seed {seed}: {} is there twice",
                    job.id
                );
            }
        }
        assert_eq!(results.len(), self.plan.recordings as usize, "seed {seed}");
    }
}
