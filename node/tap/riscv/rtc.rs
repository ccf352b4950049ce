//! Keeps the Goldfish RTC unchanged when QEMU loads a snapshot.
//!
//! QEMU sets the RTC's alarm after each load, even if the guest has not. The alarm is then usually in the past, so it raises an
//! interrupt that the recording did not have.

use crate::exported::find_word;
use crate::internals::{
    CLASS_WORDS, DESCRIPTION_WORDS, FIRST_CALLBACK, Machine, Opaque, REGION_WORDS, RTC_ALARM_STATUS,
    RTC_REGION, RTC_TYPE, RTC_VERSION, RiscV, VERSION_ID,
};
use core::ffi::{c_int, c_uint, c_void};
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

type PostLoad = unsafe extern "C" fn(Opaque, c_int) -> c_int;
type Read = unsafe extern "C" fn(Opaque, u64, c_uint) -> u64;

/// A copy of the RTC's `VMStateDescription`, in which [`post_load`] replaces QEMU's function.
static mut DESCRIPTION: [Opaque; DESCRIPTION_WORDS] = [null_mut(); _];
/// QEMU's own [`PostLoad`].
static POST_LOAD: AtomicPtr<c_void> = AtomicPtr::new(null_mut());

/// Replaces the function that follows the loading of the RTC. QEMU must not have created the machine.
pub fn intercept_loading() -> Option<()> {
    let qemu = RiscV::get()?;
    // SAFETY: an object starts with its class, and `qdev_get_vmsd` reads nothing else. The search ends within the class.
    unsafe {
        let mut class = (qemu.object_class_by_name)(RTC_TYPE.as_ptr()).as_mut()? as Opaque;
        let own = (qemu.qdev_get_vmsd)((&raw mut class).cast());
        let mut copy = *own.cast::<[Opaque; DESCRIPTION_WORDS]>().as_ref()?;
        (*own.cast::<c_int>().add(VERSION_ID) == RTC_VERSION).then_some(())?;
        let callback = copy[FIRST_CALLBACK..].iter_mut().find(|word| !word.is_null())?;
        let own_post_load = core::mem::replace(callback, post_load as Opaque);
        DESCRIPTION = copy;
        *find_word(class.cast(), CLASS_WORDS, own)? = (&raw mut DESCRIPTION).cast();
        POST_LOAD.store(own_post_load, Ordering::Relaxed);
    }
    Some(())
}

/// Returns whether the machine has no RTC that loading would change.
pub fn loads_exactly() -> bool {
    // SAFETY: the names are NUL-terminated.
    let has_none = |qemu: &RiscV| unsafe {
        (qemu.object_resolve_path_type)(c"".as_ptr(), RTC_TYPE.as_ptr(), null_mut()).is_null()
    };
    !POST_LOAD.load(Ordering::Relaxed).is_null() || RiscV::get().is_some_and(has_none)
}

unsafe extern "C" fn post_load(rtc: Opaque, version: c_int) -> c_int {
    // SAFETY: QEMU passes the device, and `intercept_loading` has stored the function.
    unsafe {
        // Any other state loads as it did when the recording or its digests were made.
        if super::finish_loading() && has_alarm(rtc) == Some(false) {
            return 0;
        }
        transmute::<Opaque, PostLoad>(POST_LOAD.load(Ordering::Relaxed))(rtc, version)
    }
}

/// Reads the register that says whether the alarm is set.
unsafe fn has_alarm(rtc: Opaque) -> Option<bool> {
    // SAFETY: the search stays within the region. Its operations precede `opaque`, and start with `read`.
    unsafe {
        let region =
            (Machine::get()?.object_resolve_path_component)(rtc, RTC_REGION.as_ptr()).cast::<Opaque>();
        let mut words = REGION_WORDS.rev().filter(|_| !region.is_null());
        let operations = *words.find_map(|word| find_word(region.add(word), 1, rtc))?.sub(1);
        let read = operations.cast::<Read>().as_ref().filter(|_| operations != rtc)?;
        Some(read(rtc, RTC_ALARM_STATUS, 4) != 0)
    }
}
