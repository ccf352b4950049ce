//! Parses the lines that QEMU logs with `-d int`. They are the only account of a trap's cause that every version gives
//! without a change to the guest's state.
//!
//! ```text
//! riscv_cpu_do_interrupt: hart:0, async:0, cause:0000000d, epc:0x80000010, tval:0x00000000, desc=load_page_fault
//!
//! Servicing hardware INT=0x20                     x86, for an interrupt
//!     12: v=0e e=0002 i=0 cpl=0 ... CR2=00000010  x86, except in real mode
//!
//! Taking exception 4 [Data Abort] on CPU 0        Arm
//! ...with ESR 0x25/0x96000045
//! ...taking pending nonsecure exception 3         Cortex-M
//! ```

use alloc::vec::Vec;

/// QEMU's numbers for the Arm exceptions that are interrupts.
const ARM_INTERRUPTS: [u64; 7] = [5, 6, 14, 15, 26, 27, 28];
/// QEMU's number for the return from a Cortex-M handler.
const CORTEX_M_RETURN: u64 = 8;
/// The `detail` of an x86 trap that an `int` instruction has caused.
pub const X86_SOFTWARE: u32 = 1 << 31;

/// One trap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Logged {
    /// Whether QEMU's replay log has an interrupt for the trap instead of an exception.
    pub is_interrupt: bool,
    /// Whether a Cortex-M has returned from a handler. If there is a cause too, it has gone on to another handler.
    pub is_return: bool,
    /// Whether QEMU itself has answered a semihosting or PSCI call on Arm.
    pub is_answered: bool,
    /// RISC-V's `mcause`, the x86 vector, the Arm syndrome or fault status, or the Cortex-M exception number.
    pub cause: Option<u64>,
    /// The x86 error code, or QEMU's number for an Arm exception.
    pub detail: u32,
    /// The address whose access has faulted, or RISC-V's trap value.
    pub address: Option<u64>,
}

/// Returns the traps in a piece of the log, which must start and end between two traps.
pub fn parse(text: &str) -> Vec<Logged> {
    let mut traps: Vec<Logged> = Vec::new();
    let mut is_servicing = false;
    for line in text.lines() {
        let hex = |prefix: &str| number_after(line, prefix, 16);
        if let Some(cause) = hex(", cause:") {
            let is_interrupt = hex("async:") == Some(1);
            let cause = Some(cause | u64::from(is_interrupt) << 63);
            traps.push(Logged { is_interrupt, cause, address: hex("tval:0x"), ..Logged::default() });
        } else if line.starts_with("Servicing ") || line.starts_with("SMM: enter") {
            traps.push(Logged { is_interrupt: true, cause: hex("INT=0x"), ..Logged::default() });
            is_servicing = line.starts_with("Servicing ");
        } else if let Some(vector) = hex(": v=") {
            let is_software = hex(" i=") == Some(1);
            let is_repeated = core::mem::take(&mut is_servicing)
                && traps.last().is_some_and(|last| last.cause == Some(vector));
            let detail = if is_software { X86_SOFTWARE } else { hex(" e=").unwrap_or(0) as u32 };
            let is_interrupt = vector == 2 && !is_software;
            let trap = Logged {
                is_interrupt,
                cause: Some(vector),
                detail,
                address: hex("CR2="),
                ..Logged::default()
            };
            traps.extend((!is_repeated).then_some(trap));
        } else if let Some(kind) = number_after(line, "Taking exception ", 10) {
            let is_interrupt = ARM_INTERRUPTS.contains(&kind);
            let is_return = kind == CORTEX_M_RETURN;
            traps.push(Logged { is_interrupt, is_return, detail: kind as u32, ..Logged::default() });
        } else if let Some(trap) = traps.last_mut().filter(|_| line.starts_with("...")) {
            let number = number_after(line, "secure exception ", 10);
            // QEMU also prints the stale syndrome of an earlier exception for an interrupt.
            let status = hex("/0x").or(hex("FSR 0x")).filter(|_| !trap.is_interrupt);
            trap.cause = number.or(status).or(trap.cause);
            trap.is_answered |=
                line.starts_with("...handling as semihosting") || line.starts_with("...handled as PSCI");
            trap.address = hex("FAR 0x").or(hex("fault address 0x")).or(trap.address);
        }
    }
    traps
}

fn number_after(line: &str, prefix: &str, radix: u32) -> Option<u64> {
    let digits = line.split_once(prefix)?.1.split(|c: char| !c.is_digit(radix)).next()?;
    u64::from_str_radix(digits, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_cause_and_address_on_each_architecture() {
        let fault =
            |cause, detail, address| Logged { cause: Some(cause), detail, address, ..Logged::default() };
        for (text, expected) in [
            (
                "f: hart:0, async:0, cause:0000000d, epc:0x80000010, tval:0x00000000, desc=x",
                fault(13, 0, Some(0)),
            ),
            (
                "check_exception old: 0xffffffff new 0xe\n 1: v=0e e=0002 i=0 cpl=0 CR2=0010\nCR0=1 CR2=0020",
                fault(14, 2, Some(16)),
            ),
            (
                "Servicing hardware INT=0x20\n 2: v=20 e=0000 i=0 cpl=0",
                Logged { is_interrupt: true, ..fault(32, 0, None) },
            ),
            (
                "Taking exception 4 [Data Abort]\n...with ESR 0x25/0x96000045\n...with FAR 0x8",
                fault(0x9600_0045, 4, Some(8)),
            ),
            (
                "Taking exception 8 [exit]\n...taking pending nonsecure exception 14",
                Logged { is_return: true, ..fault(14, 8, None) },
            ),
        ] {
            assert_eq!(parse(text), [expected], "{text}");
        }
    }
}
