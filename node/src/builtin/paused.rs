//! Reads the stack and the kernel's symbols of a paused built-in machine.

use crate::observe;
use heddle_proto::query::Frame;
use heddle_replay_engine::machine::{Machine, MemoryView, RAM_BASE};
use heddle_symbols::{Architecture, Cpu, Kallsyms, PhysicalMemory, Symbols};

/// Unwinds the stack of the hart that `view` belongs to.
pub(crate) fn backtrace(view: MemoryView<'_>, symbols: &Symbols) -> Vec<Frame> {
    let hart = view.hart();
    let cpu = Cpu::new(Architecture::Riscv64, hart.pc, hart.x[..32].iter().copied().map(Some));
    observe::backtrace(symbols, cpu, |address, out| (view.read(address, out) == out.len()).then_some(()))
}

/// Searches RAM for the symbols of a running Linux.
pub(crate) fn kernel_symbols(machine: &Machine) -> Option<Kallsyms> {
    let ram = machine.ram().slice(0, machine.ram().len())?;
    Kallsyms::find(&PhysicalMemory { architecture: Architecture::Riscv64, regions: vec![(RAM_BASE, ram)] })
}
