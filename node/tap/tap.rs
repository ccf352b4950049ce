//! The tap: a small library that is preloaded into QEMU. It replaces the C library's stream functions for one
//! file, the record/replay log, so it sees every byte of the log and the thread that writes or reads it.
//!
//! The tap and the node communicate through the ring file (see [`layout`]).
//!
//! While recording, QEMU writes no log file. The bytes go into the byte ring, and QEMU blocks when the ring
//! is full. During a replay, QEMU reads the log file, and the tap reports the offset and the
//! reading thread. While it follows a growing log, QEMU reads from the byte ring, and blocks until the node has
//! fed the next byte. The tap relies on QEMU's replay lock to serialize all access to the log.
//!
//! The tap uses only functions that glibc 2.17 has, which rules out the standard library (see
//! `node/build.rs`). Nothing here may allocate or fail on the hot path.
#![no_std]
// Every exported function replaces the C library's function of the same name, and has its safety requirements.
#![allow(clippy::missing_safety_doc)]

use core::ffi::{CStr, c_char, c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use layout::{Freeze, Header, MAGIC, PAGE, PROGRAM_BYTES, Stage, TapMode, VERSION};
use libc::{close, lseek64, open64};
use semihosting::{getpid, records};

type File = c_void;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn getenv(name: *const c_char) -> *mut c_char;
    fn unsetenv(name: *const c_char) -> c_int;
    fn mmap64(at: *mut c_void, len: usize, prot: c_int, flags: c_int, fd: c_int, offset: i64) -> *mut c_void;
    fn readlink(path: *const c_char, out: *mut c_char, len: usize) -> isize;
    fn prctl(option: c_int, ...) -> c_int;
    fn usleep(microseconds: u32) -> c_int;
    fn kill(pid: c_int, signal: c_int) -> c_int;
    fn syscall(number: c_long, ...) -> c_long;
    fn _exit(code: c_int) -> !;
    fn strcmp(a: *const c_char, b: *const c_char) -> c_int;
    fn strncmp(a: *const c_char, b: *const c_char, len: usize) -> c_int;
    fn strrchr(text: *const c_char, byte: c_int) -> *mut c_char;
    fn strncpy(to: *mut c_char, from: *const c_char, len: usize) -> *mut c_char;
    fn getauxval(kind: core::ffi::c_ulong) -> core::ffi::c_ulong;
}

const RTLD_NEXT: *mut c_void = -1isize as *mut c_void;
/// glibc has no `gettid` function before version 2.30.
const SYS_GETTID: c_long = if cfg!(target_arch = "x86_64") { 186 } else { 178 };
const PR_GET_NAME: c_int = 16;
const PR_SET_PDEATHSIG: c_int = 1;
const SIGKILL: c_int = 9;
const READ_WRITE: c_int = 2;
const PROT_READ: c_int = 1;
const PROT_READ_WRITE: c_int = 3;
const MAP_SHARED: c_int = 1;
const EOF: c_int = -1;
/// The maximum length of the executable's path, without the terminating NUL.
const PROGRAM_BYTES_MAX: usize = PROGRAM_BYTES - 1;
const AT_EXECFN: core::ffi::c_ulong = 31;

#[repr(C)]
pub struct Timespec {
    seconds: c_long,
    nanoseconds: c_long,
}

const VCPU: u8 = 0;
const IOTHREAD: u8 = 1;
const OTHER: u8 = 2;
/// The QMP monitor's thread, which never accesses the log.
const MONITOR: u8 = 3;
const CLOCK_MONOTONIC: c_int = 1;
/// How long a thread sleeps before it checks again whether the node has fed more of a growing log.
const FEED_POLL_MICROSECONDS: u32 = 5000;

