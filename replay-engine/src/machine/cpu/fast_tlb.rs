//! The fast TLB, which lets a load or store find its RAM page with a single comparison.
//!
//! It caches entries of the architectural TLB, or identity mappings if translation is off. It is not guest
//! state, and the guest cannot observe it: an entry is added only after the slow path has allowed the access
//! with the same privileges, and is removed together with its architectural TLB entry.

use crate::machine::hart::TLB_ENTRIES;
use crate::machine::mode::Mode;

/// A mapping from a virtual page to a RAM page.
#[derive(Clone, Copy)]
struct Entry {
    /// The virtual address of the page. An empty entry has a value that matches no access.
    tag: u64,
    /// The page number in RAM.
    page: usize,
}

/// An empty entry. Its tag has all bits set and so never matches, because a lookup key has at most three of
/// its low 12 bits set.
const EMPTY: Entry = Entry { tag: u64::MAX, page: 0 };

/// The privileges of a data access, like QEMU's `mmu_idx`. Each variant has its own set of entries, and its
/// discriminant is the index of that set's first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(in crate::machine) enum MmuIndex {
    /// Addresses are neither translated nor checked.
    Bare = 0,
    User = TLB_ENTRIES,
    Supervisor = 2 * TLB_ENTRIES,
    /// Supervisor mode with `mstatus.SUM` set, which allows access to user pages.
    SupervisorSum = 3 * TLB_ENTRIES,
    /// Rare combinations of privileges, which are never cached.
    Uncached = 4 * TLB_ENTRIES,
}

const SETS: usize = 5;
const ENTRIES: usize = SETS * TLB_ENTRIES;
const _: () = assert!(ENTRIES <= 1 << 16, "the fast TLB has too many entries for a u16 index");

impl MmuIndex {
    /// Selects the set of entries for the privilege mode `paging` and the `mstatus` bits SUM and MXR.
    pub(in crate::machine) fn new(paging: Option<Mode>, sum: bool, mxr: bool) -> MmuIndex {
        match paging {
            None => MmuIndex::Bare,
            Some(_) if mxr => MmuIndex::Uncached,
            // Do not cache M-mode accesses. The architectural TLB has no M-mode entries to copy, and PMP must
            // check every such access.
            Some(Mode::Machine) => MmuIndex::Uncached,
            Some(Mode::User) => MmuIndex::User,
            Some(_) if sum => MmuIndex::SupervisorSum,
            Some(_) => MmuIndex::Supervisor,
        }
    }
}

/// A table of entries that tracks which ones are in use. This makes flushes cheap, because a guest usually
/// touches few pages between two flushes.
struct Table {
    all: Box<[Entry; ENTRIES]>,
    /// The indices filled since the last full flush. An index can appear twice if its entry was invalidated
    /// and refilled. The list stops growing at [`ENTRIES`] elements and is then incomplete.
    filled: Vec<u16>,
}

impl Table {
    fn new() -> Table {
        Table { all: Box::new([EMPTY; ENTRIES]), filled: Vec::with_capacity(ENTRIES) }
    }

    fn put(&mut self, slot: usize, entry: Entry) {
        if self.all[slot].tag == EMPTY.tag && self.filled.len() < ENTRIES {
            self.filled.push(slot as u16);
        }
        self.all[slot] = entry;
    }

    fn clear(&mut self) {
        if self.filled.len() < ENTRIES / 2 {
            self.filled.iter().for_each(|slot| self.all[usize::from(*slot)] = EMPTY);
        } else {
            self.all.fill(EMPTY);
        }
        self.filled.clear();
    }
}

/// The fast TLB of one hart, with separate tables for loads and stores.
pub(in crate::machine) struct FastTlb {
    loads: Table,
    /// Contains only pages whose stores need no write tracking.
    stores: Table,
    mmu_index: MmuIndex,
}

impl FastTlb {
    pub(in crate::machine) fn new() -> FastTlb {
        FastTlb { loads: Table::new(), stores: Table::new(), mmu_index: MmuIndex::Uncached }
    }

    /// Selects the set of entries that later lookups and insertions use.
    pub(in crate::machine) fn set_mmu_index(&mut self, mmu_index: MmuIndex) {
        self.mmu_index = mmu_index;
    }

    fn slot(&self, va: u64) -> usize {
        self.mmu_index as usize + (va >> 12) as usize % TLB_ENTRIES
    }

    /// Returns the RAM page for an `N`-byte access at `va`, or `None` if the access is misaligned or its page
    /// is not cached.
    #[inline(always)]
    pub(in crate::machine) fn find<const N: usize>(&self, va: u64, is_store: bool) -> Option<usize> {
        let entries = if is_store { &self.stores } else { &self.loads };
        let entry = entries.all.get(self.slot(va))?;
        let page_and_low_bits = va & (!0xfff | (N as u64 - 1));
        (page_and_low_bits == entry.tag).then_some(entry.page)
    }

