//! Looks up and stores the answers to a question about one span.

use super::cached::{self, Entry};
use super::search::{self, Answers};
use crate::backend::Recording;
use crate::cache::VALUE_BYTES_MAX;
use crate::control::Control;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::{Answer, QueryOptions, Question, Search, Subject};
use heddle_proto::v1;

/// A question about one span of a recording.
pub struct SpanQuestion<'a> {
    pub(super) recording: &'a Recording,
    pub(super) question: &'a Question,
    pub(super) options: &'a QueryOptions,
    pub(super) target: v1::QueryTarget,
    pub(super) bounds: v1::SpanBounds,
}

impl<'a> SpanQuestion<'a> {
    /// Asks `question` about the part of `target` that lies in the span `bounds`.
    pub fn new(
        recording: &'a Recording,
        question: &'a Question,
        options: &'a QueryOptions,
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
        SpanQuestion { recording, question, options, target, bounds }
    }

    /// Returns the answers if the cache or the span's summary has them.
    #[boxed]
    pub async fn known_answers(&self, control: &Control) -> Result<Option<Answers>> {
        let SpanQuestion { recording, question, options, target, bounds } = self;
        let entry = self.entry().await;
        let decode = |json: &[u8]| {
            serde_json::Deserializer::from_slice(json).into_iter().collect::<Result<Vec<Answer>, _>>().ok()
        };
        if let Some(answers) = entry.get(decode).await {
            tracing::debug!(from = bounds.from_icount, "answered from the cache");
            return Ok(Some(Box::new(answers.into_iter().map(Ok)) as Answers));
        }
        let is_empty = target.before_icount.is_some_and(|before| before <= target.from_icount);
        let Some(search) = observed_search(question).filter(|_| !is_empty) else { return Ok(None) };
        let answers = search::search_summaries(recording, search, options, target, bounds, control).await?;
        let Some(answers) = answers else { return Ok(None) };
        tracing::debug!(from = bounds.from_icount, "answered from the summary of a span");
        // The next such search then needs no symbols.
        store(entry, answers, control).await.map(Some)
    }

    /// Caches the answers of a replay that has used `control`, and returns them again.
    pub(super) async fn store(&self, answers: Answers, control: &Control) -> Result<Answers> {
        store(self.entry().await, answers, control).await
    }

    async fn entry(&self) -> Entry {
        let SpanQuestion { recording, question, options, target, bounds } = self;
        let group = match question {
            // A plugin need not be deterministic, and the console has its own index.
            Question::Plugin { .. } | Question::Search(Search { subject: Subject::Console(_), .. }) => None,
            _ => cached::group(recording, "spans").await,
        };
        Entry::new(group, (question, options, target.from_icount, target.before_icount, bounds))
    }
}

/// Returns the search, if the question is one that needs an observer.
fn observed_search(question: &Question) -> Option<&Search> {
    match question {
        Question::Search(search) if !matches!(search.subject, Subject::Console(_)) => Some(search),
        _ => None,
    }
}

/// Caches the answers unless they are too large, and returns them again. They are stored before they are sent, because
/// a client that has enough hits does not read to the end.
async fn store(entry: Entry, mut answers: Answers, control: &Control) -> Result<Answers> {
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
        entry.put(json, control).await;
    }
    Ok(answers)
}
