//! The two released forms of a [`State`]: one for the built-in machine, and one for QEMU.

use super::{MemoryDump, State};
use crate::paused::{HartSummary, Leaf, Register};
use heddle_proto::Hash;
use heddle_proto::query::tasks::Task;
use heddle_proto::query::{Frame, Hex};
use serde::Serialize;
use std::collections::BTreeMap;

/// A state in the form that suits its emulator.
pub enum View {
    /// The form with the machine's internals.
    Builtin(MachineState),
    /// The form with the emulator's own text.
    Qemu(QemuState),
}

impl From<State> for View {
    fn from(state: State) -> View {
        let State { icount, cpu, running_cpu, registers, instruction, task, backtrace, memory, .. } = state;
        let has_several = state.cpus > 1;
        let pc = Hex(registers.pc);
        match state.internals {
            Some(internals) => View::Builtin(MachineState {
                icount,
                event: internals.event,
                virtual_ns: state.clock_ns.unwrap_or(0),
                mode: registers.mode.unwrap_or_default(),
                pc,
                instruction,
                task,
                registers: registers.general,
                csrs: registers.csrs,
                floats: registers.floats,
                digest: internals.digest,
                leaves: internals.leaves,
                memory,
                backtrace,
                smp: has_several.then_some(Harts {
                    selected: cpu,
                    running: running_cpu,
                    harts: internals.harts,
                }),
            }),
            None => View::Qemu(QemuState {
                icount,
                hart: has_several.then_some(cpu),
                running_hart: has_several.then_some(running_cpu),
                pc,
                instruction,
                task,
                registers: registers.general,
                register_dump: registers.text.unwrap_or_default(),
                backtrace,
                memory,
            }),
        }
    }
}

/// The state of the machine at one icount.
///
/// Registers and addresses are serialized as hexadecimal strings, because JSON numbers cannot hold 64 bits.
#[derive(Clone, Debug, Serialize)]
pub struct MachineState {
    /// The number of instructions executed.
    pub icount: u64,
    /// The number of events replayed.
    pub event: u64,
    /// The guest's clock in nanoseconds.
    pub virtual_ns: i64,
    /// The privilege mode of the selected hart.
    pub mode: String,
    /// The program counter of the selected hart.
    pub pc: Hex,
    /// The disassembled instruction at the program counter.
    pub instruction: String,
    /// The task that the selected CPU runs, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<Task>,
    /// The integer registers.
    pub registers: Vec<Register>,
    /// The control and status registers.
    pub csrs: Vec<Register>,
    /// The floating-point registers.
    pub floats: Vec<Register>,
    /// The digest of the whole state.
    pub digest: Hash,
    /// The parts of the state from which the digest is computed, by name.
    pub leaves: BTreeMap<String, Leaf>,
    /// The requested memory.
    pub memory: Option<MemoryDump>,
    /// The stack of the selected hart, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The overview of all harts, if the machine has more than one.
    #[serde(flatten)]
    pub smp: Option<Harts>,
}

/// The overview of a machine with several harts.
#[derive(Clone, Debug, Serialize)]
pub struct Harts {
    /// The hart whose registers the state contains.
    #[serde(rename = "hart")]
    pub selected: u32,
    /// The hart that has the current time slice.
    #[serde(rename = "turn")]
    pub running: u32,
    /// All harts, in order.
    pub harts: Vec<HartSummary>,
}

/// The state of a QEMU guest at one icount.
#[derive(Clone, Debug, Serialize)]
pub struct QemuState {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU that the state describes, if the guest has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hart: Option<u32>,
    /// The CPU that executes the next instruction, if the guest has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub running_hart: Option<u32>,
    /// The program counter.
    pub pc: Hex,
    /// The disassembled instruction at the program counter, if QEMU can disassemble it.
    pub instruction: String,
    /// The task that the selected CPU runs, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<Task>,
    /// The registers that hold one number.
    pub registers: Vec<Register>,
    /// All registers, as QEMU's monitor prints them.
    pub register_dump: String,
    /// The stack, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
    /// The requested memory.
    pub memory: Option<MemoryDump>,
}
