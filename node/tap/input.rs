//! Helps the main loop read console input promptly and without loss during a recording.
//!
//! The main loop asks the UART for its free space before it polls, but the vCPU thread delivers the previous byte
//! during that poll. The answer is then out of date, and the next byte would overwrite an unread one. The tap
//! therefore hides input from the main loop until the previous bytes are delivered, and then once more, which makes it
//! ask again.
//!
//! The main loop also needs the replay lock to read a byte, and a busy guest without timers holds that lock for
//! seconds. The tap therefore kicks the vCPU whenever the main loop wakes up while input is flowing.
//!
//! Input arrives on standard input, and on the node's pipes, which are named `portN.in` or `monitorN.in`. The pipe of a
//! virtio port is named `virtio-ID.in`. The tap always hides that input, and `virtio_input.rs` reads it instead.

use super::disks::inode;
use super::layout::{MONITOR_STDIN, VIRTIO_STDIN};
use super::runtime::unread;
use super::{budget, chardev, deadlock, has_device, header, readlink, skips_idle_time, usleep, virtio_input};
use core::ffi::{CStr, c_int, c_short};
use core::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};

const STDIN: c_int = 0;
const POLLHUP: c_short = 0x10;
/// The number of wake-ups after the last byte that still kick the vCPU, because the next byte may be about to arrive.
const KICKS_AFTER_INPUT: u32 = 16;

/// `struct pollfd`.
#[repr(C)]
pub struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

/// The state of a descriptor that the main loop has never polled.
const UNKNOWN: u8 = 0;
const NOT_INPUT: u8 = 1;
const INPUT: u8 = 2;
/// The state of an input that was hidden after all earlier bytes had been delivered, so that QEMU may now read it.
const HIDDEN: u8 = 3;
/// The state of an input that `virtio_input.rs` reads.
const VIRTIO: u8 = 4;
/// The state of a monitor's input. It is never hidden, because a paused guest's events stay queued until `cont`.
const MONITOR: u8 = 5;
/// The pauses of a main loop that waits for input to be delivered. Many in a row mean that the guest is stopped.
const SHORT_PAUSE_MICROSECONDS: u32 = 10;
const SHORT_PAUSES: u32 = 1000;
const LONG_PAUSE_MICROSECONDS: u32 = 2000;

/// The state of each descriptor. QEMU opens its inputs before it first polls, and never closes them.
static STATES: [AtomicU8; 1024] = [const { AtomicU8::new(UNKNOWN) }; 1024];
/// One more than the highest descriptor that is an input.
static INPUTS_END: AtomicU32 = AtomicU32::new(0);
static KICKS_LEFT: AtomicU32 = AtomicU32::new(0);
/// See [`take_is_reading`].
static IS_READING: AtomicBool = AtomicBool::new(false);

/// Returns whether the node has input for the guest that QEMU has not read yet.
pub fn is_queued() -> bool {
    ports_with_input().next().is_some()
}

/// Returns whether a poll since the previous call has found input that the guest can accept, in a pipe or still in the node.
pub fn take_is_reading() -> bool {
    IS_READING.swap(false, Ordering::Relaxed)
}

/// Adjusts the result of one of the main loop's polls.
pub fn polled(fds: &mut [PollFd]) {
    for polled in fds {
        let Some(state) = STATES.get(polled.fd as usize) else { continue };
        if state.load(Ordering::Relaxed) == UNKNOWN {
            state.store(classify(polled.fd), Ordering::Relaxed);
            if state.load(Ordering::Relaxed) >= INPUT {
                INPUTS_END.fetch_max(polled.fd as u32 + 1, Ordering::Relaxed);
                // A guest that starts paused can get input before it runs.
                chardev::register();
            }
        }
        if skips_idle_time() && matches!(state.load(Ordering::Relaxed), INPUT | HIDDEN | VIRTIO) {
            note_input(polled);
        }
        if polled.revents == 0 {
            continue;
        }
        match state.load(Ordering::Relaxed) {
            VIRTIO => {
                // QEMU still has to see the end of the input.
                if has_unread(polled.fd) || polled.revents & POLLHUP == 0 {
                    polled.revents = 0;
                }
                await_delivery();
            }
            INPUT if has_unread(polled.fd) => {
                polled.revents = 0;
                if await_delivery() {
                    state.store(HIDDEN, Ordering::Relaxed);
                }
            }
            HIDDEN => state.store(INPUT, Ordering::Relaxed),
            _ => {}
        }
    }
    let mut states = STATES.iter().take(INPUTS_END.load(Ordering::Relaxed) as usize).zip(0..);
    if states.any(|(state, fd)| state.load(Ordering::Relaxed) >= INPUT && has_unread(fd)) {
        KICKS_LEFT.store(KICKS_AFTER_INPUT, Ordering::Relaxed);
    }
    if let Some(left) = KICKS_LEFT.load(Ordering::Relaxed).checked_sub(1) {
        KICKS_LEFT.store(left, Ordering::Relaxed);
        budget::kick();
    }
}

