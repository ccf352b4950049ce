//! Gives each Linux program or library its range in the symbol table, and finds it in the memory of a process.

use crate::architecture::Architecture;
use crate::tasks::Tasks;
use crate::value::{Guest, Register, Value};
use elf::endian::AnyEndian;
use elf::section::SectionHeader;
use elf::{ElfBytes, abi};
use heddle_observe::code_pages::{CodePage, CodePages, PAGE, Parts, hash};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

/// The address in the symbol table of the first program that cannot keep its own. No CPU can use it.
const FIRST_BASE: u64 = 0x2020 << 48;
/// The distance between two such programs.
const PROGRAM_BYTES_MAX: u64 = 1 << 40;
/// The number of bytes from which equal code shows that a process has loaded a program.
const DISTINCTIVE_BYTES_MIN: u64 = 64;

/// The maximum number of pages that one section of code does not fill. Each costs a hash of every page that runs.
const PARTIAL_PAGES_MAX: usize = 16;
/// The number of entries of the dynamic section that are compared.
const DYNAMIC_ENTRIES_MAX: usize = 24;

/// A program or a library for Linux. Its addresses are those of its file until it is added to [`Programs`].
#[derive(Clone)]
pub struct Program {
    /// The addresses of the code and the data.
    pub addresses: Range<u64>,
    /// The only possible shift, unless the program is position-independent.
    pub fixed_shift: Option<u64>,
    pages: Vec<CodePage>,
    /// The addresses and the lowest bytes of values in the dynamic section. Relocation does not change these bytes, and
    /// they stay mapped after a fork, unlike the code.
    marks: Vec<(u64, u8)>,
    /// The variables that a library reaches through its global offset table, each with the address of its entry there. A
    /// program that uses such a variable may have its own copy.
    exported: Vec<(Range<u64>, u64)>,
}

/// All programs of a guest.
#[derive(Default)]
pub struct Programs {
    all: Vec<Program>,
    /// The code of the programs.
    pub pages: CodePages,
}

/// The evidence that some process has loaded a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The icount at which an instruction of the program has run.
    pub icount: u64,
    /// The address of that instruction in the symbol table.
    pub address: u64,
    /// The [shift](heddle_observe::code_pages) of the program in that process.
    pub shift: u64,
}

impl Load {
    /// The number of later loads that count too, because the loader writes to a program before its code runs.
    pub const EARLY_MAX: usize = 4;
}

/// A guest in which the variables of programs are those of the current process.
pub struct Process<'a> {
    /// The guest.
    pub guest: &'a mut dyn Guest,
    /// The guest's programs.
    pub programs: &'a Programs,
    /// The guest's tasks, if they are known.
    pub tasks: Option<&'a Tasks>,
    /// The current instruction.
    pub running: Load,
    /// The loads of the recording, in order.
    pub loads: &'a [Load],
}

