//! Runs a [`Probe`] at the stops of QEMU's plugin, and reads the stopped guest through that plugin.

pub(super) mod link;
mod paging;

use super::target::{can_translate, is_cortex_m};
use crate::observe::hits::number;
use crate::observe::probe_messages::{COMMAND_BYTES, Command, PIECE_BYTES, Reason, Reply, Stop};
use crate::probe::Probe;
use anyhow::{Context, Result};
use heddle_proto::Manifest;
use heddle_symbols::Architecture::{self, *};
use heddle_symbols::{Guest, Register, ReturnPoint};
use link::Link;
use std::collections::{HashMap, VecDeque};

/// The maximum number of hits that wait for their icount. They all belong to one translated block.
const EARLY_HITS_MAX: usize = 1 << 16;

/// The facts about QEMU's CPU that decide how it is read.
#[derive(Clone, Copy)]
struct Target {
    architecture: Architecture,
    is_cortex_m: bool,
    can_translate: bool,
}

/// A guest that the plugin has stopped.
struct Stopped<'a> {
    link: &'a Link,
    target: Target,
    stop: Stop,
    /// The pieces of virtual memory that have been asked for.
    pieces: HashMap<u64, Option<Vec<u8>>>,
    system_registers: HashMap<&'static str, Option<u64>>,
}

/// Serves the plugin until the link is closed. This call blocks.
pub(super) fn serve(link: &Link, mut probe: Probe, manifest: &Manifest) -> Result<Probe> {
    let target = Target {
        architecture: super::target::architecture(manifest)
            .context("cannot read the registers of this CPU")?,
        is_cortex_m: manifest.qemu().is_some_and(is_cortex_m),
        can_translate: can_translate(manifest),
    };
    let mut early = VecDeque::new();
    while let Some(message) = link.receive() {
        let stop = Stop::decode(&message)
            .filter(|_| early.len() < EARLY_HITS_MAX)
            .context("the plugin sent an invalid message")?;
        let Stop { reason, hit, .. } = stop;
        let guest =
            &mut Stopped { link, target, stop, pieces: HashMap::new(), system_registers: HashMap::new() };
        let mut awaited = vec![];
        match reason {
            Reason::Start => awaited.extend(probe.awaited()),
            Reason::EarlyHit => early.push_back((hit, probe.capture(&hit, guest))),
            Reason::Hit => {
                // The plugin drops the hits that turn out to lie before the window.
                let mut earlier = std::iter::from_fn(|| early.pop_front());
                let captured = earlier.find(|(other, _)| other.icount >= hit.icount && other.pc == hit.pc);
                let capture = captured.map_or_else(|| probe.capture(&hit, guest), |(_, capture)| capture);
                awaited.extend(probe.add(hit, capture));
            }
            Reason::Return => awaited.extend(probe.arrive(hit.pc, guest)),
        }
        let watch = |ReturnPoint { pc, sp }| {
            let code = probe.architecture_at(pc)?;
            Some(Command::Watch { pc, sp, register: target.gdb_number(code, code.stack_pointer())? })
        };
        link.send(
            awaited.into_iter().filter_map(watch).chain([Command::Resume { wants_hits: probe.wants_hits() }]),
        );
    }
    Ok(probe)
}

impl Target {
    /// Converts the DWARF number of a register in code of this architecture.
    fn gdb_number(self, code: Architecture, dwarf: u16) -> Option<u64> {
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

impl Stopped<'_> {
    fn ask(&self, command: Command) -> Result<Vec<u8>, Reply> {
        self.link.send([command]);
        match self.link.receive().unwrap_or_default().split_first() {
            Some((first, bytes)) if *first == Reply::Found as u8 => Ok(bytes.to_vec()),
            Some((first, _)) if *first == Reply::Untranslated as u8 => Err(Reply::Untranslated),
            _ => Err(Reply::Absent),
        }
    }

    fn numbered(&self, register: u64) -> Option<u64> {
        let sent = self.stop.registers.get(register as usize).copied();
        sent.or_else(|| Some(number(&self.ask(Command::Register(register)).ok()?, false)))
    }

    fn physical(&self, address: u64) -> Option<Vec<u8>> {
        self.ask(Command::Read { address, is_virtual: false }).ok()
    }

    fn piece(&mut self, address: u64) -> Option<Vec<u8>> {
        if self.target.is_cortex_m {
            return self.physical(address);
        }
        // QEMU would ignore the upper half of the address on a 32-bit CPU.
        (self.stop.register_bytes != 4 || address >> 32 == 0).then_some(())?;
        match self.target.can_translate.then(|| self.ask(Command::Read { address, is_virtual: true })) {
            None | Some(Err(Reply::Untranslated)) => {
                let physical = paging::translate(self.target.architecture, address, self)?;
                self.physical(physical)
            }
            Some(found) => found.ok(),
        }
    }
}

impl paging::Mmu for Stopped<'_> {
    fn system_register(&mut self, name: &'static str) -> Option<u64> {
        let read = || match name {
            "cs" | "cr3" if self.target.architecture != X86_64 => None,
            "cs" => self.numbered(18),
            "cr3" => self.numbered(29),
            "gs_base" => self.numbered(25),
            "k_gs_base" => self.numbered(26),
            "xpsr" => self.target.is_cortex_m.then(|| self.numbered(25))?,
            "cpsr" => self.numbered(33),
            _ => {
                let mut padded = [0; COMMAND_BYTES - 8];
                padded[..name.len()].copy_from_slice(name.as_bytes());
                Some(number(&self.ask(Command::NamedRegister(padded)).ok()?, false))
            }
        };
        let value = self.system_registers.get(name).copied().unwrap_or_else(read);
        *self.system_registers.entry(name).or_insert(value)
    }

    fn entry(&mut self, address: u64, bytes: u64) -> Option<u64> {
        let offset = address as usize % PIECE_BYTES;
        Some(number(self.physical(address - offset as u64)?.get(offset..offset + bytes as usize)?, false))
    }
}

impl Guest for Stopped<'_> {
    fn cpu(&self) -> u8 {
        self.stop.hit.cpu
    }

    fn register(&mut self, code: Architecture, register: Register) -> Option<u64> {
        let dwarf = match register {
            Register::Dwarf(dwarf) => dwarf,
            Register::System(name) => return paging::Mmu::system_register(self, name),
        };
        // Only an x86-64 CPU shows the registers of its 32-bit code.
        let is_shown =
            self.stop.register_bytes == code.word_bytes() || (code == X86 && self.stop.register_bytes == 8);
        let value = self.numbered(self.target.gdb_number(code, dwarf).filter(|_| is_shown)?)?;
        let is_upper_half = code == Arm && (64..96).contains(&dwarf) && dwarf % 2 == 1;
        Some(if is_upper_half { value >> 32 } else { value })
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
