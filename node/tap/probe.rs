//! Shows the node the arguments with which a wrapper script has started QEMU, and any scripts on the way.

use super::libc::{close, open64};
use super::{dlsym, getenv};
use core::ffi::{c_char, c_int};
use core::ptr::null_mut;

unsafe extern "C" {
    fn dprintf(fd: c_int, format: *const c_char, ...) -> c_int;
}

/// `O_WRONLY | O_APPEND`.
const APPEND: c_int = 0o2001;

/// Appends a NUL and one line for each argument, if the node has named a file. The arguments must be those of a constructor.
pub unsafe fn write_arguments(count: c_int, arguments: *const *const c_char) {
    // SAFETY: all strings are NUL-terminated. If the file cannot be opened, the other calls fail too.
    unsafe {
        let path = getenv(c"HEDDLE_TAP_ARGUMENTS".as_ptr());
        // Only glibc passes these arguments to a library's constructor.
        if path.is_null() || dlsym(null_mut(), c"gnu_get_libc_version".as_ptr()).is_null() {
            return;
        }
        let fd = open64(path, APPEND, 0);
        dprintf(fd, c"%c".as_ptr(), 0);
        for at in 1..count as usize {
            dprintf(fd, c"%s\n".as_ptr(), *arguments.add(at));
        }
        close(fd);
    }
}
