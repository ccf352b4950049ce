//! Reads the stack, the memory and the kernel's symbols of a paused built-in machine.

use super::debug::RecordingOrigin;
use super::hits::Hart;
use crate::control::Control;
use crate::observe::{self, Moment};
use crate::paused::PausedMachine;
use anyhow::{Context, Result, anyhow};
use heddle_replay_engine::machine::{Machine, MemoryView, RAM_BASE};
use heddle_symbols::{Architecture, Backtrace, Cpu, Guest, Kallsyms, PhysicalMemory, Symbols};

/// Unwinds the stack of the hart that `view` belongs to.
pub(crate) fn backtrace(view: MemoryView<'_>, symbols: &Symbols) -> Backtrace {
    let hart = view.hart();
    let cpu = Cpu::new(Architecture::Riscv64, hart.pc, hart.x[..32].iter().copied().map(Some));
    observe::backtrace(symbols, cpu, |address, out| (view.read(address, out) == out.len()).then_some(()))
}

/// Unwinds the stack at each moment, and returns the hart of the last one too. Blocks the thread.
pub(crate) fn unwind_at(
    origin: RecordingOrigin,
    moments: &[Moment],
    symbols: &Symbols,
    control: &Control,
) -> Result<(Vec<Backtrace>, u32)> {
    let mut session = origin.session_exactly_at(moments.first().map_or(0, Moment::icount), control)?;
    let mut backtraces = vec![];
    let mut hart = 0;
    for moment in moments {
        session.goto(moment.icount()).map_err(|error| anyhow!(error))?;
        let chosen = match *moment {
            Moment::At { cpu, .. } => cpu,
            Moment::BeforeTrap(trap) => Some(trap.cpu.into()),
        };
        // An exception may directly follow an interrupt.
        let pc_of = |hart: u32| session.machine().hart_view(hart as usize).map(|view| view.hart().pc);
        if chosen.is_none()
            || matches!(moment, Moment::BeforeTrap(trap) if pc_of(trap.cpu.into()) != Some(trap.pc))
        {
            session.settle();
        }
        hart = chosen.unwrap_or(session.machine().current_hart() as u32);
        let view = session.machine().hart_view(hart as usize).context("the machine has no such hart")?;
        backtraces.push(backtrace(view, symbols));
    }
    Ok((backtraces, hart))
}

/// Searches RAM for the symbols of a running Linux.
pub(crate) fn kernel_symbols(machine: &Machine) -> Option<Kallsyms> {
    let ram = machine.ram().slice(0, machine.ram().len())?;
    Kallsyms::find(&PhysicalMemory { architecture: Architecture::Riscv64, regions: vec![(RAM_BASE, ram)] })
}

impl PausedMachine for &Machine {
    fn running_cpu(&self) -> u32 {
        self.current_hart() as u32
    }

    fn architecture(&self) -> Option<Architecture> {
        Some(Architecture::Riscv64)
    }

    fn guest(&mut self, cpu: u32, _: Option<u64>) -> Result<Box<dyn Guest + '_>> {
        Ok(Box::new(Hart::new(self, cpu as u8).context("the machine has no such hart")?))
    }

    fn unwind(&mut self, cpu: u32, symbols: &Symbols) -> Result<Backtrace> {
        Ok(backtrace(self.hart_view(cpu as usize).context("the machine has no such hart")?, symbols))
    }

    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>> {
        Ok(vec![(RAM_BASE, self.ram().slice(0, self.ram().len()).unwrap_or_default().to_vec())])
    }
}
