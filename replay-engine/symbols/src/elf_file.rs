//! Reads the symbols, source lines and unwind tables of an ELF file.

use crate::architecture::Architecture;
use crate::convention::Convention;
use crate::discarded::{self, Bytes, Section};
use crate::dwarf::{DebugInfo, Entry};
use crate::program::Program;
use crate::symbol::{Symbol, SymbolKind, estimate_sizes, mark_per_cpu};
use elf::endian::AnyEndian;
use elf::section::SectionHeader;
use elf::{ElfBytes, abi};
use gimli::{BaseAddresses, RunTimeEndian, SectionId, UnwindContext, UnwindSection, UnwindTableRow};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

/// The maximum size of a file, and separately of its debug information after decompression.
pub const FILE_BYTES_MAX: u64 = 2 << 30;
/// A symbol that only Linux has.
const LINUX_MARK: &str = "linux_banner";
/// The maximum number of symbols in a file. A file with more is refused.
const SYMBOLS_MAX: usize = 4_000_000;
/// The maximum total length of the names of a file's symbols.
const NAMES_BYTES_MAX: usize = 512 << 20;

/// The maximum size of the line tables. A lookup can expand each of their bytes to a row of 24 bytes.
const LINE_TABLE_BYTES_MAX: usize = 128 << 20;
/// The maximum nesting of the entries of the debug information, which addr2line parses recursively.
const ENTRY_DEPTH_MAX: isize = 256;

/// The number of rows of call frame information that stay in memory. Finding one takes a linear search.
const ROWS_CACHED_MAX: usize = 1024;
/// The sections that only local variables need. They are read last, and left out if they exceed the limit.
const LOCATION_LISTS: [SectionId; 2] = [SectionId::DebugLoc, SectionId::DebugLocLists];

/// The reason why a file provides no symbols.
#[derive(Debug, thiserror::Error)]
pub enum ElfError {
    /// The file has another format.
    #[error("it is not an ELF file")]
    NotElf,
    /// The file is an object file or a Linux module, whose addresses are not final.
    #[error("it is an object file or a kernel module, not a linked program")]
    NotLinked,
    /// The file is stripped.
    #[error("it has no symbols; use the file from before `strip`")]
    Stripped,
    /// The file exceeds the limit that the field describes.
    #[error("it is too large: the limit is {0}")]
    TooLarge(&'static str),
    /// The file is truncated or damaged.
    #[error("it is truncated or corrupt: {0}")]
    Corrupt(String),
}

fn corrupt(error: impl std::fmt::Display) -> ElfError {
    ElfError::Corrupt(error.to_string())
}

/// A parsed ELF file.
pub struct ElfFile {
    /// The symbols, at their addresses in the file.
    pub(crate) symbols: Vec<Symbol>,
    /// The distance from an address in the file to its address in the guest.
    pub(crate) bias: u64,
    /// The address in the file at which the program starts.
    pub(crate) entry: u64,
    pub(crate) is_big_endian: bool,
    /// Whether the file is position-independent and has no address, so that it describes the start of memory.
    pub lacks_address: bool,
    /// The file as a Linux program, if it could be one and the user has given it no address.
    pub program: Option<Program>,
    /// The ranges of the file's code.
    pub(crate) code: Vec<Range<u64>>,
    pub(crate) debug_info: Mutex<addr2line::Context<Section>>,
    pub(crate) entries: Arc<DebugInfo>,
    /// The calling convention, if the architecture is a supported one.
    pub(crate) convention: Option<Convention>,
    /// The address in the file of a Linux kernel's per-CPU variables.
    pub(crate) per_cpu_section: Option<u64>,
    eh_frame: gimli::EhFrame<Section>,
    debug_frame: gimli::DebugFrame<Section>,
    bases: BaseAddresses,
    unwind_rows: Mutex<HashMap<u64, Option<UnwindTableRow<usize>>>>,
}

impl ElfFile {
    /// Parses a file. `address` is the address at which its first segment runs, if the guest has moved it.
    pub fn parse(bytes: &[u8], address: Option<u64>) -> Result<ElfFile, ElfError> {
        if !bytes.starts_with(&abi::ELFMAGIC) {
            return Err(ElfError::NotElf);
        }
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(ElfError::TooLarge("2 GiB"));
        }
        let file = ElfBytes::<AnyEndian>::minimal_parse(bytes).map_err(corrupt)?;
        if file.ehdr.e_type == abi::ET_REL {
            return Err(ElfError::NotLinked);
        }
        let headers: Vec<SectionHeader> = file.section_headers().into_iter().flatten().collect();
        let mut symbols = read_symbols(&file, &headers)?;
        let is_linux = symbols.iter().any(|symbol| &*symbol.raw_name == LINUX_MARK);
        let per_cpu_section = is_linux.then(|| mark_per_cpu(&mut symbols)).flatten();
        let segments = file.segments().into_iter().flatten().filter(|segment| segment.p_type == abi::PT_LOAD);
        let linked_at = segments.map(|segment| segment.p_vaddr).min().unwrap_or(0);

