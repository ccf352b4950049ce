//! The fast TLB, which lets native code and the interpreter find a RAM page with a single comparison.
//!
//! It caches entries of the machine's architectural TLB, or identity mappings if translation is off. It is not
//! guest state, and the guest cannot observe it: the machine adds an entry only after its slow path has allowed
//! the access with the same privileges, and removes the entry together with the architectural one.

use crate::{PAGE, RAM_BASE};

/// The number of entries in each set. A set is direct-mapped by the low bits of the virtual page number.
pub const TLB_ENTRIES: usize = 256;
const SETS: usize = 5;
const TABLE_ENTRIES: usize = SETS * TLB_ENTRIES;
/// The distance from the entry for loads to the entry for stores.
pub(crate) const TABLE_BYTES: usize = TABLE_ENTRIES * size_of::<Entry>();

/// A mapping from a virtual page to a RAM page.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Entry {
    /// The virtual address of the page, plus [`WATCHED`] if some of its bytes are watched.
    pub(crate) tag: u64,
    /// The host address of the RAM page minus `tag`.
    pub(crate) addend: u64,
}

/// Marks the tag of a page with watched bytes, so that it does not match in an ordinary lookup.
pub(crate) const WATCHED: u64 = 1;

/// An empty entry. Its tag is not the address of a page, so it matches no access.
const EMPTY: Entry = Entry { tag: u64::MAX, addend: 0 };

/// The kind of a memory access. Each kind has its own table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A load.
    Load,
    /// A store. The machine adds only pages that need no write tracking, and that allow loads too.
    Store,
    /// An instruction fetch.
    Fetch,
}

/// The privileges of an access, like QEMU's `mmu_idx`. Each variant has its own set of entries in each table, and
/// its discriminant is the index of that set's first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum MmuIndex {
    /// Addresses are neither translated nor checked.
    Bare = 0,
    /// User mode.
    User = TLB_ENTRIES,
    /// Supervisor mode.
    Supervisor = 2 * TLB_ENTRIES,
    /// Supervisor mode with `mstatus.SUM` set, which allows access to user pages.
    SupervisorSum = 3 * TLB_ENTRIES,
    /// Rare combinations of privileges, which are never cached.
    Uncached = 4 * TLB_ENTRIES,
}

/// The sets whose entries are copied from the architectural TLB.
const TRANSLATED: [MmuIndex; 3] = [MmuIndex::User, MmuIndex::Supervisor, MmuIndex::SupervisorSum];

/// The fast TLB of one hart.
pub struct Tlb {
    /// One table for each [`Access`].
    tables: Box<[[Entry; TABLE_ENTRIES]; 3]>,
    /// For each table, the indices filled since its last flush. They make a flush cheap, because a guest usually
    /// touches few pages between two flushes. An index can appear twice if its entry was invalidated and refilled.
    /// A list stops growing at [`TABLE_ENTRIES`] elements and is then incomplete.
    filled: [Vec<u16>; 3],
    data_index: MmuIndex,
    fetch_index: MmuIndex,
    /// The host address and the size of the RAM that the entries point into.
    ram_start: u64,
    ram_bytes: usize,
}

impl Tlb {
    /// Creates an empty TLB for the guest RAM `ram`. It is valid only as long as that RAM does not move.
    pub fn new(ram: &[u8]) -> Tlb {
        Tlb {
            tables: Box::new([[EMPTY; TABLE_ENTRIES]; 3]),
            filled: Default::default(),
            data_index: MmuIndex::Uncached,
            fetch_index: MmuIndex::Uncached,
            ram_start: ram.as_ptr().addr() as u64,
            ram_bytes: ram.len(),
        }
    }

    /// Selects the sets that later data accesses and instruction fetches use.
    #[inline]
    pub fn select(&mut self, data_index: MmuIndex, fetch_index: MmuIndex) {
        self.data_index = data_index;
        self.fetch_index = fetch_index;
    }

    /// Returns the selected set for an access.
    #[inline(always)]
    pub fn mmu_index(&self, access: Access) -> MmuIndex {
        if access == Access::Fetch { self.fetch_index } else { self.data_index }
    }

