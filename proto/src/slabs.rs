//! A slab allocator for short-lived blocks, which are created and sent thousands at a time.

use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

/// The size of a slab, unless a single request needs more.
const SLAB_BYTES: usize = 1 << 20;
/// The maximum number of slabs that are kept for reuse. They are enough for a snapshot of 64 MiB.
const KEPT_MAX: usize = 80;

/// Allocates many short byte strings from each slab, and reuses a slab once all its strings are dropped.
/// Fresh memory costs a page fault for every 4 KiB, which takes longer than filling the page.
#[derive(Debug, Default)]
pub struct Slabs {
    /// The slabs. New strings go into the last slab.
    slabs: VecDeque<BytesMut>,
}

impl Slabs {
    /// Calls `make` with each item and an empty buffer, and returns the bytes that each call wrote.
    ///
    /// For speed, this fills a whole slab first and only then splits it into `Bytes` values. Each split
    /// updates an atomic reference count, and an atomic update stalls the CPU until its pending writes have
    /// reached the cache.
    pub fn made<T>(
        &mut self,
        all: impl IntoIterator<Item = T>,
        mut make: impl FnMut(T, &mut Vec<u8>),
    ) -> Vec<Bytes> {
        // Each item is built in a small scratch buffer, which stays in the L1 cache, and is then copied.
        let mut scratch = vec![];
        let mut lengths = vec![];
        let mut made = vec![];
        self.discard_partial();
        for item in all {
            scratch.clear();
            make(item, &mut scratch);
            if !self.has_capacity(scratch.len()) {
                self.split(&mut lengths, &mut made);
                self.next_slab(scratch.len());
            }
            self.slabs
                .back_mut()
                .expect("a slab with enough capacity was just ensured")
                .extend_from_slice(&scratch);
            lengths.push(scratch.len());
        }
        self.split(&mut lengths, &mut made);
        made
    }

    /// Calls `put` to append each item to one buffer, and returns the buffer. `bytes` is the expected total
    /// size.
    pub fn joined<T>(
        &mut self,
        bytes: usize,
        all: impl IntoIterator<Item = T>,
        mut put: impl FnMut(T, &mut BytesMut),
    ) -> Bytes {
        if !self.has_capacity(bytes) {
            self.next_slab(bytes);
        }
        self.discard_partial();
        let slab = self.slabs.back_mut().expect("a slab with enough capacity was just ensured");
        all.into_iter().for_each(|item| put(item, slab));
        slab.split().freeze()
    }

    /// Discards partial output that a panic in an earlier call left in the current slab.
    fn discard_partial(&mut self) {
        self.slabs.back_mut().into_iter().for_each(BytesMut::clear);
    }

    fn has_capacity(&self, bytes: usize) -> bool {
        self.slabs.back().is_some_and(|slab| slab.capacity() - slab.len() >= bytes)
    }

    /// Splits the bytes written since the last call into byte strings of the given lengths, and appends those
    /// to `all`.
    fn split(&mut self, lengths: &mut Vec<usize>, all: &mut Vec<Bytes>) {
        if let Some(slab) = self.slabs.back_mut() {
            let mut made = slab.split().freeze();
            all.extend(lengths.drain(..).map(|length| made.split_to(length)));
        }
    }

    /// Switches to a slab with at least `bytes` of capacity, reusing a free slab if possible.
    fn next_slab(&mut self, bytes: usize) {
        // Search all slabs, because a long-lived string may pin the oldest slab.
        let free = self.slabs.iter_mut().position(|slab| slab.try_reclaim(SLAB_BYTES));
        let mut slab = free.and_then(|at| self.slabs.remove(at)).unwrap_or_default();
        // If the slab is too small, this allocates a new one in its place.
        slab.reserve(bytes.max(SLAB_BYTES));
        self.slabs.push_back(slab);
        if self.slabs.len() > KEPT_MAX {
            // The slab's memory is freed when its last string is dropped.
            self.slabs.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Slabs {
        fn copies<'a>(&mut self, all: impl IntoIterator<Item = &'a [u8]>) -> Vec<Bytes> {
            self.made(all, |bytes, out| out.extend_from_slice(bytes))
        }

        fn copy(&mut self, bytes: &[u8]) -> Bytes {
            self.joined(bytes.len(), [bytes], |bytes, out| out.extend_from_slice(bytes))
        }
    }

    #[test]
    fn reuses_a_slab_after_its_strings_are_dropped() {
        let mut slabs = Slabs::default();
        let pages: Vec<[u8; 4096]> = (0..600).map(|i| [i as u8; 4096]).collect();
        let mut addresses = std::collections::HashSet::new();
        for _ in 0..50 {
            let copies = slabs.copies(pages.iter().map(<[u8; 4096]>::as_slice));
            assert!(copies.iter().zip(&pages).all(|(copy, page)| copy == &page[..]) && copies.len() == 600);
            addresses.extend(copies.iter().map(|copy| copy.as_ptr() as usize));
        }
        assert!(addresses.len() < 3 * 600, "{} distinct addresses", addresses.len());
        // Check that a copy can be larger than a slab, and that later copies do not overwrite copies that are
        // still in use.
        let long = slabs.copy(&vec![7; 3 * SLAB_BYTES]);
        let held: Vec<Bytes> =
            (0..KEPT_MAX / 2).flat_map(|_| slabs.copies(pages.iter().map(|p| &p[..]))).collect();
        assert!(slabs.slabs.len() <= KEPT_MAX);
        assert!(long.len() == 3 * SLAB_BYTES && long.iter().all(|byte| *byte == 7));
        assert!(held.iter().zip(pages.iter().cycle()).all(|(copy, page)| copy == &page[..]));
        assert!(slabs.copies([]).is_empty() && slabs.copy(&[]).is_empty());
    }

    #[test]
    fn live_string_does_not_block_reuse_of_other_slabs() {
        let mut slabs = Slabs::default();
        let held = slabs.copy(&[1; SLAB_BYTES]);
        (0..50).for_each(|_| drop(slabs.copy(&[2; SLAB_BYTES])));
        assert!(slabs.slabs.len() < 4, "{} slabs are kept", slabs.slabs.len());
        assert!(held.iter().all(|byte| *byte == 1));
    }

    #[test]
    fn small_slab_does_not_block_reuse_of_large_ones() {
        let mut slabs = Slabs::default();
        slabs.copy(b"little");
        let addresses = (0..50).map(|_| slabs.copy(&[1; 2 * SLAB_BYTES]).as_ptr() as usize);
        assert!(addresses.collect::<std::collections::HashSet<_>>().len() < 4);
        assert!(slabs.slabs.len() < 4, "{} slabs are kept", slabs.slabs.len());
    }
}
