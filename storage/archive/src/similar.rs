//! Finds the blocks of other packs that resemble a pack's blocks.
//!
//! A *feature* is a rolling hash of 32 bytes, taken where that hash is small: so equal bytes give equal features wherever
//! they lie. Blocks resemble each other as much as they share features.

use crate::compacted::{BASES_MAX, CONTENTS_BYTES_MAX, Contents, Use};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// One place in 128 has a feature.
const FEATURE_BELOW: u64 = u64::MAX / 128;
/// A base has at least one in so many of a pack's features, or is not worth reading.
const WORTH: usize = 200;
/// Bytes of contents that an index holds.
const INDEXED_BYTES_MAX: usize = 512 << 20;

/// A pack that others may be stored against.
#[derive(Clone)]
pub(crate) struct Base {
    pub object: u64,
    pub from: u32,
    pub depth: u8,
    pub contents: Arc<Contents>,
}

/// Bases by their blocks' features.
#[derive(Default)]
pub(crate) struct Index {
    bases: Vec<Base>,
    /// The first base and block that has each.
    features: HashMap<u64, (u32, u16)>,
    bytes: usize,
}

impl Index {
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= INDEXED_BYTES_MAX
    }

    pub(crate) fn add(&mut self, base: Base) {
        for (number, block) in (0..u16::MAX).zip(base.contents.blocks()) {
            for feature in features(block) {
                self.features.entry(feature).or_insert((self.bases.len() as u32, number));
            }
        }
        self.bytes += base.contents.bytes();
        self.bases.push(base);
    }
}

/// The bases to store a pack against, and which of their blocks. The first index that has a feature counts.
pub(crate) fn choose(contents: &Contents, indexes: &[&Index]) -> (Vec<Base>, Vec<Use>) {
    let (mut similar, mut worth, mut all) = (vec![], BTreeMap::new(), 0);
    for block in contents.blocks() {
        let mut shared = BTreeMap::new();
        for feature in features(block) {
            all += 1;
            let found =
                indexes.iter().enumerate().find_map(|(at, index)| Some((at, index.features.get(&feature)?)));
            if let Some((index, (base, block))) = found {
                *shared.entry(((index, *base as usize), *block)).or_insert(0) += 1;
            }
        }
        // A block that was moved lies across one page more than it has.
        for ((base, block), count) in most(shared, block.len() / 4096 + 1) {
            *worth.entry(base).or_insert(0) += count;
            similar.push((base, block));
        }
    }
    worth.retain(|_, count| *count * WORTH >= all);
    let chosen = most(worth, BASES_MAX);
    let bases: Vec<Base> =
        chosen.iter().map(|((index, base), _)| indexes[*index].bases[*base].clone()).collect();
    let (mut uses, mut used, mut bytes) = (Vec::<Use>::new(), HashSet::new(), 0);
    for (base, first) in similar.into_iter().filter(|block| used.insert(*block)) {
        let Some(base) = chosen.iter().position(|(known, _)| *known == base) else { continue };
        bytes += bases[base].contents.run(first, 1).map_or(0, <[u8]>::len);
        match uses.last_mut() {
            _ if bytes > CONTENTS_BYTES_MAX => break,
            Some(last) if usize::from(last.base) == base && last.first + last.blocks == first => {
                last.blocks += 1
            }
            _ => uses.push(Use { base: base as u8, first, blocks: 1 }),
        }
    }
    (bases, uses)
}

/// The keys with the highest counts, in the keys' order.
fn most<K: Ord>(counts: BTreeMap<K, usize>, keys: usize) -> Vec<(K, usize)> {
    let mut all = Vec::from_iter(counts);
    all.sort_by_key(|(_, count)| Reverse(*count));
    all.truncate(keys);
    all.sort();
    all
}

fn features(block: &[u8]) -> Vec<u64> {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let (mut hash, mut found) = (0u64, vec![]);
    for byte in block {
        // Two bits a byte: the 33rd byte before is shifted out.
        hash = (hash << 2).wrapping_add((u64::from(*byte) + 1).wrapping_mul(ODD).rotate_left(29));
        if hash < FEATURE_BELOW {
            found.push(hash);
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}