    #[inline(always)]
    fn slot(&self, va: u64, access: Access) -> usize {
        self.mmu_index(access) as usize + va as usize / PAGE % TLB_ENTRIES
    }

    /// Returns the RAM offset for an `N`-byte access at `va`, or `None` if the access crosses a page boundary or
    /// its page is not cached.
    #[inline(always)]
    pub fn find<const N: usize>(&self, va: u64, access: Access) -> Option<u64> {
        let entry = self.tables[access as usize].get(self.slot(va, access))?;
        // The first byte selects the entry and the last byte must match its tag, so both are in the same page.
        let last_page = va.wrapping_add(N as u64 - 1) & !(PAGE as u64 - 1);
        (last_page == entry.tag).then(|| va.wrapping_add(entry.addend).wrapping_sub(self.ram_start))
    }

    /// Remembers that an access to `va` was allowed and that `va` maps to RAM page `page`.
    ///
    /// With `is_watched`, [`Tlb::find`] ignores the entry, and native code uses it only for accesses outside
    /// [`Instrumentation::watched_offsets`](crate::Instrumentation::watched_offsets).
    ///
    /// # Panics
    /// Panics if the page is outside RAM, or if [`MmuIndex::Bare`] is selected and `va` is not its physical address.
    #[inline]
    pub fn insert(&mut self, va: u64, page: usize, access: Access, is_watched: bool) {
        assert!(page < self.ram_bytes / PAGE, "page {page} is outside the guest's RAM");
        if self.mmu_index(access) == MmuIndex::Uncached {
            return;
        }
        let slot = self.slot(va, access);
        let tag = va & !(PAGE as u64 - 1);
        let is_identity = tag == RAM_BASE + (page * PAGE) as u64;
        assert!(is_identity || self.mmu_index(access) != MmuIndex::Bare, "{va:#x} is not in page {page}");
        let addend = self.host_address(page).wrapping_sub(tag);
        let tag = if is_watched { tag | WATCHED } else { tag };
        let old = std::mem::replace(&mut self.tables[access as usize][slot], Entry { tag, addend });
        let filled = &mut self.filled[access as usize];
        if old.tag == EMPTY.tag && filled.len() < TABLE_ENTRIES {
            filled.push(slot as u16);
        }
    }

    /// Invalidates the entries that were copied from the architectural TLB's slot for `vpn`. Call this when that
    /// slot is replaced or emptied.
    #[inline]
    pub fn flush_entry(&mut self, vpn: u64) {
        for table in self.tables.iter_mut() {
            for mmu_index in TRANSLATED {
                table[mmu_index as usize + vpn as usize % TLB_ENTRIES] = EMPTY;
            }
        }
    }

    /// Invalidates all entries.
    pub fn flush(&mut self) {
        [Access::Load, Access::Store, Access::Fetch].into_iter().for_each(|access| self.flush_table(access));
    }

    /// Invalidates all entries for one kind of access.
    pub fn flush_table(&mut self, access: Access) {
        let table = &mut self.tables[access as usize];
        let filled = &mut self.filled[access as usize];
        if filled.len() < TABLE_ENTRIES / 2 {
            filled.iter().for_each(|slot| table[usize::from(*slot)] = EMPTY);
        } else {
            table.fill(EMPTY);
        }
        filled.clear();
    }

    /// Invalidates the store entries for one RAM page, whose writes must now be tracked.
    pub fn flush_stores_to(&mut self, page: usize) {
        let address = self.host_address(page);
        for entry in &mut self.tables[Access::Store as usize] {
            if (entry.tag & !WATCHED).wrapping_add(entry.addend) == address {
                *entry = EMPTY;
            }
        }
    }

    fn host_address(&self, page: usize) -> u64 {
        self.ram_start + (page * PAGE) as u64
    }

    /// Returns whether the entries point into `ram`.
    #[inline]
    pub(crate) fn belongs_to(&self, ram: &[u8]) -> bool {
        (self.ram_start, self.ram_bytes) == (ram.as_ptr().addr() as u64, ram.len())
    }

