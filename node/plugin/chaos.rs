//! Reports each block that a recorded guest enters to the tap, which aims interrupts at rare code (`tap/chaos.rs`).

use crate::qemu::{self, Callback, Handle, NO_REGISTERS};
use core::ffi::CStr;

static mut REPORT: Option<Callback> = None;

/// Finds the tap. Returns the name of its function if that is missing.
pub fn start() -> Result<(), &'static CStr> {
    // SAFETY: this is the type that the tap declares, and QEMU has no vCPU thread yet.
    unsafe { REPORT = Some(qemu::symbol(c"heddle_tap_block")?) };
    Ok(())
}

/// Instruments a block, if [`start`] has been called.
pub fn instrument(block: Handle) {
    // SAFETY: the variable no longer changes, and QEMU is translating the block.
    unsafe {
        if let Some(report) = REPORT {
            let spread = (qemu::qemu_plugin_tb_vaddr(block) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let hash = (spread ^ spread >> 32) as Handle;
            qemu::qemu_plugin_register_vcpu_tb_exec_cb(block, report, NO_REGISTERS, hash);
        }
    }
}
