//! Reads a CPU's registers through the functions of QEMU's gdb server, or else through the public API.
//!
//! Since version 9, QEMU exports one function for all registers. Earlier versions export only that of the core registers.

mod qemu_7;

use crate::api::Array;
use crate::api::{Handle, Named, symbol};
use crate::internals::Internals;
use crate::public_api::PublicApi;
use crate::runtime;
use alloc::collections::BTreeMap;
use alloc::ffi::CString;
use alloc::string::String;
use alloc::vec::Vec;
use core::ffi::{CStr, c_char, c_int};
use core::mem::transmute;
use core::slice::from_raw_parts;
use core::sync::atomic::{AtomicUsize, Ordering};
use heddle_observe::entries::{UNKNOWN_REGISTERS, register_digest};
use heddle_observe::hits;
use heddle_observe::instructions::InstructionSet;

/// The values of `gdb_read_register` in the class of a CPU.
const CORE_READERS: [&CStr; 4] = [
    c"x86_cpu_gdb_read_register",
    c"aarch64_cpu_gdb_read_register",
    c"arm_cpu_gdb_read_register",
    c"riscv_cpu_gdb_read_register",
];
/// The number of words of a `CPUClass` among which that function lies.
const CLASS_WORDS: usize = 40;

static GET_PC: AtomicUsize = AtomicUsize::new(0);

type Reader = unsafe extern "C" fn(Handle, *mut Array<u8>, c_int) -> c_int;

