//! Finds the blocks of other packs that resemble a pack's blocks.
//!
//! A *feature* is a rolling hash of 32 bytes, sampled wherever the hash value is small. Equal data therefore
//! has equal features at any offset. The more features two blocks share, the more similar they are.

use crate::compacted::{BASES_MAX, BlockRange, CONTENTS_BYTES_MAX, Contents};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// A rolling hash is kept as a feature (a fingerprint of the data) only if it is below this value. On
/// average, one position in 128 produces a feature.
const FEATURE_BELOW: u64 = u64::MAX / 128;
/// A pack is chosen as a compression base only if it shares at least 1/N of the new pack's features, where N
/// is this value. A less similar pack would save too little space to justify reading it.
const BASE_SHARE_DIVISOR: usize = 200;
/// The maximum total size of the pack contents in one index.
const INDEXED_BYTES_MAX: usize = 512 << 20;

/// A pack that other packs may be compressed against.
#[derive(Clone)]
pub(crate) struct Base {
    pub object: u64,
    pub from: u32,
    pub depth: u8,
    pub contents: Arc<Contents>,
}

/// Candidate bases, indexed by the features of their blocks.
#[derive(Default)]
pub(crate) struct Index {
    bases: Vec<Base>,
    /// For each feature, the first base and block that contain it.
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

/// Chooses the bases to compress a pack against, and the blocks to use from them. If several indexes have a
/// feature, the first index wins.
pub(crate) fn choose(contents: &Contents, indexes: &[&Index]) -> (Vec<Base>, Vec<BlockRange>) {
    let mut similar = vec![];
    let mut scores = BTreeMap::new();
    let mut all = 0;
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
        // Choose one similar block for each 4 KiB page of this block. Choose one more, because data that has
        // moved can overlap one more page than before.
        for ((base, block), count) in top_counts(shared, block.len() / 4096 + 1) {
            *scores.entry(base).or_insert(0) += count;
            similar.push((base, block));
        }
    }
    scores.retain(|_, count| *count * BASE_SHARE_DIVISOR >= all);
    let chosen = top_counts(scores, BASES_MAX);
    let bases: Vec<Base> =
        chosen.iter().map(|((index, base), _)| indexes[*index].bases[*base].clone()).collect();
    let mut uses = Vec::<BlockRange>::new();
    let mut used = HashSet::new();
    let mut bytes = 0;
    for (base, first) in similar.into_iter().filter(|block| used.insert(*block)) {
        let Some(base) = chosen.iter().position(|(known, _)| *known == base) else { continue };
        bytes += bases[base].contents.run(first, 1).map_or(0, <[u8]>::len);
        match uses.last_mut() {
            _ if bytes > CONTENTS_BYTES_MAX => break,
            Some(last) if usize::from(last.base) == base && last.first + last.blocks == first => {
                last.blocks += 1
            }
            _ => uses.push(BlockRange { base: base as u8, first, blocks: 1 }),
        }
    }
    (bases, uses)
}

/// Returns the `keys` keys with the highest counts, sorted by key.
fn top_counts<K: Ord>(counts: BTreeMap<K, usize>, keys: usize) -> Vec<(K, usize)> {
    let mut all = Vec::from_iter(counts);
    all.sort_by_key(|(_, count)| Reverse(*count));
    all.truncate(keys);
    all.sort();
    all
}

fn features(block: &[u8]) -> Vec<u64> {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut hash = 0u64;
    let mut found = vec![];
    for byte in block {
        // Each byte shifts the hash by two bits, so only the last 32 bytes affect it.
        hash = (hash << 2).wrapping_add((u64::from(*byte) + 1).wrapping_mul(ODD).rotate_left(29));
        if hash < FEATURE_BELOW {
            found.push(hash);
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}
