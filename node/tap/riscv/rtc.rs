//! Keeps the Goldfish RTC unchanged when QEMU loads a snapshot.
//!
//! QEMU sets the RTC's alarm after each load, even if the guest has not. The alarm is then usually in the past, so it raises an
//! interrupt that the recording did not have.

use crate::exported::find_word;
use crate::internals::{
    CLASS_WORDS, DESCRIPTION_WORDS, FIRST_CALLBACK, Machine, Opaque, REGION_WORDS, RTC_ALARM_STATUS,
    RTC_REGION, RTC_TYPE, RTC_VERSION, RiscV,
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
        let callback = copy[FIRST_CALLBACK..].iter_mut().find(|word| !word.is_null())?;
        POST_LOAD.store(core::mem::replace(callback, post_load as Opaque), Ordering::Relaxed);
        DESCRIPTION = copy;
        *find_word(class.cast(), CLASS_WORDS, own)? = (&raw mut DESCRIPTION).cast();
    }
    Some(())
}

unsafe extern "C" fn post_load(rtc: Opaque, version: c_int) -> c_int {
    // SAFETY: QEMU passes the device, and `intercept_loading` has stored the function.
    unsafe {
        // Any other state loads as it did when the recording or its digests were made.
        if super::finish_loading() && version == RTC_VERSION && has_alarm(rtc) == Some(false) {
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
