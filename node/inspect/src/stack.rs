//! Unwinds the stack of a paused CPU, with the help of the guest's code.

use heddle_observe::instructions::{Exit, InstructionSet};
use heddle_symbols::{Architecture, Backtrace, Cpu, Stack, Symbols};
use std::ops::Range;

/// The size of the largest function that is searched for a return from a trap.
const HANDLER_BYTES_MAX: u64 = 8 << 10;

/// Unwinds the stack of a paused CPU. `read` fills a buffer from the CPU's virtual memory.
pub fn backtrace(symbols: &Symbols, cpu: Cpu, read: impl FnMut(u64, &mut [u8]) -> Option<()>) -> Backtrace {
    let architecture = cpu.architecture;
    symbols.backtrace(cpu, &mut GuestStack { architecture, read })
}

struct GuestStack<F> {
    architecture: Architecture,
    read: F,
}

impl<F: FnMut(u64, &mut [u8]) -> Option<()>> Stack for GuestStack<F> {
    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        (self.read)(address, out)
    }

    fn follows_call(&mut self, address: u64) -> bool {
        let (set, lengths): (_, &[usize]) = match self.architecture {
            Architecture::X86 | Architecture::X86_64 => (InstructionSet::X86, &[5, 2, 3, 4, 6, 7]),
            Architecture::Arm => (InstructionSet::Arm, &[4, 2]),
            Architecture::Aarch64 => (InstructionSet::Arm, &[4]),
            Architecture::Riscv32 => (InstructionSet::Riscv32, &[4, 2]),
            Architecture::Riscv64 => (InstructionSet::Riscv64, &[4, 2]),
        };
        lengths.iter().any(|length| {
            let bytes = &mut [0; 8][..*length];
            self.read(address.wrapping_sub(*length as u64), bytes).is_some() && set.exit(bytes) == Exit::Call
        })
    }

    fn has_trap_return(&mut self, code: Range<u64>) -> bool {
        let mut bytes = vec![0; (code.end - code.start).min(HANDLER_BYTES_MAX) as usize];
        if self.read(code.start, &mut bytes).is_none() {
            return false;
        }
        let has = |set: InstructionSet, alignment| {
            bytes.windows(4).step_by(alignment).any(|instruction| set.exit(instruction) == Exit::TrapReturn)
        };
        match self.architecture {
            // Only the last instruction can be found without decoding the others. 0xeb would make it a jump.
            Architecture::X86 | Architecture::X86_64 => {
                bytes.ends_with(&[0xcf]) && !bytes.ends_with(&[0xeb, 0xcf])
            }
            Architecture::Arm | Architecture::Aarch64 => has(InstructionSet::Arm, 4),
            Architecture::Riscv32 | Architecture::Riscv64 => has(InstructionSet::Riscv64, 2),
        }
    }
}
