//! Records and replays the host calls that QEMU makes for a guest's semihosting requests.
//!
//! QEMU logs the exception that starts a request, but not the host's answer. This module replaces the C library's
//! functions that QEMU's vCPU thread calls to serve a request. While recording, it makes the call and adds the result
//! to the log ([`records`]). A replay takes the result from the log, and never touches the host's files, commands or
//! standard input.

pub mod elapsed;
mod handles;
pub mod records;
mod stdin;

use super::console::write_whole;
use super::exported::is_static;
use super::internals::IoVec;
use super::layout::Semihosting;
use super::output::{self, Kind};
use super::runtime::{errno, set_errno, thread_state};
use super::{File, VCPU, budget, directory, header, is_recording, libc};
use core::ffi::{CStr, c_char, c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};
use records::Call;

unsafe extern "C" {
    fn fileno(file: *mut File) -> c_int;
    fn asprintf(text: *mut *mut c_void, format: *const c_char, ...) -> c_int;
    fn free(text: *mut c_void);
}

/// The value of the header's semihosting field if the guest may use the host's files and commands.
const HOST_ACCESS: u64 = Semihosting::WithHostAccess as u64;
/// Marks the descriptor of a file that the guest has opened. In a replay, no real descriptor is behind the mark.
const GUEST_FILE: c_int = 1 << 30;
/// The mode that QEMU passes to `open` for a guest, even if the guest creates no file.
const GUEST_MODE: u32 = 0o644;
const STDIN: c_int = 0;
const STDOUT: c_int = 1;
const STDERR: c_int = 2;
const EPERM: c_int = 1;
const EINTR: c_int = 4;
const EAGAIN: c_int = 11;
/// The offset of `st_size` in `struct stat`, in 64-bit words.
const STAT_SIZE: usize = 6;
/// The number of log bytes after which the vCPU's time slice ends.
const LOG_BYTES_PER_SLICE: u64 = 16 << 10;

/// Looks up QEMU's semihosting code, if the guest uses it.
pub fn start() {
    if is_enabled() {
        handles::start();
        elapsed::start();
    }
}

fn access() -> u64 {
    header().map_or(0, |header| header.semihosting.load(Ordering::Relaxed))
}

fn is_enabled() -> bool {
    access() != 0
}

/// Ends the vCPU's time slice now and then. Call this for each byte of the log while recording.
///
/// A slice is counted in instructions, and lasts for minutes if many of them are requests. QEMU handles neither signals
/// nor monitor commands meanwhile.
pub fn log_written(offset: u64) {
    if offset.is_multiple_of(LOG_BYTES_PER_SLICE) && is_guest() {
        budget::kick();
    }
}

/// Returns whether the calling thread may be serving a request. The vCPU thread has identified itself by then,
/// because it has logged the request's exception.
fn is_guest() -> bool {
    is_enabled() && thread_state().kind.get() == VCPU
}

/// Returns whether `fd` belongs to the guest.
fn is_guest_fd(fd: c_int) -> bool {
    is_guest() && (fd >= GUEST_FILE || (STDIN..=STDERR).contains(&fd))
}

/// Returns the result of a call that QEMU also makes for itself, and that is therefore harmless without a record.
fn shared(call: Call, perform: impl FnOnce() -> i64) -> i64 {
    if !is_guest() {
        return perform();
    }
    if !is_recording() {
        return records::take(call, &mut []).unwrap_or_else(perform);
    }
    let result = perform();
    records::put(call, result, &[]);
    result
}

/// Returns the result of a call that names a host file or command. A replay never makes such a call.
fn privileged(call: Call, perform: impl FnOnce() -> i64) -> i64 {
    if !is_guest() {
        return perform();
    }
    if !is_recording() {
        return records::take(call, &mut []).unwrap_or_else(|| diverge());
    }
    shared(call, || {
        if access() != HOST_ACCESS {
            set_errno(EPERM);
            return -1;
        }
        directory::enter();
        perform()
    })
}

/// Returns the result of a call on the descriptor `fd`. `perform` gets the host's descriptor.
fn on_fd(call: Call, fd: c_int, perform: impl FnOnce(c_int) -> i64) -> i64 {
    match (is_guest_fd(fd), fd >= GUEST_FILE) {
        (false, _) => perform(fd),
        (true, false) => shared(call, || perform(fd)),
        (true, true) => privileged(call, || perform(fd - GUEST_FILE)),
    }
}

/// Ends a replay whose guest makes a call that is not in the log, as QEMU does for other missing events.
fn diverge() -> ! {
    crate::runtime::fail("Missing semihosting call in the replay log")
}

