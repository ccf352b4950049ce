//! Lays out an ELF core file, in the form that gdb and drgn read.
//!
//! ```text
//! file header | program headers | notes: mark, registers of each CPU, VMCOREINFO | padding | each range of RAM and ROM
//! ```
//!
//! The file holds each physical byte once. One segment covers each physical range, and one each virtual range, because
//! gdb walks no page tables.
//!
//! drgn's `crashed_thread()` reads the CPU that `panic` has noted, so it needs a position after the start of `panic`.

use crate::architecture::Architecture::{self, *};
use crate::architecture::X86_64_SAVED_REGISTERS;
use crate::kallsyms::{PhysicalMemory, vmcoreinfo};
use crate::kernel_elf::put;
use crate::paging::{Mapping, Translation};
use crate::table::Symbols;
use crate::unwind::Cpu;
use crate::value::{Guest, Register};
use elf::endian::LittleEndian;
use elf::{ElfBytes, abi};

/// The maximum number of segments for each half of the virtual addresses. The file header has 16 bits for all.
const SEGMENTS_MAX: usize = 32_000;
/// The virtual address of physical address 0 while a 64-bit CPU translates addresses. No page table can map it.
const PHYSICAL_BASE: u64 = 0x8080 << 48;

/// The type of the note with gdb's description of a CPU.
const NT_GDB_TDESC: u64 = 0xff00_0000;

/// The state of one CPU.
pub struct CoreCpu {
    /// The general registers, in the order of Linux's `elf_gregset_t`.
    registers: Vec<u64>,
    /// The translations of the lower and the upper half of the addresses.
    translations: [Option<Translation>; 2],
    is_cortex_m: bool,
}

/// The start of a core file. The regions of its memory follow, without gaps.
pub struct CoreHeader {
    /// The contents.
    pub bytes: Vec<u8>,
    /// The limits of the file that the user should know about.
    pub notes: Vec<String>,
    /// Whether the file has the description of a Linux kernel that drgn needs.
    pub has_vmcoreinfo: bool,
}

impl CoreCpu {
    /// Reads a CPU that runs code of this architecture. Returns `None` if a register is unknown.
    pub fn read(architecture: Architecture, guest: &mut dyn Guest) -> Option<CoreCpu> {
        use Register::{Dwarf, System};
        let mut read = |registers: &[Register]| -> Option<Vec<u64>> {
            registers.iter().map(|register| guest.register(architecture, *register)).collect()
        };
        let general = read(&Vec::from_iter((0..architecture.general_registers()).map(Dwarf)))?;
        let no_syscall = vec![u64::MAX];
        let x86_frame =
            [System("pc"), System("cs"), System("eflags"), Dwarf(architecture.stack_pointer()), System("ss")];
        let x86_segments = ["ds", "es", "fs", "gs"].map(System);
        let registers = match architecture {
            X86_64 => {
                let general = X86_64_SAVED_REGISTERS.map(|number| general[number]);
                let bases = read(&["fs_base", "gs_base"].map(System))?;
                [general.into(), no_syscall, read(&x86_frame)?, bases, read(&x86_segments)?].concat()
            }
            X86 => {
                let general = [3, 1, 2, 6, 7, 5, 0].map(|number| general[number]);
                [general.into(), read(&x86_segments)?, no_syscall, read(&x86_frame)?].concat()
            }
            Arm => [general, read(&["pc", "cpsr"].map(System))?, no_syscall].concat(),
            Aarch64 => [general, read(&["pc", "cpsr"].map(System))?].concat(),
            Riscv32 | Riscv64 => [&read(&[System("pc")])?, &general[1..]].concat(),
        };
        let translations = [false, true].map(|is_upper| {
            Translation::of_cpu(architecture, is_upper, &mut |name| match name {
                // The upper half stays the kernel's while firmware runs.
                "priv" if is_upper && architecture == Riscv64 => Some(1),
                _ => guest.register(architecture, Register::System(name)),
            })
        });
        let is_cortex_m = architecture == Arm && guest.register(architecture, System("xpsr")).is_some();
        Some(CoreCpu { registers, translations, is_cortex_m })
    }

    /// Describes the code that a trap has interrupted. Returns `None` if one of its general registers is unknown.
    pub fn of_interrupted(frame: &Cpu) -> Option<CoreCpu> {
        CoreCpu::read(frame.architecture, &mut Interrupted(frame))
    }

    /// Returns Linux's `elf_prstatus`. As in QEMU's dumps, the process id is the CPU's number plus 1.
    fn status(&self, number: u64, word: usize) -> Vec<u8> {
        let mut status = vec![0; 16 + 2 * word];
        put(&mut status, &[(number + 1, 4)]);
        status.resize(32 + 10 * word, 0);
        self.registers.iter().chain([&0]).for_each(|value| put(&mut status, &[(*value, word)]));
        status
    }
}

