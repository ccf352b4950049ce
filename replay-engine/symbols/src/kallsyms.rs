//! Finds the symbols of a running 64-bit Linux in the guest's physical memory.
//!
//! The kernel's table (kallsyms) consists of these arrays. The offsets and the base precede the others up to Linux 6.3,
//! and follow them in later versions. The base has been relocated, so it includes the shift of KASLR. Since
//! Linux 7.0 there is no base, and each offset counts from its own address.
//!
//! ```text
//! offsets      i32 for each symbol: its distance from the base
//! base         u64
//! count        u32
//! names        for each symbol: a length, and that many token numbers, which spell a type letter and the name
//! markers      u32 for every 256th symbol: its offset in `names`
//! tokens       256 strings, each ending in a zero byte
//! token index  u16 for each token: its offset in `tokens`
//! ```

mod encoding;
mod image;
mod memory;
mod modules;
mod syscalls;
pub(crate) mod vmcoreinfo;

use crate::architecture::Architecture;
use crate::btf::Btf;
use crate::symbol::{Symbol, SymbolKind, estimate_sizes, mark_per_cpu};
use image::Image;
pub use memory::PhysicalMemory;
use std::collections::{BTreeMap, HashSet};

/// The tokens for the digits. Every kernel has them, at the token numbers that equal their ASCII codes.
const DIGITS: &[u8] = b"0\x001\x002\x003\x004\x005\x006\x007\x008\x009\x00";
const COUNT_MAX: usize = 2 << 20;
/// The maximum distance from the count to the tokens.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// The maximum number of token tables to examine.
const CANDIDATES_MAX: usize = 16;
/// The maximum number of tables to keep, and the maximum total length of the names in each.
const TABLES_MAX: usize = 4;
const NAMES_BYTES_MAX: usize = 64 << 20;
/// The maximum number of names to skip while searching for the start of `names`.
const SEARCH_STEPS_MAX: usize = 64 << 20;
const CPUS_MAX: u32 = 64;
const NAME_BYTES_MAX: usize = 512;
/// The size that a symbol gets if the next one is further away.
const SYMBOL_BYTES_MAX: u64 = 1 << 20;
/// The maximum distance from the start of the kernel's code to its table.
const IMAGE_BYTES_MAX: u64 = 256 << 20;

/// The symbols of a running Linux and of its loaded modules, and the types that the kernel describes.
#[derive(Default)]
pub struct Kallsyms {
    pub(crate) symbols: Vec<Symbol>,
    /// The address of each CPU's copy of the per-CPU variables, if the kernel names the array that holds them.
    pub(crate) per_cpu_areas: Vec<u64>,
    /// The address that the linker has given to the per-CPU variables, if the kernel names it.
    pub(crate) per_cpu_section: Option<u64>,
    /// The kernel's BTF, or nothing.
    pub(crate) btf: Vec<u8>,
    /// The kernel's description for crash dumps, or nothing.
    pub(crate) vmcoreinfo: Vec<u8>,
    /// The type and the name of each parameter, by system call.
    pub(crate) syscall_parameters: BTreeMap<String, Vec<[String; 2]>>,
}

impl Kallsyms {
    /// Searches `memory` for the symbols. Returns `None` if it holds no kernel with `CONFIG_KALLSYMS`.
    pub fn find(memory: &PhysicalMemory) -> Option<Kallsyms> {
        let mut tables: Vec<(u64, Vec<Symbol>)> = vec![];
        for (base, ram) in &memory.regions {
            let tokens =
                memchr::memmem::find_iter(ram, DIGITS).filter_map(|digits| Tokens::around(ram, digits));
            let table = |tokens: Tokens| Some((base + tokens.start as u64, read_table(ram, &tokens)?));
            tables.extend(tokens.take(CANDIDATES_MAX).filter_map(table).take(TABLES_MAX - tables.len()));
        }
        // A boot loader may have left a copy of the kernel that was never relocated. Only the running one is mapped.
        let is_mapped = |(at, symbols): &(u64, Vec<Symbol>)| {
            let code = symbols.iter().find(|symbol| symbol.kind == SymbolKind::Function);
            let is_before_table = |physical: u64| at.wrapping_sub(physical) < IMAGE_BYTES_MAX;
            code.is_some_and(|code| memory.find_address_space(code.address, is_before_table).is_some())
        };
        let running = if tables.len() > 1 { tables.iter().position(is_mapped).unwrap_or(0) } else { 0 };
        let (at, mut symbols) = tables.into_iter().nth(running)?;
        let mut kernel =
            Kallsyms { per_cpu_section: mark_per_cpu(&mut symbols), symbols, ..Kallsyms::default() };
        if let Some(image) = kernel.find_image(memory, at) {
            kernel.per_cpu_areas = kernel.find_per_cpu_areas(&image).unwrap_or_default();
            kernel.btf = Btf::find(image.data).unwrap_or_default().to_vec();
            kernel.syscall_parameters = syscalls::find(&image);
            if kernel.per_cpu_section.is_none() && memory.architecture == Architecture::Aarch64 {
                kernel.per_cpu_section = kernel.find_aarch64_per_cpu_section(&image);
            }
        }
        let code = kernel.address_of("_stext");
        kernel.vmcoreinfo = vmcoreinfo::find(memory)
            .find(|text| vmcoreinfo::code_address(text) == code)
            .unwrap_or_default()
            .to_vec();
        kernel.symbols.extend(modules::find(memory));
        Some(kernel)
    }