/// The mapped ring file, or null. It is at least one page long, and stays mapped until the process exits.
static RING: AtomicPtr<u8> = AtomicPtr::new(null_mut());
/// QEMU's `FILE` for the log. It is a real stream, so no other stream can have the same address.
static LOG: AtomicPtr<File> = AtomicPtr::new(null_mut());
/// The memory-mapped log during a replay. For a growing log, this is the byte ring, and the length is unlimited.
static MAP: AtomicPtr<u8> = AtomicPtr::new(null_mut());
static MAP_BYTES: AtomicU64 = AtomicU64::new(0);
/// The current offset of the log stream. Heddle's plugin reads it to notice that QEMU has handled an event.
#[unsafe(export_name = "heddle_tap_log_offset")]
static AT: AtomicU64 = AtomicU64::new(0);
/// The offset just past the last byte written.
static END: AtomicU64 = AtomicU64::new(0);
/// The thread named in the latest mark. A mark is an entry that tells the node which thread accesses the log
/// from a given offset on.
static MARKED: AtomicU64 = AtomicU64::new(u64::MAX);
/// The log offset just past the latest access. If the same thread continues at this offset, no new mark is
/// written.
static MARKED_NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
/// Whether the vCPU thread has accessed the log, which shows that QEMU has created the whole machine.
static HAS_RUN: AtomicBool = AtomicBool::new(false);

/// Returns the header of the ring file, or `None` if the file is not mapped.
fn header() -> Option<&'static Header> {
    // SAFETY: the file stays mapped until the process exits, and is at least one page long.
    unsafe { RING.load(Ordering::Relaxed).cast::<Header>().as_ref() }
}

/// Identifies the calling thread. QEMU names its TCG thread because the node passes `-name debug-threads=on`.
fn thread() -> u8 {
    let known = &runtime::thread_state().kind;
    if known.get() != u8::MAX {
        return known.get();
    }
    let mut name = [0u8; 16];
    // SAFETY: `name` has the 16 bytes that `PR_GET_NAME` needs, and the other calls take no pointers.
    let is_main = unsafe {
        prctl(PR_GET_NAME, name.as_mut_ptr());
        c_long::from(getpid()) == syscall(SYS_GETTID)
    };
    let is_tcg = name.windows(3).any(|part| part == b"TCG");
    let is_monitor = name.starts_with(b"IO mon");
    let found = match (is_main, is_tcg, is_monitor) {
        (true, _, _) => IOTHREAD,
        (_, true, _) => VCPU,
        (_, _, true) => MONITOR,
        _ => OTHER,
    };
    known.set(found);
    if found != IOTHREAD {
        ticks::unfreeze();
    }
    found
}

/// Attributes the events that `write` logs to another thread, because that thread handles them in a replay.
fn on_behalf_of<T>(other: u8, write: impl FnOnce() -> T) -> T {
    let own = thread();
    runtime::thread_state().kind.set(other);
    let result = write();
    runtime::thread_state().kind.set(own);
    result
}

/// Records that `thread` accesses the log at `offset`, unless it also accessed the previous byte.
fn mark(offset: u64, thread: u8) {
    let thread = u64::from(thread);
    let is_same = MARKED.load(Ordering::Relaxed) == thread && MARKED_NEXT.load(Ordering::Relaxed) == offset;
    MARKED_NEXT.store(offset + 1, Ordering::Relaxed);
    if is_same {
        return;
    }
    MARKED.store(thread, Ordering::Relaxed);
    if thread == u64::from(VCPU) {
        HAS_RUN.store(true, Ordering::Relaxed);
    }
    push_mark(offset << 8 | thread);
}

/// Appends an entry to the mark ring. The caller holds the replay lock.
fn push_mark(entry: u64) {
    let Some(Header { byte_capacity, mark_capacity, marks_written, marks_consumed, .. }) = header() else {
        return;
    };
    let count = marks_written.load(Ordering::Relaxed);
    while count - marks_consumed.load(Ordering::Acquire) >= mark_capacity.load(Ordering::Relaxed) {
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(200) };
    }
    let slot = (count % mark_capacity.load(Ordering::Relaxed)) as usize;
    let at = PAGE + byte_capacity.load(Ordering::Relaxed) as usize + slot * 8;
    // SAFETY: the offset is aligned and inside the mark ring, which stays mapped until the process exits.
    let mark = unsafe { &*RING.load(Ordering::Relaxed).add(at).cast::<AtomicU64>() };
    mark.store(entry, Ordering::Relaxed);
    marks_written.store(count + 1, Ordering::Release);
}

