//! Guest RAM, with tracking of dirty pages, decoded code and the images loaded at boot.

mod written_words;

pub use written_words::{WORD, WrittenWords};

use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Range};

/// The size of a page in bytes.
pub const PAGE: usize = 4096;

/// Page flag: the page was written since the last [`Ram::take_dirty`].
const DIRTY: u8 = 1;
/// Page flag: the code cache holds instructions decoded from the page.
const CODE: u8 = 2;
/// Page flag: the page contains the watched byte range (see [`Ram::watch`]).
const WATCHED: u8 = 4;
/// Page flag: the page was written at least once. Pages without this flag are all zero.
const USED: u8 = 8;
/// The combination of page flags for which stores need no write tracking. See [`Ram::allows_fast_stores`].
const FAST_STORES: u8 = DIRTY | USED;

/// A dedicated memory mapping for guest RAM, backed by huge pages if the host supports them.
///
/// Huge pages speed up a guest that writes all over its RAM by about a sixth. They are enabled here instead
/// of in the global allocator because the first access to a huge page can take milliseconds, which is too
/// slow for the recorder's short-lived allocations.
#[derive(Debug)]
struct Pages(MmapMut);

impl Pages {
    /// Maps zeroed pages that use no host memory until they are touched. Returns `None` if the mapping fails.
    fn zeroed(bytes: usize) -> Option<Pages> {
        // Do not reserve swap, so that a guest can have more RAM than the host as long as the guest leaves
        // enough of its RAM untouched.
        let map = MmapOptions::new().len(bytes).no_reserve_swap().map_anon().ok()?;
        // Ignore errors, because the host kernel may not support huge pages.
        #[cfg(target_os = "linux")]
        let _ = map.advise(memmap2::Advice::HugePage);
        Some(Pages(map))
    }
}

impl Deref for Pages {
    type Target = [[u8; PAGE]];

    #[inline(always)]
    fn deref(&self) -> &[[u8; PAGE]] {
        self.0.as_chunks().0
    }
}

impl DerefMut for Pages {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [[u8; PAGE]] {
        self.0.as_chunks_mut().0
    }
}

impl Clone for Pages {
    fn clone(&self) -> Pages {
        let mut copy = Pages::zeroed(self.0.len()).expect("cannot allocate a copy of the guest's RAM");
        for (to, from) in copy.iter_mut().zip(self.iter()).filter(|(_, from)| **from != [0; PAGE]) {
            *to = *from;
        }
        copy
    }
}

/// Guest RAM with per-page write tracking. All addresses are offsets from the start of RAM.
#[derive(Clone, Debug)]
pub struct Ram {
    pages: Pages,
    flags: Vec<u8>,
    /// The pages written since the last [`Ram::take_dirty`], without duplicates.
    dirty: Vec<u32>,
    /// For each page with the `CODE` flag, the start and end offsets of its decoded instructions.
    code: Vec<[u16; 2]>,
    /// The byte range whose writes are reported through `stale_code`.
    watched: Range<usize>,
    /// Pages in which decoded code or the watched range has been overwritten.
    stale_code: Vec<u32>,
    /// The images loaded at boot, keyed by start offset. They do not overlap.
    loaded: BTreeMap<usize, Bytes>,
    /// The byte ranges that devices have written, if an observer may want them.
    pub(in crate::machine) device_writes: Option<Vec<Range<u64>>>,
    /// The written words, if the machine tracks its footprint. The footprint marks the harts' stores on the slow path.
    pub(in crate::machine) written: Option<WrittenWords>,
}

impl Ram {
    /// Allocates zeroed RAM like [`Ram::allocate`], but panics if the allocation fails. Intended for tests.
    pub fn new(bytes: usize) -> Ram {
        Ram::allocate(bytes).unwrap_or_else(|| panic!("cannot allocate {bytes} bytes of guest RAM"))
    }

    /// Allocates `bytes` of zeroed RAM, which must be a multiple of [`PAGE`]. Pages use no host memory until
    /// they are touched. Returns `None` if the host refuses the allocation.
    pub fn allocate(bytes: usize) -> Option<Ram> {
        assert!(bytes % PAGE == 0, "RAM size {bytes} is not a multiple of the page size");
        let pages = Pages::zeroed(bytes)?;
        let flags = vec![0; pages.len()];
        let code = vec![[0; 2]; pages.len()];
        let dirty = vec![];
        let stale_code = vec![];
        let loaded = BTreeMap::new();
        Some(Ram {
            pages,
            flags,
            dirty,
            code,
            watched: 0..0,
            stale_code,
            loaded,
            device_writes: None,
            written: None,
        })
    }

