//! Runs a query on the spans of one recording, and joins their answers.

use super::cache_hints::CacheHints;
use super::indexing::Indexing;
use super::node_slots::{NodeSlots, Slot};
use super::ordered::{self, Task};
use super::{Asked, client_gone, interpret};
use crate::service::jobs::Jobs;
use crate::service::node_connector::NodeConnector;
use crate::work::job::Span;
use crate::work::plan::{self, Limits};
use heddle_coordinator_client::queries::AnswerStream;
use heddle_link::channel::is_transient;
use heddle_proto::manifest::Manifest;
use heddle_proto::query::{Answer, HAS_CACHE_HEADER, ONLY_KNOWN_HEADER, SpanDetails, Stitcher};
use heddle_proto::question::{self, Question, Search, Subject};
use heddle_proto::v1;
use heddle_proto::v1::span_queries_client::SpanQueriesClient;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

/// The number of spans per slot if the whole recording must be replayed. More spans balance the load better, but each
/// has to restore a snapshot.
const SPANS_PER_SLOT: usize = 4;
/// The minimum number of spans of a search. Their summaries let later searches skip most of the recording.
const SEARCH_SPANS_MIN: usize = 32;
/// How long to wait for an answer from a node's cache. The node may first have to load the recording's symbols.
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts at a span whose replay is inconclusive, for example because QEMU stalls.
const ATTEMPTS_MAX: usize = 3;

/// The number of replays after which a span's calls count as long. A node replays later spans until these calls return,
/// so the remaining spans are merged to keep the cost linear.
const REPLAYS_PER_SPAN_MAX: usize = 3;

/// A query on one recording.
pub(super) struct RecordingQuery {
    pub(super) jobs: Arc<Jobs>,
    pub(super) node_slots: Arc<NodeSlots>,
    pub(super) hints: Arc<CacheHints>,
    pub(super) nodes: NodeConnector,
    pub(super) asked: Arc<Asked>,
    pub(super) target: v1::QueryTarget,
    pub(super) row: v1::RecordingRow,
    pub(super) manifest: Manifest,
    /// Whether the recording's snapshots are known not to replay.
    pub(super) is_serial: bool,
    /// The job whose snapshots the query waits for.
    pub(super) indexing: Option<Indexing>,
}

/// The first answer for a span, and the stream of the others. The node has finished its replay.
type SpanAnswers = (Answer, AnswerStream);
type StartedSpans = ordered::Prefetched<(Span, Task<Result<SpanAnswers, Status>>)>;

/// Merges adjacent spans, which may be in any order, into at most one.
fn merged(spans: &[Span]) -> Vec<Span> {
    let first = spans.iter().min_by_key(|span| span.from_icount).cloned();
    let last = spans.iter().max_by_key(|span| span.from_icount).cloned();
    let join = |(Span { snapshot_root, from_icount, from_event, .. }, last)| Span {
        snapshot_root,
        from_icount,
        from_event,
        ..last
    };
    first.zip(last).map(join).into_iter().collect()
}

/// Returns whether a search is cheapest in one span. Some process always waits in a system call, so each span would replay
/// most of the later ones.
pub(super) fn needs_one_span(search: &Search) -> bool {
    matches!(search.subject, Subject::Syscalls(_))
        && search.values.as_ref().is_some_and(|values| values.may_need_results())
        && search.limit.is_none()
}

impl RecordingQuery {
    /// Sends the answers for the recording.
    pub(super) async fn run(self: Arc<Self>, answers: &mpsc::Sender<Answer>) -> Result<(), Status> {
        let spans = self.plan(&self.row);
        // Saving a snapshot can change a device, so a profile does not rely on the digest of one.
        let serial = match self.question().has_profile() {
            true => self.split(&self.row, 1).pop(),
            false => spans.iter().max_by_key(|span| span.from_icount).map(Span::extended_to_power_on),
        };
        let Some(serial) = serial.filter(|serial| spans != [serial.clone()] || self.indexing.is_some())
        else {
            return self.join(Some(spans), None, answers).await;
        };
        if self.is_serial {
            return self.join(Some(vec![serial]), None, answers).await;
        }
        // QEMU does not restore the state of every device from a snapshot.
        let may_fall_back =
            self.manifest.qemu().is_some() && !matches!(self.question(), Question::Plugin { .. });
        self.join(self.indexing.is_none().then_some(spans), may_fall_back.then_some(serial), answers).await
    }

