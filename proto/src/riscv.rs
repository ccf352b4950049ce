//! The names of RISC-V's traps, which the built-in machine and the answers to queries share.

/// Returns the name of a 64-bit `mcause`.
pub fn trap_name(cause: u64) -> &'static str {
    match cause {
        0 => "instruction address misaligned",
        1 => "instruction access fault",
        2 => "illegal instruction",
        3 => "breakpoint",
        4 => "load address misaligned",
        5 => "load access fault",
        6 => "store address misaligned",
        7 => "store access fault",
        8..=11 => "environment call",
        12 => "instruction page fault",
        13 => "load page fault",
        15 => "store page fault",
        _ => match cause & !(1 << 63) {
            1 | 3 => "software interrupt",
            5 | 7 => "timer interrupt",
            9 | 11 => "external interrupt",
            _ => "interrupt",
        },
    }
}
