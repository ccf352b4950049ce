//! Finds the registers of a CPU that have changed since its previous instruction.

use super::x86::X86State;
use super::{Output, Site};
use crate::api::Named;
use crate::qemu::Qemu;
use crate::registers::{Registers, numbered};
use alloc::borrow::ToOwned;
use alloc::vec::Vec;
use core::ffi::c_void;
use heddle_observe::hits::number;
use heddle_observe::instructions::{InstructionSet, without_x86_prefixes};
use heddle_observe::trace::{REGISTER_BYTES_MAX, Record};

/// Arm's bits for IT blocks and branch targets, which QEMU updates only between blocks.
const ARM_LAZY_BITS: u32 = 0x0600_fc00;

/// The distance from the number of `st0` to that of `fstat`.
const X87_STATUS: u64 = 9;

/// The system registers that are traced. Reading others can have effects, or gives the time.
const ARM_SYSTEM: &str = "ELR_EL1 ELR_EL2 ELR_EL3 ESR_EL1 ESR_EL2 ESR_EL3 FAR_EL1 FAR_EL2 FAR_EL3 SPSR_EL1 \
    SPSR_EL2 SPSR_EL3 SP_EL0 TPIDR_EL0 DFSR DFAR IFSR IFAR";
const RISCV_SYSTEM: &str = "priv mstatus mepc mcause mtval mtvec mscratch medeleg mie sepc scause stval stvec sscratch \
    satp vstart vxsat vxrm vl vtype";

struct Register {
    number: u64,
    /// Whether integer instructions can change the register. The others are read only after other instructions.
    is_integer: bool,
    /// The bits of the first four bytes that are not traced.
    ignored_bits: u32,
    value: Vec<u8>,
}

pub struct CpuState {
    instruction_set: InstructionSet,
    is_a64: bool,
    registers: Vec<Register>,
    x86: Option<X86State>,
    /// The number of `st0` in QEMU 7.2, which does not count x87's registers from the top of their stack.
    unrotated_stack: Option<u64>,
    /// Whether the CPU's previous instruction can have changed only integer registers.
    was_integer: bool,
    /// Whether the current step has read all registers.
    has_read_all: bool,
}

impl CpuState {
    /// Declares the registers of the running CPU in the trace.
    pub fn new(qemu: &Qemu, is_cortex_m: bool, reader: &mut Registers, output: &mut Output) -> CpuState {
        let set = qemu.instruction_set;
        let all = reader.list(set, is_cortex_m, ARM_SYSTEM);
        let is_a64 = all.first().is_some_and(|first| first.name == "x0") && set == InstructionSet::Arm;
        let x86 = (set == InstructionSet::X86).then(|| X86State::find(qemu, reader, &all)).flatten();
        let integer_count = match set {
            InstructionSet::X86 => {
                all.iter().position(|register| register.name == "gs").map_or(0, |at| at + 1)
            }
            _ => 32 + 2 * usize::from(is_a64),
        };
        let mut registers = Vec::new();
        for Named { number, name } in all.iter().filter(|register| is_traced(set, register)) {
            if reader.read_whole(*number).len() <= REGISTER_BYTES_MAX {
                output.push(Record::Name(name.as_bytes()));
                registers.push(Register {
                    number: *number,
                    is_integer: *number < integer_count as u64,
                    ignored_bits: match name.as_str() {
                        "cpsr" | "xpsr" => ARM_LAZY_BITS,
                        // Only later versions of QEMU add the virtualization mode.
                        "priv" => !3,
                        _ => 0,
                    },
                    value: Vec::new(),
                });
            }
        }
        if let Some(x86) = &x86 {
            output.push(Record::Name(b"top_of_stack"));
            output.push(Record::Name(b"eflags"));
            (0..x86.vector_count())
                .for_each(|index| output.push(Record::Name((numbered("ymm", index as u8) + "h").as_bytes())));
        }
        let stack = all.iter().find(|register| register.name == "st0").filter(|_| reader.is_qemu_7);
        CpuState {
            unrotated_stack: stack.map(|first| first.number),
            instruction_set: set,
            is_a64,
            registers,
            x86,
            was_integer: false,
            has_read_all: false,
        }
    }