impl Program {
    /// Returns `None` if the file has no code, or if it may be firmware, which can change its own code.
    pub(crate) fn read<'a>(
        file: &ElfBytes<AnyEndian>,
        code: impl Iterator<Item = &'a SectionHeader>,
        file_bytes: usize,
    ) -> Option<Program> {
        let segments = Vec::from_iter(file.segments()?);
        let of_type = |kind| segments.iter().filter(move |segment| segment.p_type == kind);
        let is_hosted =
            [abi::PT_DYNAMIC, abi::PT_TLS, abi::PT_NOTE].into_iter().flat_map(of_type).count() > 0;
        let is_writable =
            of_type(abi::PT_LOAD).any(|segment| !segment.p_flags & (abi::PF_W | abi::PF_X) == 0);
        let start = of_type(abi::PT_LOAD).map(|segment| segment.p_vaddr).min()?;
        let end =
            of_type(abi::PT_LOAD).map(|segment| segment.p_vaddr.saturating_add(segment.p_memsz)).max()?;
        (is_hosted && !is_writable && end < PROGRAM_BYTES_MAX).then_some(())?;
        let pages =
            code_pages(file, code.filter(|header| (start..end).contains(&header.sh_addr)), file_bytes)?;
        let word = if file.ehdr.class == elf::file::Class::ELF64 { 8 } else { 4 };
        let dynamic_at = of_type(abi::PT_DYNAMIC).next().map_or(0, |segment| segment.p_vaddr.min(end));
        let entries = file.dynamic().ok().flatten().into_iter().flatten().take(DYNAMIC_ENTRIES_MAX).zip(0..);
        let marks = entries
            .filter(|(entry, _)| entry.d_tag != abi::DT_DEBUG)
            .map(|(entry, index)| (dynamic_at + (2 * index + 1) * word, entry.d_val() as u8));
        (!pages.is_empty()).then(|| Program {
            addresses: start..end,
            fixed_shift: (file.ehdr.e_type == abi::ET_EXEC).then_some(0),
            pages,
            marks: marks.collect(),
            exported: exported_variables(file, end).unwrap_or_default(),
        })
    }

    /// Returns the loads of this program among `loads`.
    pub fn loads<'a>(&self, loads: &'a [Load]) -> impl DoubleEndedIterator<Item = &'a Load> {
        loads.iter().filter(|load| self.addresses.contains(&load.address))
    }

    /// Returns the shift of the program in the guest's current process. The loads before `icount` are tried first.
    pub fn find(&self, guest: &mut dyn Guest, loads: &[Load], icount: u64) -> Option<u64> {
        if let Some(shift) = self.fixed_shift {
            return self.is_loaded(shift, guest).then_some(shift);
        }
        let (earlier, later) = loads.split_at(loads.partition_point(|load| load.icount <= icount));
        let likely = self.loads(earlier).rev().chain(self.loads(later).take(Load::EARLY_MAX));
        likely.map(|load| load.shift).find(|shift| self.is_loaded(*shift, guest))
    }

    fn export_at(&self, address: u64) -> Option<&(Range<u64>, u64)> {
        self.exported.iter().find(|(variable, _)| variable.contains(&address))
    }

    /// Compares the first and the last mapped page of the code, or else only the dynamic section.
    fn is_loaded(&self, shift: u64, guest: &mut dyn Guest) -> bool {
        let mut byte = |address: u64| Value::Memory(address.wrapping_sub(shift)).byte(0, guest);
        if self.marks.first().is_some_and(|(address, _)| byte(*address).is_err()) {
            return false;
        }
        let has_marks =
            !self.marks.is_empty() && self.marks.iter().all(|(address, mark)| byte(*address) == Ok(*mark));
        let contents = &mut [0; PAGE as usize];
        let mut pages =
            self.pages.iter().filter(|page| page.bytes() >= DISTINCTIVE_BYTES_MIN || self.pages.len() <= 2);
        let mut compare = |page: &CodePage| {
            guest.read(page.start.wrapping_sub(shift), contents).map(|()| page.matches(contents))
        };
        pages.find_map(&mut compare).unwrap_or(has_marks) && pages.rev().find_map(compare).unwrap_or(true)
    }
}

/// Returns `None` if the sections are invalid, or if too many pages are partial.
fn code_pages<'a>(
    file: &ElfBytes<AnyEndian>,
    code: impl Iterator<Item = &'a SectionHeader>,
    mut bytes_left: usize,
) -> Option<Vec<CodePage>> {
    let mut pieces: BTreeMap<u64, Vec<(u16, &[u8])>> = BTreeMap::new();
    for header in code {
        let (mut rest, _) = file.section_data(header).ok()?;
        bytes_left = bytes_left.checked_sub(rest.len())?;
        let mut start = header.sh_addr;
        while !rest.is_empty() {
            let bytes = (PAGE - start % PAGE).min(rest.len() as u64);
            pieces
                .entry(start / PAGE)
                .or_default()
                .push(((start % PAGE) as u16, rest.split_off(..bytes as usize)?));
            start += bytes;
        }
    }
    let partial =
        pieces.values().filter(|pieces| !matches!(pieces[..], [(_, only)] if only.len() == PAGE as usize));
    (partial.count() <= PARTIAL_PAGES_MAX).then_some(())?;
    let describe = |(number, mut pieces): (u64, Vec<(u16, &[u8])>)| {
        pieces.sort_by_key(|(_, code)| Reverse(code.len()));
        let mut contents = [0; PAGE as usize];
        let mut parts = Parts::default();
        for (part, (offset, code)) in parts.iter_mut().zip(pieces) {
            *part = [offset, offset + code.len() as u16];
            contents[offset.into()..][..code.len()].copy_from_slice(code);
        }
        Some(CodePage { start: number * PAGE, parts, hash: hash(&contents, parts)?, fixed_shift: None })
    };
    pieces.into_iter().map(describe).collect()
}

