//! Replaces the C library's functions on an open stream. Each handles the log itself, and passes any other stream on.

use super::layout::Stage;
use super::semihosting::{self, records};
use super::{
    AT, END, EOF, File, HAS_RUN, IOTHREAD, IS_AT_EOF, LOG, MAP_BYTES, MARKED_NEXT, VCPU, append_all, cpus,
    final_state, header, is_log, is_recording, overlays, packets, pins, read_byte, sleep, thread, write,
};
use core::ffi::{c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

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
        if let Some(written) =
            (size == 1).then(|| unsafe { semihosting::fwrite(data, count, file) }).flatten()
        {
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

/// Replaces the variant of `fread` that `_FORTIFY_SOURCE` selects if the compiler knows the buffer's `capacity`. At
/// level 3, which Ubuntu uses, QEMU reads the data of input events in this way.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn __fread_chk(
    data: *mut c_void,
    capacity: usize,
    size: usize,
    count: usize,
    file: *mut File,
) -> usize {
    if is_log(file) && size.checked_mul(count).is_some_and(|bytes| bytes <= capacity) {
        // SAFETY: `data` has space for `size * count` bytes.
        return unsafe { fread(data, size, count, file) };
    }
    // If the buffer is too small, the C library aborts the program before it reads anything.
    next!(
        c"__fread_chk",
        fn(*mut c_void, usize, usize, usize, *mut File) -> usize,
        data,
        capacity,
        size,
        count,
        file
    )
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
    IS_AT_EOF.store(0, Ordering::Relaxed);
    sleep::log_moved();
    pins::log_moved();
    if !is_recording() {
        packets::state_loaded(at);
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
    at as c_long
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn feof(file: *mut File) -> c_int {
    if !is_log(file) {
        return next!(c"feof", fn(*mut File) -> c_int, file);
    }
    IS_AT_EOF.load(Ordering::Relaxed) as c_int
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferror(file: *mut File) -> c_int {
    if !is_log(file) {
        return next!(c"ferror", fn(*mut File) -> c_int, file);
    }
    0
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