/// Returns the address of the C library's function `name`, and caches it in `slot`.
fn real(slot: &AtomicPtr<c_void>, name: &CStr) -> *mut c_void {
    let found = slot.load(Ordering::Relaxed);
    if !found.is_null() {
        return found;
    }
    // SAFETY: `name` is NUL-terminated.
    let found = unsafe { dlsym(RTLD_NEXT, name.as_ptr()) };
    slot.store(found, Ordering::Relaxed);
    found
}

/// Calls the C library's version of a function that the tap replaces.
macro_rules! next {
    ($name:expr, fn($($kind:ty),*) -> $out:ty, $($argument:expr),*) => {{
        static SLOT: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
        let found = crate::real(&SLOT, $name);
        // SAFETY: the C library's function of this name has this signature.
        unsafe { core::mem::transmute::<*mut c_void, unsafe extern "C" fn($($kind),*) -> $out>(found)($($argument),*) }
    }};
}

/// Returns an identifier as a C string.
macro_rules! c_name {
    ($name:ident) => {
        const {
            match core::ffi::CStr::from_bytes_with_nul(concat!(stringify!($name), "\0").as_bytes()) {
                Ok(name) => name,
                Err(_) => panic!("an identifier has no NUL"),
            }
        }
    };
}

mod actions;
mod after_event;
mod blockers;
mod budget;
mod chaos;
mod chardev;
mod condition;
mod console;
mod cpus;
mod deadlock;
mod debugger;
mod devices;
mod directory;
mod disks;
mod entropy;
mod exported;
mod final_state;
mod heap;
mod idle;
mod initial_ram;
mod input;
mod internals;
// Only the node uses some of the variants.
#[allow(dead_code)]
#[path = "../src/qemu/process/ring/layout.rs"]
mod layout;
mod libc;
mod loaded_timers;
mod logged_commands;
mod main_lock;
mod memory_tags;
mod monitor;
mod output;
mod overlays;
mod own_records;
mod packets;
mod paused;
mod pins;
mod probe;
mod queued_events;
mod reset;
mod riscv;
mod runtime;
mod semihosting;
mod sleep;
mod slices;
mod stream;
mod symbol_table;
#[cfg(target_arch = "x86_64")]
mod ticks;
mod user_network;
mod variants;
mod virtio_input;
mod wake;
/// The tick counter can be trapped only on x86-64 hosts.
#[cfg(not(target_arch = "x86_64"))]
mod ticks {
    pub fn freeze() {}
    pub fn unfreeze() {}
    pub fn clock(_clock: super::c_int, _time: *mut super::Timespec) -> Option<super::c_int> {
        None
    }
}

fn is_log(file: *mut File) -> bool {
    let log = LOG.load(Ordering::Relaxed);
    !log.is_null() && file == log
}

fn is_recording() -> bool {
    header().is_some_and(|header| header.mode.load(Ordering::Relaxed) == TapMode::Record as u32)
}

/// Returns the number of the CPU whose turn it is.
fn running_cpu() -> u8 {
    header().map_or(0, |header| header.running_cpu.load(Ordering::Relaxed) as u8)
}

fn is_following() -> bool {
    header().is_some_and(|header| header.mode.load(Ordering::Relaxed) == TapMode::Follow as u32)
}

/// Returns whether the node wants the guest's idle time skipped, and the tap has not given up on that.
fn skips_idle_time() -> bool {
    header().is_some_and(|header| header.skips_idle_time.load(Ordering::Relaxed) != 0)
}

/// Returns whether the node has reported one of `devices`, which are bits of the header's field of that name.
fn has_device(devices: u64) -> bool {
    header().is_some_and(|header| header.devices.load(Ordering::Relaxed) & devices != 0)
}

