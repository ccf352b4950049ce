//! Looks up symbols that QEMU does not export, in the symbol table of its executable. A QEMU that is built from
//! source with the default options exports nothing, but is not stripped.

use super::libc::{close, lseek64, open64};
use super::runtime::SetOnce;
use super::{AT_EXECFN, PROT_READ, getauxval, mmap64};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;

unsafe extern "C" {
    pub fn dl_iterate_phdr(
        visit: unsafe extern "C" fn(&Library, usize, *mut c_void) -> c_int,
        result: *mut c_void,
    ) -> c_int;
}

/// `SHT_SYMTAB`.
const SYMBOL_TABLE: usize = 2;
/// The `st_info` types.
const VARIABLE: u8 = 1;
const FUNCTION: u8 = 2;
const THREAD_LOCAL: u8 = 6;
/// The sizes of `Elf64_Phdr`, `Elf64_Shdr` and `Elf64_Sym`.
const SEGMENT_BYTES: usize = 56;
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const MAP_PRIVATE: c_int = 2;
const SEEK_END: c_int = 2;

/// `struct dl_phdr_info`, which describes the executable or a library.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Library {
    /// The difference between the addresses in memory and those in the file.
    bias: usize,
    pub path: *const c_char,
    segments: *const u8,
    segment_count: u16,
    load_counts: [u64; 2],
    module_number: usize,
    /// The address of the calling thread's variables, or 0.
    thread_locals: usize,
}

/// A part of the symbol table.
#[derive(Clone, Copy)]
pub enum Binding {
    Global,
    Local,
}

/// The executable's symbols, and the names to which they refer.
#[derive(Clone, Copy)]
struct Table {
    locals: &'static [u8],
    globals: &'static [u8],
    names: &'static [u8],
}

/// Returns the address of the function or variable `name`. For a thread-local variable, that is the calling thread's copy.
pub fn find(name: &CStr, binding: Binding) -> Option<usize> {
    let Table { locals, globals, names } = table()?;
    let symbols = match binding {
        Binding::Global => globals,
        Binding::Local => locals,
    };
    let name = name.to_bytes_with_nul();
    let is_wanted = |symbol: &&[u8; SYMBOL_BYTES]| {
        let at = u32::from_le_bytes([symbol[0], symbol[1], symbol[2], symbol[3]]) as usize;
        // Two bytes rule out nearly all other names, without a call of `memcmp`.
        names.get(at..at + name.len()).is_some_and(|found| {
            found.last() == name.last() && found.first() == name.first() && found == name
        })
    };
    let symbol = symbols.as_chunks().0.iter().find(is_wanted)?;
    let has_default_visibility = symbol[5] & 3 == 0;
    let is_defined = number::<2>(symbol, 6)? != 0;
    let base = match symbol[4] & 0xf {
        VARIABLE | FUNCTION => executable().bias,
        THREAD_LOCAL => Some(executable().thread_locals).filter(|start| *start != 0)?,
        _ => return None,
    };
    (has_default_visibility && is_defined).then_some(base.wrapping_add(number::<8>(symbol, 8)?))
}

/// Returns the table, which the first call maps.
fn table() -> Option<Table> {
    static TABLE: SetOnce<Option<Table>> = SetOnce::new();
    TABLE.get().copied().unwrap_or_else(|| {
        // `/proc/self/exe` is the dynamic loader if QEMU was started through it, and may be missing in the namespaces of an
        // uploaded QEMU.
        // SAFETY: `getauxval` has no preconditions, and both paths are NUL-terminated.
        let elf = unsafe {
            let paths = [c"/proc/self/exe".as_ptr(), getauxval(AT_EXECFN) as *const c_char];
            paths.into_iter().filter_map(|path| map(path)).find(|elf| is_running(elf))
        };
        let table = elf.and_then(parse);
        TABLE.set(table);
        table
    })
}

fn parse(elf: &'static [u8]) -> Option<Table> {
    let sections = elf.get(number::<8>(elf, 40)?..)?.get(..number::<2>(elf, 60)? * SECTION_BYTES)?;
    let contents = |section: &[u8]| elf.get(number::<8>(section, 24)?..)?.get(..number::<8>(section, 32)?);
    let table =
        sections.chunks(SECTION_BYTES).find(|section| number::<4>(section, 4) == Some(SYMBOL_TABLE))?;
    // The local symbols come first.
    let (locals, globals) = contents(table)?.split_at_checked(number::<4>(table, 44)? * SYMBOL_BYTES)?;
    Some(Table {
        locals,
        globals,
        names: contents(sections.chunks(SECTION_BYTES).nth(number::<4>(table, 40)?)?)?,
    })
}

/// Returns whether the file `elf` has the segments of the running executable.
fn is_running(elf: &[u8]) -> bool {
    let Library { segments, segment_count, .. } = executable();
    // SAFETY: the loader keeps this many entries in memory.
    let segments =
        unsafe { core::slice::from_raw_parts(segments, usize::from(segment_count) * SEGMENT_BYTES) };
    number::<8>(elf, 32).and_then(|at| elf.get(at..)).is_some_and(|found| found.starts_with(segments))
}

fn executable() -> Library {
    unsafe extern "C" fn copy_first(library: &Library, _: usize, result: *mut c_void) -> c_int {
        // SAFETY: the result is a `Library`.
        unsafe { result.cast::<Library>().write(*library) };
        1
    }
    // SAFETY: a zeroed `Library` is valid. The loader visits the executable first.
    unsafe {
        let mut found: Library = core::mem::zeroed();
        dl_iterate_phdr(copy_first, (&raw mut found).cast());
        found
    }
}

/// Reads a little-endian number of `BYTES` bytes.
fn number<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<usize> {
    Some(bytes.get(at..at + BYTES)?.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
}

/// Maps the file at `path`, which must be NUL-terminated.
unsafe fn map(path: *const c_char) -> Option<&'static [u8]> {
    // SAFETY: the mapping is read-only and is never removed, and a program's file cannot change while it is running.
    unsafe {
        let file = open64(path, 0, 0);
        let bytes = usize::try_from(lseek64(file, 0, SEEK_END)).ok()?;
        let start = mmap64(null_mut(), bytes, PROT_READ, MAP_PRIVATE, file, 0);
        close(file);
        (start as isize != -1).then(|| core::slice::from_raw_parts(start.cast(), bytes))
    }
}
