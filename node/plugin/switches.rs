//! Follows the switches between the guest's CPUs, which the tap reports (`tap/cpus.rs`).

use crate::qemu::{Handle, symbol};
use crate::registers::class_functions;
use crate::{blocks, cpus, runtime};
use core::ffi::CStr;
use core::mem::transmute;
use core::sync::atomic::{AtomicUsize, Ordering};

static GET_PC: AtomicUsize = AtomicUsize::new(0);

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

/// Returns the address of the next instruction of a CPU that is between two runs.
fn pc(cpu: Handle) -> Option<u64> {
    // SAFETY: this is the type of `get_pc`.
    unsafe {
        if GET_PC.load(Ordering::Relaxed) == 0 {
            let Some([get_pc, _]) = class_functions(cpu) else {
                runtime::fail(b"Heddle's plugin cannot read a CPU's program counter\n");
                return None;
            };
            GET_PC.store(get_pc, Ordering::Relaxed);
        }
        Some(transmute::<usize, Option<extern "C" fn(Handle) -> u64>>(GET_PC.load(Ordering::Relaxed))?(cpu))
    }
}
