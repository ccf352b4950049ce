//! The summary of a span, which answers many searches without a replay.
//!
//! It has the calls of the functions that are called rarely, the last store to each variable, and the memory that has
//! not been touched. An emulator leaves out every address about which it is not sure.
//!
//! A search for writes to a virtual address also reports changes of the RAM to which it is mapped. That RAM is known
//! only for a *fixed* page, which is one in the kernel's half of the address space or at its own physical address. Any
//! other page may belong to a process that is mapped only briefly.

use crate::hits::{AccessFilter, RawHit, Window};
use crate::job::Goal;
use crate::ranges::{PAGE, Ranges, WORD};
use crate::words::{split_list, to_bytes, to_words};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The lowest address in the kernel's half of a 64-bit address space.
pub const KERNEL_HALF: u64 = 1 << 63;
/// The maximum number of calls of one function that a summary lists.
const CALLS_MAX: usize = 8;
const RECENT_FUNCTIONS: usize = 1 << 14;

/// The facts about a span.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The calls, in order. The `address` of each is its distance from the start of its function.
    pub calls: Vec<RawHit>,
    /// The starts of the functions of which `calls` has only the first and the last call.
    pub frequent_functions: Ranges,
    /// The starts of the [doubtful](crate::entries) functions.
    pub doubtful_functions: Ranges,
    /// Stores with their whole address, size and value, in order.
    pub last_stores: Vec<RawHit>,
    /// The words that nothing has written after the stores that `last_stores` has for their page.
    pub listed: Ranges,
    /// The virtual addresses that have not been read.
    pub unread: Ranges,
    /// The virtual addresses that have not been written, and whose contents have not changed.
    pub unwritten: Ranges,
    /// The physical addresses that have not been read.
    pub unread_physical: Ranges,
    /// The physical addresses that have not been written.
    pub unwritten_physical: Ranges,
}

impl Summary {
    /// Returns the hits of `goal` that `window` selects, in ascending order. Returns `None` if that needs a replay.
    pub fn hits(&self, goal: &Goal, window: Window) -> Option<Vec<RawHit>> {
        let mut hits = match goal {
            Goal::Calls(functions) => self.calls_of(functions, window)?,
            Goal::Accesses(filter) if self.untouched(filter).contains(filter.address, filter.bytes) => {
                Vec::new()
            }
            Goal::Accesses(filter) => Vec::from([self.last_write(filter, window)?]),
            Goal::Points(_)
            | Goal::Traps
            | Goal::Exceptions
            | Goal::Handlers
            | Goal::Loads
            | Goal::Races
            | Goal::Trace { .. } => {
                return None;
            }
        };
        hits.retain(|hit| window.contains(hit.icount));
        let kept = window.limit.min(hits.len() as u64) as usize;
        let first = if window.keeps_last { hits.len() - kept } else { 0 };
        Some(hits[first..first + kept].to_vec())
    }

    fn calls_of(&self, functions: &[u64], window: Window) -> Option<Vec<RawHit>> {
        if functions.iter().any(|function| self.doubtful_functions.contains(*function, 1)) {
            return None;
        }
        let function_of = |call: &RawHit| call.pc.wrapping_sub(call.address);
        let calls = Vec::from_iter(self.calls.iter().filter(|call| functions.contains(&function_of(call))));
        for function in functions.iter().filter(|function| self.frequent_functions.contains(**function, 1)) {
            let mut listed = calls.iter().filter(|call| function_of(call) == *function);
            let first = listed.next()?.icount;
            let last = listed.next()?.icount;
            let is_outside = last < window.from || first >= window.before;
            let wants_listed =
                window.limit == 1 && window.contains(if window.keeps_last { last } else { first });
            if !is_outside && !wants_listed {
                return None;
            }
        }
        Some(calls.into_iter().map(|call| RawHit { address: 0, ..*call }).collect())
    }