/// Notes if input is waiting for `port`, in its pipe or in the node. QEMU polls a port only while the guest can accept input there.
fn note_input(port: &PollFd) {
    let is_on_its_way =
        || inode(port.fd).is_some_and(|pipe| ports_with_input().any(|number| number == pipe.number));
    if (port.revents != 0 && has_unread(port.fd)) || (is_queued() && is_on_its_way()) {
        IS_READING.store(true, Ordering::Relaxed);
    }
}

/// Returns the inode numbers of the pipes for which the node has input.
fn ports_with_input() -> impl Iterator<Item = u64> {
    let slots = header().into_iter().flat_map(|header| &header.ports_with_input);
    slots.map(|slot| slot.load(Ordering::Acquire)).filter(|inode| *inode != 0)
}

/// Pauses briefly if QEMU has queued events, so that the main loop does not spin while the vCPU thread delivers them.
/// Returns false if some are still queued.
fn await_delivery() -> bool {
    static WAITS: AtomicU32 = AtomicU32::new(0);
    let Some(was_queued) = deadlock::has_queued_events() else { return true };
    if let Some(header) = header() {
        header.paces_input.store(1, Ordering::Release);
    }
    let waits = WAITS.load(Ordering::Relaxed);
    if was_queued {
        // SAFETY: `usleep` takes no pointers.
        unsafe {
            usleep(if waits < SHORT_PAUSES { SHORT_PAUSE_MICROSECONDS } else { LONG_PAUSE_MICROSECONDS })
        };
    }
    // Only this second look can find the queue empty if another device adds to it in every iteration of the main loop.
    let is_queued = was_queued && deadlock::has_queued_events() == Some(true);
    WAITS.store(if is_queued { waits.saturating_add(1) } else { 0 }, Ordering::Relaxed);
    !is_queued
}

fn has_unread(fd: c_int) -> bool {
    unread(fd) > 0
}

/// Returns the first state of `fd`, which has at most four digits.
fn classify(fd: c_int) -> u8 {
    let as_virtio = |id| virtio_input::add(fd, id).map_or(INPUT, |()| VIRTIO);
    if fd == STDIN && has_device(MONITOR_STDIN) {
        return MONITOR;
    }
    if fd == STDIN {
        return if has_device(VIRTIO_STDIN) { as_virtio(None) } else { INPUT };
    }
    let mut link = *b"/proc/self/fd/\0\0\0\0\0";
    let digits = [1000, 100, 10, 1].into_iter().filter(|place| fd >= *place);
    for (byte, place) in link.iter_mut().filter(|byte| **byte == 0).zip(digits) {
        *byte = b'0' + (fd / place % 10) as u8;
    }
    let mut path = [0u8; 4096];
    // SAFETY: `link` is NUL-terminated, and `readlink` writes at most `path.len()` bytes.
    let len = unsafe { readlink(link.as_ptr().cast(), path.as_mut_ptr().cast(), path.len()) };
    let Some([stem @ .., dot @ b'.', b'i', b'n']) = path.get_mut(..len as usize) else { return NOT_INPUT };
    *dot = 0;
    let name_at = stem.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    match path[name_at..].strip_prefix(b"virtio-") {
        Some(id) => CStr::from_bytes_until_nul(id).map_or(NOT_INPUT, |id| as_virtio(Some(id))),
        None if path[name_at..].starts_with(b"port") => INPUT,
        None if path[name_at..].starts_with(b"monitor") => MONITOR,
        None => NOT_INPUT,
    }
}
