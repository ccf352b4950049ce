//! Learns how QEMU uses a list of timers, by firing a timer on a list of the tap's own.

use crate::exported::find_word;
use crate::internals::{
    CLOCKS, LIST_LOCK, LIST_WORDS, Lock, Notify, Opaque, REAL_CLOCK, Timer, TimerLists, Timers,
};
use crate::runtime::{ReplayLocked, SetOnce};
use core::ffi::{c_char, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

/// The facts about a list that vary between builds.
pub(super) struct Layout {
    /// The offsets of the pointer to the first timer, and of the list's own callback.
    pub(super) head_offset: usize,
    pub(super) notify_offset: usize,
    /// The source lines at which QEMU locks the list before it fires the first timer, and after each callback.
    pub(super) firing_lines: [c_int; 2],
}

/// QEMU's function for taking a mutex, and the address of the lock of the tap's list.
static PROBED: SetOnce<(Lock, usize)> = SetOnce::new();
static LINES: ReplayLocked<[Option<c_int>; 2]> = ReplayLocked::new([None; 2]);

impl Layout {
    /// Finds the layout. `hook` is QEMU's variable with the function `take`, and the caller is QEMU's main thread.
    pub(super) unsafe fn probe(hook: &AtomicPtr<c_void>, take: Lock) -> Option<Layout> {
        extern "C" fn ignore_list(_: Opaque, _clock: c_int) {}
        extern "C" fn ignore_timer(_: Opaque) {}
        let qemu = Timers::get()?;
        let lists = TimerLists::get()?;
        // SAFETY: a zeroed timer is valid, and leaves the list when it fires. QEMU logs nothing for the real-time clock.
        unsafe {
            let notify: Notify = ignore_list;
            let list = (qemu.timerlist_new)(REAL_CLOCK, notify, null_mut());
            PROBED.set((take, list.addr() + LIST_LOCK))?;
            let mut group = [list; CLOCKS as usize];
            let group: Opaque = group.as_mut_ptr().cast();
            let mut timer: Timer = core::mem::zeroed();
            let timer = &raw mut timer;
            (qemu.timer_init_full)(timer, group, REAL_CLOCK, 1, 0, Some(ignore_timer), null_mut());
            (qemu.timer_mod_ns)(timer, 0);
            let head = find_word(list.cast(), LIST_WORDS, timer.cast());
            hook.store(lock as Opaque, Ordering::Release);
            (lists.timerlistgroup_run_timers)(group);
            hook.store(take as Opaque, Ordering::Release);
            let [before, after] = *LINES.get();
            Some(Layout {
                head_offset: head?.addr() - list.addr(),
                notify_offset: find_word(list.cast(), LIST_WORDS, notify as Opaque)?.addr() - list.addr(),
                firing_lines: [before?, after?],
            })
        }
    }
}

unsafe extern "C" fn lock(mutex: Opaque, file: *const c_char, line: c_int) {
    let Some((take, probed)) = PROBED.get() else { return };
    // SAFETY: the arguments are QEMU's own, and only the main thread uses the tap's list.
    unsafe {
        take(mutex, file, line);
        if mutex.addr() == *probed
            && let Some(free) = (*LINES.get()).iter_mut().find(|line| line.is_none())
        {
            *free = Some(line);
        }
    }
}
