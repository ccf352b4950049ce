//! Hashes the RAM of a VM state while reading it, and turns it into page trees.

use super::qcow2::{CLUSTER, Qcow2, Snapshot};
use anyhow::Result;
use bytes::Bytes;
use heddle_proto::Hash;
use heddle_qemu::vmstate::{PAGE, PageSink, RamBlock, VmState, extract_pages};
use heddle_replay_engine::page_hash::hashes_in;
use heddle_replay_engine::page_tree::PageTree;
use std::collections::BTreeMap;
use std::io::BufReader;

/// The number of pages that are hashed together. They fit in the processor's cache.
const BATCH_PAGES: usize = 64;

/// The name and the size in bytes of a RAM block.
type BlockId = (String, u64);

/// Keeps the page trees between snapshots, so that each snapshot emits only the pages that changed.
#[derive(Default)]
pub struct Tracker {
    trees: BTreeMap<BlockId, PageTree>,
}

/// The hashed pages of one VM state.
#[derive(Default)]
pub(super) struct Pages {
    /// The number and the hash of each page that the state has data for.
    hashes: BTreeMap<BlockId, Vec<(u32, Hash)>>,
    /// The contents of the pages that have changed.
    contents: Vec<(Hash, Bytes)>,
}

impl Tracker {
    /// Reads a snapshot's VM state. Returns its pages, and bytes from which its other parts can be parsed.
    pub(super) fn read(
        &self,
        file: &Qcow2,
        snapshot: &Snapshot,
        keeps_contents: bool,
    ) -> Result<(Pages, Vec<u8>)> {
        let mut hasher = Hasher::new(self, keeps_contents);
        let input = BufReader::with_capacity(CLUSTER, file.read_vm_state(snapshot)?);
        if let Some(rest) = extract_pages(input, &mut hasher)
            && VmState::parse(&rest).is_ok_and(|state| state.page_size() == PAGE && !has_pages(&state))
        {
            return Ok((hasher.finish(), rest));
        }
        let mut hasher = Hasher::new(self, keeps_contents);
        let bytes = file.vm_state(snapshot)?;
        let state = VmState::parse(&bytes)?;
        for (index, block) in state.ram.iter().enumerate() {
            let id = (block.name.clone(), block.bytes);
            for (page, contents) in
                (0..block.pages.len()).filter_map(|page| Some((page, state.page(index, page)?)))
            {
                hasher.buffer(&id, page as u32).copy_from_slice(contents);
            }
        }
        Ok((hasher.finish(), bytes))
    }

    /// Makes `pages` the current RAM, and adds the new blocks to `blocks`. Returns the name, size and tree of each RAM block.
    pub(super) fn update(
        &mut self,
        ram: &[RamBlock],
        mut pages: Pages,
        blocks: &mut Vec<(Hash, Bytes)>,
    ) -> Vec<(String, u64, Hash)> {
        blocks.append(&mut pages.contents);
        let mut roots = vec![];
        for block in ram {
            let id = (block.name.clone(), block.bytes);
            let mut hashes = vec![Hash::ZERO; block.pages.len()];
            for (page, hash) in pages.hashes.remove(&id).unwrap_or_default() {
                hashes[page as usize] = hash;
            }
            let tree = self.trees.entry(id).or_insert_with(|| PageTree::new(hashes.len()));
            tree.update((0..).zip(hashes));
            blocks.extend(tree.take_changed().1);
            roots.push((block.name.clone(), block.bytes, tree.root()));
        }
        roots
    }
}

fn has_pages(state: &VmState) -> bool {
    state.ram.iter().flat_map(|block| &block.pages).any(Option::is_some)
}

/// Collects the pages of one RAM block at a time, and hashes them in batches.
struct Hasher<'a> {
    tracker: &'a Tracker,
    keeps_contents: bool,
    block: BlockId,
    /// The numbers of the pages at the start of `batch`.
    numbers: Vec<u32>,
    batch: Vec<[u8; PAGE]>,
    pages: Pages,
}

impl Hasher<'_> {
    fn new(tracker: &Tracker, keeps_contents: bool) -> Hasher<'_> {
        // With a spare page at the end, `hashes_in` need not copy any.
        let batch = vec![[0; PAGE]; BATCH_PAGES + 1];
        Hasher {
            tracker,
            keeps_contents,
            block: BlockId::default(),
            numbers: vec![],
            batch,
            pages: Pages::default(),
        }
    }

    fn finish(mut self) -> Pages {
        self.hash_batch();
        self.pages
    }

    fn hash_batch(&mut self) {
        let mut hashes = hashes_in(&self.batch, 0..self.numbers.len() as u32);
        hashes.sort_unstable_by_key(|(slot, _)| *slot);
        let known = self.tracker.trees.get(&self.block);
        let all = self.pages.hashes.entry(self.block.clone()).or_default();
        for ((page, contents), (_, hash)) in self.numbers.drain(..).zip(&self.batch).zip(hashes) {
            all.push((page, hash));
            if self.keeps_contents && hash != Hash::ZERO && known.is_none_or(|tree| tree.page(page) != hash) {
                self.pages.contents.push((hash, Bytes::copy_from_slice(contents)));
            }
        }
    }
}

impl PageSink for Hasher<'_> {
    fn buffer(&mut self, block: &BlockId, page: u32) -> &mut [u8; PAGE] {
        if self.numbers.len() == BATCH_PAGES || self.block != *block {
            self.hash_batch();
            self.block.clone_from(block);
        }
        self.numbers.push(page);
        &mut self.batch[self.numbers.len() - 1]
    }
}
