//! Moves a recording QEMU to the user's working directory once it has created the machine.
//!
//! QEMU starts in a scratch directory, so that the guest's files have the same relative names in every run. Paths
//! that arrive later, in monitor commands and semihosting requests, are the user's. The node names the directory in
//! `HEDDLE_TAP_DIRECTORY`.

use super::exported::symbol;
use super::libc::open64;
use super::{IOTHREAD, getenv, thread, unsetenv};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, AtomicPtr, Ordering};

unsafe extern "C" {
    fn access(path: *const c_char, mode: c_int) -> c_int;
    fn snprintf(to: *mut c_char, bytes: usize, format: *const c_char, ...) -> c_int;
    fn fchdir(fd: c_int) -> c_int;
    fn openat(directory: c_int, path: *const c_char, flags: c_int, ...) -> c_int;
}

const VARIABLE: &CStr = c"HEDDLE_TAP_DIRECTORY";
/// `O_RDONLY`, and `O_WRONLY | O_CREAT | O_TRUNC`.
pub const READ: c_int = 0;
pub const CREATE: c_int = 0o1101;
const AT_FDCWD: c_int = -100;
const F_OK: c_int = 0;
/// `O_WRONLY | O_RDWR | O_CREAT`.
const WRITE_FLAGS: c_int = 0o1 | 0o2 | 0o100;
const O_CLOEXEC: c_int = 0o2000000;
/// `O_PATH | O_CLOEXEC`.
const DIRECTORY_FLAGS: c_int = 0o10000000 | O_CLOEXEC;

/// The descriptor of the user's directory until QEMU has entered it, and otherwise -1.
static USER: AtomicI32 = AtomicI32::new(-1);
/// The descriptor of the scratch directory after QEMU has left it, and otherwise -1.
static SCRATCH: AtomicI32 = AtomicI32::new(-1);

/// Opens the user's directory, if the node has named one.
pub fn prepare() {
    // SAFETY: the variable's name and value are NUL-terminated.
    unsafe {
        let path = getenv(VARIABLE.as_ptr());
        if !path.is_null() {
            USER.store(open64(path, DIRECTORY_FLAGS, 0), Ordering::Relaxed);
            unsetenv(VARIABLE.as_ptr());
        }
    }
}

/// Enters the user's directory, unless QEMU is already there.
pub fn enter() {
    let user = USER.swap(-1, Ordering::Relaxed);
    if user >= 0 {
        // SAFETY: the path is NUL-terminated.
        unsafe {
            SCRATCH.store(open64(c".".as_ptr(), DIRECTORY_FLAGS, 0), Ordering::Relaxed);
            fchdir(user);
        }
    }
}

/// Opens the file `name` of the scratch directory. The name must be NUL-terminated.
pub unsafe fn open_in_scratch(name: *const c_char, flags: c_int) -> Option<c_int> {
    let scratch = Some(SCRATCH.load(Ordering::Relaxed)).filter(|fd| *fd >= 0).unwrap_or(AT_FDCWD);
    // SAFETY: the caller passes a NUL-terminated name.
    Some(unsafe { openat(scratch, name, flags, 0o600) }).filter(|fd| *fd >= 0)
}

/// Opens the file `KIND-ICOUNT-LOG_OFFSET` of the scratch directory, which belongs to the state that QEMU is saving or has loaded.
pub fn open_for_state(kind: &CStr, log_offset: u64, flags: c_int) -> Option<c_int> {
    let mut name = [0; 64];
    // SAFETY: this is the function's type. The arguments match the format, and the name ends with a NUL.
    unsafe {
        let icount = symbol::<extern "C" fn() -> u64>(c"replay_get_current_icount")?();
        snprintf(name.as_mut_ptr(), name.len(), c"%s-%lu-%lu".as_ptr(), kind.as_ptr(), icount, log_offset);
        open_in_scratch(name.as_ptr(), flags)
    }
}

/// Opens `path` in the scratch directory if it names one of the guest's files there, such as `file0`, because some
/// boards load a file again at each reset.
///
/// These files are links to the user's kernel and firmware, so they are never opened for writing. QEMU's block layer
/// gets the user's own file of that name, if there is one. Unlike a board's loader, it sets `O_CLOEXEC`.
pub unsafe fn reopen(path: *const c_char, flags: c_int) -> Option<c_int> {
    let scratch = SCRATCH.load(Ordering::Relaxed);
    if scratch < 0 || path.is_null() || flags & WRITE_FLAGS != 0 {
        return None;
    }
    // SAFETY: the caller passes a NUL-terminated path.
    let number = unsafe { CStr::from_ptr(path) }.to_bytes().strip_prefix(b"file")?;
    let is_numbered = !number.is_empty() && number.iter().all(u8::is_ascii_digit);
    // SAFETY: as above.
    unsafe {
        let is_users = || flags & O_CLOEXEC != 0 && access(path, F_OK) == 0;
        (is_numbered && !is_users()).then(|| open_in_scratch(path, flags))?
    }
}

/// Replaces GLib's `g_main_context_acquire`. QEMU's main thread first calls it when it enters the main loop, which
/// is after it has created the machine and before it runs a monitor command.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn g_main_context_acquire(context: *mut c_void) -> c_int {
    if USER.load(Ordering::Relaxed) >= 0 && thread() == IOTHREAD {
        enter();
    }
    super::virtio_input::resume();
    next!(c"g_main_context_acquire", fn(*mut c_void) -> c_int, context)
}
