//! Converts single jobs to the store's rows and back. A running job with many tasks stores only those that change.
//!
//! ```text
//! job/ID                    the whole job, as JSON
//! task-changes/ID/BASE/N    change N since the job's row had the hash BASE: a JSON list of indexes and tasks
//! ```
//! Each change leads from one consistent state to the next, so a write that is cut short leaves an earlier state. A job
//! that has ended has only its own row. A coordinator of an earlier release ignores the changes, and repeats their work.

use crate::work::job::{Job, JobState, Task};
use anyhow::{Context, Result, ensure};
use heddle_archive::ended::JOB;
use heddle_proto::{Hash, v1};
use serde::Serialize;
use std::collections::HashMap;

/// The key prefix of the changes.
pub(super) const CHANGES: &str = "task-changes/";
/// The number of tasks up to which a job is always written whole.
const WHOLE_TASKS_MAX: usize = 8;
/// The number of changes for each task at which a job is written whole again.
const CHANGES_PER_TASK_MAX: usize = 4;

/// A key, and its new value or `None` to delete the row.
pub(super) type Write = (String, Option<Vec<u8>>);

/// The stored state of the running jobs that have many tasks.
#[derive(Default)]
pub(super) struct JobRows {
    stored: HashMap<String, Stored>,
}

struct Stored {
    /// The JSON of the job without its tasks.
    header: Vec<u8>,
    tasks: Vec<Task>,
    prefix: String,
    changes: usize,
}

impl JobRows {
    /// Parses a job's row and applies those of `changes` that belong to it, which must be sorted by key. Later writes
    /// continue from there.
    pub(super) fn load(&mut self, row: &v1::MetaRow, changes: &[v1::MetaRow]) -> Result<Job> {
        let context = |row: &v1::MetaRow| format!("cannot parse row {}", row.key);
        let mut job: Job = serde_json::from_slice(&row.value).with_context(|| context(row))?;
        let prefix = changes_prefix(&job.id, &row.value);
        let own = &changes[changes.partition_point(|change| change.key < prefix)..];
        let own = &own[..own.partition_point(|change| change.key.starts_with(&prefix))];
        let mut tasks = std::mem::take(&mut job.tasks);
        for change in own {
            let changed: Vec<(usize, Task)> =
                serde_json::from_slice(&change.value).with_context(|| context(change))?;
            for (index, task) in changed {
                ensure!(index <= tasks.len(), "{}: the job has no task {index}", context(change));
                match tasks.get_mut(index) {
                    Some(old) => *old = task,
                    None => tasks.push(task),
                }
            }
        }
        if !own.is_empty() {
            let stored = Stored { header: to_json(&job), tasks: tasks.clone(), prefix, changes: own.len() };
            self.stored.insert(job.id.clone(), stored);
        }
        Ok(Job { tasks, ..job })
    }

    /// Returns whether a change belongs to none of the loaded jobs, because its job's row has been replaced.
    pub(super) fn is_obsolete(&self, key: &str) -> bool {
        let id = key[CHANGES.len()..].split('/').next().unwrap_or_default();
        self.stored.get(id).is_none_or(|stored| !key.starts_with(&stored.prefix))
    }

    /// Returns the writes that store a job. The caller must perform them all, in this order.
    pub(super) fn encode(&mut self, mut job: Job) -> Vec<Write> {
        // The next coordinator renews all leases, so a renewal is not a change.
        job.extend_leases(0);
        let tasks = std::mem::take(&mut job.tasks);
        let header = to_json(&job);
        if let Some(stored) =
            self.stored.get_mut(&job.id).filter(|stored| stored.can_change_to(&header, &tasks))
        {
            return Vec::from_iter(stored.change_to(tasks));
        }
        job.tasks = tasks;
        let row = to_json(&job);
        let prefix = changes_prefix(&job.id, &row);
        let mut writes = vec![(format!("{JOB}{}", job.id), Some(row))];
        if let Some(old) = self.stored.remove(&job.id) {
            // The newest change goes first, so that those which remain after a crash have no gap.
            writes.extend((0..old.changes).rev().map(|number| (old.key(number), None)));
        }
        if job.state == JobState::Running && job.tasks.len() > WHOLE_TASKS_MAX {
            self.stored.insert(job.id, Stored { header, tasks: job.tasks, prefix, changes: 0 });
        }
        writes
    }
}

impl Stored {
    fn key(&self, number: usize) -> String {
        format!("{}{number:08}", self.prefix)
    }

    fn can_change_to(&self, header: &[u8], tasks: &[Task]) -> bool {
        self.header == header
            && self.tasks.len() <= tasks.len()
            && self.changes < CHANGES_PER_TASK_MAX * tasks.len()
    }

