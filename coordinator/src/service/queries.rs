//! Answers queries: splits each recording into spans, has nodes replay them, and joins their answers in order.
//!
//! A query is not a stored job. It lives as long as its stream, and a client repeats it after a failover. Answers stay in
//! their released form on their way to a client, so that they keep the keys that only a newer node knows.

mod cache_hints;
mod console_index;
mod indexing;
mod node_slots;
mod ordered;
mod spans;

use super::jobs::Jobs;
use super::node_connector::NodeConnector;
use super::planner::Planner;
use super::serial::is_serial;
use super::stop::StopSignal;
use super::stored_recordings::{ensure_replayable, read_recording};
use cache_hints::CacheHints;
pub(super) use console_index::ConsoleIndex;
use heddle_coordinator_client::Recording;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::channel::is_transient;
use heddle_proto::query::{Answer, Coverage, LAST_HITS_MAX, SymbolFile};
use heddle_proto::question::{self, Query, Question, Search, Subject, search_console};
use heddle_proto::v1::queries_server::Queries as Service;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use indexing::Indexing;
use node_slots::NodeSlots;
use ordered::Task;
use spans::{RecordingQuery, needs_one_span};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

/// The minimum number of recordings on which a query works at the same time.
const CONCURRENT_RECORDINGS_MIN: usize = 16;

type Replies = mpsc::Sender<Result<v1::QueryReply, Status>>;

/// The part of a request that is the same for all recordings.
struct Asked {
    query: Query,
    encoded: prost::bytes::Bytes,
    spans: u32,
    caller: Caller,
}

impl Asked {
    /// Returns whether the question is answered span by span, from the first to the last.
    fn wants_spans_in_order(&self, target: &v1::QueryTarget) -> bool {
        let question = &self.query.question;
        let is_forward =
            question.search().is_some_and(|search| !search.is_backward && !needs_one_span(search));
        let is_empty = target.before_icount.is_some_and(|before| before <= target.from_icount);
        !is_empty && !question.reads_console() && (is_forward || question.has_profile())
    }

    fn validate(&self) -> Result<(), Status> {
        // A reader may read a console, because that role may also download the recording.
        if !self.query.question.reads_console() && !self.caller.has(Role::Replayer) {
            return Err(Status::permission_denied(format!("this query needs the role {}", Role::Replayer)));
        }
        let problem = match &self.query.question {
            _ if self.query.symbol_files.len() > SymbolFile::COUNT_MAX => {
                format!("a query can have at most {} symbol files", SymbolFile::COUNT_MAX)
            }
            Question::Search(Search { limit: Some(0), .. }) => "the limit must be at least 1".into(),
            Question::Search(Search { is_backward: true, limit, .. })
                if limit.is_none_or(|limit| limit > LAST_HITS_MAX) =>
            {
                format!("a search from the end needs a limit of at most {LAST_HITS_MAX}")
            }
            Question::Search(Search { subject: Subject::Console(text), .. }) if text.is_empty() => {
                "the console text to search for is empty".into()
            }
            _ => return Ok(()),
        };
        Err(Status::invalid_argument(problem))
    }
}

/// Answers queries. Clones share the slots of the nodes and the console index.
#[derive(Clone)]
pub(super) struct Queries {
    store: StoreClient,
    stop: StopSignal,
    jobs: Arc<Jobs>,
    planner: Arc<Planner>,
    nodes: NodeConnector,
    index: Arc<ConsoleIndex>,
    slots: Arc<NodeSlots>,
    hints: Arc<CacheHints>,
}

impl Queries {
    pub(super) fn new(
        store: StoreClient,
        stop: StopSignal,
        jobs: Arc<Jobs>,
        planner: Arc<Planner>,
        nodes: NodeConnector,
        index: Arc<ConsoleIndex>,
    ) -> Queries {
        let slots = Arc::new(NodeSlots::new(jobs.clone()));
        Queries { slots, hints: Arc::default(), store, stop, jobs, planner, nodes, index }
    }