/// Writes all bytes, even if QEMU has made `fd` non-blocking. Returns their number, or -1.
fn write_all(fd: c_int, from: *const c_void, bytes: usize) -> i64 {
    let write =
        |rest: &IoVec| next!(c"write", fn(c_int, *const c_void, usize) -> isize, fd, rest.from, rest.bytes);
    write_whole(&IoVec { from, bytes }, write) as i64
}

/// Prints the guest's output on `fd`. Without host access, and so in every replay, all output goes to standard
/// output, which the node treats as the console.
fn print(fd: c_int, from: *const c_void, bytes: usize) -> i64 {
    if is_recording() {
        let has_own_streams = access() == HOST_ACCESS || !records::is_request_open();
        return shared(Call::Print, || write_all(if has_own_streams { fd } else { STDOUT }, from, bytes));
    }
    let Some(result) = records::take(Call::Print, &mut []) else { return write_all(fd, from, bytes) };
    let error = errno();
    write_all(STDOUT, from, bytes.min(result.max(0) as usize));
    set_errno(error);
    result
}

/// Calls `write`. If that records or replays a request, also reports the `bytes` bytes at `from` as the guest's output.
fn reported(kind: Kind, fd: c_int, from: *const c_void, bytes: usize, write: impl FnOnce() -> i64) -> i64 {
    let was_open = records::is_unanswered();
    let result = write();
    let error = errno();
    // QEMU's own messages, such as those of `-d in_asm`, reach these functions only if they are constants.
    if was_open && !records::is_unanswered() && !is_static(from) {
        // SAFETY: the caller passes a buffer of `bytes` bytes.
        let data = if bytes == 0 { &[] } else { unsafe { core::slice::from_raw_parts(from.cast(), bytes) } };
        output::report_write(kind, fd, data);
    }
    set_errno(error);
    result
}

/// Calls `perform`. If that is for the guest, also reports the request, whose two `arguments` must fit `format`.
unsafe fn requested(format: &CStr, arguments: [usize; 2], perform: impl FnOnce() -> i64) -> i64 {
    if !is_guest() {
        return perform();
    }
    let mut line = null_mut();
    // SAFETY: the caller guarantees the types, and the line is freed after its last use.
    unsafe {
        let bytes = asprintf(&raw mut line, format.as_ptr(), arguments[0], arguments[1]);
        assert!(bytes >= 0);
        let result = reported(Kind::Request, 0, line, bytes as usize, perform);
        let error = errno();
        free(line);
        set_errno(error);
        result
    }
}

/// Handles a `write` if it is the guest's.
pub fn write(fd: c_int, from: *const c_void, bytes: usize) -> Option<isize> {
    let written = match fd {
        _ if !is_guest_fd(fd) => return None,
        STDOUT | STDERR => reported(Kind::HostStream, fd, from, bytes, || print(fd, from, bytes)),
        _ => reported(Kind::HostFile, handles::of(fd), from, bytes, || {
            on_fd(Call::Write, fd, |fd| write_all(fd, from, bytes))
        }),
    };
    Some(written as isize)
}

/// Handles an `fwrite` of single bytes if it is the guest's. QEMU prints `SYS_WRITEC` and `SYS_WRITE0` this way.
pub unsafe fn fwrite(from: *const c_void, bytes: usize, file: *mut File) -> Option<usize> {
    // SAFETY: the caller passes an open stream.
    (is_guest() && unsafe { fileno(file) } == STDERR)
        .then(|| write(STDERR, from, bytes).unwrap_or(0).max(0) as usize)
}