/// Maps the shared file when the library is loaded, and writes the path of the executable into it. If QEMU is
/// started through a wrapper script, the real QEMU loads the tap last and overwrites the wrapper's path.
extern "C" fn load(count: c_int, arguments: *const *const c_char) {
    // SAFETY: all strings are NUL-terminated, and the mapping is checked before it is used.
    unsafe {
        let path = getenv(c"HEDDLE_TAP_RING".as_ptr());
        if path.is_null() {
            return;
        }
        let fd = open64(path, READ_WRITE, 0);
        if fd < 0 {
            return;
        }
        let bytes = lseek64(fd, 0, 2);
        let ring = mmap64(null_mut(), bytes.max(0) as usize, PROT_READ_WRITE, MAP_SHARED, fd, 0);
        close(fd);
        if bytes < PAGE as i64 || ring as isize == -1 {
            return;
        }
        let header = &*ring.cast::<Header>();
        if header.magic != MAGIC || header.version.load(Ordering::Relaxed) != VERSION {
            return;
        }
        RING.store(ring.cast(), Ordering::Release);
        // Have the kernel kill QEMU when the node exits. If the node has already exited, that signal will
        // never come, so exit now.
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        let node = header.node_pid.load(Ordering::Relaxed) as c_int;
        if node > 1 && kill(node, 0) != 0 {
            _exit(1);
        }
        let path = header.program.get().cast::<c_char>();
        let len = readlink(c"/proc/self/exe".as_ptr(), path, PROGRAM_BYTES_MAX);
        *path.add(len.max(0) as usize) = 0;
        // If QEMU was started through the dynamic loader, `/proc/self/exe` names the loader instead.
        let name = strrchr(path, c_int::from(b'/'));
        if !name.is_null() && strncmp(name, c"/ld-".as_ptr(), 4) == 0 {
            let program = getauxval(AT_EXECFN) as *const c_char;
            if !program.is_null() && *program == b'/' as c_char {
                strncpy(path, program, PROGRAM_BYTES_MAX);
            }
        }
        probe::write_arguments(count, arguments);
        header.qemu_pid.store(getpid() as u64, Ordering::Relaxed);
        header.stage.store(Stage::Loaded as u32, Ordering::Release);
        ticks::freeze();
    }
}

#[used]
#[unsafe(link_section = ".init_array")]
static LOAD: extern "C" fn(c_int, *const *const c_char) = load;

fn is_log_path(path: *const c_char) -> bool {
    if RING.load(Ordering::Acquire).is_null() || path.is_null() {
        return false;
    }
    // SAFETY: the caller's path and the environment's value are both NUL-terminated.
    unsafe {
        let wanted = getenv(c"HEDDLE_TAP_LOG".as_ptr());
        !wanted.is_null() && strcmp(path, wanted) == 0
    }
}

/// Maps the log file for a replay. Returns false on failure.
fn map_log(path: *const c_char) -> bool {
    if is_following() {
        MAP_BYTES.store(u64::MAX, Ordering::Relaxed);
        MAP.store(RING.load(Ordering::Relaxed).wrapping_add(PAGE), Ordering::Release);
        return true;
    }
    // SAFETY: `path` is NUL-terminated, and the mapping is checked before it is used.
    unsafe {
        let fd = open64(path, 0, 0);
        let bytes = lseek64(fd, 0, 2);
        let map = mmap64(null_mut(), bytes.max(1) as usize, PROT_READ, MAP_SHARED, fd, 0);
        close(fd);
        if map as isize == -1 {
            return false;
        }
        MAP_BYTES.store(bytes.max(0) as u64, Ordering::Relaxed);
        MAP.store(map.cast(), Ordering::Release);
    }
    true
}

/// How long the monotonic clock keeps running after a request to freeze it. This margin lets every thread see
/// the request before any of them reads a later time, so the clock never goes backwards.
const FREEZE_DELAY_NANOSECONDS: u64 = 1_000_000;

