//! The state of a machine at one icount, in a form that both emulators share.

use super::tasks::Task;
use super::{Frame, Hex};
use serde::{Deserialize, Serialize};

/// The number of bytes that a moment shows if the length is unknown.
pub const MEMORY_BYTES: u64 = 128;
/// The maximum number of bytes that a moment shows.
pub const MEMORY_BYTES_MAX: u64 = 1024;

/// The optional parts of a question about a moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MomentRequest {
    /// The CPU. The default is the running one.
    pub cpu: Option<u32>,
    /// The virtual memory to read, as the text of a [`MemoryRef`](super::MemoryRef). The default is the top of the stack.
    /// A mistake in it becomes [`MachineMoment::memory_error`], and does not hide the rest of the state.
    pub memory: Option<String>,
    /// Whether to leave out the backtrace, which can take further replays.
    pub only_code: bool,
}

/// The state of one CPU before an instruction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineMoment {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU's number.
    pub cpu: u32,
    /// The number of CPUs.
    pub cpus: u32,
    /// The program counter.
    pub pc: Hex,
    /// The running task, if it is known.
    pub task: Option<Task>,
    /// The privilege mode, on the built-in machine.
    pub mode: Option<String>,
    /// The guest's clock, on the built-in machine.
    pub clock_ns: Option<i64>,
    /// The name and value of each register.
    pub registers: Vec<(String, Hex)>,
    /// The instructions around the program counter.
    pub code: Vec<Instruction>,
    /// The stack, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The requested memory, as far as it can be read.
    pub memory: Option<Memory>,
    /// The reason why `memory` is absent.
    pub memory_error: Option<String>,
}

/// A disassembled instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instruction {
    /// The address.
    pub address: Hex,
    /// The mnemonic and the operands.
    pub text: String,
    /// Whether the program counter points to it.
    pub is_next: bool,
}

/// The contents of a range of virtual memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// The address of the first byte.
    pub address: Hex,
    /// The bytes in hexadecimal.
    pub bytes: String,
    /// The size of the CPU's words.
    pub word_bytes: u8,
    /// Whether a word starts with its most significant byte.
    pub is_big_endian: bool,
}
