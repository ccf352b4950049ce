//! The functions of QEMU that the plugin calls: its plugin API, and its internal functions if the build has them.

use crate::api::{
    Handle, Instruction, NO_REGISTERS, PAGE, READS, READS_REGISTERS, WRITES, qemu_plugin_get_hwaddr,
    qemu_plugin_hwaddr_is_io, qemu_plugin_hwaddr_phys_addr, qemu_plugin_insn_size, qemu_plugin_insn_vaddr,
    qemu_plugin_mem_is_big_endian, qemu_plugin_mem_size_shift, qemu_plugin_tb_get_insn,
    qemu_plugin_tb_n_insns, symbol,
};
use crate::internals::{Internals, RunStateCallback};
use crate::public_api::PublicApi;
use crate::registers::{self, Access};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ffi::{CStr, c_char, c_int};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicU64, Ordering};
use heddle_observe::hits::number;
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::SpanFacts;
use heddle_observe::operands::{ArmState, Operand, operand};

/// The start of `qemu_info_t`.
#[repr(C)]
pub struct Info {
    target: *const c_char,
    oldest_api: c_int,
    current_api: c_int,
}

/// `qemu_plugin_mem_value`.
#[repr(C)]
struct AccessedValue {
    size: c_int,
    words: [u64; 2],
}

const INSTRUCTION_BYTES_MAX: usize = 16;
/// Returns whether the architecture of a Cortex-M reserves an address for devices.
pub fn is_cortex_m_device(address: u64) -> bool {
    matches!(address, 0x4000_0000..0x6000_0000 | 0xa000_0000..)
}

/// The memory of an access.
pub struct Identity {
    /// A number that is the same for all virtual addresses of this RAM.
    pub location: u64,
    /// The value, if that is cheap to get.
    pub value: Option<u64>,
    pub is_device: bool,
}

/// The functions that differ between versions and builds of QEMU.
#[derive(Clone)]
pub struct Qemu {
    pub instruction_set: InstructionSet,
    has_a64: bool,
    api_version: c_int,
    /// The tap's offset in the log. It changes whenever QEMU has handled an event.
    log_offset: &'static AtomicU64,
    pub access: Access,
    /// The vCPU thread's `current_cpu`, which is looked up on that thread.
    current_cpu: *mut Handle,
    instruction_data: unsafe extern "C" fn(Handle, *mut u8, usize) -> *const u8,
    accessed_value: Option<unsafe extern "C" fn(u32) -> AccessedValue>,
    offset_in_ram: Option<extern "C" fn(*const u8) -> u64>,
    /// The amount by which QEMU 7.2 has last misreported a physical address.
    shift: Cell<u64>,
    /// The pages in which an MPU or PMP region ends. QEMU prints an error whenever it is asked where one of them is.
    split_pages: BTreeSet<u64>,
}

