//! Writes the coordinator's changes to the store with group commit: while one group of rows is being written,
//! new changes collect in the next group.

use super::job_rows::{JobRows, Write};
use super::stop::StopSignal;
use super::stored_notes::{replay_result_rows, serial_row, verification_row};
use crate::schedule::Changes;
use crate::service::note_summary::NoteSummary;
use crate::work::batch::{self, ResultsRow, encode_results};
use crate::work::job::Job;
use heddle_link::clock::unix_ms;
use heddle_proto::v1;
use heddle_store::{StoreClient, StoreError};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tonic::Status;

/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a group of writes that is not urgent waits for more changes. Fifty results of a batch share a
/// row, so waiting lets one write store several results.
const LINGER: Duration = Duration::from_millis(20);
/// The maximum total size of the values in one write.
const GROUP_BYTES: usize = 4 << 20;
/// The maximum total size of the keys in one write. The store accepts up to 512 KiB.
const KEYS_BYTES: usize = 128 << 10;

/// A row that is waiting to be written. It is encoded only when it is written, because a newer version may
/// replace it first.
enum Row {
    Job(Box<Job>),
    Results(ResultsRow),
    Batch(Box<v1::BatchRow>),
    Encoded(Vec<u8>),
    Deleted,
}

impl Row {
    fn encode(self, key: String, job_rows: &mut JobRows) -> Vec<Write> {
        let value = match self {
            Row::Job(job) => return job_rows.encode(*job),
            Row::Results(jobs) => Some(encode_results(&jobs)),
            Row::Batch(row) => Some(row.encode_to_vec()),
            Row::Encoded(bytes) => Some(bytes),
            Row::Deleted => None,
        };
        vec![(key, value)]
    }
}

#[derive(Default)]
struct PendingGroup {
    /// The rows of the next group. They are written in key order, which puts a batch's row after its entries
    /// and results.
    rows: BTreeMap<String, Row>,
    /// The number of the last group whose write has started.
    group: u64,
    /// Whether the group must be written immediately, because a client is waiting for it.
    is_urgent: bool,
}

/// The queue of rows to write to the store. Clones share the queue.
#[derive(Clone)]
pub(super) struct Commits {
    store: StoreClient,
    epoch: u64,
    pending: Arc<Mutex<PendingGroup>>,
    wake: Arc<Notify>,
    /// The number of the last group that is durable.
    written: Arc<watch::Sender<u64>>,
    /// The reason why the store currently rejects writes, or `None` if it accepts them.
    write_error: Arc<watch::Sender<Option<String>>>,
    stop: StopSignal,
    note_summary: Arc<Mutex<NoteSummary>>,
    job_rows: Arc<Mutex<JobRows>>,
}

impl Commits {
    pub(super) fn new(store: StoreClient, epoch: u64, stop: StopSignal) -> Commits {
        let commits = Commits {
            store,
            epoch,
            pending: Arc::default(),
            wake: Arc::default(),
            written: Arc::new(watch::channel(0).0),
            write_error: Arc::new(watch::channel(None).0),
            stop,
            note_summary: Arc::default(),
            job_rows: Arc::default(),
        };
        tokio::spawn(commits.clone().write());
        commits
    }

    fn enqueue(&self, rows: impl Iterator<Item = (String, Row)>, is_urgent: bool) -> u64 {
        let mut pending = self.pending.lock();
        let before = pending.rows.len();
        pending.rows.extend(rows);
        pending.is_urgent |= is_urgent && !pending.rows.is_empty();
        if before == 0 && !pending.rows.is_empty() {
            self.wake.notify_one();
        }
        pending.group + u64::from(!pending.rows.is_empty())
    }

    /// Queues the scheduler's changes and returns their commit group. Callers must add changes in the order
    /// in which they were made.
    pub(super) fn add(&self, changes: Changes) -> u64 {
        let is_urgent =
            !changes.jobs.is_empty() || !changes.batches.is_empty() || !changes.hunting.is_empty();
        let jobs = changes.jobs.into_iter().map(|job| (format!("job/{}", job.id), Row::Job(Box::new(job))));
        let results = changes.results.into_iter().map(|(key, jobs)| (key, Row::Results(jobs)));
        let batches = changes.batches.into_iter().map(|row| {
            let id = row.plan.as_ref().map(|plan| plan.id.as_str()).unwrap_or_default();
            (format!("{}{id}", batch::KEY), Row::Batch(Box::new(row)))
        });
        let judged = changes.judged.iter().flat_map(replay_result_rows);
        let judged = judged.chain(changes.verified.iter().map(verification_row));
        let judged = judged.chain(changes.serial.iter().copied().map(serial_row));
        let judged = judged.map(|(key, value)| (key, Row::Encoded(value)));
        let hunting = changes.hunting.into_iter().map(|(id, hunting)| {
            let encode = |hunting| {
                Row::Encoded(serde_json::to_vec(&hunting).expect("cannot encode `Hunting` as JSON"))
            };
            (format!("{}{id}", batch::HUNTING_KEY), hunting.map_or(Row::Deleted, encode))
        });
        self.enqueue(jobs.chain(results).chain(batches).chain(judged).chain(hunting), is_urgent)
    }