/// An unwound frame, whose flags and system registers are clear.
struct Interrupted<'a>(&'a Cpu);

impl Guest for Interrupted<'_> {
    fn cpu(&self) -> u8 {
        u8::MAX
    }

    fn register(&mut self, _: Architecture, register: Register) -> Option<u64> {
        const THUMB: u64 = 1 << 24;
        match register {
            Register::Dwarf(number) => self.0.registers[usize::from(number)],
            Register::System("pc") => Some(self.0.pc),
            Register::System(_) => Some(if self.0.cortex_m.is_some() { THUMB } else { 0 }),
        }
    }

    fn read(&mut self, _: u64, _: &mut [u8]) -> Option<()> {
        None
    }
}

impl CoreHeader {
    /// The number of bytes that [`CoreHeader::is_own`] needs.
    pub const MARKED_BYTES: u64 = 4 << 20;

    /// Returns whether Heddle has written the file that starts with these bytes.
    pub fn is_own(start: &[u8]) -> bool {
        let notes = || {
            let first = ElfBytes::<LittleEndian>::minimal_parse(start).ok()?.segments()?.get(0).ok()?;
            start.get(first.p_offset as usize..)
        };
        notes().is_some_and(|notes| notes.starts_with(&own_mark()))
    }

    /// Describes a machine. The virtual addresses are those that the CPU with the index `selected` sees.
    pub fn new(memory: &PhysicalMemory, cpus: &[CoreCpu], selected: usize, symbols: &Symbols) -> CoreHeader {
        let word = memory.architecture.word_bytes() as usize;
        let mut notes = vec![];
        let segments = segments(memory, &cpus[selected], symbols, &mut notes);
        let mut elf_notes = own_mark();
        for (cpu, number) in cpus.iter().zip(0..) {
            put_note(&mut elf_notes, "CORE", abi::NT_PRSTATUS, &cpu.status(number, word));
        }
        if cpus[selected].is_cortex_m {
            put_note(&mut elf_notes, "GDB", NT_GDB_TDESC, cortex_m_description().as_bytes());
        }
        // Linux writes its description late in the boot, and RAM may still have that of an earlier boot.
        let is_mapped = |text: &&[u8]| {
            vmcoreinfo::code_address(text).is_some_and(|code| {
                segments.iter().any(|(mapping, _)| code.wrapping_sub(mapping.address) < mapping.bytes)
            })
        };
        let description = vmcoreinfo::find(memory).chain([&symbols.kernel.vmcoreinfo[..]]).find(is_mapped);
        match description {
            Some(text) => put_note(&mut elf_notes, "VMCOREINFO", 0, text),
            None if symbols.has_running_linux() => notes.push(
                "drgn cannot open this file, because Linux is not running at this position or lacks CONFIG_PROC_KCORE".into(),
            ),
            None => {}
        }
        let count = segments.len() as u64 + 1;
        let mut bytes = file_header(memory.architecture, count);
        let notes_at = bytes.len() as u64 + count * program_header_bytes(word);
        let memory_at = (notes_at + elf_notes.len() as u64).next_multiple_of(4096);
        let of_notes = Mapping { address: 0, physical: 0, bytes: elf_notes.len() as u64 };
        put_program_header(&mut bytes, word, abi::PT_NOTE, notes_at, of_notes);
        for (mapping, offset) in &segments {
            put_program_header(&mut bytes, word, abi::PT_LOAD, memory_at + offset, *mapping);
        }
        bytes.extend(elf_notes);
        bytes.resize(memory_at as usize, 0);
        CoreHeader { bytes, notes, has_vmcoreinfo: description.is_some() }
    }
}