        let mut sections = Sections { file: &file, bytes_left: FILE_BYTES_MAX };
        let mut loaded = HashMap::new();
        let plain = gimli::Dwarf::load(|id| {
            let bytes = sections.read(if LOCATION_LISTS.contains(&id) { "" } else { id.name() })?;
            Ok(loaded.entry(id).or_insert(bytes).clone())
        })?;
        let units: Arc<[_]> = Arc::from(check_limits(&plain)?);
        let address_size = if file.ehdr.class == elf::file::Class::ELF64 { 8 } else { 4 };
        // If code at address 0 shares that address with discarded code, it is better to have no lines than wrong ones.
        let is_at_zero = |symbol: &Symbol| {
            symbol.address == 0
                && symbol.kind == SymbolKind::Function
                && (!symbol.is_size_estimated || file.ehdr.e_entry == 0)
        };
        let hides = !symbols.iter().any(is_at_zero)
            || discarded::has_several_at_zero(&loaded[&SectionId::DebugLine], address_size);
        let hide = |id, bytes| discarded::hide(id, bytes, hides.then_some(&units));
        let mut eh_frame = gimli::EhFrame::from(hide(SectionId::EhFrame, sections.read(".eh_frame")?));
        let mut debug_frame =
            gimli::DebugFrame::from(hide(SectionId::DebugFrame, sections.read(".debug_frame")?));
        loaded.extend(LOCATION_LISTS.into_iter().filter_map(|id| Some((id, sections.read(id.name()).ok()?))));
        let dwarf = Arc::new(gimli::Dwarf::load(|id| Ok::<_, ElfError>(hide(id, loaded[&id].clone())))?);
        eh_frame.set_address_size(address_size);
        debug_frame.set_address_size(address_size);
        if file.ehdr.e_machine == abi::EM_AARCH64 {
            eh_frame.set_vendor(gimli::Vendor::AArch64);
            debug_frame.set_vendor(gimli::Vendor::AArch64);
        }
        let start =
            |name| file.section_header_by_name(name).ok().flatten().map_or(0, |header| header.sh_addr);
        let code = headers.iter().filter(|header| is_code(header));
        Ok(ElfFile {
            symbols,
            entry: file.ehdr.e_entry,
            is_big_endian: file.ehdr.endianness == AnyEndian::Big,
            lacks_address: file.ehdr.e_type == abi::ET_DYN && linked_at == 0 && address.is_none(),
            program: (address.is_none() && !is_linux)
                .then(|| Program::read(&file, code.clone(), bytes.len()))
                .flatten(),
            bias: address.map_or(0, |address| address.wrapping_sub(linked_at)),
            code: code.map(|header| header.sh_addr..header.sh_addr.saturating_add(header.sh_size)).collect(),
            entries: DebugInfo::new(dwarf.clone(), units.iter().map(|unit| unit.start).collect()),
            convention: convention(&file.ehdr),
            per_cpu_section,
            debug_info: Mutex::new(addr2line::Context::from_arc_dwarf(dwarf).map_err(corrupt)?),
            eh_frame,
            debug_frame,
            unwind_rows: Mutex::default(),
            bases: BaseAddresses::default().set_eh_frame(start(".eh_frame")).set_text(start(".text")),
        })
    }

