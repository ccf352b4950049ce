//! One mark for each word of RAM, which says whether the word has been written.
//!
//! | mark | the word |
//! |---|---|
//! | 0 | is not written |
//! | 1 | is listed, and not written |
//! | 2 to 127 | is listed and written; each store adds one |
//! | 255 | is written, and not listed |
//!
//! Native code sets marks too. It leaves a store to a listed word, whose mark is positive, to the interpreter.

use super::{PAGE, Pages};
pub use heddle_jit::WORD;

/// The number of words in a page.
const PAGE_WORDS: usize = PAGE / WORD;
const CLEAN: u8 = 0;
const LISTED_CLEAN: u8 = 1;
const LISTED_MAX: u8 = i8::MAX as u8;
const WRITTEN: u8 = u8::MAX;

/// The marks. All addresses are offsets from the start of RAM.
#[derive(Clone, Debug)]
pub struct WrittenWords(Pages);

impl WrittenWords {
    /// Returns `None` if the host refuses the memory.
    pub(in crate::machine) fn new(ram_bytes: usize) -> Option<WrittenWords> {
        Pages::zeroed((ram_bytes / WORD + 1).next_multiple_of(PAGE)).map(WrittenWords)
    }

    /// Returns whether the word at `at` has been written.
    pub fn is_written(&self, at: u64) -> bool {
        self.0.0[at as usize / WORD] > LISTED_CLEAN
    }

    /// Returns whether the slow path has seen every write to the word at `at` since the word was listed.
    pub fn is_listed(&self, at: u64) -> bool {
        is_listed(self.0.0[at as usize / WORD])
    }

    /// Returns whether all words of a page have been written, or `None` if its words differ or any is listed.
    pub fn uniform_page(&self, page: u32) -> Option<bool> {
        let marks = &self.0.0[page as usize * PAGE_WORDS..][..PAGE_WORDS];
        [CLEAN, WRITTEN].into_iter().find(|mark| *marks == [*mark; PAGE_WORDS]).map(|mark| mark == WRITTEN)
    }

    /// Returns all marks, for native code.
    pub(super) fn marks(&mut self) -> &mut [u8] {
        &mut self.0.0
    }

    /// Lists a word that is not listed.
    pub(in crate::machine) fn list(&mut self, at: u64) {
        self.0.0[at as usize / WORD] = LISTED_CLEAN + u8::from(self.is_written(at));
    }

    /// Marks a word for a store on the slow path. Returns whether the word is still listed. A word that is written often
    /// ceases to be listed, so that its stores become fast again.
    pub(in crate::machine) fn count_store(&mut self, at: u64) -> bool {
        let mark = &mut self.0.0[at as usize / WORD];
        *mark = if is_listed(*mark) && *mark < LISTED_MAX { *mark + 1 } else { WRITTEN };
        *mark != WRITTEN
    }

    /// Marks the words of a store on the interpreter's fast path. Returns `None` if it must take the slow path instead.
    #[inline(always)]
    pub(super) fn mark_fast_store<const N: usize>(&mut self, at: u64) -> Option<()> {
        for offset in [0, N / 2, N - 1] {
            *self
                .0
                .0
                .get_mut((at as usize).wrapping_add(offset) / WORD)
                .filter(|mark| !is_listed(**mark))? = WRITTEN;
        }
        Some(())
    }

    /// Marks the words that a device has written. They cease to be listed.
    pub(super) fn mark_device_write(&mut self, at: u64, len: usize) {
        self.0.0[at as usize / WORD..(at as usize + len).div_ceil(WORD)].fill(WRITTEN);
    }
}

#[inline(always)]
fn is_listed(mark: u8) -> bool {
    mark as i8 > 0
}
