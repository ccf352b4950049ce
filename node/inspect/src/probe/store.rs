//! Keeps the hits of a probe in a temporary file. Calls return in any order, so each hit first reserves its position.

use anyhow::{Context, Result};
use heddle_observe::hits::{RawHit, Window};
use heddle_proto::query::values::HitValues;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The maximum number and total size of the hits in one span. The search fails if there are more.
const HITS_MAX: usize = heddle_observe::hits::SPAN_HITS_MAX as usize;
const BYTES_MAX: u64 = 8 << 30;

/// The hits of one span, with their values.
#[derive(Clone)]
pub struct Store {
    file: Arc<File>,
    bytes: u64,
    slots: Vec<Slot>,
    /// The number of slots whose hits are known to pass their conditions.
    certain: u64,
    failure: Option<String>,
}

/// The place of a hit in the file. It has no bytes until the hit is complete.
#[derive(Clone, Copy)]
struct Slot {
    offset: u64,
    bytes: u32,
    is_certain: bool,
}

impl Store {
    /// Returns the hits that the limit of `window` selects, the latest first if it keeps the last ones.
    pub fn into_hits(mut self, window: Window) -> impl Iterator<Item = Result<(RawHit, HitValues)>> {
        if window.keeps_last {
            self.slots.reverse();
        }
        self.slots.into_iter().filter(|slot| slot.bytes > 0).take(window.limit as usize).map(move |slot| {
            let mut json = vec![0; slot.bytes as usize];
            self.file.read_exact_at(&mut json, slot.offset).context("cannot read the hits")?;
            let (words, values) = serde_json::from_slice(&json)?;
            Ok((RawHit::from_words(words).context("a stored hit is invalid")?, values))
        })
    }

    pub(super) fn new() -> Result<Store> {
        let file = tempfile::tempfile().context("cannot create a temporary file for the hits")?.into();
        Ok(Store { file, bytes: 0, slots: vec![], certain: 0, failure: None })
    }

    /// Reserves the next position, unless the store is full.
    pub(super) fn reserve(&mut self, is_certain: bool) -> Option<usize> {
        if self.slots.len() >= HITS_MAX || self.bytes > BYTES_MAX {
            self.fail("one span has too many hits with values; narrow the query, or use --no-values".into());
            return None;
        }
        self.slots.push(Slot { offset: 0, bytes: 0, is_certain });
        self.certain += u64::from(is_certain);
        Some(self.slots.len() - 1)
    }

    /// Gives up a position whose hit has failed a condition.
    pub(super) fn release(&mut self, slot: usize) {
        if slot + 1 == self.slots.len() {
            self.slots.pop();
        }
    }

    pub(super) fn fill(&mut self, slot: usize, hit: RawHit, values: &HitValues) {
        let json = serde_json::to_vec(&(hit.encode(), values)).expect("the values have only string keys");
        if let Err(error) = self.file.write_all_at(&json, self.bytes) {
            return self.fail(format!("cannot write the hits to a temporary file: {error}"));
        }
        self.certain += u64::from(!self.slots[slot].is_certain);
        self.slots[slot] = Slot { offset: self.bytes, bytes: json.len() as u32, is_certain: true };
        self.bytes += json.len() as u64;
    }

    pub(super) fn certain(&self) -> u64 {
        self.certain
    }

    /// Returns the positions that can still be within the limit of `window`.
    pub(super) fn wanted_slots(&self, window: Window) -> Range<usize> {
        let mut certain = (0..self.slots.len()).filter(|slot| self.slots[*slot].is_certain);
        let last = window.limit.saturating_sub(1) as usize;
        match window.keeps_last {
            true => certain.nth_back(last).unwrap_or(0)..usize::MAX,
            false => 0..certain.nth(last).map_or(usize::MAX, |slot| slot + 1),
        }
    }

    pub(super) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}
