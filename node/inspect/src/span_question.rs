//! Looks up and stores the answers to a question about one span.

use crate::cache::VALUE_BYTES_MAX;
use crate::cached::{self, Entry};
use crate::execution::Execution;
use crate::search::{self, Answers};
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::question::{Answer, Question, Search, Subject};
use heddle_proto::v1;

/// A question about one span of a recording.
pub struct SpanQuestion<'a> {
    pub(crate) execution: &'a Execution,
    pub(crate) question: &'a Question,
    pub(crate) target: v1::QueryTarget,
    pub(crate) bounds: v1::SpanBounds,
    pub(crate) good_runs: &'a [Execution],
}

impl<'a> SpanQuestion<'a> {
    /// Asks `question` about the part of `target` that lies in the span `bounds`.
    pub fn new(
        execution: &'a Execution,
        question: &'a Question,
        mut target: v1::QueryTarget,
        bounds: v1::SpanBounds,
    ) -> SpanQuestion<'a> {
        // Searches of different ranges share the answers for the spans that they contain.
        if observed_search(question).is_some()
            && target.before_icount.is_none_or(|end| end > target.from_icount)
        {
            target
                .before_icount
                .take_if(|before| bounds.to_event > 0 && *before > bounds.to_icount.saturating_add(1));
            if target.from_icount.saturating_add(1) < bounds.from_icount {
                target.from_icount = 0;
            }
        }
        SpanQuestion { execution, question, target, bounds, good_runs: &[] }
    }

    /// Adds the executions of [`Question::good_runs`].
    pub fn with_good_runs(self, good_runs: &'a [Execution]) -> SpanQuestion<'a> {
        SpanQuestion { good_runs, ..self }
    }

    /// Returns the answers if the cache or the span's summary has them.
    #[boxed]
    pub async fn known_answers(&self) -> Result<Option<Answers>> {
        let SpanQuestion { execution, question, target, bounds, .. } = self;
        let entry = self.entry().await;
        let decode = |json: &[u8]| {
            serde_json::Deserializer::from_slice(json).into_iter().collect::<Result<Vec<Answer>, _>>().ok()
        };
        if let Some(answers) = entry.get(decode).await {
            tracing::debug!(from = bounds.from_icount, "answered from the cache");
            return Ok(Some(Box::new(answers.into_iter().map(Ok)) as Answers));
        }
        let is_empty = target.before_icount.is_some_and(|before| before <= target.from_icount);
        let Some(search) = observed_search(question)
            .filter(|search| !is_empty && !matches!(search.subject, Subject::Races(_)))
        else {
            return Ok(None);
        };
        let answers = search::search_summaries(execution, search, target, bounds).await?;
        let Some(answers) = answers else { return Ok(None) };
        tracing::debug!(from = bounds.from_icount, "answered from the summary of a span");
        // The next such search then needs no symbols.
        store(entry, answers, execution).await.map(Some)
    }

    /// Caches the answers of a replay, and returns them again.
    pub(crate) async fn store(&self, answers: Answers) -> Result<Answers> {
        store(self.entry().await, answers, self.execution).await
    }

    async fn entry(&self) -> Entry {
        let SpanQuestion { execution, question, target, bounds, good_runs } = self;
        let mut others = vec![];
        for run in *good_runs {
            others.push(cached::group(run, "spans").await.map(|group| group.path().to_string()));
        }
        let group = match question {
            // A plugin need not be deterministic, and the console has its own index.
            Question::Plugin { .. } => None,
            _ if question.reads_console() || others.contains(&None) => None,
            _ => cached::group(execution, "spans").await,
        };
        Entry::new(group, (question, target.from_icount, target.before_icount, bounds, others))
    }
}

/// Returns the search, if the question is one that needs an observer.
fn observed_search(question: &Question) -> Option<&Search> {
    question.search().filter(|_| !question.reads_console())
}

/// Caches the answers unless they are too large, and returns them again. They are stored before they are sent, because
/// a client that has enough hits does not read to the end.
async fn store(entry: Entry, mut answers: Answers, execution: &Execution) -> Result<Answers> {
    if !entry.is_enabled() {
        return Ok(answers);
    }
    let encode = move || {
        let mut read = vec![];
        let mut json = vec![];
        while json.len() <= VALUE_BYTES_MAX
            && let Some(answer) = answers.next().transpose()?
        {
            serde_json::to_writer(&mut json, &answer)?;
            json.push(b'\n');
            read.push(Ok(answer));
        }
        anyhow::Ok((json, Box::new(read.into_iter().chain(answers))))
    };
    let (json, answers) = tokio::task::spawn_blocking(encode).await??;
    if json.len() <= VALUE_BYTES_MAX {
        entry.put(json, execution).await;
    }
    Ok(answers)
}