    /// Makes the host allocate all pages now instead of on first access. If the host cannot, the pages are
    /// still allocated on demand.
    pub(in crate::machine) fn preallocate(&self) {
        // Populate in small steps, because the process cannot be stopped during an `madvise` call.
        const STEP_BYTES: usize = 2 << 20;
        #[cfg(target_os = "linux")]
        for from in (0..self.len()).step_by(STEP_BYTES) {
            let bytes = STEP_BYTES.min(self.len() - from);
            if self.pages.0.advise_range(memmap2::Advice::PopulateWrite, from, bytes).is_err() {
                return;
            }
        }
    }

    /// Returns the size of RAM in bytes.
    pub fn len(&self) -> usize {
        self.pages.len() * PAGE
    }

    /// Returns whether the size of RAM is zero.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Loads an `N`-byte little-endian value. Returns `None` if the address is out of range.
    #[inline(always)]
    pub fn load<const N: usize>(&self, at: u64) -> Option<u64> {
        Some(read_le(self.slice(at, N)?.first_chunk::<N>()?))
    }

    /// Stores an `N`-byte little-endian value. Returns `None` if the address is out of range or the store
    /// crosses a page boundary.
    pub fn store<const N: usize>(&mut self, at: u64, value: u64) -> Option<()> {
        self.store_by_hart::<N>(at, value)?;
        self.note_device_write(at, N);
        Some(())
    }

    /// Stores like [`Ram::store`], but does not count as a write by a device.
    #[inline(always)]
    pub(in crate::machine) fn store_by_hart<const N: usize>(&mut self, at: u64, value: u64) -> Option<()> {
        let at = usize::try_from(at).ok()?;
        let to = self.pages.get_mut(at / PAGE)?.get_mut(at % PAGE..at % PAGE + N)?;
        *to.first_chunk_mut::<N>()? = *value.to_le_bytes().first_chunk::<N>()?;
        if self.flags[at / PAGE] != FAST_STORES {
            self.mark_written(at..at + N);
        }
        Some(())
    }

    /// Returns all of RAM.
    #[inline(always)]
    pub(in crate::machine) fn bytes(&self) -> &[u8] {
        &self.pages.0
    }

    /// Returns all of RAM and the marks of its written words, for native code. The caller may write only to pages
    /// for which [`Ram::allows_fast_stores`] is true.
    #[inline(always)]
    pub(in crate::machine) fn untracked_bytes(&mut self) -> (&mut [u8], Option<&mut [u8]>) {
        (&mut self.pages.0, self.written.as_mut().map(WrittenWords::marks))
    }

    /// Stores an `N`-byte value to a page for which [`Ram::allows_fast_stores`] is true. Returns `None` if the store
    /// must take the slow path instead.
    #[inline(always)]
    pub(in crate::machine) fn store_untracked<const N: usize>(&mut self, at: u64, value: u64) -> Option<()> {
        if let Some(written) = &mut self.written {
            written.mark_fast_store::<N>(at)?;
        }
        *self.pages.0.get_mut(at as usize..)?.first_chunk_mut::<N>()? = *value.to_le_bytes().first_chunk()?;
        Some(())
    }

    /// Returns whether stores to a page can skip write tracking, because the page is already dirty, has no
    /// decoded code and is not watched. The result is valid until the next call of [`Ram::take_dirty`],
    /// [`Ram::mark_code`] or [`Ram::watch`].
    pub(in crate::machine) fn allows_fast_stores(&self, page: usize) -> bool {
        self.flags.get(page) == Some(&FAST_STORES)
    }

    fn note_device_write(&mut self, at: u64, len: usize) {
        if let Some(writes) = &mut self.device_writes {
            writes.push(at..at + len as u64);
        }
        if let Some(written) = &mut self.written {
            written.mark_device_write(at, len);
        }
    }

    /// Updates the write tracking for a written byte range, which must be within one page.
    #[cold]
    fn mark_written(&mut self, bytes: Range<usize>) {
        let page = bytes.start / PAGE;
        let flags = &mut self.flags[page];
        if *flags & DIRTY == 0 {
            self.dirty.push(page as u32);
        }
        let overlaps = |from: usize, to: usize| bytes.start < to && from < bytes.end;
        let [from, to] = self.code[page].map(|at| page * PAGE + at as usize);
        let is_code = *flags & CODE != 0 && overlaps(from, to);
        if is_code || *flags & WATCHED != 0 && overlaps(self.watched.start, self.watched.end) {
            self.stale_code.push(page as u32);
        }
        // A write to data that only shares a page with code does not invalidate the code.
        *flags = *flags & if is_code { WATCHED } else { WATCHED | CODE } | FAST_STORES;
    }