/// Replaces `open64`. The function is variadic in C, but both supported hosts pass `mode` like a fixed argument.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: u32) -> c_int {
    // SAFETY: the caller passes a NUL-terminated path.
    let open = || unsafe { libc::open64(path, flags, mode) };
    if !is_guest() || mode != GUEST_MODE {
        // SAFETY: as above.
        return unsafe { directory::reopen(path, flags) }.unwrap_or_else(open);
    }
    let perform = || privileged(Call::Open, || open().into());
    // SAFETY: as above.
    let result = unsafe { requested(c"open %s with flags %#lo\n", [path as usize, flags as usize], perform) };
    // The mark is added after a replay has read the result, so that a crafted log cannot name one of QEMU's descriptors.
    match result as c_int {
        ..0 => -1,
        fd => fd | GUEST_FILE,
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn read(fd: c_int, to: *mut c_void, bytes: usize) -> isize {
    let read = |fd: c_int| next!(c"read", fn(c_int, *mut c_void, usize) -> isize, fd, to, bytes);
    if !is_guest_fd(fd) {
        return read(fd);
    }
    let call = if fd == STDIN { Call::Input } else { Call::Read };
    let buffer = match bytes {
        0 => &mut [],
        // SAFETY: the caller passes a buffer of `bytes` bytes.
        _ => unsafe { core::slice::from_raw_parts_mut(to.cast(), bytes) },
    };
    if !is_recording() {
        // QEMU copies as many bytes as the result says, so a crafted result must not exceed the buffer.
        return records::take(call, buffer).unwrap_or_else(|| diverge()).clamp(-1, bytes as i64) as isize;
    }
    let result = loop {
        let had_input = fd == STDIN && stdin::wait();
        // QEMU would repeat an interrupted read, but a request has only one record.
        let result = read(fd & !GUEST_FILE);
        // The serial port may have taken the input between the wait and the read.
        if result >= 0 || !(errno() == EINTR || (had_input && errno() == EAGAIN)) {
            break result;
        }
    };
    records::put(call, result as i64, &buffer[..result.max(0) as usize]);
    result
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(fd: c_int) -> c_int {
    on_fd(Call::Close, fd, |fd| libc::close(fd).into()) as c_int
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn lseek64(fd: c_int, offset: i64, whence: c_int) -> i64 {
    if let Some(found) = crate::disks::seek(fd, offset, whence) {
        return found;
    }
    let perform = || on_fd(Call::Seek, fd, |fd| libc::lseek64(fd, offset, whence));
    // SAFETY: the argument is a number.
    unsafe { requested(c"seek to %ld\n", [offset as usize, 0], perform) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn isatty(fd: c_int) -> c_int {
    on_fd(Call::IsTty, fd, |fd| next!(c"isatty", fn(c_int) -> c_int, fd).into()) as c_int
}

/// Calls `stat`, which fills `out`. Only the file's size is recorded, because the guest sees nothing else.
unsafe fn length(fd: c_int, out: *mut i64, stat: impl FnOnce(c_int) -> c_int) -> c_int {
    if !is_guest_fd(fd) {
        return stat(fd);
    }
    // SAFETY: `out` points to a `struct stat`.
    unsafe {
        let size = on_fd(Call::Length, fd, |fd| if stat(fd) == 0 { *out.add(STAT_SIZE) } else { -1 });
        *out.add(STAT_SIZE) = size;
        if size < 0 { -1 } else { 0 }
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fstat64(fd: c_int, out: *mut i64) -> c_int {
    let stat = |fd| next!(c"fstat64", fn(c_int, *mut i64) -> c_int, fd, out);
    // SAFETY: the caller passes a `struct stat`.
    unsafe { length(fd, out, stat) }
}

/// Replaces the function behind `fstat64` before glibc 2.33.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn __fxstat64(version: c_int, fd: c_int, out: *mut i64) -> c_int {
    let stat = |fd| next!(c"__fxstat64", fn(c_int, c_int, *mut i64) -> c_int, version, fd, out);
    // SAFETY: the caller passes a `struct stat`.
    unsafe { length(fd, out, stat) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn remove(path: *const c_char) -> c_int {
    let perform = || privileged(Call::Remove, || next!(c"remove", fn(*const c_char) -> c_int, path).into());
    // SAFETY: the caller passes a NUL-terminated path.
    unsafe { requested(c"remove %s\n", [path as usize, 0], perform) as c_int }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let rename = || next!(c"rename", fn(*const c_char, *const c_char) -> c_int, from, to).into();
    let perform = || privileged(Call::Rename, rename);
    // SAFETY: the caller passes NUL-terminated paths.
    unsafe { requested(c"rename %s to %s\n", [from as usize, to as usize], perform) as c_int }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn system(command: *const c_char) -> c_int {
    let perform =
        || privileged(Call::System, || next!(c"system", fn(*const c_char) -> c_int, command).into());
    // SAFETY: the caller passes a NUL-terminated command.
    unsafe { requested(c"run %s\n", [command as usize, 0], perform) as c_int }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(out: *mut c_long) -> c_long {
    let now = shared(Call::Time, || next!(c"time", fn(*mut c_long) -> c_long, null_mut()));
    // SAFETY: the caller passes null or a writable `time_t`.
    if let Some(out) = unsafe { out.as_mut() } {
        *out = now;
    }
    now
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock() -> c_long {
    shared(Call::Clock, || next!(c"clock", fn() -> c_long,))
}

/// Replaces `getpid`, whose result is part of the name that `SYS_TMPNAM` returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getpid() -> c_int {
    shared(Call::Pid, || next!(c"getpid", fn() -> c_int,).into()) as c_int
}
