//! Preserves the s390x condition code across snapshots.
//!
//! TCG stores the condition code outside the PSW, but QEMU saves only the PSW. After a snapshot is loaded,
//! the next branch could therefore go the other way. This module copies the condition code into the PSW when
//! the guest stops, and copies it back when the guest resumes.

use super::exported::{at_stop_and_start, exported, symbol};
use super::header;
use super::internals::{ByteArray, Registers};
use super::runtime::SetOnce;
use core::ffi::{c_int, c_void};
use core::sync::atomic::{AtomicBool, Ordering};

/// gdb's register number for the PSW mask.
const MASK: c_int = 0;
/// The bit of the PSW mask that halts the CPU.
const WAIT: u64 = 1 << 49;

type Cpu = *mut c_void;

/// QEMU's gdb accessors for registers. Using them avoids any dependency on the layout of QEMU's structs.
struct Qemu {
    registers: &'static Registers,
    read: extern "C" fn(Cpu, *mut ByteArray, c_int) -> c_int,
    write: extern "C" fn(Cpu, &[u8; 8], c_int) -> c_int,
    is_tcg: &'static AtomicBool,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Registers the stop and resume handler. Returns `None` if this QEMU does not emulate s390x, or if the
/// recording's snapshots lack the condition code.
pub fn preserve_across_snapshots() -> Option<()> {
    // Release 0.7.0 marked no recording, and preserved the code only in a QEMU that exports its functions.
    if header()?.has_condition_code.load(Ordering::Relaxed) == 0 && exported(c"qemu_chr_new").is_none() {
        return None;
    }
    // SAFETY: these are the types that QEMU declares.
    let qemu = unsafe {
        Qemu {
            registers: Registers::get()?,
            read: symbol(c"s390_cpu_gdb_read_register")?,
            write: symbol(c"s390_cpu_gdb_write_register")?,
            is_tcg: symbol(c"tcg_allowed")?,
        }
    };
    QEMU.set(qemu)?;
    at_stop_and_start(on_state_change)
}

extern "C" fn on_state_change(_: *mut c_void, is_running: bool, _state: c_int) {
    let Some(qemu) = QEMU.get().filter(|qemu| !qemu.cpu().is_null()) else { return };
    let seen = qemu.mask();
    let saved = qemu.without_tcg(Qemu::mask);
    if seen == saved {
        return;
    }
    if is_running {
        qemu.set_mask(saved & !WAIT);
    }
    qemu.without_tcg(|qemu| qemu.set_mask(if is_running { saved } else { seen }));
}

impl Qemu {
    /// Returns the CPU, or null before QEMU has created it.
    fn cpu(&self) -> Cpu {
        // SAFETY: the function accepts any number.
        unsafe { (self.registers.qemu_get_cpu)(0) }
    }

    fn mask(&self) -> u64 {
        // SAFETY: the array is freed after its last use.
        unsafe {
            let array = (self.registers.g_byte_array_new)();
            (self.read)(self.cpu(), array, MASK);
            let mask = (*array).bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
            (self.registers.g_byte_array_unref)(array);
            mask
        }
    }

    fn set_mask(&self, mask: u64) {
        (self.write)(self.cpu(), &mask.to_be_bytes(), MASK);
    }

    /// Runs `access` with QEMU's flag for TCG temporarily cleared. QEMU's register accessors then use only
    /// the PSW mask that a snapshot saves, and ignore TCG's separate condition code.
    fn without_tcg<T>(&self, access: impl FnOnce(&Qemu) -> T) -> T {
        let before = self.is_tcg.swap(false, Ordering::Relaxed);
        let found = access(self);
        self.is_tcg.store(before, Ordering::Relaxed);
        found
    }
}
