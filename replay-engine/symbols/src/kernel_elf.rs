//! Writes the symbols of a running Linux as an ELF file that gdb can load.
//!
//! ```text
//! file header | section headers: null, .text, .symtab, .strtab | symbols | names
//! ```

use crate::symbol::{Symbol, SymbolKind};
use elf::abi;

const HEADER_BYTES: u64 = 64;
const SECTIONS: u64 = 4;
const SYMBOL_BYTES: u64 = 24;
/// The start of the string table, which also holds the names of the sections.
const SECTION_NAMES: &[u8] = b"\0.text\0.symtab\0.strtab\0";

/// Appends little-endian numbers, each given with its size in bytes.
pub(crate) fn put(out: &mut Vec<u8>, fields: &[(u64, usize)]) {
    fields.iter().for_each(|(value, bytes)| out.extend(&value.to_le_bytes()[..*bytes]));
}

/// Returns the file, or `None` if there are no functions.
pub(crate) fn write(symbols: &[&Symbol], qemu_target: &str) -> Option<Vec<u8>> {
    // The flags of a RISC-V file announce compressed instructions and the floating-point registers.
    let (machine, flags) = match qemu_target {
        "x86_64" => (abi::EM_X86_64, 0),
        "aarch64" => (abi::EM_AARCH64, 0),
        _ => (abi::EM_RISCV, 5),
    };
    let functions = || symbols.iter().filter(|symbol| symbol.kind == SymbolKind::Function);
    let start = functions().map(|f| f.address).min()?;
    let end = functions().map(|f| f.end()).max()?;
    let mut table = vec![0; SYMBOL_BYTES as usize];
    let mut names = SECTION_NAMES.to_vec();
    for symbol in symbols {
        let (kind, section) = match symbol.kind {
            SymbolKind::Function => (abi::STT_FUNC, 1),
            SymbolKind::Variable => (abi::STT_OBJECT, abi::SHN_ABS),
            SymbolKind::PerCpu => continue,
        };
        let info = abi::STB_GLOBAL << 4 | kind;
        put(
            &mut table,
            &[
                (names.len() as u64, 4),
                (info.into(), 2),
                (section.into(), 2),
                (symbol.address, 8),
                (symbol.bytes, 8),
            ],
        );
        names.extend(symbol.raw_name.bytes().chain([0]));
    }

    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    put(
        &mut file,
        &[
            (abi::ET_EXEC.into(), 2),
            (machine.into(), 2),
            (1, 4),
            (start, 8),
            (0, 8),
            (HEADER_BYTES, 8),
            (flags, 4),
        ],
    );
    put(&mut file, &[(HEADER_BYTES, 2), (0, 4), (HEADER_BYTES, 2), (SECTIONS, 2), (SECTIONS - 1, 2)]);
    let table_at = HEADER_BYTES * (1 + SECTIONS);
    let table_bytes = table.len() as u64;
    let code = u64::from(abi::SHF_ALLOC | abi::SHF_EXECINSTR);
    // Each row has the name, type, flags, address, offset, size, link, info, alignment and entry size.
    for header in [
        [0; 10],
        [1, abi::SHT_NOBITS.into(), code, start, table_at, end - start, 0, 0, 1, 0],
        [7, abi::SHT_SYMTAB.into(), 0, 0, table_at, table_bytes, 3, 1, 8, SYMBOL_BYTES],
        [15, abi::SHT_STRTAB.into(), 0, 0, table_at + table_bytes, names.len() as u64, 0, 0, 1, 0],
    ] {
        put(&mut file, &Vec::from_iter(header.into_iter().zip([4, 4, 8, 8, 8, 8, 4, 4, 8, 8])));
    }
    Some([file, table, names].concat())
}
