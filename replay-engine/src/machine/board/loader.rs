//! Loads the firmware, kernel, initrd and device tree at the same addresses as QEMU's `virt` board.
//!
//! ```text
//! 0x1000                          reset vector and fw_dynamic_info (ROM)
//! start of RAM                    firmware, or a bare-metal ELF file at its own addresses
//! next 2 MiB boundary             kernel
//! kernel entry + half of RAM      initrd (at most 512 MiB after the entry)
//! last 2 MiB boundary that fits   device tree
//! ```

use crate::machine::MachineVersion;
use crate::machine::board::rom::{ROM, Rom};
use crate::machine::hart::{Hart, envcfg};
use crate::machine::ram::Ram;
use crate::machine::{BaseImage, Disk, Machine, RAM_BASE, fdt};
use bytes::Bytes;
use elf::section::SectionHeader;
use elf::segment::ProgramHeader;
use elf::symbol::Symbol;
use elf::{ElfBytes, abi, endian::LittleEndian};
use heddle_proto::manifest::MachineSpec;
use std::ops::Range;

const ALIGN: u64 = 2 << 20;
/// The end address of the largest supported RAM.
pub(super) const RAM_END_MAX: u64 = RAM_BASE + (4 << 30);

/// The contents of the image files that a manifest refers to.
#[derive(Clone, Default)]
#[allow(missing_docs)]
pub struct Images {
    pub bios: Option<Bytes>,
    pub kernel: Option<Bytes>,
    pub initrd: Option<Bytes>,
    pub dtb: Option<Bytes>,
    pub drives: Vec<BaseImage>,
}

/// An error that prevents building a machine.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// Neither firmware nor a kernel was given.
    #[error("nothing to run: specify a kernel, firmware, or both")]
    NoImage,
    /// An image does not fit into guest RAM.
    #[error(
        "{image} does not fit: it needs {from:#x}..{to:#x}, but RAM is {RAM_BASE:#x}..{end:#x}; {}",
        if *from < RAM_BASE { "link it so that all its segments are in RAM" } else { "increase --memory" }
    )]
    DoesNotFit {
        /// The kind of image, such as "kernel".
        image: &'static str,
        /// The start address of the image.
        from: u64,
        /// The end address of the image.
        to: u64,
        /// The end address of RAM.
        end: u64,
    },
    /// Two images overlap in guest RAM.
    #[error("{image} at {from:#x}..{to:#x} would overwrite the {other}; increase --memory")]
    Overlap {
        /// The kind of image being loaded, such as "initrd".
        image: &'static str,
        /// The kind of image that already occupies the addresses.
        other: &'static str,
        /// The start address of the image being loaded.
        from: u64,
        /// The end address of the image being loaded.
        to: u64,
    },
    /// An ELF file is malformed or is for another architecture.
    #[error("{image} is not a 64-bit little-endian RISC-V ELF: {reason}")]
    Elf {
        /// The kind of image, such as "kernel".
        image: &'static str,
        /// A description of the problem.
        reason: String,
    },
    /// The host cannot allocate this many bytes of guest RAM.
    #[error("cannot allocate {0} bytes of memory for the guest's RAM")]
    OutOfMemory(u64),
    /// A raw kernel image was given without firmware to start it.
    #[error("without firmware the kernel must be an ELF file; use --bios to boot a raw image")]
    RawWithoutFirmware,
    /// The user-supplied device tree is invalid.
    #[error("--dtb: not a valid device tree: {0}")]
    InvalidFdt(fdt::InvalidFdt),
    /// Generating the device tree failed.
    #[error("cannot build the device tree: {0}")]
    Fdt(#[from] vm_fdt::Error),
}

fn allocate_ram(spec: &MachineSpec) -> Result<Ram, LoadError> {
    Ram::allocate(spec.memory_bytes as usize).ok_or(LoadError::OutOfMemory(spec.memory_bytes))
}

