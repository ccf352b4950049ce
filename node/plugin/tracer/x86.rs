//! Reads the registers of x86 that QEMU's gdb server lacks within a block: the flags, and the upper halves of the vectors.
//!
//! QEMU computes the flags on demand, from the operands of the last operation that has set them. Within a block, only
//! the block's unwinding data says which operation that was.

use super::Site;
use crate::api::{Handle, Named, symbol};
use crate::qemu::Qemu;
use crate::registers::Registers;
use alloc::vec::Vec;
use core::ffi::{c_int, c_void};
use heddle_observe::instructions::without_x86_prefixes;

/// The part of a CPU object in which its registers lie.
const CPU_BYTES_MAX: usize = 64 << 10;
/// The size of `ZMMReg`.
const VECTOR_BYTES: usize = 64;
const HALF_BYTES: usize = 16;
/// The carry, parity, adjust, zero, sign and overflow flags.
const COMPUTED_FLAGS: u32 = 0x8d5;
const DIRECTION_FLAG: u32 = 0x400;
/// The resume flag, which QEMU updates only at the end of a block.
const RESUME_FLAG: u32 = 0x1_0000;
const PATTERN: [u8; 16] = *b"Heddle's pattern";

type Unwind = unsafe extern "C" fn(Handle, *const c_void, *mut [u64; 8]) -> bool;

pub struct X86State {
    /// The gdb number of the stack pointer.
    pub stack_pointer: u64,
    cpu: Handle,
    /// The `CPUX86State`, and its fields `eflags` and `cc_op`. `df` follows the latter.
    state: *mut u8,
    stored_flags: *const u32,
    operation: *mut u32,
    vectors: *const u8,
    unwind: Unwind,
    /// Before QEMU 8.2, the second argument is the operation. Later versions read it from the state.
    compute_flags: unsafe extern "C" fn(*mut u8, u32) -> u32,
    flags: Option<u32>,
    upper_halves: Vec<Option<[u8; HALF_BYTES]>>,
}

impl X86State {
    /// Locates the registers of the running CPU. Returns `None` if QEMU lacks a function, or has an unknown layout.
    pub fn find(qemu: &Qemu, reader: &mut Registers, all: &[Named]) -> Option<X86State> {
        let cpu = qemu.internals()?.running_cpu();
        let number =
            |names: &[&str]| all.iter().find(|one| names.contains(&one.name.as_str())).map(|one| one.number);
        let pc_number = number(&["rip", "eip"])?;
        let word = reader.read_whole(pc_number).len();
        let pc = locate(cpu, reader, pc_number)?;
        let state = locate_first(pc, word, reader)?;
        let vectors = locate(cpu, reader, number(&["xmm0"])?)?;
        let next_vector = locate(cpu, reader, number(&["xmm1"])?)?;
        let count = all.iter().filter(|one| one.name.starts_with("xmm")).count();
        // SAFETY: `eip` is followed by `eflags`, three words of operands, `cc_op` and `df`. The functions have these types.
        unsafe {
            let operation = pc.add(5 * word).cast::<u32>();
            let has_direction = operation.add(1).cast::<i32>().read().unsigned_abs() == 1;
            (has_direction && next_vector.addr().wrapping_sub(vectors.addr()) == VECTOR_BYTES)
                .then_some(())?;
            Some(X86State {
                stack_pointer: number(&["rsp", "esp"])?,
                cpu,
                state,
                stored_flags: pc.add(word).cast(),
                operation,
                vectors,
                unwind: symbol(c"cpu_unwind_state_data").ok()?,
                compute_flags: symbol(c"cpu_cc_compute_all").ok()?,
                flags: None,
                upper_halves: alloc::vec![None; count],
            })
        }
    }

    pub fn vector_count(&self) -> usize {
        self.upper_halves.len()
    }

