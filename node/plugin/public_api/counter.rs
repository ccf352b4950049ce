//! Computes the icount without asking QEMU.
//!
//! Translated code counts each instruction that it starts. QEMU's own count differs from that only at exceptions, and
//! the log has the icount of each. The counter therefore takes the icount from the log whenever QEMU has handled an event.
//! If it has expected another one there, the observation fails.

use crate::api::{self, Handle, Instruction, NO_REGISTERS, WRITES, symbol};
use crate::runtime;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ffi::{CStr, c_int, c_uint, c_void};
use core::ptr::{self, null_mut};
use core::sync::atomic::{AtomicU64, Ordering};
use heddle_observe::instructions::without_x86_prefixes;
use heddle_observe::job::SpanFacts;

/// `QEMU_PLUGIN_INLINE_ADD_U64`.
const ADD: c_int = 0;

/// `qemu_plugin_u64`.
#[repr(C)]
struct Slot {
    scoreboard: Handle,
    offset: usize,
}

/// A translated block. It is never freed, because QEMU does not say when it discards a block.
struct Block {
    counter: &'static Counter,
    addresses: Box<[u64]>,
    /// Whether the last instruction is x86's `movs` or `stos`, which can both repeat itself and modify itself.
    ends_with_copy: bool,
}

pub struct Counter {
    scoreboard: Handle,
    find_slot: unsafe extern "C" fn(Handle, c_uint) -> *mut u64,
    add_inline: unsafe extern "C" fn(Handle, c_int, Slot, u64),
    add_on_access: unsafe extern "C" fn(Handle, c_int, c_int, Slot, u64),
    /// The icount plus one for an instruction that has started. It lies in the scoreboard, once the CPU exists. The word after
    /// it counts the stores of the copy that ends the block, and starts at 1 in a block without a copy.
    count: Cell<*mut u64>,
    log_offset: &'static AtomicU64,
    /// The log offset at the start of the last block.
    seen_offset: Cell<Option<u64>>,
    /// The value of [`SpanFacts::events`].
    events: Vec<[u64; 2]>,
    /// The icount at the start of the last block, and the addresses of its instructions.
    block_start: Cell<u64>,
    addresses: Cell<&'static [u64]>,
    /// Whether that block only raises an exception. A replay does not count such a block.
    is_faulting: Cell<bool>,
}

impl Counter {
    /// Creates the counter. Returns the name of a function that QEMU lacks.
    pub fn start(
        span: &SpanFacts,
        log_offset: &'static AtomicU64,
    ) -> Result<&'static Counter, &'static CStr> {
        // SAFETY: these are the types that QEMU declares.
        unsafe {
            Ok(Box::leak(Box::new(Counter {
                scoreboard: symbol::<extern "C" fn(usize) -> Handle>(c"qemu_plugin_scoreboard_new")?(16),
                find_slot: symbol(c"qemu_plugin_scoreboard_find")?,
                add_inline: symbol(c"qemu_plugin_register_vcpu_insn_exec_inline_per_vcpu")?,
                add_on_access: symbol(c"qemu_plugin_register_vcpu_mem_inline_per_vcpu")?,
                count: Cell::new(null_mut()),
                log_offset,
                seen_offset: Cell::new(None),
                events: span.events.clone(),
                block_start: Cell::new(span.from),
                addresses: Cell::new(&[]),
                is_faulting: Cell::new(false),
            })))
        }
    }

    /// Adds the counter to a block that QEMU is translating, around the callbacks that `observers` adds.
    pub fn instrument(
        &'static self,
        handle: Handle,
        instructions: &[Instruction],
        ends_with_copy: bool,
        observers: impl FnOnce(),
    ) {
        let addresses = instructions.iter().map(|instruction| instruction.pc).collect();
        let block =
            ptr::from_mut(Box::leak(Box::new(Block { counter: self, addresses, ends_with_copy }))).cast();
        // SAFETY: the handles belong to the block that is being translated, and CPU 0 exists by now.
        unsafe {
            if self.count.get().is_null() {
                self.count.set((self.find_slot)(self.scoreboard, 0));
                self.set_icount(self.block_start.get());
            }
            api::qemu_plugin_register_vcpu_tb_exec_cb(handle, entering, NO_REGISTERS, block);
            observers();
            for instruction in instructions {
                (self.add_inline)(
                    instruction.handle,
                    ADD,
                    Slot { scoreboard: self.scoreboard, offset: 0 },
                    1,
                );
            }
            if let Some(copy) = instructions.last().filter(|_| ends_with_copy) {
                (self.add_on_access)(
                    copy.handle,
                    WRITES,
                    ADD,
                    Slot { scoreboard: self.scoreboard, offset: 8 },
                    1,
                );
            }
        }
    }

