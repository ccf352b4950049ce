//! Follows the switches between the guest's CPUs, which the tap reports (`tap/cpus.rs`).

use crate::api::{Handle, symbol};
use crate::blocks::BLOCKS;
use crate::cpus;
use crate::registers::pc;
use core::ffi::CStr;

/// Starts to follow the switches. Returns the name of the tap's variable if that is missing.
pub fn start(first: u8) -> Result<(), &'static CStr> {
    cpus::set_running(first);
    // SAFETY: this is the type that the tap declares, and QEMU has no vCPU thread yet.
    unsafe { *symbol::<*mut extern "C" fn(Handle, Handle, u8)>(c"heddle_tap_on_switch")? = switching };
    Ok(())
}

extern "C" fn switching(from: Handle, to: Handle, number: u8) {
    BLOCKS.with(|blocks| {
        if let Some((from, to)) = pc(from).zip(pc(to)) {
            blocks.end_turn(from);
            cpus::set_running(number);
            blocks.start_turn(to);
        }
    });
    cpus::set_running(number);
}
