//! Serves the coordinator's queries on single spans. They share the node's slots and memory with its leased tasks.

use super::Worker;
use super::memory::MemoryDemand;
use crate::backend::Recording;
use crate::control::Control;
use crate::error::BackendError;
use anyhow::{Context, Result, bail};
use heddle_inspect::SpanQuestion;
use heddle_inspect::error::QueryError;
use heddle_inspect::span::{self, Answers};
use heddle_proto::query::{HAS_CACHE_HEADER, ONLY_KNOWN_HEADER, SymbolFile};
use heddle_proto::question::{Answer, Query};
use heddle_proto::v1::span_queries_server::SpanQueries;
use heddle_proto::{RecordingId, v1};
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

type Replies = mpsc::Sender<Result<v1::QueryReply, Status>>;

#[tonic::async_trait]
impl SpanQueries for Worker {
    type QuerySpanStream = ReceiverStream<Result<v1::QueryReply, Status>>;

    async fn query_span(
        &self,
        request: Request<v1::SpanQueryRequest>,
    ) -> Result<Response<Self::QuerySpanStream>, Status> {
        let (sender, replies) = mpsc::channel(2);
        let may_replay = !request.metadata().contains_key(ONLY_KNOWN_HEADER);
        tokio::spawn(self.clone().serve_span(request.into_inner(), may_replay, sender));
        let mut response = Response::new(ReceiverStream::new(replies));
        if self.context.cache.is_some() {
            response.metadata_mut().insert(HAS_CACHE_HEADER, MetadataValue::from_static("1"));
        }
        Ok(response)
    }
}

impl Worker {
    async fn serve_span(self, request: v1::SpanQueryRequest, may_replay: bool, replies: Replies) {
        let control = Control { slot: Some(self.slots.ticket()), ..Control::default() };
        let cancel = control.cancel.clone();
        let replay = self.answer_span(request, may_replay, control);
        tokio::pin!(replay);
        let replayed = tokio::select! {
            replayed = &mut replay => replayed,
            () = replies.closed() => {
                // Wait for the emulator to stop, because it needs its slot and its memory until then.
                cancel.store(true, Ordering::Relaxed);
                return drop(replay.await);
            }
        };
        tokio::task::spawn_blocking(move || {
            let sent = replayed.and_then(|(id, answers)| {
                for answer in answers.chain([Ok(Answer::Finished)]) {
                    answer?
                        .into_wire()
                        .to_replies(id)
                        .into_iter()
                        .try_for_each(|reply| replies.blocking_send(Ok(reply)))?;
                }
                Ok(())
            });
            if let Err(error) = sent {
                let _gone = replies.blocking_send(Err(to_status(error.into())));
            }
        });
    }

    async fn answer_span(
        &self,
        request: v1::SpanQueryRequest,
        may_replay: bool,
        control: Control,
    ) -> Result<(RecordingId, Answers)> {
        let query = Query::decode(&request.query).context("cannot parse the query; upgrade this node")?;
        let target = request.target.unwrap_or_default();
        let bounds = request.span.unwrap_or_default();
        let id = RecordingId::from_slice(&target.recording)?;
        let mut recording = Recording::open(&self.context, id).await?;
        let mut demand = MemoryDemand::for_replay(&recording.manifest);
        let mut good_runs = vec![];
        for id in query.question.good_runs() {
            let run = Recording::open(&self.context, *id).await?;
            demand = demand.or(MemoryDemand::for_replay(&run.manifest));
            good_runs.push(run.inspect(control.clone()));
        }
        // A search of the summaries may need the memory too, to find the symbols of a kernel.
        let _memory = self.memory.reserve(demand).await?;
        if !query.symbol_files.is_empty() {
            let labels = &mut recording.manifest.labels;
            let files = [query.symbol_files, SymbolFile::from_labels(labels)].concat();
            labels.insert(SymbolFile::LABEL.into(), SymbolFile::to_label(&files));
        }
        let execution = recording.inspect(control);
        let asked = SpanQuestion::new(&execution, &query.question, target, bounds).with_good_runs(&good_runs);
        let answers = match asked.known_answers().await? {
            Some(answers) => answers,
            None if may_replay => span::answer(&asked).await?,
            None => bail!(QueryError::NotFound("the answer needs a replay".into())),
        };
        let note = recording.substitute_note().await.map(|note| Ok(Answer::Note(note)));
        Ok((id, Box::new(note.into_iter().chain(answers))))
    }
}

/// Chooses the status code from which the coordinator decides whether another attempt may succeed.
fn to_status(error: BackendError) -> Status {
    let (code, error) = match error {
        BackendError::Invalid(error) => (Code::InvalidArgument, error),
        BackendError::NotFound(error) => (Code::NotFound, error),
        BackendError::Corrupt(error) => (Code::DataLoss, error),
        BackendError::Diverged(error) => (Code::Aborted, error),
        BackendError::Unavailable(error) => (Code::Unavailable, error),
        BackendError::Inconclusive(error) => (Code::DeadlineExceeded, error),
        BackendError::Unsupported(error) => (Code::Unimplemented, error),
        BackendError::Failed(error) => (Code::FailedPrecondition, error),
    };
    // The message travels in an HTTP header, whose size is limited.
    Status::new(code, format!("{error:#}").chars().take(2000).collect::<String>())
}
