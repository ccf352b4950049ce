//! The parts of QEMU's plugin API that every version has, and the lookup of all other symbols.

use alloc::string::String;
use core::ffi::{CStr, c_char, c_int, c_uint, c_void};
use core::mem::transmute_copy;
use core::ptr::null_mut;
use core::slice::from_raw_parts;

/// An opaque object of QEMU.
pub type Handle = *mut c_void;
pub type Callback = extern "C" fn(c_uint, *mut c_void);
pub type AccessCallback = extern "C" fn(c_uint, u32, u64, *mut c_void);

/// The flag for a callback that reads no registers.
pub const NO_REGISTERS: c_int = 0;
pub const READS_REGISTERS: c_int = 1;
pub const READS: c_int = 1;
pub const WRITES: c_int = 2;
pub const PAGE: u64 = 4096;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    pub fn qemu_plugin_register_vcpu_tb_trans_cb(id: u64, callback: *const c_void, data: *mut c_void);
    pub fn qemu_plugin_register_atexit_cb(id: u64, callback: extern "C" fn(), data: *mut c_void);
    pub fn qemu_plugin_register_vcpu_tb_exec_cb(
        block: Handle,
        callback: Callback,
        flags: c_int,
        data: *mut c_void,
    );
    pub fn qemu_plugin_register_vcpu_insn_exec_cb(
        instruction: Handle,
        callback: Callback,
        flags: c_int,
        data: *mut c_void,
    );
    pub fn qemu_plugin_register_vcpu_mem_cb(
        instruction: Handle,
        callback: AccessCallback,
        flags: c_int,
        kinds: c_int,
        data: *mut c_void,
    );
    pub safe fn qemu_plugin_mem_is_store(access: u32) -> bool;
    pub safe fn qemu_plugin_mem_is_big_endian(access: u32) -> bool;
    pub safe fn qemu_plugin_mem_size_shift(access: u32) -> c_uint;
    pub fn qemu_plugin_tb_n_insns(block: Handle) -> usize;
    pub fn qemu_plugin_tb_get_insn(block: Handle, index: usize) -> Handle;
    pub fn qemu_plugin_insn_vaddr(instruction: Handle) -> u64;
    fn qemu_plugin_insn_haddr(instruction: Handle) -> *const u8;
    pub fn qemu_plugin_insn_size(instruction: Handle) -> usize;
    pub fn qemu_plugin_get_hwaddr(access: u32, address: u64) -> Handle;
    pub fn qemu_plugin_hwaddr_is_io(location: Handle) -> bool;
    pub fn qemu_plugin_hwaddr_phys_addr(location: Handle) -> u64;
}

/// Returns the address of a symbol as a `T`, or the name if there is no such symbol. The tap finds those that QEMU has only
/// in its symbol table.
pub unsafe fn symbol<T>(name: &'static CStr) -> Result<T, &'static CStr> {
    // SAFETY: the names are NUL-terminated, the tap declares this type, and the caller guarantees `T`.
    unsafe {
        let search: Option<unsafe extern "C" fn(*const c_char) -> Handle> =
            transmute_copy(&dlsym(null_mut(), c"heddle_tap_symbol".as_ptr()));
        let found = search.map_or(null_mut(), |search| search(name.as_ptr()));
        if found.is_null() { Err(name) } else { Ok(transmute_copy(&found)) }
    }
}

/// An instruction of a block that QEMU is translating.
#[derive(Clone, Copy)]
pub struct Instruction {
    pub handle: Handle,
    pub pc: u64,
    pub bytes: usize,
}

impl Instruction {
    /// Returns the contents of the page of a block's first instruction, unless a device provides them.
    pub fn page(&self) -> Option<&[u8]> {
        // SAFETY: the block is being translated, and the host maps whole pages of the guest's RAM.
        unsafe {
            let host = qemu_plugin_insn_haddr(self.handle);
            (!host.is_null())
                .then(|| core::slice::from_raw_parts(host.sub(host.addr() % PAGE as usize), PAGE as usize))
        }
    }
}

/// A register with its gdb number.
pub struct Named {
    pub number: u64,
    pub name: String,
}

/// The public part of glib's `GArray` and `GByteArray`.
#[repr(C)]
pub struct Array<T> {
    pub data: *const T,
    pub length: c_uint,
}

impl Array<u8> {
    /// Creates an empty array, which is never freed.
    pub fn new() -> Result<*mut Array<u8>, &'static CStr> {
        // SAFETY: this is the type that glib declares.
        Ok(unsafe { symbol::<extern "C" fn() -> *mut Array<u8>>(c"g_byte_array_new") }?())
    }

    pub fn clear(&mut self) {
        self.length = 0;
    }

    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: an array that is not empty has this many bytes.
        if self.length == 0 { &[] } else { unsafe { from_raw_parts(self.data, self.length as usize) } }
    }
}