    /// Adds the changed registers to the trace. After an event, a trap may have changed any of them.
    pub fn record(&mut self, next: &Site, has_event: bool, reader: &mut Registers, output: &mut Output) {
        self.has_read_all = has_event || !self.was_integer;
        self.was_integer = is_integer(self.instruction_set, self.is_a64, next.bytes());
        for (index, register) in self.registers.iter_mut().enumerate() {
            if !register.is_integer && !self.has_read_all {
                continue;
            }
            let mut number = register.number;
            if let Some(first) = self.unrotated_stack.filter(|first| (*first..first + 8).contains(&number)) {
                let top = reader.read_whole(first + X87_STATUS).get(1).map_or(0, |status| status >> 3);
                number = first + (number - first + u64::from(top)) % 8;
            }
            let mut value = reader.read_whole(number);
            let status;
            if let (1.., Some(bytes)) = (register.ignored_bits, value.first_chunk()) {
                status = (u32::from_le_bytes(*bytes) & !register.ignored_bits).to_le_bytes();
                value = &status;
            }
            if value != register.value {
                value.clone_into(&mut register.value);
                output.push(Record::Register { index: index as u16, value });
            }
        }
    }

    /// Adds the error code that x86 has pushed for an exception, as if it were a register. QEMU does not report that store.
    pub fn record_error_code(&self, qemu: &Qemu, reader: &mut Registers, output: &mut Output) {
        let mut value = [0; 4];
        if let Some(x86) = &self.x86
            && qemu.read(number(reader.read(x86.stack_pointer), false), &mut value).is_some()
        {
            output.push(Record::Register { index: self.registers.len() as u16, value: &value });
        }
    }

    /// Like [`CpuState::record`], for the registers of x86 that QEMU's gdb server lacks.
    pub fn record_x86(
        &mut self,
        next: &Site,
        caller: *const c_void,
        dynamic: Option<u32>,
        output: &mut Output,
    ) {
        let first = self.registers.len() + 1;
        let report = |index: usize, value: &[u8]| {
            output.push(Record::Register { index: (first + index) as u16, value })
        };
        if let (Some(x86), Some(dynamic)) = (&mut self.x86, dynamic) {
            x86.changes(next, caller, dynamic, self.has_read_all, report);
        }
    }
}

/// Returns whether a register has a defined value within a block, and whether reading it is harmless.
fn is_traced(set: InstructionSet, Named { number, name }: &Named) -> bool {
    let is_in = |list: &str| list.split_ascii_whitespace().any(|listed| listed == name);
    match set {
        InstructionSet::X86 => !is_in("rip eip eflags cr8") && !name.starts_with("ymm"),
        InstructionSet::Arm => name != "pc" && (name.starts_with(char::is_lowercase) || is_in(ARM_SYSTEM)),
        InstructionSet::Riscv32 | InstructionSet::Riscv64 => {
            let is_vector = name.strip_prefix('v').is_some_and(|number| number.parse::<u8>().is_ok());
            *number < 32 || name.starts_with('f') || is_vector || is_in(RISCV_SYSTEM)
        }
        InstructionSet::Other => false,
    }
}

/// Returns whether an instruction is known to change only general registers, segment selectors and flags.
fn is_integer(set: InstructionSet, is_a64: bool, bytes: &[u8]) -> bool {
    match (set, bytes) {
        (InstructionSet::X86, _) => match without_x86_prefixes(bytes) {
            // Conditional moves, jumps and sets; nop; imul; movzx and movsx.
            [0x0f, second, ..] => {
                matches!(second, 0x40..=0x4f | 0x80..=0x9f | 0x1f | 0xaf | 0xb6 | 0xb7 | 0xbe | 0xbf)
            }
            // Vector prefixes, x87, and loads of a segment's base.
            [0x62 | 0xc4 | 0xc5 | 0xd5 | 0x9b | 0xd8..=0xdf | 0x8e | 0xcf, ..] => false,
            _ => true,
        },
        // Immediate and register operations, loads and stores of general registers, and branches.
        (InstructionSet::Arm, &[_, _, _, top]) if is_a64 => {
            top & 0x1c == 0x10 || top & 0x0c == 0x08 || (top & 0x1c == 0x14 && !matches!(top, 0xd4..=0xd7))
        }
        (InstructionSet::Riscv32 | InstructionSet::Riscv64, &[low, _, _, _]) => {
            matches!(
                low & 0x7f,
                0x03 | 0x13 | 0x17 | 0x1b | 0x23 | 0x2f | 0x33 | 0x37 | 0x3b | 0x63 | 0x67 | 0x6f
            )
        }
        // These two functions include the compressed loads of floating-point registers.
        (InstructionSet::Riscv32, &[_, high]) => !matches!(high >> 5, 1 | 3),
        (InstructionSet::Riscv64, &[_, high]) => high >> 5 != 1,
        _ => false,
    }
}
