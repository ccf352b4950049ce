//! Reports each block that a recorded guest enters to the tap, which aims interrupts at rare code (`tap/chaos.rs`).

use crate::observe::operands::Operand;
use crate::qemu::{self, Callback, Handle, Info, NO_REGISTERS, Qemu};
use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, Ordering};

static mut STATE: Option<Reporter> = None;

struct Reporter {
    report: Callback,
    must_not_count: &'static AtomicBool,
    qemu: Qemu,
}

/// Finds the functions of the tap and of QEMU. Returns the name of the first that is missing.
pub fn start(info: &Info) -> Result<(), &'static CStr> {
    // SAFETY: these are the types that the tap declares, and QEMU has no vCPU thread yet.
    unsafe {
        let is_reporting: &AtomicBool = qemu::symbol(c"heddle_tap_has_plugin")?;
        STATE = Some(Reporter {
            report: qemu::symbol(c"heddle_tap_block")?,
            must_not_count: qemu::symbol(c"heddle_tap_must_not_count")?,
            qemu: Qemu::find(info)?,
        });
        is_reporting.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Instruments a block, if [`start`] has succeeded.
pub fn instrument(block: Handle) {
    let state = &raw mut STATE;
    // SAFETY: only the vCPU thread translates blocks, and QEMU is translating this one.
    unsafe {
        let Some(Reporter { report, must_not_count, qemu }) = &mut *state else { return };
        let instructions = qemu.instructions(block);
        if instructions.iter().any(|instruction| qemu.may_corrupt_flags(instruction)) {
            must_not_count.store(true, Ordering::Relaxed);
        }
        let operands = qemu.operands(&instructions, false);
        let is_shared = |(operand, _): &(&Operand, u32)| matches!(operand, Operand::Memory | Operand::Frame);
        let accesses: u64 = operands.iter().zip(0..32).filter(is_shared).map(|(_, index)| 1 << index).sum();
        let hash =
            (instructions.first().map_or(0, |first| first.pc) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        qemu::qemu_plugin_register_vcpu_tb_exec_cb(
            block,
            *report,
            NO_REGISTERS,
            (hash << 32 | accesses) as Handle,
        );
    }
}
