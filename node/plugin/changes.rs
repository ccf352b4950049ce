//! Finds the changes of watched memory for which QEMU calls no plugin: those of devices, of trap entry, and of
//! instructions that QEMU implements with `memset` or `memcpy`.
//!
//! The memory is compared with its copy before each *step*. A step is a block, or a single instruction if the node has
//! asked where exactly a change happens. A large range is compared only after every few steps.

use crate::api::Instruction;
use crate::cpus::running;
use crate::processes::Origin;
use crate::qemu::Qemu;
use alloc::vec::Vec;
use heddle_observe::hits::{AccessFilter, Kind, RawHit, Window};
use heddle_observe::job::{Job, SpanFacts};
use heddle_observe::shadow::{Comparison, Ram, Shadow};

/// The size of the largest range that is compared before every step.
const SMALL_BYTES_MAX: u64 = 512;
/// The number of steps after which a small range is looked up again, because the guest may have mapped it.
const REMAP_STEPS: u64 = 4096;
/// `bkpt 0xab`, with which a Cortex-M asks for semihosting.
const HOST_CALL: &[u8] = &[0xab, 0xbe];

/// Instructions without a comparison between them.
#[derive(Clone, Copy, Default)]
pub struct Step {
    length: u64,
    last_pc: u64,
    /// Whether the step is one instruction that writes to memory without QEMU's callback.
    writes_directly: bool,
    is_host_call: bool,
}

pub struct Changes {
    pub shadow: Shadow,
    is_physical: bool,
    is_small: bool,
    window: Window,
    doubts: Vec<[u64; 2]>,
    span: SpanFacts,
    /// Whether virtual addresses may be physical ones. That is assumed if QEMU cannot translate them.
    may_be_identity: bool,
    /// The number of steps between two regular comparisons, and the number until the next.
    period: u64,
    countdown: u64,
    log_offset: u64,
    compared_at: u64,
    previous: Step,
    /// The log offset at the start of that step.
    previous_log_offset: Option<u64>,
    /// The CPU that has executed that step.
    cpu: u8,
}

/// The guest's RAM, whose locations are addresses in QEMU's process.
struct HostRam<'a> {
    qemu: &'a Qemu,
    /// Whether the watched addresses need a translation, or `None` if they cannot be used.
    translates: Option<bool>,
}

impl Ram for HostRam<'_> {
    fn locate(&self, address: u64, bytes: usize) -> Option<u64> {
        let physical = if self.translates? { self.qemu.translate(address)? } else { address };
        self.qemu.host_address(physical, bytes)
    }

    #[inline(always)]
    fn contents(&self, location: u64, bytes: usize) -> &[u8] {
        // SAFETY: `locate` has returned the address of this much RAM, and a replay never removes RAM.
        unsafe { core::slice::from_raw_parts(location as *const u8, bytes) }
    }
}

impl Changes {
    pub fn new(filter: AccessFilter, job: &Job, span: SpanFacts) -> Changes {
        let is_small = filter.bytes <= SMALL_BYTES_MAX;
        Changes {
            shadow: Shadow::new(filter, span.is_big_endian),
            is_physical: filter.is_physical,
            is_small,
            window: job.window,
            doubts: job.doubts.clone(),
            may_be_identity: span.is_cortex_m || span.has_riscv_cpu,
            period: if is_small { REMAP_STEPS } else { filter.bytes / 32 },
            countdown: 1,
            log_offset: 0,
            compared_at: span.from,
            cpu: span.first_cpu,
            span,
            previous: Step::default(),
            previous_log_offset: None,
        }
    }

    /// Splits a block into steps, and returns each with the index of its first instruction.
    pub fn steps(&self, qemu: &Qemu, block: &[Instruction]) -> Vec<(usize, Step)> {
        let mut steps: Vec<(usize, Step)> = Vec::new();
        let can_compare = !self.shadow.is_empty() && qemu.internals().is_some();
        for (index, instruction) in block.iter().enumerate().filter(|_| can_compare) {
            let encoding = qemu.encoding(instruction);
            let writes_directly = qemu.instruction_set.writes_directly(&encoding);
            let step = Step {
                length: 1,
                last_pc: instruction.pc,
                writes_directly,
                is_host_call: encoding == HOST_CALL,
            };
            match steps.last_mut() {
                Some((_, last)) if self.doubts.is_empty() && !writes_directly && !last.writes_directly => {
                    *last = Step { length: last.length + 1, ..step };
                }
                _ => steps.push((index, step)),
            }
        }
        steps
    }

