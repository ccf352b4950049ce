//! Gives Arm's memory tags a fixed seed where QEMU would choose one.
//!
//! If the guest has set no seed, the instruction `irg` asks `qemu_guest_getrandom` for one. QEMU cannot log that in the middle of a
//! block, and exits with "Bad icount read". A replay calls no library on the way there, so the tap redirects the function itself.

use super::exported::{is_static, symbol};
use super::internals::Opaque;
use super::layout::{MEMORY_TAGS, PAGE};
use super::runtime::SetOnce;
use super::{PROT_READ_WRITE, has_device};
use core::ffi::c_int;
use core::mem::transmute;

unsafe extern "C" {
    fn mprotect(at: usize, bytes: usize, protection: c_int) -> c_int;
}

const PROT_EXEC: c_int = 4;
/// The seed that QEMU uses if the host has no random numbers.
const SEED: u16 = 1;
/// x86-64's `movabs $0, %rax; jmp *%rax`.
const JUMP: Code = [0x48, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xe0];

type Code = [u8; 12];
type GetRandom = unsafe extern "C" fn(Opaque, usize, Opaque) -> c_int;

/// The address of QEMU's function, and its own first bytes.
static ORIGINAL: SetOnce<(usize, Code)> = SetOnce::new();

/// Redirects the function if the guest has memory tags. Returns `None` otherwise, or if that is not possible.
pub fn fix_seed() -> Option<()> {
    (cfg!(target_arch = "x86_64") && has_device(MEMORY_TAGS)).then_some(())?;
    let mut jump = JUMP;
    jump[2..10].copy_from_slice(&(get_random as GetRandom as usize).to_ne_bytes());
    // SAFETY: the function is longer than the jump, and QEMU has no other thread that could call it yet.
    unsafe {
        let at: usize = symbol(c"qemu_guest_getrandom")?;
        (mprotect(at - at % PAGE, at % PAGE + jump.len(), PROT_READ_WRITE | PROT_EXEC) == 0).then_some(())?;
        ORIGINAL.set((at, (at as *mut Code).replace(jump)))
    }
}

unsafe extern "C" fn get_random(to: Opaque, bytes: usize, error: Opaque) -> c_int {
    let Some(&(at, own)) = ORIGINAL.get() else { return -1 };
    // SAFETY: `to` has room for `bytes`. Every caller holds the replay lock, so no other thread is in the function.
    unsafe {
        // Only `irg` asks for two bytes with an error variable of its own.
        if bytes == size_of_val(&SEED) && !error.is_null() && !is_static(error) {
            to.cast::<u16>().write_unaligned(SEED);
            return 0;
        }
        let jump = (at as *mut Code).replace(own);
        let result = transmute::<usize, GetRandom>(at)(to, bytes, error);
        *(at as *mut Code) = jump;
        result
    }
}
