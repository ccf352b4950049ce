//! Tracks the reads and writes of one page that holds variables.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use heddle_observe::hits::RawHit;
use heddle_observe::ranges::{PAGE, WORD};
use heddle_observe::summary::{KERNEL_HALF, Summary};

/// The number of stores after which a word ceases to be listed, so that its stores become fast again.
const STORES_MAX: u32 = 128;

/// A store, and its position among all listed stores.
pub type NumberedStore = (u64, RawHit);

/// The RAM to which a virtual page is mapped.
#[derive(Clone, Copy)]
pub struct Location {
    pub physical: u64,
    /// The address of the whole page in QEMU's process.
    pub host: u64,
}

impl Location {
    fn contents(self) -> &'static [u8] {
        // SAFETY: a whole page of RAM is there, and a replay never removes RAM.
        unsafe { core::slice::from_raw_parts(self.host as *const u8, PAGE as usize) }
    }
}

/// One bit for each word of a page. The methods take any address in the word.
#[derive(Default)]
struct Marks([u64; (PAGE / WORD / 64) as usize]);

impl Marks {
    fn set(&mut self, address: u64, value: bool) {
        let word = (address % PAGE / WORD) as usize;
        self.0[word / 64] = self.0[word / 64] & !(1 << (word % 64)) | u64::from(value) << (word % 64);
    }

    fn get(&self, address: u64) -> bool {
        let word = (address % PAGE / WORD) as usize;
        self.0[word / 64] >> (word % 64) & 1 != 0
    }
}

#[derive(Default)]
pub struct VariablePage {
    pub address: u64,
    /// The log offset at which an access has last caused a lookup of the location.
    pub located_at: Option<u64>,
    location: Option<Location>,
    /// Whether the location was unknown at the start of the span, so that the copy has missed earlier changes.
    is_located_late: bool,
    /// Whether the page has been seen at other RAM than its location.
    has_moved: bool,
    copy: Vec<u8>,
    read: Marks,
    written: Marks,
    /// The words of which every write since the copy was taken is known.
    listed: Marks,
    /// The number of stores to each listed word and the last of them, by the word's address.
    last_stores: BTreeMap<u64, (u32, NumberedStore)>,
}

impl VariablePage {
    pub fn new(address: u64) -> VariablePage {
        VariablePage { address, ..VariablePage::default() }
    }

    pub fn list(&mut self, word: u64) {
        self.listed.set(word, true);
    }

    pub fn mark_read(&mut self, word: u64) {
        self.read.set(word, true);
    }

    /// Returns whether the word is listed, in which case the caller must call [`VariablePage::set_last_store`].
    pub fn mark_written(&mut self, word: u64) -> bool {
        self.written.set(word, true);
        self.listed.get(word)
    }

    /// Notes a store to a word. `None` stands for a store that cannot be listed.
    pub fn set_last_store(&mut self, word: u64, store: Option<NumberedStore>) {
        let Some(store) = store.filter(|_| self.listed.get(word)) else {
            return self.listed.set(word, false);
        };
        let (count, last) = self.last_stores.entry(word).or_insert((0, store));
        *count += 1;
        *last = store;
        self.listed.set(word, *count < STORES_MAX);
    }

    pub fn is_at(&self, physical: u64) -> bool {
        self.location.is_some_and(|location| location.physical == physical)
    }

    /// Notes that the page is now mapped to other RAM, and copies that RAM if this is the first mapping.
    pub fn move_to(&mut self, location: Location, is_start: bool) {
        if self.location.is_some() {
            self.has_moved = true;
        } else {
            self.location = Some(location);
            self.is_located_late = !is_start;
            self.copy = location.contents().into();
        }
    }

    /// Copies the bytes that the CPU has just stored. Returns `None` unless they have reached the page's location.
    pub fn accept(&mut self, address: u64, bytes: &[u8]) -> Option<()> {
        let offsets = (address % PAGE) as usize..(address % PAGE) as usize + bytes.len();
        self.has_moved |= self.location?.contents()[offsets.clone()] != *bytes;
        self.copy[offsets].copy_from_slice(bytes);
        Some(())
    }

    /// Marks the words that differ from their copies as written, and as no longer listed.
    pub fn compare(&mut self) {
        let Some(contents) =
            self.location.map(Location::contents).filter(|contents| **contents != *self.copy)
        else {
            return;
        };
        let words = contents.as_chunks::<4>().0.iter().zip(self.copy.as_chunks::<4>().0);
        for (offset, _) in (0..).step_by(WORD as usize).zip(words).filter(|(_, (new, old))| new != old) {
            self.written.set(offset, true);
            self.listed.set(offset, false);
        }
        self.copy.copy_from_slice(contents);
    }

    /// Adds the page's words to a summary, and their last stores to `stores`.
    pub fn add_to(&self, summary: &mut Summary, stores: &mut Vec<NumberedStore>, has_used_kernel_half: bool) {
        summary.unread.push_words(self.address, |offset| !self.read.get(offset));
        let is_fixed = match self.location {
            Some(location) => self.address >= KERNEL_HALF || location.physical == self.address,
            None => self.address >= KERNEL_HALF && !has_used_kernel_half,
        };
        if !is_fixed || self.has_moved {
            return;
        }
        if !self.is_located_late {
            summary.unwritten.push_words(self.address, |offset| !self.written.get(offset));
        }
        if !self.last_stores.is_empty() {
            summary.listed.push_words(self.address, |offset| self.listed.get(offset));
            let listed = self.last_stores.iter().filter(|(word, _)| self.listed.get(**word));
            stores.extend(listed.map(|(_, (_, store))| *store));
        }
    }
}
