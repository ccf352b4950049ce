//! Records and replays the answer to `SYS_ELAPSED`, which is the host's monotonic time since QEMU's start.
//!
//! The vCPU thread also reads that clock for QEMU's own purposes. The tap recognizes the request by the operation's number
//! in the guest's first argument register.

use super::records::{self, Call};
use super::{is_guest, shared};
use crate::exported::{find_word, symbol};
use crate::internals::{ByteArray, CPU_CLASS_WORDS, Registers};
use crate::runtime::SetOnce;
use crate::{Timespec, running_cpu};
use core::ffi::{CStr, c_int, c_void};
use core::sync::atomic::{AtomicI64, Ordering};

const SYS_ELAPSED: u8 = 0x30;
const SECOND_NS: i64 = 1_000_000_000;
/// QEMU's functions that read a register for gdb, each with gdb's number for the register that holds the operation, and
/// whether only a CPU whose class has the function may call it. In QEMU 11.1 for 32-bit Arm, that for AArch64 aborts.
const READERS: [(&CStr, c_int, bool); 3] = [
    (c"arm_cpu_gdb_read_register", 0, false),
    (c"aarch64_cpu_gdb_read_register", 0, true),
    (c"riscv_cpu_gdb_read_register", 10, false),
];

type Reader = extern "C" fn(*mut c_void, *mut ByteArray, c_int) -> c_int;

struct Qemu {
    registers: &'static Registers,
    /// Those of [`READERS`] that this QEMU has.
    readers: [Option<(Reader, c_int, bool)>; READERS.len()],
    /// The time from which `SYS_ELAPSED` counts.
    start: &'static AtomicI64,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Looks up QEMU's symbols. Returns `None` if it lacks one.
pub fn start() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        QEMU.set(Qemu {
            registers: Registers::get()?,
            readers: READERS.map(|(name, number, needs_class)| Some((symbol(name)?, number, needs_class))),
            start: symbol(c"clock_start")?,
        })
    }
}

/// Records or replaces `time`, which QEMU has read from the monotonic clock, if it is the answer to `SYS_ELAPSED`.
pub fn clock_read(time: &mut Timespec) {
    let is_asked = |qemu: &&Qemu| is_guest() && records::is_unanswered() && qemu.is_operation_elapsed();
    let Some(qemu) = QEMU.get().filter(is_asked) else { return };
    let start = qemu.start.load(Ordering::Relaxed);
    let elapsed = shared(Call::Elapsed, || time.seconds * SECOND_NS + time.nanoseconds - start);
    let now = start.wrapping_add(elapsed);
    *time = Timespec { seconds: now / SECOND_NS, nanoseconds: now % SECOND_NS };
}

impl Qemu {
    /// Returns whether the running CPU's register holds [`SYS_ELAPSED`], in either byte order. The caller is the vCPU thread.
    fn is_operation_elapsed(&self) -> bool {
        // SAFETY: the running CPU exists and starts with a pointer to its class. The array is freed after its last use.
        self.readers.iter().flatten().any(|(read, number, needs_class)| unsafe {
            let cpu = (self.registers.qemu_get_cpu)(running_cpu().into());
            if *needs_class && find_word(*cpu.cast(), CPU_CLASS_WORDS, *read as *mut c_void).is_none() {
                return false;
            }
            let array = (self.registers.g_byte_array_new)();
            read(cpu, array, *number);
            // QEMU ignores the upper half of a 64-bit register.
            let bytes = (*array).bytes();
            let is_elapsed =
                bytes.starts_with(&[SYS_ELAPSED, 0, 0, 0]) || bytes.ends_with(&[0, 0, 0, SYS_ELAPSED]);
            (self.registers.g_byte_array_unref)(array);
            is_elapsed
        })
    }
}
