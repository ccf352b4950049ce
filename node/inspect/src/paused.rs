//! The interface through which questions read a paused replay of any emulator.

use crate::error::QueryError;
use anyhow::Result;
use heddle_observe::hits::RawHit;
use heddle_proto::Hash;
use heddle_proto::query::Hex;
use heddle_symbols::{Architecture, Backtrace, Guest, Symbols};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// A machine that is paused before an instruction. Its methods read the *selected* CPU, which is at first the running one.
pub trait PausedMachine {
    /// Returns the number of instructions executed.
    fn icount(&self) -> u64;

    /// Returns the number of the CPU that executes the next instruction.
    fn running_cpu(&self) -> u32;

    /// Selects a CPU, by default the running one, and returns its number.
    fn select(&mut self, cpu: Option<u32>) -> Result<u32>;

    /// Moves forwards to a moment. Selects its CPU, and returns the number of that.
    fn move_to(&mut self, moment: Moment) -> Result<u32>;

    /// Returns the instruction set that the CPU is using, if Heddle can read its registers.
    fn architecture(&self) -> Option<Architecture>;

    /// Returns the registers that a state lists.
    fn registers(&self) -> Registers;

    /// Returns the next instruction, or an empty string if it cannot be disassembled.
    fn instruction(&mut self) -> String;

    /// Returns the address and the text of up to `count` instructions. They start at the next one by default.
    fn disassemble(&mut self, start: Option<u64>, count: usize) -> Vec<(u64, String)>;

    /// Reads memory. Reading the registers of a device may change that device.
    fn read(&mut self, range: MemoryRequest, symbols: &Symbols) -> Result<Vec<u8>>;

    /// Returns the CPU for expressions. `isolated` is [`Symbols::isolated_address`].
    fn guest(&mut self, isolated: Option<u64>) -> Result<Box<dyn Guest + '_>>;

    /// Unwinds the stack. For an architecture without an unwinder, returns only the innermost function.
    fn unwind(&mut self, symbols: &Symbols) -> Backtrace;

    /// Returns the physical address and the contents of each range of RAM and ROM.
    fn memory(&mut self) -> Result<Vec<(u64, Vec<u8>)>>;

    /// Returns the guest's clock in nanoseconds, if the emulator shows it.
    fn clock_ns(&self) -> Option<i64> {
        None
    }

    /// Returns the state of all devices and CPUs, if the emulator shows it.
    fn internals(&mut self) -> Option<Internals> {
        None
    }

    /// Returns whether a read has failed for a reason that another replay may not have.
    fn has_failed(&self) -> bool {
        false
    }

    /// Selects a CPU, and returns it like [`PausedMachine::guest`].
    fn guest_on(&mut self, cpu: Option<u32>, isolated: Option<u64>) -> Result<Box<dyn Guest + '_>> {
        self.select(cpu)?;
        self.guest(isolated)
    }
}

/// A point in the execution of a CPU.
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
    BeforeTrap(RawHit),
}

impl Moment {
    /// Returns the number of instructions before the point.
    pub fn icount(&self) -> u64 {
        match self {
            Moment::At { icount, .. } => *icount,
            Moment::BeforeTrap(trap) => trap.icount,
        }
    }

    /// Returns the CPU, unless it is whichever runs there.
    pub fn cpu(&self) -> Option<u32> {
        match self {
            Moment::At { cpu, .. } => *cpu,
            Moment::BeforeTrap(trap) => Some(trap.cpu.into()),
        }
    }
}

/// A range of guest memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryRequest {
    /// The address of the first byte.
    pub address: u64,
    /// The length in bytes. The caller must limit it, because that many bytes are allocated.
    pub bytes: u64,
    /// Whether the address is virtual rather than physical.
    pub is_virtual: bool,
}

/// The registers of a CPU.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Registers {
    /// The program counter.
    pub pc: u64,
    /// The stack pointer, if the CPU's conventions are known.
    pub sp: Option<u64>,
    /// The size of the CPU's words.
    pub word_bytes: u8,
    /// Whether a word starts with its most significant byte.
    pub is_big_endian: bool,
    /// The privilege mode, if the emulator names it.
    pub mode: Option<String>,
    /// The integer registers, and any others that hold one number if the emulator does not classify them.
    pub general: Vec<Register>,
    /// The control and status registers.
    pub csrs: Vec<Register>,
    /// The floating-point registers.
    pub floats: Vec<Register>,
    /// All registers as the emulator prints them, if it does.
    pub text: Option<String>,
}

/// The name and value of a register.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Register {
    /// The register's name.
    pub name: String,
    /// The register's value.
    pub value: Hex,
}

/// One part of the state that the digest covers, such as a hart, a device or RAM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Leaf {
    /// The hash of this part.
    pub hash: Hash,
    /// The fields of this part. They are omitted for memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

/// The parts of a machine's state that only the built-in machine shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Internals {
    /// The number of events replayed.
    pub event: u64,
    /// The digest of the whole state.
    pub digest: Hash,
    /// The parts of the state from which the digest is computed, by name.
    pub leaves: BTreeMap<String, Leaf>,
    /// All harts, in order.
    pub harts: Vec<HartSummary>,
}

/// A summary of one hart's state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HartSummary {
    /// The hart's number.
    pub hart: u32,
    /// The privilege mode.
    pub mode: String,
    /// The program counter.
    pub pc: Hex,
    /// Whether the hart is waiting for an interrupt.
    #[serde(rename = "waits")]
    pub is_waiting: bool,
}

/// Fails if a machine with `count` harts has no hart with this number.
pub(crate) fn check_hart(hart: usize, count: usize) -> Result<(), QueryError> {
    if hart < count {
        return Ok(());
    }
    let available = match count {
        1 => "one hart, number 0".to_string(),
        _ => format!("{count} harts, numbers 0 to {}", count.saturating_sub(1)),
    };
    Err(QueryError::Invalid(format!("--hart {hart}: the recording's machine has {available}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_hart_error_lists_the_valid_harts() {
        assert!(check_hart(0, 1).is_ok() && check_hart(7, 8).is_ok());
        let error = |hart, count| check_hart(hart, count).map_err(|error| error.to_string());
        assert_eq!(error(1, 1), Err("--hart 1: the recording's machine has one hart, number 0".into()));
        assert_eq!(error(3, 3), Err("--hart 3: the recording's machine has 3 harts, numbers 0 to 2".into()));
    }
}
