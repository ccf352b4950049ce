//! Stands in for [QEMU's internal functions](crate::internals) with the public plugin API of QEMU 9.2 and later. That is all
//! that a build without symbols offers.
//!
//! The API has neither the guest's clock nor physical memory, and reaches a CPU only during that CPU's callbacks.

pub mod counter;

use crate::api::Array;
use crate::api::{Handle, Named, symbol};
use crate::runtime;
use alloc::vec::Vec;
use core::cell::{Cell, OnceCell};
use core::ffi::{CStr, c_char, c_uint};
use core::sync::atomic::AtomicU64;
use counter::Counter;
use heddle_observe::hits::number;
use heddle_observe::job::SpanFacts;

const PC_NAMES: [&CStr; 3] = [c"pc", c"rip", c"eip"];

/// The start of `qemu_plugin_reg_descriptor`.
#[repr(C)]
struct Descriptor {
    handle: usize,
    name: *const c_char,
}

/// A register that the API offers.
struct Register {
    /// The number that gdb uses.
    number: u64,
    handle: usize,
    name: &'static CStr,
}

pub struct PublicApi {
    pub counter: &'static Counter,
    list_registers: unsafe extern "C" fn() -> *const Array<u8>,
    element_bytes: unsafe extern "C" fn(*const Array<u8>) -> c_uint,
    /// The type of its result differs between versions.
    read_register: unsafe extern "C" fn(usize, *mut Array<u8>),
    read_memory: unsafe extern "C" fn(u64, *mut Array<u8>, usize) -> bool,
    buffer: *mut Array<u8>,
    registers: OnceCell<Vec<Register>>,
    pc_number: OnceCell<Option<u64>>,
    end_icount: u64,
    /// Whether QEMU is exiting. It would then abort on any access to the CPU.
    has_ended: Cell<bool>,
}

impl PublicApi {
    /// Looks up the functions. Returns `None` if this QEMU is too old, or if the guest has several CPUs.
    pub fn find(span: &SpanFacts, log_offset: &'static AtomicU64) -> Option<PublicApi> {
        if span.first_cpu != 0 || !span.switches.is_empty() {
            return None;
        }
        // SAFETY: the fields have the types that QEMU and glib declare.
        unsafe {
            symbol::<Handle>(c"qemu_plugin_mem_get_value").ok()?;
            Some(PublicApi {
                list_registers: symbol(c"qemu_plugin_get_registers").ok()?,
                element_bytes: symbol(c"g_array_get_element_size").ok()?,
                read_register: symbol(c"qemu_plugin_read_register").ok()?,
                read_memory: symbol(c"qemu_plugin_read_memory_vaddr").ok()?,
                buffer: Array::new().ok()?,
                counter: Counter::start(span, log_offset).ok()?,
                registers: OnceCell::new(),
                pc_number: OnceCell::new(),
                end_icount: span.to,
                has_ended: Cell::new(false),
            })
        }
    }

    /// Ends the span.
    pub fn finish(&self) {
        self.has_ended.set(true);
        self.counter.check(self.end_icount);
    }

    /// Returns the bytes of the register with this gdb number. They are valid until the next read.
    pub fn register(&self, number: u64) -> &[u8] {
        let Some(register) = self.registers().iter().find(|register| register.number == number) else {
            return &[];
        };
        // SAFETY: QEMU has listed the handle, and appends to the buffer.
        unsafe {
            (*self.buffer).clear();
            (self.read_register)(register.handle, self.buffer);
            (*self.buffer).as_slice()
        }
    }

    /// Returns the gdb number of a register.
    pub fn register_number(&self, name: &CStr) -> Option<u64> {
        self.registers().iter().find(|register| register.name == name).map(|register| register.number)
    }

    pub fn named_registers(&self) -> Vec<Named> {
        let named = |register: &Register| Named {
            number: register.number,
            name: register.name.to_string_lossy().into(),
        };
        self.registers().iter().map(named).collect()
    }

    /// Returns the CPU's program counter, which on x86 is an offset in the code segment.
    pub fn pc(&self) -> Option<u64> {
        let found =
            self.pc_number.get_or_init(|| PC_NAMES.iter().find_map(|name| self.register_number(name)));
        let bytes = found.map_or(&[][..], |register| self.register(register));
        if bytes.is_empty() {
            runtime::fail(b"Heddle's plugin cannot read a CPU's program counter\n");
        }
        (!bytes.is_empty()).then(|| number(bytes, false))
    }

    /// Returns bytes of the CPU's virtual memory, which may be a device. They are valid until the next read.
    pub fn read(&self, address: u64, bytes: usize) -> Option<&[u8]> {
        // SAFETY: this is a callback of the CPU, and QEMU resizes the buffer.
        unsafe {
            let is_read = !self.has_ended.get() && (self.read_memory)(address, self.buffer, bytes);
            is_read.then(|| (*self.buffer).as_slice())
        }
    }

    fn registers(&self) -> &[Register] {
        if self.has_ended.get() { &[] } else { self.registers.get_or_init(|| self.list()) }
    }

    /// Lists the registers. The list omits gdb's unused numbers, but the handles grow by the same step for each number.
    fn list(&self) -> Vec<Register> {
        // SAFETY: this is a callback of the CPU. The list is never freed, and its names are NUL-terminated.
        unsafe {
            let list = &*(self.list_registers)();
            let element_bytes = (self.element_bytes)(list) as usize;
            let descriptor = |index: usize| &*list.data.add(index * element_bytes).cast::<Descriptor>();
            let descriptors = Vec::from_iter((0..list.length as usize).map(descriptor));
            let [first, second, ..] = descriptors[..] else { return Vec::new() };
            let step = second.handle.wrapping_sub(first.handle);
            let register = |descriptor: &Descriptor| {
                Some(Register {
                    number: descriptor.handle.checked_sub(first.handle)?.checked_div(step)? as u64,
                    handle: descriptor.handle,
                    name: CStr::from_ptr(descriptor.name),
                })
            };
            descriptors.into_iter().filter_map(register).collect()
        }
    }
}