    /// Returns the icount at the end of the executing block, of whose instructions `unstarted` have not started.
    pub fn icount_after_block(&self, unstarted: u64) -> u64 {
        self.icount() + if self.is_faulting.get() { 0 } else { unstarted }
    }

    /// Fails the observation unless the last block can have ended at `icount`.
    pub fn check(&self, icount: u64) {
        // QEMU counts the whole block for some exceptions in its middle.
        if icount != self.icount() && icount != self.block_start.get() + self.addresses.get().len() as u64 {
            runtime::fail(
                b"Heddle's plugin cannot count this guest's instructions exactly in a QEMU without symbols; \
                  configure QEMU with --enable-modules, or neither strip it nor use --enable-lto\n",
            );
        }
    }

    fn icount(&self) -> u64 {
        // SAFETY: QEMU moves the scoreboard only when it creates a CPU.
        let count = unsafe { self.count.get().as_ref() }.filter(|_| !self.is_faulting.get());
        count.copied().unwrap_or(self.block_start.get())
    }

    fn set_icount(&self, icount: u64) {
        // SAFETY: `instrument` has found the slot, and QEMU moves it only when it creates a CPU.
        unsafe { self.count.get().write(icount) };
    }

    fn stores(&self) -> *mut u64 {
        self.count.get().wrapping_add(1)
    }

    #[inline(always)]
    fn enter(&self, block: &'static Block) {
        let addresses = &block.addresses;
        let offset = self.log_offset.load(Ordering::Relaxed);
        if self.seen_offset.replace(Some(offset)) != Some(offset) {
            self.follow_log(offset);
        } else if self.is_restart(addresses) {
            self.set_icount(self.icount() - 1);
        }
        self.block_start.set(self.icount());
        self.addresses.set(addresses);
        // SAFETY: as in `set_icount`.
        unsafe { self.stores().write((!block.ends_with_copy).into()) };
    }

    /// Returns whether QEMU has left the last block early to repeat an instruction, because that has modified the block.
    #[inline(always)]
    fn is_restart(&self, next: &[u64]) -> bool {
        let started = (self.icount() - self.block_start.get()) as usize;
        let previous = self.addresses.get();
        // SAFETY: as in `set_icount`.
        let is_unfinished =
            started < previous.len() || (started == previous.len() && unsafe { *self.stores() } == 0);
        is_unfinished && started > 0 && next == [previous[started - 1]]
    }

    /// Takes the icount of the last event of which QEMU has read a byte. QEMU reads the first byte of an event ahead, and
    /// runs a block before the rest only to raise an exception.
    #[inline(never)]
    fn follow_log(&self, offset: u64) {
        let read = &self.events[..self.events.partition_point(|[start, _]| *start < offset)];
        let Some(&[start, icount]) = read.last() else { return };
        self.check(icount);
        self.set_icount(icount);
        self.block_start.set(icount);
        self.is_faulting.set(offset == start + 1);
    }
}

/// Returns whether `bytes` encode x86's `movs` or `stos`.
pub fn is_x86_copy(bytes: &[u8]) -> bool {
    matches!(without_x86_prefixes(bytes), [0xa4 | 0xa5 | 0xaa | 0xab])
}

extern "C" fn entering(_: c_uint, block: *mut c_void) {
    // SAFETY: `instrument` registered this pointer.
    let block: &'static Block = unsafe { &*block.cast() };
    block.counter.enter(block);
}
