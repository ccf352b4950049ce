//! Reads and restores QEMU's table of the guest's semihosting handles.
//!
//! QEMU does not save this table in a snapshot. Each record therefore carries a copy, which a replay restores before
//! QEMU serves the request. If the tap cannot call the table's functions, the copy is empty, and a guest that has
//! open handles replays only from power-on.
//!
//! The same holds for a span that needs more than [`HANDLES_MAX`] handles, an earlier `SYS_ERRNO`, or unread input of
//! semihosting's `chardev`, because nothing restores those.

use super::{GUEST_FILE, STDERR, STDIN};
use crate::exported::symbol;
use crate::is_recording;
use crate::runtime::SetOnce;
use core::ffi::c_int;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The number of handles that are restored.
pub const HANDLES_MAX: usize = 32;

/// One code for each handle, starting with handle 1. The codes are stored in recordings.
pub type Handles = [u8; HANDLES_MAX];

const UNUSED: u8 = 0;
/// The code of standard input. Standard output and standard error follow it.
const STREAMS: u8 = 1;
const FILE: u8 = 4;
/// The code of the file `:semihosting-features`, to which the position in that file is added.
const FEATURES: u8 = 8;
/// The contents of that file: the magic number, and the bits for `SYS_EXIT_EXTENDED` and for separate output streams.
static FEATURE_BYTES: [u8; 5] = *b"SHFB\x03";
/// Keeps the descriptor of a restored file distinct from those that the log assigns.
const RESTORED: c_int = 1 << 29;
/// `GuestFDStatic`.
const STATIC_KIND: c_int = 3;

/// QEMU's `GuestFD`. For a host file, the descriptor takes the place of the pointer to a static file's bytes.
#[repr(C)]
struct Entry {
    kind: c_int,
    source: Source,
    bytes: usize,
    position: usize,
}

#[repr(C)]
union Source {
    fd: c_int,
    data: *const u8,
}

struct Qemu {
    get: extern "C" fn(c_int) -> Option<&'static mut Entry>,
    allocate: extern "C" fn() -> c_int,
    free: extern "C" fn(c_int),
    set_fd: extern "C" fn(c_int, c_int),
    set_bytes: extern "C" fn(c_int, *const u8, usize),
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
/// Whether the recording has real copies. A replay knows that once it has read one that is not empty.
static HAS_COPIES: AtomicBool = AtomicBool::new(false);
/// The log offset up to which every copy has agreed with the table. If a debugger goes back there, even an empty copy is right.
static AGREED_AT: AtomicU64 = AtomicU64::new(0);
/// Whether an empty copy after that offset has disagreed.
static HAS_DISAGREED: AtomicBool = AtomicBool::new(false);

/// Looks up the table's functions. Returns `None` if this QEMU lacks them.
pub fn start() -> Option<()> {
    HAS_COPIES.store(is_recording(), Ordering::Relaxed);
    // SAFETY: these are the types that QEMU declares.
    let qemu = unsafe {
        Qemu {
            get: symbol(c"get_guestfd")?,
            allocate: symbol(c"alloc_guestfd")?,
            free: symbol(c"dealloc_guestfd")?,
            set_fd: symbol(c"associate_guestfd")?,
            set_bytes: symbol(c"staticfile_guestfd")?,
        }
    };
    QEMU.set(qemu)
}

/// Returns the guest's handles.
pub fn current() -> Handles {
    let Some(qemu) = QEMU.get() else { return [UNUSED; HANDLES_MAX] };
    core::array::from_fn(|at| match (qemu.get)(at as c_int + 1) {
        None => UNUSED,
        Some(entry) if entry.kind == STATIC_KIND => FEATURES + entry.position as u8,
        // SAFETY: every other entry holds a descriptor.
        Some(entry) => match unsafe { entry.source.fd } {
            fd @ STDIN..=STDERR => STREAMS + fd as u8,
            _ => FILE,
        },
    })
}

/// Returns the guest's handle for the descriptor `fd`, or 0 if it is not known.
pub fn of(fd: c_int) -> c_int {
    let Some(qemu) = QEMU.get().filter(|_| HAS_COPIES.load(Ordering::Relaxed)) else { return 0 };
    // SAFETY: every entry but a static one holds a descriptor.
    let has_fd = |entry: &mut Entry| entry.kind != STATIC_KIND && unsafe { entry.source.fd } == fd;
    (1..=HANDLES_MAX as c_int).find(|handle| (qemu.get)(*handle).is_some_and(has_fd)).unwrap_or(0)
}

/// Makes `wanted` the guest's handles. It is the copy in the record at the log offset `at`.
pub fn restore(wanted: &Handles, at: u64) {
    let Some(qemu) = QEMU.get() else { return };
    HAS_COPIES.fetch_or(*wanted != [UNUSED; HANDLES_MAX], Ordering::Relaxed);
    if current() == *wanted {
        if !HAS_DISAGREED.load(Ordering::Relaxed) {
            AGREED_AT.fetch_max(at, Ordering::Relaxed);
        }
        return;
    }
    if !HAS_COPIES.load(Ordering::Relaxed) && at > AGREED_AT.load(Ordering::Relaxed) {
        HAS_DISAGREED.store(true, Ordering::Relaxed);
        return;
    }
    for (handle, code) in (1..).zip(*wanted) {
        // QEMU allocates the lowest unused handle, so even the unused ones are occupied at first.
        if (qemu.get)(handle).is_none() {
            (qemu.allocate)();
        }
        match code {
            STREAMS..FILE => (qemu.set_fd)(handle, (code - STREAMS).into()),
            ..FEATURES => (qemu.set_fd)(handle, GUEST_FILE | RESTORED | handle),
            FEATURES.. => {
                (qemu.set_bytes)(handle, FEATURE_BYTES.as_ptr(), FEATURE_BYTES.len());
                if let Some(entry) = (qemu.get)(handle) {
                    entry.position = usize::from(code - FEATURES).min(entry.bytes);
                }
            }
        }
    }
    (1..).zip(*wanted).filter(|(_, code)| *code == UNUSED).for_each(|(handle, _)| (qemu.free)(handle));
}