/// Builds a machine of the given version in its power-on state.
pub fn build(version: MachineVersion, spec: &MachineSpec, images: &Images) -> Result<Machine, LoadError> {
    let mut layout = Layout { ram: allocate_ram(spec)?, reserved: vec![] };
    let Placement { entry, kernel_entry, initrd } = layout.place_images(spec, images)?;
    let fdt = select_device_tree(version, spec, images, initrd)?;
    let end = RAM_BASE + spec.memory_bytes;
    let fdt_address = end.saturating_sub(fdt.len() as u64) / ALIGN * ALIGN;
    layout.load_raw("device tree", fdt_address, &Bytes::from(fdt))?;

    let disks = images.drives.iter().map(|base| Disk::new(base.clone())).collect();
    let mut machine = Machine::with_version(version, layout.ram, Hart::new(ROM), spec.shift, disks);
    (1..spec.harts).for_each(|_| machine.add_hart(Hart::new(ROM)));
    machine.rom = Rom::new(entry, fdt_address, kernel_entry);
    spec.devices.iter().for_each(|device| machine.plug(*device));
    if let (None, Some(kernel)) = (&images.bios, &images.kernel) {
        let tohost = symbol(kernel, "tohost");
        if tohost.is_some() || signature(kernel).is_some() {
            // RISC-V test programs, recognized by these symbols, assume that software manages the A and
            // D bits of page-table entries after reset.
            for number in 0..machine.hart_count() {
                machine.hart_at_mut(number).into_iter().for_each(|hart| hart.menvcfg &= !envcfg::ADUE);
            }
        }
        if let Some(tohost) = tohost {
            machine.watch_tohost(tohost, symbol(kernel, "fromhost"));
        }
        // Enable semihosting only for bare-metal programs. Firmware that detects semihosting would use it
        // instead of the UART.
        if version.is_at_least(2) {
            machine.enable_semihosting(&spec.append);
        }
    }
    Ok(machine)
}

/// Returns the device tree that the guest receives: the user-supplied one unchanged, or else a generated one.
pub fn device_tree(
    version: MachineVersion,
    spec: &MachineSpec,
    images: &Images,
) -> Result<Vec<u8>, LoadError> {
    let mut layout = Layout { ram: allocate_ram(spec)?, reserved: vec![] };
    let placed = layout.place_images(spec, images)?;
    select_device_tree(version, spec, images, placed.initrd)
}

fn select_device_tree(
    version: MachineVersion,
    spec: &MachineSpec,
    images: &Images,
    initrd: Option<Range<u64>>,
) -> Result<Vec<u8>, LoadError> {
    match &images.dtb {
        Some(dtb) => Ok(fdt::check(dtb).map_err(LoadError::InvalidFdt)?.to_vec()),
        None => Ok(fdt::build(version, spec.harts, spec.memory_bytes, &spec.append, initrd, spec.seed)?),
    }
}

/// Returns the physical address range in which an architectural test writes its results.
///
/// The ELF symbols `begin_signature` and `end_signature` delimit the range. Returns `None` if either symbol
/// is missing or if they are out of order.
pub fn signature(bytes: &[u8]) -> Option<Range<u64>> {
    let file = ElfBytes::<LittleEndian>::minimal_parse(bytes).ok()?;
    // The end symbol may point just past its segment, where it has no physical address. So compute the end
    // from the distance between the two symbols.
    let length =
        symbol_value(&file, "end_signature")?.checked_sub(symbol_value(&file, "begin_signature")?)?;
    let begin = symbol(bytes, "begin_signature")?;
    Some(begin..begin.checked_add(length)?)
}

/// Returns the physical address of an ELF symbol, or `None` if the symbol is missing or the symbol table is
/// corrupt.
fn symbol(bytes: &[u8], name: &str) -> Option<u64> {
    let file = ElfBytes::<LittleEndian>::minimal_parse(bytes).ok()?;
    let at = symbol_value(&file, name)?;
    // If the symbol's address is already in RAM, do not translate it. The program accesses the symbol at that
    // address, even if the symbol is outside every segment or its segment is loaded elsewhere.
    if (RAM_BASE..RAM_END_MAX).contains(&at) {
        return Some(at);
    }
    let contains_symbol =
        |s: &ProgramHeader| s.p_type == abi::PT_LOAD && at.wrapping_sub(s.p_vaddr) < s.p_memsz;
    let segment = file.segments()?.iter().find(contains_symbol)?;
    Some(segment.p_paddr.wrapping_add(at.wrapping_sub(segment.p_vaddr)))
}

/// Returns the link-time (virtual) address of a symbol.
fn symbol_value(file: &ElfBytes<'_, LittleEndian>, name: &str) -> Option<u64> {
    let (symbols, names) = file.symbol_table().ok()??;
    let has_name = |symbol: &Symbol| {
        symbol.st_shndx != abi::SHN_UNDEF
            && names.get(symbol.st_name as usize).is_ok_and(|found| found == name)
    };
    Some(symbols.iter().find(has_name)?.st_value)
}