    /// Returns the stored state of the jobs, into which a new coordinator loads their rows.
    pub(super) fn job_rows(&self) -> &Mutex<JobRows> {
        &self.job_rows
    }

    /// Queues rows that are already encoded, and returns their commit group.
    pub(super) fn add_encoded(&self, rows: impl Iterator<Item = (String, Vec<u8>)>) -> u64 {
        self.enqueue(rows.map(|(key, bytes)| (key, Row::Encoded(bytes))), true)
    }

    /// Queues the deletion of rows, and returns their commit group.
    pub(super) fn delete(&self, keys: impl Iterator<Item = String>) -> u64 {
        self.enqueue(keys.map(|key| (key, Row::Deleted)), true)
    }

    /// Writes a row, or deletes it if `value` is `None`, and waits until the change is durable.
    pub(super) async fn put_row(&self, key: String, value: Option<Vec<u8>>) -> Result<(), Status> {
        self.can_write()?;
        let group = match value {
            Some(value) => self.add_encoded([(key, value)].into_iter()),
            None => self.delete([key].into_iter()),
        };
        self.written(group).await
    }

    /// Fails while the store rejects writes, because a change made now could be lost.
    pub(super) fn can_write(&self) -> Result<(), Status> {
        match &*self.write_error.borrow() {
            Some(reason) => {
                Err(Status::unavailable(format!("the coordinator is waiting for the store: {reason}")))
            }
            None => Ok(()),
        }
    }

    /// Waits until a group is durable on a majority of the store's replicas. Fails if the coordinator stops
    /// first.
    pub(super) async fn written(&self, group: u64) -> Result<(), Status> {
        let mut written = self.written.subscribe();
        tokio::select! {
            biased;
            _ = written.wait_for(|written| *written >= group) => Ok(()),
            reason = self.stop.raised() => Err(Status::unavailable(reason)),
        }
    }

    /// Returns a receiver that is notified whenever a group has been written.
    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        self.written.subscribe()
    }

    /// Returns the summary of the notes, which every write updates.
    pub(super) fn note_summary(&self) -> &Mutex<NoteSummary> {
        &self.note_summary
    }

    async fn write(self) {
        loop {
            self.wake.notified().await;
            loop {
                if !self.pending.lock().is_urgent {
                    tokio::time::sleep(LINGER).await;
                }
                let (rows, group) = {
                    let mut pending = self.pending.lock();
                    if pending.rows.is_empty() {
                        break;
                    }
                    pending.group += 1;
                    pending.is_urgent = false;
                    (std::mem::take(&mut pending.rows), pending.group)
                };
                let writes =
                    rows.into_iter().flat_map(|(key, row)| row.encode(key, &mut self.job_rows.lock()));
                if !self.write_group(writes).await {
                    return;
                }
                self.written.send_replace(group);
            }
        }
    }

    /// Writes a group, in several requests if it is large. Returns false if this coordinator must stop.
    async fn write_group(&self, writes: impl Iterator<Item = Write>) -> bool {
        let mut puts = vec![];
        let mut deletes = vec![];
        let mut bytes = 0;
        let mut keys = 0;
        for (key, value) in writes {
            let more = value.as_ref().map_or(0, Vec::len);
            if keys > 0 && (bytes + more > GROUP_BYTES || keys + key.len() > KEYS_BYTES) {
                if !self.put(std::mem::take(&mut puts), std::mem::take(&mut deletes)).await {
                    return false;
                }
                bytes = 0;
                keys = 0;
            }
            bytes += more;
            keys += key.len();
            match value {
                Some(value) => puts.push(v1::MetaRow { key, value: value.into() }),
                None => deletes.push(key),
            }
        }
        self.put(puts, deletes).await
    }

    async fn put(&self, puts: Vec<v1::MetaRow>, deletes: Vec<String>) -> bool {
        while let Err(error) = self.store.meta_write(self.epoch, puts.clone(), deletes.clone()).await {
            // On a permanent error, stop and discard the state in memory. The next coordinator starts from
            // the stored rows.
            let reason = match &error {
                StoreError::Fenced(_) => "another coordinator has taken over".to_string(),
                // Retry, because a full store or a lost majority is usually temporary.
                StoreError::Full(_) | StoreError::Unavailable(_) => {
                    if self.write_error.borrow().is_none() {
                        let first = puts.first().map(|row| row.key.as_str());
                        tracing::warn!(%error, first, "cannot write to the store; retrying");
                    }
                    self.write_error.send_replace(Some(error.to_string()));
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                other => format!("cannot write jobs to the store: {other}"),
            };
            self.stop.raise(reason);
            return false;
        }
        self.note_summary.lock().apply_write(&puts, &deletes, unix_ms());
        self.write_error.send_if_modified(|write_error| write_error.take().is_some());
        true
    }
}
