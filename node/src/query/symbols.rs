//! Names the function that contains an address, using the symbol tables of a recording's ELF files.

use crate::backend::Recording;
use elf::endian::AnyEndian;
use elf::symbol::Symbol;
use elf::{ElfBytes, abi};
use heddle_proto::run::slots;

/// Returns the name of the function that contains `pc`. Returns `None` if no recorded program has a symbol
/// for it, or if the programs cannot be fetched.
pub async fn function_at(recording: &Recording, pc: u64) -> Option<String> {
    let blocks = recording.context.blocks.reading(recording.manifest.id);
    for slot in slots(&recording.manifest) {
        if matches!(slot.role.as_str(), "drive" | "initrd" | "dtb") {
            continue;
        }
        match blocks.image(&slot.image).await {
            Ok(program) => {
                if let Some(name) = function_in(&program, pc) {
                    return Some(name);
                }
            }
            Err(error) => tracing::warn!("cannot read the symbols of {}: {error:#}", slot.image.name),
        }
    }
    None
}

fn function_in(program: &[u8], pc: u64) -> Option<String> {
    let file = ElfBytes::<AnyEndian>::minimal_parse(program).ok()?;
    let (symbols, names) = file.symbol_table().ok()??;
    let sections = file.section_headers()?;
    // The lowest bit of an ARM function's address selects the Thumb instruction set.
    let address_mask = if file.ehdr.e_machine == abi::EM_ARM { !1 } else { !0 };
    let contains_pc = |symbol: &Symbol| {
        let is_in_section = sections.get(symbol.st_shndx.into()).is_ok_and(|section| {
            let is_code = section.sh_flags & u64::from(abi::SHF_EXECINSTR) != 0;
            is_code && pc.wrapping_sub(section.sh_addr) < section.sh_size
        });
        // A label in assembly code has no size, and extends to the next symbol.
        let offset = pc.checked_sub(symbol.st_value & address_mask);
        is_in_section && offset.is_some_and(|offset| symbol.st_size == 0 || offset < symbol.st_size)
    };
    let code = symbols.iter().filter(|symbol| matches!(symbol.st_symtype(), abi::STT_FUNC | abi::STT_NOTYPE));
    let named = code.filter(contains_pc).filter_map(|symbol| {
        // Skip mapping symbols such as `$x`, and local labels.
        let name = names.get(symbol.st_name as usize).ok()?;
        (!name.is_empty() && !name.starts_with(['$', '.'])).then_some((symbol, name))
    });
    let (_, name) = named.max_by_key(|(symbol, _)| (symbol.st_size > 0, symbol.st_value))?;
    Some(name.into())
}
