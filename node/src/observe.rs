//! Observations: replays of a span that collect hits or a profile. Both emulators take a [`Job`] and return
//! [`Observed`].

use heddle_observe::counts::SpanCounts;
use heddle_observe::instructions::{Exit, InstructionSet};
use heddle_observe::{hits, summary};
use heddle_proto::Verdict;
use heddle_symbols::{Architecture, Backtrace, Cpu, Stack, Symbols};
use std::fs::File;
use std::ops::Range;

/// The size of the largest function that is searched for a return from a trap.
const HANDLER_BYTES_MAX: u64 = 8 << 10;

/// The result of an observation.
pub struct Observed {
    /// The verdict of the replay. The other fields are empty unless it is a match.
    pub verdict: Verdict,
    /// A file without a name that holds the [`hits::RawHit`]s in order.
    pub hits: Option<File>,
    /// The results of following the calls. They include a profile if the job asked for one.
    pub counts: SpanCounts,
    /// The summary of the span, if the job asked for one.
    pub summary: Option<summary::Summary>,
}

impl Observed {
    /// Returns the result of a replay that has diverged.
    pub(crate) fn diverged(verdict: Verdict) -> Observed {
        Observed { verdict, hits: None, counts: SpanCounts::default(), summary: None }
    }
}

/// A point at which to unwind a CPU's stack.
#[derive(Clone, Copy, Debug)]
pub enum Moment {
    /// The point before an instruction.
    At {
        /// The number of instructions before it.
        icount: u64,
        /// The CPU. The default is the one that runs there, after it has taken any interrupt.
        cpu: Option<u32>,
    },
    /// The point just before a CPU takes this trap.
    BeforeTrap(hits::RawHit),
}

impl Moment {
    /// Returns the number of instructions before the point.
    pub fn icount(&self) -> u64 {
        match self {
            Moment::At { icount, .. } => *icount,
            Moment::BeforeTrap(trap) => trap.icount,
        }
    }
}

/// Unwinds the stack of a paused CPU. `read` fills a buffer from the CPU's virtual memory.
pub(crate) fn backtrace(
    symbols: &Symbols,
    cpu: Cpu,
    read: impl FnMut(u64, &mut [u8]) -> Option<()>,
) -> Backtrace {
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