    fn question(&self) -> &Question {
        &self.asked.query.question
    }

    fn slots(&self) -> usize {
        (self.jobs.scheduler().slots() as usize).max(1)
    }

    fn split(&self, row: &v1::RecordingRow, count: usize) -> Vec<Span> {
        // While snapshots are added, each span must start where one of an earlier plan has ended.
        let count_max = if self.indexing.is_some() { usize::MAX } else { Limits::SINGLE_JOB.spans_max };
        plan::split(row, &self.manifest, count.min(count_max))
    }

    /// Returns the spans to replay, in the order of their answers.
    fn plan(&self, row: &v1::RecordingRow) -> Vec<Span> {
        let from = self.target.from_icount;
        let before = self.target.before_icount;
        if !self.question().has_spans() {
            return self.split(row, 1);
        }
        let search = self.question().search();
        // The node only checks the names in a search of an empty range.
        if search.is_some() && before.is_some_and(|before| before <= from) {
            return self.split(row, 1);
        }
        // A profile needs the spans before its range too, because they know the callers of the first stack.
        let profile_end = before.filter(|_| self.question().has_profile());
        let may_skip_spans = profile_end.is_some()
            || search.is_some_and(|search| search.limit.is_some() || from > 0 || before.is_some());
        let mut spans = self.split(
            row,
            match self.asked.spans {
                0 if may_skip_spans || self.indexing.is_some() => usize::MAX,
                0 if search.is_some() && row.snapshots.len() < SEARCH_SPANS_MIN => usize::MAX,
                0 if search.is_some() => SEARCH_SPANS_MIN.max(SPANS_PER_SLOT * self.slots()),
                0 => (SPANS_PER_SLOT * self.slots()).min(row.snapshots.len() + 1),
                spans => spans as usize,
            },
        );
        spans.retain(|span| {
            span.snapshot_root.is_empty() || profile_end.is_none_or(|end| span.from_icount < end)
        });
        if let Some(search) = search {
            // A trap at the icount of a snapshot can belong to the span that ends there.
            spans.retain(|span| {
                (span.to_icount == 0 || span.to_icount >= from)
                    && (span.snapshot_root.is_empty()
                        || before.is_none_or(|before| span.from_icount < before))
            });
            if search.is_backward {
                spans.reverse();
            }
            if needs_one_span(search) && self.asked.spans == 0 {
                return merged(&spans);
            }
        }
        spans
    }

    /// Returns the spans to replay, each as soon as the index job has taken the snapshot at its end.
    fn follow_index(self: &Arc<Self>) -> impl Stream<Item = Span> + use<> {
        let next = |(query, mut row, mut is_growing, last): (
            Arc<Self>,
            v1::RecordingRow,
            bool,
            Option<Span>,
        )| async move {
            loop {
                let span = query.plan_after(&row, last.as_ref()).into_iter().next()?;
                let Some(indexing) = query.indexing.as_ref().filter(|_| is_growing && span.to_event == 0)
                else {
                    return Some((span.clone(), (query, row, is_growing, Some(span))));
                };
                let newer;
                (newer, is_growing) = indexing.next_row(row.snapshots.len()).await;
                row = newer.unwrap_or(row);
            }
        };
        futures_util::stream::unfold((self.clone(), self.row.clone(), true, None), next)
    }

    /// Returns the spans of a forward query that follow `last`.
    fn plan_after(&self, row: &v1::RecordingRow, last: Option<&Span>) -> Vec<Span> {
        let mut spans = self.plan(row);
        if let Some(last) = last {
            let end = (last.to_icount, last.to_event);
            spans.retain(|span| last.to_event > 0 && (span.from_icount, span.from_event) >= end);
        }
        spans
    }

    /// Starts to answer `spans`, a few ahead of the consumer.
    fn start(
        self: &Arc<Self>,
        spans: impl Stream<Item = Span> + Send + 'static,
        target: v1::QueryTarget,
        has_limit: bool,
    ) -> StartedSpans {
        let query = self.clone();
        // Slots are acquired here, one after another, so that the spans start in the order of their answers.
        let start = move |span: Span| {
            let query = query.clone();
            let request = query.request(&span, &target);
            async move {
                if let Some(answers) = query.ask_cache(request.clone()).await {
                    return (span, Task::spawn(async { Ok(answers) }));
                }
                let slot = query.node_slots.acquire(&query.manifest.build, &[]).await;
                (span, Task::spawn(async move { query.replay(request, slot).await }))
            }
        };
        ordered::prefetch(spans, if has_limit { self.slots() - 1 } else { 2 * self.slots() }, start)
    }

