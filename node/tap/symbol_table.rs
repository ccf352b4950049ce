//! Looks up symbols that QEMU does not export, in the symbol table of its executable. A QEMU that is built from
//! source with the default options exports nothing, but is not stripped.

use super::libc::{close, lseek64, open64};
use super::runtime::SetOnce;
use super::{AT_EXECFN, getauxval, mmap64};
use core::ffi::{CStr, c_char, c_ulong};
use core::ptr::null_mut;

/// `AT_ENTRY`, the address of the program's entry point.
const ENTRY_ADDRESS: c_ulong = 9;
/// `SHT_SYMTAB`.
const SYMBOL_TABLE: usize = 2;
/// The `st_info` types of a variable and of a function.
const TYPES: [u8; 2] = [1, 2];
/// The sizes of `Elf64_Shdr` and `Elf64_Sym`.
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;

/// Returns the address of the function or variable `name`. Each call searches the whole table.
pub fn find(name: &CStr) -> Option<usize> {
    let elf = executable().filter(|elf| elf.starts_with(b"\x7fELF\x02\x01"))?;
    let sections = elf.get(number::<8>(elf, 40)?..)?.get(..number::<2>(elf, 60)? * SECTION_BYTES)?;
    let contents = |section: &[u8]| elf.get(number::<8>(section, 24)?..)?.get(..number::<8>(section, 32)?);
    let table =
        sections.chunks(SECTION_BYTES).find(|section| number::<4>(section, 4) == Some(SYMBOL_TABLE))?;
    let names = contents(sections.chunks(SECTION_BYTES).nth(number::<4>(table, 40)?)?)?;
    let is_wanted = |symbol: &&[u8]| {
        let found = number::<4>(symbol, 0).and_then(|at| names.get(at..));
        TYPES.contains(&(symbol[4] & 0xf))
            && found.is_some_and(|found| found.starts_with(name.to_bytes_with_nul()))
    };
    let symbol = contents(table)?.chunks_exact(SYMBOL_BYTES).find(is_wanted)?;
    let linked_at = number::<8>(symbol, 8).filter(|address| *address != 0)?;
    // SAFETY: `getauxval` has no preconditions.
    let entry = unsafe { getauxval(ENTRY_ADDRESS) } as usize;
    Some(linked_at.wrapping_add(entry).wrapping_sub(number::<8>(elf, 24)?))
}

/// Reads a little-endian number of `BYTES` bytes.
fn number<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<usize> {
    Some(bytes.get(at..at + BYTES)?.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
}

/// Returns the contents of the executable, which the first call maps.
fn executable() -> Option<&'static [u8]> {
    static MAPPED: SetOnce<&[u8]> = SetOnce::new();
    MAPPED.get().copied().or_else(|| {
        let elf = map_executable()?;
        MAPPED.set(elf);
        Some(elf)
    })
}

fn map_executable() -> Option<&'static [u8]> {
    // SAFETY: the mapping is read-only and is never removed, and the file cannot change while it is running.
    unsafe {
        // The numbers are `O_RDONLY`, `SEEK_END`, `PROT_READ` and `MAP_PRIVATE`.
        let mut file = open64(c"/proc/self/exe".as_ptr(), 0, 0);
        if file < 0 {
            // The namespaces of an uploaded QEMU may have no `/proc`.
            file = open64(getauxval(AT_EXECFN) as *const c_char, 0, 0);
        }
        let bytes = usize::try_from(lseek64(file, 0, 2)).ok()?;
        let start = mmap64(null_mut(), bytes, 1, 2, file, 0);
        close(file);
        (start as isize != -1).then(|| core::slice::from_raw_parts(start.cast(), bytes))
    }
}
