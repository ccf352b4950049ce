//! Answers the questions of a recording's page that need a node: the console, a moment, a last write and a profile.

mod timeline;

use super::flame_graph::FlameGraph;
use super::{Step, send};
use crate::service::queries::Queries;
use crate::service::stored_recordings::read_recording;
use heddle_coordinator_client::Recording;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_proto::query::console::{ConsoleLines, LineWindow, Middle};
use heddle_proto::query::moment::{MachineMoment, MomentRequest};
use heddle_proto::query::{
    Answer, Coverage, Hit, Located, MemoryRef, QueryOptions, Question, Search, Subject,
};
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use serde::de::DeserializeOwned;
use std::ops::Range;
use std::sync::Arc;
use timeline::TimelineCache;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Status;

/// The number of console lines in a reply.
const LINES: usize = 1000;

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
        let mut options = QueryOptions::default();
        options.lines = Some(LineWindow { middle, count: LINES });
        self.ask_for_json(LineWindow::query().question, options, steps).await
    }

    /// Sends the state of the machine at `icount`.
    pub async fn moment(
        &self,
        icount: u64,
        request: MomentRequest,
        steps: &mpsc::Sender<Step<MachineMoment>>,
    ) -> Result<(), Status> {
        let mut options = QueryOptions::default();
        options.moment = Some(request);
        self.ask_for_json(Question::Locate { pc: None, icount: Some(icount) }, options, steps).await
    }

    /// Sends the last write to virtual memory before `icount`, if there is one.
    pub async fn last_write(
        &self,
        memory: MemoryRef,
        icount: u64,
        steps: &mpsc::Sender<Step<Hit>>,
    ) -> Result<(), Status> {
        if self.manifest.qemu().is_some() {
            let limit = "on QEMU, an exception frame or DMA counts as a write only if it changes the value";
            send(steps, Step::Note(limit.into())).await?;
        }
        let subject = Subject::Accesses { memory, is_write: true, is_physical: false, value: None };
        let question = Question::Search(Search { subject, limit: Some(1), is_backward: true });
        for answer in self.ask(question, QueryOptions::default(), 0..icount, steps).await? {
            if let Answer::Hits(mut hits) = answer
                && let Some(hit) = hits.pop()
            {
                return send(steps, Step::Item(hit)).await;
            }
        }
        Ok(())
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
        for answer in
            self.ask(Question::Profile(Coverage::None), QueryOptions::default(), icounts, steps).await?
        {
            if let Answer::Profile(profile) = answer {
                return send(steps, Step::Item(FlameGraph::new(&profile))).await;
            }
        }
        Err(Status::internal("the query ended without a profile"))
    }

    /// Sends the JSON that the options of a question ask for.
    async fn ask_for_json<T: DeserializeOwned>(
        &self,
        question: Question,
        options: QueryOptions,
        steps: &mpsc::Sender<Step<T>>,
    ) -> Result<(), Status> {
        for answer in self.ask(question, options, 0..u64::MAX, steps).await? {
            if let Answer::Output(json) = answer {
                let item =
                    serde_json::from_slice(&json).map_err(|error| Status::data_loss(error.to_string()))?;
                return send(steps, Step::Item(item)).await;
            }
        }
        Err(Status::unimplemented("this needs nodes of release 0.7.0 or later; upgrade them"))
    }

    /// Sends the progress and the notes of a question, and returns its other answers.
    async fn ask<T>(
        &self,
        question: Question,
        options: QueryOptions,
        icounts: Range<u64>,
        steps: &mpsc::Sender<Step<T>>,
    ) -> Result<Vec<Answer>, Status> {
        let first = self.manifest.first_icount(&self.row.snapshots);
        let end = icounts.end.min(self.row.committed_icount);
        let mut stream =
            self.inspector.queries.ask_within(&self.caller, self.manifest.id, question, options, icounts)?;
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