    /// Returns whether the file is a Linux kernel.
    pub fn is_linux(&self) -> bool {
        self.address_of(LINUX_MARK).is_some()
    }

    /// Returns the distance from an address in the file to its address in the guest.
    pub fn bias(&self) -> u64 {
        self.bias
    }

    /// Returns the address in the file of the symbol with exactly this name.
    pub(crate) fn address_of(&self, name: &str) -> Option<u64> {
        self.symbols.iter().find(|symbol| &*symbol.raw_name == name).map(|symbol| symbol.address)
    }

    /// Returns the first entry of the compilation unit that has code at an address in the file.
    pub(crate) fn unit_at(&self, address: u64) -> Option<Entry> {
        let start = self.debug_info.lock().find_dwarf_and_unit(address).skip_all_loads()?.header.offset().0;
        Some(self.entries.root(start)?.or_live_unit(address))
    }

    /// Returns the call frame information for an address in the file.
    pub(crate) fn unwind_row(&self, address: u64) -> Option<UnwindTableRow<usize>> {
        fn row<S: UnwindSection<Section>>(
            section: &S,
            bases: &BaseAddresses,
            address: u64,
        ) -> Option<UnwindTableRow<usize>> {
            let mut context = Box::new(UnwindContext::new());
            section.unwind_info_for_address(bases, &mut context, address, S::cie_from_offset).ok().cloned()
        }
        let mut rows = self.unwind_rows.lock();
        if rows.len() >= ROWS_CACHED_MAX {
            rows.clear();
        }
        let find = || {
            row(&self.debug_frame, &self.bases, address).or_else(|| row(&self.eh_frame, &self.bases, address))
        };
        rows.entry(address).or_insert_with(find).clone()
    }

    /// Converts a guest address to an address in the file, if the file has code there.
    pub(crate) fn code_address(&self, pc: u64) -> Option<u64> {
        Some(pc.wrapping_sub(self.bias)).filter(|address| self.code.iter().any(|code| code.contains(address)))
    }
}

/// Refuses debug information that would exhaust the stack or the memory during a lookup. Returns the offsets of each
/// unit's own entry.
fn check_limits(dwarf: &gimli::Dwarf<Bytes>) -> Result<Vec<Range<usize>>, ElfError> {
    if gimli::Section::reader(&dwarf.debug_line).len() > LINE_TABLE_BYTES_MAX {
        return Err(ElfError::TooLarge("128 MiB of line tables"));
    }
    let mut units = vec![];
    let mut is_too_deep = |header: &gimli::UnitHeader<Bytes>| -> gimli::Result<bool> {
        let abbreviations = dwarf.abbreviations(header)?;
        let mut entries = header.entries_raw(&abbreviations, None)?;
        let start = header.offset().0;
        let earlier = units.len();
        while !entries.is_empty() && entries.next_depth() <= ENTRY_DEPTH_MAX {
            if let Some(abbreviation) = entries.read_abbreviation()? {
                entries.skip_attributes(abbreviation.attributes())?;
            }
            if units.len() == earlier {
                units.push(start..start + entries.next_offset().0);
            }
        }
        Ok(entries.next_depth() > ENTRY_DEPTH_MAX)
    };
    let mut headers = dwarf.units();
    while let Some(header) = headers.next().map_err(corrupt)? {
        // A lookup stops at the same error in a unit, and the other units remain useful.
        if is_too_deep(&header).unwrap_or(false) {
            return Err(ElfError::TooLarge("256 levels of nested debug information"));
        }
    }
    Ok(units)
}

