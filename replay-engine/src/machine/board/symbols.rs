//! Maps physical addresses to function names, using an ELF symbol table.

use super::loader::RAM_END_MAX;
use crate::machine::RAM_BASE;
use elf::ElfBytes;
use elf::abi;
use elf::endian::LittleEndian;
use std::collections::BTreeSet;

/// Returns the names of the functions that contain any of the given physical addresses. The result is empty
/// if `bytes` is not an ELF file or has no symbol table.
pub fn functions_at(bytes: &[u8], addresses: &[u64]) -> BTreeSet<String> {
    names_at(&functions(bytes).unwrap_or_default(), addresses)
}

fn names_at(functions: &[(u64, u64, String)], addresses: &[u64]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for address in addresses {
        let at = functions.partition_point(|(start, ..)| start <= address);
        let Some((start, size, name)) = at.checked_sub(1).and_then(|at| functions.get(at)) else { continue };
        // Symbols from assembly code have size 0. Such a function is assumed to extend to the next symbol.
        if *size == 0 || address - start < *size {
            found.insert(name.clone());
        }
    }
    found
}

/// Returns the physical address, size and name of each function, sorted by address.
fn functions(bytes: &[u8]) -> Option<Vec<(u64, u64, String)>> {
    let file = ElfBytes::<LittleEndian>::minimal_parse(bytes).ok()?;
    let (symbols, names) = file.symbol_table().ok()??;
    let segments: Vec<_> = file.segments()?.iter().filter(|segment| segment.p_type == abi::PT_LOAD).collect();
    let physical = |at: u64| {
        if (RAM_BASE..RAM_END_MAX).contains(&at) {
            return Some(at);
        }
        let segment = segments.iter().find(|segment| at.wrapping_sub(segment.p_vaddr) < segment.p_memsz)?;
        Some(segment.p_paddr.wrapping_add(at.wrapping_sub(segment.p_vaddr)))
    };
    let functions = symbols.iter().filter(|symbol| {
        let is_code = symbol.st_symtype() == abi::STT_FUNC || symbol.st_symtype() == abi::STT_NOTYPE;
        is_code && symbol.st_shndx != abi::SHN_UNDEF && symbol.st_shndx != abi::SHN_ABS
    });
    let functions = functions.filter_map(|symbol| {
        // Skip mapping symbols (`$x`) and local labels, which are not functions.
        let name = names.get(symbol.st_name as usize).ok().filter(|name| !name.is_empty())?;
        let is_named = !name.starts_with(['$', '.']);
        is_named.then_some((physical(symbol.st_value)?, symbol.st_size, name.to_string()))
    });
    let mut functions: Vec<_> = functions.collect();
    functions.sort();
    Some(functions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_addresses_to_function_names() {
        let functions = [(100, 0, "start".to_string()), (200, 50, "main".into()), (300, 10, "last".into())];
        let names = |addresses: &[u64]| names_at(&functions, addresses).into_iter().collect::<Vec<_>>();
        assert_eq!(names(&[150, 199]), ["start"]);
        assert_eq!(names(&[200, 249, 309]), ["last", "main"]);
        assert!(names(&[99, 250, 310]).is_empty());
        assert!(functions_at(b"no elf", &[150]).is_empty());
    }
}
