//! Records the memory that an execution uses, at little cost.
//!
//! The first access to a page always takes the slow path, which notes the page. Every store also leaves a [mark] on its
//! words. The fast paths refuse a store to a *listed* word, so that the slow path can note it as that word's last store.
//!
//! [mark]: WrittenWords

use super::observe::MemoryAccess;
use super::ram::{PAGE, WORD, WrittenWords};
use super::{Machine, RAM_BASE};
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

/// The maximum number of mappings in a footprint, and of words that have a last store.
const ELEMENTS_MAX: usize = 1 << 20;
const RECENT_MAPPINGS: usize = 4096;

/// A virtual page number, and the physical one through which a hart has used it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mapping {
    /// The virtual page number.
    pub vpn: u64,
    /// The physical page number.
    pub ppn: u64,
}

/// A store by a hart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Store {
    /// The number of instructions before the store.
    pub icount: u64,
    /// The number of the hart.
    pub hart: usize,
    /// The address of the instruction.
    pub pc: u64,
    /// The addresses, the size and the value.
    pub access: MemoryAccess,
}

struct Mappings {
    all: BTreeSet<Mapping>,
    /// A direct-mapped cache of `all`.
    recent: Vec<Option<Mapping>>,
}

impl Mappings {
    fn new() -> Mappings {
        Mappings { all: BTreeSet::new(), recent: vec![None; RECENT_MAPPINGS] }
    }

    /// Returns whether the mapping is new.
    fn insert(&mut self, mapping: Mapping) -> bool {
        let recent = &mut self.recent[mapping.vpn as usize % RECENT_MAPPINGS];
        recent.replace(mapping) != Some(mapping) && self.all.len() < ELEMENTS_MAX && self.all.insert(mapping)
    }
}

/// The memory that the harts have used.
pub struct Footprint {
    accessed: Mappings,
    stored: Mappings,
    /// The ascending virtual ranges whose words are listed, from the first store through their page on.
    listed: Vec<Range<u64>>,
    /// The last store to each listed word, by the word's RAM offset.
    last_stores: HashMap<u64, Store>,
    has_paged: bool,
}

impl Footprint {
    /// Returns the pages of all loads and stores, in ascending order of their virtual addresses.
    pub fn pages(&self) -> impl Iterator<Item = Mapping> {
        self.accessed.all.iter().copied()
    }

    /// Returns the physical pages that loads and stores have reached through one virtual page.
    pub fn targets_of(&self, vpn: u64) -> impl Iterator<Item = u64> {
        let mappings = self.accessed.all.range(Mapping { vpn, ppn: 0 }..=Mapping { vpn, ppn: u64::MAX });
        mappings.map(|mapping| mapping.ppn)
    }

    /// Returns the last store to the word at a RAM offset since it was listed. The result is valid only if
    /// [`WrittenWords::is_listed`] is still true.
    pub fn last_store(&self, at: u64) -> Option<&Store> {
        self.last_stores.get(&at)
    }

    /// Returns whether `satp` has enabled paging on any hart.
    pub fn has_paged(&self) -> bool {
        self.has_paged
    }

    pub(super) fn note_satp(&mut self, satp: u64) {
        self.has_paged |= satp >> 60 != 0;
    }

    fn note_store(&mut self, store: Store, mapping: Mapping, written: &mut WrittenWords) {
        let at = store.access.physical_address - RAM_BASE;
        if self.stored.insert(mapping) {
            let first = mapping.vpn << 12;
            let last = first + (PAGE as u64 - 1);
            let ranges = &self.listed[self.listed.partition_point(|range| range.end <= first)..];
            for range in ranges.iter().take_while(|range| range.start <= last) {
                for address in (range.start.max(first)..=(range.end - 1).min(last)).step_by(WORD) {
                    let word = at - at % PAGE as u64 + (address - first);
                    if !written.is_listed(word) {
                        written.list(word);
                        // A full map stays full, which shows that it has missed stores.
                        if self.last_stores.len() < ELEMENTS_MAX {
                            self.last_stores.remove(&word);
                        }
                    }
                }
            }
        }
        for word in (at / WORD as u64 * WORD as u64..at + store.access.bytes as u64).step_by(WORD) {
            if written.count_store(word) && self.last_stores.len() < ELEMENTS_MAX {
                self.last_stores.insert(word, store);
            }
        }
    }
}

impl Machine {
    /// Starts a new footprint, unless the host lacks the memory for it. It needs a quarter of the RAM that is written.
    ///
    /// `listed` has the ascending virtual ranges whose last stores the footprint keeps. They consist of whole words.
    pub fn track_footprint(&mut self, listed: Vec<Range<u64>>) {
        self.ram.written = WrittenWords::new(self.ram.len());
        let mut footprint = Footprint {
            accessed: Mappings::new(),
            stored: Mappings::new(),
            listed,
            last_stores: HashMap::new(),
            has_paged: false,
        };
        self.all_harts().for_each(|hart| footprint.note_satp(hart.satp));
        self.footprint = self.ram.written.is_some().then(|| Box::new(footprint));
        // Pages that are already cached would not reach the slow path.
        self.fast_tlbs().for_each(|tlb| tlb.flush());
        self.apply_interest();
    }

    /// Returns the footprint, and the words of RAM that harts or devices have written. Returns `None` if no footprint
    /// was started, or if it has exceeded its limits.
    pub fn footprint(&self) -> Option<(&Footprint, &WrittenWords)> {
        let footprint = self.footprint.as_deref()?;
        let is_complete = footprint.accessed.all.len().max(footprint.last_stores.len()) < ELEMENTS_MAX;
        is_complete.then_some((footprint, self.ram.written.as_ref()?))
    }

    /// Adds an access that has taken the slow path to the footprint.
    #[inline(never)]
    pub(super) fn add_to_footprint(&mut self, access: MemoryAccess) {
        let store = Store { icount: self.icount, hart: self.current_hart(), pc: self.hart.pc, access };
        let is_in_ram = access.physical_address.wrapping_sub(RAM_BASE) < self.ram.len() as u64;
        let (Some(footprint), Some(written)) = (&mut self.footprint, &mut self.ram.written) else { return };
        let mapping = Mapping { vpn: access.virtual_address >> 12, ppn: access.physical_address >> 12 };
        footprint.accessed.insert(mapping);
        if access.is_store && is_in_ram {
            footprint.note_store(store, mapping, written);
        }
    }
}
