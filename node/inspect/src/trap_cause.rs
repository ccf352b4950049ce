//! Explains the cause of a trap in the terms of the guest's architecture.

use crate::board::Board;
use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::instructions::InstructionSet;
use heddle_observe::trap_log::X86_SOFTWARE;
use heddle_proto::riscv;

/// The bits of a Cortex-M's CFSR, with their meanings. The two bits that only say whether an address is valid have none.
/// CFSR and HFSR keep the bits of earlier faults until the guest clears them.
const CFSR: [(u32, &str, &str); 20] = [
    (0, "IACCVIOL", "execution is not allowed"),
    (1, "DACCVIOL", "the MPU denies the access"),
    (3, "MUNSTKERR", "the MPU denies reading the exception frame"),
    (4, "MSTKERR", "the MPU denies writing the exception frame"),
    (5, "MLSPERR", "the MPU denies saving the floating-point registers"),
    (7, "MMARVALID", ""),
    (8, "IBUSERR", "bus error on fetching an instruction"),
    (9, "PRECISERR", "bus error on a data access"),
    (10, "IMPRECISERR", "bus error on an earlier data access"),
    (11, "UNSTKERR", "bus error on reading the exception frame"),
    (12, "STKERR", "bus error on writing the exception frame"),
    (13, "LSPERR", "bus error on saving the floating-point registers"),
    (15, "BFARVALID", ""),
    (16, "UNDEFINSTR", "undefined instruction"),
    (17, "INVSTATE", "jump to an address without the Thumb bit"),
    (18, "INVPC", "invalid exception return"),
    (19, "NOCP", "the floating-point unit is disabled or absent"),
    (20, "STKOF", "stack overflow"),
    (24, "UNALIGNED", "unaligned access"),
    (25, "DIVBYZERO", "division by zero"),
];
/// The bits of HFSR. FORCED means that another fault has escalated.
const HFSR: [(u32, &str, &str); 3] = [
    (1, "VECTTBL", "bus error on reading the vector table"),
    (30, "FORCED", ""),
    (31, "DEBUGEVT", "breakpoint without a debugger"),
];

const X86_EXCEPTIONS: [&str; 22] = [
    "divide error",
    "debug exception",
    "NMI",
    "breakpoint",
    "overflow",
    "bound range exceeded",
    "invalid opcode",
    "device not available",
    "double fault",
    "",
    "invalid TSS",
    "segment not present",
    "stack fault",
    "general protection fault",
    "page fault",
    "",
    "x87 error",
    "alignment check",
    "machine check",
    "SIMD error",
    "virtualization exception",
    "control protection fault",
];

/// The cause of a trap, as far as the emulator has reported it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(crate) text: Option<String>,
    /// The architecture's own number for the cause.
    pub(crate) value: Option<u64>,
    /// The address whose access has faulted.
    pub(crate) address: Option<u64>,
}

/// Explains a trap of a recording's guest.
pub(crate) fn explain(board: &Board, trap: &RawHit) -> Cause {
    let address = trap.has_address.then_some(trap.address);
    let (text, value) = match (board.instruction_set, trap.value) {
        (InstructionSet::Arm, Some(value)) if board.is_cortex_m => {
            (cortex_m(value as u32, trap.bytes, (value >> 32) as u32), Some(value & 0xffff_ffff))
        }
        (InstructionSet::Arm, value) if trap.bytes != 0 => (arm(trap.bytes, value), value),
        (InstructionSet::X86, Some(vector)) => (x86(vector, trap.bytes, trap.kind), Some(vector)),
        (set @ (InstructionSet::Riscv32 | InstructionSet::Riscv64), Some(cause)) => {
            let is_access = matches!(cause, 0 | 1 | 4..=7 | 12 | 13 | 15);
            return Cause {
                text: Some(riscv::trap_name(cause).into()),
                value: Some(if set == InstructionSet::Riscv32 {
                    cause >> 32 | cause & 0xffff_ffff
                } else {
                    cause
                }),
                address: address.filter(|address| is_access || *address != 0),
            };
        }
        _ => return Cause::default(),
    };
    Cause { text: Some(text), value, address }
}

fn cortex_m(number: u32, cfsr: u32, hfsr: u32) -> String {
    let names = ["", "Reset", "NMI", "HardFault", "MemManage", "BusFault", "UsageFault", "SecureFault"];
    let mut text = match number {
        1..=7 => names[number as usize].into(),
        11 => "SVCall".into(),
        12 => "DebugMonitor".into(),
        14 => "PendSV".into(),
        15 => "SysTick".into(),
        16.. => format!("IRQ {}", number - 16),
        _ => format!("exception {number}"),
    };
    let mut registers = vec![];
    for (register, value, bits) in [("CFSR", cfsr, &CFSR[..]), ("HFSR", hfsr, &HFSR[..])] {
        let set = || bits.iter().filter(move |(bit, ..)| value >> bit & 1 == 1);
        text.extend(
            set().filter(|(.., meaning)| !meaning.is_empty()).map(|(.., meaning)| format!(", {meaning}")),
        );
        let names = String::from_iter(set().map(|(_, name, _)| format!(" {name}")));
        registers.extend((value != 0).then(|| format!("{register} {value:#x}{names}")));
    }
    if registers.is_empty() { text } else { format!("{text} [{}]", registers.join(", ")) }
}

/// Explains QEMU's number for an exception of an Arm A or R profile, and its syndrome or fault status.
fn arm(kind: u32, status: Option<u64>) -> String {
    let name = match kind {
        1 => "undefined or trapped instruction",
        2 => "supervisor call",
        3 => "instruction abort",
        4 => "data abort",
        5 => "IRQ",
        6 => "FIQ",
        7 => "breakpoint",
        11 => "hypervisor call",
        12 => "hypervisor trap",
        13 => "secure monitor call",
        14 => "virtual IRQ",
        15 => "virtual FIQ",
        16 => "semihosting call",
        _ => "other exception",
    };
    let Some(syndrome) = status.filter(|status| matches!(status >> 26, 0x20 | 0x21 | 0x24 | 0x25)) else {
        return name.into();
    };
    let reason = match syndrome & 0x3f {
        0..=3 => "address size fault",
        4..=7 => "translation fault",
        8..=11 => "access flag fault",
        12..=15 => "permission fault",
        0x10..=0x17 => "external abort",
        0x21 => "alignment fault",
        _ => "fault",
    };
    let access = if kind != 4 {
        ""
    } else if syndrome & 0x40 == 0 {
        " on a read"
    } else {
        " on a write"
    };
    format!("{name}, {reason}{access}")
}

fn x86(vector: u64, error_code: u32, kind: Kind) -> String {
    let is_exception = kind == Kind::Exception && (error_code != X86_SOFTWARE || vector == 3);
    match X86_EXCEPTIONS.get(vector as usize).filter(|name| !name.is_empty() && (is_exception || vector == 2))
    {
        Some(name) if vector == 14 => {
            let access = if error_code & 0x10 != 0 {
                "fetch"
            } else if error_code & 2 != 0 {
                "write"
            } else {
                "read"
            };
            format!(
                "{name} on a {access}, {}",
                if error_code & 1 == 0 { "not mapped" } else { "not allowed" }
            )
        }
        Some(name) if !matches!(error_code, 0 | X86_SOFTWARE) => {
            format!("{name}, error code {error_code:#x}")
        }
        Some(name) => name.to_string(),
        None => format!("vector {vector:#x}"),
    }
}
