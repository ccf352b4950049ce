//! The handlers of the coordinator's gRPC methods.

use super::scope::{Scope, authorize_batch, authorize_job, in_scope, may_see_batch};
use super::{Coordinator, TRACES_MAX, store_unavailable};
use crate::schedule::Scheduler;
use crate::service::rows::{job_row, page};
use crate::work::batch;
use crate::work::job::Job;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::telemetry;
use heddle_proto::v1::coordinator_server::Coordinator as Service;
use heddle_proto::wire::{BatchState, JobState};
use heddle_proto::{RecordingId, v1};
use prost::Message as _;
use std::collections::HashSet;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// The maximum time for which a lease request waits for work.
const LEASE_WAIT_MS_MAX: u64 = 5000;
/// The maximum size of one message of a batch submission. Each message is stored as one row.
const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The maximum number of messages in a batch submission.
const MESSAGES_MAX: usize = 1000;

type Rows<T> = ReceiverStream<Result<T, Status>>;

fn check_id(id: &str) -> Result<(), Status> {
    if id.is_empty() || id.len() > 64 || !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(Status::invalid_argument(
            "a job or batch id must have 1 to 64 letters, digits or dashes",
        ));
    }
    Ok(())
}

impl Coordinator {
    /// Remembers the current request's trace context, so that the tasks of the job or batch `id` join that
    /// trace.
    pub(super) fn remember_trace(&self, id: &str) {
        let trace = telemetry::current();
        if trace.is_empty() {
            return;
        }
        let mut traces = self.traces();
        if traces.len() >= TRACES_MAX {
            traces.clear();
        }
        traces.insert(id.into(), trace);
    }

    /// Returns whether the coordinator has run for less than one lease period, in which case some nodes may
    /// not have registered yet.
    pub(super) fn is_starting_up(&self) -> bool {
        self.started.elapsed() < Duration::from_millis(self.lease_ms)
    }

