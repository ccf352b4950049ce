//! Reports the *actions* of the guest's devices: packets, requests to disks and shared folders, and timers that are due.
//!
//! QEMU logs none of these, and a replay takes their results from the log. A faulty device would therefore go unnoticed.
//! The records travel like those of [`super::output`], and `proto/src/event/action.rs` has their format.

mod buffer;
mod disks;
mod packets;
mod timers;

pub use buffer::Buffer;
pub use disks::deliver_reads;

use super::internals::{Actions, Clock, EXECUTED, Machine, Notifier, Opaque};
use super::layout::REPORT_ICOUNT;
use super::output::Kind;
use super::runtime::SetOnce;
use super::semihosting::records::end_request;
use super::{LOG, VCPU, is_recording, output, push_mark, running_cpu, thread};
use core::ffi::CStr;
use core::ptr::null_mut;
use core::sync::atomic::Ordering;

/// The bits of a [`Kind::Watched`] record, one for each hook that the tap has installed.
const PACKETS: u8 = 1;
const DISKS: u8 = 2;
const FOLDERS: u8 = 4;
const TIMERS: u8 = 8;
/// The number of bytes that a record keeps of a packet or a 9p request, which covers their headers.
const MESSAGE_BYTES: usize = 128;
/// The number of bytes that a record keeps of a disk write.
const SECTOR_BYTES: usize = 32;

static CLOCK: SetOnce<Clock> = SetOnce::new();

/// Arranges for the hooks to be installed once the machine exists. Returns `None` if this QEMU lacks a symbol.
pub fn watch_at_start() -> Option<()> {
    static mut NOTIFIER: Notifier = Notifier { notify: machine_done, links: [null_mut(); 2] };
    Actions::get()?;
    CLOCK.set(Clock::find()?)?;
    // SAFETY: only QEMU accesses the notifier.
    unsafe { (Machine::get()?.qemu_add_machine_init_done_notifier)(&raw mut NOTIFIER) };
    Some(())
}

unsafe extern "C" fn machine_done(_: *mut Notifier, _: Opaque) {
    let bit = |hook: Option<()>, bit: u8| hook.map_or(0, |()| bit);
    // SAFETY: this is QEMU's main thread, and the guest has not started.
    let hooks =
        unsafe { bit(packets::watch(), PACKETS) | bit(disks::watch(), DISKS) | bit(timers::watch(), TIMERS) };
    // QEMU does not start with a shared folder that the tap cannot take over.
    output::report(Kind::Watched as u8, &[&[hooks | FOLDERS]]);
}

/// Reports that the guest hands `data` to `device`. `offset` and `bytes` are the range of a disk request. The caller holds
/// QEMU's main lock.
pub unsafe fn report_transfer(kind: Kind, device: &CStr, offset: u64, bytes: u64, data: &[u8]) {
    let Some(qemu) = Actions::get() else { return };
    let kept = data.len().min(if kind == Kind::DiskWrite { SECTOR_BYTES } else { MESSAGE_BYTES });
    let name = &device.to_bytes()[..device.count_bytes().min(u8::MAX.into())];
    let numbers = [offset, bytes, hash(data)].map(u64::to_be_bytes);
    // SAFETY: the guest does not run while the caller holds the lock, unless this is its thread.
    unsafe {
        report(kind, icount(qemu), &[numbers.as_flattened(), &[name.len() as u8], name, &data[..kept]])
    };
}

/// Returns whether the guest has started, and QEMU is not shutting down.
fn is_logging() -> bool {
    // SAFETY: the function only reads a variable.
    let has_events = || Actions::get().is_some_and(|qemu| unsafe { (qemu.replay_events_enabled)() });
    !LOG.load(Ordering::Relaxed).is_null() && has_events()
}

/// Reports an action that has happened `at` an icount. A recording instead logs the instructions up to now. No other thread may
/// be using the log or running the guest.
unsafe fn report(kind: Kind, at: u64, parts: &[&[u8]]) {
    let Some(qemu) = Actions::get().filter(|_| is_logging()) else { return };
    if is_recording() {
        end_request();
        // SAFETY: the caller guarantees this.
        unsafe { (qemu.replay_advance_current_icount)(icount(qemu)) };
        // The instruction count may look like the exception of a semihosting request.
        end_request();
    } else {
        push_mark(at << 8 | u64::from(REPORT_ICOUNT));
    }
    output::report(kind as u8, parts);
}

/// Returns the number of executed instructions. QEMU's own function ends the process if the running instruction is not
/// marked as doing I/O, whereas this one then counts the rest of its block too. No other thread may be running the guest.
unsafe fn icount(qemu: &Actions) -> u64 {
    if thread() == VCPU {
        // SAFETY: the CPU exists, and this is its thread.
        unsafe { (qemu.icount_update)((qemu.qemu_get_cpu)(running_cpu().into())) };
    }
    CLOCK.get().map_or(0, |clock| clock.state[EXECUTED].load(Ordering::Relaxed) as u64)
}

/// Computes the hash that is stored in recordings. Its four lanes let the host's CPU work on them at the same time.
fn hash(data: &[u8]) -> u64 {
    let (rows, rest) = data.as_chunks::<32>();
    let mut lanes = [0; 4];
    for row in rows {
        for (lane, word) in lanes.iter_mut().zip(row.as_chunks().0) {
            *lane = output::mix(*lane, u64::from_le_bytes(*word));
        }
    }
    lanes.into_iter().chain(rest.iter().map(|byte| u64::from(*byte))).fold(0, output::mix)
}
