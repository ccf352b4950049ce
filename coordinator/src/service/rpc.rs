//! The handlers of the coordinator's gRPC methods.

use super::Coordinator;
use super::rows::job_row;
use super::scope::{authorize_job, in_scope, may_see_batch, read_scope};
use super::stored::{batch_row, stored_results, stored_submission};
use super::submit::check_id;
use crate::service::rows::page;
use crate::work::batch;
use crate::work::job::Job;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::v1::coordinator_server::Coordinator as Service;
use heddle_proto::wire::JobState;
use heddle_proto::{RecordingId, v1};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// The maximum size of one message of a batch submission. Each message is stored as one row.
const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The maximum number of messages in a batch submission.
const MESSAGES_MAX: usize = 1000;

type Rows<T> = ReceiverStream<Result<T, Status>>;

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
        self.submitter.submit_job(&caller, request).await?;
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
        Ok(Response::new(v1::SubmitReply { id: self.submitter.submit_batch_as(&caller, requests).await? }))
    }

    async fn batches(
        &self,
        request: Request<v1::BatchesRequest>,
    ) -> Result<Response<v1::BatchesReply>, Status> {
        let caller = Caller::of(&request);
        let batches = self.jobs.current_batches(&caller, &request.get_ref().id).await?;
        Ok(Response::new(v1::BatchesReply { batches }))
    }

    async fn results(
        &self,
        request: Request<v1::ResultsRequest>,
    ) -> Result<Response<Self::ResultsStream>, Status> {
        let caller = Caller::of(&request);
        let scope = read_scope(&self.store, &caller).await?;
        let row = batch_row(&self.store, &request.get_ref().batch).await?;
        if !row.is_some_and(|row| may_see_batch(&caller, &row)) {
            return Err(Status::not_found(format!("no batch {:?}", request.get_ref().batch)));
        }
        let v1::ResultsRequest { batch: id, told: wants_submission } = request.into_inner();
        let requests =
            if wants_submission { stored_submission(&self.store, &id, &scope).await? } else { vec![] };
        let (sender, rows) = mpsc::channel(4);
        let jobs = self.jobs.clone();
        tokio::spawn(async move {
            for part in requests {
                if sender.send(Ok(v1::ResultsReply { told: Some(part), ..Default::default() })).await.is_err()
                {
                    return;
                }
            }
            if let Err(status) = jobs.send_results(&id, &scope, &sender).await {
                let _gone = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(rows)))
    }

    async fn jobs(&self, request: Request<v1::JobsRequest>) -> Result<Response<v1::JobsReply>, Status> {
        let caller = Caller::of(&request);
        let v1::JobsRequest { id, after, batch } = request.into_inner();
        let scope = read_scope(&self.store, &caller).await?;
        let is_visible = |job: &Job| in_scope(&scope, job.recording);
        if !id.is_empty() {
            let job = self.jobs.job(&id).await?.filter(|job| job.id > after && is_visible(job));
            return Ok(Response::new(page(job.iter().map(job_row))));
        }
        if !batch.is_empty() {
            let (from, _) = batch::parse_job_id(&after)
                .map_or((0, 0), |(_, number)| batch::row_and_index(number.saturating_add(1)));
            let rows = stored_results(&self.store, &batch, from).await?;
            let jobs = rows.into_iter().flat_map(|(_, jobs)| jobs).flatten();
            let mut jobs: Vec<Job> = jobs.filter(|job| job.id > after && is_visible(job)).collect();
            let is_last = jobs.is_empty();
            if is_last {
                // All stored results have been listed. Send the running jobs as the last page, even those
                // whose ids sort before `after`.
                jobs = self
                    .jobs
                    .scheduler()
                    .running_jobs(&batch)
                    .filter(|job| is_visible(job))
                    .cloned()
                    .collect();
            }
            let reply = page(jobs.iter().map(job_row));
            return Ok(Response::new(v1::JobsReply { more: !is_last, ..reply }));
        }
        let mut all = vec![];
        let mut after = after;
        loop {
            let (jobs, more) = self.jobs.single_jobs(&after).await?;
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
        let scope = read_scope(&self.store, &caller).await?;
        let (sender, rows) = mpsc::channel(4);
        let jobs = self.jobs.clone();
        let commits = self.commits.clone();
        tokio::spawn(async move {
            let mut written = commits.subscribe();
            let mut last = None;
            loop {
                written.mark_unchanged();
                let job = match jobs.job(&id).await {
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
        let scope = read_scope(&self.store, &caller).await?;
        let is_selected = |other: &Job| {
            let is_named = if batch.is_empty() { other.id == job } else { other.batch == batch };
            is_named
                && in_scope(&scope, other.recording)
                && (manages_policies || policy_of_batch(&other.batch).is_none())
        };
        let cancelled = self.dispatcher.change(|scheduler| {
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
            self.jobs.wait_until_ended(&batch).await;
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
        self.findings.read_findings(&caller, &request.get_ref().batch).await.map(Response::new)
    }

    async fn accept_findings(
        &self,
        request: Request<v1::AcceptFindingsRequest>,
    ) -> Result<Response<v1::AcceptFindingsReply>, Status> {
        let caller = Caller::of(&request);
        caller.touches(&request.get_ref().batch);
        self.findings.write_acceptance(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        self.consoles.proxy(request.into_inner()).await.map(Response::new)
    }

    async fn note(&self, request: Request<v1::NoteRequest>) -> Result<Response<v1::NoteReply>, Status> {
        let caller = Caller::of(&request);
        caller.touches(&request.get_ref().key);
        self.notes.write_note(&caller, request.into_inner()).await.map(|()| Response::new(v1::NoteReply {}))
    }

    async fn notes(&self, request: Request<v1::NotesRequest>) -> Result<Response<v1::NotesReply>, Status> {
        let caller = Caller::of(&request);
        self.notes.read_notes(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        let cancelled = self.dispatcher.heartbeat(request.get_ref());
        Ok(Response::new(v1::HeartbeatReply { epoch: self.epoch, lease_ms: self.jobs.lease_ms(), cancelled }))
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::LeaseReply>, Status> {
        let mut tasks = self.dispatcher.lease(request.get_ref(), self.epoch).await;
        self.submitter.continue_traces(&mut tasks);
        let mut tasks = tasks.into_iter();
        Ok(Response::new(v1::LeaseReply { task: tasks.next(), more: tasks.collect() }))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<v1::ReportReply>, Status> {
        let mut first = request.into_inner();
        let more = std::mem::take(&mut first.more);
        let taken = more.len() as u32 + 1;
        for report in more.iter().chain([&first]) {
            self.dispatcher.fail_if_outdated(&report.job).await?;
        }
        let counted = self.dispatcher.change(|scheduler| {
            let counted = scheduler.handle_report(&first);
            for report in &more {
                scheduler.handle_report(report);
            }
            counted
        });
        Ok(Response::new(v1::ReportReply { counted: counted.await?, taken }))
    }

    async fn nodes(&self, _: Request<v1::NodesRequest>) -> Result<Response<v1::NodesReply>, Status> {
        let mut response = Response::new(v1::NodesReply { nodes: self.jobs.node_rows() });
        if self.jobs.waits_for_nodes() {
            response.metadata_mut().insert(heddle_coordinator_client::WAITS_FOR_NODES_KEY, 1.into());
        }
        Ok(response)
    }

    async fn recording(
        &self,
        request: Request<v1::RecordingRequest>,
    ) -> Result<Response<v1::RecordingReply>, Status> {
        let r = request.into_inner();
        let id =
            RecordingId::from_slice(&r.recording).map_err(|e| Status::invalid_argument(e.to_string()))?;
        self.recorders.lock().await.handle_heartbeat(id, self.jobs.now());
        Ok(Response::new(v1::RecordingReply { fenced: false, silence_ms: self.jobs.lease_ms() }))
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
