//! Answers a question for one span. The span is replayed and verified first, and the answers are read afterwards, so
//! that a slow reader does not hold a slot.

use super::cached::{self, Entry};
use super::{backtrace, console, moment, profile, search, symbols};
use crate::backend::{Recording, run_user_plugin};
use crate::cache::VALUE_BYTES_MAX;
use crate::control::Control;
use crate::error::QueryError;
use crate::observe::Moment;
use crate::observe::hits::Window;
use anyhow::{Result, bail};
use heddle_link::boxed;
use heddle_proto::query::{Answer, Located, QueryOptions, Question, Search, Subject};
use heddle_proto::{Verdict, v1};
use std::fs::File;
use std::os::unix::fs::FileExt;

pub use search::Answers;

/// The maximum output of a user's plugin in one span. The replay fails if the plugin prints more.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;
/// The size of the pieces in which a plugin's output is sent.
const OUTPUT_PIECE_BYTES: usize = 64 << 10;

/// A question about one span of a recording.
pub struct SpanQuestion<'a> {
    recording: &'a Recording,
    question: &'a Question,
    options: &'a QueryOptions,
    target: v1::QueryTarget,
    bounds: v1::SpanBounds,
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

    /// Replays the span, and caches the answers.
    #[boxed]
    pub async fn replay(&self, control: Control) -> Result<Answers> {
        let SpanQuestion { recording, question, options, target, bounds } = self;
        let answers = compute(recording, question, options, target, bounds.clone(), control.clone()).await?;
        store(self.entry().await, answers, &control).await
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

#[boxed]
async fn compute(
    recording: &Recording,
    question: &Question,
    options: &QueryOptions,
    target: &v1::QueryTarget,
    bounds: v1::SpanBounds,
    control: Control,
) -> Result<Answers> {
    let answers: Vec<Answer> = match question {
        Question::Search(search @ Search { subject: Subject::Console(text), .. }) => {
            let console = console::replay(recording, control).await?;
            if let Some(window) = options.lines {
                return Ok(Box::new(std::iter::once(Ok(Answer::json(&console.lines(window))))) as Answers);
            }
            console.check_range(target).map_err(|reason| QueryError::Invalid(reason.into()))?;
            return Ok(Box::new(console.into_answers(text, search, target).map(Ok)) as Answers);
        }
        Question::Search(question) => {
            return search::search(recording, question, options, target, bounds, control).await;
        }
        Question::Plugin { stored, arguments } => {
            if recording.manifest.qemu().is_none() {
                bail!(QueryError::Invalid("a plugin needs a recording of QEMU".into()));
            }
            let (verdict, output) =
                run_user_plugin(recording, bounds, *stored, arguments.clone(), control).await?;
            return plugin_answers(verdict, output);
        }
        Question::Profile(coverage) => {
            let notes = symbols::load(recording, &control).await?.notes.clone();
            let before = target.before_icount.unwrap_or(u64::MAX);
            let window = Window { from: target.from_icount, before, ..Window::ALL };
            let (verdict, profile) = profile::span(recording, bounds, window, *coverage, control).await?;
            let results = [Answer::Replayed(verdict.into()), Answer::SpanProfile(profile.into())];
            results.into_iter().chain(notes.into_iter().map(Answer::Note)).collect()
        }
        &Question::Locate { icount: Some(icount), .. } if let Some(request) = &options.moment => {
            let (moment, notes) = moment::at(recording, icount, request, control).await?;
            notes.into_iter().map(Answer::Note).chain([Answer::json(&moment)]).collect()
        }
        Question::Locate { pc, icount } => {
            vec![Answer::Located(locate(recording, *pc, *icount, control).await?)]
        }
    };
    Ok(Box::new(answers.into_iter().map(Ok)))
}

/// Names the code at `pc`, and unwinds the stack at `icount`. Does not replay a guest that has no symbols.
#[boxed]
pub async fn locate(
    recording: &Recording,
    pc: Option<u64>,
    icount: Option<u64>,
    control: Control,
) -> Result<Located> {
    let symbols = symbols::load(recording, &control).await?;
    let at = pc.map(|pc| symbols.table.frame(pc)).filter(|frame| frame.function.is_some());
    let Some(icount) = icount.filter(|_| !symbols.table.is_empty()) else {
        return Ok(Located { at, backtrace: vec![] });
    };
    let icount =
        icount.clamp(recording.first_icount(), recording.row.committed_icount.max(recording.first_icount()));
    let moments = vec![Moment::At { icount, cpu: None }];
    let (mut unwound, cpu) =
        match recording.backend().unwind(recording, moments, symbols.clone(), control.clone()).await {
            // The name of the function is still useful.
            Err(_) if at.is_some() => {
                control.mark_incomplete();
                return Ok(Located { at, backtrace: vec![] });
            }
            unwound => unwound?,
        };
    let backtrace =
        backtrace::complete(recording, icount, cpu, unwound.swap_remove(0), symbols, control).await;
    Ok(Located { at, backtrace })
}

fn plugin_answers(verdict: Verdict, output: File) -> Result<Answers> {
    let bytes = output.metadata()?.len();
    if bytes > OUTPUT_BYTES_MAX {
        bail!(QueryError::Invalid("the plugin printed more than 1 GiB in one span".into()));
    }
    let piece = move |offset: u64| {
        let mut piece = vec![0; OUTPUT_PIECE_BYTES.min((bytes - offset) as usize)];
        output.read_exact_at(&mut piece, offset)?;
        Ok(Answer::Output(piece))
    };
    let pieces = (0..bytes).step_by(OUTPUT_PIECE_BYTES).map(piece);
    Ok(Box::new([Ok(Answer::Replayed(verdict.into()))].into_iter().chain(pieces)))
}
