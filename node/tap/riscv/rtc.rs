//! Keeps the Goldfish RTC unchanged when QEMU loads a snapshot.
//!
//! QEMU sets the RTC's alarm after each load, even if the guest has not. The alarm is then usually in the past, so it raises an
//! interrupt that the recording did not have. The tap skips that step, and restores the alarm's timer like any other.

use crate::exported::find_word;
use crate::internals::{
    CLASS_WORDS, DESCRIPTION_WORDS, FIRST_CALLBACK, Opaque, RTC_TYPE, RTC_VERSION, RiscV, VERSION_ID,
};
use core::ffi::{c_int, c_void};
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

type PostLoad = unsafe extern "C" fn(Opaque, c_int) -> c_int;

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

/// Returns whether [`intercept_loading`] has succeeded.
pub fn is_intercepted() -> bool {
    !POST_LOAD.load(Ordering::Relaxed).is_null()
}

unsafe extern "C" fn post_load(rtc: Opaque, version: c_int) -> c_int {
    // SAFETY: QEMU passes the device, and `intercept_loading` has stored the function.
    unsafe {
        // Any other state loads as it did when the recording or its digests were made.
        if super::finish_loading() {
            return 0;
        }
        transmute::<Opaque, PostLoad>(POST_LOAD.load(Ordering::Relaxed))(rtc, version)
    }
}
