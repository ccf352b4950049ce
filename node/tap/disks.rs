//! Passes QEMU's reads of a replay's disk images to the node, which fetches their blocks on demand.
//!
//! The files `base0`, `base1` and so on are placeholders that have the right size, but no data. A read of one sends a
//! [`DiskRequest`], and blocks until the node replies. If the node cannot fetch a block, it does not reply, and ends
//! QEMU. The guest therefore never sees wrong data or an I/O error.

use super::layout::{DISK_BLOCK_BYTES, DISK_REPLIES, DISK_REQUESTS, DiskRequest};
use super::libc::{close, open64};
use super::runtime::{SetOnce, errno, fail};
use super::{READ_WRITE, header, syscall};
use core::ffi::{c_char, c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

unsafe extern "C" {
    fn snprintf(out: *mut c_char, bytes: usize, format: *const c_char, ...) -> c_int;
    fn pthread_mutex_lock(mutex: *const AtomicU64) -> c_int;
    fn pthread_mutex_unlock(mutex: *const AtomicU64) -> c_int;
}

/// The tap replaces the C library's functions for these system calls, so it calls the kernel itself.
const SYS_READ: c_long = if cfg!(target_arch = "x86_64") { 0 } else { 63 };
const SYS_WRITE: c_long = if cfg!(target_arch = "x86_64") { 1 } else { 64 };
const SYS_FSTAT: c_long = if cfg!(target_arch = "x86_64") { 5 } else { 80 };
const CLOSE_ON_EXEC: c_int = 0o2000000;
const EINTR: c_int = 4;
const SEEK_DATA: c_int = 3;
const SEEK_HOLE: c_int = 4;
/// The most disks that a manifest can have.
const DISKS_MAX: usize = 64;

/// A `struct iovec`.
#[repr(C)]
pub struct Buffer {
    start: *mut u8,
    bytes: usize,
}

/// A file, identified by its inode and not by a descriptor, because QEMU duplicates those.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Inode {
    device: u64,
    pub number: u64,
    bytes: u64,
}

struct Link {
    disks: [Option<Inode>; DISKS_MAX],
    requests: c_int,
    replies: c_int,
}

static LINK: SetOnce<Link> = SetOnce::new();
/// A `pthread_mutex_t` that is held from a request until the end of its reply.
static MUTEX: [AtomicU64; 8] = [const { AtomicU64::new(0) }; 8];

/// Opens the pipes, if the node serves disks. QEMU opens its log before its drives.
pub fn connect() {
    let count = header().map_or(0, |header| header.served_disks.load(Ordering::Relaxed)) as usize;
    if count == 0 {
        return;
    }
    let open = |name: *const c_char, flags: c_int| {
        // SAFETY: every name is NUL-terminated.
        let fd = unsafe { open64(name, flags | CLOSE_ON_EXEC, 0) };
        if fd < 0 { fail("cannot open the files of the replay's disks") } else { fd }
    };
    let mut disks = [None; DISKS_MAX];
    for (number, disk) in disks.iter_mut().enumerate().take(count) {
        let mut name = [0; 16];
        // SAFETY: the format matches its argument, and the size is that of `name`.
        unsafe { snprintf(name.as_mut_ptr(), name.len(), c"base%d".as_ptr(), number as c_int) };
        let fd = open(name.as_ptr(), 0);
        *disk = Some(inode(fd).unwrap_or_else(|| fail("cannot inspect the file of a disk")));
        close(fd);
    }
    // With both ends of each pipe, QEMU waits instead of failing when the node gives up.
    let [requests, replies] = [DISK_REQUESTS, DISK_REPLIES].map(|name| open(name.as_ptr(), READ_WRITE));
    LINK.set(Link { disks, requests, replies });
}

/// Returns whether a read is waiting for the node.
pub fn is_waiting() -> bool {
    header().is_some_and(|header| {
        header.disk_reads_ended.load(Ordering::SeqCst) != header.disk_reads_started.load(Ordering::SeqCst)
    })
}

/// Answers a search for data or for a hole in a placeholder. Returns `None` for any other call of `lseek`.
///
/// The answer covers only the block at `offset`, so QEMU asks again at the next block.
pub fn seek(fd: c_int, offset: i64, whence: c_int) -> Option<i64> {
    let disk = matches!(whence, SEEK_DATA | SEEK_HOLE).then(|| Disk::find(fd))??;
    let at = u64::try_from(offset).ok().filter(|at| *at < disk.bytes)?;
    let mut has_data = 0u8;
    // SAFETY: the buffer is one writable byte.
    unsafe { disk.ask(at, 0, &[Buffer { start: &raw mut has_data, bytes: 1 }], 1) };
    let is_found = (has_data != 0) == (whence == SEEK_DATA);
    Some(if is_found { offset } else { (at + 1).next_multiple_of(DISK_BLOCK_BYTES).min(disk.bytes) as i64 })
}