    /// Returns the address of the first entry of the selected set. Native code may read all tables through it.
    #[inline]
    pub(crate) fn set_address(&self, access: Access) -> u64 {
        let entry = access as usize * TABLE_ENTRIES + self.mmu_index(access) as usize;
        (self.tables.as_ptr().expose_provenance() + entry * size_of::<Entry>()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCESSES: [Access; 3] = [Access::Load, Access::Store, Access::Fetch];
    const RAM_PAGES: usize = 5;

    /// Returns the RAM page of `va` for each kind of access.
    fn lookup(tlb: &mut Tlb, mmu_index: MmuIndex, va: u64) -> [Option<usize>; 3] {
        tlb.select(mmu_index, mmu_index);
        ACCESSES.map(|access| tlb.find::<8>(va, access).map(|at| at as usize / PAGE))
    }

    fn insert(tlb: &mut Tlb, mmu_index: MmuIndex, va: u64, page: usize) {
        tlb.select(mmu_index, mmu_index);
        ACCESSES.into_iter().for_each(|access| tlb.insert(va, page, access, false));
    }

    /// Covers both ways of flushing: using the list of filled indices, and clearing the whole table.
    #[test]
    fn flush_removes_all_entries() {
        let mut tlb = Tlb::new(&[0; RAM_PAGES * PAGE]);
        let half = TABLE_ENTRIES / 2;
        let all = TABLE_ENTRIES;
        for count in [0, 1, 100, half - 1, half, half + 1, all - 1, all, all + 1, 3 * all] {
            for invalidates_first in [false, true] {
                for n in 0..count {
                    let mmu_index = TRANSLATED[n % 3];
                    let vpn = (n * 37 % (2 * TLB_ENTRIES)) as u64;
                    if invalidates_first {
                        tlb.flush_entry(vpn);
                        assert_eq!(TRANSLATED.map(|set| lookup(&mut tlb, set, vpn << 12)), [[None; 3]; 3]);
                    }
                    insert(&mut tlb, mmu_index, vpn << 12, n % RAM_PAGES);
                    assert_eq!(lookup(&mut tlb, mmu_index, vpn << 12), [Some(n % RAM_PAGES); 3]);
                }
                tlb.flush();
                let left = tlb.tables.iter().flatten().filter(|entry| entry.tag != EMPTY.tag).count();
                assert_eq!(left, 0, "after {count} insertions");
            }
        }
    }

    #[test]
    fn flushing_stores_to_a_page_keeps_other_entries() {
        let sets = TRANSLATED;
        let mut tlb = Tlb::new(&[0; RAM_PAGES * PAGE]);
        for mmu_index in sets {
            (0..100).for_each(|vpn| insert(&mut tlb, mmu_index, vpn << 12, vpn as usize % RAM_PAGES));
        }
        tlb.flush_stores_to(3);
        for mmu_index in sets {
            for vpn in 0..100 {
                let page = vpn as usize % RAM_PAGES;
                let expected = [Some(page), (page != 3).then_some(page), Some(page)];
                assert_eq!(lookup(&mut tlb, mmu_index, vpn << 12), expected, "{mmu_index:?} {vpn}");
            }
        }
        tlb.flush_table(Access::Store);
        assert_eq!(lookup(&mut tlb, MmuIndex::User, 1 << 12), [Some(1), None, Some(1)]);
    }

    #[test]
    fn access_must_lie_within_one_page() {
        let mut tlb = Tlb::new(&[0; RAM_PAGES * PAGE]);
        for va in [0, 0x1000, !0xfff] {
            insert(&mut tlb, MmuIndex::User, va, 2);
        }
        assert_eq!(tlb.find::<8>(0xff7, Access::Load), Some(0x2ff7));
        assert_eq!(tlb.find::<8>(0xff9, Access::Load), None);
        assert_eq!(tlb.find::<2>(u64::MAX, Access::Load), None);
    }

    #[test]
    #[should_panic(expected = "is not in page 2")]
    fn rejects_a_translation_in_the_bare_set() {
        insert(&mut Tlb::new(&[0; RAM_PAGES * PAGE]), MmuIndex::Bare, RAM_BASE, 2);
    }

    #[test]
    #[should_panic(expected = "outside the guest's RAM")]
    fn rejects_a_page_outside_ram() {
        insert(&mut Tlb::new(&[0; RAM_PAGES * PAGE]), MmuIndex::Bare, 0, RAM_PAGES);
    }
}
