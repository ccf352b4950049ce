//! Reports each block that a recorded guest enters to the tap, which aims interrupts and switches of CPUs at rare code (`tap/chaos.rs`).

use crate::api::{self, Callback, Handle, NO_REGISTERS};
use crate::global::Global;
use crate::qemu::{Info, Qemu};
use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, Ordering};
use heddle_observe::operands::Operand;

// SAFETY: only QEMU's callbacks use it.
static REPORTER: Global<Reporter> = unsafe { Global::new() };

struct Reporter {
    report: Callback,
    report_fragile: Callback,
    report_new: extern "C" fn(u32, u64),
    report_new_fragile: extern "C" fn(),
    qemu: Qemu,
}

/// Finds the functions of the tap and of QEMU. Returns the name of the first that is missing.
pub fn start(info: &Info) -> Result<(), &'static CStr> {
    // SAFETY: these are the types that the tap declares.
    unsafe {
        let is_reporting: &AtomicBool = api::symbol(c"heddle_tap_has_plugin")?;
        REPORTER.set(Reporter {
            report: api::symbol(c"heddle_tap_block")?,
            report_fragile: api::symbol(c"heddle_tap_fragile_block")?,
            report_new: api::symbol(c"heddle_tap_new_block")?,
            report_new_fragile: api::symbol(c"heddle_tap_new_fragile_block")?,
            qemu: Qemu::find(info, None)?,
        });
        is_reporting.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Instruments a block, if [`start`] has succeeded.
pub fn instrument(block: Handle) {
    REPORTER.with(|Reporter { report, report_fragile, report_new, report_new_fragile, qemu }| {
        // SAFETY: QEMU is translating this block.
        let register = |callback, data: u64| unsafe {
            api::qemu_plugin_register_vcpu_tb_exec_cb(block, callback, NO_REGISTERS, data as Handle)
        };
        let instructions = qemu.instructions(block);
        if instructions.iter().any(|instruction| qemu.may_corrupt_flags(instruction)) {
            report_new_fragile();
            return register(*report_fragile, 0);
        }
        let operands = qemu.operands(&instructions, false);
        let mask = |kinds: &[Operand]| -> u64 {
            operands
                .iter()
                .zip(0..64)
                .filter(|(operand, _)| kinds.contains(operand))
                .map(|(_, index)| 1 << index)
                .sum()
        };
        let accesses = mask(&[Operand::Memory, Operand::Frame]);
        let pc = instructions.first().map_or(0, |first| first.pc);
        let hash = (pc.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) | (pc >> 63 << 31);
        report_new(hash as u32, accesses | mask(&[Operand::Synchronizes]));
        register(*report, hash << 32 | u64::from(accesses as u32));
    });
}