/// Returns the number of leading bytes of a segment that are below RAM and can be skipped.
///
/// Linkers may put ELF headers and notes in front of the text section. Returns 0 if the bytes below RAM
/// include any code or data.
fn headers_below_ram(file: &ElfBytes<'_, LittleEndian>, segment: &ProgramHeader) -> u64 {
    let below = RAM_BASE.saturating_sub(segment.p_paddr).min(segment.p_memsz);
    if below == 0 {
        return 0;
    }
    let is_needed_below_ram = |section: &SectionHeader| {
        let is_loaded = section.sh_flags & u64::from(abi::SHF_ALLOC) != 0 && section.sh_type != abi::SHT_NOTE;
        let starts_below = section.sh_addr.wrapping_sub(segment.p_vaddr) < below;
        let covers_segment_start = segment.p_vaddr.wrapping_sub(section.sh_addr) < section.sh_size;
        is_loaded && section.sh_size > 0 && (starts_below || covers_segment_start)
    };
    match file.section_headers() {
        Some(sections) if !sections.iter().any(|section| is_needed_below_ram(&section)) => below,
        _ => 0,
    }
}

fn is_elf(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\x7fELF")
}

/// The addresses at which the images were loaded.
struct Placement {
    entry: u64,
    /// The address that the firmware jumps to, or 0 unless both firmware and a kernel are loaded.
    kernel_entry: u64,
    initrd: Option<Range<u64>>,
}

/// The entry point and address range of a loaded image.
struct LoadedImage {
    entry: u64,
    lowest: u64,
    top: u64,
}

/// An address range that an image already uses.
struct ReservedRange {
    image: &'static str,
    from: u64,
    to: u64,
}

/// Guest RAM while images are being loaded into it.
struct Layout {
    ram: Ram,
    reserved: Vec<ReservedRange>,
}

impl Layout {
    fn place_images(&mut self, spec: &MachineSpec, images: &Images) -> Result<Placement, LoadError> {
        let (entry, kernel_entry) = match (&images.bios, &images.kernel) {
            (None, None) => return Err(LoadError::NoImage),
            (None, Some(kernel)) if !is_elf(kernel) => return Err(LoadError::RawWithoutFirmware),
            (None, Some(kernel)) => (self.place_elf("kernel", kernel)?.entry, 0),
            (Some(bios), None) => (self.place("firmware", bios, RAM_BASE)?.entry, 0),
            (Some(bios), Some(kernel)) => {
                let LoadedImage { entry, top, .. } = self.place("firmware", bios, RAM_BASE)?;
                (entry, self.place_kernel(kernel, top.next_multiple_of(ALIGN))?)
            }
        };
        let mut initrd = None;
        if let Some(bytes) = &images.initrd {
            // As in QEMU, the initrd's offset from the kernel entry is half the RAM size, but at most 512
            // MiB.
            let from = kernel_entry.max(RAM_BASE).saturating_add((spec.memory_bytes / 2).min(512 << 20));
            self.load_raw("initrd", from, bytes)?;
            initrd = Some(from..from + bytes.len() as u64);
        }
        Ok(Placement { entry, kernel_entry, initrd })
    }

    /// Loads an ELF file at its own addresses, or a raw image at `at`.
    fn place(&mut self, image: &'static str, bytes: &Bytes, at: u64) -> Result<LoadedImage, LoadError> {
        if is_elf(bytes) {
            return self.place_elf(image, bytes);
        }
        self.load_raw(image, at, bytes)?;
        Ok(LoadedImage { entry: at, lowest: at, top: at + bytes.len() as u64 })
    }

    /// Loads a kernel that firmware will start, and returns the address that the firmware jumps to. As in
    /// QEMU, this is the lowest address of an ELF file, or the first byte of a raw image.
    fn place_kernel(&mut self, kernel: &Bytes, at: u64) -> Result<u64, LoadError> {
        Ok(self.place("kernel", kernel, at)?.lowest)
    }

