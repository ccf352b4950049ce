//! Disturbs a guest while QEMU records it with a chaos seed. [`jumps`] varies its interrupts, and [`turns`] the order of its CPUs.
//!
//! Heddle's plugin reports the guest's blocks through the functions of this module, on the vCPU thread. It names each by a *hash* of its
//! address, which keeps the address's highest bit.

mod jumps;
mod random;
pub mod turns;

pub use jumps::postpone_look;

use super::getenv;
use super::internals::Opaque;
use core::ffi::{CStr, c_uint};
use core::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// The number of blocks after a fragile one at which the tap does not stop the guest.
const FRAGILE_BLOCKS: u8 = 8;

/// Heddle's plugin sets this if it reports blocks.
#[unsafe(export_name = "heddle_tap_has_plugin")]
static HAS_PLUGIN: AtomicBool = AtomicBool::new(false);
/// Whether the guest has a *fragile* block, around which QEMU may corrupt the guest if it stops twice within a few instructions.
static HAS_FRAGILE_BLOCK: AtomicBool = AtomicBool::new(false);
/// The number of blocks that are still too close to a fragile one.
static BLOCKS_TO_SKIP: AtomicU8 = AtomicU8::new(0);

/// Starts chaos scheduling, if the node has given a seed. Returns `None` otherwise, or if QEMU lacks a function.
pub fn start() -> Option<()> {
    // SAFETY: the strings are NUL-terminated.
    let seed = unsafe { CStr::from_ptr(getenv(c"HEDDLE_TAP_CHAOS".as_ptr()).as_ref()?) };
    let seed: u64 = seed.to_str().ok()?.parse().ok()?;
    turns::start(!seed);
    jumps::start(seed)
}

/// Returns whether the tap may stop the guest again a few instructions after a stop, without knowing those instructions.
fn may_count() -> bool {
    !HAS_FRAGILE_BLOCK.load(Ordering::Relaxed)
}

/// Notes that a block starts. The upper half of `block` is its hash, and the lower half has a bit for each instruction
/// that accesses memory other than the stack.
#[unsafe(no_mangle)]
pub extern "C" fn heddle_tap_block(_cpu: c_uint, block: Opaque) {
    if let Some(left) = BLOCKS_TO_SKIP.load(Ordering::Relaxed).checked_sub(1) {
        return BLOCKS_TO_SKIP.store(left, Ordering::Relaxed);
    }
    let hash = (block as u64 >> 32) as u32;
    jumps::enter_block(hash, block as u32);
    if let Some(turns) = turns::state() {
        turns.enter_block(hash);
    }
}

/// Notes that a fragile block starts.
#[unsafe(no_mangle)]
pub extern "C" fn heddle_tap_fragile_block(_cpu: c_uint, _: Opaque) {
    BLOCKS_TO_SKIP.store(FRAGILE_BLOCKS, Ordering::Relaxed);
}

/// Notes that QEMU is translating the block with this hash, which is not fragile and runs next. `accesses` has a bit for each instruction
/// that may communicate with another CPU.
#[unsafe(no_mangle)]
pub extern "C" fn heddle_tap_new_block(hash: u32, accesses: u64) {
    if let Some(turns) = turns::state().filter(|_| BLOCKS_TO_SKIP.load(Ordering::Relaxed) == 0) {
        turns.add_block(hash, accesses);
    }
}

/// Notes that QEMU is translating a fragile block. If the tap is counting towards a stop, it stops before that block instead.
#[unsafe(no_mangle)]
pub extern "C" fn heddle_tap_new_fragile_block() {
    if !HAS_FRAGILE_BLOCK.swap(true, Ordering::Relaxed) {
        jumps::end_count();
        if let Some(turns) = turns::state() {
            turns.end_count();
        }
    }
}
