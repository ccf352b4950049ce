//! Replaces the other names under which a program can reach the C library's functions that the tap replaces.
//!
//! Which name QEMU imports depends on its compiler, its C library and their options. Each variant here calls the tap's
//! replacement. `stream.rs` reports any access to the log that is still missed.

use super::disks::{Buffer, pread64, preadv64, preadv64v2};
use super::semihosting::{__fxstat64, fstat64, lseek64, open64, read};
use super::sleep::{poll, ppoll};
use super::stream::{fread, fseek, ftell, fwrite, getc, putc};
use super::{EOF, File, fopen64, is_log};
use core::ffi::{c_char, c_int, c_long, c_ulong, c_void};
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

/// The flags `O_CREAT` and `__O_TMPFILE`, with which `open` needs a mode.
const NEEDS_MODE: c_int = 0o100 | 0o20000000;
/// The size of `struct pollfd`.
const POLL_BYTES: usize = 8;

/// Defines functions of the form `name | other name (parameters) -> result = call, if condition;`. If the condition is
/// false, the C library's own function of that name is called.
macro_rules! variants {
    ($($($name:ident)|+ ($($parameters:tt)*) -> $out:ty = $call:expr $(, if $condition:expr)?;)*) => {
        $(variants!(@each [$($name)+] ($($parameters)*) $out, $call, (true $(&& $condition)?));)*
    };
    (@each [$($name:ident)+] $parameters:tt $out:ty, $call:expr, $condition:tt) => {
        $(variants!(@one $name $parameters $out, $call, $condition);)+
    };
    (@one $name:ident ($($argument:ident: $kind:ty),*) $out:ty, $call:expr, ($condition:expr)) => {
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $kind),*) -> $out {
            if $condition {
                // SAFETY: the variant has the same requirements as the function that it calls.
                return unsafe { $call };
            }
            next!(c_name!($name), fn($($kind),*) -> $out, $($argument),*)
        }
    };
}

// Aliases, and the names with and without `_FILE_OFFSET_BITS=64`, which are the same on a 64-bit host.
variants! {
    fopen(path: *const c_char, mode: *const c_char) -> *mut File = fopen64(path, mode);
    fgetc | _IO_getc(file: *mut File) -> c_int = getc(file);
    fputc | _IO_putc(byte: c_int, file: *mut File) -> c_int = putc(byte, file);
    fseeko | fseeko64(file: *mut File, offset: c_long, whence: c_int) -> c_int = fseek(file, offset, whence);
    ftello | ftello64(file: *mut File) -> c_long = ftell(file);
    open(path: *const c_char, flags: c_int, mode: u32) -> c_int = open64(path, flags, mode);
    lseek(fd: c_int, offset: i64, whence: c_int) -> i64 = lseek64(fd, offset, whence);
    pread(fd: c_int, to: *mut u8, bytes: usize, offset: i64) -> isize = pread64(fd, to, bytes, offset);
    preadv(fd: c_int, list: *const Buffer, count: c_int, offset: i64) -> isize = preadv64(fd, list, count, offset);
    preadv2(fd: c_int, list: *const Buffer, count: c_int, offset: i64, flags: c_int) -> isize =
        preadv64v2(fd, list, count, offset, flags);
    fstat(fd: c_int, out: *mut i64) -> c_int = fstat64(fd, out);
    __fxstat(version: c_int, fd: c_int, out: *mut i64) -> c_int = __fxstat64(version, fd, out);
}

// The unlocked functions. Inlined, they call `__uflow` or `__overflow` if the stream's buffer is used up, as that of the
// log always is.
variants! {
    getc_unlocked | fgetc_unlocked | __uflow(file: *mut File) -> c_int = getc(file), if is_log(file);
    putc_unlocked | fputc_unlocked(byte: c_int, file: *mut File) -> c_int = putc(byte, file), if is_log(file);
    __overflow(file: *mut File, byte: c_int) -> c_int = putc(byte, file), if is_log(file) && byte != EOF;
    fread_unlocked(to: *mut c_void, size: usize, count: usize, file: *mut File) -> usize =
        fread(to, size, count, file), if is_log(file);
    fwrite_unlocked(from: *const c_void, size: usize, count: usize, file: *mut File) -> usize =
        fwrite(from, size, count, file);
}

// The functions that `_FORTIFY_SOURCE` selects. If their check fails, the C library aborts the program.
variants! {
    __fread_chk | __fread_unlocked_chk(to: *mut c_void, capacity: usize, size: usize, count: usize, file: *mut File) -> usize =
        fread(to, size, count, file), if is_log(file) && size.checked_mul(count).is_some_and(|bytes| bytes <= capacity);
    __read_chk(fd: c_int, to: *mut c_void, bytes: usize, capacity: usize) -> isize = read(fd, to, bytes), if bytes <= capacity;
    __pread_chk | __pread64_chk(fd: c_int, to: *mut u8, bytes: usize, offset: i64, capacity: usize) -> isize =
        pread64(fd, to, bytes, offset), if bytes <= capacity;
    __open_2 | __open64_2(path: *const c_char, flags: c_int) -> c_int = open64(path, flags, 0), if flags & NEEDS_MODE == 0;
    __poll_chk(fds: *mut c_void, count: c_ulong, time: c_int, capacity: usize) -> c_int =
        poll(fds, count, time), if count as usize <= capacity / POLL_BYTES;
    __ppoll_chk(fds: *mut c_void, count: c_ulong, time: *const c_void, signals: *const c_void, capacity: usize) -> c_int =
        ppoll(fds, count, time, signals), if count as usize <= capacity / POLL_BYTES;
}
