//! A Merkle tree over the blocks of a disk overlay, whose memory use depends only on the written blocks.
//!
//! It has the same root and the same node blocks as a [`PageTree`](crate::page_tree::PageTree) with the same
//! pages, which would need 8 MiB for each GiB of the disk.

use crate::page_hash::page_hash;
use crate::page_tree::{BlockSource, FANOUT, FETCH_BATCH, parse_node};
use bytes::Bytes;
use heddle_proto::Hash;
use std::collections::{BTreeMap, BTreeSet};

/// A Merkle tree that omits every page and node whose hash is [`Hash::ZERO`].
#[derive(Debug)]
pub(crate) struct SparseTree {
    /// The levels, from the pages up to the root.
    levels: Vec<Level>,
    /// The pages that changed since the last call to [`SparseTree::take_changed`].
    changed: BTreeSet<u32>,
}

#[derive(Debug)]
struct Level {
    /// The number of hashes in the level, including the omitted ones.
    len: usize,
    hashes: BTreeMap<usize, Hash>,
}

impl Level {
    fn get(&self, at: usize) -> Hash {
        self.hashes.get(&at).copied().unwrap_or(Hash::ZERO)
    }

    fn set(&mut self, at: usize, hash: Hash) {
        match hash {
            Hash::ZERO => self.hashes.remove(&at),
            _ => self.hashes.insert(at, hash),
        };
    }

    /// Returns the number of this level's hashes that are children of node `parent` of the next level.
    fn children(&self, parent: usize) -> usize {
        (self.len - parent * FANOUT).min(FANOUT)
    }

    /// Returns the block of node `parent` of the next level.
    fn node_block(&self, parent: usize) -> Vec<u8> {
        let first = parent * FANOUT;
        let mut block = vec![0; self.children(parent) * 32];
        for (at, hash) in self.hashes.range(first..first + FANOUT) {
            block[(at - first) * 32..][..32].copy_from_slice(&hash.0);
        }
        block
    }
}

impl SparseTree {
    /// Creates a tree over `pages` unwritten pages.
    pub(crate) fn new(pages: usize) -> SparseTree {
        let lens = std::iter::successors(Some(pages.max(1)), |len| (*len > 1).then(|| len.div_ceil(FANOUT)));
        let levels = lens.map(|len| Level { len, hashes: BTreeMap::new() }).collect();
        SparseTree { levels, changed: BTreeSet::new() }
    }

    /// Returns the root hash.
    pub(crate) fn root(&self) -> Hash {
        self.levels[self.levels.len() - 1].get(0)
    }

    /// Returns the hash of page number `page`.
    pub(crate) fn page(&self, page: u32) -> Hash {
        self.levels[0].get(page as usize)
    }

    /// Returns the pages whose hashes differ from those in `other`.
    pub(crate) fn differing_pages(&self, other: &SparseTree) -> BTreeSet<u32> {
        let written = self.levels[0].hashes.keys().chain(other.levels[0].hashes.keys());
        written.map(|page| *page as u32).filter(|page| self.page(*page) != other.page(*page)).collect()
    }

    /// Sets the hashes of the given pages, and rehashes their ancestors.
    pub(crate) fn update(&mut self, pages: impl IntoIterator<Item = (u32, Hash)>) {
        let mut dirty = BTreeSet::new();
        for (page, hash) in pages {
            if self.page(page) != hash {
                self.levels[0].set(page as usize, hash);
                self.changed.insert(page);
                dirty.insert(page as usize);
            }
        }
        for level in 1..self.levels.len() {
            dirty = dirty.iter().map(|child| child / FANOUT).collect();
            for node in &dirty {
                let hash = page_hash(&self.levels[level - 1].node_block(*node));
                self.levels[level].set(*node, hash);
            }
        }
    }

    /// Returns the pages that changed since the last call, and the blocks of their ancestors.
    pub(crate) fn take_changed(&mut self) -> (Vec<u32>, Vec<(Hash, Bytes)>) {
        let pages = Vec::from_iter(std::mem::take(&mut self.changed));
        let mut nodes: BTreeSet<usize> = pages.iter().map(|page| *page as usize).collect();
        let mut blocks = vec![];
        for (below, level) in self.levels.iter().zip(&self.levels[1..]) {
            nodes = nodes.iter().map(|child| child / FANOUT).collect();
            let block = |node: &usize| Some((*level.hashes.get(node)?, below.node_block(*node).into()));
            blocks.extend(nodes.iter().filter_map(block));
        }
        (pages, blocks)
    }

    /// Rebuilds the tree with the given root, and calls `page` with the number and contents of every page
    /// that has a block.
    pub(crate) fn restore(
        pages: usize,
        root: Hash,
        source: &mut dyn BlockSource,
        mut page: impl FnMut(u32, &[u8]) -> Result<(), String>,
    ) -> Result<SparseTree, String> {
        let mut tree = SparseTree::new(pages);
        let top = tree.levels.len() - 1;
        tree.levels[top].set(0, root);
        for level in (0..=top).rev() {
            let (numbers, hashes): (Vec<usize>, Vec<Hash>) =
                tree.levels[level].hashes.iter().map(|(number, hash)| (*number, *hash)).unzip();
            for (numbers, hashes) in numbers.chunks(FETCH_BATCH).zip(hashes.chunks(FETCH_BATCH)) {
                for (number, block) in numbers.iter().zip(source.blocks(hashes)?) {
                    let Some(below) = tree.levels[..level].last_mut() else {
                        page(*number as u32, &block)?;
                        continue;
                    };
                    for (at, child) in parse_node(&block, below.children(*number))?.into_iter().enumerate() {
                        below.set(number * FANOUT + at, child);
                    }
                }
            }
        }
        Ok(tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page_tree::{Blocks, PageTree};
    use crate::rng::SeededRng;

    #[test]
    fn has_the_same_root_and_blocks_as_a_page_tree() {
        let mut rng = SeededRng::new(1);
        for pages in [1, 2, 128, 129, 16_384, 16_385, 40_000] {
            let mut sparse = SparseTree::new(pages);
            let mut dense = PageTree::new(pages);
            let mut blocks = Blocks::new();
            let mut written = BTreeMap::new();
            for _ in 0..4 {
                let mut changes = BTreeMap::new();
                for page in [rng.next_u64() as usize % pages, rng.next_u64() as usize % pages, pages - 1] {
                    let contents = rng.next_u64().to_le_bytes().to_vec();
                    blocks.insert(Hash::of(&contents), Bytes::from(contents.clone()).into());
                    changes.insert(page as u32, Hash::of(&contents));
                    written.insert(page as u32, contents);
                }
                sparse.update(changes.clone());
                dense.update(changes);
                let changed = sparse.take_changed();
                assert_eq!((sparse.root(), &changed), (dense.root(), &dense.take_changed()), "{pages}");
                blocks.extend(changed.1.into_iter().map(|(hash, node)| (hash, node.into())));
            }
            let mut found = BTreeMap::new();
            let restored = SparseTree::restore(pages, dense.root(), &mut blocks, |page, contents| {
                found.insert(page, contents.to_vec());
                Ok(())
            });
            assert!(restored.unwrap().differing_pages(&sparse).is_empty());
            assert_eq!(found, written);
            assert!(SparseTree::new(pages).differing_pages(&sparse).iter().eq(written.keys()));
        }
    }
}