impl Qemu {
    /// Looks up the functions. Returns the name of the first that is missing. The public API can replace the internal
    /// functions only in the replay of a `span`.
    pub fn find(info: &Info, span: Option<&SpanFacts>) -> Result<Qemu, &'static CStr> {
        // SAFETY: the fields have the types that QEMU and the tap declare, and the target's name is NUL-terminated.
        unsafe {
            let log_offset = symbol(c"heddle_tap_log_offset")?;
            let access = match Internals::find() {
                Ok(internals) => Access::Internal(Box::leak(Box::new(internals))),
                Err(missing) => {
                    let api = span.and_then(|span| PublicApi::find(span, log_offset)).ok_or(missing)?;
                    Access::Public(Box::leak(Box::new(api)))
                }
            };
            Ok(Qemu {
                instruction_set: InstructionSet::of_target(CStr::from_ptr(info.target).to_bytes()),
                has_a64: CStr::from_ptr(info.target) == c"aarch64",
                api_version: info.current_api,
                log_offset,
                access,
                current_cpu: null_mut(),
                instruction_data: symbol(c"qemu_plugin_insn_data")?,
                accessed_value: symbol(c"qemu_plugin_mem_get_value").ok(),
                offset_in_ram: symbol(c"qemu_ram_addr_from_host").ok(),
                shift: Cell::new(0),
                split_pages: BTreeSet::new(),
            })
        }
    }

    /// Makes the values of accesses those that an older QEMU would give.
    pub fn without_reported_values(self) -> Qemu {
        Qemu { accessed_value: None, ..self }
    }

    pub fn internals(&self) -> Option<&'static Internals> {
        match self.access {
            Access::Internal(internals) => Some(internals),
            Access::Public(_) => None,
        }
    }

    pub fn public_api(&self) -> Option<&'static PublicApi> {
        match self.access {
            Access::Internal(_) => None,
            Access::Public(api) => Some(api),
        }
    }

    /// Returns the flags for a callback that reads only the registers that QEMU stores anyway. The public API may refuse
    /// to read them without a flag.
    pub fn callback_flags(&self) -> c_int {
        if self.public_api().is_some() { READS_REGISTERS } else { NO_REGISTERS }
    }

    /// Has QEMU call `callback` whenever the guest stops or resumes. The public API has no such callback.
    pub fn on_run_state(&self, callback: RunStateCallback) {
        if let Some(internals) = self.internals() {
            (internals.on_run_state)(callback, null_mut());
        }
    }

    /// Returns the CPU's program counter, in the callbacks of a block from [`Qemu::instructions`]. Only its page is right.
    #[inline(always)]
    pub fn executing_pc(&self) -> Option<u64> {
        match self.access {
            // SAFETY: `instructions` has looked up the variable on this thread.
            Access::Internal(_) => registers::pc(unsafe { *self.current_cpu }),
            Access::Public(api) => api.pc(),
        }
    }

    /// Returns the instructions of a block that QEMU is translating.
    pub fn instructions(&mut self, block: Handle) -> Vec<Instruction> {
        self.current_cpu = self.internals().map_or(null_mut(), Internals::current_cpu);
        // SAFETY: QEMU has passed `block` to the current callback.
        unsafe {
            let handles =
                (0..qemu_plugin_tb_n_insns(block)).map(|index| qemu_plugin_tb_get_insn(block, index));
            let describe = |handle| Instruction {
                handle,
                pc: qemu_plugin_insn_vaddr(handle),
                bytes: qemu_plugin_insn_size(handle),
            };
            handles.map(describe).collect()
        }
    }

    /// Returns whether the last of a block's instructions may not belong to it. QEMU 7.2 also lists an x86 instruction
    /// that it then moves to the next block, because it crosses a page boundary.
    pub fn has_doubtful_end(&self, instructions: &[Instruction]) -> bool {
        let is_near_boundary = |last: &Instruction| (last.pc - instructions[0].pc / PAGE * PAGE) + 15 > PAGE;
        self.api_version < 4
            && self.instruction_set == InstructionSet::X86
            && instructions.len() > 1
            && instructions.last().is_some_and(is_near_boundary)
    }

    /// Returns whether this is a `cmpxchg8b` or `cmpxchg16b` of an old QEMU. QEMU 7.2 fills the flags register with garbage if it
    /// stops shortly before such an instruction, and again directly after it.
    pub fn may_corrupt_flags(&self, instruction: &Instruction) -> bool {
        let is_exchange = |bytes: &[u8]| matches!(bytes, [0x0f, 0xc7, mode] if mode >> 3 & 7 == 1);
        self.api_version < 2
            && self.instruction_set == InstructionSet::X86
            && self.encoding(instruction).windows(3).any(is_exchange)
    }

    /// Returns the encoding of an instruction.
    pub fn encoding(&self, instruction: &Instruction) -> Vec<u8> {
        let mut bytes = alloc::vec![0; instruction.bytes.min(INSTRUCTION_BYTES_MAX)];
        // SAFETY: since API 3, the function fills the buffer. Before, it returned a pointer to all the bytes.
        unsafe {
            let data = (self.instruction_data)(instruction.handle, bytes.as_mut_ptr(), bytes.len());
            if self.api_version < 3 {
                data.copy_to(bytes.as_mut_ptr(), bytes.len());
            }
        }
        bytes
    }

    /// Classifies the instructions of a block. QEMU does not say which of Arm's instruction sets a block uses.
    pub fn operands(&self, instructions: &[Instruction], is_cortex_m: bool) -> Vec<Operand> {
        let is_thumb = is_cortex_m || instructions.iter().any(|one| one.bytes == 2 || one.pc % 4 == 2);
        // Most A32 instructions are unconditional, and A64 has only rare instructions with these top bytes.
        let is_a32 =
            |one: &Instruction| matches!(self.encoding(one)[..], [_, _, _, 0xe1..=0xe3 | 0xe5 | 0xe8 | 0xe9]);
        let arm = match (is_thumb, self.has_a64 && !instructions.iter().any(is_a32)) {
            (true, _) => ArmState::Thumb,
            (_, true) => ArmState::A64,
            (_, false) => ArmState::A32,
        };
        instructions.iter().map(|one| operand(self.instruction_set, arm, &self.encoding(one))).collect()
    }

    /// Returns the kinds of access to register for. QEMU 7.2 misreads any choice other than both.
    pub fn access_kinds(&self, is_write: bool) -> c_int {
        match (self.api_version, is_write) {
            (..2, _) => READS | WRITES,
            (_, true) => WRITES,
            (_, false) => READS,
        }
    }

    #[inline(always)]
    pub fn log_offset(&self) -> u64 {
        self.log_offset.load(Ordering::Relaxed)
    }

    /// Returns the icount at the end of the executing block, of whose instructions `unstarted` have not started.
    pub fn icount_after_block(&self, unstarted: u64) -> u64 {
        match self.access {
            Access::Internal(internals) => internals.icount_after_block(),
            Access::Public(api) => api.counter.icount_after_block(unstarted),
        }
    }

    /// Like [`Internals::translate`]. The public API translates nothing.
    pub fn translate(&self, address: u64) -> Option<u64> {
        self.internals()?.translate(address)
    }

    /// Like [`Internals::host_address`]. The public API finds no RAM.
    pub fn host_address(&self, physical: u64, bytes: usize) -> Option<u64> {
        self.internals()?.host_address(physical, bytes)
    }

    /// Reads a register of a Cortex-M's system control block.
    pub fn system_register(&self, address: u64) -> u32 {
        let mut value = [0; 4];
        self.read(address, &mut value);
        u32::from_le_bytes(value)
    }

    /// Fills `out` from the running CPU's virtual memory.
    pub fn read(&self, address: u64, out: &mut [u8]) -> Option<()> {
        match self.access {
            Access::Internal(internals) => internals.read(address, out),
            Access::Public(api) => api.read(address, out.len()).map(|bytes| out.copy_from_slice(bytes)),
        }
    }

    /// Returns the physical address of the current access, and whether a device is there.
    pub fn locate(&self, access: u32, address: u64) -> Option<(u64, bool)> {
        // SAFETY: QEMU has passed both values to the current callback.
        let (physical, is_device) = unsafe {
            let location =
                Some(qemu_plugin_get_hwaddr(access, address)).filter(|location| !location.is_null())?;
            (qemu_plugin_hwaddr_phys_addr(location), qemu_plugin_hwaddr_is_io(location))
        };
        // QEMU 7.2 gives an offset among its blocks of RAM and ROM, which is the address only in a PC's first 2 GiB.
        let is_right =
            self.api_version >= 2 || (self.instruction_set == InstructionSet::X86 && physical < 2 << 30);
        if is_right || is_device {
            return Some((physical, is_device));
        }
        // The walk fails where a kernel accesses a user's memory with a special instruction.
        if let Some(found) = self.translate(address) {
            // Some targets have pages of 8 KiB, for which the walk misses one bit.
            let unknown = if self.instruction_set == InstructionSet::Other { PAGE } else { 0 };
            self.shift.set(physical.wrapping_sub(found) & !unknown);
        }
        Some((physical.wrapping_sub(self.shift.get()), false))
    }

    /// Describes the memory of the current access.
    #[inline(always)]
    pub fn identify(&mut self, access: u32, address: u64, bytes: usize) -> Identity {
        let is_reported = bytes <= 8 && self.accessed_value.is_some();
        let value = is_reported.then(|| self.value(access, address, 0, bytes)).flatten();
        // Asking for the physical address of a device can crash QEMU 7.2.
        let by_address = Identity { location: address ^ 1 << 62, value, is_device: false };
        if self.split_pages.contains(&(address / PAGE)) {
            return by_address;
        }
        // SAFETY: QEMU has passed both values to the current callback. Its `qemu_plugin_hwaddr` has at least two words, and
        // the second is used only if it points into the guest's RAM.
        unsafe {
            let found = qemu_plugin_get_hwaddr(access, address);
            if found.is_null() {
                self.split_pages.insert(address / PAGE);
                return by_address;
            }
            if qemu_plugin_hwaddr_is_io(found) {
                return Identity { is_device: true, ..by_address };
            }
            // Before QEMU 8.2, this is the address in the host's memory.
            let host = found.cast::<*const u8>().add(1).read();
            if self.api_version >= 2
                || self.offset_in_ram.is_none_or(|offset_in_ram| offset_in_ram(host) == u64::MAX)
            {
                return Identity { location: qemu_plugin_hwaddr_phys_addr(found), ..by_address };
            }
            let read =
                || number(core::slice::from_raw_parts(host, bytes), qemu_plugin_mem_is_big_endian(access));
            let value = (bytes <= 8 && host as u64 % PAGE + bytes as u64 <= PAGE).then(read);
            Identity { location: host as u64, value, is_device: false }
        }
    }

    /// Returns the bytes of the current access as a little-endian number, and whether a device is there. The latter may be
    /// false unless `finds_device` is set.
    #[inline(always)]
    pub fn accessed_bytes(
        &mut self,
        access: u32,
        address: u64,
        bytes: usize,
        finds_device: bool,
    ) -> (Option<u128>, bool) {
        let identity =
            (finds_device || self.accessed_value.is_none()).then(|| self.identify(access, address, bytes));
        let is_device = identity.as_ref().is_some_and(|identity| identity.is_device);
        let is_readable =
            || self.accessed_value.is_some() || !(is_device || self.split_pages.contains(&(address / PAGE)));
        let part = |known: Option<u64>, offset: u64, bytes: usize| {
            let value =
                known.or_else(|| is_readable().then(|| self.value(access, address, offset, bytes))?)?;
            let aligned = value << (64 - 8 * bytes);
            Some(u128::from(if qemu_plugin_mem_is_big_endian(access) {
                aligned.swap_bytes()
            } else {
                aligned >> (64 - 8 * bytes)
            }))
        };
        let low = part(identity.and_then(|identity| identity.value), 0, bytes.min(8));
        let high = if bytes > 8 { part(None, 8, 8) } else { Some(0) };
        (low.zip(high).map(|(low, high)| high << 64 | low), is_device)
    }

    /// Returns the value of `bytes` bytes at `offset` in the current access. Before QEMU 9.2, it must be read from
    /// memory, which is not possible for a device.
    pub fn value(&self, access: u32, address: u64, offset: u64, bytes: usize) -> Option<u64> {
        let is_big_endian = qemu_plugin_mem_is_big_endian(access);
        // SAFETY: QEMU has passed `access` to the current callback.
        unsafe {
            if let Some(accessed_value) = self.accessed_value {
                let AccessedValue { words: [low, high], .. } = accessed_value(access);
                let after = (1 << qemu_plugin_mem_size_shift(access)) - offset - bytes as u64;
                let lower_bytes = if is_big_endian { after } else { offset };
                return Some(((u128::from(high) << 64 | u128::from(low)) >> (8 * lower_bytes)) as u64);
            }
            // Asking for the physical address can crash QEMU 7.2 if an MPU or PMP region ends within the page.
            let location = qemu_plugin_get_hwaddr(access, address);
            if location.is_null() || qemu_plugin_hwaddr_is_io(location) {
                return None;
            }
            let value = &mut [0; 8][..bytes];
            self.read(address + offset, value).map(|()| number(value, is_big_endian))
        }
    }
}
