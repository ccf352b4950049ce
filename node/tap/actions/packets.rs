//! Reports the packets that the guest sends. They pass through the network's `filter-replay`, which drops them in a replay.

use super::{Buffer, Kind, report_transfer};
use crate::exported::is_static;
use crate::internals::{ANNOUNCEMENT, Actions, CARD, IoVec, NetClient, Opaque, RECEIVE_PACKET};
use crate::runtime::SetOnce;
use core::ffi::{CStr, c_int, c_uint};

/// `FilterReceiveIOV`.
type Receive = unsafe extern "C" fn(Opaque, *mut NetClient, c_uint, *const IoVec, c_int, Opaque) -> isize;

static RECEIVE: SetOnce<Receive> = SetOnce::new();

/// Replaces the filter's function. Returns `None` if its class differs from what the tap expects.
pub(super) unsafe fn watch() -> Option<()> {
    // SAFETY: the class ends with the function, and no packet is on its way.
    unsafe {
        let class = (Actions::get()?.object_class_by_name)(c"filter-replay".as_ptr());
        let words = class.cast::<[Opaque; RECEIVE_PACKET + 1]>().as_mut()?;
        let [.., on_status, on_event, receive] = words;
        if !on_status.is_null() || !is_static(*on_event) || !is_static(*receive) {
            return None;
        }
        RECEIVE.set(core::mem::transmute::<Opaque, Receive>(*receive))?;
        *receive = on_packet as Opaque;
    }
    Some(())
}

unsafe extern "C" fn on_packet(
    filter: Opaque,
    sender: *mut NetClient,
    flags: c_uint,
    parts: *const IoVec,
    count: c_int,
    on_sent: Opaque,
) -> isize {
    // SAFETY: the arguments are QEMU's own. A card that sends has a backend, and every backend has a name.
    unsafe {
        if *(*sender).kind == CARD && flags & ANNOUNCEMENT == 0 {
            let packet = Buffer::of(parts, count as c_uint);
            let network = CStr::from_ptr((*(*sender).peer).name);
            report_transfer(Kind::Packet, network, 0, packet.data().len() as u64, packet.data());
        }
        RECEIVE.get().map_or(0, |receive| receive(filter, sender, flags, parts, count, on_sent))
    }
}