/// Replaces `clock_gettime`. The node can freeze the monotonic clock while it stops the guest.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let status = ticks::clock(clock, time)
        .unwrap_or_else(|| next!(c"clock_gettime", fn(c_int, *mut Timespec) -> c_int, clock, time));
    let freeze = header().map_or(0, |header| header.freezes_clock.load(Ordering::Acquire));
    let is_frozen = freeze != Freeze::Never as u64;
    if let Some(header) = header().filter(|_| is_frozen && clock == CLOCK_MONOTONIC && status == 0) {
        // SAFETY: the C library has just written to `time`.
        let time = unsafe { &mut *time };
        let now = time.seconds as u64 * 1_000_000_000 + time.nanoseconds as u64;
        let own = if freeze == Freeze::Soon as u64 { now + FREEZE_DELAY_NANOSECONDS } else { now };
        let first = header.frozen_at.compare_exchange(0, own, Ordering::AcqRel, Ordering::Acquire);
        let at = now.min(first.map_or_else(|known| known, |_| own));
        *time =
            Timespec { seconds: (at / 1_000_000_000) as c_long, nanoseconds: (at % 1_000_000_000) as c_long };
    }
    if status == 0 && clock == CLOCK_MONOTONIC {
        // SAFETY: the C library has just written to `time`.
        semihosting::elapsed::clock_read(unsafe { &mut *time });
    }
    status
}

/// Replaces `fopen64`. For the record/replay log, returns a real `FILE`, but the tap intercepts all reads and
/// writes on it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fopen64(path: *const c_char, mode: *const c_char) -> *mut File {
    if !is_log_path(path) {
        return next!(c"fopen64", fn(*const c_char, *const c_char) -> *mut File, path, mode);
    }
    if !is_recording() && !map_log(path) {
        return null_mut();
    }
    // SAFETY: the caller passes a NUL-terminated mode.
    let stream = unsafe { stream::create_log(mode) };
    if stream.is_null() {
        return stream;
    }
    disks::connect();
    sleep::map_holds();
    semihosting::start();
    directory::prepare();
    chardev::register_at_start();
    loaded_timers::remove_at_resume();
    initial_ram::replace_at_start();
    devices::take_over_at_start();
    actions::watch_at_start();
    logged_commands::prepare();
    entropy::ignore_resumes();
    packets::keep();
    riscv::keep_omitted_parts();
    memory_tags::fix_seed();
    reset::mark_resets();
    condition::preserve_across_snapshots();
    let holds_timers = paused::hold_timers().is_some();
    if let Some(header) = header().filter(|_| is_recording()) {
        header.holds_timers.store(holds_timers.into(), Ordering::Release);
    }
    if is_recording() {
        budget::watch_shift();
        chaos::start();
        idle::watch();
        queued_events::start();
        monitor::intercept();
        debugger::watch();
    }
    LOG.store(stream, Ordering::Release);
    // QEMU's child processes must not load the tap.
    for name in [c"LD_PRELOAD", c"HEDDLE_TAP_LOG", c"HEDDLE_TAP_RING", c"HEDDLE_TAP_HOLDS"] {
        // SAFETY: `name` is NUL-terminated.
        unsafe { unsetenv(name.as_ptr()) };
    }
    if let Some(header) = header() {
        header.stage.store(Stage::Open as u32, Ordering::Release);
    }
    stream
}

/// Writes one of QEMU's bytes to the log.
fn write(byte: u8) {
    records::end_request();
    append(byte, thread());
    records::log_written(byte, thread());
    output::log_written(byte);
}