    /// Remembers that an access to `va` was allowed and that `va` maps to RAM page `page`.
    pub(in crate::machine) fn insert(&mut self, va: u64, page: usize, is_store: bool) {
        let slot = self.slot(va);
        let entries = if is_store { &mut self.stores } else { &mut self.loads };
        if self.mmu_index != MmuIndex::Uncached {
            entries.put(slot, Entry { tag: va & !0xfff, page });
        }
    }

    /// Invalidates the entries that were copied from the architectural TLB's slot for `vpn`. Call this when
    /// that slot is replaced.
    pub(in crate::machine) fn flush_entry(&mut self, vpn: u64) {
        for entries in [&mut self.loads, &mut self.stores] {
            for mmu_index in [MmuIndex::User, MmuIndex::Supervisor, MmuIndex::SupervisorSum] {
                entries.all[mmu_index as usize + vpn as usize % TLB_ENTRIES] = EMPTY;
            }
        }
    }

    /// Invalidates all entries.
    pub(in crate::machine) fn flush(&mut self) {
        self.loads.clear();
        self.stores.clear();
    }

    /// Invalidates all entries for stores.
    pub(in crate::machine) fn flush_stores(&mut self) {
        self.stores.clear();
    }

    /// Invalidates the store entries for one RAM page, whose writes must now be tracked.
    pub(in crate::machine) fn flush_stores_to(&mut self, page: usize) {
        for entry in self.stores.all.iter_mut().filter(|entry| entry.page == page) {
            *entry = EMPTY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::SeededRng;

    /// The privilege combinations whose entries are copied from the architectural TLB.
    const TRANSLATED: [MmuIndex; 3] = [MmuIndex::User, MmuIndex::Supervisor, MmuIndex::SupervisorSum];

    /// Looks up `va` for a load and for a store.
    fn lookup(fast: &mut FastTlb, mmu_index: MmuIndex, va: u64) -> [Option<usize>; 2] {
        fast.set_mmu_index(mmu_index);
        [false, true].map(|is_store| fast.find::<8>(va, is_store))
    }

    /// Inserts `count` random entries, flushes, and checks that none remains. If `invalidate_first` is set,
    /// each slot is invalidated before it is filled.
    fn fill_and_flush(fast: &mut FastTlb, random: &mut SeededRng, count: usize, invalidate_first: bool) {
        let mut inserted = vec![];
        for n in 0..count {
            let mmu_index = TRANSLATED[random.below(3) as usize];
            let va = random.below(2 * TLB_ENTRIES as u64) << 12;
            if invalidate_first {
                fast.flush_entry(va >> 12);
                for mmu_index in TRANSLATED {
                    assert_eq!(lookup(fast, mmu_index, va), [None; 2], "insertion {n} of {count}");
                }
            }
            fast.set_mmu_index(mmu_index);
            fast.insert(va, n, false);
            fast.insert(va, n, true);
            assert_eq!(lookup(fast, mmu_index, va), [Some(n); 2], "insertion {n} of {count}");
            inserted.push((mmu_index, va));
        }
        if invalidate_first {
            assert_eq!(
                (fast.loads.filled.len(), fast.stores.filled.len()),
                (count.min(ENTRIES), count.min(ENTRIES))
            );
        }
        fast.flush();
        for (mmu_index, va) in inserted {
            assert_eq!(lookup(fast, mmu_index, va), [None; 2], "{mmu_index:?} {va:#x}, {count} insertions");
        }
        let all = fast.loads.all.iter().chain(fast.stores.all.iter());
        assert_eq!(all.filter(|entry| entry.tag != EMPTY.tag).count(), 0, "{count} insertions");
    }

    /// Covers both ways of flushing: using the list of filled indices, and clearing the whole table.
    #[test]
    fn flush_removes_all_entries() {
        let mut random = SeededRng::new(1);
        let mut fast = FastTlb::new();
        let half = ENTRIES / 2;
        for count in [0, 1, 100, half - 1, half, half + 1, ENTRIES - 1, ENTRIES, ENTRIES + 1, 3 * ENTRIES] {
            for invalidate_first in [false, true] {
                fill_and_flush(&mut fast, &mut random, count, invalidate_first);
            }
        }
    }

    #[test]
    fn flushing_stores_to_a_page_keeps_other_entries() {
        let sets = [MmuIndex::Bare, MmuIndex::User, MmuIndex::Supervisor, MmuIndex::SupervisorSum];
        let mut fast = FastTlb::new();
        let page_of = |number: u64| number as usize % 5;
        for mmu_index in sets {
            fast.set_mmu_index(mmu_index);
            for number in 0..100u64 {
                fast.insert(number << 12, page_of(number), false);
                fast.insert(number << 12, page_of(number), true);
            }
        }
        fast.flush_stores_to(3);
        for mmu_index in sets {
            for number in 0..100u64 {
                let page = page_of(number);
                let expected = [Some(page), (page != 3).then_some(page)];
                assert_eq!(lookup(&mut fast, mmu_index, number << 12), expected, "{mmu_index:?} {number}");
            }
        }
        fast.flush_stores();
        assert_eq!(lookup(&mut fast, MmuIndex::User, 1 << 12), [Some(1), None]);
    }
}
