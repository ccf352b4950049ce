//! Searches one span for accesses, calls, source lines or traps.

mod subject;
mod summaries;
mod values;

use crate::bounds::{bounds_before, ending_at, usable_snapshots};
use crate::cached::cached;
use crate::describe::Describer;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::hit_file::HitFile;
use crate::observation::{job, note_without_symbols, observe, probe, with_summary};
use crate::probe::Probe;
use crate::probe::plan::Plan;
use crate::{programs, symbols};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_observe::entries::Handover;
use heddle_observe::hits::{AccessFilter, Kind, RawHit, Window};
use heddle_observe::job::{Goal, Job};
use heddle_proto::query::HITS_PER_ANSWER;
use heddle_proto::question::{Answer, Search};
use heddle_proto::{Verdict, v1};
use heddle_symbols::Load;
use std::collections::BTreeSet;
use std::sync::Arc;
use subject::{Resolved, has_points, resolve};
use summaries::Summaries;

/// The maximum number of times that a span is replayed again to find the exact positions of changes.
const NARROWINGS_MAX: usize = 2;
/// The maximum number of bytes that such a replay compares. It compares the whole range before each instruction.
const COMPARED_BYTES_MAX: u64 = 1 << 37;

/// The minimum number of instructions before a span that are replayed to decide its doubtful calls.
const LOOKBACK_INSTRUCTIONS: u64 = 10_000_000;

/// The maximum number of runs of a program whose variables one span watches.
const COPIES_MAX: usize = 1024;

const AMBIGUOUS: &str = "a call may be missing, added or given to the wrong thread, because the registers do not show \
                         which thread a handler has resumed at the function's first instruction";
const UNSEEN_STOP: &str = "a call without a caller may only resume a thread that had stopped at the function's first \
                           instruction long before; check it with --spans 1";

/// The answers for one span. Reading them may block.
pub type Answers = Box<dyn Iterator<Item = Result<Answer>> + Send>;

/// Returns the notes and the hits of a span, if its summaries have them. Starts no replay of the span.
#[boxed]
pub(crate) async fn search_summaries(
    execution: &Execution,
    search: &Search,
    target: &v1::QueryTarget,
    bounds: &v1::SpanBounds,
) -> Result<Option<Answers>> {
    let summaries = Summaries::list(execution, bounds).await;
    let summaries = summaries.filter(|_| !has_points(&search.subject));
    let Some(summaries) = summaries.filter(Summaries::cover_span) else { return Ok(None) };
    let symbols = symbols::load(execution).await?;
    let Resolved { goal, notes, plan, is_variable, .. } = resolve(execution, search, &symbols).await?;
    let hits = summaries.hits(goal, window(search, target)).await;
    // A summary has no values.
    let hits = hits.filter(|hits| !is_variable && (plan.is_none() || hits.is_empty()));
    let Some(mut hits) = hits.filter(|_| execution.is_complete()) else { return Ok(None) };
    if search.is_backward {
        hits.reverse();
    }
    let mut describer = Describer::new(execution, symbols);
    let starts = (0..hits.len()).step_by(HITS_PER_ANSWER);
    let hits =
        starts.map(move |start| describer.answer(&hits[start..hits.len().min(start + HITS_PER_ANSWER)]));
    Ok(Some(Box::new(notes.into_iter().map(Answer::Note).chain(hits).map(Ok)) as Answers))
}

fn window(search: &Search, target: &v1::QueryTarget) -> Window {
    Window {
        from: target.from_icount,
        before: target.before_icount.unwrap_or(u64::MAX),
        limit: search.limit.unwrap_or(u64::MAX),
        keeps_last: search.is_backward,
    }
}

