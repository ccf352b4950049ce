//! Reads the registers, the memory and the kernel's symbols of a paused built-in machine.

use super::hits;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_inspect::error::QueryError;
use heddle_inspect::paused::{
    HartSummary, Internals, Leaf, MemoryRequest, Moment, PausedMachine, Register, Registers,
};
use heddle_inspect::stack;
use heddle_proto::query::Hex;
use heddle_replay_engine::debugger::{Session, registers};
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::{Machine, MemoryView, RAM_BASE};
use heddle_symbols::{Architecture, Backtrace, Cpu, Guest, Kallsyms, PhysicalMemory, Symbols};
use std::collections::BTreeMap;

/// A replay that is paused at a chosen icount.
pub(crate) struct Paused {
    session: Session,
    /// The selected hart, which exists.
    hart: usize,
}

impl Paused {
    pub(crate) fn new(session: Session) -> Paused {
        Paused { hart: session.machine().current_hart(), session }
    }

    fn view(&self) -> MemoryView<'_> {
        self.session.machine().hart_view(self.hart).expect("`select` has checked the hart")
    }
}

impl PausedMachine for Paused {
    fn icount(&self) -> u64 {
        self.session.icount()
    }

    fn running_cpu(&self) -> u32 {
        self.session.machine().current_hart() as u32
    }

    fn select(&mut self, cpu: Option<u32>) -> Result<u32> {
        let cpu = cpu.unwrap_or(self.running_cpu());
        ensure!(self.session.machine().hart_view(cpu as usize).is_some(), "the machine has no hart {cpu}");
        self.hart = cpu as usize;
        Ok(cpu)
    }

    fn move_to(&mut self, moment: Moment) -> Result<u32> {
        self.session.goto(moment.icount()).map_err(|error| anyhow!(error))?;
        let cpu = self.select(moment.cpu())?;
        let is_there = match moment {
            Moment::At { cpu, .. } => cpu.is_some(),
            // An exception may directly follow an interrupt.
            Moment::BeforeTrap(trap) => self.view().hart().pc == trap.pc,
        };
        if is_there {
            return Ok(cpu);
        }
        self.session.settle();
        self.select(moment.cpu())
    }

    fn architecture(&self) -> Option<Architecture> {
        Some(Architecture::Riscv64)
    }

    fn registers(&self) -> Registers {
        let machine = self.session.machine();
        let hart = self.view().hart();
        let list = |registers: Vec<(&str, u64)>| {
            registers
                .into_iter()
                .map(|(name, value)| Register { name: name.into(), value: Hex(value) })
                .collect()
        };
        Registers {
            pc: hart.pc,
            sp: Some(hart.x[2]),
            word_bytes: 8,
            is_big_endian: false,
            mode: Some(mode_name(hart)),
            general: list(registers::integers(hart)),
            csrs: list(registers::csrs(hart, machine.icount(), self.hart == machine.current_hart())),
            floats: list(registers::floats(hart)),
            text: None,
        }
    }

    fn instruction(&mut self) -> String {
        self.view().instruction(self.view().hart().pc)
    }

    fn disassemble(&mut self, start: Option<u64>, count: usize) -> Vec<(u64, String)> {
        let view = self.view();
        let next = |address: &u64| {
            let mut first = [0];
            (view.read(*address, &mut first) == 1)
                .then(|| address.wrapping_add(if first[0] & 3 == 3 { 4 } else { 2 }))
        };
        let addresses = std::iter::successors(Some(start.unwrap_or(view.hart().pc)), next).take(count);
        addresses.map(|address| (address, view.instruction(address))).collect()
    }

    fn read(&mut self, range: MemoryRequest, _: &Symbols) -> Result<Vec<u8>> {
        let MemoryRequest { address, bytes: length, is_virtual } = range;
        let invalid =
            |reason: String| QueryError::Invalid(format!("--memory {address:#x}:{length}: {reason}"));
        if is_virtual {
            let mut bytes = vec![0; length as usize];
            let read = self.view().read(address, &mut bytes);
            ensure!(
                read == bytes.len(),
                invalid(format!("no RAM is mapped at {:#x}", address.wrapping_add(read as u64)))
            );
            return Ok(bytes);
        }
        let ram = self.session.machine().ram();
        let end = RAM_BASE + ram.len() as u64;
        let outside = || {
            invalid(format!(
                "the range is not entirely in RAM, which is {RAM_BASE:#x}..{end:#x}; use --virtual for a virtual address"
            ))
        };
        Ok(ram.slice(address.wrapping_sub(RAM_BASE), length as usize).ok_or_else(outside)?.to_vec())
    }

    fn guest(&mut self, _: Option<u64>) -> Result<Box<dyn Guest + '_>> {
        Ok(Box::new(
            hits::Hart::new(self.session.machine(), self.hart as u8)
                .context("the machine has no such hart")?,
        ))
    }

    fn unwind(&mut self, symbols: &Symbols) -> Backtrace {
        let view = self.view();
        let hart = view.hart();
        let cpu = Cpu::new(Architecture::Riscv64, hart.pc, hart.x[..32].iter().copied().map(Some));
        stack::backtrace(symbols, cpu, |address, out| (view.read(address, out) == out.len()).then_some(()))
    }

    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>> {
        let ram = self.session.machine().ram();
        Ok(vec![(RAM_BASE, ram.slice(0, ram.len()).unwrap_or_default().to_vec())])
    }

    fn clock_ns(&self) -> Option<i64> {
        Some(self.session.machine().virtual_now())
    }

    fn internals(&mut self) -> Option<Internals> {
        let digest = self.session.digest();
        let hashes = self.session.leaves();
        let mut values = BTreeMap::from_iter(self.session.leaf_values());
        let leaf = |(name, hash)| {
            let value = values.remove(&name);
            (name, Leaf { hash, value })
        };
        let summary = |(number, hart): (u32, &Hart)| HartSummary {
            hart: number,
            mode: mode_name(hart),
            pc: Hex(hart.pc),
            is_waiting: hart.is_waiting(),
        };
        Some(Internals {
            event: self.session.position().event,
            digest,
            leaves: hashes.into_iter().map(leaf).collect(),
            harts: (0..).zip(self.session.machine().all_harts()).map(summary).collect(),
        })
    }
}

fn mode_name(hart: &Hart) -> String {
    format!("{:?}", hart.mode).to_lowercase()
}

/// Searches RAM for the symbols of a running Linux.
pub(crate) fn kernel_symbols(machine: &Machine) -> Option<Kallsyms> {
    let ram = machine.ram().slice(0, machine.ram().len())?;
    Kallsyms::find(&PhysicalMemory { architecture: Architecture::Riscv64, regions: vec![(RAM_BASE, ram)] })
}