    /// Describes a kernel by its symbols and its BTF.
    pub fn with_btf(symbols: Vec<Symbol>, btf: Vec<u8>) -> Kallsyms {
        Kallsyms { symbols, btf, ..Kallsyms::default() }
    }

    fn address_of(&self, name: &str) -> Option<u64> {
        self.symbols.iter().find(|symbol| &*symbol.raw_name == name).map(|symbol| symbol.address)
    }

    /// Finds the image whose symbol table is at the physical address `table`.
    fn find_image<'a>(&self, memory: &PhysicalMemory<'a>, table: u64) -> Option<Image<'a>> {
        let code = self.address_of("_stext")?;
        let (base, ram) = memory.regions.iter().rfind(|(base, _)| *base <= table)?;
        Image::find(ram, (table - base) as usize, |address| address.wrapping_sub(code) < IMAGE_BYTES_MAX)
    }

    /// Finds the `adrp` and the `add` with which `__switch_to` computes the address of `__entry_task`. A kernel without
    /// `CONFIG_KALLSYMS_ALL` names no variables, but its BTF has the offset of this one.
    fn find_aarch64_per_cpu_section(&self, image: &Image) -> Option<u64> {
        let offset = Btf::parse(&self.btf)?.per_cpu_offset("__entry_task")?;
        let function = self.symbols.iter().find(|symbol| &*symbol.raw_name == "__switch_to")?;
        let mut pages = [None; 32];
        for pc in (function.address..function.end()).step_by(4) {
            let word = u32_at(image.ram, image.offset(pc))?;
            if word & 0x9f00_0000 == 0x9000_0000 {
                let distance = i64::from((word << 8) as i32 >> 13 << 2 | (word >> 29 & 3) as i32) << 12;
                pages[word as usize & 31] = Some((pc & !0xfff).wrapping_add_signed(distance));
            } else if word >> 10 == 0x24_4000 | offset as u32 & 0xfff
                && let Some(page) = pages[word as usize >> 5 & 31]
            {
                return Some(page.wrapping_sub(offset & !0xfff));
            }
        }
        None
    }

    fn find_per_cpu_areas(&self, image: &Image) -> Option<Vec<u64>> {
        let section = self.per_cpu_section?;
        let offsets = self.address_of("__per_cpu_offset")?;
        let cpus =
            self.address_of("nr_cpu_ids").map_or(Some(1), |count| u32_at(image.ram, image.offset(count)));
        let area = |cpu: u64| {
            Some(section.wrapping_add(u64_at(image.ram, image.offset(offsets.wrapping_add(8 * cpu)))?))
        };
        (0..cpus.filter(|cpus| *cpus <= CPUS_MAX)?.into()).map(area).collect()
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Returns the bytes before the first zero byte.
fn c_string(bytes: &[u8]) -> Option<&[u8]> {
    Some(&bytes[..memchr::memchr(0, &bytes[..bytes.len().min(NAME_BYTES_MAX)])?])
}

/// The strings from which names are composed.
struct Tokens<'a> {
    strings: Vec<&'a [u8]>,
    /// The offset of the first string.
    start: usize,
    /// The offset after the token index.
    end: usize,
}

impl<'a> Tokens<'a> {
    /// Reads the table whose token for the digit 0 is at offset `digits`.
    fn around(ram: &'a [u8], digits: usize) -> Option<Tokens<'a>> {
        let after =
            (b'0'..=u8::MAX).try_fold(digits, |at, _| Some(at + c_string(ram.get(at..)?)?.len() + 1))?;
        [4, 8].into_iter().find_map(|alignment| {
            let index_at = after.next_multiple_of(alignment);
            let (index, _) = ram.get(index_at..index_at + 512)?.as_chunks();
            let index: Vec<usize> = index.iter().map(|offset| u16::from_le_bytes(*offset).into()).collect();
            let zero = index[usize::from(b'0')];
            let is_valid =
                index[0] == 0 && index.is_sorted_by(|a, b| a < b) && index[usize::from(b'9')] == zero + 18;
            let start = digits.checked_sub(zero).filter(|_| is_valid)?;
            let strings =
                index.iter().map(|offset| c_string(ram.get(start + offset..)?)).collect::<Option<_>>()?;
            Some(Tokens { strings, start, end: index_at + 512 })
        })
    }
}

/// Splits the first name off `names`, and returns its token numbers.
fn next_name<'a>(names: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match *names.split_off_first()? {
        0 => return None,
        low @ 0x80.. => usize::from(low & 0x7f) | usize::from(*names.split_off_first()?) << 7,
        length => length.into(),
    };
    names.split_off(..length)
}