/// Returns the segments, each with its offset in the memory's regions.
fn segments(
    memory: &PhysicalMemory,
    cpu: &CoreCpu,
    symbols: &Symbols,
    notes: &mut Vec<String>,
) -> Vec<(Mapping, u64)> {
    let in_regions = |mapping: Mapping| {
        let parts = memory.regions.iter().scan(0, move |offset, (base, contents)| {
            let region_at = std::mem::replace(offset, *offset + contents.len() as u64);
            let physical = mapping.physical.max(*base);
            let bytes =
                (mapping.physical + mapping.bytes).min(base + contents.len() as u64).saturating_sub(physical);
            let address = mapping.address.wrapping_add(physical - mapping.physical);
            Some((Mapping { address, physical, bytes }, region_at + (physical - base)))
        });
        parts.filter(|(part, _)| part.bytes > 0)
    };
    if cpu.translations[0].is_none() {
        notes.push(
            "Heddle cannot read this CPU's page tables, so the file has only physical addresses".into(),
        );
    }
    let physical_base = match cpu.translations[0] {
        Some(Translation::Table(_)) => (memory.architecture.word_bytes() == 8).then_some(PHYSICAL_BASE),
        _ => Some(0),
    };
    let all = physical_base.map(|address| Mapping { address, physical: 0, bytes: u64::MAX });
    let mut segments = Vec::from_iter(all.into_iter().flat_map(in_regions));
    for (translation, is_upper) in cpu.translations.into_iter().zip([false, true]) {
        let Some(Translation::Table(table)) = translation else { continue };
        let read = &mut |address, bytes| memory.number(address, bytes);
        let table = symbols
            .isolated_address()
            .filter(|_| is_upper)
            .map_or(table, |address| table.of_kernel(address, read));
        let mappings = table.mappings(is_upper, 64 * SEGMENTS_MAX, read).into_iter();
        let mut own = Vec::from_iter(mappings.flat_map(in_regions));
        if own.len() > SEGMENTS_MAX {
            // Programs, kernels and stacks lie near the ends.
            let omitted = Vec::from_iter(own.drain(SEGMENTS_MAX / 2..own.len() - SEGMENTS_MAX / 2));
            notes.push(format!(
                "the page tables have too many ranges, so gdb cannot read the addresses from {:#x} to {:#x}",
                omitted[0].0.address,
                own[SEGMENTS_MAX / 2].0.address
            ));
        }
        segments.extend(own);
    }
    segments
}

/// Returns the registers of a Cortex-M in gdb's format. The file header does not distinguish it from other Arm CPUs.
fn cortex_m_description() -> String {
    let names =
        (0..13).map(|number| format!("r{number}")).chain(["sp", "lr", "pc", "xpsr"].map(String::from));
    let register = |name: String| {
        let ty = match name.as_str() {
            "sp" => "data_ptr",
            "pc" => "code_ptr",
            _ => "int",
        };
        format!(r#"<reg name="{name}" bitsize="32" type="{ty}"/>"#)
    };
    let registers = String::from_iter(names.map(register));
    format!(
        "<target><architecture>arm</architecture><feature name='org.gnu.gdb.arm.m-profile'>{registers}</feature></target>\0"
    )
}

fn file_header(architecture: Architecture, segments: u64) -> Vec<u8> {
    let word = architecture.word_bytes() as usize;
    let machine = match architecture {
        X86 => abi::EM_386,
        X86_64 => abi::EM_X86_64,
        Arm => abi::EM_ARM,
        Aarch64 => abi::EM_AARCH64,
        Riscv32 | Riscv64 => abi::EM_RISCV,
    };
    let own_bytes = 40 + 3 * word as u64;
    let mut header =
        [&abi::ELFMAGIC[..], &[word as u8 / 4, abi::ELFDATA2LSB, abi::EV_CURRENT], &[0; 9]].concat();
    put(&mut header, &[(abi::ET_CORE.into(), 2), (machine.into(), 2), (abi::EV_CURRENT.into(), 4)]);
    // These are the entry point, the offsets of the program and section headers, and the flags.
    put(&mut header, &[(0, word), (own_bytes, word), (0, word), (0, 4)]);
    put(&mut header, &[(own_bytes, 2), (program_header_bytes(word), 2), (segments, 2), (0, 6)]);
    header
}

fn program_header_bytes(word: usize) -> u64 {
    8 + 6 * word as u64
}

fn put_program_header(out: &mut Vec<u8>, word: usize, kind: u32, offset: u64, mapping: Mapping) {
    // The two classes of ELF have the flags in different places.
    let flags = |class| ((abi::PF_R | abi::PF_W | abi::PF_X).into(), if word == class { 4 } else { 0 });
    put(out, &[(kind.into(), 4), flags(8)]);
    put(
        out,
        &[offset, mapping.address, mapping.physical, mapping.bytes, mapping.bytes].map(|field| (field, word)),
    );
    put(out, &[flags(4), (0, word)]);
}

/// Returns the first note, which marks the file as Heddle's.
fn own_mark() -> Vec<u8> {
    let mut note = vec![];
    put_note(&mut note, "Heddle", u32::from_le_bytes(*b"DUMP").into(), &[]);
    note
}

fn put_note(out: &mut Vec<u8>, name: &str, kind: u64, contents: &[u8]) {
    put(out, &[(name.len() as u64 + 1, 4), (contents.len() as u64, 4), (kind, 4)]);
    for part in [format!("{name}\0").as_bytes(), contents] {
        out.extend(part);
        out.resize(out.len().next_multiple_of(4), 0);
    }
}
