//! Answers the questions of a recording's page that need a node: the console, a moment, a search and a profile.

mod code;
mod failure;
mod timeline;

use super::flame_graph::FlameGraph;
use super::task_lanes::TaskLanes;
use super::{Step, send};
use crate::service::queries::{Queries, needs_upgrade};
use crate::service::stored_recordings::read_recording;
use heddle_coordinator_client::Recording;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::query::console::{ConsoleLines, LineWindow, Middle};
use heddle_proto::query::moment::{MachineMoment, MomentRequest};
use heddle_proto::query::values::{HitValues, Overwritten, ValueRequest};
use heddle_proto::query::{Coverage, Frame, Hit, Located, MemoryRef};
use heddle_proto::question::{Answer, Match, Question, Search, Subject, TaskFilter};
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use std::ops::Range;
use std::sync::Arc;
use timeline::TimelineCache;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Status;

/// The number of console lines in a reply.
const LINES: usize = 1000;
/// The maximum number of hits in a reply: one page, and the start of the next.
const HITS_MAX: u64 = 101;

/// A hit with its values.
#[derive(serde::Serialize)]
pub struct ValuedHit {
    #[serde(flatten)]
    hit: Hit,
    values: Vec<(String, String)>,
    details: std::collections::BTreeMap<String, String>,
    syscall: Option<String>,
    backtrace: Vec<Frame>,
    unmatched: Option<String>,
    overwritten: Option<Overwritten>,
}

impl ValuedHit {
    fn new(Match { hit, values }: Match) -> ValuedHit {
        let HitValues { values, details, syscall, backtrace, unmatched, overwritten, .. } =
            values.unwrap_or_default();
        ValuedHit { hit, values, details, syscall, backtrace, unmatched, overwritten }
    }
}

/// A recording that a caller may see.
pub struct Inspection {
    inspector: Inspector,
    caller: Caller,
    row: v1::RecordingRow,
    manifest: Manifest,
}

/// Looks inside recordings.
#[derive(Clone)]
pub struct Inspector {
    store: StoreClient,
    queries: Arc<Queries>,
    timelines: Arc<TimelineCache>,
}

impl Inspector {
    pub(in crate::service) fn new(store: StoreClient, queries: Arc<Queries>) -> Inspector {
        Inspector { store, queries, timelines: Arc::default() }
    }

    /// Names the code at `pc`, and unwinds the stack at `icount`. This needs the role `replayer`.
    pub async fn locate(
        &self,
        caller: &Caller,
        id: RecordingId,
        pc: Option<u64>,
        icount: Option<u64>,
    ) -> Result<Located, Status> {
        let located = |answer| match answer {
            Answer::Located(located) => Some(located),
            _ => None,
        };
        Ok(self
            .queries
            .ask(caller, id, Question::Locate { pc, icount })
            .await?
            .into_iter()
            .find_map(located)
            .unwrap_or_default())
    }

    /// Looks up a recording. Fails if it is outside the caller's label scope, or if the caller lacks `role`.
    pub async fn inspect(&self, caller: &Caller, id: RecordingId, role: Role) -> Result<Inspection, Status> {
        if !caller.has(role) {
            return Err(Status::permission_denied(format!("this needs the role {role}")));
        }
        let Recording { row, manifest } = read_recording(&self.store, id).await?;
        caller.may(&manifest.labels)?;
        caller.touches(id);
        Ok(Inspection { inspector: self.clone(), caller: caller.clone(), row, manifest })
    }
}

impl Inspection {
    /// Sends the console lines around one line.
    pub async fn console(
        &self,
        middle: Middle,
        steps: &mpsc::Sender<Step<ConsoleLines>>,
    ) -> Result<(), Status> {
        let question = Question::ConsoleLines(LineWindow { middle, count: LINES });
        match self.ask_once(question, steps).await? {
            Some(Answer::ConsoleLines(lines)) => send(steps, Step::Item(lines)).await,
            _ => Err(needs_upgrade()),
        }
    }

    /// Sends the state of the machine at `icount`.
    pub async fn moment(
        &self,
        icount: u64,
        request: MomentRequest,
        steps: &mpsc::Sender<Step<MachineMoment>>,
    ) -> Result<(), Status> {
        match self.ask_once(Question::Moment { icount, request }, steps).await? {
            Some(Answer::Moment(moment)) => send(steps, Step::Item(*moment)).await,
            _ => Err(needs_upgrade()),
        }
    }

