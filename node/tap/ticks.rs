//! Makes the PowerPC time base deterministic.
//!
//! Whenever the guest resumes, QEMU adjusts the time base by the host's tick counter (TSC), so every run
//! would start at a different time. This module makes the counter read as zero on QEMU's main thread, which
//! does the adjustment. The time base then depends only on the guest's own clock.

use super::exported::symbol;
use super::runtime::thread_state;
use super::{Timespec, getauxval, prctl, syscall};
use core::ffi::{c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, Ordering};

unsafe extern "C" {
    fn sigaction(signal: c_int, new: *const Action, old: *mut Action) -> c_int;
}

const SIGSEGV: c_int = 11;
const SA_SIGINFO: c_int = 4;
const PR_SET_TSC: c_int = 26;
const TSC_ENABLE: c_int = 1;
const TSC_SIGSEGV: c_int = 2;
const SYS_CLOCK_GETTIME: c_long = 228;
/// The `getauxval` key for the address of the vDSO. The vDSO's clock functions also read the tick counter,
/// and must get its real value.
const AT_SYSINFO_EHDR: core::ffi::c_ulong = 33;
/// An upper bound for the size of the vDSO.
const VDSO_BYTES_MAX: u64 = 64 << 10;
const RDTSC: [u8; 2] = [0x0f, 0x31];
const RDTSCP: [u8; 3] = [0x0f, 0x01, 0xf9];
/// The offset of the registers in `ucontext_t`, in 64-bit words.
const REGISTERS: usize = 5;
const RDX: usize = REGISTERS + 12;
const RAX: usize = REGISTERS + 13;
const RIP: usize = REGISTERS + 16;

#[repr(C)]
struct Action {
    handler: *const c_void,
    mask: [u64; 16],
    flags: c_int,
    restorer: *const c_void,
}

static IS_FROZEN: AtomicBool = AtomicBool::new(false);

/// Traps reads of the tick counter on this thread and the threads that it starts. Does nothing unless this
/// QEMU emulates PowerPC.
pub fn freeze() {
    // SAFETY: the name is NUL-terminated, and the handler has the signature that `SA_SIGINFO` requires.
    unsafe {
        if symbol::<usize>(c"cpu_ppc_tb_init").is_none() {
            return;
        }
        let action = Action {
            handler: trapped as *const c_void,
            mask: [0; 16],
            flags: SA_SIGINFO,
            restorer: null_mut(),
        };
        let is_set = sigaction(SIGSEGV, &action, null_mut()) == 0 && prctl(PR_SET_TSC, TSC_SIGSEGV) == 0;
        IS_FROZEN.store(is_set, Ordering::Relaxed);
        thread_state().is_main.set(is_set);
    }
}

/// Stops trapping reads of the tick counter on the calling thread. This is safe for every thread but the main
/// thread, because those threads use the counter only to read clocks.
pub fn unfreeze() {
    if IS_FROZEN.load(Ordering::Relaxed) {
        // SAFETY: this `prctl` takes no pointers.
        unsafe { prctl(PR_SET_TSC, TSC_ENABLE) };
    }
}

/// Reads a clock with a system call if this thread's tick counter is trapped. Returns `None` on other
/// threads.
pub fn clock(clock: c_int, time: *mut Timespec) -> Option<c_int> {
    let is_main = thread_state().is_main.get();
    // SAFETY: the caller passes a writable `timespec`.
    is_main.then(|| unsafe { syscall(SYS_CLOCK_GETTIME, c_long::from(clock), time) } as c_int)
}

/// Handles `SIGSEGV` by emulating the trapped `rdtsc` or `rdtscp`.
extern "C" fn trapped(_signal: c_int, _info: *const c_void, context: *mut u64) {
    // SAFETY: the kernel passes the registers of the interrupted thread.
    unsafe {
        let at = *context.add(RIP);
        let code = core::slice::from_raw_parts(at as *const u8, 3);
        let length = match code {
            _ if code.starts_with(&RDTSC) => 2,
            _ if code == RDTSCP => 3,
            _ => {
                // This is a real fault. Restore the default action, so that it ends the process when it
                // recurs.
                let action = Action { handler: null_mut(), mask: [0; 16], flags: 0, restorer: null_mut() };
                sigaction(SIGSEGV, &action, null_mut());
                return;
            }
        };
        let vdso = getauxval(AT_SYSINFO_EHDR);
        let ticks = if (vdso..vdso + VDSO_BYTES_MAX).contains(&at) {
            prctl(PR_SET_TSC, TSC_ENABLE);
            let ticks = core::arch::x86_64::_rdtsc();
            prctl(PR_SET_TSC, TSC_SIGSEGV);
            ticks
        } else {
            0
        };
        *context.add(RAX) = ticks & u64::from(u32::MAX);
        *context.add(RDX) = ticks >> 32;
        *context.add(RIP) = at + length;
    }
}
