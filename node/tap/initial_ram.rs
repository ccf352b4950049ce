//! Replaces pages of RAM before the guest's first instruction, so that it gets the device tree of the release that recorded it.
//!
//! The node lists the pages in a file of [`Page`] records (`node/src/qemu/span/launch.rs`).

use super::directory::open_in_scratch;
use super::exported::{at_stop_and_start, symbol};
use super::internals::Opaque;
use super::libc::close;
use super::runtime::fail;
use super::{getenv, is_recording};
use core::ffi::{CStr, c_char, c_int};
use core::sync::atomic::{AtomicBool, Ordering};

unsafe extern "C" {
    fn pread64(fd: c_int, to: *mut u8, bytes: usize, offset: usize) -> isize;
}

const READ: c_int = 0;
const VARIABLE: &CStr = c"HEDDLE_TAP_INITIAL_RAM";

#[repr(C)]
struct Page {
    /// The name of the RAM block, which has at most 255 bytes and is padded with zeros.
    block: [c_char; 256],
    offset: u64,
    bytes: [u8; 4096],
}

/// Arranges for the pages to be replaced, if the node has named a file.
pub fn replace_at_start() -> Option<()> {
    // SAFETY: the name is NUL-terminated.
    let has_file = !is_recording() && !unsafe { getenv(VARIABLE.as_ptr()) }.is_null();
    has_file.then(|| at_stop_and_start(on_state_change))?
}

extern "C" fn on_state_change(_: Opaque, is_running: bool, _state: c_int) {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    // SAFETY: the vCPU has not run yet, so QEMU has translated no code from these pages.
    if is_running && !IS_DONE.swap(true, Ordering::Relaxed) && unsafe { replace() }.is_none() {
        fail("Heddle's tap library cannot give this QEMU the recorded device tree");
    }
}

unsafe fn replace() -> Option<()> {
    // SAFETY: these are the types that QEMU declares, any bytes are a valid `Page`, and each copy ends within its block.
    unsafe {
        let find: extern "C" fn(*const c_char) -> Opaque = symbol(c"qemu_ram_block_by_name")?;
        let start: extern "C" fn(Opaque) -> *mut u8 = symbol(c"qemu_ram_get_host_addr")?;
        let length: extern "C" fn(Opaque) -> usize = symbol(c"qemu_ram_get_used_length")?;
        let fd = open_in_scratch(getenv(VARIABLE.as_ptr()), READ)?;
        let mut page: Page = core::mem::zeroed();
        let mut at = 0;
        while pread64(fd, (&raw mut page).cast(), size_of::<Page>(), at) == size_of::<Page>() as isize {
            let block = Some(find(page.block.as_ptr())).filter(|block| !block.is_null())?;
            let bytes = length(block).checked_sub(page.offset as usize)?.min(page.bytes.len());
            start(block).add(page.offset as usize).copy_from(page.bytes.as_ptr(), bytes);
            at += size_of::<Page>();
        }
        close(fd);
    }
    Some(())
}