fn convention(header: &elf::file::FileHeader<AnyEndian>) -> Option<Convention> {
    let riscv_float_bytes = [0, 4, 8, 16][header.e_flags as usize >> 1 & 3];
    let (architecture, float_bytes) = match (header.e_machine, header.class) {
        (abi::EM_386, _) => (Architecture::X86, 8),
        (abi::EM_X86_64, _) => (Architecture::X86_64, 8),
        (abi::EM_ARM, _) if header.e_flags & abi::EF_ARM_ABI_FLOAT_HARD == 0 => (Architecture::Arm, 0),
        (abi::EM_ARM, _) => (Architecture::Arm, 8),
        (abi::EM_AARCH64, _) => (Architecture::Aarch64, 8),
        (abi::EM_RISCV, elf::file::Class::ELF32) => (Architecture::Riscv32, riscv_float_bytes),
        (abi::EM_RISCV, elf::file::Class::ELF64) => (Architecture::Riscv64, riscv_float_bytes),
        _ => return None,
    };
    Some(Convention { architecture, float_bytes, is_c: true })
}

fn is_code(header: &SectionHeader) -> bool {
    header.sh_flags & u64::from(abi::SHF_EXECINSTR) != 0
}

fn read_symbols(file: &ElfBytes<AnyEndian>, headers: &[SectionHeader]) -> Result<Vec<Symbol>, ElfError> {
    // A stripped library still names the functions that it exports.
    let is_library =
        || file.dynamic().ok().flatten().into_iter().flatten().any(|entry| entry.d_tag == abi::DT_SONAME);
    let exported = || file.dynamic_symbol_table().ok()?.filter(|_| is_library());
    let (table, names) = file.symbol_table().map_err(corrupt)?.or_else(exported).ok_or(ElfError::Stripped)?;
    if table.len() > SYMBOLS_MAX {
        return Err(ElfError::TooLarge("4 million symbols"));
    }
    let mut symbols = vec![];
    let mut names_bytes = 0;
    let mut source_file: Option<Arc<str>> = None;
    for entry in table.iter() {
        // The static symbols of each source file follow that file's name.
        if entry.st_symtype() == abi::STT_FILE {
            let name = names.get(entry.st_name as usize).ok().filter(|name| (1..=4096).contains(&name.len()));
            source_file = name.map(Into::into);
        }
        let header = headers.get(usize::from(entry.st_shndx));
        let Some(header) = header.filter(|header| header.sh_flags & u64::from(abi::SHF_ALLOC) != 0) else {
            continue;
        };
        let kind = match entry.st_symtype() {
            abi::STT_FUNC => SymbolKind::Function,
            abi::STT_NOTYPE if is_code(header) => SymbolKind::Function,
            abi::STT_OBJECT | abi::STT_NOTYPE => SymbolKind::Variable,
            _ => continue,
        };
        let name = names.get_raw(entry.st_name as usize).map_err(corrupt)?;
        names_bytes += name.len();
        if names_bytes > NAMES_BYTES_MAX {
            return Err(ElfError::TooLarge("512 MiB of symbol names"));
        }
        // Skip mapping symbols such as `$x`, and local labels.
        if matches!(name.first(), None | Some(b'$' | b'.')) {
            continue;
        }
        // A program's copy of a library's variable has a name such as `optind@GLIBC_2.2.5`.
        let name = &name
            [..memchr::memchr(b'@', name).filter(|_| kind == SymbolKind::Variable).unwrap_or(name.len())];
        // The lowest bit of an Arm function's address selects the Thumb instruction set.
        let is_thumb = file.ehdr.e_machine == abi::EM_ARM && kind == SymbolKind::Function;
        let address = entry.st_value & !u64::from(is_thumb);
        let rest_of_section = header.sh_addr.saturating_add(header.sh_size).saturating_sub(address);
        symbols.push(Symbol {
            address,
            bytes: if entry.st_size > 0 { entry.st_size } else { rest_of_section.min(header.sh_size) },
            is_size_estimated: entry.st_size == 0,
            kind,
            raw_name: String::from_utf8_lossy(name).into(),
            module: None,
            file: source_file.clone().filter(|_| entry.st_bind() == abi::STB_LOCAL),
        });
    }
    // Global symbols follow the local ones, and have the better names if several share an address.
    symbols.reverse();
    // A C library has aliases such as `__libc_malloc`.
    if file.ehdr.e_type == abi::ET_DYN && !symbols.iter().any(|symbol| &*symbol.raw_name == LINUX_MARK) {
        symbols.sort_by_key(|symbol| symbol.raw_name.starts_with('_'));
    }
    estimate_sizes(&mut symbols);
    if symbols.is_empty() { Err(ElfError::Stripped) } else { Ok(symbols) }
}