    /// Reports each changed register before the instruction `next`. The flags have index 0, and the vectors follow.
    pub fn changes(
        &mut self,
        next: &Site,
        caller: *const c_void,
        dynamic: u32,
        reads_vectors: bool,
        mut report: impl FnMut(usize, &[u8]),
    ) {
        if let Some(flags) = self.read_flags(next, caller, dynamic)
            && self.flags.replace(flags) != Some(flags)
        {
            report(0, &flags.to_le_bytes());
        }
        for (index, half) in self.upper_halves.iter_mut().enumerate().filter(|_| reads_vectors) {
            // SAFETY: `find` has located the array, which has this many elements.
            let now = unsafe {
                self.vectors.add(index * VECTOR_BYTES + HALF_BYTES).cast::<[u8; HALF_BYTES]>().read()
            };
            if half.replace(now) != Some(now) {
                report(1 + index, &now);
            }
        }
    }

    fn read_flags(&self, next: &Site, caller: *const c_void, dynamic: u32) -> Option<u32> {
        // QEMU 10 erases the operation from the unwinding data of a repeated string instruction.
        if matches!(without_x86_prefixes(next.bytes()), [0x6c..=0x6f | 0xa4..=0xa7 | 0xaa..=0xaf])
            && next.size > 1
        {
            return None;
        }
        let operation = next.flags_operation.get().or_else(|| unwound(self.unwind, self.cpu, caller))?;
        next.flags_operation.set(Some(operation));
        // SAFETY: `find` has located the fields, and the operation is restored before QEMU can read it.
        unsafe {
            let stored = self.operation.read();
            let operation = if operation == dynamic { stored } else { operation };
            self.operation.write(operation);
            let computed = (self.compute_flags)(self.state, operation) & COMPUTED_FLAGS;
            self.operation.write(stored);
            let direction = self.operation.add(1).read() & DIRECTION_FLAG;
            Some(
                (self.stored_flags.read() & !(COMPUTED_FLAGS | DIRECTION_FLAG | RESUME_FLAG))
                    | computed
                    | direction,
            )
        }
    }
}

/// Returns the operation from which the flags follow, at an address in translated code.
pub fn flags_operation(qemu: &Qemu, caller: *const c_void) -> Option<u32> {
    // SAFETY: this is the function's type.
    let unwind = unsafe { symbol(c"cpu_unwind_state_data") }.ok()?;
    unwound(unwind, qemu.internals()?.running_cpu(), caller)
}

fn unwound(unwind: Unwind, cpu: Handle, caller: *const c_void) -> Option<u32> {
    let mut data = [0; 8];
    // SAFETY: the function checks the address, and writes at most three words.
    unsafe { unwind(cpu, caller, &mut data) }.then_some(data[1] as u32)
}

/// Returns the address of the first of the general registers, which precede `pc`. Writing that register through gdb would
/// clear its upper half in 32-bit code.
fn locate_first(pc: *mut u8, word: usize, reader: &mut Registers) -> Option<*mut u8> {
    [8, 16, 32].into_iter().map(|count| pc.wrapping_sub(count * word)).find(|place| {
        let before = reader.read_whole(0).first().copied();
        // SAFETY: the place lies within the CPU object, and gets its value back before QEMU runs anything else.
        unsafe {
            place.write_volatile(!place.read_volatile());
            let has_changed = reader.read_whole(0).first().copied() != before;
            place.write_volatile(!place.read_volatile());
            has_changed
        }
    })
}

/// Returns the address of a register in the CPU object. Finds it by briefly giving the register a known value.
fn locate(cpu: Handle, reader: &mut Registers, number: u64) -> Option<*mut u8> {
    // SAFETY: this is the function's type. It reads no more bytes than the register has, and QEMU runs no guest code until
    // the value is restored. The search ends at the register, which lies within the object.
    unsafe {
        let write: unsafe extern "C" fn(Handle, *const u8, c_int) -> c_int =
            symbol(c"x86_cpu_gdb_write_register").ok()?;
        let mut original = reader.read_whole(number).to_vec();
        original.resize(PATTERN.len(), 0);
        write(cpu, PATTERN.as_ptr(), number as c_int);
        let is_written = reader.read_whole(number).starts_with(&PATTERN[..4]);
        let is_pattern = |at: &*mut u8| PATTERN.starts_with(&at.cast::<[u8; 4]>().read());
        let mut places = (0..CPU_BYTES_MAX).step_by(4).map(|offset| cpu.cast::<u8>().add(offset));
        let found = is_written.then(|| places.find(is_pattern)).flatten();
        write(cpu, original.as_ptr(), number as c_int);
        found
    }
}
