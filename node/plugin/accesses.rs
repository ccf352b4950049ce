//! Finds the reads or writes of a range of memory.

use crate::api::{self, Handle, NO_REGISTERS};
use crate::changes::{Changes, Step};
use crate::cpus::running;
use crate::global::Global;
use crate::processes::{Origin, with_shift};
use crate::qemu::Qemu;
use crate::{Hits, probe};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ffi::{c_int, c_uint, c_void};
use core::ptr;
use heddle_observe::hits::{AccessFilter, Kind, RawHit};
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::Job;
use heddle_observe::probe_messages::Reason;

const PAGE: u64 = 4096;
/// The size of the largest access.
const ACCESS_BYTES_MAX: u64 = 16;

// SAFETY: only QEMU's callbacks use it.
pub static ACCESSES: Global<Accesses> = unsafe { Global::new() };

/// An instruction of a translated block. It is never freed, because QEMU does not say when it discards a block.
struct Site {
    pc: u64,
    /// The number of instructions from this one to the end of the block, without a doubtful last one.
    left: u64,
    /// If the block's last instruction is doubtful, whether it has ever run.
    has_doubtful_run: Option<&'static Cell<bool>>,
    /// The step that starts at this instruction, if one does.
    step: Step,
    origin: Origin,
}

pub struct Accesses {
    qemu: Qemu,
    filter: AccessFilter,
    job: Job,
    /// The address and the size of the smallest range that contains all copies of the watched one.
    extent: (u64, u64),
    /// The number of bits that are the same in the virtual and the watched address, as a mask.
    compared_bits: u64,
    hits: Hits,
    changes: Changes,
    has_started: bool,
    /// The hits of one execution of a block with a doubtful end. Their icounts are known once the block has ended.
    pending: Vec<(RawHit, &'static Cell<bool>)>,
    pending_end: u64,
}

pub fn start(accesses: Accesses) {
    accesses.qemu.on_run_state(run_state_changed);
    ACCESSES.set(accesses);
}

impl Accesses {
    pub fn new(qemu: Qemu, filter: AccessFilter, job: Job, changes: Changes, hits: Hits) -> Accesses {
        let compared_bits = if filter.is_physical { PAGE - 1 } else { u64::MAX };
        let [first, last] =
            [job.copies.first(), job.copies.last()].map(|copy| *copy.unwrap_or(&filter.address));
        Accesses {
            qemu,
            job,
            extent: (first, filter.bytes.saturating_add(last - first)),
            filter,
            compared_bits,
            hits,
            changes,
            has_started: false,
            pending: Vec::new(),
            pending_end: 0,
        }
    }

    pub fn instrument(&mut self, block: Handle) {
        let instructions = self.qemu.instructions(block);
        let has_doubtful_run =
            self.qemu.has_doubtful_end(&instructions).then(|| &*Box::leak(Box::new(Cell::new(false))));
        let certain = instructions.len() - usize::from(has_doubtful_run.is_some());
        let origin = Origin::of(&instructions, &self.job, &self.qemu);
        let site = |(index, instruction): (usize, &api::Instruction)| Site {
            pc: instruction.pc,
            left: (certain - index) as u64,
            has_doubtful_run,
            step: Step::default(),
            origin,
        };
        let sites = Vec::from_iter(instructions.iter().enumerate().map(site)).leak();
        let kinds = self.qemu.access_kinds(self.filter.is_write);
        // SAFETY: the handles belong to the block that is being translated, and the data is never freed.
        unsafe {
            for (index, step) in self.changes.steps(&self.qemu, &instructions) {
                sites[index].step = step;
                let handle = instructions[index].handle;
                let site = ptr::from_mut(&mut sites[index]).cast();
                api::qemu_plugin_register_vcpu_insn_exec_cb(handle, stepping, NO_REGISTERS, site);
            }
            for (instruction, site) in instructions.iter().zip(sites) {
                api::qemu_plugin_register_vcpu_mem_cb(
                    instruction.handle,
                    accessed,
                    self.qemu.callback_flags(),
                    kinds,
                    ptr::from_mut(site).cast(),
                );
            }
            if let (Some(has_run), Some(last)) = (has_doubtful_run, instructions.last()) {
                api::qemu_plugin_register_vcpu_insn_exec_cb(
                    last.handle,
                    set_flag,
                    NO_REGISTERS,
                    has_run.as_ptr().cast(),
                );
            }
        }
    }

    pub fn finish(&mut self) {
        flush(&mut self.pending, &mut self.hits);
        self.hits.flush();
    }

    /// Lists the changes of the memory that no hit explains.
    fn compare(&mut self, icount: u64) {
        let Accesses { qemu, changes, hits, pending, .. } = self;
        changes.compare(qemu, icount, |hit| {
            flush(pending, hits);
            hits.push(with_shift(hit));
        });
    }

