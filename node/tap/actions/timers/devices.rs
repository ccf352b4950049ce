//! Finds the device that a timer belongs to, so that a divergence can name it.

use crate::internals::{INSTANCE_BYTES, Machine, Opaque, Timer};
use core::ffi::{CStr, c_char, c_int};
use core::ptr::null;

const REMEMBERED: usize = 32;

/// The results for the latest timers, newest first.
pub(super) struct Devices([(*const Timer, &'static CStr); REMEMBERED]);

/// The search for the smallest object that contains one of two addresses.
struct Search {
    addresses: [usize; 2],
    name: &'static CStr,
    bytes: usize,
}

impl Devices {
    pub(super) const UNKNOWN: Devices = Devices([(null(), c""); REMEMBERED]);

    /// Returns the type of the object that contains `timer` or the argument of its callback, or an empty name. The caller
    /// holds the replay lock.
    pub(super) fn find(&mut self, timer: *const Timer, argument: Opaque) -> &'static CStr {
        let known = self.0.iter().position(|(other, _)| *other == timer);
        self.0[..=known.unwrap_or(REMEMBERED - 1)].rotate_right(1);
        if let Some(machine) = Machine::get().filter(|_| known.is_none()) {
            let mut search =
                Search { addresses: [argument.addr(), timer.addr()], name: c"", bytes: usize::MAX };
            // SAFETY: the objects change only under the replay lock.
            unsafe {
                let root = (machine.object_get_root)();
                (machine.object_child_foreach_recursive)(root, visit, (&raw mut search).cast());
            }
            self.0[0] = (timer, search.name);
        }
        self.0[0].1
    }
}

unsafe extern "C" fn visit(object: Opaque, search: Opaque) -> c_int {
    // SAFETY: an object starts with its class, a class with its type, and a type with its name.
    unsafe {
        let search = &mut *search.cast::<Search>();
        let words = **object.cast::<*const *const usize>();
        let bytes = *words.add(INSTANCE_BYTES);
        let range = object.addr()..object.addr() + bytes;
        if bytes < search.bytes && search.addresses.iter().any(|address| range.contains(address)) {
            search.name = CStr::from_ptr(*words as *const c_char);
            search.bytes = bytes;
        }
    }
    0
}
