//! Makes an NVMe controller deterministic. Its disks are below `blkreplay`, so only its bottom halves are not.
//!
//! The tap runs them at once, at the two points that can schedule them: after a write to the controller's registers,
//! and after an asynchronous event such as a completed disk request.
//!
//! A shutdown or reset waits for the disk inside the register write, where only the vCPU thread can deliver the
//! completions. A bottom half does that, and an empty record separates those events from later ones.

use super::bottom_halves::scheduled;
use crate::exported::find_word;
use crate::internals::{
    BottomHalf, BottomHalves, Log, Machine, NVME_REGION, NVME_WORK, OPERATIONS_WORDS, Opaque, REGION_WORDS,
    WRITE,
};
use crate::own_records::{self, Tag};
use crate::runtime::fail;
use crate::{after_event, is_recording};
use core::ffi::{CStr, c_int, c_uint, c_void};
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicPtr, Ordering};

const TAG: Tag = *b"HDNV";
/// The offset of the first doorbell among the registers.
const DOORBELLS: u64 = 0x1000;
/// The kinds of asynchronous events in QEMU's log.
const ASYNC_EVENTS: core::ops::RangeInclusive<c_int> = 3..=9;

/// The operation `write` of a memory region, whose arguments are its owner, the offset, the value and its size.
type Write = unsafe extern "C" fn(Opaque, u64, u64, c_uint);

/// The operations of the registers, which all controllers share.
static mut OPERATIONS: [Opaque; OPERATIONS_WORDS] = [null_mut(); OPERATIONS_WORDS];
/// QEMU's own [`Write`].
static WRITE_REGISTER: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
/// The bottom half that runs [`on_wait`].
static WAITER: AtomicPtr<BottomHalf> = AtomicPtr::new(null_mut());
static HAS_WAITED: AtomicBool = AtomicBool::new(false);

/// Intercepts the writes to a controller's registers. Returns `None` if QEMU differs from what the tap expects.
pub unsafe fn take_over(machine: &Machine, device: Opaque) -> Option<()> {
    let qemu = BottomHalves::get()?;
    Log::get()?;
    after_event::watch(&after_event::DEVICE, run_work)?;
    // SAFETY: the search stays within the region, and the guest has not started.
    unsafe {
        let region = (machine.object_resolve_path_component)(device, NVME_REGION.as_ptr()).cast::<Opaque>();
        // The device appears up to three times: as the owner, as the owning device, and last as `opaque`.
        let mut words = REGION_WORDS.rev().filter(|_| !region.is_null());
        let opaque = words.find_map(|word| find_word(region.add(word), 1, device))?;
        let operations = opaque.sub(1).cast::<*const [Opaque; OPERATIONS_WORDS]>();
        if WAITER.load(Ordering::Relaxed).is_null() {
            OPERATIONS = *(*operations).as_ref().filter(|_| *operations != device.cast())?;
            WRITE_REGISTER.store(OPERATIONS[WRITE], Ordering::Relaxed);
            OPERATIONS[WRITE] = on_write as Opaque;
            let waiter = (qemu.qemu_bh_new_full)(on_wait, null_mut(), c"heddle-nvme".as_ptr(), null_mut());
            WAITER.store(waiter, Ordering::Relaxed);
        }
        *operations = &raw const OPERATIONS;
    }
    Some(())
}

unsafe extern "C" fn on_write(controller: Opaque, offset: u64, value: u64, bytes: c_uint) {
    let Some((qemu, log)) = BottomHalves::get().zip(Log::get()) else { return };
    HAS_WAITED.store(false, Ordering::Relaxed);
    // SAFETY: the caller holds QEMU's locks, and `take_over` has stored both pointers.
    unsafe {
        (qemu.qemu_bh_schedule)(WAITER.load(Ordering::Relaxed));
        transmute::<Opaque, Write>(WRITE_REGISTER.load(Ordering::Relaxed))(controller, offset, value, bytes);
        run_work();
        // A doorbell is frequent, and waits only for requests that are in flight both in a recording and in its replay.
        if offset < DOORBELLS || HAS_WAITED.load(Ordering::Relaxed) {
            match is_recording() {
                true => own_records::write(log, TAG, &[]),
                false => read_end_of_wait(qemu, log),
            }
        }
        (qemu.qemu_bh_cancel)(WAITER.load(Ordering::Relaxed));
    }
}

/// Reads the record that ends a wait. The recording may have delivered other devices' events during that wait.
unsafe fn read_end_of_wait(qemu: &BottomHalves, log: &Log) {
    // SAFETY: the caller holds QEMU's locks, and has scheduled [`on_wait`].
    unsafe {
        while own_records::start(log, TAG) != Some(0) {
            if !ASYNC_EVENTS.into_iter().any(|kind| (log.replay_next_event_is)(kind)) {
                fail("Missing NVMe register write in the replay log");
            }
            (qemu.aio_poll)((qemu.qemu_get_aio_context)(), false);
        }
        (log.replay_finish_event)();
    }
}

/// Delivers asynchronous events. QEMU calls this only if it polls inside a register write.
unsafe extern "C" fn on_wait(_: Opaque) {
    let Some((qemu, log)) = BottomHalves::get().zip(Log::get()) else { return };
    HAS_WAITED.store(true, Ordering::Relaxed);
    // SAFETY: the register write holds QEMU's locks.
    unsafe {
        // A replay is still inside the record that counts the instructions up to the write.
        (log.replay_account_executed_instructions)();
        (log.replay_async_events)();
        (qemu.qemu_bh_schedule)(WAITER.load(Ordering::Relaxed));
    }
}

/// Runs the controllers' scheduled bottom halves. The order of QEMU's list depends on timing, so this runs submission
/// queues before completion queues, each by its number.
unsafe fn run_work() {
    let Some(qemu) = BottomHalves::get().filter(|_| !WAITER.load(Ordering::Relaxed).is_null()) else {
        return;
    };
    // SAFETY: the caller holds QEMU's locks, and the name of a bottom half determines the type of its argument.
    unsafe {
        let rank = |work: *mut BottomHalf| {
            let name = (*work).name.as_ref().map(|name| CStr::from_ptr(name))?;
            let kind = NVME_WORK.iter().position(|(known, _)| *known == name)?;
            Some((kind, (*work).argument.byte_add(NVME_WORK[kind].1).cast::<u16>().read()))
        };
        while let Some((_, work)) =
            scheduled().filter_map(|work| Some((rank(work)?, work))).min_by_key(|(rank, _)| *rank)
        {
            (qemu.qemu_bh_cancel)(work);
            (qemu.aio_bh_call)(work);
        }
    }
}