/// Replays a span, and returns its verdict, notes and hits.
#[boxed]
pub(crate) async fn search(
    execution: &Execution,
    search: &Search,
    target: &v1::QueryTarget,
    bounds: v1::SpanBounds,
) -> Result<Answers> {
    let symbols = symbols::load(execution).await?;
    let Resolved { goal, mut notes, frames, plan, is_variable } =
        resolve(execution, search, &symbols).await?;
    if target.before_icount.is_some_and(|before| before <= target.from_icount) {
        return Ok(Box::new(std::iter::empty()) as Answers);
    }
    let window = window(search, target);
    let mut describer = Describer::new(execution, symbols.clone()).with_frames(frames);
    let needs_loads = plan.as_ref().is_some_and(|plan| plan.needs_loads);
    let loads = if needs_loads { programs::loads(execution, &symbols).await? } else { Arc::default() };
    let mut searcher = Searcher { execution, symbols, goal, loads, copies: vec![] };
    if is_variable {
        let end = if bounds.to_event == 0 { u64::MAX } else { bounds.to_icount };
        notes.extend(searcher.watch_copies(end.min(window.before)));
    }
    let Found { verdicts, file, probe, lacks_internals, uncertainty } = match plan {
        Some(plan) if search.is_backward && !plan.has_conditions() => {
            searcher.evaluate_last(bounds, window, plan).await?
        }
        Some(plan) => searcher.evaluate(bounds, window, plan).await?,
        None => searcher.replay(&bounds, window, None).await?,
    };
    notes.extend(uncertainty.map(String::from));
    if lacks_internals {
        let mut losses = vec![];
        if matches!(&searcher.goal, Goal::Accesses(filter) if filter.is_write) {
            losses.push("only the CPU's ordinary stores are listed (not DMA or trap frames)");
        }
        if matches!(searcher.goal, Goal::Calls(_)) && searcher.symbols.table.has_running_linux() {
            losses.push("a call in a program may be missing if it is the last instruction of a span");
        }
        if probe.is_some() {
            losses.push("values come only from memory that the CPU has mapped");
        }
        notes.extend((!losses.is_empty()).then(|| note_without_symbols(&losses.join(", and "))));
    }
    let verdicts = verdicts.into_iter().map(|verdict| Answer::Replayed(verdict.into()));
    let first = verdicts.chain(notes.into_iter().map(Answer::Note)).map(Ok);
    if let Some(probe) = probe {
        let hits = values::answers(probe, window, describer, search.values.is_some())?;
        return Ok(Box::new(first.chain(hits)));
    }
    let starts = (0..file.count).step_by(HITS_PER_ANSWER);
    let hits = starts.map(move |done| Ok(describer.answer(&file.read(done, window.keeps_last)?)));
    Ok(Box::new(first.chain(hits)))
}

/// Runs the replays of one search.
struct Searcher<'a> {
    execution: &'a Execution,
    symbols: Arc<GuestSymbols>,
    goal: Goal,
    loads: Arc<[Load]>,
    /// The value of [`Job::copies`].
    copies: Vec<u64>,
}

/// The hits of a span, which are in the probe if there is one, and otherwise in the file.
struct Found {
    verdicts: Vec<Verdict>,
    file: HitFile,
    probe: Option<Probe>,
    lacks_internals: bool,
    /// The note on the calls that were guessed.
    uncertainty: Option<&'static str>,
}

