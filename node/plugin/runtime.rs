//! Memory allocation and file access without the standard library.

use alloc::vec::Vec;
use core::alloc::{GlobalAlloc, Layout};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicI32};

mod libc {
    use super::{c_char, c_int, c_void};

    unsafe extern "C" {
        pub safe fn abort() -> !;
        pub safe fn malloc(bytes: usize) -> *mut c_void;
        pub fn realloc(memory: *mut c_void, bytes: usize) -> *mut c_void;
        pub fn free(memory: *mut c_void);
        pub fn open64(path: *const c_char, flags: c_int, ...) -> c_int;
        pub fn read(file: c_int, buffer: *mut u8, bytes: usize) -> isize;
        pub fn write(file: c_int, buffer: *const u8, bytes: usize) -> isize;
        pub safe fn ftruncate64(file: c_int, bytes: i64) -> c_int;
        pub fn getenv(name: *const c_char) -> *const c_char;
        pub fn __errno_location() -> *mut c_int;
        pub fn mmap64(
            at: *mut c_void,
            bytes: usize,
            protection: c_int,
            flags: c_int,
            file: c_int,
            offset: i64,
        ) -> *mut u8;
        pub fn close(file: c_int) -> c_int;
    }
}

/// `O_WRONLY | O_CREAT | O_TRUNC`.
const CREATE: c_int = 0o1101;
const READ_WRITE: c_int = 2;
const CREATE_FOR_MAPPING: c_int = 0o1102;
const READABLE_AND_WRITABLE: c_int = 3;
const SHARED: c_int = 1;
const INTERRUPTED: c_int = 4;
const STANDARD_ERROR: c_int = 2;

static OUTPUT: AtomicI32 = AtomicI32::new(-1);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

struct Malloc;

#[global_allocator]
static ALLOCATOR: Malloc = Malloc;

// SAFETY: `malloc` aligns to 16 bytes, and none of the plugin's types needs more.
unsafe impl GlobalAlloc for Malloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        libc::malloc(layout.size()).cast()
    }

    unsafe fn realloc(&self, memory: *mut u8, _: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: `memory` came from `malloc`.
        unsafe { libc::realloc(memory.cast(), bytes).cast() }
    }

    unsafe fn dealloc(&self, memory: *mut u8, _: Layout) {
        // SAFETY: `memory` came from `malloc`.
        unsafe { libc::free(memory.cast()) }
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    print_error(b"Heddle's plugin has run out of memory, or has a bug\n");
    libc::abort()
}

/// Returns the value of an environment variable that holds a number.
pub fn variable(name: &CStr) -> Option<u64> {
    // SAFETY: the name and the value are NUL-terminated.
    unsafe { CStr::from_ptr(libc::getenv(name.as_ptr()).as_ref()?) }.to_str().ok()?.parse().ok()
}

/// Returns the contents of a file.
pub fn read(path: &CStr) -> Option<Vec<u8>> {
    // SAFETY: `path` is NUL-terminated.
    let file = Some(unsafe { libc::open64(path.as_ptr(), 0) }).filter(|file| *file >= 0)?;
    let contents = read_to_end(file);
    // SAFETY: nothing else uses the descriptor.
    unsafe { libc::close(file) };
    Some(contents)
}

fn read_to_end(file: c_int) -> Vec<u8> {
    let mut contents = Vec::new();
    let mut buffer = [0; 4 << 10];
    // SAFETY: the length is that of the buffer.
    while let count @ 1.. = unsafe { libc::read(file, buffer.as_mut_ptr(), buffer.len()) } {
        contents.extend_from_slice(&buffer[..count as usize]);
    }
    contents
}

/// Creates a sparse file of this size, and maps it for good.
pub fn map(path: &CStr, bytes: usize) -> Option<*mut u8> {
    // SAFETY: `path` is NUL-terminated, and the kernel chooses an unused address.
    unsafe {
        let file = libc::open64(path.as_ptr(), CREATE_FOR_MAPPING, 0o600);
        (file >= 0 && libc::ftruncate64(file, bytes as i64) == 0).then_some(())?;
        let start = libc::mmap64(core::ptr::null_mut(), bytes, READABLE_AND_WRITABLE, SHARED, file, 0);
        libc::close(file);
        (start.addr() != usize::MAX).then_some(start)
    }
}

/// A file to which QEMU keeps appending.
pub struct GrowingFile {
    file: c_int,
    /// The number of bytes that have been read but still take up space.
    kept_bytes: usize,
}

impl GrowingFile {
    pub fn open(path: &CStr) -> Option<GrowingFile> {
        // SAFETY: `path` is NUL-terminated.
        let file = unsafe { libc::open64(path.as_ptr(), READ_WRITE) };
        (file >= 0).then_some(GrowingFile { file, kept_bytes: 0 })
    }

    /// Returns the bytes that have been added since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        let added = read_to_end(self.file);
        self.kept_bytes += added.len();
        // The reader and the writer keep their offsets, so this leaves a hole.
        if self.kept_bytes > 1 << 20 && libc::ftruncate64(self.file, 0) == 0 {
            self.kept_bytes = 0;
        }
        added
    }
}

/// A named pipe whose messages are never split. QEMU's signals can interrupt a call, which is then repeated.
pub struct Pipe(c_int);

impl Pipe {
    pub fn open(path: &CStr) -> Option<Pipe> {
        // SAFETY: `path` is NUL-terminated.
        Some(unsafe { libc::open64(path.as_ptr(), READ_WRITE) }).filter(|file| *file >= 0).map(Pipe)
    }

    pub fn read<const N: usize>(&self) -> Option<[u8; N]> {
        let mut message = [0; N];
        loop {
            // SAFETY: the length is that of the buffer, and `errno` belongs to this thread.
            match unsafe { (libc::read(self.0, message.as_mut_ptr(), N), *libc::__errno_location()) } {
                (-1, INTERRUPTED) => {}
                (count, _) => return (count == N as isize).then_some(message),
            }
        }
    }

    pub fn write(&self, message: &[u8]) -> Option<()> {
        write_all(self.0, message)
    }
}

/// Creates the file to which [`write_output`] writes from now on.
pub fn create_output(path: &CStr) {
    // SAFETY: `path` is NUL-terminated.
    OUTPUT.store(unsafe { libc::open64(path.as_ptr(), CREATE, 0o600) }, Relaxed);
}

/// Appends to the output file.
pub fn write_output(bytes: &[u8]) {
    if write_all(OUTPUT.load(Relaxed), bytes).is_none() {
        fail(b"Heddle's plugin cannot write its results; the temporary directory may be full\n");
    }
}

/// Notes that the results are incomplete, and prints the first such reason.
pub fn fail(reason: &[u8]) {
    if !HAS_FAILED.swap(true, Relaxed) {
        print_error(reason);
    }
}

/// Returns whether the results are incomplete.
pub fn has_failed() -> bool {
    HAS_FAILED.load(Relaxed)
}

/// Writes to QEMU's standard error.
pub fn print_error(text: &[u8]) {
    write_all(STANDARD_ERROR, text);
}

fn write_all(file: c_int, mut bytes: &[u8]) -> Option<()> {
    while !bytes.is_empty() {
        // SAFETY: the length is that of the slice.
        let written = unsafe { libc::write(file, bytes.as_ptr(), bytes.len()) };
        bytes = bytes.get(usize::try_from(written).ok().filter(|written| *written > 0)?..)?;
    }
    Some(())
}