/// The source of the icount, the registers and the memory.
#[derive(Clone, Copy)]
pub enum Access {
    Internal(&'static Internals),
    Public(&'static PublicApi),
}

/// `GDBRegDesc`.
#[repr(C)]
struct Description {
    number: c_int,
    name: *const c_char,
    feature: *const c_char,
}

pub struct Registers {
    /// Whether QEMU stores the registers before it calls the plugin in the middle of a block.
    pub are_exact_inside_blocks: bool,
    access: Access,
    pub is_qemu_7: bool,
    reader: Option<Reader>,
    list: Option<unsafe extern "C" fn(Handle) -> *const Array<Description>>,
    buffer: *mut Array<u8>,
    numbers: BTreeMap<(Handle, CString), Option<c_int>>,
}

/// Returns a name such as `x7`. The plugin cannot use `format!`, which would make it depend on an unwinder.
pub fn numbered(letters: &str, number: u8) -> String {
    let digits = [number / 10, number % 10].into_iter().skip(usize::from(number < 10));
    letters.chars().chain(digits.map(|digit| char::from(b'0' + digit))).collect()
}

/// Returns the addresses of the functions `get_pc` and `gdb_read_register` in the class of a CPU.
fn class_functions(cpu: Handle) -> Option<[usize; 2]> {
    // SAFETY: an object starts with a pointer to its class, and the search stays within a `CPUClass`.
    unsafe {
        let class = *cpu.cast::<&[usize; CLASS_WORDS]>();
        let readers = CORE_READERS.map(|name| symbol::<usize>(name).ok());
        class.windows(2).find(|pair| readers.contains(&Some(pair[1])))?.try_into().ok()
    }
}

/// Returns the address of the next instruction of a CPU. Within a block, only its page is right.
#[inline]
pub fn pc(cpu: Handle) -> Option<u64> {
    // SAFETY: this is the type of `get_pc`.
    unsafe {
        if GET_PC.load(Ordering::Relaxed) == 0 {
            let Some([get_pc, _]) = class_functions(cpu) else {
                runtime::fail(b"Heddle's plugin cannot read a CPU's program counter\n");
                return None;
            };
            GET_PC.store(get_pc, Ordering::Relaxed);
        }
        Some(transmute::<usize, Option<extern "C" fn(Handle) -> u64>>(GET_PC.load(Ordering::Relaxed))?(cpu))
    }
}

impl Registers {
    /// Looks up the functions. QEMU must not have translated any code yet.
    pub fn new(access: Access, is_qemu_7: bool) -> Result<Registers, &'static CStr> {
        // SAFETY: these are the types that QEMU and glib declare.
        unsafe {
            let has_api = symbol::<Handle>(c"qemu_plugin_read_register").is_ok();
            Ok(Registers {
                are_exact_inside_blocks: has_api || (is_qemu_7 && qemu_7::store_registers_for_callbacks()),
                access,
                is_qemu_7,
                reader: symbol(c"gdb_read_register").ok(),
                list: symbol(c"gdb_get_register_list").ok(),
                buffer: Array::new()?,
                numbers: BTreeMap::new(),
            })
        }
    }

    /// Returns up to 8 bytes of the running CPU's register with this gdb number, or none if there is no such register.
    pub fn read(&mut self, number: u64) -> &[u8] {
        let bytes = self.read_whole(number);
        &bytes[..bytes.len().min(8)]
    }

    /// Like [`Registers::read`], but returns all bytes.
    pub fn read_whole(&mut self, number: u64) -> &[u8] {
        match self.access {
            Access::Internal(internals) => self.read_of(internals.running_cpu(), number as c_int),
            Access::Public(api) => api.register(number),
        }
    }

    /// Returns the [digest](register_digest) of the running CPU's general registers.
    pub fn digest(&mut self, set: InstructionSet, is_cortex_m: bool) -> u64 {
        if set == InstructionSet::Other {
            return UNKNOWN_REGISTERS;
        }
        // A trap changes the stack pointer, except on RISC-V.
        let (numbers, stack_pointer) = match (set, self.read(0).len()) {
            (_, 0) => return UNKNOWN_REGISTERS,
            (InstructionSet::X86, 8) => (0..16, Some(7)),
            (InstructionSet::X86, _) => (0..8, Some(4)),
            // Armv8-M may clear the registers that it has pushed.
            _ if is_cortex_m => (4..12, None),
            (InstructionSet::Arm, 8) => (0..31, None),
            // An FIQ has its own copies of the others.
            (InstructionSet::Arm, _) => (0..8, None),
            _ => (0..32, None),
        };
        let numbers = numbers.filter(|number| Some(*number) != stack_pointer);
        register_digest(numbers.map(|number| hits::number(self.read(number), false)))
    }

    /// Lists the registers of the running CPU. Of Arm's system registers, QEMU 7.2 lists only those in `arm_system`.
    pub fn list(&mut self, set: InstructionSet, is_cortex_m: bool, arm_system: &str) -> Vec<Named> {
        match self.access {
            Access::Public(api) => api.named_registers(),
            Access::Internal(internals) if self.is_qemu_7 => {
                qemu_7::list(internals.running_cpu(), set, is_cortex_m, self.read_whole(0).len(), arm_system)
            }
            Access::Internal(internals) => self.describe(internals.running_cpu()).collect(),
        }
    }

    /// Like [`Registers::read`], for a system register.
    pub fn read_named(&mut self, name: &CStr) -> &[u8] {
        let number = match self.access {
            Access::Internal(internals) => {
                self.find(internals.running_cpu(), name).map(|number| number as u64)
            }
            Access::Public(api) => api.register_number(name),
        };
        number.map_or(&[], |number| self.read(number))
    }

    fn read_of(&mut self, cpu: Handle, number: c_int) -> &[u8] {
        // SAFETY: each reader appends to the buffer, and returns 0 for a number that it does not know.
        unsafe {
            self.reader = self
                .reader
                .or_else(|| class_functions(cpu).map(|[_, reader]| transmute::<usize, Reader>(reader)));
            (*self.buffer).clear();
            if self.reader.is_some_and(|read| read(cpu, self.buffer, number) == 0) && self.is_qemu_7 {
                qemu_7::read(cpu, self.buffer, number);
            }
            (*self.buffer).as_slice()
        }
    }

    fn describe(&self, cpu: Handle) -> impl Iterator<Item = Named> + use<> {
        // SAFETY: the list has the given length and is never freed, and each name in it is null or NUL-terminated.
        unsafe {
            let list = self.list.map(|list| &*list(cpu)).filter(|list| list.length > 0);
            let all = list.map_or(&[][..], |list| from_raw_parts(list.data, list.length as usize));
            all.iter().filter(|one| !one.name.is_null()).map(|one| Named {
                number: one.number as u64,
                name: CStr::from_ptr(one.name).to_string_lossy().into(),
            })
        }
    }

    fn find(&mut self, cpu: Handle, name: &CStr) -> Option<c_int> {
        let key = (cpu, CString::from(name));
        if let Some(known) = self.numbers.get(&key) {
            return *known;
        }
        let number = match self.is_qemu_7 && self.list.is_none() {
            true => qemu_7::find(cpu, name),
            false => self
                .describe(cpu)
                .find(|one| one.name.as_bytes() == name.to_bytes())
                .map(|one| one.number as c_int),
        };
        *self.numbers.entry(key).or_insert(number)
    }
}