/// Copies and decompresses the sections of a file, up to a total size.
struct Sections<'a> {
    file: &'a ElfBytes<'a, AnyEndian>,
    bytes_left: u64,
}

impl Sections<'_> {
    /// Returns the contents of a section, which are empty if the file has no such section.
    fn read(&mut self, name: &str) -> Result<Bytes, ElfError> {
        let data = |name: &str| {
            let header =
                self.file.section_header_by_name(name).map_err(corrupt)?.filter(|_| !name.is_empty());
            header.map(|header| self.file.section_data(&header)).transpose().map_err(corrupt)
        };
        // The older form of compression renames the section, and starts it with a mark and the original size.
        let old = data(&name.replace(".debug_", ".zdebug_"))?
            .and_then(|(stored, _)| stored.strip_prefix(b"ZLIB")?.split_first_chunk());
        let (stored, compression) = match (old, data(name)?) {
            (Some((size, stored)), None) => {
                (stored, Some((abi::ELFCOMPRESS_ZLIB, u64::from_be_bytes(*size))))
            }
            (_, Some((stored, header))) => (stored, header.map(|header| (header.ch_type, header.ch_size))),
            (None, None) => (&[][..], None),
        };
        let bytes = compression.map_or(stored.len() as u64, |(_, bytes)| bytes);
        self.bytes_left =
            self.bytes_left.checked_sub(bytes).ok_or(ElfError::TooLarge("2 GiB of debug information"))?;
        let contents: Arc<[u8]> = match compression.map(|(kind, _)| kind) {
            None => stored.into(),
            Some(kind) => {
                let decoder: Box<dyn Read> = match kind {
                    abi::ELFCOMPRESS_ZLIB => Box::new(flate2::read::ZlibDecoder::new(stored)),
                    abi::ELFCOMPRESS_ZSTD => Box::new(zstd::Decoder::new(stored).map_err(corrupt)?),
                    _ => return Err(corrupt(format!("{name} has the unknown compression type {kind}"))),
                };
                let mut contents = vec![];
                decoder
                    .take(bytes)
                    .read_to_end(&mut contents)
                    .map_err(|error| corrupt(format!("{name}: {error}")))?;
                contents.into()
            }
        };
        let is_little = self.file.ehdr.endianness == AnyEndian::Little;
        Ok(Bytes::new(contents, if is_little { RunTimeEndian::Little } else { RunTimeEndian::Big }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns debug information with one unit, whose entries are nested `depth` levels deep.
    fn nested(depth: usize) -> gimli::Dwarf<Bytes> {
        let mut unit = vec![4, 0, 0, 0, 0, 0, 8];
        unit.extend([vec![1; depth], vec![0; depth]].concat());
        let load = |id| {
            let bytes = match id {
                // Code 1 is an inlined function with children and without attributes.
                gimli::SectionId::DebugAbbrev => vec![1, 0x1d, 1, 0, 0, 0],
                gimli::SectionId::DebugInfo => [&(unit.len() as u32).to_le_bytes()[..], &unit].concat(),
                _ => vec![],
            };
            Ok::<_, ElfError>(Bytes::new(bytes.into(), RunTimeEndian::Little))
        };
        gimli::Dwarf::load(load).unwrap()
    }

    #[test]
    fn refuses_deeply_nested_debug_information() {
        assert!(check_limits(&nested(256)).is_ok());
        assert!(matches!(check_limits(&nested(257)), Err(ElfError::TooLarge(_))));
    }
}
