//! Asks questions about executions, and repeats them while the coordinator fails over.

use crate::findings::is_unknown_method;
use crate::{Error, Result, backoff, may_be_failover};
use heddle_link::backoff::Backoff;
use heddle_link::channel::Channel;
use heddle_proto::query::{ANSWER_BYTES_MAX, Answer, Query, QueryOptions};
use heddle_proto::v1::queries_client::QueriesClient;
use heddle_proto::{RecordingId, v1};
use std::collections::VecDeque;
use tonic::{Status, Streaming};

/// The maximum number of recordings in one request.
const TARGETS_PER_REQUEST: usize = 10_000;

/// Decodes the replies of a coordinator or a node.
pub struct AnswerStream(Streaming<v1::QueryReply>);

impl AnswerStream {
    /// Wraps a stream of replies.
    pub fn new(replies: Streaming<v1::QueryReply>) -> AnswerStream {
        AnswerStream(replies)
    }

    /// Returns the next answer and its recording. The end of the stream is an error, because a complete stream ends
    /// with an answer that says so.
    pub async fn next(&mut self) -> Result<(RecordingId, Answer), Status> {
        let mut json = vec![];
        loop {
            let reply =
                self.0.message().await?.ok_or_else(|| Status::unavailable("the stream was closed"))?;
            json.extend_from_slice(&reply.answer);
            if json.len() > ANSWER_BYTES_MAX {
                return Err(Status::out_of_range("the answer to the query is larger than 1 GiB"));
            }
            if !reply.continues {
                let invalid = |error: String| {
                    Status::data_loss(format!("cannot parse the answer to the query: {error}"))
                };
                let id =
                    RecordingId::from_slice(&reply.recording).map_err(|error| invalid(error.to_string()))?;
                return Ok((id, Answer::decode(&json).map_err(|error| invalid(error.to_string()))?));
            }
        }
    }
}

/// A query that is in progress. Dropping it cancels the work.
pub struct RunningQuery {
    query: Query,
    stream: RepeatedQuery,
}

impl RunningQuery {
    /// Prepares a query. `spans` is the maximum number of spans per recording, or 0 to let the coordinator choose.
    pub fn new(channel: Channel, query: Query, targets: Vec<v1::QueryTarget>, spans: u32) -> RunningQuery {
        let stream = RepeatedQuery::new(channel, query.encode(&QueryOptions::default()), targets, spans);
        RunningQuery { query, stream }
    }

    /// Sets the options of a query that has not started.
    pub fn with_options(mut self, options: QueryOptions) -> RunningQuery {
        self.stream.query = self.query.encode(&options);
        self
    }

    /// Returns the next answer, or `None` after the last one. The answers for each target end with
    /// [`Answer::Finished`] or [`Answer::Failed`]. A failover can repeat notes and verdicts, but no hits.
    pub async fn next(&mut self) -> Result<Option<(RecordingId, Answer)>> {
        self.stream.next().await
    }
}

/// An encoded query, which is sent again for its unfinished targets whenever its stream breaks.
pub(crate) struct RepeatedQuery {
    client: QueriesClient<Channel>,
    query: Vec<u8>,
    spans: u32,
    /// The targets whose answers have not ended.
    targets: VecDeque<v1::QueryTarget>,
    /// The stream, and the number of targets that it has yet to answer.
    stream: Option<(AnswerStream, usize)>,
    /// The number of hits that were returned for the first target.
    returned_hits: usize,
    /// The number of those hits that the current stream has yet to repeat.
    repeated_hits: usize,
    /// Whether a plugin's output was returned for the first target. It may differ in another attempt.
    has_returned_output: bool,
    /// The retries since the query last made progress.
    retries: Option<Backoff>,
}

impl RepeatedQuery {
    pub(crate) fn new(
        channel: Channel,
        query: Vec<u8>,
        targets: Vec<v1::QueryTarget>,
        spans: u32,
    ) -> RepeatedQuery {
        RepeatedQuery {
            client: QueriesClient::new(channel),
            query,
            spans,
            targets: targets.into(),
            stream: None,
            returned_hits: 0,
            repeated_hits: 0,
            has_returned_output: false,
            retries: None,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<(RecordingId, Answer)>> {
        while !self.targets.is_empty() {
            let status = match self.receive().await {
                Ok((_, Answer::Hits(hits))) if hits.is_empty() => continue,
                Ok(answer) => return Ok(Some(answer)),
                Err(status) => status,
            };
            if is_unknown_method(&status) {
                return Err(Error::QueriesUnsupported);
            }
            let may_repeat = may_be_failover(&status) && !self.has_returned_output;
            if !may_repeat || !self.retries.get_or_insert_with(backoff).wait().await {
                return Err(Error::Coordinator(status));
            }
        }
        Ok(None)
    }

    /// Receives one answer, and connects first if necessary. An error leaves the query disconnected.
    async fn receive(&mut self) -> Result<(RecordingId, Answer), Status> {
        let (mut stream, mut unanswered) = match self.stream.take() {
            Some(connected) => connected,
            None => {
                let query = self.query.clone().into();
                let targets = Vec::from_iter(self.targets.iter().take(TARGETS_PER_REQUEST).cloned());
                let count = targets.len();
                self.repeated_hits = self.returned_hits;
                let replies =
                    self.client.query(v1::QueryRequest { query, targets, spans: self.spans }).await?;
                (AnswerStream::new(replies.into_inner()), count)
            }
        };
        let (id, mut answer) = stream.next().await?;
        match &mut answer {
            Answer::Hits(hits) => {
                let repeated = self.repeated_hits.min(hits.len());
                hits.drain(..repeated);
                self.repeated_hits -= repeated;
                self.returned_hits += hits.len();
                self.retries.take_if(|_| !hits.is_empty());
            }
            Answer::Output(_) => self.has_returned_output = true,
            Answer::Finished | Answer::Failed { .. } => {
                self.targets.pop_front();
                unanswered -= 1;
                self.retries = None;
                self.returned_hits = 0;
                self.repeated_hits = 0;
                self.has_returned_output = false;
            }
            _ => {}
        }
        self.stream = (unanswered > 0).then_some((stream, unanswered));
        Ok((id, answer))
    }
}
