//! Passes input to virtio serial ports at full speed during a recording.
//!
//! QEMU's main loop would read as much as the guest had room for before the previous input was delivered, and the port
//! would drop the excess. `input.rs` therefore hides these pipes from it. The tap reads them instead, whenever no event
//! is queued: at the start of each iteration of the main loop, and after each event. The guest thus gets many buffers
//! without waiting for the main loop.
//!
//! All functions but [`add`] need QEMU's locks.

use super::internals::{Chardevs, Machine, Opaque};
use super::{IOTHREAD, after_event, runtime, syscall, thread};
use core::ffi::{CStr, c_int, c_long};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, AtomicPtr, AtomicUsize, Ordering};

const SYS_READ: c_long = if cfg!(target_arch = "x86_64") { 0 } else { 63 };
/// The size of QEMU's own reads.
const READ_BYTES: usize = 4096;
/// The most reads between two iterations of the main loop. Their events must fit in one chunk of the log.
const READS_MAX: usize = 64;
/// The limit of the descriptors that `input.rs` tracks.
const PORTS_MAX: usize = 1024;

/// The descriptor and the character device of each port. That of standard input is null at first.
static PORTS: [(AtomicI32, AtomicPtr<core::ffi::c_void>); PORTS_MAX] =
    [const { (AtomicI32::new(-1), AtomicPtr::new(null_mut())) }; PORTS_MAX];
static PORT_COUNT: AtomicUsize = AtomicUsize::new(0);
/// The total number of reads, and that number at which the reading must pause.
static READS: AtomicUsize = AtomicUsize::new(0);
static READS_END: AtomicUsize = AtomicUsize::new(0);

/// Takes over the input `fd` of the character device `id`, or of the one on standard input. Returns `None` if this QEMU
/// lacks the functions needed. The caller is the main thread.
pub fn add(fd: c_int, id: Option<&CStr>) -> Option<()> {
    Chardevs::get()?;
    let machine = Machine::get()?;
    after_event::watch(&after_event::INPUT, read_next)?;
    // SAFETY: the id is NUL-terminated, and only the main thread adds character devices.
    let chardev: Opaque = id.map_or(null_mut(), |id| unsafe { (machine.qemu_chr_find)(id.as_ptr()) });
    let port =
        PORTS.get(PORT_COUNT.load(Ordering::Relaxed)).filter(|_| id.is_none() || !chardev.is_null())?;
    port.0.store(fd, Ordering::Relaxed);
    port.1.store(chardev, Ordering::Relaxed);
    PORT_COUNT.fetch_add(1, Ordering::Release);
    Some(())
}

/// Starts to read again. The caller is any thread that is about to poll with GLib.
pub fn resume() {
    if PORT_COUNT.load(Ordering::Acquire) > 0 && thread() == IOTHREAD {
        READS_END.store(READS.load(Ordering::Relaxed) + READS_MAX, Ordering::Relaxed);
        read_next();
    }
}

/// Queues one buffer of input, if a port has both input and room, and QEMU has delivered all earlier input.
fn read_next() {
    let count = PORT_COUNT.load(Ordering::Acquire);
    let reads = READS.load(Ordering::Relaxed);
    let Some(qemu) = (count > 0 && reads < READS_END.load(Ordering::Relaxed)).then(Chardevs::get).flatten()
    else {
        return;
    };
    // SAFETY: the caller holds QEMU's locks, and `read` writes at most `bytes` bytes.
    unsafe {
        // The ports take turns.
        for (fd, chardev) in (reads..reads + count).map(|turn| &PORTS[turn % count]) {
            if chardev.load(Ordering::Relaxed).is_null() {
                // This search visits all of QEMU's objects, so it could not be done without the locks.
                let stdio =
                    (qemu.object_resolve_path_type)(c"".as_ptr(), c"chardev-stdio".as_ptr(), null_mut());
                chardev.store(stdio, Ordering::Relaxed);
            }
            let fd = fd.load(Ordering::Relaxed);
            let chardev = chardev.load(Ordering::Relaxed);
            if (qemu.replay_has_events)() {
                return;
            }
            let waiting = runtime::unread(fd);
            let bytes = if waiting > 0 {
                waiting.min((qemu.qemu_chr_be_can_write)(chardev)).min(READ_BYTES as c_int)
            } else {
                0
            };
            let mut buffer = [0u8; READ_BYTES];
            if bytes > 0
                && let read @ 1.. =
                    syscall(SYS_READ, c_long::from(fd), buffer.as_mut_ptr(), c_long::from(bytes))
            {
                READS.store(reads + 1, Ordering::Relaxed);
                (qemu.qemu_chr_be_write)(chardev, buffer.as_ptr(), read as c_int);
            }
        }
    }
}
