//! An s390x's condition code. TCG keeps it apart from the PSW, and QEMU saves the PSW alone: behind a snapshot the next
//! branch could go the other way. So the code is put into the PSW when the guest stops, and taken from there when it goes on.

use super::exported::{at_stop_and_start, symbol};
use super::runtime::SetOnce;
use core::ffi::{c_int, c_void};
use core::sync::atomic::{AtomicBool, Ordering};

/// gdb's number of the PSW's mask.
const MASK: c_int = 0;
/// The mask's bit that halts the CPU.
const WAIT: u64 = 1 << 49;

type Cpu = *mut c_void;
/// GLib's `GByteArray`, which begins with the address of its bytes.
type ByteArray = *mut *const [u8; 8];

/// The registers are reached as gdb reaches them: that depends on no layout of QEMU's structs.
struct Qemu {
    cpu: extern "C" fn(c_int) -> Cpu,
    read: extern "C" fn(Cpu, ByteArray, c_int) -> c_int,
    write: extern "C" fn(Cpu, &[u8; 8], c_int) -> c_int,
    new_array: extern "C" fn() -> ByteArray,
    free_array: extern "C" fn(ByteArray),
    is_tcg: &'static AtomicBool,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Has the tap told of each stop and start, if this QEMU is an s390x's.
pub fn keep() -> Option<()> {
    // SAFETY: these are the types that QEMU and GLib declare.
    let qemu = unsafe {
        Qemu {
            cpu: symbol(c"qemu_get_cpu")?,
            read: symbol(c"s390_cpu_gdb_read_register")?,
            write: symbol(c"s390_cpu_gdb_write_register")?,
            new_array: symbol(c"g_byte_array_new")?,
            free_array: symbol(c"g_byte_array_unref")?,
            is_tcg: symbol(c"tcg_allowed")?,
        }
    };
    QEMU.set(qemu)?;
    at_stop_and_start(changed)
}

extern "C" fn changed(_: *mut c_void, goes_on: bool, _state: c_int) {
    let Some(qemu) = QEMU.get().filter(|qemu| !(qemu.cpu)(0).is_null()) else { return };
    let (seen, saved) = (qemu.mask(), qemu.without_tcg(Qemu::mask));
    if seen == saved {
        return;
    }
    if goes_on {
        qemu.set_mask(saved & !WAIT);
    }
    qemu.without_tcg(|qemu| qemu.set_mask(if goes_on { saved } else { seen }));
}

impl Qemu {
    fn mask(&self) -> u64 {
        let array = (self.new_array)();
        (self.read)((self.cpu)(0), array, MASK);
        // SAFETY: QEMU has appended the register's eight bytes.
        let mask = u64::from_be_bytes(unsafe { **array });
        (self.free_array)(array);
        mask
    }

    fn set_mask(&self, mask: u64) {
        (self.write)((self.cpu)(0), &mask.to_be_bytes(), MASK);
    }

    /// Without TCG, QEMU reads and writes the mask that it saves, and nothing else.
    fn without_tcg<T>(&self, access: impl FnOnce(&Qemu) -> T) -> T {
        let before = self.is_tcg.swap(false, Ordering::Relaxed);
        let found = access(self);
        self.is_tcg.store(before, Ordering::Relaxed);
        found
    }
}
