//! Keeps the parts of a RISC-V machine that QEMU's saved state omits.
//!
//! These are each hart's floating-point flags, and in earlier releases the offset of `mtime` and the pending timers. A timer's deadline
//! depends on the nanosecond at which the guest set it, so its register does not determine it. When QEMU saves a state, the tap writes
//! these parts to the file `omitted-ICOUNT-LOG_OFFSET` in the scratch directory, which `node/src/qemu/snapshot.rs` stores and restores:
//!
//! ```text
//! i64 harts | i64 offset of mtime | i64 flags of each hart | i64 deadline of each timer, or -1          all big-endian
//! ```
//!
//! The timers are those of the ACLINT, then those of each hart, and last that of the RTC.
//!
//! QEMU's main thread makes all calls, while the vCPU is paused.

mod parts;
mod rtc;

use super::directory::{CREATE, READ, open_for_state};
use super::disks::pread64;
use super::exported::{at_stop_and_start, symbol};
use super::header;
use super::internals::{Machine, Notifier, Opaque, WakeUps};
use super::libc::{close, pwrite64};
use super::runtime::{ReplayLocked, fail};
use core::ffi::c_int;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use parts::{Parts, VALUES_MAX};

const FILE: &core::ffi::CStr = c"omitted";
const MISMATCH: &str = "the snapshot's timers do not fit this QEMU's machine";

static PARTS: ReplayLocked<Option<Parts>> = ReplayLocked::new(None);
/// Whether QEMU has created a RISC-V machine.
static IS_READY: AtomicBool = AtomicBool::new(false);
/// The log offset of a loaded state whose file has yet to be read, or 0.
static LOADED_AT: AtomicU64 = AtomicU64::new(0);
/// Whether QEMU has loaded a state with a position in the log.
static HAS_LOADED: AtomicBool = AtomicBool::new(false);
/// Whether the latest of those had its file. If not, the machine may lack the omitted parts, and its states get no file either.
static HAD_FILE: AtomicBool = AtomicBool::new(false);

/// Registers the handlers. Returns `None` if this QEMU does not emulate RISC-V, or lacks a symbol.
pub fn keep_omitted_parts() -> Option<()> {
    static mut DONE: Notifier = Notifier { notify: machine_done, links: [null_mut(); 2] };
    static mut POLL: Notifier = Notifier { notify: before_commands, links: [null_mut(); 2] };
    // SAFETY: the address is not used. This is QEMU's main thread, and only QEMU accesses the notifiers.
    unsafe {
        symbol::<Opaque>(c"riscv_cpu_get_fflags")?;
        (Machine::get()?.qemu_add_machine_init_done_notifier)(&raw mut DONE);
        (WakeUps::get()?.main_loop_poll_add_notifier)(&raw mut POLL);
    }
    rtc::intercept_loading();
    at_stop_and_start(on_state_change)?;
    header()?.restores_omitted_parts.store(1, Ordering::Release);
    Some(())
}

unsafe extern "C" fn machine_done(_: *mut Notifier, _: Opaque) {
    // SAFETY: the guest has not started.
    unsafe { *PARTS.get() = Parts::find(rtc::is_intercepted()) };
    IS_READY.store(true, Ordering::Relaxed);
}

/// Completes a loaded state that the monitor or gdb reads without resuming the guest.
unsafe extern "C" fn before_commands(_: *mut Notifier, _: Opaque) {
    finish_loading();
}

extern "C" fn on_state_change(_: Opaque, _is_running: bool, _state: c_int) {
    finish_loading();
}

/// Writes the file for the state that QEMU is saving.
pub fn state_saved(log_offset: u64) {
    finish_loading();
    let is_exact = !HAS_LOADED.load(Ordering::Relaxed) || HAD_FILE.load(Ordering::Relaxed);
    // SAFETY: only this thread uses the parts, and the size is that of the values.
    unsafe {
        if let Some(parts) = (*PARTS.get()).as_ref().filter(|_| is_exact)
            && let Some(fd) = open_for_state(FILE, log_offset, CREATE)
        {
            let mut values = [[0; 8]; VALUES_MAX];
            let count =
                values.iter_mut().zip(parts.read()).map(|(to, value)| *to = value.to_be_bytes()).count();
            // After a failure the file is empty, and the snapshot goes without it.
            pwrite64(fd, values.as_ptr().cast(), 8 * count, 0);
            close(fd);
        }
    }
}

/// Notes that QEMU is loading a state. Its icount may not be loaded yet.
pub fn state_loaded(log_offset: u64) {
    if IS_READY.load(Ordering::Relaxed) {
        HAS_LOADED.store(true, Ordering::Relaxed);
        LOADED_AT.store(log_offset, Ordering::Relaxed);
    }
}

/// Restores the omitted parts, unless that is done. Returns whether the latest loaded state had them.
fn finish_loading() -> bool {
    if let log_offset @ 1.. = LOADED_AT.swap(0, Ordering::Relaxed) {
        let fd = open_for_state(FILE, log_offset, READ);
        HAD_FILE.store(fd.is_some(), Ordering::Relaxed);
        if let Some(fd) = fd {
            restore(fd).unwrap_or_else(|| fail(MISMATCH));
            close(fd);
        }
    }
    HAD_FILE.load(Ordering::Relaxed)
}

fn restore(fd: c_int) -> Option<()> {
    let mut values = [[0; 8]; VALUES_MAX + 1];
    // SAFETY: only this thread uses the parts, and the size is that of the buffer.
    unsafe {
        let parts = (*PARTS.get()).as_ref()?;
        let bytes = pread64(fd, values.as_mut_ptr().cast(), size_of_val(&values), 0);
        (bytes as usize == 8 * parts.read().count())
            .then(|| parts.write(values.into_iter().map(i64::from_be_bytes)))
    }
}