    fn change_to(&mut self, tasks: Vec<Task>) -> Option<Write> {
        let changed = tasks.iter().enumerate().filter(|(index, task)| self.tasks.get(*index) != Some(task));
        let changed = Vec::from_iter(changed);
        let write = (!changed.is_empty()).then(|| (self.key(self.changes), Some(to_json(&changed))));
        self.changes += usize::from(write.is_some());
        self.tasks = tasks;
        write
    }
}

fn changes_prefix(id: &str, row: &[u8]) -> String {
    format!("{CHANGES}{id}/{}/", Hash::of(row).short())
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("cannot encode a job as JSON")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::work::job::{Span, Target, TaskState, Work};
    use crate::work::spec::{JobSpec, Submission};
    use heddle_proto::wire::Phase;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeMap;

    fn task() -> Task {
        Task::new(Work::Replay, Phase::Spans, Span::default())
    }

    fn job(spans: usize) -> Job {
        let spec = JobSpec::Replay { spans: None };
        let submission = Submission {
            spec,
            batch: String::new(),
            user: String::new(),
            priority: 0,
            waived: Default::default(),
            min_compared: Default::default(),
        };
        Job::new("j".into(), &submission, Target::default(), vec![task(); spans], 1)
    }

    #[derive(Default)]
    struct Store(BTreeMap<String, Vec<u8>>);

    impl Store {
        fn write(&mut self, (key, value): Write) {
            match value {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }

        /// Loads the job as a new coordinator does.
        fn load(&self) -> (JobRows, Vec<u8>) {
            let row = |(key, value): (&String, &Vec<u8>)| v1::MetaRow {
                key: key.clone(),
                value: value.clone().into(),
            };
            let stored = Vec::from_iter(self.0.iter().map(row));
            let mut rows = JobRows::default();
            let job = rows.load(&stored[0], &stored[1..]).unwrap();
            (rows, to_json(&job))
        }
    }

    #[test]
    fn bytes_written_grow_no_faster_than_the_spans() {
        let mut rows = JobRows::default();
        let mut job = job(256);
        let mut bytes = 0;
        let mut store = |job: &Job| {
            bytes += rows
                .encode(job.clone())
                .iter()
                .map(|(_, value)| value.iter().flatten().count())
                .sum::<usize>();
        };
        store(&job);
        for index in 0..job.tasks.len() {
            job.tasks[index].state = TaskState::Leased { node: "n".into(), until_unix_ms: 1 };
            store(&job);
        }
        for index in 0..job.tasks.len() {
            job.extend_leases(index as u64);
            job.tasks[index].state = TaskState::Done;
            store(&job);
        }
        job.state = JobState::Done;
        store(&job);
        // Each task is written when it is created, leased and done, and at the end.
        assert!(bytes < 5 * to_json(&job).len(), "{bytes} bytes");
    }

    #[test]
    fn every_write_leaves_the_latest_state() {
        for seed in 0..20 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let mut rows = JobRows::default();
            let mut store = Store::default();
            let mut job = job(random.random_range(5..15));
            for _ in 0..100 {
                let index = random.random_range(0..job.tasks.len());
                match random.random_range(0..100) {
                    0 => job.snapshots += 1,
                    1 => job.tasks.truncate(index + 1),
                    2..10 => job.tasks.push(task()),
                    10..15 => {}
                    15..20 if !store.0.is_empty() => rows = store.load().0,
                    _ => job.tasks[index].attempt += 1,
                }
                for write in rows.encode(job.clone()) {
                    store.write(write);
                    assert_eq!(store.load().1, to_json(&job), "seed {seed}");
                }
                assert!(store.0.len() <= 1 + CHANGES_PER_TASK_MAX * job.tasks.len(), "seed {seed}");
            }
            job.state = JobState::Done;
            rows.encode(job.clone()).into_iter().for_each(|write| store.write(write));
            assert_eq!(store.0, [("job/j".to_string(), to_json(&job))].into());
            assert!(rows.stored.is_empty());
        }
    }

    #[test]
    fn changes_do_not_apply_to_a_row_that_an_earlier_release_has_replaced() {
        let mut rows = JobRows::default();
        let mut store = Store::default();
        let mut job = job(20);
        for attempt in 0..2 {
            job.tasks[0].attempt = attempt;
            rows.encode(job.clone()).into_iter().for_each(|write| store.write(write));
        }
        let change = store.0.keys().nth(1).unwrap().clone();
        assert!(!store.load().0.is_obsolete(&change));
        job.tasks[0].attempt = 5;
        store.write(("job/j".into(), Some(to_json(&job))));
        assert_eq!(store.load().1, to_json(&job));
        assert!(store.load().0.is_obsolete(&change));
    }
}