    #[inline(never)]
    fn examine(&mut self, access: u32, virtual_address: u64, site: &Site) {
        let bytes = 1 << api::qemu_plugin_mem_size_shift(access);
        if api::qemu_plugin_mem_is_store(access) != self.filter.is_write {
            return;
        }
        if !self.filter.is_physical {
            return self.report(access, virtual_address, (virtual_address, 0, bytes), site);
        }
        let on_first_page = bytes.min(PAGE - virtual_address % PAGE);
        for (offset, bytes) in [(0, on_first_page), (on_first_page, bytes - on_first_page)] {
            if bytes > 0
                && let Some((address, _)) = self.qemu.locate(access, virtual_address.wrapping_add(offset))
            {
                self.report(access, virtual_address, (address, offset, bytes), site);
            }
        }
    }

    /// Adds a hit if the part of an access with this address, offset and size passes the filter.
    fn report(
        &mut self,
        access: u32,
        virtual_address: u64,
        (address, offset, bytes): (u64, u64, u64),
        site: &Site,
    ) {
        let filter = self.filter.nearest(&self.job.copies, address);
        if !filter.overlaps(address, bytes) {
            return;
        }
        let kind = if self.filter.is_write { Kind::Write } else { Kind::Read };
        let end = self.qemu.icount_after_block(site.left.saturating_sub(1));
        // The next comparison finds the frame. A store to a device can raise an interrupt too.
        if self.qemu.instruction_set == InstructionSet::X86
            && self.changes.is_entering_trap(&self.qemu, end)
            && self.qemu.locate(access, virtual_address).is_some_and(|(_, is_device)| !is_device)
        {
            return;
        }
        if self.filter.is_write {
            if api::qemu_plugin_mem_size_shift(access) > 0 {
                self.changes.shadow.is_big_endian = api::qemu_plugin_mem_is_big_endian(access);
            }
            self.changes.accept(&self.qemu, (address, bytes), end.saturating_sub(site.left));
        }
        let read = |skipped, bytes| self.qemu.value(access, virtual_address, offset + skipped, bytes);
        let Some(hit) = filter.select(
            with_shift(RawHit::new(
                kind,
                end.saturating_sub(site.left),
                running(),
                site.origin.follow(site.pc, &self.qemu),
            )),
            (address, bytes),
            read,
        ) else {
            return;
        };
        if end != core::mem::replace(&mut self.pending_end, end) {
            flush(&mut self.pending, &mut self.hits);
        }
        match site.has_doubtful_run {
            Some(has_run) => {
                probe::report(Reason::EarlyHit, hit);
                self.pending.push((hit, has_run));
            }
            None => self.hits.push(hit),
        }
    }
}

fn flush(pending: &mut Vec<(RawHit, &'static Cell<bool>)>, hits: &mut Hits) {
    for (hit, has_doubtful_run) in pending.drain(..) {
        hits.push(RawHit { icount: hit.icount - u64::from(has_doubtful_run.get()), ..hit });
    }
}

/// Copies the memory before the first event of the span, and compares it after the last.
extern "C" fn run_state_changed(_: *mut c_void, is_running: bool, _: c_int) {
    ACCESSES.with(|accesses| {
        let Some(internals) = accesses.qemu.internals() else { return };
        if accesses.has_started {
            accesses.compare(internals.paused_icount());
        } else if is_running {
            accesses.has_started = true;
            accesses.changes.start(&accesses.qemu);
        }
    });
}

extern "C" fn stepping(_: c_uint, site: *mut c_void) {
    ACCESSES.with(|accesses| {
        // SAFETY: `instrument` registered this pointer.
        let site: &Site = unsafe { &*site.cast() };
        if accesses.changes.is_due(&accesses.qemu) {
            let left = site.left + u64::from(site.has_doubtful_run.is_some_and(Cell::get));
            accesses.compare(accesses.qemu.icount_after_block(left).saturating_sub(left));
        }
        accesses.changes.begin(site.step, site.origin, &accesses.qemu);
    });
}

extern "C" fn accessed(_: c_uint, access: u32, address: u64, site: *mut c_void) {
    ACCESSES.with(|accesses| {
        // This test runs for every access of the guest, and passes a few that do not overlap the range.
        let (start, bytes) = accesses.extent;
        let distance = address.wrapping_sub(start).wrapping_add(ACCESS_BYTES_MAX) & accesses.compared_bits;
        if distance < bytes.saturating_add(ACCESS_BYTES_MAX) {
            // SAFETY: `instrument` registered this pointer.
            accesses.examine(access, address, unsafe { &*site.cast() });
        }
    });
}

extern "C" fn set_flag(_: c_uint, flag: *mut c_void) {
    // SAFETY: `instrument` registered the pointer of a `Cell`.
    unsafe { flag.cast::<bool>().write(true) };
}
