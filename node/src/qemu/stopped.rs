//! Reads the registers and the virtual memory of a CPU that QEMU has stopped, through the plugin or the gdb server.

use super::target::{architecture, can_translate, is_cortex_m};
use heddle_observe::hits::number;
use heddle_observe::probe_messages::{COMMAND_BYTES, Command, PIECE_BYTES, Reply};
use heddle_proto::Manifest;
use heddle_symbols::Architecture::{self, *};
use heddle_symbols::{Guest, Register, Translation};
use std::collections::HashMap;

/// The names of x86's registers, in gdb's order from the one after the general registers.
const X86_REGISTERS: [&str; 17] = [
    "pc",
    "eflags",
    "cs",
    "ss",
    "ds",
    "es",
    "fs",
    "gs",
    "fs_base",
    "gs_base",
    "k_gs_base",
    "cr0",
    "cr2",
    "cr3",
    "cr4",
    "cr8",
    "efer",
];

/// Returns the bytes that a command asks for.
type Ask<'a> = Box<dyn FnMut(Command) -> Result<Vec<u8>, Reply> + 'a>;

/// The facts about QEMU's CPU that decide how it is read.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub architecture: Architecture,
    pub is_cortex_m: bool,
    can_translate: bool,
}

/// A stopped CPU.
pub(super) struct Stopped<'a> {
    ask: Ask<'a>,
    target: Target,
    cpu: u8,
    /// The result of [`heddle_symbols::Symbols::isolated_address`].
    isolated: Option<u64>,
    /// The size of a general register, or 0 if the registers cannot be read here.
    pub register_bytes: u64,
    /// The first registers in gdb's order, as far as they are known.
    pub registers: Vec<u64>,
    /// The pieces of virtual memory that have been asked for.
    pieces: HashMap<u64, Option<Vec<u8>>>,
    physical_pieces: HashMap<u64, Option<Vec<u8>>>,
    system_registers: HashMap<&'static str, Option<u64>>,
}

impl Target {
    /// Returns `None` if Heddle cannot read the registers of the recording's CPU.
    pub fn of(manifest: &Manifest) -> Option<Target> {
        Some(Target {
            architecture: architecture(manifest)?,
            is_cortex_m: manifest.qemu().is_some_and(is_cortex_m),
            can_translate: can_translate(manifest),
        })
    }

    /// Converts the DWARF number of a register in code of this architecture.
    pub fn gdb_number(self, code: Architecture, dwarf: u16) -> Option<u64> {
        let number = u64::from(dwarf);
        Some(match (code, self.architecture, number) {
            (X86_64, X86_64, 0..4) => [0, 3, 2, 1][number as usize],
            (X86, X86_64, 0..8) => [0, 2, 3, 1, 7, 6, 4, 5][number as usize],
            (X86_64, X86_64, 4..=15) | (X86, X86, 0..8) | (Arm, Arm | Aarch64, 0..15) => number,
            (Aarch64, Aarch64, 0..32) | (Riscv32 | Riscv64, Riscv32 | Riscv64, 0..32) => number,
            // The others are floating-point registers.
            (X86_64, X86_64, 17..33) => 49 + number - 17,
            (Arm, Arm | Aarch64, 64..96) => 26 + (number - 64) / 2,
            (Arm, Arm | Aarch64, 256..288) => 26 + number - 256,
            (Aarch64, Aarch64, 64..96) => 34 + number - 64,
            (Riscv32 | Riscv64, Riscv32 | Riscv64, 32..64) => 33 + number - 32,
            _ => return None,
        })
    }
}