struct Disk {
    link: &'static Link,
    number: u64,
    bytes: u64,
}

impl Disk {
    /// Returns the disk whose placeholder `fd` refers to.
    fn find(fd: c_int) -> Option<Disk> {
        let link = LINK.get()?;
        let inode = inode(fd)?;
        let number = link.disks.iter().position(|disk| *disk == Some(inode))?;
        Some(Disk { link, number: number as u64, bytes: inode.bytes })
    }

    /// Reads like `preadv`. The buffers must be writable.
    unsafe fn read(&self, buffers: &[Buffer], offset: i64) -> isize {
        let wanted: u64 = buffers.iter().map(|buffer| buffer.bytes as u64).sum();
        let bytes = wanted.min(self.bytes.saturating_sub(offset as u64));
        if bytes > 0 {
            // SAFETY: the caller guarantees this.
            unsafe { self.ask(offset as u64, bytes, buffers, bytes as usize) };
        }
        bytes as isize
    }

    /// Sends a request, and reads its reply into `buffers`, which must be writable.
    unsafe fn ask(&self, offset: u64, bytes: u64, buffers: &[Buffer], mut reply_bytes: usize) {
        let mut request: DiskRequest = [self.number, offset, bytes];
        header().map(|header| header.disk_reads_started.fetch_add(1, Ordering::SeqCst));
        // SAFETY: a mutex of zeros is initialized, and each transfer stays within its buffer.
        unsafe {
            pthread_mutex_lock(MUTEX.as_ptr());
            transfer(SYS_WRITE, self.link.requests, request.as_mut_ptr().cast(), size_of::<DiskRequest>());
            for buffer in buffers {
                let part = buffer.bytes.min(reply_bytes);
                transfer(SYS_READ, self.link.replies, buffer.start, part);
                reply_bytes -= part;
            }
            pthread_mutex_unlock(MUTEX.as_ptr());
        }
        header().map(|header| header.disk_reads_ended.fetch_add(1, Ordering::SeqCst));
    }
}

/// Reads or writes exactly `bytes` bytes, which must be valid at `start`.
unsafe fn transfer(call: c_long, fd: c_int, start: *mut u8, bytes: usize) {
    let mut done = 0;
    while done < bytes {
        // SAFETY: the caller guarantees this.
        match unsafe { syscall(call, c_long::from(fd), start.add(done), bytes - done) } {
            moved @ 1.. => done += moved as usize,
            -1 if errno() == EINTR => {}
            _ => fail("cannot read a disk through Heddle"),
        }
    }
}

/// Identifies the file that `fd` refers to.
pub fn inode(fd: c_int) -> Option<Inode> {
    let mut stat = [0u64; 18];
    // SAFETY: the array is as large as a `struct stat`.
    let status = unsafe { syscall(SYS_FSTAT, c_long::from(fd), stat.as_mut_ptr()) };
    (status == 0).then_some(Inode { device: stat[0], number: stat[1], bytes: stat[6] })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pread64(fd: c_int, start: *mut u8, bytes: usize, offset: i64) -> isize {
    match Disk::find(fd) {
        // SAFETY: the caller's buffer is writable.
        Some(disk) => unsafe { disk.read(&[Buffer { start, bytes }], offset) },
        None => next!(c"pread64", fn(c_int, *mut u8, usize, i64) -> isize, fd, start, bytes, offset),
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn preadv64(fd: c_int, list: *const Buffer, count: c_int, offset: i64) -> isize {
    // SAFETY: the caller's list has `count` writable buffers.
    unsafe { read_list(fd, list, count, offset) }.unwrap_or_else(|| {
        next!(c"preadv64", fn(c_int, *const Buffer, c_int, i64) -> isize, fd, list, count, offset)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn preadv64v2(
    fd: c_int,
    list: *const Buffer,
    count: c_int,
    offset: i64,
    flags: c_int,
) -> isize {
    // SAFETY: the caller's list has `count` writable buffers.
    unsafe { read_list(fd, list, count, offset) }.unwrap_or_else(|| {
        next!(
            c"preadv64v2",
            fn(c_int, *const Buffer, c_int, i64, c_int) -> isize,
            fd,
            list,
            count,
            offset,
            flags
        )
    })
}

/// Reads like `preadv` if `fd` refers to a placeholder. `list` must have `count` writable buffers.
unsafe fn read_list(fd: c_int, list: *const Buffer, count: c_int, offset: i64) -> Option<isize> {
    let disk = Disk::find(fd).filter(|_| count > 0)?;
    // SAFETY: the caller guarantees this.
    Some(unsafe { disk.read(core::slice::from_raw_parts(list, count as usize), offset) })
}