    /// Sends the last write to virtual memory before `icount`, if there is one.
    pub async fn last_write(
        &self,
        memory: MemoryRef,
        icount: u64,
        steps: &mpsc::Sender<Step<ValuedHit>>,
    ) -> Result<(), Status> {
        if self.manifest.qemu().is_some() {
            let limit = "on QEMU, an exception frame or DMA counts as a write only if it changes the value";
            send(steps, Step::Note(limit.into())).await?;
        }
        let subject = Subject::Accesses { memory, is_write: true, is_physical: false, value: None };
        let values = Some(ValueRequest::default());
        let question = Question::Search(Search { subject, limit: Some(1), is_backward: true, values });
        for answer in self.ask(question, 0..icount, steps).await? {
            if let Answer::Hits(mut hits) = answer
                && let Some(hit) = hits.pop()
            {
                return send(steps, Step::Item(ValuedHit::new(hit))).await;
            }
        }
        Ok(())
    }

    /// Sends the first or the last hits in a range of icounts.
    pub async fn hits(
        &self,
        subject: Subject,
        request: ValueRequest,
        icounts: Range<u64>,
        is_backward: bool,
        steps: &mpsc::Sender<Step<Vec<ValuedHit>>>,
    ) -> Result<(), Status> {
        let question =
            Question::Search(Search { subject, limit: Some(HITS_MAX), is_backward, values: Some(request) });
        let mut found = vec![];
        for answer in self.ask(question, icounts, steps).await? {
            if let Answer::Hits(hits) = answer {
                found.extend(hits);
            }
        }
        send(steps, Step::Item(found.into_iter().map(ValuedHit::new).collect())).await
    }

    /// Sends the switches between tasks.
    pub async fn task_lanes(&self, steps: &mpsc::Sender<Step<TaskLanes>>) -> Result<(), Status> {
        let question = Question::TaskSwitches(TaskFilter::default());
        let mut stream =
            self.inspector.queries.ask_within(&self.caller, self.manifest.id, question, 0..u64::MAX)?;
        let mut lanes = TaskLanes::default();
        while lanes.end.is_none()
            && let Some(answer) = stream.next().await
        {
            match answer? {
                Answer::Replayed(span) => {
                    send(
                        steps,
                        Step::Progress(span.to.icount as f64 / self.row.committed_icount.max(1) as f64),
                    )
                    .await?
                }
                Answer::TaskSwitches(tasks) => lanes.add(&tasks),
                Answer::Profile(profile) if !profile.stacks.is_empty() => return Err(needs_upgrade()),
                Answer::Note(note) => send(steps, Step::Note(note)).await?,
                _ => {}
            }
        }
        send(steps, Step::Item(lanes)).await
    }

    /// Sends the flame graph of a range of icounts.
    pub async fn flame_graph(
        &self,
        icounts: Range<u64>,
        steps: &mpsc::Sender<Step<FlameGraph>>,
    ) -> Result<(), Status> {
        if icounts.start > icounts.end {
            return Err(Status::invalid_argument("the range ends before it starts"));
        }
        let question = Question::Profile { coverage: Coverage::None, tasks: Some(TaskFilter::default()) };
        for answer in self.ask(question, icounts, steps).await? {
            if let Answer::Profile(profile) = answer {
                return send(steps, Step::Item(FlameGraph::new(&profile))).await;
            }
        }
        Err(Status::internal("the query ended without a profile"))
    }

    /// Like [`Inspection::ask`], for a question with one answer.
    async fn ask_once<T>(
        &self,
        question: Question,
        steps: &mpsc::Sender<Step<T>>,
    ) -> Result<Option<Answer>, Status> {
        Ok(self.ask(question, 0..u64::MAX, steps).await?.into_iter().next())
    }

    /// Sends the progress and the notes of a question, and returns its other answers.
    async fn ask<T>(
        &self,
        question: Question,
        icounts: Range<u64>,
        steps: &mpsc::Sender<Step<T>>,
    ) -> Result<Vec<Answer>, Status> {
        let first = self.manifest.first_icount(&self.row.snapshots);
        let end = icounts.end.min(self.row.committed_icount);
        let mut stream =
            self.inspector.queries.ask_within(&self.caller, self.manifest.id, question, icounts)?;
        let mut answers = vec![];
        let mut replayed = 0;
        while let Some(answer) = stream.next().await {
            match answer? {
                Answer::Replayed(span) => {
                    replayed += span.to.icount.min(end).saturating_sub(span.from.icount);
                    send(steps, Step::Progress(replayed as f64 / end.saturating_sub(first).max(1) as f64))
                        .await?;
                }
                Answer::Note(note) => send(steps, Step::Note(note)).await?,
                other => answers.push(other),
            }
        }
        Ok(answers)
    }
}
