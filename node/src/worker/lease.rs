//! Leases tasks from the coordinator, runs them, and reports their results.
//!
//! Tasks are leased in advance only while short tasks run. During a long task, they would wait although another node
//! might be idle.

use super::task_build::TaskBuild;
use super::{RETRY_DELAY, Worker, lease_key};
use crate::control::Control;
use crate::error::BackendError;
use crate::host::metrics::METRICS;
use anyhow::anyhow;
use heddle_link::backoff::Backoff;
use heddle_link::{channel, telemetry};
use heddle_proto::archive::MAINTAINER;
use heddle_proto::report::{Conclusion, Explanation, Judgement};
use heddle_proto::v1;
use heddle_proto::verdict::TaskResult;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;
use tonic::Status;
use tracing::{Instrument, Span, info_span};

/// How long the coordinator may hold a lease request while it has no work.
const LEASE_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of short tasks that one request leases.
const TASKS_PER_LEASE_MAX: u32 = 64;
/// How long a node keeps trying to report results, so that a coordinator restart does not lose them.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of long maintenance tasks that a cluster runs at once: one for the archive and one for backups. A node
/// runs this many groups of maintenance tasks, plus one for each slot, so the long tasks never hold up the short ones.
const LONG_MAINTENANCE_MAX: u32 = 2;

