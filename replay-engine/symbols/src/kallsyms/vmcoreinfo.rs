//! Finds VMCOREINFO, the text in which Linux describes itself to the readers of a crash dump.

use super::{PhysicalMemory, u32_at};

/// The type and the name of the ELF note, and the start of its text. The length of the text precedes them.
const START: &[u8] = b"\0\0\0\0VMCOREINFO\0\0OSRELEASE=";
const TEXT_OFFSET: usize = 16;
const TEXT_BYTES_MAX: u32 = 64 << 10;
const CANDIDATES_MAX: usize = 16;

/// Returns the texts of the notes in RAM.
pub(crate) fn find<'a>(memory: &'a PhysicalMemory) -> impl Iterator<Item = &'a [u8]> {
    let in_region = |(_, ram): &'a (u64, &[u8])| {
        memchr::memmem::find_iter(ram, START).filter_map(|at| {
            let bytes = u32_at(ram, at.checked_sub(4)?).filter(|bytes| *bytes <= TEXT_BYTES_MAX)?;
            ram[at + TEXT_OFFSET..].get(..bytes as usize)
        })
    };
    memory.regions.iter().flat_map(in_region).take(CANDIDATES_MAX)
}

/// Returns the address of the code of the kernel that a text describes.
pub(crate) fn code_address(text: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(text).ok()?.lines().find_map(|line| line.strip_prefix("SYMBOL(_stext)="))?;
    u64::from_str_radix(digits, 16).ok()
}
