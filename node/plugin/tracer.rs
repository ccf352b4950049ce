//! Writes the [trace](heddle_observe::trace) with which a hunt compares two QEMU builds.
//!
//! Every instruction calls the tracer, so the trace does not depend on how a build divides the code into blocks. The
//! tracer never splits a block, because that would hide the bugs of QEMU's optimizer.

mod cpu_state;
mod x86;

use crate::api::{self, Callback, Handle, NO_REGISTERS, PAGE, READS, READS_REGISTERS, WRITES};
use crate::cpus::running;
use crate::global::Global;
use crate::qemu::Qemu;
use crate::registers::Registers;
use crate::runtime;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ffi::{CStr, c_uint, c_void};
use core::ptr::{self, null_mut};
use cpu_state::CpuState;
use heddle_observe::hits::Window;
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::SpanFacts;
use heddle_observe::trace::{self, Access, FILE_BYTES, HEADER_BYTES, RECORDS_BYTES_MAX, Record};

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

// SAFETY: only QEMU's callbacks use it.
pub static TRACER: Global<Tracer> = unsafe { Global::new() };

unsafe extern "C" {
    fn heddle_step_with_caller(cpu: c_uint, site: *mut c_void);
}

/// An instruction of a translated block. It is never freed, because QEMU does not say when it discards a block.
#[derive(Default)]
struct Site {
    pc: u64,
    /// The number of instructions from this one to the end of the block.
    left: u16,
    is_first: bool,
    /// If the block's last instruction is doubtful, that instruction.
    doubtful: Cell<Option<&'static Site>>,
    has_run: Cell<bool>,
    size: u8,
    encoding: [u8; 16],
    /// The operation from which x86's flags follow before this instruction, once it has been looked up.
    flags_operation: Cell<Option<u32>>,
}

impl Site {
    fn bytes(&self) -> &[u8] {
        &self.encoding[..self.size.into()]
    }
}

/// The mapped file.
#[repr(C)]
struct Output {
    hash: u64,
    records_bytes: u64,
    records: [u8; RECORDS_BYTES_MAX],
}

const _: () = assert!(size_of::<Output>() == FILE_BYTES && HEADER_BYTES == 16);

impl Output {
    fn push(&mut self, record: Record) {
        record.encode(|parts| {
            let mut at = self.records_bytes as usize;
            for part in parts {
                if let Some(room) = self.records.get_mut(at..at + part.len()) {
                    room.copy_from_slice(part);
                }
                at += part.len();
            }
            self.records_bytes = at as u64;
        });
    }
}

pub struct Tracer {
    /// The instruction that is executing, and its icount.
    current: &'static Site,
    icount: u64,
    /// The icount of the next instruction, unless the current one is interrupted.
    next_icount: u64,
    /// The log offset when the icount was last taken from QEMU.
    log_offset: Option<u64>,
    /// Whether the guest has had an event since the last traced instruction.
    has_had_event: bool,
    /// The icount of the last traced instruction. The next has the same one only after an exception.
    recorded_icount: Option<u64>,
    output: &'static mut Output,
    window: Window,
    qemu: Qemu,
    span: SpanFacts,
    /// The reader, if the job has a window and QEMU's registers are exact within a block.
    registers: Option<Registers>,
    cpus: BTreeMap<u8, CpuState>,
    /// x86's `CC_OP_DYNAMIC`, which is the flags' operation at the start of every block.
    dynamic_operation: Option<u32>,
}

/// Starts the tracer. On failure, returns the name of the function or resource that is missing.
pub fn start(qemu: Qemu, window: Window, span: SpanFacts) -> Result<(), &'static CStr> {
    let registers =
        (window.from < window.before).then(|| Registers::new(qemu.access, span.is_qemu_7)).transpose()?;
    let output = runtime::map(trace::FILE, FILE_BYTES).ok_or(c"room for its trace")?;
    let tracer = Tracer {
        current: Box::leak(Default::default()),
        icount: span.from,
        next_icount: span.from,
        log_offset: None,
        has_had_event: true,
        recorded_icount: None,
        // SAFETY: the mapping has this size, is never removed, and the node uses it only while the guest is paused.
        output: unsafe { &mut *output.cast() },
        window,
        qemu,
        span,
        registers: registers.filter(|registers| registers.are_exact_inside_blocks),
        cpus: BTreeMap::new(),
        dynamic_operation: None,
    };
    TRACER.set(tracer);
    Ok(())
}