    /// Returns all answers to a question about one recording. Dropping the future cancels the work.
    pub(super) async fn ask(
        &self,
        caller: &Caller,
        id: RecordingId,
        question: Question,
    ) -> Result<Vec<question::Answer>, Status> {
        let answers = self.ask_within(caller, id, question, 0..u64::MAX)?;
        answers.collect().await
    }

    /// Starts to answer a question about a range of icounts. The stream ends with an error if the answer is incomplete.
    /// Dropping it cancels the work.
    pub(super) fn ask_within(
        &self,
        caller: &Caller,
        id: RecordingId,
        question: Question,
        icounts: Range<u64>,
    ) -> Result<impl Stream<Item = Result<question::Answer, Status>> + Unpin + use<>, Status> {
        let query = Query::from(question.clone());
        let encoded = query.encode().into();
        let asked = Asked { query, encoded, spans: 0, caller: caller.clone() };
        asked.validate()?;
        let target = v1::QueryTarget {
            recording: id.to_vec().into(),
            from_icount: icounts.start,
            before_icount: Some(icounts.end).filter(|end| *end < u64::MAX),
        };
        let (sender, answers) = mpsc::channel(1);
        let task = Task::spawn(self.clone().answer(Arc::new(asked), id, target, sender));
        let last = tokio_stream::once(task).then(async |task| task.join().await?.map(|()| Answer::Finished));
        let answers = ReceiverStream::new(answers).map(Ok).chain(last);
        Ok(Box::pin(answers.map(move |answer| interpret(answer?, &question))))
    }

    /// Sends the answers for each target. Only a transient error ends the whole stream.
    async fn answer_all(
        &self,
        asked: Arc<Asked>,
        targets: Vec<(RecordingId, v1::QueryTarget)>,
        replies: &Replies,
    ) -> Result<(), Status> {
        let queries = self.clone();
        let ahead = CONCURRENT_RECORDINGS_MIN.max(self.jobs.scheduler().slots() as usize);
        let start = move |(id, target): (RecordingId, v1::QueryTarget)| {
            let (sender, answers) = mpsc::channel(1);
            let queries = queries.clone();
            let asked = asked.clone();
            let task = Task::spawn(async move { queries.answer(asked, id, target, sender).await });
            std::future::ready((id, answers, task))
        };
        let mut recordings = ordered::prefetch(tokio_stream::iter(targets), ahead, start);
        while let Some((id, mut answers, task)) = recordings.next().await {
            while let Some(answer) = answers.recv().await {
                send(replies, id, &answer).await?;
            }
            let last = match task.join().await? {
                Ok(()) => Answer::Finished,
                Err(status) if is_transient(&status) => return Err(status),
                Err(status) => {
                    Answer::Failed { code: status.code().into(), message: status.message().into() }
                }
            };
            send(replies, id, &last).await?;
        }
        Ok(())
    }

