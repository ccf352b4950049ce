//! The memory that holds native code.
//!
//! The buffer is an anonymous file that is mapped read-only and executable. Code is added with `pwrite`, so no
//! mapping of it is ever writable. That is also cheaper than changing the protection of pages twice for each write.

use memmap2::{Mmap, MmapOptions};
use std::fs::File;
use std::io;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;

/// Each piece of code starts at a multiple of this many bytes, the size of a cache line.
const ALIGNMENT: usize = 64;

/// An append-only buffer of executable memory.
pub(crate) struct CodeBuffer {
    file: File,
    map: Mmap,
    used: usize,
}

impl CodeBuffer {
    /// Creates an empty buffer. It uses host memory only for the code that is added.
    pub(crate) fn new(capacity: usize) -> io::Result<CodeBuffer> {
        // The kernel would kill the process for creating a file above this limit.
        if file_size_limit()? < capacity as u64 {
            return Err(io::Error::other("the limit on the size of files (ulimit -f) is too low"));
        }
        // SAFETY: The name is a valid C string.
        let descriptor = unsafe { libc::memfd_create(c"heddle-jit".as_ptr(), libc::MFD_CLOEXEC) };
        if descriptor < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: The descriptor is open, and nothing else owns it.
        let file = unsafe { File::from_raw_fd(descriptor) };
        file.set_len(capacity as u64)?;
        // SAFETY: The file has no name and keeps its size. It changes only in `append`, when no slice of the
        // mapping exists.
        let map = unsafe { MmapOptions::new().map_exec(&file)? };
        Ok(CodeBuffer { file, map, used: 0 })
    }

    /// Returns the offset at which the next piece of code will start.
    pub(crate) fn next_offset(&self) -> usize {
        self.used
    }

    /// Returns the number of bytes that can still be added.
    pub(crate) fn free_bytes(&self) -> usize {
        self.map.len().saturating_sub(self.used)
    }

    /// Adds code at [`CodeBuffer::next_offset`]. The code must fit.
    pub(crate) fn append(&mut self, code: &[u8]) -> io::Result<()> {
        assert!(code.len() <= self.free_bytes(), "the code buffer is full");
        self.file.write_all_at(code, self.used as u64)?;
        self.used = (self.used + code.len()).next_multiple_of(ALIGNMENT);
        Ok(())
    }

    /// Returns the address of the start of the buffer.
    #[inline]
    pub(crate) fn as_ptr(&self) -> *const u8 {
        self.map.as_ptr()
    }
}

fn file_size_limit() -> io::Result<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writing.
    match unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &mut limit) } {
        0 => Ok(limit.rlim_cur),
        _ => Err(io::Error::last_os_error()),
    }
}