impl<'a> Stopped<'a> {
    pub fn new(ask: Ask<'a>, target: Target, cpu: u8, isolated: Option<u64>) -> Stopped<'a> {
        let register_bytes = if target.is_cortex_m { 4 } else { target.architecture.word_bytes() };
        Stopped {
            ask,
            target,
            cpu,
            isolated,
            register_bytes,
            registers: vec![],
            pieces: HashMap::new(),
            physical_pieces: HashMap::new(),
            system_registers: HashMap::new(),
        }
    }

    fn numbered(&mut self, register: u64) -> Option<u64> {
        let sent = self.registers.get(register as usize).copied();
        sent.or_else(|| Some(number(&(self.ask)(Command::Register(register)).ok()?, false)))
    }

    fn physical_piece(&mut self, address: u64) -> Option<&[u8]> {
        let ask = || (self.ask)(Command::Read { address, is_virtual: false }).ok();
        self.physical_pieces.entry(address).or_insert_with(ask).as_deref()
    }

    fn piece(&mut self, address: u64) -> Option<Vec<u8>> {
        if self.target.is_cortex_m {
            return self.physical_piece(address).map(Vec::from);
        }
        // QEMU would ignore the upper half of the address on a 32-bit CPU.
        (self.register_bytes != 4 || address >> 32 == 0).then_some(())?;
        match self.target.can_translate.then(|| (self.ask)(Command::Read { address, is_virtual: true })) {
            None | Some(Err(Reply::Untranslated)) => {
                let physical = self.translate(address)?;
                self.physical_piece(physical).map(Vec::from)
            }
            Some(found) => found.ok(),
        }
    }

    /// Walks the page tables where QEMU cannot be asked to. On RISC-V, an old QEMU would set bits in them. QEMU also applies
    /// the CPU's permissions, which can hide a kernel and its programs from each other.
    fn translate(&mut self, address: u64) -> Option<u64> {
        let architecture = self.target.architecture;
        let is_upper = address >> 55 & 1 == 1;
        let isolated = self.isolated.filter(|_| is_upper);
        (!matches!(architecture, X86 | X86_64) || isolated.is_some()).then_some(())?;
        let Translation::Table(table) =
            Translation::of_cpu(architecture, is_upper, &mut |name| self.system_register(name))?
        else {
            return Some(address);
        };
        let read = &mut |entry, bytes| self.physical(entry, bytes);
        table.translate(address, read).or_else(|| table.of_kernel(isolated?, read).translate(address, read))
    }

    fn system_register(&mut self, name: &'static str) -> Option<u64> {
        if let Some(known) = self.system_registers.get(name) {
            return *known;
        }
        let architecture = if self.target.is_cortex_m { Arm } else { self.target.architecture };
        let after_general = u64::from(architecture.general_registers());
        let value = match (architecture, name) {
            (X86 | X86_64, _) => {
                self.numbered(after_general + X86_REGISTERS.iter().position(|one| *one == name)? as u64)
            }
            (_, "pc") => self.numbered(after_general),
            (_, "xpsr") if !self.target.is_cortex_m => None,
            (Arm, "xpsr" | "cpsr") => self.numbered(25),
            (Aarch64, "cpsr") => self.numbered(33),
            _ => {
                let mut padded = [0; COMMAND_BYTES - 8];
                padded[..name.len()].copy_from_slice(name.as_bytes());
                (self.ask)(Command::NamedRegister(padded)).ok().map(|bytes| number(&bytes, false))
            }
        };
        *self.system_registers.entry(name).or_insert(value)
    }
}

impl Guest for Stopped<'_> {
    fn cpu(&self) -> u8 {
        self.cpu
    }

    fn register(&mut self, code: Architecture, register: Register) -> Option<u64> {
        let dwarf = match register {
            Register::Dwarf(dwarf) => dwarf,
            Register::System(name) => return self.system_register(name),
        };
        // Only an x86-64 CPU shows the registers of its 32-bit code.
        let is_shown = self.register_bytes == code.word_bytes() || (code == X86 && self.register_bytes == 8);
        let value = self.numbered(self.target.gdb_number(code, dwarf).filter(|_| is_shown)?)?;
        let is_upper_half = code == Arm && (64..96).contains(&dwarf) && dwarf % 2 == 1;
        Some(if is_upper_half { value >> 32 } else { value })
    }

    fn physical(&mut self, address: u64, bytes: u64) -> Option<u64> {
        let offset = address as usize % PIECE_BYTES;
        Some(number(
            self.physical_piece(address - offset as u64)?.get(offset..offset + bytes as usize)?,
            false,
        ))
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        out.iter_mut().zip(0..).try_for_each(|(byte, index)| {
            let offset = address.wrapping_add(index) as usize % PIECE_BYTES;
            let start = address.wrapping_add(index) - offset as u64;
            let fetched = (!self.pieces.contains_key(&start)).then(|| self.piece(start)).flatten();
            *byte = *self.pieces.entry(start).or_insert(fetched).as_ref()?.get(offset)?;
            Some(())
        })
    }
}
