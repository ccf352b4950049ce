//! The overview: batches, the work of each node, and recent findings.

use super::batch_summary::BatchSummary;
use super::findings::FindingSummary;
use super::{PAGE_ROWS, RecordingLink, ResultPages};
use crate::findings::Baseline;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::caller::Caller;
use heddle_proto::RecordingId;
use heddle_proto::finding::Finding;
use heddle_proto::view::{BatchView, NodeView};
use heddle_proto::wire::{BatchState, JobKind, Phase};
use serde::Serialize;
use tonic::Status;

/// The number of ended batches, and of findings, in the overview.
const RECENT: usize = 8;
/// The maximum number of tasks that the overview lists. Busy nodes beyond that show only their number of tasks.
const TASKS_MAX: usize = 64;

/// The current work of the cluster.
#[derive(Serialize)]
pub struct Overview {
    running: Vec<BatchSummary>,
    /// The last batches that have ended, newest first, without those of policies that succeeded.
    ended: Vec<BatchSummary>,
    /// The most urgent findings of the batches in `ended`. A fault that several of them have is listed once.
    findings: Vec<FindingSummary>,
    has_more_findings: bool,
    nodes: Vec<NodeView>,
    tasks: Vec<RunningTask>,
    waiting_tasks: u64,
}

/// A task that a node is running.
#[derive(Serialize)]
struct RunningTask {
    node: String,
    kind: JobKind,
    phase: Phase,
    /// `None` if the task covers the whole cluster.
    recording: Option<RecordingLink>,
    from_icount: u64,
    to_icount: u64,
    #[serde(skip)]
    id: RecordingId,
}

/// One page of the list of batches.
#[derive(Serialize)]
pub struct BatchList {
    batches: Vec<BatchSummary>,
    total: usize,
    page_rows: usize,
}

impl ResultPages {
    /// Returns the overview.
    pub async fn overview(&self, caller: &Caller) -> Result<Overview, Status> {
        let batches = self.jobs.current_batches(caller, "").await?.into_iter().rev().map(BatchView::from);
        let (mut running, mut ended): (Vec<_>, Vec<_>) =
            batches.partition(|batch| batch.state == BatchState::Running);
        running.truncate(PAGE_ROWS);
        ended.retain(|batch| policy_of_batch(&batch.name).is_none() || batch.matched < batch.jobs);
        ended.sort_by_key(|batch| std::cmp::Reverse(batch.ended_unix_ms));
        ended.truncate(RECENT);
        let baseline = self.baseline_for(caller, &ended).await?;
        let mut findings = self.recent_findings(caller, &ended, &baseline).await?;
        let running = self.summarize(running, &baseline).await?;
        let ended = self.summarize(ended, &baseline).await?;
        let has_more_findings = findings.len() > RECENT;
        findings.truncate(RECENT);
        let tasks = self.running_tasks(caller).await?;
        let nodes = self.jobs.node_rows().into_iter().map(NodeView::from).collect();
        Ok(Overview {
            running,
            ended,
            findings,
            has_more_findings,
            nodes,
            tasks,
            waiting_tasks: self.jobs.scheduler().tasks().waiting,
        })
    }

    /// Returns the batches from position `offset` on, newest first.
    pub async fn batch_list(&self, caller: &Caller, offset: usize) -> Result<BatchList, Status> {
        let rows = self.jobs.current_batches(caller, "").await?;
        let total = rows.len();
        let batches =
            Vec::from_iter(rows.into_iter().rev().skip(offset).take(PAGE_ROWS).map(BatchView::from));
        let baseline = self.baseline_for(caller, &batches).await?;
        let batches = self.summarize(batches, &baseline).await?;
        Ok(BatchList { batches, total, page_rows: PAGE_ROWS })
    }

    /// Returns the most urgent findings of these batches: one more than the overview lists, if there are that many.
    async fn recent_findings(
        &self,
        caller: &Caller,
        batches: &[BatchView],
        baseline: &Baseline,
    ) -> Result<Vec<FindingSummary>, Status> {
        let mut recent: Vec<(FindingSummary, Finding)> = vec![];
        for batch in batches.iter().filter(|batch| batch.kind == JobKind::Replay && batch.diverged > 0) {
            let (mut findings, _) = self.findings.findings_for(caller, &batch.name).await?;
            baseline.mark_known(&mut findings);
            let is_same = |a: &Finding, b: &Finding| a.is_known == b.is_known && a.is_same_fault(b);
            findings.retain(|finding| !recent.iter().any(|(_, newer)| is_same(newer, finding)));
            recent.extend(
                findings.into_iter().map(|finding| (FindingSummary::new(&batch.name, &finding), finding)),
            );
            recent.sort_by_key(|(summary, _)| summary.standing);
            recent.truncate(RECENT + 1);
        }
        Ok(recent.into_iter().map(|(summary, _)| summary).collect())
    }

    async fn running_tasks(&self, caller: &Caller) -> Result<Vec<RunningTask>, Status> {
        let mut tasks =
            Vec::from_iter(self.jobs.scheduler().leased().take(TASKS_MAX).map(|(job, task)| RunningTask {
                node: task.node.clone(),
                kind: job.kind,
                phase: task.phase,
                recording: None,
                from_icount: task.span.from_icount,
                to_icount: task.span.from_icount + task.span.instructions,
                id: job.recording,
            }));
        let links = self.links(caller, tasks.iter().map(|task| task.id).collect()).await?;
        tasks.retain_mut(|task| {
            let Some(link) = links.get(task.id) else { return false };
            task.recording = (task.id != RecordingId::default()).then_some(link);
            true
        });
        Ok(tasks)
    }
}