impl Worker {
    /// Leases and runs tasks until `is_replaced` returns true. The worker runs one such loop for each slot.
    pub(super) async fn lease_loop(self, is_replaced: impl Fn() -> bool) {
        let mut pending_report = None;
        let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY);
        while !is_replaced() {
            if self.lease_and_run(LEASE_WAIT, &mut pending_report).await.is_err() {
                backoff.wait().await;
            }
        }
    }

    /// Leases the next tasks in advance while short tasks are running, so that the next tasks' data is
    /// already fetched when a slot becomes free.
    pub(super) async fn lease_ahead_loop(self) {
        let mut pending_report = None;
        loop {
            self.slots.lease_ahead.notified().await;
            // A failed request needs no retry here, because `lease_loop` keeps requesting work.
            let _ = self.lease_and_run(Duration::ZERO, &mut pending_report).await;
        }
    }

    /// Leases and runs one group of tasks. Their results are reported in the background, by `pending_report`.
    async fn lease_and_run(
        &self,
        wait: Duration,
        pending_report: &mut Option<JoinHandle<()>>,
    ) -> Result<(), Status> {
        let mut request = v1::LeaseRequest {
            node: self.config.name.clone(),
            builds: self.config.builds(),
            wait_ms: wait.as_millis() as u64,
            former_builds: self.config.former_builds(),
            tasks: TASKS_PER_LEASE_MAX,
        };
        self.memory.wait_until_uncontended().await;
        if self.is_leaving.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        if self.maintenance_groups.load(Ordering::Relaxed) >= self.config.slots.max(1) + LONG_MAINTENANCE_MAX
        {
            // Ask again soon, because a waiting request cannot be changed when one of the groups ends.
            request.former_builds.retain(|build| build != MAINTAINER);
            request.wait_ms = request.wait_ms.min(RETRY_DELAY.as_millis() as u64);
        }
        let reply = self.context.coordinator.clone().lease(request).await?.into_inner();
        let tasks: Vec<v1::Task> = reply.task.into_iter().chain(reply.more).collect();
        let Some(first) = tasks.first() else { return Ok(()) };
        let build = TaskBuild::of(first);
        if build.takes_no_slot() {
            // These tasks run in the background, so this loop goes on leasing.
            let worker = self.clone();
            let groups = u32::from(build == TaskBuild::Maintainer);
            self.maintenance_groups.fetch_add(groups, Ordering::Relaxed);
            tokio::spawn(async move {
                let (reports, span) = worker.run_tasks(tasks).await;
                worker.maintenance_groups.fetch_sub(groups, Ordering::Relaxed);
                worker.report(reports).instrument(span).await;
            });
            return Ok(());
        }
        let (reports, span) = self.run_tasks(tasks).await;
        if let Some(previous) = pending_report.take() {
            let _ = previous.await;
        }
        *pending_report = Some(tokio::spawn(self.clone().report(reports).instrument(span)));
        Ok(())
    }

    /// Runs the tasks of one lease in order. Returns their reports, and the first task's trace span. The call
    /// that sends the reports is traced as part of that span.
    async fn run_tasks(&self, mut tasks: Vec<v1::Task>) -> (Vec<v1::ReportRequest>, Span) {
        // The list of thread roles for each checkpoint kind is the same for all tasks, so the coordinator
        // sends it only with the first task.
        let roles = tasks.first().map(|first| first.roles.clone()).unwrap_or_default();
        let mut controls = vec![];
        for task in &mut tasks {
            if task.roles.is_empty() {
                task.roles.clone_from(&roles);
            }
            // Register every task now, so that heartbeats also renew the leases of those that have not started.
            let control = Control::default();
            let key = lease_key(&task.job, task.index, task.attempt);
            // A new coordinator counts the attempts of a batch's tasks from the start, so it may reuse the key of a
            // lease that this node has lost.
            if let Some(lost) = self.running.lock().insert(key, control.clone()) {
                lost.cancel.store(true, Ordering::Relaxed);
            }
            controls.push(control);
        }
        let mut reports = vec![];
        let mut first_span = None;
        for (task, control) in tasks.into_iter().zip(controls) {
            let key = lease_key(&task.job, task.index, task.attempt);
            let span = match task.traceparent.is_empty() {
                true => Span::none(),
                false => info_span!("task", job = task.job, task = task.index, node = self.config.name),
            };
            telemetry::follow(&span, &task.traceparent);
            first_span.get_or_insert_with(|| span.clone());
            match self.run_task(task, control.clone(), span).await {
                Some(report) => reports.push(report),
                None => {
                    let mut running = self.running.lock();
                    if running.get(&key).is_some_and(|current| Arc::ptr_eq(&current.cancel, &control.cancel))
                    {
                        running.remove(&key);
                    }
                }
            }
        }
        (reports, first_span.unwrap_or_else(Span::none))
    }

    /// Runs one task and returns its report, or `None` if the task was cancelled or handed off.
    async fn run_task(&self, task: v1::Task, control: Control, span: Span) -> Option<v1::ReportRequest> {
        if control.cancel.load(Ordering::Relaxed) {
            return None;
        }
        let ticket = self.slots.ticket();
        let execution = {
            let worker = self.clone();
            let task = task.clone();
            let control = Control { slot: Some(ticket.clone()), ..control.clone() };
            async move { worker.execute(&task, control).await }
        };
        // Spawning confines a panic to this task, which is then reported as failed.
        let result = tokio::spawn(execution.instrument(span)).await;
        let executed = result.unwrap_or_else(|error| Err(anyhow!("internal error on the node: {error}")));
        let explanation = executed.as_ref().ok().and_then(|executed| executed.explanation.clone());
        let result = executed.map(|executed| executed.result);
        let started = ticket.started_at();
        if !TaskBuild::of(&task).takes_no_slot() {
            self.slots.record_duration(started.elapsed());
        }
        METRICS.record_task(started, &result);
        let key = lease_key(&task.job, task.index, task.attempt);
        let is_handed_off = self.handed_off.lock().iter().any(|progress| progress.task == key);
        if control.cancel.load(Ordering::Relaxed) || is_handed_off {
            return None;
        }
        let mut report = v1::ReportRequest {
            node: self.config.name.clone(),
            job: task.job.clone(),
            index: task.index,
            attempt: task.attempt,
            epoch: task.epoch,
            elapsed_us: started.elapsed().as_micros() as u64,
            ..Default::default()
        };
        match result {
            Ok(result) => {
                if let TaskResult::Replay(verdict) = &result {
                    self.instructions_replayed.fetch_add(verdict.instructions, Ordering::Relaxed);
                }
                report.verdict = Explanation::encode_result(&result, explanation.as_ref()).into();
            }
            Err(error) => {
                report.error = format!("{error:#}");
                match BackendError::from(error) {
                    BackendError::Unsupported(_) => report.incompatible = true,
                    BackendError::Inconclusive(_) => {
                        report.error = Judgement::new(Conclusion::Inconclusive, report.error).to_string();
                    }
                    _ => {}
                }
            }
        }
        Some(report)
    }

    /// Sends task results to the coordinator. Heartbeats keep renewing the tasks' leases until this returns.
    async fn report(mut self, mut reports: Vec<v1::ReportRequest>) {
        let keys: Vec<String> =
            reports.iter().map(|report| lease_key(&report.job, report.index, report.attempt)).collect();
        let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY).with_timeout(REPORT_TIMEOUT);
        while let Some((first, more)) = reports.split_first() {
            let request = v1::ReportRequest { more: more.to_vec(), ..first.clone() };
            match self.context.coordinator.report(request).await {
                Ok(reply) => {
                    // A coordinator of release 0.4.0 accepts only the first report and leaves `taken` at 0.
                    let accepted = reply.into_inner().taken.max(1) as usize;
                    reports.drain(..accepted.min(reports.len()));
                }
                Err(status) if channel::is_transient(&status) && backoff.wait().await => {}
                Err(_) => break,
            }
        }
        let mut running = self.running.lock();
        for key in keys {
            running.remove(&key);
        }
    }
}
