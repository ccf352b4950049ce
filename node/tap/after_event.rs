//! Calls the tap's modules directly after QEMU has run an asynchronous event, such as a completed disk request.
//!
//! QEMU has no hook for that, but it frees each event as soon as it has run it.

use super::exported::function_bytes;
use super::internals::{EVENT_LOOPS, Opaque};
use super::is_recording;
use core::ffi::c_void;
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

/// The address and size of the function that runs the events. The size is 0 until [`watch`] is called.
static LOOP: AtomicUsize = AtomicUsize::new(0);
static LOOP_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The hook that does a device's deferred work.
pub static DEVICE: Hook = Hook(AtomicPtr::new(null_mut()));
/// The hook that queues input. It runs second, because the device's work may queue events of its own.
pub static INPUT: Hook = Hook(AtomicPtr::new(null_mut()));

/// A function to call after each event, or null.
pub struct Hook(AtomicPtr<c_void>);

/// Calls `function` after each event, with QEMU's locks held. Returns `None` if this QEMU does not export the function
/// that runs the events.
pub fn watch(hook: &Hook, function: unsafe fn()) -> Option<()> {
    let code = function_bytes(EVENT_LOOPS[usize::from(!is_recording())])?;
    hook.0.store(function as Opaque, Ordering::Release);
    LOOP.store(code.start, Ordering::Relaxed);
    LOOP_BYTES.store(code.len(), Ordering::Release);
    Some(())
}

/// Replaces GLib's `g_free`. Passes its own return address to [`free_for`] as a second argument.
#[unsafe(no_mangle)]
#[unsafe(naked)]
pub unsafe extern "C" fn g_free(at: Opaque) {
    #[cfg(target_arch = "x86_64")]
    core::arch::naked_asm!("mov rsi, [rsp]", "jmp {}", sym free_for);
    #[cfg(not(target_arch = "x86_64"))]
    core::arch::naked_asm!("mov x1, x30", "b {}", sym free_for);
}

/// Frees memory for the code at address `caller`.
unsafe extern "C" fn free_for(at: Opaque, caller: usize) {
    next!(c"g_free", fn(Opaque) -> (), at);
    if LOOP_BYTES.load(Ordering::Acquire) > caller.wrapping_sub(LOOP.load(Ordering::Relaxed)) {
        for hook in [&DEVICE, &INPUT] {
            let function = hook.0.load(Ordering::Acquire);
            if !function.is_null() {
                // SAFETY: `watch` has stored such a function, and QEMU runs events with its locks held.
                unsafe { transmute::<Opaque, unsafe fn()>(function)() };
            }
        }
    }
}
