//! A Merkle tree over pages. An update rehashes only the nodes above changed pages, and the nodes are stored
//! as blocks of a snapshot.
//!
//! A node's block is the concatenated hashes of its children, of which there are at most 128. A page of zeros
//! has the hash [`Hash::ZERO`] and no block, and so does a node that has only such pages below it.
//!
//! Some trees store only the pages that differ from a base image, such as a disk's original contents. In
//! those trees, [`Hash::ZERO`] marks an unchanged page, and a page of zeros has its ordinary hash.

use crate::page_hash::page_hashes;
use bytes::Bytes;
use heddle_proto::{Block, Hash};
use std::collections::{BTreeSet, HashMap};

/// The maximum number of children of a node. 128 hashes fill one 4 KiB block.
pub const FANOUT: usize = 128;

/// The maximum number of nodes that are copied into buffers and hashed in one batch.
const HASH_BATCH: usize = 256;

/// The number of pages that are fetched at once. Each batch may cost a round trip.
pub(crate) const FETCH_BATCH: usize = 2048;

/// A Merkle tree, stored level by level from the page hashes up to the root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageTree {
    levels: Vec<Vec<Hash>>,
    /// A bitmap of the pages that changed since the last call to [`PageTree::take_changed`].
    changed: Vec<u64>,
}

/// Provides snapshot blocks by hash. An implementation must verify each block against its hash.
pub trait BlockSource {
    /// Returns the blocks in the order of `hashes`, or an error that names an unavailable block.
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String>;

    /// Like [`BlockSource::blocks`], but a source that has the blocks in memory need not copy them.
    fn shared_blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Bytes>, String> {
        Ok(self.blocks(hashes)?.into_iter().map(Bytes::from).collect())
    }
}

/// Blocks held in memory, in the form that a [`Snapshot`](crate::Snapshot) provides.
pub type Blocks = HashMap<Hash, Block>;

impl BlockSource for Blocks {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let plain = |hash| self.get(hash).and_then(Block::plain).map(Vec::from);
        hashes
            .iter()
            .map(|hash| plain(hash).ok_or_else(|| format!("snapshot block {hash} is missing")))
            .collect()
    }
}

impl PageTree {
    /// Creates a tree over `pages` pages of zeros.
    pub fn new(pages: usize) -> PageTree {
        let mut levels = vec![vec![Hash::ZERO; pages.max(1)]];
        while levels[levels.len() - 1].len() > 1 {
            let above = levels[levels.len() - 1].len().div_ceil(FANOUT);
            levels.push(vec![Hash::ZERO; above]);
        }
        PageTree { levels, changed: vec![0; pages.div_ceil(64)] }
    }

    /// Returns the root hash.
    pub fn root(&self) -> Hash {
        self.levels[self.levels.len() - 1][0]
    }

    /// Returns the hash of page number `page`.
    pub fn page(&self, page: u32) -> Hash {
        self.levels[0][page as usize]
    }

    /// Sets the hashes of the given pages, and rehashes their ancestors.
    pub fn update(&mut self, pages: impl IntoIterator<Item = (u32, Hash)>) {
        let mut dirty = vec![];
        for (page, hash) in pages {
            let page = page as usize;
            if self.levels[0][page] != hash {
                self.levels[0][page] = hash;
                self.changed[page / 64] |= 1 << (page % 64);
                dirty.push(page);
            }
        }
        for level in 1..self.levels.len() {
            dirty = parents(dirty);
            for batch in dirty.chunks(HASH_BATCH) {
                let nodes: Vec<Vec<u8>> =
                    batch.iter().map(|node| concat(self.children(level, *node))).collect();
                for (node, hash) in page_hashes(batch.iter().zip(nodes.iter().map(Vec::as_slice))) {
                    self.levels[level][*node] = hash;
                }
            }
        }
    }

    fn children(&self, level: usize, node: usize) -> &[Hash] {
        let below = &self.levels[level - 1];
        &below[node * FANOUT..below.len().min((node + 1) * FANOUT)]
    }

    /// Returns the pages that changed since the last call, and clears the set of changed pages.
    pub fn take_changed_pages(&mut self) -> Vec<u32> {
        let mut pages = vec![];
        for (at, word) in self.changed.iter_mut().enumerate() {
            let mut left = std::mem::take(word);
            while left != 0 {
                pages.push(at as u32 * 64 + left.trailing_zeros());
                left &= left - 1;
            }
        }
        pages
    }

    /// Like [`PageTree::take_changed_pages`], but also returns the blocks of the changed pages' ancestors.
    pub fn take_changed(&mut self) -> (Vec<u32>, Vec<(Hash, Bytes)>) {
        let pages = self.take_changed_pages();
        let mut nodes: Vec<usize> = pages.iter().map(|page| *page as usize).collect();
        let mut blocks = vec![];
        for level in 1..self.levels.len() {
            nodes = parents(nodes);
            for node in &nodes {
                let hash = self.levels[level][*node];
                if hash != Hash::ZERO {
                    blocks.push((hash, concat(self.children(level, *node)).into()));
                }
            }
        }
        (pages, blocks)
    }

