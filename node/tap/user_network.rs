//! Holds back the host's network traffic while the node takes a snapshot.
//!
//! A packet that arrives during a pause becomes a queued event, and QEMU then refuses to save. Under steady traffic, it always would.

use super::internals::Opaque;
use super::{header, usleep};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

/// The delay that keeps the main loop from spinning on a socket that stays readable.
const POLL_MICROSECONDS: u32 = 200;

/// Replaces the function with which libslirp reads the host's sockets and runs its TCP timers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn slirp_pollfds_poll(
    network: Opaque,
    error: c_int,
    get_events: Opaque,
    argument: Opaque,
) {
    if header().is_some_and(|header| header.holds_traffic.load(Ordering::Acquire) != 0) {
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(POLL_MICROSECONDS) };
    } else {
        next!(
            c"slirp_pollfds_poll",
            fn(Opaque, c_int, Opaque, Opaque) -> (),
            network,
            error,
            get_events,
            argument
        );
    }
}
