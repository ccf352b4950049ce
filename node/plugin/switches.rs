//! Follows the switches between the guest's CPUs, which the tap reports (`tap/cpus.rs`).

use crate::api::{Handle, symbol};
use crate::registers::pc;
use crate::{blocks, cpus};
use core::ffi::CStr;

/// Starts to follow the switches. Returns the name of the tap's variable if that is missing.
pub fn start(first: u8) -> Result<(), &'static CStr> {
    cpus::set_running(first);
    // SAFETY: this is the type that the tap declares, and QEMU has no vCPU thread yet.
    unsafe { *symbol::<*mut extern "C" fn(Handle, Handle, u8)>(c"heddle_tap_on_switch")? = switching };
    Ok(())
}

extern "C" fn switching(from: Handle, to: Handle, number: u8) {
    let mut observed = blocks::state().and_then(|blocks| Some((blocks, pc(from)?, pc(to)?)));
    observed.iter_mut().for_each(|(blocks, from, _)| blocks.end_turn(*from));
    cpus::set_running(number);
    observed.iter_mut().for_each(|(blocks, _, to)| blocks.start_turn(*to));
}
