//! Reads the current state of jobs, batches and nodes: from the scheduler while they run, and otherwise from the store.

use super::batch_index::{Index, IndexCache, sorted};
use super::commits::Commits;
use super::rows::job_row;
use super::scope::{Scope, in_scope, may_see_batch};
use super::store_unavailable;
use super::stored::{batch_row, batch_rows, stored_results};
use super::stored_notes::serial_row;
use crate::schedule::Scheduler;
use crate::work::batch;
use crate::work::job::Job;
use crate::work::summary::Summary;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::view::BatchView;
use heddle_proto::wire::{BatchState, JobState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

/// The jobs, batches and nodes of the cluster. This type never changes the scheduler.
pub(super) struct Jobs {
    store: StoreClient,
    commits: Commits,
    scheduler: Arc<Mutex<Scheduler>>,
    lease_ms: u64,
    started: Instant,
    started_unix_ms: u64,
    indexes: IndexCache,
}

impl Jobs {
    pub(super) fn new(
        store: StoreClient,
        commits: Commits,
        scheduler: Arc<Mutex<Scheduler>>,
        lease_ms: u64,
    ) -> Jobs {
        Jobs {
            store,
            commits,
            scheduler,
            lease_ms,
            started: Instant::now(),
            started_unix_ms: unix_ms(),
            indexes: IndexCache::default(),
        }
    }

    /// Locks the scheduler for reading. Never hold the guard across an await; wait for a write only after releasing it.
    pub(super) fn scheduler(&self) -> impl Deref<Target = Scheduler> {
        self.scheduler.lock()
    }

    pub(super) fn lease_ms(&self) -> u64 {
        self.lease_ms
    }

    pub(super) fn indexes(&self) -> &IndexCache {
        &self.indexes
    }

    /// Returns the monotonic time in milliseconds, which leases and heartbeats use. The clock starts from the
    /// Unix time at which the coordinator started, so that the lease expiry times in stored rows read as Unix
    /// times.
    pub(super) fn now(&self) -> u64 {
        self.started_unix_ms + self.started.elapsed().as_millis() as u64
    }

    /// Reads from the scheduler, and waits until the state that was read is durable.
    pub(super) async fn read_durable<T>(&self, read: impl FnOnce(&Scheduler) -> T) -> Result<T, Status> {
        self.commits.can_write()?;
        let (value, group) = {
            let scheduler = self.scheduler();
            (read(&scheduler), self.commits.add(Default::default()))
        };
        self.commits.written(group).await.map(|()| value)
    }

    /// Notes that a recording's snapshots do not replay, so that later work on it is not split.
    pub(super) async fn mark_serial(&self, recording: RecordingId) -> Result<(), Status> {
        let (key, value) = serial_row(recording);
        self.commits.put_row(key, Some(value)).await
    }

    /// Returns whether the coordinator has run for less than one lease period, in which case some nodes may
    /// not have registered yet.
    pub(super) fn is_starting_up(&self) -> bool {
        self.started.elapsed() < Duration::from_millis(self.lease_ms)
    }

    /// Returns whether new work waits for a node, instead of failing because none is ready.
    pub(super) fn waits_for_nodes(&self) -> bool {
        self.scheduler().waits_for_nodes(self.now())
    }

    /// Returns a running or finished job, from memory or else from the store.
    pub(super) async fn job(&self, id: &str) -> Result<Option<Job>, Status> {
        if let Some(job) = self.read_durable(|scheduler| scheduler.jobs().get(id).cloned()).await? {
            return Ok(Some(job));
        }
        if let Some((batch, number)) = batch::parse_job_id(id) {
            let (row, at) = batch::row_and_index(number);
            let rows = stored_results(&self.store, batch, row).await?;
            let jobs = rows.into_iter().find(|(number, _)| *number == row);
            return Ok(jobs.and_then(|(_, jobs)| jobs.into_iter().nth(at).flatten()));
        }
        let key = format!("job/{id}");
        let rows = self.store.meta_scan(&key).await.map_err(store_unavailable)?;
        rows.iter().find(|row| row.key == key).map(read_job).transpose()
    }

    /// Returns one page of the single jobs whose ids sort after `after`, and whether more pages follow.
    pub(super) async fn single_jobs(&self, after: &str) -> Result<(Vec<Job>, bool), Status> {
        let after = if after.is_empty() { String::new() } else { format!("job/{after}") };
        let (rows, more) = self.store.meta_page("job/", &after).await.map_err(store_unavailable)?;
        let mut jobs = rows.iter().map(read_job).collect::<Result<Vec<Job>, _>>()?;
        // Prefer the state in memory for running jobs, because leases are written asynchronously.
        let scheduler = self.scheduler();
        for job in &mut jobs {
            if let Some(live) = scheduler.jobs().get(&job.id).filter(|live| live.state == JobState::Running) {
                *job = live.clone();
            }
        }
        Ok((jobs, more))
    }

    /// Returns the current state of the batches that the caller may see, oldest first: all, or the one with this id.
    pub(super) async fn current_batches(
        &self,
        caller: &Caller,
        id: &str,
    ) -> Result<Vec<v1::BatchRow>, Status> {
        let mut batches = match id.is_empty() {
            true => batch_rows(&self.store, "").await?,
            false => batch_row(&self.store, id).await?.into_iter().collect(),
        };
        let live = self.read_durable(|scheduler| {
            let live = scheduler.batches().iter().map(|(id, batch)| (id.clone(), batch.running_row()));
            live.collect::<std::collections::HashMap<_, _>>()
        });
        let live = live.await?;
        for row in batches.iter_mut().filter(|row| row.state == BatchState::Running) {
            if let Some(now) = row.plan.as_ref().and_then(|plan| live.get(&plan.id)) {
                *row = now.clone();
            }
        }
        batches.retain(|row| may_see_batch(caller, row));
        Ok(batches)
    }

    /// Returns the registered nodes, ordered by name.
    pub(super) fn node_rows(&self) -> Vec<v1::NodeRow> {
        let scheduler = self.scheduler();
        let now = self.now();
        let busy = scheduler.busy();
        let mut nodes: Vec<v1::NodeRow> = scheduler
            .nodes()
            .iter()
            .map(|(name, node)| v1::NodeRow {
                name: name.clone(),
                state: if node.is_quarantined {
                    "quarantined"
                } else if now < node.last_heartbeat_ms + self.lease_ms {
                    "ready"
                } else {
                    "lost"
                }
                .into(),
                builds: node.builds.clone(),
                slots: node.slots,
                busy: busy.get(name.as_str()).copied().unwrap_or_default(),
                done: node.done,
                address: node.address.clone(),
            })
            .collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    pub(super) async fn index(&self, batch: &BatchView) -> Result<Index, Status> {
        let running =
            self.read_durable(|scheduler| Some(scheduler.batches().get(&batch.name)?.summaries.clone()));
        if let Some(index) = running.await?.map(sorted).or_else(|| self.indexes.get(batch)) {
            return Ok(index);
        }
        let mut summaries = vec![];
        let mut next_row = 0;
        loop {
            let rows = stored_results(&self.store, &batch.name, next_row).await?;
            let Some((last, _)) = rows.last() else { break };
            next_row = last + 1;
            for (row, jobs) in rows {
                let summarize = |(number, job): (u32, Option<Job>)| Some(Summary::new(number, &job?));
                summaries.extend((batch::first_entry(row)..).zip(jobs).filter_map(summarize));
            }
        }
        let has_ended = batch.state != BatchState::Running;
        Ok(if has_ended { self.indexes.insert(batch, summaries) } else { sorted(summaries) })
    }

    /// Waits until a cancelled batch has stored its findings and ended, so that the client's next request sees it as
    /// ended. Gives up after a few seconds, because the batch ends whether or not the client waits.
    pub(super) async fn wait_until_ended(&self, batch: &str) {
        let mut written = self.commits.subscribe();
        let ended = async {
            while let Ok(true) = self.read_durable(|scheduler| scheduler.batches().contains_key(batch)).await
            {
                if written.changed().await.is_err() {
                    return;
                }
            }
        };
        let _timed_out = tokio::time::timeout(Duration::from_secs(5), ended).await;
    }

    /// Deletes the rows of a batch that has ended.
    pub(super) async fn delete_batch(&self, id: &str) -> Result<(), Status> {
        let mut keys = vec![];
        for prefix in [batch::entries_prefix(id), batch::results_prefix(id)] {
            let rows = self.store.meta_scan(&prefix).await.map_err(store_unavailable)?;
            keys.extend(rows.into_iter().map(|row| row.key));
        }
        self.commits.written(self.commits.delete(keys.into_iter())).await?;
        // Delete the batch's own row last, so that the next coordinator can finish an interrupted deletion.
        self.commits.written(self.commits.delete([format!("{}{id}", batch::KEY)].into_iter())).await
    }

    /// Streams the results of a batch until the batch ends or the client disconnects.
    pub(super) async fn send_results(
        &self,
        id: &str,
        scope: &Scope,
        rows: &mpsc::Sender<Result<v1::ResultsReply, Status>>,
    ) -> Result<(), Status> {
        let mut written = self.commits.subscribe();
        let mut sent: HashSet<u32> = HashSet::new();
        let mut at: usize = 0;
        let mut must_read_store = true;
        loop {
            written.mark_unchanged();
            if must_read_store {
                self.send_stored(id, scope, &mut sent, rows).await?;
            }
            // Take recently finished jobs from memory. If any of them is no longer in memory, read the
            // results from the store again.
            let live = self.read_durable(|scheduler| {
                let batch = scheduler.batches().get(id)?;
                let ended = batch.ended_after(at);
                let job = |number: &u32| scheduler.jobs().get(&batch::job_id(id, *number)).cloned();
                let jobs = ended.iter().filter(|number| !sent.contains(*number)).map(|n| (*n, job(n)));
                Some((batch.running_row(), at + ended.len(), jobs.collect::<Vec<_>>()))
            });
            let Some((batch, next, jobs)) = live.await? else { break };
            must_read_store = jobs.iter().any(|(_, job)| job.is_none());
            if must_read_store {
                continue;
            }
            at = next;
            sent.extend(jobs.iter().map(|(number, _)| *number));
            let jobs =
                jobs.iter().filter_map(|(_, job)| job.as_ref()).filter(|job| in_scope(scope, job.recording));
            let reply =
                v1::ResultsReply { batch: Some(batch), jobs: jobs.map(job_row).collect(), told: None };
            if rows.send(Ok(reply)).await.is_err() || written.changed().await.is_err() {
                return Ok(());
            }
        }
        self.send_stored(id, scope, &mut sent, rows).await?;
        let batch =
            batch_row(&self.store, id).await?.ok_or_else(|| Status::not_found(format!("no batch {id}")))?;
        let _gone = rows.send(Ok(v1::ResultsReply { batch: Some(batch), ..Default::default() })).await;
        Ok(())
    }

    /// Sends the stored results of a batch that are not in `sent`, and adds them to `sent`.
    async fn send_stored(
        &self,
        id: &str,
        scope: &Scope,
        sent: &mut HashSet<u32>,
        rows: &mpsc::Sender<Result<v1::ResultsReply, Status>>,
    ) -> Result<(), Status> {
        let mut next = 0;
        loop {
            let stored = stored_results(&self.store, id, next).await?;
            let Some((last, _)) = stored.last() else { return Ok(()) };
            next = last + 1;
            for (row, jobs) in stored {
                let jobs =
                    (batch::first_entry(row)..).zip(jobs).filter_map(|(number, job)| Some((number, job?)));
                let jobs =
                    jobs.filter(|(number, job)| sent.insert(*number) && in_scope(scope, job.recording));
                let jobs: Vec<v1::JobRow> = jobs.map(|(_, job)| job_row(&job)).collect();
                if !jobs.is_empty()
                    && rows.send(Ok(v1::ResultsReply { jobs, ..Default::default() })).await.is_err()
                {
                    return Ok(());
                }
            }
        }
    }
}

fn read_job(row: &v1::MetaRow) -> Result<Job, Status> {
    serde_json::from_slice(&row.value)
        .map_err(|error| Status::data_loss(format!("cannot parse row {}: {error}", row.key)))
}
