//! Lists the bottom halves that QEMU's main loop has yet to run.

use crate::exported::find_word;
use crate::internals::{BH_DELETED, BH_SCHEDULED, BottomHalf, BottomHalves, CONTEXT_WORDS, Opaque};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

/// The head of the main context's list.
static LIST: AtomicPtr<AtomicPtr<BottomHalf>> = AtomicPtr::new(null_mut());

/// Finds the list. The caller is QEMU's main thread, and the guest has not started.
pub fn find_list() -> Option<()> {
    extern "C" fn unused(_: Opaque) {}
    let qemu = BottomHalves::get()?;
    // SAFETY: deleting a bottom half puts it at the head of the list, and only the main loop frees it.
    unsafe {
        let probe = (qemu.qemu_bh_new_full)(unused, null_mut(), c"heddle-probe".as_ptr(), null_mut());
        (qemu.qemu_bh_delete)(probe);
        LIST.store(
            find_word((*probe).context.cast(), CONTEXT_WORDS, probe.cast())?.cast(),
            Ordering::Relaxed,
        );
    }
    Some(())
}

/// Returns the scheduled bottom halves, newest first. The caller holds QEMU's main lock while it uses them.
pub unsafe fn scheduled() -> impl Iterator<Item = *mut BottomHalf> {
    // SAFETY: other threads only add to the head of the list, because removing an entry needs the main lock.
    unsafe {
        let present = |entry: *mut BottomHalf| (!entry.is_null()).then_some(entry);
        let head =
            LIST.load(Ordering::Relaxed).as_ref().and_then(|head| present(head.load(Ordering::Acquire)));
        core::iter::successors(head, move |entry| present((**entry).next))
            .filter(|entry| (**entry).flags & (BH_SCHEDULED | BH_DELETED) == BH_SCHEDULED)
    }
}