impl Tracer {
    pub fn instrument(&mut self, block: Handle) {
        let instructions = self.qemu.instructions(block);
        let has_window = self.window.from < self.window.before;
        let site = |(index, instruction): (usize, &api::Instruction)| {
            let left = (instructions.len() - index) as u16;
            let mut site = Site { pc: instruction.pc, left, is_first: index == 0, ..Site::default() };
            if has_window || self.qemu.instruction_set == InstructionSet::Arm {
                let bytes = self.qemu.encoding(instruction);
                site.size = bytes.len() as u8;
                site.encoding[..bytes.len()].copy_from_slice(&bytes);
            }
            site
        };
        let sites: &[Site] = Vec::from_iter(instructions.iter().enumerate().map(site)).leak();
        if self.qemu.has_doubtful_end(&instructions) {
            sites[0].doubtful.set(sites.last());
        }
        // SAFETY: the function has the signature of a callback.
        let with_caller = unsafe {
            core::mem::transmute::<unsafe extern "C" fn(c_uint, *mut c_void), Callback>(
                heddle_step_with_caller,
            )
        };
        let (callback, flags, kinds): (Callback, _, _) = match has_window {
            true => (with_caller, READS_REGISTERS, READS | WRITES),
            false => (stepping, NO_REGISTERS, self.qemu.access_kinds(true)),
        };
        for (instruction, site) in instructions.iter().zip(sites) {
            // Whether QEMU reports these stores depends on the state of its caches.
            let hides_stores = self.qemu.instruction_set.writes_directly(site.bytes());
            let site = ptr::from_ref(site).cast_mut().cast();
            // SAFETY: the handle belongs to the block that is being translated, and the site is never freed.
            unsafe {
                api::qemu_plugin_register_vcpu_insn_exec_cb(instruction.handle, callback, flags, site);
                if !hides_stores {
                    api::qemu_plugin_register_vcpu_mem_cb(
                        instruction.handle,
                        accessed,
                        NO_REGISTERS,
                        kinds,
                        null_mut(),
                    );
                }
            }
        }
    }

    /// Moves on to the instruction of `site`. Returns false if it is not a new one, or lies beyond the span.
    #[inline(always)]
    fn advance(&mut self, site: &'static Site) -> bool {
        let previous = core::mem::replace(&mut self.current, site);
        site.has_run.set(true);
        if site.is_first
            && (previous.left != 1
                || previous.pc == site.pc
                || self.log_offset != Some(self.qemu.log_offset()))
        {
            return self.synchronize(previous) && self.icount < self.span.to;
        }
        self.icount = self.next_icount;
        self.next_icount += 1;
        self.icount < self.span.to
    }

    /// Asks QEMU for the icount at the start of a block. Returns false if QEMU only restarts the `previous` instruction,
    /// because that has modified its own block.
    #[inline(never)]
    fn synchronize(&mut self, previous: &Site) -> bool {
        let site = self.current;
        let has_event = self.log_offset.replace(self.qemu.log_offset()) != self.log_offset;
        let end = self.qemu.icount_after_block(site.left.into());
        // To raise an exception, a replay runs the faulting instruction in a block of its own, which it does not count.
        let traps = &self.span.traps[self.span.traps.partition_point(|[at, _]| *at < end)..];
        let is_faulting = site.left == 1
            && end == self.next_icount
            && traps.iter().take_while(|[at, _]| *at == end).any(|[_, is_interrupt]| *is_interrupt == 0);
        let mut icount = if is_faulting { end } else { end.saturating_sub(site.left.into()) };
        // A doubtful instruction that has not run yet belongs to the block only if the icount is then the expected one.
        if site.doubtful.get().is_some_and(|last| !last.has_run.get()) && icount != self.next_icount {
            icount += 1;
        }
        let is_restart = !has_event && icount == self.icount && previous.pc == site.pc;
        self.has_had_event |= has_event;
        self.icount = icount;
        self.next_icount = icount + u64::from(!is_faulting);
        !is_restart
    }

