//! Lists the races of a span, with symbols and backtraces.

use crate::describe::Describer;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::hit_file::HitFile;
use crate::observation::{job, observe};
use crate::paused::Moment;
use crate::search::Answers;
use crate::symbols;
use anyhow::Result;
use heddle_link::boxed;
use heddle_observe::hits::{Kind, RawHit, Window, overlap};
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::Goal;
use heddle_observe::races::is_marked;
use heddle_proto::query::HITS_PER_ANSWER;
use heddle_proto::query::race::{Race, RaceKind, RaceSearch, RaceStep};
use heddle_proto::question::Answer;
use heddle_proto::{Verdict, v1};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The maximum number of different races that a span lists.
const RACES_MAX: usize = 1000;
/// The maximum number of races in a span that get backtraces.
const UNWOUND_MAX: usize = 20;

/// The occurrences of one race or interruption. Each is a group of hits, as [`heddle_observe::races`] describes.
pub(crate) struct Occurrences {
    pub(crate) first: Vec<RawHit>,
    pub(crate) last: Vec<RawHit>,
    pub(crate) count: u64,
}

/// Replays a span, and returns the races and interruptions that `is_wanted` selects.
pub(crate) async fn find(
    execution: &Execution,
    bounds: v1::SpanBounds,
    symbols: Arc<GuestSymbols>,
    is_wanted: impl Fn(&[RawHit]) -> bool + Send + 'static,
) -> Result<(Verdict, Vec<Occurrences>)> {
    let observed = observe(execution, bounds, job(Goal::Races, Window::ALL, &symbols)).await?;
    let file = HitFile::new(observed.hits)?;
    let collect = move || {
        let mut found: BTreeMap<Vec<(u8, u64)>, Occurrences> = BTreeMap::new();
        let mut group = vec![];
        for done in (0..file.count).step_by(HITS_PER_ANSWER) {
            for hit in file.read(done, false)? {
                group.push(RawHit { related: 0, ..hit });
                let whole = (hit.related == 0).then(|| std::mem::take(&mut group));
                let Some(last) = whole.filter(|group| is_wanted(group) && !spans_functions(group, &symbols))
                else {
                    continue;
                };
                let key = last.iter().map(|hit| (hit.kind as u8, hit.pc)).collect();
                let known = found.entry(key).or_insert_with(|| Occurrences {
                    first: last.clone(),
                    last: vec![],
                    count: 0,
                });
                known.last = last;
                known.count += 1;
            }
        }
        anyhow::Ok(found.into_values().collect())
    };
    Ok((observed.verdict, tokio::task::spawn_blocking(collect).await??))
}

/// Returns whether the halves of a torn access are in different functions, and so probably belong to different values.
pub(crate) fn spans_functions(group: &[RawHit], symbols: &GuestSymbols) -> bool {
    let function = |hit: &RawHit| symbols.table.function_at(hit.pc).map(|function| function.address);
    matches!(kind(group), RaceKind::TornRead | RaceKind::TornWrite)
        && group.first().map(function) != group.last().map(function)
}

