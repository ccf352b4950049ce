//! Replaces the C library's functions on an open stream. Each handles the log itself, and passes any other stream on.
//!
//! The log's `FILE` has neither a file nor a buffer. If QEMU uses it through a function that the tap does not replace, the C
//! library calls [`bypassed`] at once, before QEMU can lose or misread a byte.

use super::layout::Stage;
use super::runtime::fail;
use super::semihosting::{self, records};
use super::{
    AT, END, EOF, File, HAS_RUN, IOTHREAD, LOG, MAP_BYTES, MARKED_NEXT, VCPU, append_all, cpus, final_state,
    header, is_log, is_recording, overlays, packets, pins, read_byte, riscv, sleep, thread, write,
};
use core::ffi::{c_char, c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

unsafe extern "C" {
    fn fopencookie(cookie: *mut c_void, mode: *const c_char, callbacks: Callbacks) -> *mut File;
    fn setvbuf(file: *mut File, buffer: *mut c_char, mode: c_int, bytes: usize) -> c_int;
}

/// `_IONBF`.
const UNBUFFERED: c_int = 2;
/// `_IO_EOF_SEEN`, a bit of the first field of a `FILE`. The inlined `feof_unlocked` reads it, so it is part of glibc's ABI.
const AT_END: c_int = 0x10;

/// `cookie_io_functions_t`.
#[repr(C)]
struct Callbacks {
    read: extern "C" fn() -> !,
    write: extern "C" fn() -> !,
    seek: extern "C" fn() -> !,
    close: Option<extern "C" fn() -> c_int>,
}

/// Creates the `FILE` for the log, or returns null. `mode` must be NUL-terminated.
pub unsafe fn create_log(mode: *const c_char) -> *mut File {
    let callbacks = Callbacks { read: bypassed, write: bypassed, seek: bypassed, close: None };
    // SAFETY: the callbacks ignore their arguments, and the stream is checked before it is used.
    unsafe {
        let file = fopencookie(null_mut(), mode, callbacks);
        if !file.is_null() {
            setvbuf(file, null_mut(), UNBUFFERED, 0);
        }
        file
    }
}

/// Tells the node that QEMU has accessed the log without the tap, and ends QEMU.
extern "C" fn bypassed() -> ! {
    header().inspect(|header| header.is_bypassed.store(1, Ordering::Release));
    fail("QEMU used a function on its replay log that Heddle's tap library does not replace")
}

/// Sets what `feof` and its variants return for the log.
pub fn set_at_end(is_at_end: bool) {
    // SAFETY: the stream is null or open, and the replay lock guards it.
    if let Some(flags) = unsafe { LOG.load(Ordering::Relaxed).cast::<c_int>().as_mut() } {
        *flags = if is_at_end { *flags | AT_END } else { *flags & !AT_END };
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn putc(byte: c_int, file: *mut File) -> c_int {
    if !is_log(file) {
        return next!(c"putc", fn(c_int, *mut File) -> c_int, byte, file);
    }
    write(byte as u8);
    c_int::from(byte as u8)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fwrite(data: *const c_void, size: usize, count: usize, file: *mut File) -> usize {
    if !is_log(file) {
        // SAFETY: the caller passes an open stream.
        let written = (size == 1).then(|| unsafe { semihosting::fwrite(data, count, file) });
        if let Some(written) = written.flatten() {
            return written;
        }
        return next!(
            c"fwrite",
            fn(*const c_void, usize, usize, *mut File) -> usize,
            data,
            size,
            count,
            file
        );
    }
    let bytes = size.saturating_mul(count);
    if bytes > 0 {
        // QEMU writes only the data of an event in this way, such as input or a packet, and never its header.
        records::end_request();
        // SAFETY: `data` holds `size * count` bytes.
        append_all(unsafe { core::slice::from_raw_parts(data.cast(), bytes) });
    }
    count
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn getc(file: *mut File) -> c_int {
    if !is_log(file) {
        return next!(c"getc", fn(*mut File) -> c_int, file);
    }
    records::skip();
    pins::filter(read_byte())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fread(data: *mut c_void, size: usize, count: usize, file: *mut File) -> usize {
    if !is_log(file) {
        return next!(c"fread", fn(*mut c_void, usize, usize, *mut File) -> usize, data, size, count, file);
    }
    for at in 0..size.saturating_mul(count) {
        match read_byte() {
            EOF => return at / size.max(1),
            // SAFETY: `data` has space for `size * count` bytes.
            byte => unsafe { *data.cast::<u8>().add(at) = byte as u8 },
        }
    }
    count
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fseek(file: *mut File, offset: c_long, whence: c_int) -> c_int {
    if !is_log(file) {
        return next!(c"fseek", fn(*mut File, c_long, c_int) -> c_int, file, offset, whence);
    }
    let base = match whence {
        0 => 0,
        1 => AT.load(Ordering::Relaxed),
        _ if is_recording() => END.load(Ordering::Relaxed),
        _ => MAP_BYTES.load(Ordering::Relaxed),
    };
    let at = base.saturating_add_signed(offset);
    AT.store(at, Ordering::Relaxed);
    set_at_end(false);
    sleep::log_moved();
    pins::log_moved();
    if !is_recording() {
        packets::state_loaded(at);
        riscv::state_loaded(at);
    }
    cpus::snapshot_at(at);
    // A seek discards what QEMU has read ahead. Force a new mark, which records the thread that accesses the
    // next byte.
    MARKED_NEXT.store(u64::MAX, Ordering::Relaxed);
    if is_recording() && END.load(Ordering::Relaxed) == 0 {
        // QEMU begins by seeking past the header, which it writes last.
        END.store(at, Ordering::Relaxed);
        if let Some(header) = header() {
            header.consumed.store(at, Ordering::Relaxed);
            header.log_offset.store(at, Ordering::Release);
        }
    }
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftell(file: *mut File) -> c_long {
    if !is_log(file) {
        return next!(c"ftell", fn(*mut File) -> c_long, file);
    }
    // QEMU is saving a snapshot, which must not separate a request from its record.
    records::end_request();
    let at = AT.load(Ordering::Relaxed);
    cpus::snapshot_at(at);
    packets::state_saved(at);
    riscv::state_saved(at);
    at as c_long
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fclose(file: *mut File) -> c_int {
    if is_log(file) {
        LOG.store(null_mut(), Ordering::Release);
        if let Some(header) = header() {
            header.stage.store(Stage::Closed as u32, Ordering::Release);
        }
        if is_recording() && thread() == VCPU {
            overlays::flush();
        }
        if HAS_RUN.load(Ordering::Relaxed) && [VCPU, IOTHREAD].contains(&thread()) {
            // A recording has gone back to write the header.
            AT.fetch_max(END.load(Ordering::Relaxed), Ordering::Relaxed);
            final_state::report();
        }
        super::queued_events::log_closed();
    }
    next!(c"fclose", fn(*mut File) -> c_int, file)
}
