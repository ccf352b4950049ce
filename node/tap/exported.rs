//! QEMU's own functions. A build with modules exports them, as those of distributions do.

use super::dlsym;
use core::ffi::{CStr, c_int, c_void};
use core::mem::transmute_copy;
use core::ptr::null_mut;

/// Takes nothing of ours, whether the guest goes on, and its run state.
pub type Handler = extern "C" fn(*mut c_void, bool, c_int);

/// `T` must be the type of the symbol's address.
pub unsafe fn symbol<T>(name: &CStr) -> Option<T> {
    // SAFETY: the name is terminated, and the caller knows the type.
    unsafe {
        let found = dlsym(null_mut(), name.as_ptr());
        (!found.is_null()).then(|| transmute_copy(&found))
    }
}

/// Has the main thread call `handler` at each stop and start, while the vCPU is paused.
pub fn at_stop_and_start(handler: Handler) -> Option<()> {
    // SAFETY: QEMU declares it so.
    let add: extern "C" fn(Handler, *mut c_void) -> *mut c_void =
        unsafe { symbol(c"qemu_add_vm_change_state_handler")? };
    add(handler, null_mut());
    Some(())
}
