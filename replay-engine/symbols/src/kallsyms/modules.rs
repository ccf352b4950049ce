//! Finds the symbols of the loaded Linux modules.
//!
//! The layout of `struct module` depends on the kernel's configuration, but it always contains these five words:
//!
//! ```text
//! kallsyms   a pointer to the next word, once the module has been initialized
//! symtab     a pointer to an array of Elf64_Sym
//! count      the length of that array
//! strtab     a pointer to the names, which directly follow the array
//! typetab
//! ```

use super::memory::PhysicalMemory;
use super::{NAME_BYTES_MAX, c_string, u32_at, u64_at};
use crate::paging::PageTable;
use crate::symbol::{Symbol, SymbolKind};
use std::sync::Arc;

const ELF_SYMBOL_BYTES: usize = 24;
/// The maximum number of modules whose symbols are read. The code of further modules has no names.
const MODULES_MAX: usize = 1024;
/// The maximum number of symbols in all modules.
const SYMBOLS_MAX: usize = 1 << 19;
/// The maximum number of searches for a page table that may fail, as they do for the remains of unloaded modules.
const FAILED_SEARCHES_MAX: usize = 16;
/// The alignment of `struct module`, and the range before the five words in which it starts.
const MODULE_ALIGNMENT: usize = 32;
const MODULE_BYTES_MAX: usize = 2048;
/// The offset and size of the name in `struct module`.
const NAME_AT: usize = 24;
const MODULE_NAME_BYTES: usize = 56;

/// Returns the symbols of all modules.
pub(super) fn find(memory: &PhysicalMemory) -> Vec<Symbol> {
    let mut symbols = vec![];
    let mut spaces = Vec::<PageTable>::new();
    let mut failed_searches = 0;
    let candidates = memory.regions.iter().flat_map(|(base, ram)| {
        let (words, _) = ram.as_chunks();
        words.windows(4).zip((*base..).step_by(8)).filter_map(|(words, at)| {
            let [own, table, count, names] = std::array::from_fn(|n| u64::from_le_bytes(words[n]));
            let count = count as u32 as usize;
            let is_module = own >> 56 == 0xff
                && own % 4096 == (at + 8) % 4096
                && (2..SYMBOLS_MAX).contains(&count)
                && names.wrapping_sub(table) == (count * ELF_SYMBOL_BYTES) as u64;
            is_module.then(|| (own - 8, at, table, count))
        })
    });
    let mut entries = 0;
    for (address, physical, table, count) in candidates.take(MODULES_MAX) {
        let mut space =
            spaces.iter().copied().find(|space| memory.translate(*space, address) == Some(physical));
        if space.is_none() && failed_searches < FAILED_SEARCHES_MAX {
            space = memory.find_address_space(address, |found| found == physical);
            failed_searches += usize::from(space.is_none());
            spaces.extend(space);
        }
        if let Some(space) = space.filter(|_| entries + count <= SYMBOLS_MAX) {
            entries += count;
            symbols.extend(read_symbols(memory, space, (table, count), module_name(memory, space, address)));
        }
    }
    symbols
}

/// Searches backwards from `address` for the start of the structure: a state, two list pointers and the name.
fn module_name(memory: &PhysicalMemory, space: PageTable, address: u64) -> Option<Arc<str>> {
    let aligned = address - address % MODULE_ALIGNMENT as u64;
    (0..MODULE_BYTES_MAX as u64).step_by(MODULE_ALIGNMENT).find_map(|back| {
        let head = memory.read(space, aligned - back, NAME_AT + MODULE_NAME_BYTES);
        let name = str::from_utf8(c_string(head.get(NAME_AT..)?)?).ok()?;
        let is_start = u32_at(&head, 0)? <= 3
            && [8, 16].iter().all(|at| u64_at(&head, *at).is_some_and(|pointer| pointer >> 56 == 0xff))
            && !name.is_empty()
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
        is_start.then(|| name.into())
    })
}

fn read_symbols(
    memory: &PhysicalMemory,
    space: PageTable,
    (table, count): (u64, usize),
    module: Option<Arc<str>>,
) -> Vec<Symbol> {
    let entries = memory.read(space, table, count * ELF_SYMBOL_BYTES);
    let names = table.wrapping_add((count * ELF_SYMBOL_BYTES) as u64);
    let symbol = |entry: &[u8]| {
        let kind = match entry[4] & 0xf {
            elf::abi::STT_FUNC => SymbolKind::Function,
            elf::abi::STT_OBJECT => SymbolKind::Variable,
            _ => return None,
        };
        let name = memory.read(space, names.wrapping_add(u32_at(entry, 0)?.into()), NAME_BYTES_MAX);
        Some(Symbol {
            address: u64_at(entry, 8)?,
            bytes: u64_at(entry, 16).filter(|bytes| *bytes > 0)?,
            is_size_estimated: false,
            kind,
            raw_name: String::from_utf8_lossy(c_string(&name)?).into(),
            module: module.clone(),
            file: None,
        })
    };
    entries.as_chunks::<ELF_SYMBOL_BYTES>().0.iter().filter_map(|entry| symbol(entry)).collect()
}
