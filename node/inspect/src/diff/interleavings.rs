//! Finds the races and the interrupted places that only a bad run has.

use crate::bounds::{ending_at, usable_snapshots};
use crate::describe::Describer;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::races::{self, Occurrences, describe, kind, spans_functions};
use crate::symbols;
use anyhow::Result;
use heddle_observe::hits::RawHit;
use heddle_observe::races::is_marked;
use heddle_proto::query::race::{Race, RaceKind};
use heddle_proto::v1;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The maximum number of interleavings that a comparison ranks.
const RANKED_MAX: usize = 100;

/// The races and interruptions of one run.
pub struct Interleavings {
    found: Vec<Occurrences>,
    symbols: Arc<GuestSymbols>,
    describer: Describer,
}

/// An instruction and the kind of its event. The offset in a function stays the same if a kernel's address is random.
#[derive(PartialEq, Eq, Hash)]
struct Place<'a> {
    kind: u8,
    function: Option<&'a str>,
    offset: u64,
}

impl Interleavings {
    /// Replays a recording at least up to icount `until`.
    pub async fn observe(execution: &Execution, until: u64) -> Result<Interleavings> {
        let symbols = symbols::load(execution).await?;
        let later = usable_snapshots(&execution.row).filter(|snapshot| snapshot.icount > until);
        let end = later.min_by_key(|snapshot| snapshot.icount);
        let bounds =
            end.map_or_else(v1::SpanBounds::default, |end| ending_at(v1::SpanBounds::default(), end));
        let (_, found) = races::find(execution, bounds, symbols.clone(), |_| true).await?;
        Ok(Interleavings { found, describer: Describer::new(execution, symbols.clone()), symbols })
    }

    /// Returns whether the run has a race, rather than only interruptions.
    pub fn has_races(&self) -> bool {
        self.found.iter().any(|found| kind(&found.first) != RaceKind::Interrupt)
    }

    /// Returns the interleavings that no good run has, the most suspicious first.
    pub fn without(mut self, good: &[Interleavings], failure_icount: u64) -> Vec<Race> {
        let mut unique = Vec::from_iter(&self.found);
        for run in good {
            let known: HashSet<_> =
                run.found.iter().map(|found| places(&run.symbols, &self.symbols, &found.first)).collect();
            let is_known = |group: &[RawHit]| known.contains(&places(&self.symbols, &run.symbols, group));
            // The good run's symbols have removed some torn accesses from its list. They also apply to a bad run without
            // symbols if its code is at the same addresses, as a shared interleaving shows.
            let has_same_code = self.found.iter().any(|found| is_known(&found.first));
            let is_ruled_out = |group: &[RawHit]| {
                has_same_code && self.symbols.table.is_empty() && spans_functions(group, &run.symbols)
            };
            unique.retain(|found| !is_known(&found.first) && !is_ruled_out(&found.first));
        }
        let mut unique = Vec::from_iter(unique.into_iter().map(|Occurrences { first, last, count }| {
            (if last[0].icount <= failure_icount { last } else { first }, *count)
        }));
        let mut losses = HashMap::new();
        for (group, _) in unique.iter().filter(|(group, _)| kind(group) == RaceKind::LostUpdate) {
            let earliest = losses.entry(group[0].address).or_insert(u64::MAX);
            *earliest = group[0].icount.min(*earliest);
        }
        unique.sort_by_key(|(group, _)| {
            let distance = group.iter().map(|hit| hit.icount.abs_diff(failure_icount)).min();
            (group[0].icount > failure_icount, harmlessness(group, &losses), distance)
        });
        // An interruption adds nothing to the race that starts with the same access.
        let is_race = |group: &[RawHit]| kind(group) != RaceKind::Interrupt;
        let starts: HashSet<u64> =
            unique.iter().filter(|(group, _)| is_race(group)).map(|(group, _)| group[0].icount).collect();
        unique.retain(|(group, _)| {
            is_race(group) || group.get(1).is_none_or(|first| !starts.contains(&first.icount))
        });
        let ranked = unique.into_iter().take(RANKED_MAX);
        ranked.map(|(group, count)| describe(&mut self.describer, &self.symbols, group, count)).collect()
    }
}

/// Returns the places of a run's hits. Where the run has no names, those of the `other` run keep the two comparable.
fn places<'a>(own: &'a GuestSymbols, other: &'a GuestSymbols, group: &[RawHit]) -> Vec<Place<'a>> {
    let place = |hit: &RawHit| {
        let function = own.table.function_at(hit.pc).or_else(|| other.table.function_at(hit.pc));
        Place {
            kind: hit.kind as u8,
            function: function.map(|function| &*function.raw_name),
            offset: hit.pc.wrapping_sub(function.map_or(0, |function| function.address)),
        }
    };
    group.iter().map(place).collect()
}

/// Returns 0 for an interleaving that correct code seldom has, and more for one that it often has. `losses` has
/// the icount of the first lost update at each address.
fn harmlessness(group: &[RawHit], losses: &HashMap<u64, u64>) -> u8 {
    let follows_loss = |hit: &RawHit| losses.get(&hit.address).is_some_and(|icount| *icount < hit.icount);
    match kind(group) {
        RaceKind::Interrupt if group.len() == 1 => 2,
        // The run has ended in the handler, so a race may have had no time for its second access.
        RaceKind::Interrupt if is_marked(group) => 0,
        RaceKind::Interrupt | RaceKind::IntermediateValue => 1,
        // The read is usually the one that notices the loss, so it is closer to the failure than the cause is.
        RaceKind::Overwritten if group.last().is_some_and(follows_loss) => 1,
        _ if is_marked(group) => 1,
        _ => 0,
    }
}