/// Returns the offset of the count, and the token numbers of each name.
fn find_names<'a>(ram: &'a [u8], tokens: &Tokens) -> Option<(usize, Vec<&'a [u8]>)> {
    let mut steps_left = SEARCH_STEPS_MAX;
    // The words after a zero word, among which the second marker must be. They rule out most wrong counts early.
    let mut markers = HashSet::new();
    let mut read = |start: usize, count: usize, markers: &HashSet<usize>| {
        let mut rest = ram.get(start..tokens.start)?;
        let mut names = vec![];
        let mut marker = 0;
        while names.len() < count {
            steps_left = steps_left.checked_sub(1)?;
            names.push(next_name(&mut rest)?);
            if names.len() == 256 {
                marker = *markers.get(&(tokens.start - rest.len() - start))?;
            }
        }
        let has_markers = [4, 8].into_iter().any(|alignment| {
            u64_at(ram, (tokens.start - rest.len()).next_multiple_of(alignment))
                == Some((marker as u64) << 32)
        });
        has_markers.then_some(names)
    };
    (tokens.start.saturating_sub(TABLE_BYTES_MAX) / 4..tokens.start / 4).rev().find_map(|word| {
        if u32_at(ram, 4 * word)? == 0 {
            markers.insert(u32_at(ram, 4 * word + 4)? as usize);
        }
        let count = Some(u32_at(ram, 4 * word)? as usize).filter(|count| (257..COUNT_MAX).contains(count))?;
        let padding = if u32_at(ram, 4 * word + 4)? == 0 { 4 } else { 0 };
        Some((4 * word, read(4 * word + 4 + padding, count, &markers)?))
    })
}

/// Reads `count` offsets at `at` and the base after them. Returns `None` unless they give ascending kernel addresses.
fn read_addresses(ram: &[u8], at: usize, count: usize) -> Option<Vec<u64>> {
    let base = u64_at(ram, (at + 4 * count).next_multiple_of(8)).filter(|base| base >> 56 == 0xff)?;
    let (offsets, _) = ram.get(at..at + 4 * count)?.as_chunks();
    // Up to Linux 6.14 on x86, a positive offset is the address of a per-CPU variable, and the others count downwards.
    let has_absolute = i32::from_le_bytes(*offsets.last()?) < 0;
    let address = |offset: &[u8; 4]| match i32::from_le_bytes(*offset) {
        offset @ 0.. if has_absolute => offset as u64,
        offset if has_absolute => base.wrapping_add(!offset as u64),
        offset => base.wrapping_add(u64::from(offset as u32)),
    };
    Some(offsets.iter().map(address).collect::<Vec<_>>()).filter(|addresses| addresses.is_sorted())
}

/// Reads `count` offsets at `at` that count from their own addresses.
fn read_relative_addresses(ram: &[u8], at: usize, count: usize) -> Option<Vec<u64>> {
    let (offsets, _) = ram.get(at..at + 4 * count)?.as_chunks();
    let places = offsets
        .iter()
        .zip((at as i64..).step_by(4))
        .map(|(offset, at)| at + i64::from(i32::from_le_bytes(*offset)));
    let places = Some(Vec::from_iter(places)).filter(|places| places.is_sorted())?;
    let distance = image::distance_by_pointers(ram, at, &places)?;
    Some(places.into_iter().map(|place| distance.wrapping_add_signed(place)).collect())
}

fn read_table(ram: &[u8], tokens: &Tokens) -> Option<Vec<Symbol>> {
    let (count_at, names) = find_names(ram, tokens)?;
    let before = count_at.checked_sub(8 + (4 * names.len()).next_multiple_of(8));
    let addresses =
        [before, Some(tokens.end)].into_iter().find_map(|at| read_addresses(ram, at?, names.len()));
    let addresses = addresses.or_else(|| read_relative_addresses(ram, tokens.end, names.len()))?;
    let length = |numbers: &&[u8]| {
        numbers.iter().map(|number| tokens.strings[usize::from(*number)].len()).sum::<usize>()
    };
    if names.iter().map(length).sum::<usize>() > NAMES_BYTES_MAX {
        return None;
    }
    let symbol = |(numbers, address): (&[u8], u64)| {
        let text =
            numbers.iter().flat_map(|number| tokens.strings[usize::from(*number)]).take(NAME_BYTES_MAX);
        let text: Vec<u8> = text.copied().collect();
        let (letter, name) = text.split_first()?;
        // The symbols that mark the end of a section of code have the type of a function.
        let is_code =
            address >> 56 == 0xff && b"tTwW".contains(letter) && !matches!(name, b"_etext" | b"_einittext");
        Some(Symbol {
            address,
            bytes: SYMBOL_BYTES_MAX,
            is_size_estimated: true,
            kind: if is_code { SymbolKind::Function } else { SymbolKind::Variable },
            raw_name: String::from_utf8_lossy(name).into(),
            module: None,
            file: None,
        })
    };
    let mut symbols: Vec<Symbol> = names.into_iter().zip(addresses).filter_map(symbol).collect();
    estimate_sizes(&mut symbols);
    Some(symbols)
}
