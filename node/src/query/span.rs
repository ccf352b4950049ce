//! Answers a question for one span. The span is replayed and verified first, and the answers are read afterwards, so
//! that a slow reader does not hold a slot.

use super::span_question::SpanQuestion;
use super::{backtrace, console, moment, profile, races, search, symbols};
use crate::backend::{Recording, run_user_plugin};
use crate::control::Control;
use crate::error::QueryError;
use crate::observe::Moment;
use anyhow::{Result, bail};
use heddle_link::boxed;
use heddle_observe::hits::Window;
use heddle_proto::Verdict;
use heddle_proto::query::{Answer, Located, Question, Search, Subject};
use std::fs::File;
use std::os::unix::fs::FileExt;

pub use search::Answers;

/// The maximum output of a user's plugin in one span. The replay fails if the plugin prints more.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;
/// The size of the pieces in which a plugin's output is sent.
const OUTPUT_PIECE_BYTES: usize = 64 << 10;

/// Replays the span of a question, and caches the answers.
#[boxed]
pub(crate) async fn answer(asked: &SpanQuestion<'_>, control: Control) -> Result<Answers> {
    let answers = compute(asked, control.clone()).await?;
    asked.store(answers, &control).await
}

#[boxed]
async fn compute(asked: &SpanQuestion<'_>, control: Control) -> Result<Answers> {
    let &SpanQuestion { recording, question, options, ref target, .. } = asked;
    let bounds = asked.bounds.clone();
    let answers: Vec<Answer> = match question {
        Question::Search(search @ Search { subject: Subject::Console(text), .. }) => {
            let console = console::replay(recording, control).await?;
            if let Some(window) = options.lines {
                return Ok(Box::new(std::iter::once(Ok(Answer::json(&console.lines(window))))) as Answers);
            }
            console.check_range(target).map_err(|reason| QueryError::Invalid(reason.into()))?;
            return Ok(Box::new(console.into_answers(text, search, target).map(Ok)) as Answers);
        }
        Question::Search(_) if let Some(search) = &options.races => {
            return races::search(recording, search, target, bounds, control).await;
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
            let before = target.before_icount.unwrap_or(u64::MAX);
            let window = Window { from: target.from_icount, before, ..Window::ALL };
            let profile::Profiled { verdict, profile, details, notes } =
                profile::span(recording, bounds, window, *coverage, options.tasks.as_ref(), control).await?;
            let results = [
                Some(Answer::Replayed(verdict.into())),
                options.tasks.as_ref().and_then(|request| match request.only_switches {
                    true => details.tasks.as_ref().map(Answer::json),
                    false => Some(Answer::json(&details)),
                }),
                Some(Answer::SpanProfile(profile.into())),
            ];
            results.into_iter().flatten().chain(notes.into_iter().map(Answer::Note)).collect()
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
