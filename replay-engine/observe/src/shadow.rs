//! Keeps a copy of watched memory, to find the changes that the emulator has not reported as writes.
//!
//! The copy belongs to the RAM behind an address. If the address moves to other RAM, as it does when the guest switches
//! processes, the copy starts again. While the address is not mapped, the copy waits for that RAM to come back.

use crate::hits::{AccessFilter, Kind, RawHit, Window, number};
use alloc::vec::Vec;

/// The size of the largest range that gets a copy.
pub const SHADOW_BYTES_MAX: u64 = 1 << 20;
const PAGE: u64 = 4096;

/// The guest's RAM.
pub trait Ram {
    /// Returns a number that identifies the RAM behind a part of a page, or `None` if no RAM is there.
    fn locate(&self, address: u64, bytes: usize) -> Option<u64>;

    /// Returns the contents at a result of [`Ram::locate`].
    fn contents(&self, location: u64, bytes: usize) -> &[u8];
}

/// The part of the range that lies in one page.
struct Page {
    address: u64,
    /// The RAM that the address has last referred to.
    location: Option<u64>,
    is_mapped: bool,
    /// The icount of the last comparison, if the page has since missed some because it was not mapped.
    compared_at: Option<u64>,
    copy: Vec<u8>,
}

/// The copy of a range.
pub struct Shadow {
    filter: AccessFilter,
    pages: Vec<Page>,
    /// Whether the first byte of a value is its most significant.
    pub is_big_endian: bool,
}

/// The circumstances of a comparison.
#[derive(Clone, Copy)]
pub struct Comparison {
    /// The current icount.
    pub icount: u64,
    /// An icount at which the copy was still up to date.
    pub since: u64,
    /// The hit that describes a change since then, if its cause is known.
    pub cause: Option<RawHit>,
    /// Whether to compare the pages that are not mapped too, because they are known to come back.
    pub includes_unmapped: bool,
}

impl Shadow {
    /// Creates a shadow without contents. It stays empty if the range is too large, or if `filter` selects reads.
    pub fn new(filter: AccessFilter, is_big_endian: bool) -> Shadow {
        let mut pages = Vec::new();
        let mut done = 0;
        while filter.is_write && filter.bytes <= SHADOW_BYTES_MAX && done < filter.bytes {
            let address = filter.address.wrapping_add(done);
            let bytes = (filter.bytes - done).min(PAGE - address % PAGE);
            let copy = alloc::vec![0; bytes as usize];
            pages.push(Page { address, location: None, is_mapped: false, compared_at: None, copy });
            done += bytes;
        }
        Shadow { filter: AccessFilter { clips: true, ..filter }, pages, is_big_endian }
    }

    /// Returns whether the range has no copy.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the address, the location and the size of each part that has been mapped, and whether it still is.
    pub fn parts(&self) -> impl Iterator<Item = (u64, u64, u64, bool)> {
        self.pages
            .iter()
            .filter_map(|page| Some((page.address, page.location?, page.copy.len() as u64, page.is_mapped)))
    }

    /// Looks up the RAM behind each page again. The copy was up to date at icount `since`.
    pub fn remap(&mut self, ram: &impl Ram, since: u64) {
        self.pages.iter_mut().for_each(|page| page.remap(ram, since));
    }

    /// Copies the bytes of a write that the emulator has reported.
    pub fn accept(&mut self, ram: &impl Ram, (address, bytes): (u64, u64), icount: u64) {
        let first = self.pages.partition_point(|page| page.address + (page.copy.len() as u64 - 1) < address);
        let last = address.saturating_add(bytes - 1);
        for page in self.pages[first..].iter_mut().take_while(|page| page.address <= last) {
            if !page.is_mapped {
                page.remap(ram, icount);
            }
            let Some(location) = page.location else { continue };
            let from = address.saturating_sub(page.address) as usize;
            let to = page.copy.len().min((last - page.address).saturating_add(1) as usize);
            let contents = ram.contents(location, page.copy.len());
            page.copy[from..to].copy_from_slice(&contents[from..to]);
        }
    }

    /// Returns whether a page that is mapped has changed.
    #[inline(always)]
    pub fn differs(&self, ram: &impl Ram) -> bool {
        let differs =
            |page: &Page| page.location.is_some_and(|at| ram.contents(at, page.copy.len()) != page.copy);
        self.pages.iter().any(|page| page.is_mapped && differs(page))
    }