fn exported_variables(file: &ElfBytes<AnyEndian>, end: u64) -> Option<Vec<(Range<u64>, u64)>> {
    let table = file.section_header_by_name(".got").ok()??;
    let relocations = file.section_data_as_relas(&file.section_header_by_name(".rela.dyn").ok()??).ok()?;
    let (symbols, _) = file.dynamic_symbol_table().ok()??;
    let entries = relocations.filter(|entry| entry.r_offset.wrapping_sub(table.sh_addr) < table.sh_size);
    let variable = |entry: elf::relocation::Rela| {
        let symbol = symbols.get(entry.r_sym as usize).ok()?;
        let addresses = symbol.st_value..symbol.st_value.checked_add(symbol.st_size)?;
        let is_own = symbol.st_symtype() == abi::STT_OBJECT && !symbol.is_undefined();
        (is_own && addresses.end.max(entry.r_offset) <= end).then_some((addresses, entry.r_offset))
    };
    Some(entries.filter_map(variable).collect())
}

impl Programs {
    /// Adds a program. Returns the distance from an address in its file to its address in the symbol table.
    pub(crate) fn add(&mut self, mut program: Program) -> u64 {
        let Range { start, end } = program.addresses;
        let is_taken =
            self.all.iter().any(|other| other.addresses.start < end && start < other.addresses.end);
        let stays = program.fixed_shift.is_some() && !is_taken;
        let bias = if stays { 0 } else { FIRST_BASE + self.all.len() as u64 * PROGRAM_BYTES_MAX };
        program.addresses = start + bias..end + bias;
        program.fixed_shift = program.fixed_shift.map(|_| bias);
        program.marks.iter_mut().for_each(|(address, _)| *address += bias);
        for (variable, entry) in &mut program.exported {
            *variable = variable.start + bias..variable.end + bias;
            *entry += bias;
        }
        for page in &mut program.pages {
            *page = CodePage { start: page.start + bias, fixed_shift: program.fixed_shift, ..*page };
            self.pages.push(*page);
        }
        self.all.push(program);
        bias
    }

    /// Returns the program that has this address in the symbol table.
    pub fn at(&self, address: u64) -> Option<&Program> {
        self.all.iter().find(|program| program.addresses.contains(&address))
    }

    /// Returns whether an address lies in a library's variable of which a program may have its own copy.
    pub fn may_be_copied(&self, address: u64) -> bool {
        self.at(address).is_some_and(|program| program.export_at(address).is_some())
    }

    /// Like [`Programs::at`], but only for a program whose addresses in the guest are different.
    pub fn moved_at(&self, address: u64) -> Option<&Program> {
        self.at(address).filter(|program| program.fixed_shift != Some(0))
    }
}

impl Guest for Process<'_> {
    fn cpu(&self) -> u8 {
        self.guest.cpu()
    }

    fn register(&mut self, architecture: Architecture, register: Register) -> Option<u64> {
        self.guest.register(architecture, register)
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        self.guest.read(address, out)
    }

    fn loaded_address(&mut self, address: u64) -> Option<u64> {
        let Some(program) = self.programs.at(address) else { return Some(address) };
        let shift = match program.addresses.contains(&self.running.address) {
            true => self.running.shift,
            // A thread of the kernel borrows the page table of whichever process ran before it.
            false if self.tasks.is_some_and(|tasks| tasks.lacks_process(self.guest)) => return None,
            false => program.find(self.guest, self.loads, self.running.icount)?,
        };
        if let Some((variable, entry)) = program.export_at(address)
            && let Ok(start @ 1..) = Value::Memory(entry.wrapping_sub(shift)).unsigned(8, self.guest)
        {
            return Some((start as u64).wrapping_add(address - variable.start));
        }
        Some(address.wrapping_sub(shift))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_with_the_same_large_plt_have_different_pages() {
        let section = |start, sh_size| SectionHeader {
            sh_name: 0,
            sh_type: abi::SHT_PROGBITS,
            sh_flags: 0,
            sh_addr: start,
            sh_offset: start,
            sh_size,
            sh_link: 0,
            sh_info: 0,
            sh_addralign: 0,
            sh_entsize: 0,
        };
        let mut contents = [0; PAGE as usize];
        contents[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
        let file = ElfBytes::minimal_parse(&contents).unwrap();
        let pages =
            code_pages(&file, [section(1000, 2000), section(3008, 100)].iter(), contents.len()).unwrap();
        for (changed, is_padding) in [(1000, false), (3004, true), (3107, false)] {
            let mut other = contents;
            other[changed] = 1;
            assert_eq!(pages[0].matches(&other), is_padding, "byte {changed}");
        }
    }
}