    /// Sends the answers for one recording, apart from the one that ends them.
    async fn answer(
        self,
        asked: Arc<Asked>,
        id: RecordingId,
        target: v1::QueryTarget,
        answers: mpsc::Sender<Answer>,
    ) -> Result<(), Status> {
        let Recording { row, manifest } = read_recording(&self.store, id).await?;
        asked.caller.may(&manifest.labels)?;
        ensure_replayable(&row)?;
        if let Question::Plugin { stored, .. } = &asked.query.question {
            asked.caller.may(&read_recording(&self.store, *stored).await?.manifest.labels)?;
        }
        for good in asked.query.question.good_runs() {
            let Recording { row, manifest } = read_recording(&self.store, *good).await?;
            asked.caller.may(&manifest.labels)?;
            ensure_replayable(&row)?;
        }
        if matches!(
            asked.query.question,
            Question::Profile { coverage: Coverage::Executed | Coverage::All, .. }
        ) && (target.from_icount > 0 || target.before_icount.is_some())
        {
            return Err(Status::invalid_argument("line coverage needs the whole recording, not a range"));
        }
        if asked.query.question.reads_console()
            && let Some(console) = self.index.console(&row, &manifest).await?
        {
            let found = search_console(&asked.query.question, console, &target);
            for answer in found.map_err(Status::invalid_argument)? {
                answers.send(answer.into_wire()).await.map_err(|_| client_gone())?;
            }
            return Ok(());
        }
        self.planner.ensure_offered(&manifest.build, &manifest.build).await?;
        let adds_to_index = asked.query.question.reads_console();
        Arc::new(RecordingQuery {
            is_serial: is_serial(&self.store, &row, &manifest).await?,
            indexing: Indexing::find(&self.jobs, &self.store, &row, &manifest)
                .filter(|_| asked.spans == 0 && asked.wants_spans_in_order(&target)),
            jobs: self.jobs.clone(),
            node_slots: self.slots.clone(),
            hints: self.hints.clone(),
            nodes: self.nodes.clone(),
            asked,
            target,
            row,
            manifest,
        })
        .run(&answers)
        .await?;
        if adds_to_index {
            // An embedded cluster stops when its command ends, so wait for the write. The answer does not depend on it.
            let _written = self.jobs.read_durable(|_| ()).await;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Service for Queries {
    type QueryStream = ReceiverStream<Result<v1::QueryReply, Status>>;

    async fn query(&self, request: Request<v1::QueryRequest>) -> Result<Response<Self::QueryStream>, Status> {
        let caller = Caller::of(&request);
        let v1::QueryRequest { query: encoded, targets, spans } = request.into_inner();
        let invalid = |error: serde_json::Error| {
            Status::invalid_argument(format!(
                "cannot parse the query: {error}; the client may be newer than the coordinator"
            ))
        };
        let query = Query::decode(&encoded).map_err(invalid)?;
        let asked = Asked { query, encoded, spans, caller };
        asked.validate()?;
        let with_id =
            |target: v1::QueryTarget| RecordingId::from_slice(&target.recording).map(|id| (id, target));
        let targets = targets.into_iter().map(with_id).collect::<Result<Vec<_>, _>>();
        let targets = targets.map_err(|error| Status::invalid_argument(error.to_string()))?;
        if let [(id, _)] = &targets[..] {
            asked.caller.touches(id);
        }
        let (replies, stream) = mpsc::channel(2);
        let queries = self.clone();
        tokio::spawn(async move {
            let result = tokio::select! {
                result = queries.answer_all(Arc::new(asked), targets, &replies) => result,
                reason = queries.stop.raised() => Err(Status::unavailable(reason)),
                () = replies.closed() => Ok(()),
            };
            if let Err(status) = result {
                let _gone = replies.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn index_console(
        &self,
        request: Request<v1::IndexConsoleRequest>,
    ) -> Result<Response<v1::IndexConsoleReply>, Status> {
        self.index.store_piece(request.into_inner())?;
        Ok(Response::new(v1::IndexConsoleReply {}))
    }
}

async fn send(replies: &Replies, id: RecordingId, answer: &Answer) -> Result<(), Status> {
    for reply in answer.to_replies(id) {
        replies.send(Ok(reply)).await.map_err(|_| client_gone())?;
    }
    Ok(())
}

/// Interprets an answer that the coordinator uses itself.
fn interpret(answer: Answer, question: &Question) -> Result<question::Answer, Status> {
    question::Answer::from_wire(answer, question).map_err(|error| match error {
        question::AnswerError::Ignored(_) => needs_upgrade(),
        question::AnswerError::Invalid(error) => Status::data_loss(error.to_string()),
    })
}

/// Returns the error for an answer that shows that a node has ignored a part of the question.
pub(super) fn needs_upgrade() -> Status {
    Status::unimplemented("this needs nodes of release 0.7.0 or later; upgrade them")
}

fn client_gone() -> Status {
    Status::cancelled("the client has closed the query")
}
