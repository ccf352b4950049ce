//! Detects a symbol file that belongs to another build of a recorded program.

use elf::endian::AnyEndian;
use elf::{ElfBytes, abi};

/// The number of bytes at the start of a raw image that identify its program.
const START_BYTES: usize = 64;

/// Returns whether `symbol_file` describes the program in `image`, which is an ELF file or a raw image, but has other
/// code. Returns false if the two use different addresses, or if the symbol file has no code.
pub fn is_other_build(symbol_file: &[u8], image: &[u8]) -> bool {
    let Some((address, code)) = main_code(symbol_file) else { return false };
    if let Some((image_address, image_code)) = main_code(image) {
        if address == image_address {
            return code != image_code;
        }
        // The code of another firmware for the same board often starts at a slightly different address.
        let start = address.max(image_address);
        let ours = code.iter().skip((start - address) as usize);
        let theirs = image_code.iter().skip((start - image_address) as usize);
        return has_fixed_addresses(symbol_file)
            && has_fixed_addresses(image)
            && ours.zip(theirs).any(|(a, b)| a != b);
    }
    // The startup code of two builds differs only in the addresses that it refers to.
    let equal = code.iter().zip(image).take(START_BYTES).filter(|(ours, theirs)| ours == theirs).count();
    equal >= START_BYTES * 3 / 4 && !image.starts_with(code)
}

fn has_fixed_addresses(bytes: &[u8]) -> bool {
    ElfBytes::<AnyEndian>::minimal_parse(bytes).is_ok_and(|file| file.ehdr.e_type == abi::ET_EXEC)
}

/// Returns the address and the contents of an ELF file's largest section of code.
fn main_code(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let file = ElfBytes::<AnyEndian>::minimal_parse(bytes).ok()?;
    let code = file.section_headers()?.into_iter().filter(|header| {
        header.sh_type == abi::SHT_PROGBITS && header.sh_flags & u64::from(abi::SHF_EXECINSTR) != 0
    });
    let header = code.max_by_key(|header| header.sh_size)?;
    Some((header.sh_addr, file.section_data(&header).ok()?.0))
}
