//! A PowerPC's time base. Whenever a guest goes on, QEMU sets it off against the host's tick counter: each run of a guest
//! would begin at another time. For QEMU's main thread, which does so, the counter stands still; what remains is the
//! guest's own clock.

use super::runtime::thread_state;
use super::{Timespec, dlsym, getauxval, prctl, syscall};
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
/// Where the kernel's own code is mapped, which reads the clocks by the same counter, and more than it has.
const AT_SYSINFO_EHDR: core::ffi::c_ulong = 33;
const KERNELS_BYTES: u64 = 64 << 10;
const RDTSC: [u8; 2] = [0x0f, 0x31];
const RDTSCP: [u8; 3] = [0x0f, 0x01, 0xf9];
/// Of `ucontext_t`, in words: the registers begin there.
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

static STAND: AtomicBool = AtomicBool::new(false);

/// Lets the counter stand still for this thread and those that it starts, if this QEMU has a time base.
pub fn stand() {
    // SAFETY: the name is terminated; the handler has the signature that `SA_SIGINFO` asks for.
    unsafe {
        if dlsym(null_mut(), c"cpu_ppc_tb_init".as_ptr()).is_null() {
            return;
        }
        let action = Action {
            handler: trapped as *const c_void,
            mask: [0; 16],
            flags: SA_SIGINFO,
            restorer: null_mut(),
        };
        let is_set = sigaction(SIGSEGV, &action, null_mut()) == 0 && prctl(PR_SET_TSC, TSC_SIGSEGV) == 0;
        STAND.store(is_set, Ordering::Relaxed);
        thread_state().is_main.set(is_set);
    }
}

/// Any other thread's runs: it asks for the time alone.
pub fn go_on() {
    if STAND.load(Ordering::Relaxed) {
        // SAFETY: no memory is involved.
        unsafe { prctl(PR_SET_TSC, TSC_ENABLE) };
    }
}

/// The kernel's answer, where reading the clock by the counter would be trapped.
pub fn clock(clock: c_int, time: *mut Timespec) -> Option<c_int> {
    let is_main = thread_state().is_main.get();
    // SAFETY: the caller's time is its own to fill in.
    is_main.then(|| unsafe { syscall(SYS_CLOCK_GETTIME, c_long::from(clock), time) } as c_int)
}

/// Does what the trapped instruction would have done.
extern "C" fn trapped(_signal: c_int, _info: *const c_void, context: *mut u64) {
    // SAFETY: the kernel gives the registers of the thread that was stopped at this instruction.
    unsafe {
        let at = *context.add(RIP);
        let code = core::slice::from_raw_parts(at as *const u8, 3);
        let length = match code {
            _ if code.starts_with(&RDTSC) => 2,
            _ if code == RDTSCP => 3,
            _ => {
                // Another fault: it happens again, and ends the process as it would have.
                let action = Action { handler: null_mut(), mask: [0; 16], flags: 0, restorer: null_mut() };
                sigaction(SIGSEGV, &action, null_mut());
                return;
            }
        };
        let kernels = getauxval(AT_SYSINFO_EHDR);
        let ticks = if (kernels..kernels + KERNELS_BYTES).contains(&at) {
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