/// Replays a span, and returns its verdict, its notes, and its races.
#[boxed]
pub(crate) async fn search(
    execution: &Execution,
    search: &RaceSearch,
    target: &v1::QueryTarget,
    bounds: v1::SpanBounds,
) -> Result<Answers> {
    let symbols = symbols::load(execution).await?;
    let mut notes = symbols.notes.clone();
    notes.extend(search.memory.as_ref().and_then(|memory| symbols.note_on(memory)));
    if !bounds.snapshot_root.is_empty() {
        notes.push("a race is missed if a snapshot lies between its accesses; --spans 1 avoids that".into());
    }
    if execution.board.instruction_set == InstructionSet::Other {
        notes.push("on this architecture, stack slots and atomic accesses are listed too, and returns from handlers may be missed".into());
    }
    let memory = search.memory.as_ref().map(|memory| symbols.resolve(memory)).transpose()?;
    if memory.is_some_and(|(address, _)| symbols.table.programs.moved_at(address).is_some()) {
        let reason =
            "`races` needs the address of a variable in a position-independent program; `writes` shows it";
        return Err(crate::error::QueryError::Invalid(reason.into()).into());
    }
    let icounts = target.from_icount..target.before_icount.unwrap_or(u64::MAX);
    if icounts.is_empty() {
        return Ok(Box::new(std::iter::empty()) as Answers);
    }
    let is_wanted = move |group: &[RawHit]| {
        let overlaps = |(address, bytes): (u64, Option<u64>)| {
            group.iter().any(|hit| overlap((hit.address, hit.bytes.into()), (address, bytes.unwrap_or(1))))
        };
        group[0].kind != Kind::Interrupt
            && icounts.contains(&group[group.len() - 1].icount)
            && memory.is_none_or(overlaps)
    };
    let (verdict, found) = find(execution, bounds, symbols.clone(), is_wanted).await?;
    let chosen =
        |found: Occurrences| (if search.is_backward { found.last } else { found.first }, found.count);
    let mut found = Vec::from_iter(found.into_iter().map(chosen));
    found.sort_by_key(|(group, _)| group[group.len() - 1].icount);
    if search.is_backward {
        found.reverse();
    }
    let shown = found.len().min(search.limit.map_or(usize::MAX, |limit| limit as usize));
    if shown > RACES_MAX {
        notes.push(format!(
            "a span has more than {RACES_MAX} different races, and lists only that many; name a variable"
        ));
    }
    let mut describer = Describer::new(execution, symbols.clone());
    let mut races = Vec::from_iter(
        found.iter().take(RACES_MAX).map(|(group, count)| describe(&mut describer, &symbols, group, *count)),
    );
    if !symbols.table.is_empty() {
        if shown > UNWOUND_MAX {
            notes.push(format!(
                "only {UNWOUND_MAX} races of each span have backtraces; name a variable to see others"
            ));
        }
        let unwound = &mut races[..shown.min(UNWOUND_MAX)];
        if let Err(error) = add_backtraces(execution, unwound, symbols).await {
            execution.mark_incomplete();
            notes.push(format!("cannot unwind the stacks: {error:#}"));
        }
    }
    let answers = [Answer::Replayed(verdict.into())].into_iter().chain(notes.into_iter().map(Answer::Note));
    Ok(Box::new(answers.chain([Answer::Races(races)]).map(Ok)) as Answers)
}

/// Returns the kind of a group of hits.
pub(crate) fn kind(group: &[RawHit]) -> RaceKind {
    let (first, second) = (group[0], group[group.len() - 1]);
    let is_same = overlap((first.address, first.bytes.into()), (second.address, second.bytes.into()));
    match (first.kind, second.kind) {
        (Kind::Interrupt, _) => RaceKind::Interrupt,
        (Kind::Read, Kind::Write) if is_marked(group) => RaceKind::CheckThenAct,
        (Kind::Read, Kind::Write) => RaceKind::LostUpdate,
        (Kind::Write, Kind::Read) => RaceKind::Overwritten,
        (Kind::Read, _) if is_same => RaceKind::CheckThenAct,
        (Kind::Read, _) => RaceKind::TornRead,
        _ if is_same => RaceKind::IntermediateValue,
        _ => RaceKind::TornWrite,
    }
}

/// Adds symbols to a group of hits.
pub(crate) fn describe(
    describer: &mut Describer,
    symbols: &GuestSymbols,
    group: &[RawHit],
    count: u64,
) -> Race {
    let kind = kind(group);
    let intruders = if kind == RaceKind::Interrupt { 2..3 } else { 1..group.len() - 1 };
    let step = |(index, raw): (usize, &RawHit)| {
        let is_access = raw.kind != Kind::Interrupt;
        RaceStep {
            hit: describer.describe(RawHit { has_address: false, ..*raw }),
            is_intruder: intruders.contains(&index),
            variable: is_access.then(|| symbols.table.variable_at(raw.address)).flatten(),
            backtrace: vec![],
        }
    };
    let mut steps = Vec::from_iter(group.iter().enumerate().map(step));
    steps.sort_by_key(|step| step.hit.icount);
    Race { kind, count, steps }
}

/// Unwinds the stack at each access, all in one replay.
async fn add_backtraces(execution: &Execution, races: &mut [Race], symbols: Arc<GuestSymbols>) -> Result<()> {
    let steps = races.iter().flat_map(|race| &race.steps);
    let places = BTreeSet::from_iter(steps.map(|step| (step.hit.icount, step.hit.cpu)));
    let moments = places.iter().map(|&(icount, cpu)| Moment::At { icount, cpu }).collect();
    let unwound = execution.unwind(moments, symbols).await?;
    let unwound = BTreeMap::from_iter(places.into_iter().zip(unwound));
    for RaceStep { hit, backtrace, .. } in races.iter_mut().flat_map(|race| &mut race.steps) {
        let frames = &unwound[&(hit.icount, hit.cpu)].1.frames;
        if frames.first().map(|frame| frame.pc) == hit.at.as_ref().map(|at| at.pc) {
            backtrace.clone_from(frames);
        }
    }
    Ok(())
}