    /// Adds the current instruction and the registers before it to the trace.
    #[inline(never)]
    fn record_step(&mut self, caller: *const c_void) {
        let site = self.current;
        // A block may run at another address than the one at which it was translated.
        let has_pc = self.qemu.internals().is_some() && self.qemu.instruction_set != InstructionSet::Other;
        let page = has_pc.then(|| self.qemu.executing_pc()).flatten();
        let pc = page.map_or(site.pc, |pc| (pc / PAGE * PAGE) | (site.pc % PAGE));
        self.output.push(Record::Step {
            cpu: running().into(),
            icount: self.icount,
            pc,
            bytes: site.bytes(),
        });
        let Some(registers) = &mut self.registers else { return };
        let output = &mut *self.output;
        let cpu = self
            .cpus
            .entry(running())
            .or_insert_with(|| CpuState::new(&self.qemu, self.span.is_cortex_m, registers, output));
        let has_event = core::mem::take(&mut self.has_had_event);
        if self.recorded_icount.replace(self.icount) == Some(self.icount) && has_event {
            cpu.record_error_code(&self.qemu, registers, output);
        }
        cpu.record(site, has_event, registers, output);
        cpu.record_x86(site, caller, self.dynamic_operation, output);
    }

    #[inline(always)]
    fn access(&mut self, access: u32, address: u64) {
        let is_store = api::qemu_plugin_mem_is_store(access);
        let has_window = self.window.from < self.window.before;
        if self.icount >= self.span.to
            || if has_window { !self.window.contains(self.icount) } else { !is_store }
        {
            return;
        }
        let size = 1 << api::qemu_plugin_mem_size_shift(access).min(4);
        let has_event = self.log_offset != Some(self.qemu.log_offset());
        let (value, is_device) = self.qemu.accessed_bytes(access, address, size, has_window || has_event);
        // Whether QEMU reports the frame that it pushes for a trap depends on the instruction before it.
        if has_event && !is_device {
            return;
        }
        if has_window {
            let value = value.map(u128::to_le_bytes);
            return self.output.push(Record::Access(Access {
                address,
                size: size as u8,
                value,
                is_store,
                is_device,
            }));
        }
        self.add_store(address, size as u64, value.unwrap_or(0));
    }

    /// Adds a term for each byte of a store to the hash. The sum does not depend on how a release divides or orders the stores
    /// of one instruction.
    #[inline(always)]
    fn add_store(&mut self, mut address: u64, mut size: u64, mut value: u128) {
        while size > 0 {
            let offset = address % 4;
            let count = size.min(4 - offset);
            let mask = (1 << (8 * count)) - 1;
            // The upper half says which bytes were written, because a zero adds nothing.
            let word = ((value as u64 & mask) | (0x0101_0101 & mask) << 32) << (8 * offset);
            let factor = (address / 4 + 1).wrapping_mul(MULTIPLIER).rotate_left(32) | 1;
            self.output.hash = self.output.hash.wrapping_add(word.wrapping_mul(factor));
            address = address.wrapping_add(count);
            size -= count;
            value >>= 8 * count;
        }
    }

    #[inline(always)]
    fn add_to_hash(&mut self, word: u64) {
        self.output.hash = (self.output.hash.rotate_left(29) ^ word).wrapping_mul(MULTIPLIER);
    }
}

extern "C" fn stepping(_: c_uint, site: *mut c_void) {
    TRACER.with(|tracer| {
        // SAFETY: `instrument` registered this pointer.
        let site: &'static Site = unsafe { &*site.cast() };
        if tracer.advance(site) {
            // The page depends on the address at which the block was translated first.
            tracer.add_to_hash(site.pc % PAGE + PAGE);
        }
    });
}

#[unsafe(no_mangle)]
extern "C" fn heddle_step(site: &'static Site, caller: *const c_void) {
    TRACER.with(|tracer| {
        if tracer.dynamic_operation.is_none()
            && site.is_first
            && tracer.qemu.instruction_set == InstructionSet::X86
        {
            tracer.dynamic_operation = Some(x86::flags_operation(&tracer.qemu, caller).unwrap_or(u32::MAX));
        }
        if tracer.advance(site) && tracer.window.contains(tracer.icount) {
            tracer.record_step(caller);
        }
    });
}

extern "C" fn accessed(_: c_uint, access: u32, address: u64, _: *mut c_void) {
    TRACER.with(|tracer| tracer.access(access, address));
}
