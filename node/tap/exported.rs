//! Looks up QEMU's own functions and variables. A QEMU built with module support exports them, and distributions build it
//! that way. In any other QEMU, they are in the symbol table, unless it is stripped.

use super::dlsym;
use super::symbol_table::{self, Binding, Library, dl_iterate_phdr};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::mem::transmute_copy;
use core::ptr::null_mut;

unsafe extern "C" {
    fn dladdr(at: *const c_void, info: *mut [usize; 4]) -> c_int;
    fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void;
}

/// `RTLD_LAZY | RTLD_NOLOAD`.
const IF_LOADED: c_int = 5;

/// QEMU's `VMChangeStateHandler`. Its arguments are an unused pointer, whether the guest is running, and the
/// run state.
pub type Handler = extern "C" fn(*mut c_void, bool, c_int);

/// Returns the address of QEMU's function or variable `name`. The caller must pass the symbol's pointer type as `T`.
pub unsafe fn symbol<T>(name: &CStr) -> Option<T> {
    let found = exported(name).or_else(|| symbol_table::find(name, Binding::Global))?;
    // SAFETY: the caller guarantees the type.
    Some(unsafe { transmute_copy(&found) })
}

/// Like [`symbol`], but also accepts a local symbol, as link-time optimization leaves in a QEMU without modules. The compiler
/// may have specialized such a function for its callers, so this is only for a few that are known to stay as declared.
pub unsafe fn symbol_or_local<T>(name: &CStr) -> Option<T> {
    // SAFETY: the caller guarantees the type.
    unsafe { symbol(name).or_else(|| Some(transmute_copy(&symbol_table::find(name, Binding::Local)?))) }
}

/// Provides [`symbol`] to Heddle's plugin. Returns null if QEMU has no such symbol.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn heddle_tap_symbol(name: *const c_char) -> *mut c_void {
    // SAFETY: the caller passes a NUL-terminated name.
    unsafe { symbol(CStr::from_ptr(name)).unwrap_or(null_mut()) }
}

/// Returns the address of a symbol that QEMU or one of its modules exports.
pub fn exported(name: &CStr) -> Option<usize> {
    // SAFETY: `name` is NUL-terminated.
    unsafe {
        let mut found = dlsym(null_mut(), name.as_ptr());
        let mut module: *mut c_void = null_mut();
        if found.is_null() && dl_iterate_phdr(open_accelerator, (&raw mut module).cast()) != 0 {
            found = dlsym(module, name.as_ptr());
        }
        (!found.is_null()).then_some(found as usize)
    }
}

/// Opens `library` if it is the module in which QEMU 7.2 has a part of TCG for x86 guests. Returns 1 if it is.
unsafe extern "C" fn open_accelerator(library: &Library, _: usize, module: *mut c_void) -> c_int {
    // SAFETY: the path is NUL-terminated, and `module` points to a pointer.
    unsafe {
        let module = &mut *module.cast::<*mut c_void>();
        if CStr::from_ptr(library.path).to_bytes().windows(11).any(|part| part == b"/accel-tcg-") {
            *module = dlopen(library.path, IF_LOADED);
        }
        (!module.is_null()).into()
    }
}

/// Returns whether `address` lies in the executable or in a library, as a constant does.
pub fn is_static(address: *const c_void) -> bool {
    // SAFETY: `dladdr` writes only a `Dl_info`.
    unsafe { dladdr(address, &mut [0; 4]) != 0 }
}

/// Returns the address of the first pointer that equals `wanted`, among the `words` readable ones from `start` on.
pub unsafe fn find_word(
    start: *mut *mut c_void,
    words: usize,
    wanted: *mut c_void,
) -> Option<*mut *mut c_void> {
    // SAFETY: the caller guarantees that the words are readable.
    unsafe { (0..words).map(|word| start.add(word)).find(|word| **word == wanted) }
}

/// Registers `handler`. QEMU's main thread calls it whenever the guest stops or resumes, while the vCPU is
/// paused.
pub fn at_stop_and_start(handler: Handler) -> Option<()> {
    // SAFETY: this is the type that QEMU declares.
    let add: extern "C" fn(Handler, *mut c_void) -> *mut c_void =
        unsafe { symbol_or_local(c"qemu_add_vm_change_state_handler")? };
    add(handler, null_mut());
    Some(())
}

/// Like [`at_stop_and_start`], but QEMU calls `handler` after the devices' handlers when the guest resumes, and before them
/// when it stops.
pub fn closest_to_running(handler: Handler) -> Option<()> {
    add_with_priority(handler, null_mut(), c_int::MAX)
}

/// Like [`at_stop_and_start`], but QEMU calls `handler` both before and after all other handlers. When the guest resumes, the
/// calls get `arguments` in their order.
pub fn around_stop_and_start(handler: Handler, arguments: [*mut c_void; 2]) -> Option<()> {
    add_with_priority(handler, arguments[0], c_int::MIN)?;
    add_with_priority(handler, arguments[1], c_int::MAX)
}

fn add_with_priority(handler: Handler, argument: *mut c_void, priority: c_int) -> Option<()> {
    // SAFETY: this is the type that QEMU declares.
    let add: extern "C" fn(Handler, *mut c_void, c_int) -> *mut c_void =
        unsafe { symbol(c"qemu_add_vm_change_state_handler_prio")? };
    add(handler, argument, priority);
    Some(())
}