    /// Authorizes and starts a batch, unless it already exists. Returns its id.
    pub(super) async fn submit_batch_as(
        &self,
        caller: &Caller,
        requests: Vec<v1::BatchRequest>,
    ) -> Result<String, Status> {
        let id = requests
            .first()
            .and_then(|part| part.plan.as_ref())
            .map(|plan| plan.id.clone())
            .unwrap_or_default();
        check_id(&id)?;
        caller.touches(&id);
        authorize_batch(caller, &requests)?;
        let _claim = self.submissions.claim(&id).await;
        // Wait for pending writes, because an interrupted submission of this batch may have queued rows that
        // are not in the store yet.
        self.read_durable(|_| ()).await?;
        if self.batch_row(&id).await?.is_some() {
            return Ok(id);
        }
        if let scope @ Some(_) = &self.scope(caller).await? {
            let mut recordings = requests.iter().flat_map(|part| &part.entries).map(|entry| &entry.recording);
            if !recordings.all(|id| RecordingId::from_slice(id).is_ok_and(|id| in_scope(scope, id))) {
                return Err(Status::permission_denied(
                    "the batch has recordings outside the caller's label scope",
                ));
            }
        }
        self.remember_trace(&id);
        let only = caller.only().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone()));
        self.start_batch(requests, only.collect()).await?;
        Ok(id)
    }

    /// Returns the current state of the batches that the caller may see, oldest first: all, or the one with this id.
    pub(super) async fn current_batches(
        &self,
        caller: &Caller,
        id: &str,
    ) -> Result<Vec<v1::BatchRow>, Status> {
        let mut batches = match id.is_empty() {
            true => self.batch_rows("").await?,
            false => self.batch_row(id).await?.into_iter().collect(),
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

    /// Streams the results of a batch until the batch ends or the client disconnects.
    async fn send_results(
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
        let batch = self.batch_row(id).await?.ok_or_else(|| Status::not_found(format!("no batch {id}")))?;
        let _gone = rows.send(Ok(v1::ResultsReply { batch: Some(batch), ..Default::default() })).await;
        Ok(())
    }

    /// Returns the messages that submitted a batch. Fails unless the caller may access all of the batch's
    /// recordings.
    pub(super) async fn stored_submission(
        &self,
        id: &str,
        scope: &Scope,
    ) -> Result<Vec<v1::BatchRequest>, Status> {
        let rows = self.store.meta_scan(&batch::entries_prefix(id)).await;
        let rows = rows.map_err(store_unavailable)?;
        let requests = rows.iter().map(|row| v1::BatchRequest::decode(&row.value[..]));
        let requests: Vec<v1::BatchRequest> =
            requests.collect::<Result<_, _>>().map_err(|error| Status::data_loss(error.to_string()))?;
        let mut entries = requests.iter().flat_map(|part| &part.entries);
        let may_access_all = entries
            .all(|entry| RecordingId::from_slice(&entry.recording).is_ok_and(|id| in_scope(scope, id)));
        if may_access_all {
            Ok(requests)
        } else {
            Err(Status::permission_denied("the batch has recordings outside the caller's label scope"))
        }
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
            let stored = self.stored_results(id, next).await?;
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

#[tonic::async_trait]
impl Service for Coordinator {
    type WatchStream = Rows<v1::JobRow>;
    type ResultsStream = Rows<v1::ResultsReply>;
    type ConsoleStream = Rows<v1::ConsoleReply>;

    async fn submit(&self, request: Request<v1::SubmitRequest>) -> Result<Response<v1::SubmitReply>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let id = request.id.clone();
        caller.touches(&id);
        authorize_job(&caller, &request)?;
        check_id(&id)?;
        self.submit_job(&caller, request).await?;
        Ok(Response::new(v1::SubmitReply { id }))
    }

    async fn submit_batch(
        &self,
        request: Request<Streaming<v1::BatchRequest>>,
    ) -> Result<Response<v1::SubmitReply>, Status> {
        let caller = Caller::of(&request);
        let mut parts = request.into_inner();
        let mut requests = vec![];
        let mut entries = 0;
        while let Some(part) = parts.message().await? {
            entries += part.entries.len();
            if part.encoded_len() > MESSAGE_BYTES_MAX
                || entries > batch::JOBS_MAX
                || requests.len() >= MESSAGES_MAX
            {
                return Err(Status::invalid_argument(format!(
                    "the batch is too large: the limits are {} recordings, {MESSAGES_MAX} messages and {MESSAGE_BYTES_MAX} bytes per message",
                    batch::JOBS_MAX
                )));
            }
            requests.push(part);
        }
        Ok(Response::new(v1::SubmitReply { id: self.submit_batch_as(&caller, requests).await? }))
    }

    async fn batches(
        &self,
        request: Request<v1::BatchesRequest>,
    ) -> Result<Response<v1::BatchesReply>, Status> {
        let caller = Caller::of(&request);
        let batches = self.current_batches(&caller, &request.get_ref().id).await?;
        Ok(Response::new(v1::BatchesReply { batches }))
    }

    async fn results(
        &self,
        request: Request<v1::ResultsRequest>,
    ) -> Result<Response<Self::ResultsStream>, Status> {
        let caller = Caller::of(&request);
        let scope = self.scope(&caller).await?;
        let row = self.batch_row(&request.get_ref().batch).await?;
        if !row.is_some_and(|row| may_see_batch(&caller, &row)) {
            return Err(Status::not_found(format!("no batch {:?}", request.get_ref().batch)));
        }
        let v1::ResultsRequest { batch: id, told: wants_submission } = request.into_inner();
        let requests = if wants_submission { self.stored_submission(&id, &scope).await? } else { vec![] };
        let (sender, rows) = mpsc::channel(4);
        let coordinator = self.clone();
        tokio::spawn(async move {
            for part in requests {
                if sender.send(Ok(v1::ResultsReply { told: Some(part), ..Default::default() })).await.is_err()
                {
                    return;
                }
            }
            if let Err(status) = coordinator.send_results(&id, &scope, &sender).await {
                let _gone = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(rows)))
    }

    async fn jobs(&self, request: Request<v1::JobsRequest>) -> Result<Response<v1::JobsReply>, Status> {
        let caller = Caller::of(&request);
        let v1::JobsRequest { id, after, batch } = request.into_inner();
        let scope = self.scope(&caller).await?;
        let is_visible = |job: &Job| in_scope(&scope, job.recording);
        if !id.is_empty() {
            let job = self.job(&id).await?.filter(|job| job.id > after && is_visible(job));
            return Ok(Response::new(page(job.iter().map(job_row))));
        }
        if !batch.is_empty() {
            let (from, _) = batch::parse_job_id(&after)
                .map_or((0, 0), |(_, number)| batch::row_and_index(number.saturating_add(1)));
            let rows = self.stored_results(&batch, from).await?;
            let jobs = rows.into_iter().flat_map(|(_, jobs)| jobs).flatten();
            let mut jobs: Vec<Job> = jobs.filter(|job| job.id > after && is_visible(job)).collect();
            let is_last = jobs.is_empty();
            if is_last {
                // All stored results have been listed. Send the running jobs as the last page, even those
                // whose ids sort before `after`.
                jobs = self.scheduler().running_jobs(&batch).filter(|job| is_visible(job)).cloned().collect();
            }
            let reply = page(jobs.iter().map(job_row));
            return Ok(Response::new(v1::JobsReply { more: !is_last, ..reply }));
        }
        let mut all = vec![];
        let mut after = after;
        loop {
            let (jobs, more) = self.single_jobs(&after).await?;
            after = jobs.last().map(|job| job.id.clone()).unwrap_or_default();
            all.extend(jobs.into_iter().filter(&is_visible));
            // Skip pages in which the caller may see no job. The client continues after the last job that it
            // received, so it cannot continue from an empty page.
            if !all.is_empty() || !more {
                let reply = page(all.iter().map(job_row));
                return Ok(Response::new(v1::JobsReply { more: reply.more || more, ..reply }));
            }
        }
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let caller = Caller::of(&request);
        let id = request.into_inner().id;
        let scope = self.scope(&caller).await?;
        let (sender, rows) = mpsc::channel(4);
        let coordinator = self.clone();
        tokio::spawn(async move {
            let mut written = coordinator.commits.subscribe();
            let mut last = None;
            loop {
                written.mark_unchanged();
                let job = match coordinator.job(&id).await {
                    Ok(job) => job.filter(|job| in_scope(&scope, job.recording)),
                    Err(status) => {
                        let _gone = sender.send(Err(status)).await;
                        return;
                    }
                };
                let row = job.as_ref().map(job_row).ok_or_else(|| Status::not_found(format!("no job {id}")));
                let is_last = row.as_ref().map_or(true, |row| row.state != JobState::Running);
                // Every write wakes this loop, so send the job only if it has changed.
                if row.as_ref().ok() != last.as_ref() || is_last {
                    last = row.as_ref().ok().cloned();
                    if sender.send(row).await.is_err() {
                        return;
                    }
                }
                if is_last || written.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(rows)))
    }

    async fn cancel(&self, request: Request<v1::CancelRequest>) -> Result<Response<v1::CancelReply>, Status> {
        let caller = Caller::of(&request);
        let v1::CancelRequest { job, batch } = request.into_inner();
        if job.is_empty() && batch.is_empty() {
            return Err(Status::invalid_argument("the request must name a job or a batch to cancel"));
        }
        let name = if batch.is_empty() { &job } else { &batch };
        caller.touches(name);
        let manages_policies = caller.has(Role::Operator) && caller.only().is_none();
        if !manages_policies && policy_of_batch(name).is_some() {
            return Err(Status::permission_denied(format!(
                "{name} belongs to a policy, so cancelling it needs the role {} without a label scope",
                Role::Operator
            )));
        }
        let scope = self.scope(&caller).await?;
        let is_selected = |other: &Job| {
            let is_named = if batch.is_empty() { other.id == job } else { other.batch == batch };
            is_named
                && in_scope(&scope, other.recording)
                && (manages_policies || policy_of_batch(&other.batch).is_none())
        };
        let cancelled = self.change(|scheduler| {
            // A caller without access to all of a batch's recordings cancels only the running jobs that it
            // may access.
            let live = scheduler.batches().get(&batch);
            let may_access_all =
                live.is_some_and(|live| live.all_recordings().all(|id| in_scope(&scope, id)));
            let whole = if may_access_all { scheduler.cancel_batch(&batch) } else { 0 };
            (whole + scheduler.cancel(is_selected), may_access_all)
        });
        let (cancelled, is_whole_batch) = cancelled.await?;
        if is_whole_batch {
            self.wait_until_ended(&batch).await;
        }
        // Report at least 1 if the whole batch was cancelled, because clients take 0 to mean that nothing was
        // running. The count can be 0 for a running batch if one of its hunts has ended and the next has not
        // started.
        Ok(Response::new(v1::CancelReply { cancelled: cancelled.max(is_whole_batch.into()) }))
    }

    async fn findings(
        &self,
        request: Request<v1::FindingsRequest>,
    ) -> Result<Response<v1::FindingsReply>, Status> {
        let caller = Caller::of(&request);
        self.read_findings(&caller, &request.get_ref().batch).await.map(Response::new)
    }

    async fn accept_findings(
        &self,
        request: Request<v1::AcceptFindingsRequest>,
    ) -> Result<Response<v1::AcceptFindingsReply>, Status> {
        let caller = Caller::of(&request);
        caller.touches(&request.get_ref().batch);
        self.write_acceptance(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        self.proxy_console(request.into_inner()).await.map(Response::new)
    }

    async fn note(&self, request: Request<v1::NoteRequest>) -> Result<Response<v1::NoteReply>, Status> {
        let caller = Caller::of(&request);
        caller.touches(&request.get_ref().key);
        self.write_note(&caller, request.into_inner()).await.map(|()| Response::new(v1::NoteReply {}))
    }

    async fn notes(&self, request: Request<v1::NotesRequest>) -> Result<Response<v1::NotesReply>, Status> {
        let caller = Caller::of(&request);
        self.read_notes(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        let request = request.into_inner();
        let now = self.now();
        let handle = |scheduler: &mut Scheduler| scheduler.handle_heartbeat(&request, now);
        let (cancelled, _) = if request.leaves { self.apply_and_wake(handle) } else { self.apply(handle) };
        Ok(Response::new(v1::HeartbeatReply { epoch: self.epoch, lease_ms: self.lease_ms, cancelled }))
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::LeaseReply>, Status> {
        let request = request.into_inner();
        let wait = Duration::from_millis(request.wait_ms.min(LEASE_WAIT_MS_MAX));
        let builds = [&request.builds[..], &request.former_builds].concat();
        let lease = || {
            // Lease nothing while the store rejects writes, because the results could not be stored.
            self.commits.can_write().ok()?;
            // Read the clock only after locking the scheduler. The lease need not be durable before the
            // reply, because after a failover the node's heartbeat reports the lease to the new coordinator.
            let (tasks, _) = self.apply(|scheduler| scheduler.lease(&request, self.epoch, self.now()));
            (!tasks.is_empty()).then_some(tasks)
        };
        let mut tasks = self.idle_nodes.wait(&builds, wait, lease).await.unwrap_or_default();
        for task in &mut tasks {
            let traces = self.traces();
            let batch = batch::parse_job_id(&task.job).map_or("", |(batch, _)| batch);
            if let Some(trace) = traces.get(&task.job).or_else(|| traces.get(batch)) {
                let span = tracing::info_span!("lease", job = task.job, task = task.index);
                telemetry::follow(&span, trace);
                task.traceparent = span.in_scope(telemetry::current);
            }
        }
        let mut tasks = tasks.into_iter();
        Ok(Response::new(v1::LeaseReply { task: tasks.next(), more: tasks.collect() }))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<v1::ReportReply>, Status> {
        let mut first = request.into_inner();
        let more = std::mem::take(&mut first.more);
        let taken = more.len() as u32 + 1;
        let counted = self.change(|scheduler| {
            let counted = scheduler.handle_report(&first);
            for report in &more {
                scheduler.handle_report(report);
            }
            counted
        });
        Ok(Response::new(v1::ReportReply { counted: counted.await?, taken }))
    }

    async fn nodes(&self, _: Request<v1::NodesRequest>) -> Result<Response<v1::NodesReply>, Status> {
        Ok(Response::new(v1::NodesReply { nodes: self.node_rows() }))
    }

    async fn recording(
        &self,
        request: Request<v1::RecordingRequest>,
    ) -> Result<Response<v1::RecordingReply>, Status> {
        let r = request.into_inner();
        let id =
            RecordingId::from_slice(&r.recording).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let fenced = self.recorders.lock().await.handle_heartbeat(id, r.epoch, self.now());
        Ok(Response::new(v1::RecordingReply { fenced, silence_ms: self.lease_ms }))
    }

    async fn info(&self, _: Request<v1::InfoRequest>) -> Result<Response<v1::InfoReply>, Status> {
        let replicas = self.store.addresses();
        let mut response = Response::new(v1::InfoReply { replicas, epoch: self.epoch });
        if let Some(url) = self.public_url.as_ref().and_then(|url| url.parse().ok()) {
            response.metadata_mut().insert(heddle_link::web::PUBLIC_URL_KEY, url);
        }
        Ok(self.tunnels.with_instances(response))
    }
}