    fn untouched(&self, filter: &AccessFilter) -> &Ranges {
        match (filter.is_write, filter.is_physical) {
            (false, false) => &self.unread,
            (true, false) => &self.unwritten,
            (false, true) => &self.unread_physical,
            (true, true) => &self.unwritten_physical,
        }
    }

    fn last_write(&self, filter: &AccessFilter, window: Window) -> Option<RawHit> {
        let AccessFilter { address, bytes, is_write, is_physical, value, .. } = *filter;
        let wants_last =
            is_write && !is_physical && value.is_none() && window.keeps_last && window.limit == 1;
        if !wants_last || bytes > PAGE - address % PAGE || !self.listed.contains(address, bytes) {
            return None;
        }
        // A store to other bytes of the same word has replaced the wanted one in the list.
        let words = AccessFilter {
            address: address - address % WORD,
            bytes: (address % WORD + bytes).next_multiple_of(WORD),
            ..*filter
        };
        let store =
            self.last_stores.iter().rfind(|store| words.overlaps(store.address, store.bytes.into()))?;
        if !filter.overlaps(store.address, store.bytes.into()) || store.icount >= window.before {
            return None;
        }
        let read = |skipped: u64, _| Some(store.value? >> (8 * skipped));
        filter.select(*store, (store.address, store.bytes.into()), read)
    }

    /// Encodes the summary as lists of differences, which compress well.
    pub fn encode(&self) -> Vec<u8> {
        let mut words = Vec::new();
        let mut add = |list: &mut dyn ExactSizeIterator<Item = u64>| {
            let mut last = 0;
            words.push(list.len() as u64);
            words.extend(list.map(|word| word.wrapping_sub(core::mem::replace(&mut last, word))));
        };
        for hits in [&self.calls, &self.last_stores] {
            (0..RawHit::WORDS).for_each(|field| add(&mut hits.iter().map(|hit| hit.encode()[field])));
        }
        for ranges in [
            &self.frequent_functions,
            &self.doubtful_functions,
            &self.listed,
            &self.unread,
            &self.unwritten,
            &self.unread_physical,
            &self.unwritten_physical,
        ] {
            add(&mut ranges.as_slice().as_flattened().iter().copied());
        }
        to_bytes(&words)
    }

    /// Decodes the result of [`Summary::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Summary> {
        let words = to_words(bytes);
        let rest = &mut &words[..];
        Some(Summary {
            calls: split_hits(rest)?,
            last_stores: split_hits(rest)?,
            frequent_functions: split_ranges(rest)?,
            doubtful_functions: split_ranges(rest)?,
            listed: split_ranges(rest)?,
            unread: split_ranges(rest)?,
            unwritten: split_ranges(rest)?,
            unread_physical: split_ranges(rest)?,
            unwritten_physical: split_ranges(rest)?,
        })
    }
}

fn split_sums(words: &mut &[u64]) -> Option<Vec<u64>> {
    let mut sum = 0u64;
    let add = |[difference]: &[u64; 1]| {
        sum = sum.wrapping_add(*difference);
        sum
    };
    Some(split_list(words)?.iter().map(add).collect())
}

fn split_hits(words: &mut &[u64]) -> Option<Vec<RawHit>> {
    let fields: Vec<Vec<u64>> = (0..RawHit::WORDS).map(|_| split_sums(words)).collect::<Option<_>>()?;
    let count = fields.iter().map(Vec::len).min()?;
    (0..count).map(|index| RawHit::from_words(core::array::from_fn(|field| fields[field][index]))).collect()
}

fn split_ranges(words: &mut &[u64]) -> Option<Ranges> {
    Some(split_sums(words)?.as_chunks().0.iter().map(|[start, end]| *start..*end).collect())
}

/// A call, and its position among all calls.
type NumberedCall = (u64, RawHit);

struct FunctionCalls {
    count: u64,
    last: NumberedCall,
    /// The first [`CALLS_MAX`] calls.
    first: Vec<NumberedCall>,
}

