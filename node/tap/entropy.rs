//! Keeps virtio-rng from asking for entropy when the guest resumes.
//!
//! At that moment, the device serves every buffer in its queue, even one that the guest has yet to announce. A recording and its
//! replays pause at different instructions, so they would make different requests.

use super::exported::{around_stop_and_start, is_static, symbol};
use super::has_device;
use super::internals::{Opaque, REQUEST_ENTROPY};
use super::layout::ENTROPY;
use super::runtime::SetOnce;
use core::ffi::{c_char, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

type Class = [AtomicPtr<c_void>; REQUEST_ENTROPY + 1];

struct Qemu {
    /// The backend's method for requests. QEMU drops a request while this is null.
    request: &'static AtomicPtr<c_void>,
    icount: extern "C" fn() -> u64,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Registers handlers before and after those of all devices. Returns `None` if the guest does not need them, or if this QEMU
/// lacks a symbol or has another layout.
pub fn ignore_resumes() -> Option<()> {
    has_device(ENTROPY).then_some(())?;
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        let class: extern "C" fn(*const c_char) -> Option<&'static Class> = symbol(c"object_class_by_name")?;
        let request = &class(c"rng-builtin".as_ptr())?[REQUEST_ENTROPY];
        let method = request.load(Ordering::Relaxed);
        let inherited = class(c"rng-backend".as_ptr())?[REQUEST_ENTROPY].load(Ordering::Relaxed);
        (inherited.is_null() && is_static(method)).then_some(())?;
        QEMU.set(Qemu { request, icount: symbol(c"replay_get_current_icount")? })?;
        around_stop_and_start(set_method, [null_mut(), method])
    }
}

extern "C" fn set_method(method: Opaque, is_running: bool, _state: c_int) {
    // A guest that starts from a saved state may be waiting for entropy.
    if let Some(qemu) = QEMU.get().filter(|qemu| is_running && (qemu.icount)() > 0) {
        qemu.request.store(method, Ordering::Relaxed);
    }
}