    /// Returns `len` bytes at offset `at`, or `None` if the range extends past the end of RAM.
    pub fn slice(&self, at: u64, len: usize) -> Option<&[u8]> {
        let at = usize::try_from(at).ok()?;
        self.bytes().get(at..at.checked_add(len)?)
    }

    /// Writes bytes that may span several pages. Returns `None` if the range extends past the end of RAM.
    pub fn write(&mut self, at: u64, from: &[u8]) -> Option<()> {
        let at = usize::try_from(at).ok()?;
        let to = self.pages.as_flattened_mut().get_mut(at..at.checked_add(from.len())?)?;
        to.copy_from_slice(from);
        if !from.is_empty() {
            self.note_device_write(at as u64, from.len());
            let end = at + from.len();
            for page in at / PAGE..=(end - 1) / PAGE {
                if self.flags[page] != FAST_STORES {
                    self.mark_written(at.max(page * PAGE)..end.min((page + 1) * PAGE));
                }
            }
        }
        Some(())
    }

    /// Keeps the original bytes of an image loaded at offset `at`, for [`Ram::loaded_page`]. The image must
    /// not overlap an earlier one.
    pub fn keep_loaded_image(&mut self, at: u64, bytes: Bytes) {
        self.loaded.insert(at as usize, bytes);
    }

    /// Frees the original bytes of the loaded images. Only snapshots need them.
    pub(crate) fn drop_loaded_images(&mut self) {
        self.loaded.clear();
    }

    /// Returns the contents of a page as they were loaded at boot, or `None` if no image that was passed to
    /// [`Ram::keep_loaded_image`] covers the page.
    pub fn loaded_page(&self, page: u32) -> Option<Cow<'_, [u8; PAGE]>> {
        let from = page as usize * PAGE;
        let to = (page as usize + 1) * PAGE;
        let mut bytes = None;
        for (at, loaded) in self.loaded.range(..to).rev() {
            let end = at + loaded.len();
            if end <= from {
                break;
            }
            if *at <= from && to <= end {
                return loaded[from - at..].first_chunk().map(Cow::Borrowed);
            }
            let first = from.max(*at);
            let last = to.min(end);
            let into = &mut bytes.get_or_insert([0; PAGE])[first - from..last - from];
            into.copy_from_slice(&loaded[first - at..last - at]);
        }
        bytes.map(Cow::Owned)
    }

    /// Returns all pages of RAM.
    pub fn pages(&self) -> &[[u8; PAGE]] {
        &self.pages
    }

    /// Returns the contents of one page.
    pub fn page(&self, page: u32) -> &[u8; PAGE] {
        &self.pages[page as usize]
    }

    /// Returns the pages written since the last call, and marks them clean.
    pub(in crate::machine) fn take_dirty(&mut self) -> Vec<u32> {
        for page in &self.dirty {
            self.flags[*page as usize] &= !DIRTY;
        }
        std::mem::take(&mut self.dirty)
    }

    /// Returns the pages that have ever been written. All other pages are zero.
    pub fn used_pages(&self) -> impl Iterator<Item = u32> {
        (0u32..).zip(&self.flags).filter(|(_, flags)| **flags & USED != 0).map(|(page, _)| page)
    }

    /// Returns the dirty pages without marking them clean.
    pub fn dirty(&self) -> &[u32] {
        &self.dirty
    }

    /// Marks bytes `from..to` of a page as decoded code, so that writes to them are reported. Returns `true`
    /// if the page had no decoded code before.
    pub(in crate::machine) fn mark_code(&mut self, page: u32, from: usize, to: usize) -> bool {
        let flags = &mut self.flags[page as usize];
        let code = &mut self.code[page as usize];
        let is_new = *flags & CODE == 0;
        *flags |= CODE;
        let [first, last] = if is_new { [PAGE as u16, 0] } else { *code };
        *code = [first.min(from as u16), last.max(to as u16)];
        is_new
    }

    /// Watches a byte range within one page. Writes to the range are reported in the same way as writes to
    /// decoded code.
    pub(in crate::machine) fn watch(&mut self, at: u64, len: usize) {
        self.flags[at as usize / PAGE] |= WATCHED;
        self.watched = at as usize..at as usize + len;
    }

    /// Returns whether decoded code or the watched range was overwritten since the last
    /// [`Ram::take_stale_code`].
    #[inline(always)]
    pub fn has_stale_code(&self) -> bool {
        !self.stale_code.is_empty()
    }

    /// Returns and clears the list of pages whose decoded code or watched range was overwritten.
    pub fn take_stale_code(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.stale_code)
    }
}

fn read_le<const N: usize>(bytes: &[u8; N]) -> u64 {
    let mut wide = [0; 8];
    for (to, from) in wide.iter_mut().zip(bytes) {
        *to = *from;
    }
    u64::from_le_bytes(wide)
}
