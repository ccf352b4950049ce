//! Follows the switches between the guest's CPUs, which the tap reports (`tap/cpus.rs`).

use crate::qemu::{Handle, symbol};
use crate::{blocks, cpus, runtime};
use core::ffi::CStr;
use core::mem::transmute;
use core::sync::atomic::{AtomicUsize, Ordering};

/// The values of `gdb_read_register` in the class of a CPU. The word before it is `get_pc`, which QEMU does not export.
const REGISTER_READERS: [&CStr; 4] = [
    c"x86_cpu_gdb_read_register",
    c"aarch64_cpu_gdb_read_register",
    c"arm_cpu_gdb_read_register",
    c"riscv_cpu_gdb_read_register",
];
/// The number of words of a `CPUClass` among which that function lies.
const CLASS_WORDS: usize = 40;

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
    // SAFETY: an object starts with a pointer to its class, and the search stays within a `CPUClass`.
    unsafe {
        if GET_PC.load(Ordering::Relaxed) == 0 {
            let class = *cpu.cast::<&[usize; CLASS_WORDS]>();
            let readers = REGISTER_READERS.map(|name| symbol::<usize>(name).ok());
            let Some(pair) = class.windows(2).find(|pair| readers.contains(&Some(pair[1]))) else {
                runtime::fail(b"Heddle's plugin cannot read a CPU's program counter\n");
                return None;
            };
            GET_PC.store(pair[0], Ordering::Relaxed);
        }
        Some(transmute::<usize, Option<extern "C" fn(Handle) -> u64>>(GET_PC.load(Ordering::Relaxed))?(cpu))
    }
}