    /// Returns whether the memory must be compared before the next step.
    #[inline(always)]
    pub fn is_due(&mut self, qemu: &Qemu) -> bool {
        self.countdown = self.countdown.saturating_sub(1);
        self.countdown == 0
            || (self.is_small
                && (self.log_offset != qemu.log_offset() || self.shadow.differs(&self.ram(qemu))))
    }

    #[inline(always)]
    pub fn begin(&mut self, step: Step, origin: Origin, qemu: &Qemu) {
        self.previous = Step { last_pc: origin.follow(step.last_pc, qemu), ..step };
        self.previous_log_offset = Some(qemu.log_offset());
        self.cpu = running();
    }

    /// Returns whether the CPU is entering a trap at `icount`. QEMU 7.2 reports the pushes of an x86 trap to the callback of
    /// an earlier instruction.
    pub fn is_entering_trap(&self, qemu: &Qemu, icount: u64) -> bool {
        self.span.is_qemu_7
            && self.previous_log_offset.is_some_and(|offset| offset != qemu.log_offset())
            && self.span.traps.binary_search_by_key(&icount, |[at, _]| *at).is_ok()
    }

    /// Takes the first copy.
    pub fn start(&mut self, qemu: &Qemu) {
        self.shadow.remap(&self.ram(qemu), self.span.from);
    }

    /// Copies the bytes that the guest has just written at a watched address.
    pub fn accept(&mut self, qemu: &Qemu, (address, bytes): (u64, u64), icount: u64) {
        // Every QEMU can translate an address that the guest has just used.
        if !self.span.can_translate && self.may_be_identity && !self.is_physical && !self.span.is_cortex_m {
            self.may_be_identity = qemu.translate(address).is_none_or(|physical| physical == address);
        }
        self.shadow.accept(&self.ram(qemu), (address, bytes), icount);
    }

    /// Compares the memory at `icount`, and reports its changes.
    #[inline(never)]
    pub fn compare(&mut self, qemu: &Qemu, icount: u64, report: impl FnMut(RawHit)) {
        let step_start = icount.saturating_sub(self.previous.length).max(self.compared_at);
        let since = if self.is_small { step_start } else { self.compared_at };
        let doubt = self.doubts.get(self.doubts.partition_point(|[_, to]| *to < icount)).copied();
        let is_in_doubt = doubt.is_some_and(|[from, _]| from < icount);
        let ram = self.ram(qemu);
        let has_trapped = self.span.traps.binary_search_by_key(&icount, |[at, _]| *at).is_ok();
        if has_trapped || (self.countdown == 0 && !is_in_doubt) || self.shadow.differs(&ram) {
            self.shadow.remap(&ram, since);
        }
        let cause = self.cause(icount, has_trapped).filter(|_| since == step_start);
        let comparison = Comparison { icount, since, cause, includes_unmapped: is_in_doubt };
        self.shadow.compare(&ram, comparison, self.window, report);
        self.compared_at = icount.max(self.compared_at);
        self.log_offset = qemu.log_offset();
        if self.countdown == 0 {
            let until_doubt = doubt.map_or(u64::MAX, |[from, _]| from.saturating_sub(icount));
            self.countdown = self.period.min(until_doubt).max(1);
        }
    }

    /// Returns the hit for a change since the start of the previous step, or `None` if its instruction is uncertain.
    fn cause(&self, icount: u64, has_trapped: bool) -> Option<RawHit> {
        let Step { length, last_pc, writes_directly, is_host_call } = self.previous;
        let hit =
            |kind, pc| Some(RawHit::new(kind, icount.saturating_sub(1).max(self.span.from), self.cpu, pc));
        match () {
            () if writes_directly => hit(Kind::Write, last_pc),
            () if self.span.inputs.binary_search(&[icount]).is_ok() => hit(Kind::UnseenWrite, 0),
            () if has_trapped && self.span.is_cortex_m && !is_host_call => hit(Kind::TrapWrite, last_pc),
            () if length > 1 => None,
            () => hit(Kind::UnseenWrite, if has_trapped && !is_host_call { 0 } else { last_pc }),
        }
    }

    #[inline(always)]
    fn ram<'a>(&self, qemu: &'a Qemu) -> HostRam<'a> {
        let translates = match self.span.can_translate && !self.is_physical {
            true => Some(true),
            false => (self.is_physical || self.may_be_identity).then_some(false),
        };
        HostRam { qemu, translates }
    }
}