    /// Clears the set of changed pages, so that [`PageTree::take_changed`] does not report them.
    pub fn clear_changed(&mut self) {
        self.changed.fill(0);
    }

    /// Returns the hashes of all pages in the tree with the given root.
    pub fn leaves(pages: usize, root: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>, String> {
        PageTree::nodes(pages, root, source).map(|mut tree| std::mem::take(&mut tree.levels[0]))
    }

    /// Returns the hashes of all node and page blocks in the tree with the given root.
    ///
    /// It is safe to pass a page count `pages` from an untrusted snapshot. The time and memory that this
    /// function uses depend only on the blocks that actually exist.
    pub fn blocks(pages: usize, root: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>, String> {
        // The maximum number of pages below one node of the current level. A tree over a single page has no
        // nodes, and its root is the page's hash.
        let mut span = 1;
        while span < pages {
            span *= FANOUT;
        }
        let mut all = vec![];
        // The distinct nodes of the current level, each as its hash and the number of pages below it.
        let mut level = BTreeSet::from([(root, pages.max(1))]);
        while span > 1 {
            let below = span / FANOUT;
            let nodes: Vec<(Hash, usize)> =
                level.into_iter().filter(|(hash, _)| *hash != Hash::ZERO).collect();
            level = BTreeSet::new();
            for batch in nodes.chunks(FANOUT) {
                let hashes: Vec<Hash> = batch.iter().map(|(hash, _)| *hash).collect();
                for ((_, pages), bytes) in batch.iter().zip(source.blocks(&hashes)?) {
                    let mut left = *pages;
                    for child in parse_node(&bytes, pages.div_ceil(below))? {
                        level.insert((child, left.min(below)));
                        left -= left.min(below);
                    }
                }
                all.extend(hashes);
            }
            span = below;
        }
        all.extend(level.into_iter().map(|(hash, _)| hash).filter(|hash| *hash != Hash::ZERO));
        Ok(all)
    }

    /// Rebuilds the tree with the given root, and calls `page` with the number and contents of every page
    /// that has a block.
    pub fn restore(
        pages: usize,
        root: Hash,
        source: &mut dyn BlockSource,
        mut page: impl FnMut(u32, &Bytes) -> Result<(), String>,
    ) -> Result<PageTree, String> {
        let tree = PageTree::nodes(pages, root, source)?;
        let wanted: Vec<u32> = (0..pages as u32).filter(|page| tree.page(*page) != Hash::ZERO).collect();
        for batch in wanted.chunks(FETCH_BATCH) {
            let hashes: Vec<Hash> = batch.iter().map(|page| tree.page(*page)).collect();
            for (index, bytes) in batch.iter().zip(source.shared_blocks(&hashes)?) {
                page(*index, &bytes)?;
            }
        }
        Ok(tree)
    }

    /// Rebuilds the tree with the given root without fetching the contents of its pages.
    fn nodes(pages: usize, root: Hash, source: &mut dyn BlockSource) -> Result<PageTree, String> {
        let mut tree = PageTree::new(pages);
        let top = tree.levels.len() - 1;
        tree.levels[top][0] = root;
        for level in (1..=top).rev() {
            let wanted: Vec<usize> = (0..tree.levels[level].len())
                .filter(|node| tree.levels[level][*node] != Hash::ZERO)
                .collect();
            for batch in wanted.chunks(FANOUT) {
                let hashes: Vec<Hash> = batch.iter().map(|node| tree.levels[level][*node]).collect();
                for (node, bytes) in batch.iter().zip(source.blocks(&hashes)?) {
                    let from = node * FANOUT;
                    let len = tree.children(level, *node).len();
                    tree.levels[level - 1][from..from + len].copy_from_slice(&parse_node(&bytes, len)?);
                }
            }
        }
        Ok(tree)
    }
}

/// Parses a node's block, which must contain exactly `count` hashes.
pub(crate) fn parse_node(block: &[u8], count: usize) -> Result<Vec<Hash>, String> {
    if block.len() != count * 32 {
        return Err(format!("a page tree node has {} bytes, expected {}", block.len(), count * 32));
    }
    Ok(block.as_chunks().0.iter().copied().map(Hash).collect())
}

fn concat(hashes: &[Hash]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(hashes.len() * 32);
    hashes.iter().for_each(|hash| bytes.extend_from_slice(&hash.0));
    bytes
}

/// Returns the distinct parents of `nodes`, in ascending order.
fn parents(mut nodes: Vec<usize>) -> Vec<usize> {
    nodes.iter_mut().for_each(|node| *node /= FANOUT);
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