/// Collects the calls for a summary.
pub struct CallList {
    functions: Vec<FunctionCalls>,
    /// The index in `functions`, by the start of the function.
    indices: BTreeMap<u64, u32>,
    /// A direct-mapped cache of `indices`.
    recent: Vec<Option<(u64, u32)>>,
    count: u64,
}

impl Default for CallList {
    fn default() -> CallList {
        let recent = alloc::vec![None; RECENT_FUNCTIONS];
        CallList { functions: Vec::new(), indices: BTreeMap::new(), recent, count: 0 }
    }
}

impl CallList {
    /// Adds a call of the function that starts at `function`.
    pub fn push(&mut self, function: u64, call: RawHit) {
        self.count += 1;
        let call = (self.count, RawHit { address: call.pc.wrapping_sub(function), ..call });
        let recent = &mut self.recent[(function / 2 + (function >> 15)) as usize % RECENT_FUNCTIONS];
        let index = match *recent {
            Some((start, index)) if start == function => index,
            _ => *self.indices.entry(function).or_insert_with(|| {
                self.functions.push(FunctionCalls { count: 0, last: call, first: Vec::new() });
                self.functions.len() as u32 - 1
            }),
        };
        *recent = Some((function, index));
        let calls = &mut self.functions[index as usize];
        calls.count += 1;
        calls.last = call;
        if calls.count <= CALLS_MAX as u64 {
            calls.first.push(call);
        }
    }

    /// Returns a summary that has only the calls.
    pub fn into_summary(self) -> Summary {
        let mut summary = Summary::default();
        let mut listed = Vec::new();
        for (function, index) in self.indices {
            let calls = &self.functions[index as usize];
            if calls.count <= CALLS_MAX as u64 {
                listed.extend(&calls.first);
            } else {
                listed.extend([calls.first[0], calls.last]);
                summary.frequent_functions.push(function, function + 1);
            }
        }
        listed.sort_unstable_by_key(|(number, _)| *number);
        summary.calls = listed.into_iter().map(|(_, call)| call).collect();
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::super::hits::{HitLog, Kind};
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn selected(hits: impl Iterator<Item = RawHit>, window: Window) -> Vec<RawHit> {
        let mut bytes = Vec::new();
        let mut log = HitLog::new(window, |written: &[u8]| bytes.extend(written));
        hits.for_each(|hit| log.push(hit));
        log.flush();
        bytes.as_chunks().0.iter().map(|hit| RawHit::decode(hit).unwrap()).collect()
    }

    #[test]
    fn listed_calls_are_those_that_a_search_selects() {
        let mut answered = [0; 2];
        for seed in 0..3000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let call =
                |icount| RawHit::new(Kind::Call, icount / 2, 0, 0x100 * rng.random_range(1..5) + icount % 2);
            let calls = Vec::from_iter((0..seed % 60).map(call));
            let mut list = CallList::default();
            calls.iter().for_each(|call| list.push(call.pc & !1, *call));
            let summary = Summary::decode(&list.into_summary().encode()).unwrap();
            let functions =
                Vec::from_iter((1..6).filter(|_| rng.random_ratio(1, 3)).map(|number| 0x100 * number));
            let window = Window {
                from: rng.random_range(0..40u64).saturating_sub(20),
                before: rng.random_range(0..60),
                limit: [1, 1, 2, u64::MAX][rng.random_range(0..4)],
                keeps_last: rng.random(),
            };
            let expected =
                selected(calls.into_iter().filter(|call| functions.contains(&(call.pc & !1))), window);
            let found = summary.hits(&Goal::Calls(functions), window);
            assert!(found.as_ref().is_none_or(|found| *found == expected), "seed {seed}");
            answered[usize::from(found.is_some())] += 1;
        }
        assert!(answered[0] > 100 && answered[1] > 2000, "{answered:?}");
    }
}