/// Writes one byte of the log at the current offset, on behalf of `thread`.
fn append(byte: u8, thread: u8) {
    let Some(header) = header() else { return };
    let at = AT.load(Ordering::Relaxed);
    AT.store(at + 1, Ordering::Relaxed);
    if at < END.load(Ordering::Relaxed) {
        // QEMU is overwriting earlier bytes, which it does to put the version into the header when it closes
        // the log. Drop these bytes, because the node writes its own header.
        return;
    }
    let capacity = header.byte_capacity.load(Ordering::Relaxed);
    while at - header.consumed.load(Ordering::Acquire) >= capacity {
        // The ring is full. Block the guest until the node catches up, because no byte may be lost.
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(200) };
    }
    mark(at, thread);
    // SAFETY: the offset is inside the byte ring, which stays mapped until the process exits.
    unsafe { *RING.load(Ordering::Relaxed).add(PAGE + (at % capacity) as usize) = byte };
    END.store(at + 1, Ordering::Relaxed);
    header.log_offset.store(at + 1, Ordering::Release);
    budget::log_written();
    semihosting::log_written(at);
}

/// Like [`append`], but copies many bytes at a time.
fn append_all(mut bytes: &[u8]) {
    let Some(header) = header() else { return };
    let capacity = header.byte_capacity.load(Ordering::Relaxed);
    while !bytes.is_empty() {
        let at = AT.load(Ordering::Relaxed);
        let free = (capacity - (at - header.consumed.load(Ordering::Acquire))).min(capacity - at % capacity);
        if free == 0 {
            // SAFETY: `usleep` takes no pointers.
            unsafe { usleep(200) };
            continue;
        }
        let (part, rest) = bytes.split_at(bytes.len().min(free as usize));
        // SAFETY: the byte ring has `free` unused bytes from this offset on.
        unsafe {
            RING.load(Ordering::Relaxed)
                .add(PAGE + (at % capacity) as usize)
                .copy_from(part.as_ptr(), part.len())
        };
        END.store(advance(at, part.len()), Ordering::Relaxed);
        bytes = rest;
    }
}

/// Tells the node that this thread has accessed `bytes` bytes from offset `at` on. Returns the new offset.
fn advance(at: u64, bytes: usize) -> u64 {
    let end = at + bytes as u64;
    mark(at, thread());
    MARKED_NEXT.store(end, Ordering::Relaxed);
    AT.store(end, Ordering::SeqCst);
    if let Some(header) = header() {
        header.log_offset.store(end, Ordering::Release);
    }
    end
}

/// Returns the index in [`MAP`] of log offset `at`. If the log is growing, waits until the node has fed that byte.
fn wait_for_byte(at: u64) -> u64 {
    let Some(header) = header().filter(|_| is_following()) else { return at };
    while at >= header.fed.load(Ordering::Acquire) {
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(FEED_POLL_MICROSECONDS) };
    }
    at % header.byte_capacity.load(Ordering::Relaxed)
}

/// Returns the log's byte at offset `at`, or `None` if the log ends before it.
fn peek(at: u64) -> Option<u8> {
    let index = (at < MAP_BYTES.load(Ordering::Relaxed)).then(|| wait_for_byte(at))?;
    // SAFETY: the index is below the length of the mapped log or of the byte ring.
    Some(unsafe { *MAP.load(Ordering::Relaxed).add(index as usize) })
}

/// Returns a byte that QEMU has recently written to the log, or that lies shortly before the offset of a replay.
fn logged(at: u64) -> Option<u8> {
    let Some(header) = header().filter(|_| is_recording()) else { return peek(at) };
    let index = at % header.byte_capacity.load(Ordering::Relaxed);
    // SAFETY: the index is inside the byte ring, which stays mapped until the process exits.
    Some(unsafe { *RING.load(Ordering::Relaxed).add(PAGE + index as usize) })
}

/// Reads one byte of the log at the current offset.
fn read_byte() -> c_int {
    let at = AT.load(Ordering::Relaxed);
    let Some(byte) = peek(at) else {
        stream::set_at_end(true);
        return EOF;
    };
    mark(at, thread());
    AT.store(at + 1, Ordering::SeqCst);
    if let Some(header) = header() {
        header.log_offset.store(at + 1, Ordering::Release);
    }
    wake::log_advanced(at + 1);
    c_int::from(byte)
}
