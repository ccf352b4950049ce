//! Finds VMCOREINFO, the text in which Linux describes itself to the readers of a crash dump.

use super::{PhysicalMemory, u32_at};
use std::ops::Range;

/// The type and the name of the ELF note, and the start of its text. The length of the text precedes them.
const START: &[u8] = b"\0\0\0\0VMCOREINFO\0\0OSRELEASE=";
const NAME: Range<usize> = 4..14;
const TEXT_OFFSET: usize = 16;
const TEXT_BYTES_MAX: u32 = 64 << 10;
const CANDIDATES_MAX: usize = 16;

/// Returns the texts of the notes in RAM.
pub(crate) fn find<'a>(memory: &'a PhysicalMemory) -> impl Iterator<Item = &'a [u8]> {
    memory.regions.iter().flat_map(|(_, ram)| texts_in(ram)).take(CANDIDATES_MAX)
}

fn texts_in(ram: &[u8]) -> impl Iterator<Item = &[u8]> {
    // `memmem` takes zeros for rare bytes, so a search for all of `START` would stop at each byte of unused RAM.
    memchr::memmem::find_iter(ram, &START[NAME]).filter_map(|name| {
        let at = name.checked_sub(NAME.start).filter(|at| ram[*at..].starts_with(START))?;
        let bytes = u32_at(ram, at.checked_sub(4)?).filter(|bytes| *bytes <= TEXT_BYTES_MAX)?;
        ram[at + TEXT_OFFSET..].get(..bytes as usize)
    })
}

/// Returns the address of the code of the kernel that a text describes.
pub(crate) fn code_address(text: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(text).ok()?.lines().find_map(|line| line.strip_prefix("SYMBOL(_stext)="))?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_whole_notes() {
        let ram = [b"VMCOREINFO in a string\x0d\0\0\0", START, b"6.1\0\0\0\0\0\0\0\0VMCOREINFO"].concat();
        assert_eq!(Vec::from_iter(texts_in(&ram)), [b"OSRELEASE=6.1"]);
    }
}