    /// Sends the answers of `spans`, or else of the spans that the index job creates. If one fails from its snapshot,
    /// `serial` answers for it and for all that follow.
    async fn join(
        self: &Arc<Self>,
        spans: Option<Vec<Span>>,
        mut serial: Option<Span>,
        answers: &mpsc::Sender<Answer>,
    ) -> Result<(), Status> {
        let search = self.question().search();
        let mut wanted = search.and_then(|search| search.limit).unwrap_or(u64::MAX);
        let mut unanswered = VecDeque::from(spans.clone().unwrap_or_default());
        let mut started = match spans {
            Some(spans) => self.start(tokio_stream::iter(spans), self.target.clone(), wanted < u64::MAX),
            None => self.start(self.follow_index(), self.target.clone(), wanted < u64::MAX),
        };
        let mut has_fallen_back = false;
        let task_request = self.question().task_request();
        let mut stitcher = Stitcher::default();
        let mut notes = HashSet::new();
        let mut last_hit = None;
        while let Some((span, task)) = started.next().await {
            let result = task.join().await?;
            let has_diverged = result.as_ref().is_err_and(|status| status.code() == Code::Aborted);
            let may_be_snapshot = search.is_none() || !span.snapshot_root.is_empty();
            if let Some(mut serial) = serial.take_if(|_| has_diverged && may_be_snapshot) {
                let mut target = self.target.clone();
                match search {
                    Some(Search { is_backward: true, .. }) => serial = span.extended_to_power_on(),
                    Some(_) => target.from_icount = target.from_icount.max(span.from_icount),
                    None => stitcher = Stitcher::default(),
                }
                started = self.start(tokio_stream::once(serial), target, false);
                has_fallen_back = true;
                continue;
            }
            let (mut answer, mut stream) = result?;
            if has_fallen_back {
                // The answer does not depend on the mark.
                let _written = self.jobs.mark_serial(self.manifest.id).await;
            }
            // A span that was replayed from power-on also sees the hit that belongs to the neighbour at its start.
            let mut neighbour = last_hit.clone();
            let mut replays = 0;
            let mut replayed_to = 0;
            let mut details = SpanDetails::default();
            while answer != Answer::Finished {
                if let Answer::Replayed(verdict) = &answer {
                    replays += 1;
                    replayed_to = replayed_to.max(verdict.to.icount);
                }
                let forwarded = match answer {
                    Answer::Output(_) if matches!(self.question(), Question::Profile { .. }) => {
                        if let question::Answer::SpanDetails(of_span) = interpret(answer, self.question())? {
                            details = of_span;
                        }
                        None
                    }
                    Answer::SpanProfile(profile) => {
                        if details.tasks.is_none()
                            && task_request.as_ref().is_some_and(|request| request.process.is_some())
                        {
                            return Err(Status::unimplemented(
                                "--process needs nodes of release 0.7.0 or later; upgrade them",
                            ));
                        }
                        stitcher
                            .add_with_details(*profile, &details)
                            .map_err(|error| Status::data_loss(error.to_string()))?;
                        None
                    }
                    Answer::Note(note) => notes.insert(note.clone()).then_some(Answer::Note(note)),
                    Answer::Hits(mut hits) => {
                        if neighbour.take().is_some_and(|neighbour| hits.first() == Some(&neighbour)) {
                            hits.remove(0);
                        }
                        last_hit = hits.last().cloned().or(last_hit);
                        hits.truncate(usize::try_from(wanted).unwrap_or(usize::MAX));
                        wanted -= hits.len() as u64;
                        Some(Answer::Hits(hits))
                    }
                    other => Some(other),
                };
                if let Some(answer) = forwarded {
                    answers.send(answer).await.map_err(|_| client_gone())?;
                }
                if wanted == 0 {
                    return Ok(());
                }
                answer = stream.next().await?.1;
            }
            unanswered.pop_front();
            // Before the later snapshots exist, a single further replay covers all the rest.
            let has_long_calls = replays > REPLAYS_PER_SPAN_MAX
                || (self.indexing.is_some() && replays > 1 && replayed_to >= self.row.committed_icount);
            if has_long_calls
                && let Some(indexing) = &self.indexing
                && let (Some(row), _) = indexing.next_row(0).await
            {
                unanswered = self.plan_after(&row, Some(&span)).into();
            }
            if has_long_calls && unanswered.len() > 1 && self.asked.spans == 0 && !has_fallen_back {
                unanswered = merged(unanswered.make_contiguous()).into();
                started = self.start(tokio_stream::iter(unanswered.clone()), self.target.clone(), false);
            }
        }
        if self.question().has_profile() {
            let profile = stitcher.finish();
            let first = self.manifest.first_icount(&self.row.snapshots);
            if !profile.fits(&self.target, first..self.row.committed_icount) {
                return Err(Status::unimplemented(
                    "a profile of a range needs nodes of release 0.7.0 or later; upgrade them",
                ));
            }
            answers.send(Answer::Profile(profile.into())).await.map_err(|_| client_gone())?;
        }
        Ok(())
    }

