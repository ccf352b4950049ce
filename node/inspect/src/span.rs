//! Answers a question for one span. The span is replayed and verified first, and the answers are read afterwards, so
//! that a slow reader does not hold a slot.

use crate::diff::Comparison;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::location::{Location, resolve_within};
use crate::paused::Moment;
use crate::span_question::SpanQuestion;
use crate::{backtrace, console, moment, profile, races, search, sources, state, step, symbols, task_list};
use anyhow::{Result, bail};
use heddle_link::boxed;
use heddle_observe::hits::Window;
use heddle_proto::Verdict;
use heddle_proto::query::{Coverage, Located, SpanDetails};
use heddle_proto::question::{Answer, Question, Search, Subject, search_console};
use std::fs::File;
use std::os::unix::fs::FileExt;

pub use search::Answers;

/// The maximum output of a user's plugin in one span. The replay fails if the plugin prints more.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;
/// The size of the pieces in which a plugin's output is sent.
const OUTPUT_PIECE_BYTES: usize = 64 << 10;

/// Replays the span of a question, and caches the answers.
#[boxed]
pub async fn answer(asked: &SpanQuestion<'_>) -> Result<Answers> {
    asked.store(compute(asked).await?).await
}

#[boxed]
async fn compute(asked: &SpanQuestion<'_>) -> Result<Answers> {
    let &SpanQuestion { execution, question, ref target, .. } = asked;
    let bounds = asked.bounds.clone();
    let answers: Vec<Answer> = match question {
        Question::ConsoleLines(_) | Question::Search(Search { subject: Subject::Console(_), .. }) => {
            let console = console::replay_and_index(execution).await?;
            let found = search_console(question, console, target)
                .map_err(|reason| QueryError::Invalid(reason.into()))?;
            return Ok(Box::new(found.map(Ok)) as Answers);
        }
        Question::Search(Search { subject: Subject::Races(search), .. }) => {
            return races::search(execution, search, target, bounds).await;
        }
        Question::Search(search) => return search::search(execution, search, target, bounds).await,
        Question::Plugin { stored, arguments } => {
            if !execution.board.is_qemu {
                bail!(QueryError::Invalid("a plugin needs a recording of QEMU".into()));
            }
            let (verdict, output) = execution.replayer.run_plugin(bounds, *stored, arguments.clone()).await?;
            return plugin_answers(verdict, output);
        }
        Question::Profile { coverage, tasks } => {
            profile_answers(asked, *coverage, |details| {
                tasks.is_some().then_some(Answer::SpanDetails(details))
            })
            .await?
        }
        Question::TaskSwitches(_) => {
            profile_answers(asked, Coverage::None, |details| details.tasks.map(Answer::TaskSwitches)).await?
        }
        Question::Moment { icount, request } => {
            let (moment, notes) = moment::at(execution, *icount, request).await?;
            with_notes(Answer::Moment(moment.into()), notes)
        }
        Question::Values { at, frame, print } => {
            let (variables, notes) = state::variables(execution, *at, *frame, print).await?;
            with_notes(Answer::Values(variables), notes)
        }
        Question::Step(wanted) => {
            let (end, note) = step::take(execution, *wanted).await?;
            with_notes(Answer::Stepped(end), note)
        }
        Question::Tasks(icount) => {
            let icount = resolve_within(execution, &Location::Icount(*icount)).await?;
            vec![Answer::Tasks(task_list::at(execution, icount).await?)]
        }
        Question::Source(path) => vec![Answer::Source(sources::find(execution, path).await?)],
        Question::Diff(_) => {
            let (diff, notes) = comparison(asked)?.console_and_code().await?;
            with_notes(Answer::Diff(diff.into()), notes)
        }
        Question::Interleavings { failure_icount, .. } => {
            let (races, note) = comparison(asked)?.interleavings(*failure_icount).await?;
            with_notes(Answer::Races(races), note)
        }
        Question::Locate { pc, icount } => vec![Answer::Located(locate(execution, *pc, *icount).await?)],
    };
    Ok(Box::new(answers.into_iter().map(Ok)))
}

fn with_notes(answer: Answer, notes: impl IntoIterator<Item = String>) -> Vec<Answer> {
    notes.into_iter().map(Answer::Note).chain([answer]).collect()
}

fn comparison<'a>(asked: &SpanQuestion<'a>) -> Result<Comparison<'a>> {
    let [first, second] = asked.good_runs else { bail!("a comparison needs two good runs") };
    Ok(Comparison { good: [first, second], bad: asked.execution, is_parallel: false })
}

/// Profiles the span of a question. `with_details` returns the answer that precedes the profile.
async fn profile_answers(
    asked: &SpanQuestion<'_>,
    coverage: Coverage,
    with_details: impl FnOnce(SpanDetails) -> Option<Answer>,
) -> Result<Vec<Answer>> {
    let SpanQuestion { execution, question, target, bounds, .. } = asked;
    let window =
        Window { from: target.from_icount, before: target.before_icount.unwrap_or(u64::MAX), ..Window::ALL };
    let profile::Profiled { verdict, profile, details, notes } =
        profile::span(execution, bounds.clone(), window, coverage, question.task_request().as_ref()).await?;
    let results = [
        Some(Answer::Replayed(verdict.into())),
        with_details(details),
        Some(Answer::SpanProfile(profile.into())),
    ];
    Ok(results.into_iter().flatten().chain(notes.into_iter().map(Answer::Note)).collect())
}

/// Names the code at `pc`, and unwinds the stack at `icount`. Does not replay a guest that has no symbols.
#[boxed]
pub async fn locate(execution: &Execution, pc: Option<u64>, icount: Option<u64>) -> Result<Located> {
    let symbols = symbols::load(execution).await?;
    let at = pc.map(|pc| symbols.table.frame(pc)).filter(|frame| frame.function.is_some());
    let Some(icount) = icount.filter(|_| !symbols.table.is_empty()) else {
        return Ok(Located { at, backtrace: vec![] });
    };
    let icount =
        icount.clamp(execution.first_icount(), execution.row.committed_icount.max(execution.first_icount()));
    let moments = vec![Moment::At { icount, cpu: None }];
    let (cpu, inner) = match execution.unwind(moments, symbols.clone()).await {
        // The name of the function is still useful.
        Err(_) if at.is_some() => {
            execution.mark_incomplete();
            return Ok(Located { at, backtrace: vec![] });
        }
        unwound => unwound?.swap_remove(0),
    };
    let backtrace = backtrace::complete(execution, icount, cpu, inner, symbols).await;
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