    fn place_elf(&mut self, image: &'static str, bytes: &Bytes) -> Result<LoadedImage, LoadError> {
        let invalid = |reason: String| LoadError::Elf { image, reason };
        let file = ElfBytes::<LittleEndian>::minimal_parse(bytes).map_err(|e| invalid(e.to_string()))?;
        if file.ehdr.class != elf::file::Class::ELF64 {
            return Err(invalid("its ELF class (offset 4) is 32-bit".into()));
        }
        if file.ehdr.e_machine != abi::EM_RISCV {
            let found = file.ehdr.e_machine;
            let wanted = abi::EM_RISCV;
            return Err(invalid(format!("its e_machine (offset 18) is {found}, but RISC-V is {wanted}")));
        }
        let segments = file.segments().ok_or_else(|| invalid("it has no program headers".into()))?;
        // Linkers write an entry point of 0 if none was specified. Such a program starts at its lowest
        // address. The entry point may also be a physical address, even if the kernel is linked at virtual
        // addresses.
        let mut lowest = u64::MAX;
        let mut top = 0;
        let mut entry = None;
        let mut physical = None;
        let loaded: Vec<ProgramHeader> =
            segments.iter().filter(|s| s.p_type == abi::PT_LOAD && s.p_memsz > 0).collect();
        let end = loaded.iter().map(|s| s.p_offset.saturating_add(s.p_filesz)).max().unwrap_or(0);
        // Keep only the loaded segments in memory. The debug information that follows them may be most of the
        // file.
        let kept = match bytes.get(..end as usize) {
            Some(head) if head.len() < bytes.len() / 2 => Bytes::copy_from_slice(head),
            _ => bytes.clone(),
        };
        let mut bss_ranges = vec![];
        for segment in loaded {
            let data = file.segment_data(&segment).map_err(|e| invalid(e.to_string()))?;
            if data.len() as u64 > segment.p_memsz {
                return Err(invalid(
                    "a segment's file size (p_filesz) exceeds its memory size (p_memsz)".into(),
                ));
            }
            let to = segment.p_paddr.checked_add(segment.p_memsz);
            let to =
                to.ok_or_else(|| invalid("a segment extends past the end of the address space".into()))?;
            let below = headers_below_ram(&file, &segment);
            if below == segment.p_memsz {
                continue;
            }
            let at = segment.p_paddr + below;
            let data = data.get(below as usize..).unwrap_or(&[]);
            // Reserve only the segment's file data here. GNU ld can assign load addresses to zero-initialized
            // memory (bss) that overlap other segments, so bss is reserved separately below. The overlap is
            // harmless, because the program clears its own bss at the run-time address.
            self.reserve(image, at, at + data.len() as u64)?;
            bss_ranges.push((at + data.len() as u64, to));
            self.write_ram(image, at, data)?;
            let from = (segment.p_offset + below) as usize;
            if !data.is_empty() {
                self.ram.keep_loaded_image(at - RAM_BASE, kept.slice(from..from + data.len()));
            }
            lowest = lowest.min(at);
            top = top.max(to);
            let entry_offset = file.ehdr.e_entry.wrapping_sub(segment.p_vaddr);
            if (below..segment.p_memsz).contains(&entry_offset) {
                entry = Some(segment.p_paddr + entry_offset);
            }
            if (at..to).contains(&file.ehdr.e_entry) {
                physical = Some(file.ehdr.e_entry);
            }
        }
        if top == 0 {
            return Err(invalid("it has no loadable segments".into()));
        }
        for (from, to) in bss_ranges.into_iter().filter(|(from, to)| from < to) {
            self.reserve_bss(image, from, to)?;
        }
        Ok(LoadedImage { entry: entry.or(physical).unwrap_or(lowest), lowest, top })
    }

    fn load_raw(&mut self, image: &'static str, at: u64, bytes: &Bytes) -> Result<(), LoadError> {
        self.reserve(image, at, at.saturating_add(bytes.len() as u64))?;
        self.write_ram(image, at, bytes)?;
        self.ram.keep_loaded_image(at - RAM_BASE, bytes.clone());
        Ok(())
    }

    fn write_ram(&mut self, image: &'static str, at: u64, bytes: &[u8]) -> Result<(), LoadError> {
        let to = at.saturating_add(bytes.len() as u64);
        let end = RAM_BASE + self.ram.len() as u64;
        let placed = at.checked_sub(RAM_BASE).and_then(|offset| self.ram.write(offset, bytes));
        placed.ok_or(LoadError::DoesNotFit { image, from: at, to, end })
    }

    /// Reserves an address range. Fails if the range is outside RAM or overlaps another reserved range.
    fn reserve(&mut self, image: &'static str, from: u64, to: u64) -> Result<(), LoadError> {
        self.reserve_range(image, from, to, |_| true)
    }

    /// Reserves a zero-initialized range, which may overlap other segments of the same image.
    fn reserve_bss(&mut self, image: &'static str, from: u64, to: u64) -> Result<(), LoadError> {
        self.reserve_range(image, from, to, |other| other != image)
    }

    fn reserve_range(
        &mut self,
        image: &'static str,
        from: u64,
        to: u64,
        can_conflict: impl Fn(&str) -> bool,
    ) -> Result<(), LoadError> {
        let end = RAM_BASE + self.ram.len() as u64;
        if from < RAM_BASE || to > end {
            return Err(LoadError::DoesNotFit { image, from, to, end });
        }
        let mut others = self.reserved.iter().filter(|other| can_conflict(other.image));
        if let Some(other) = others.find(|other| from < other.to && other.from < to) {
            return Err(LoadError::Overlap { image, other: other.image, from, to });
        }
        self.reserved.push(ReservedRange { image, from, to });
        Ok(())
    }
}