    /// Brings the copy up to date, and reports a hit for each page that has changed.
    pub fn compare(
        &mut self,
        ram: &impl Ram,
        comparison: Comparison,
        window: Window,
        mut report: impl FnMut(RawHit),
    ) {
        let Comparison { icount, since, cause, includes_unmapped } = comparison;
        for page in self.pages.iter_mut().filter(|page| page.is_mapped || includes_unmapped) {
            let missed_since = core::mem::replace(&mut page.compared_at, (!page.is_mapped).then_some(icount));
            let missed_since = missed_since.filter(|missed_since| *missed_since < since);
            let Some(contents) = page.location.map(|location| ram.contents(location, page.copy.len())) else {
                continue;
            };
            if contents == page.copy {
                continue;
            }
            let changed = page.changed_words(contents);
            page.copy.copy_from_slice(contents);
            // A change that may precede the end of the window is listed at that end.
            let earliest = missed_since.unwrap_or(since);
            let latest = icount.min(window.before).saturating_sub(1).max(earliest);
            let late = RawHit { related: earliest, ..RawHit::new(Kind::LateWrite, latest, 0, 0) };
            let hit = cause.filter(|_| missed_since.is_none()).unwrap_or(late);
            let access = (page.address + changed.start as u64, changed.len() as u64);
            let value = |_, _| Some(number(&contents[changed], self.is_big_endian));
            self.filter.select(hit, access, value).into_iter().for_each(&mut report);
        }
    }
}

impl Page {
    fn remap(&mut self, ram: &impl Ram, since: u64) {
        let found = ram.locate(self.address, self.copy.len());
        self.is_mapped = found.is_some();
        match found {
            None => self.compared_at = self.compared_at.or(Some(since)),
            Some(location) if found != self.location => {
                let contents = ram.contents(location, self.copy.len());
                self.copy.copy_from_slice(contents);
                self.location = found;
                self.compared_at = None;
            }
            Some(_) => {}
        }
    }

    /// Returns the offsets from the first to the last word that differs. A range of up to 8 bytes counts as one word.
    fn changed_words(&self, contents: &[u8]) -> core::ops::Range<usize> {
        let differs = |offset: &usize| contents[*offset] != self.copy[*offset];
        let offsets = 0..contents.len();
        match (offsets.clone().find(differs), offsets.clone().rfind(differs)) {
            (Some(first), Some(last)) if contents.len() > 8 => {
                first / 4 * 4..contents.len().min(last / 4 * 4 + 4)
            }
            _ => offsets,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two pages of RAM, of which one or none is mapped at address 0.
    struct TwoPages {
        bytes: Vec<u8>,
        mapped: Option<u64>,
    }

    impl Ram for TwoPages {
        fn locate(&self, address: u64, _: usize) -> Option<u64> {
            Some(self.mapped? + address)
        }

        fn contents(&self, location: u64, bytes: usize) -> &[u8] {
            &self.bytes[location as usize..][..bytes]
        }
    }

    /// Compares at `icount`, one instruction after the last comparison.
    fn hits(shadow: &mut Shadow, ram: &TwoPages, icount: u64) -> Vec<RawHit> {
        let cause = Some(RawHit::new(Kind::UnseenWrite, icount - 1, 0, 0));
        let comparison = Comparison { icount, since: icount - 1, cause, includes_unmapped: false };
        let mut hits = Vec::new();
        shadow.remap(ram, icount - 1);
        shadow.compare(ram, comparison, Window::ALL, |hit| hits.push(hit));
        hits
    }

    #[test]
    fn reports_only_unexplained_changes_of_the_same_ram() {
        let filter = AccessFilter {
            address: 16,
            bytes: 32,
            clips: true,
            is_write: true,
            is_physical: false,
            value: None,
        };
        let mut shadow = Shadow::new(filter, true);
        let mut ram = TwoPages { bytes: alloc::vec![0; 8192], mapped: Some(0) };
        assert_eq!(hits(&mut shadow, &ram, 1), []);

        ram.bytes[16] = 1;
        ram.bytes[26] = 2;
        shadow.accept(&ram, (14, 4), 1);
        let unseen =
            RawHit { address: 24, bytes: 4, value: Some(0x200), ..RawHit::new(Kind::UnseenWrite, 1, 0, 0) };
        assert_eq!(hits(&mut shadow, &ram, 2), [unseen]);

        ram.mapped = Some(4096);
        assert_eq!(hits(&mut shadow, &ram, 3), [], "another process has its own contents");

        ram.mapped = None;
        ram.bytes[4096 + 26] = 2;
        assert_eq!(hits(&mut shadow, &ram, 4), []);
        ram.mapped = Some(4096);
        assert_eq!(
            hits(&mut shadow, &ram, 10),
            [RawHit { kind: Kind::LateWrite, related: 3, icount: 9, ..unseen }]
        );
    }
}