impl Searcher<'_> {
    /// Replaces the variable of a program by its copies in the runs up to `end`. Returns a note on missing hits.
    fn watch_copies(&mut self, end: u64) -> Option<String> {
        let Goal::Accesses(filter) = &mut self.goal else { return None };
        let program = self.symbols.table.programs.at(filter.address)?;
        let loads = Vec::from_iter(program.loads(&self.loads));
        let started = loads.partition_point(|load| load.icount <= end);
        let watched = &loads[started.saturating_sub(COPIES_MAX)..loads.len().min(started + Load::EARLY_MAX)];
        let shifts = watched.iter().map(|load| load.shift).chain(program.fixed_shift);
        self.copies.extend(BTreeSet::from_iter(shifts.map(|shift| filter.address.wrapping_sub(shift))));
        let latest = loads.get(started.saturating_sub(1)).map(|load| load.shift);
        filter.address = filter.address.wrapping_sub(program.fixed_shift.or(latest)?);
        if started > COPIES_MAX {
            return Some(format!(
                "only the latest {COPIES_MAX} runs of the program are searched in each span"
            ));
        }
        let note = "the program runs at several addresses, so writes that are not stores may be missing";
        (filter.is_write && loads.len() > 1).then(|| note.into())
    }

    /// Finds the last hits first, because another replay costs less than evaluating millions of earlier hits.
    async fn evaluate_last(&self, bounds: v1::SpanBounds, window: Window, plan: Arc<Plan>) -> Result<Found> {
        let mut hits = vec![];
        if let Some(summaries) = Summaries::list(self.execution, &bounds).await {
            hits.extend(summaries.hits(self.goal.clone(), window).await.unwrap_or_default());
        }
        if hits.is_empty() {
            let found = self.replay(&bounds, window, None).await?;
            if found.file.count == 0 {
                return Ok(found);
            }
            hits = found.file.read(0, false)?;
        }
        self.evaluate(bounds, Window { from: hits[0].icount, ..window }, plan).await
    }

    /// Finds the hits of a span with their values, including the results of calls that return after it.
    #[boxed]
    async fn evaluate(&self, bounds: v1::SpanBounds, window: Window, plan: Arc<Plan>) -> Result<Found> {
        let mut found = self.replay(&bounds, window, Some(&plan)).await?;
        let Some(probe) = found.probe.take() else { return Ok(found) };
        let job = job(self.goal.clone(), Window { before: 0, ..window }, &self.symbols);
        match values::await_results(self.execution, &bounds, job, probe, &mut found.verdicts).await {
            // QEMU does not restore the state of every device from a snapshot.
            Err(error) if matches!(error.downcast_ref(), Some(QueryError::Diverged(_))) => {
                let window = Window { before: window.before.min(bounds.to_icount + 1), ..window };
                let longer =
                    v1::SpanBounds { to_icount: 0, to_event: 0, to_digest: Default::default(), ..bounds };
                self.replay(&longer, window, Some(&plan)).await
            }
            probe => Ok(Found { probe: Some(probe?), ..found }),
        }
    }

    /// Replays a span until its hits are certain and have exact positions. Also summarizes the span, if it has no summary.
    #[boxed]
    async fn replay(
        &self,
        bounds: &v1::SpanBounds,
        window: Window,
        plan: Option<&Arc<Plan>>,
    ) -> Result<Found> {
        let Searcher { execution, symbols, goal, loads, copies } = self;
        // A search for traps makes QEMU log more about them, which could change the calls.
        let may_summarize = matches!(goal, Goal::Calls(_) | Goal::Accesses(_));
        let summaries = Summaries::list(execution, bounds).await;
        let mut unsummarized = summaries.filter(|summaries| may_summarize && !summaries.has_own());
        let mut doubts = vec![];
        let mut narrowings = 0;
        let mut handover = None;
        loop {
            let mut job = Job {
                doubts: doubts.clone(),
                copies: copies.clone(),
                handover: handover.clone().unwrap_or_default(),
                ..job(goal.clone(), window, symbols)
            };
            if unsummarized.is_some() {
                job = with_summary(job, symbols);
            }
            let fresh = plan.map(|plan| Probe::new(plan.clone(), window, loads.clone())).transpose()?;
            let (observed, probe) = probe(execution, bounds.clone(), job, fresh).await?;
            let mut doubtful = observed.counts.doubtful;
            doubtful.retain(|_| bounds.from_icount > execution.first_icount());
            // An answer from a summary has no note about the calls that may be missing.
            let is_complete = !(observed.counts.lacks_internals && symbols.table.has_running_linux());
            if let (Some(summaries), Some(mut summary)) =
                (unsummarized.take(), observed.summary.filter(|_| is_complete))
            {
                let starts = doubtful.iter().map(|[start, _]| start).chain(&observed.counts.ambiguous);
                summary.doubtful_functions = BTreeSet::from_iter(starts)
                    .into_iter()
                    .map(|start| *start..start.saturating_add(1))
                    .collect();
                summaries.add(summary, execution).await;
            }
            let is_wanted = |function: &u64| matches!(goal, Goal::Calls(wanted) if wanted.contains(function));
            doubtful.retain(|[function, _]| is_wanted(function));
            if !doubtful.is_empty() && handover.is_none() {
                let earlier = handover.insert(self.handover(bounds).await?);
                if doubtful
                    .iter()
                    .any(|&[function, must_repeat]| must_repeat != 0 || earlier.may_resume(function))
                {
                    continue;
                }
            }
            let found = Found {
                verdicts: vec![observed.verdict],
                file: HitFile::new(observed.hits)?,
                probe,
                lacks_internals: observed.counts.lacks_internals,
                uncertainty: match observed.counts.ambiguous.iter().any(is_wanted) {
                    true => Some(AMBIGUOUS),
                    false => doubtful.iter().any(|[_, must_repeat]| *must_repeat == 0).then_some(UNSEEN_STOP),
                },
            };
            let wanted = match goal {
                Goal::Accesses(filter) if filter.is_write => add_doubts(&doubts, &found, filter, window)?,
                _ => vec![],
            };
            if wanted == doubts || narrowings == NARROWINGS_MAX {
                return Ok(found);
            }
            doubts = wanted;
            narrowings += 1;
        }
    }

    /// Replays the instructions before a span, and returns the state of their CPUs and threads.
    #[boxed]
    async fn handover(&self, span: &v1::SpanBounds) -> Result<Handover> {
        tracing::debug!(span.from_icount, "a call depends on the previous span");
        let row = &self.execution.row;
        let end = usable_snapshots(row).find(|snapshot| snapshot.root == span.snapshot_root);
        let Some(end) = end else { return Ok(Handover::default()) };
        let bounds = ending_at(bounds_before(row, end.icount.saturating_sub(LOOKBACK_INSTRUCTIONS)), end);
        let job = job(Goal::Calls(vec![]), Window::ALL, &self.symbols);
        let key = ("handover", bounds.from_event, bounds.to_event);
        let replay = async {
            let mut words = vec![];
            observe(self.execution, bounds, job).await?.counts.handover.encode(&mut words);
            Ok(words)
        };
        let words = cached(self.execution, key, replay).await?;
        Handover::decode(&mut &words[..]).context("the cached state of the previous span is invalid")
    }
}

/// Adds the ranges of icounts in which a change was found without an exact position, as far as a replay can afford them.
fn add_doubts(
    known: &[[u64; 2]],
    found: &Found,
    filter: &AccessFilter,
    window: Window,
) -> Result<Vec<[u64; 2]>> {
    let mut late = known.to_vec();
    let mut instructions_left = COMPARED_BYTES_MAX / filter.bytes.max(1024);
    let mut add = |hits: &[RawHit]| {
        for hit in hits.iter().filter(|hit| hit.kind == Kind::LateWrite) {
            if let Some(left) = instructions_left.checked_sub((hit.icount + 1).saturating_sub(hit.related)) {
                instructions_left = left;
                late.push([hit.related, hit.icount + 1]);
            }
        }
    };
    found.probe.iter().for_each(|probe| add(probe.late_writes()));
    for done in (0..found.file.count).step_by(HITS_PER_ANSWER) {
        add(&found.file.read(done, window.keeps_last)?);
    }
    late.sort_unstable();
    late.dedup_by(|next, joined| {
        let overlaps = next[0] <= joined[1];
        joined[1] = if overlaps { joined[1].max(next[1]) } else { joined[1] };
        overlaps
    });
    Ok(late)
}