    /// Has a node replay a span. Tries other nodes if that node cannot.
    async fn replay(
        &self,
        request: v1::SpanQueryRequest,
        mut slot: Option<Slot>,
    ) -> Result<SpanAnswers, Status> {
        let build = &self.manifest.build;
        let mut excluded = vec![];
        let mut attempts = 1;
        let mut error = Status::unimplemented(format!("no running node offers build {build}"));
        while let Some(held) = slot {
            let status = match self.ask(&held.node, &held.address, Request::new(request.clone())).await {
                Ok(answers) => return Ok(answers),
                Err(status) => status,
            };
            match status.code() {
                Code::DeadlineExceeded if attempts < ATTEMPTS_MAX => attempts += 1,
                Code::Unimplemented => {
                    let reason = Some(status.message()).filter(|message| !message.is_empty());
                    let reason = reason.unwrap_or("it runs release 0.5.0 or older; upgrade it");
                    error = Status::unimplemented(format!(
                        "node {} cannot answer the query: {reason}",
                        held.node
                    ));
                    excluded.push(held.node.clone());
                }
                _ if is_transient(&status) => {
                    let node = &held.node;
                    let address = &held.address;
                    let reason = status.message();
                    error = Status::unavailable(format!(
                        "the query failed on node {node} at {address}: {reason}"
                    ));
                    excluded.push(held.node.clone());
                }
                _ => return Err(status),
            }
            drop(held);
            slot = self.node_slots.acquire(build, &excluded).await;
        }
        Err(error)
    }

    /// Asks the node that is likely to know the answers for a span without a replay. That takes no slot.
    async fn ask_cache(&self, request: v1::SpanQueryRequest) -> Option<SpanAnswers> {
        let mut request = Request::new(request);
        request.metadata_mut().insert(ONLY_KNOWN_HEADER, MetadataValue::from_static("1"));
        let name = self.hints.node_for(request.get_ref())?;
        let address = {
            let scheduler = self.jobs.scheduler();
            let mut nodes = scheduler.live_nodes_offering(&self.manifest.build, self.jobs.now());
            nodes.find(|(other, _)| **other == name)?.1.address.clone()
        };
        let answered = tokio::time::timeout(CACHE_TIMEOUT, self.ask(&name, &address, request)).await;
        if answered.is_err() {
            self.hints.forget(&name);
        }
        answered.ok()?.ok()
    }

    fn request(&self, span: &Span, target: &v1::QueryTarget) -> v1::SpanQueryRequest {
        v1::SpanQueryRequest {
            query: self.asked.encoded.clone(),
            target: Some(target.clone()),
            span: Some(span.bounds()),
        }
    }

    async fn ask(
        &self,
        node: &str,
        address: &str,
        request: Request<v1::SpanQueryRequest>,
    ) -> Result<SpanAnswers, Status> {
        let message = request.get_ref().clone();
        // Each span has its own connection, because the unread answers of later spans would fill the flow control
        // window of a shared one.
        let response = SpanQueriesClient::new(self.nodes.connect(address)?).query_span(request).await?;
        let has_cache = response.metadata().contains_key(HAS_CACHE_HEADER);
        let mut stream = AnswerStream::new(response.into_inner());
        let first = stream.next().await?.1;
        if has_cache {
            let is_search = self.question().search().is_some();
            self.hints.add(&message, node, is_search && matches!(first, Answer::Replayed(_)));
        }
        Ok((first, stream))
    }
}
