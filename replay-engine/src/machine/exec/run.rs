//! The outer loop, which executes one basic block after another until the run ends. Most of the time is spent in
//! native code or in `threaded.rs`, both of which chain blocks without returning here.
//!
//! Interrupts and exit conditions are checked only between blocks. The result is still the same as checking
//! before every instruction, for two reasons. First, a block that exceeds the remaining instruction budget is
//! truncated. Second, every instruction that can trap, make an interrupt pending or change address
//! translation runs on the slow path ([`Machine::execute`]), and ends the block if it does any of these.
//! Native code may enable interrupts without a check, but only while none is pending.

mod hashed;
mod native;

use super::code_cache::{self, CodeCache};
use super::page::{BLOCK_MAX, Page};
use super::threaded::{self, CHAIN_MAX};
use crate::machine::cpu::page_table::NO_PAGE;
use crate::machine::hart::Trap;
use crate::machine::isa::decode::decode;
use crate::machine::isa::op::Op;
use crate::machine::observe::{BlockExit, ExecutedBlock};
use crate::machine::{Exit, HostInterface, Machine, RAM_BASE};
use heddle_jit::{Access, MmuIndex};

/// The number of instructions between polls for a stop request from the host. Executing them takes a fraction
/// of a millisecond. One poll takes as long as a few hundred instructions, because the polling code is not in
/// the host CPU's caches.
pub(in crate::machine) const POLL_INTERVAL: u64 = 1 << 17;

/// The icounts at which one call of the run loop ends.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The hard limit. The run never goes past this icount.
    until: u64,
    /// The soft limit. The run ends after the first block that reaches this icount. Finishing the block is
    /// cheaper than stopping inside it, which requires a truncated copy of the block, and later decoding the
    /// remainder as a new block.
    target: u64,
}

/// The position of the run loop. The loop writes the pc and the icount back to the machine before it calls any code
/// that reads them.
struct Cursor {
    pc: u64,
    /// The icount at which the run or the time slice ends.
    bound: u64,
    /// The number of instructions left until `bound`.
    budget: u64,
    /// The icount at which the loop next polls the host for a stop request.
    next_poll: u64,
    /// The value that `budget` will have at that poll or at the soft limit, whichever comes first.
    check_at: u64,
}

impl Cursor {
    fn icount(&self) -> u64 {
        self.bound - self.budget
    }
}

impl Machine {
    /// Executes guest code until the icount reaches `until` or another [`Exit`] condition occurs.
    ///
    /// The caller must first handle any pending kick with [`Machine::take_kick`].
    pub fn run(&mut self, until: u64, host: &mut dyn HostInterface) -> Exit {
        self.run_within(Bounds { until, target: until }, host)
    }

    /// Runs like [`Machine::run`], but stops at the first end of a basic block at or after icount `target`.
    /// This is cheaper than stopping in the middle of a block. The run never goes past icount `until`.
    pub(crate) fn run_approximately(
        &mut self,
        target: u64,
        until: u64,
        host: &mut dyn HostInterface,
    ) -> Exit {
        self.run_within(Bounds { until, target: target.min(until) }, host)
    }

    fn run_within(&mut self, bounds: Bounds, host: &mut dyn HostInterface) -> Exit {
        assert!(
            !self.hart.kick_pending,
            "cannot run guest code before take_kick() has handled the iothread's kick"
        );
        if self.icount >= bounds.target {
            return Exit::Budget;
        }
        self.exec.check_requested = true;
        // Move the code cache out of `self`, so that its blocks can be borrowed while the machine is modified.
        let mut cache = std::mem::take(&mut self.exec.code_cache);
        let exit = self.run_blocks(&mut cache, bounds, host);
        self.exec.code_cache = cache;
        self.report_device_writes();
        exit
    }

    #[inline(never)]
    fn run_blocks(&mut self, cache: &mut CodeCache, bounds: Bounds, host: &mut dyn HostInterface) -> Exit {
        let steps = self.interest().instructions;
        let reports_blocks = self.interest().blocks;
        let has_breakpoints = self.interest().has_breakpoints();
        let hashes = self.register_hash.is_some();
        let icount = self.icount;
        let mut at = Cursor { pc: self.hart.pc, bound: icount, budget: 0, next_poll: icount, check_at: 0 };
        let (mut single, mut truncated);
        loop {
            if (self.exec.check_requested || at.budget <= at.check_at)
                && let Some(exit) = self.check(cache, &mut at, bounds, host)
            {
                return exit;
            }
            if steps {
                self.write_back(&at);
                if !self.report_instruction() {
                    return Exit::Stopped;
                }
            }
            if has_breakpoints && self.interest().is_breakpoint(at.pc) {
                self.write_back(&at);
                self.report_breakpoint();
            }
            // Set if `ops` is a temporary copy instead of a block in the code cache.
            let mut is_uncached = false;
            let mut ops = if at.pc >> 12 == self.exec.code_vpn { cache.block(at.pc) } else { &[] };
            if ops.is_empty() {
                self.write_back(&at);
                ops = match self.enter(cache, at.pc) {
                    Ok(None) => cache.block(at.pc),
                    Ok(Some(op)) => {
                        single = op;
                        is_uncached = true;
                        std::slice::from_ref(&single)
                    }
                    Err(trap) => {
                        let block = ExecutedBlock { pc: at.pc, instructions: 1, ..ExecutedBlock::default() };
                        self.report_block(at.icount(), block);
                        self.account_fault();
                        at.budget -= 1;
                        at.pc = self.trap(trap, at.icount());
                        continue;
                    }
                };
            }
            let before_breakpoint = has_breakpoints.then(|| self.ops_before_breakpoint(at.pc, ops)).flatten();
            let uses_jit = !steps && before_breakpoint.is_none() && self.can_run_natively(cache);
            let mut executed = 0;
            if uses_jit && !is_uncached {
                let length = ops.len() as u64;
                if has_breakpoints {
                    self.interest()
                        .breakpoints_in_page(at.pc)
                        .for_each(|offset| cache.keep_interpreted(offset));
                }
                let Some(count) = self.start_natively(cache, &mut at, length) else { continue };
                executed = count;
                ops = &cache.block(at.pc)[executed..];
            }
            let max_ops = if steps { 1 } else { at.budget.min(before_breakpoint.unwrap_or(u64::MAX)) };
            if ops.len() as u64 > max_ops {
                truncated = code_cache::truncate(ops, max_ops as usize);
                is_uncached = true;
                ops = &truncated;
            }
            let page = if is_uncached { Page::uncached(at.pc, ops) } else { cache.page(at.pc) };
            let pc = at.pc;
            let from = at.icount() - executed as u64;
            // With the JIT, every block must start in this loop, which counts it and looks for its native code.
            let chains = !(uses_jit || steps || reports_blocks || has_breakpoints);
            let result = match hashes {
                true => self.interpret_hashed(ops, page.at, &mut at, host),
                false => self.interpret(ops, &page, &mut at, chains, host),
            };
            if reports_blocks {
                let instructions = (at.icount() - from) as u8;
                let last = &ops[usize::from(instructions) - executed - 1];
                let exit = if result.is_ok() { last.block_exit() } else { BlockExit::Other };
                self.report_block(
                    from,
                    ExecutedBlock { pc, bytes: last.next - (pc as u16 & 0xfff), instructions, exit },
                );
            }
            at.pc = result.unwrap_or_else(|trap| self.trap(trap, at.icount()));
        }
    }

    /// If the block at `pc` contains a breakpoint, returns the number of its operations that may run now.
    #[inline(never)]
    fn ops_before_breakpoint(&self, pc: u64, ops: &[Op]) -> Option<u64> {
        let block = pc as u16 & 0xfff..ops.last()?.next;
        let mut inside =
            self.interest().breakpoints_in_page(pc).filter(|offset| block.contains(offset)).peekable();
        inside.peek()?;
        let end = inside.filter(|offset| *offset > block.start).min().unwrap_or(block.end);
        Some(1 + ops.iter().take_while(|op| op.next < end).count() as u64)
    }

    fn write_back(&mut self, at: &Cursor) {
        self.hart.pc = at.pc;
        self.icount = at.icount();
    }

    /// Handles pending events, and moves the cursor's limits on. Returns an [`Exit`] if the run must end.
    #[inline(always)]
    fn check(
        &mut self,
        cache: &mut CodeCache,
        at: &mut Cursor,
        Bounds { until, target }: Bounds,
        host: &mut dyn HostInterface,
    ) -> Option<Exit> {
        self.write_back(at);
        // Check the icount limit before handling interrupts. With this order, an interrupt that the run's last
        // instruction made pending is always taken at the start of the next run, regardless of why this run ends.
        if self.icount >= target {
            return Some(Exit::Budget);
        }
        let poll_host = self.icount >= at.next_poll;
        if poll_host {
            at.next_poll = self.icount + POLL_INTERVAL;
        }
        if let Some(exit) = self.poll_events(cache, host, poll_host) {
            return Some(exit);
        }
        at.pc = self.hart.pc;
        at.bound = until.min(self.scheduler.slice_end());
        at.budget = at.bound - self.icount;
        at.check_at = at.budget.saturating_sub(at.next_poll.min(target) - self.icount);
        None
    }

    /// Handles pending events between blocks: invalidates stale code, switches or wakes harts, and takes
    /// interrupts. Returns an [`Exit`] if the run must end. Polls the host for a stop request only if
    /// `poll_host` is set.
    #[inline(never)]
    fn poll_events(
        &mut self,
        code: &mut CodeCache,
        host: &mut dyn HostInterface,
        poll_host: bool,
    ) -> Option<Exit> {
        self.report_device_writes();
        if self.ram.has_stale_code() {
            code.invalidate_pages(self.ram.take_stale_code());
            self.exec.code_vpn = NO_PAGE;
        }
        if poll_host && host.must_stop() {
            return Some(Exit::Stopped);
        }
        if self.shutdown.is_some() {
            return Some(Exit::Shutdown);
        }
        if std::mem::take(&mut self.exec.work_pending) {
            return Some(Exit::Work);
        }
        self.reschedule();
        if self.hart.is_idle {
            if !self.hart.has_wakeup() {
                return Some(Exit::Idle);
            }
            self.hart.is_idle = false;
        }
        if let Some(cause) = self.hart.pending_interrupt() {
            self.trap(Trap { cause: 1 << 63 | cause, tval: 0 }, self.icount);
        }
        self.cancel_check();
        None
    }

    /// Withdraws a request for a check when nothing can be pending. Such a request would end the next block at its
    /// first miss in the fast TLB, whose contents differ between native code and the interpreter.
    fn cancel_check(&mut self) {
        self.exec.check_requested = self.exec.work_pending;
    }

    /// Runs native code from the block at the cursor, which has `length` instructions, if there is any.
    ///
    /// Afterwards the cursor's pc is the start of a block. Returns the number of its instructions that have run if
    /// the interpreter must execute the others, or `None` if the block has yet to be looked up.
    #[inline(always)]
    fn start_natively(&mut self, cache: &mut CodeCache, at: &mut Cursor, length: u64) -> Option<usize> {
        // A jump to another page updates `Hart::fetch_page` early, so at least one more instruction must run before
        // the run can end.
        let budget = at.budget.saturating_sub(at.check_at + 1);
        if self.exec.fast_tlb.mmu_index(Access::Load) != MmuIndex::Bare {
            cache.native.require_tlb();
        }
        if !cache.prepare_native(at.pc, length as u32) || length > budget {
            return Some(0);
        }
        self.write_back(at);
        let (exit, instructions) = self.run_native(cache, budget);
        at.budget -= instructions;
        let (pc, executed) = match exit {
            heddle_jit::Exit::Jump(to) => (to, None),
            heddle_jit::Exit::Interpret { start, executed } => (start, Some(executed)),
        };
        at.pc = pc;
        executed
    }

    /// Interprets `ops`, which end a block of `page`, and further blocks of that page if `chains` is set. Updates
    /// the cursor's budget, and returns the next pc or the trap that the last instruction raised.
    #[inline(always)]
    fn interpret<'a>(
        &mut self,
        mut ops: &'a [Op],
        page: &Page<'a>,
        at: &mut Cursor,
        chains: bool,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        at.budget -= ops.len() as u64;
        // The inner loop must stop starting new blocks when the budget may be too small for a whole block, and when
        // the next poll or the soft limit is due.
        self.exec.chain_limit = match chains {
            true => at.check_at.max(at.budget.saturating_sub(CHAIN_MAX)).max(BLOCK_MAX as u64),
            false => u64::MAX,
        };
        loop {
            let unexecuted = page.decode_range(threaded::run_block(self, ops, page, at.budget));
            at.budget = self.exec.remaining;
            // `op` needs the slow path, and `rest` is the remainder of its block.
            let [op, rest @ ..] = unexecuted else { return Ok(self.hart.pc) };
            let next = page.at.wrapping_add(u64::from(op.next));
            self.hart.pc = next.wrapping_sub(u64::from(op.len));
            self.icount = at.icount() - unexecuted.len() as u64;
            let result = self.execute(*op, next, host);
            let is_same_page = self.exec.code_vpn == page.at >> 12;
            if result != Ok(next) || rest.is_empty() || self.exec.check_requested || !is_same_page {
                at.budget += rest.len() as u64;
                if result.is_err() && !op.code.traps_at_decode(&self.hart) {
                    self.account_fault();
                }
                return result;
            }
            ops = rest;
        }
    }

    /// Subtracts the duration of an instruction that faulted from the virtual clock, because QEMU does not
    /// count such instructions. The icount still advances, for two reasons. A guest that does nothing but
    /// trap must still reach the end of its run, and every icount must identify a unique point in the
    /// execution.
    fn account_fault(&mut self) {
        self.faults += 1;
        self.clock.bias = self.clock.bias.wrapping_sub(1 << self.clock.shift);
    }

    /// Takes a trap whose handler starts at `handler_icount`, and returns the address of that handler.
    fn trap(&mut self, trap: Trap, handler_icount: u64) -> u64 {
        self.record_trap(trap, handler_icount);
        self.add_to_hash(0, 0, self.hart.pc);
        self.for_each_observer(|observer, machine| observer.trap(machine, trap));
        self.hart.enter_trap(trap.cause, trap.tval);
        self.update_paging();
        self.hart.pc
    }

    /// Makes the page of `pc` current in the code cache, and decodes the block at `pc` if necessary.
    ///
    /// Returns `None` if the block is now cached. Returns the single instruction at `pc` if it cannot be
    /// cached, because it is in ROM, crosses a page boundary, or is in a page that contains a PMP region
    /// boundary. Also returns the single instruction if the run must end after it, because the block is new.
    #[inline(never)]
    fn enter(&mut self, cache: &mut CodeCache, pc: u64) -> Result<Option<Op>, Trap> {
        let ppn = self.fetch_ppn(pc)?;
        if self.ram.has_stale_code() {
            // The page-table walk has set an accessed (A) bit inside a page with decoded code, so invalidate
            // that code. It could be the code that is about to run.
            cache.invalidate_pages(self.ram.take_stale_code());
            self.cancel_check();
        }
        let at = pc as usize & 0xfff;
        if self.hart.fetch_page.is_none() {
            self.exec.code_vpn = NO_PAGE;
            return Ok(Some(decode(self.fetch_bits(pc)?).at_offset(at)));
        }
        let from = (ppn << 12).wrapping_sub(RAM_BASE);
        let ram_page = (from >> 12) as u32;
        let Some(bytes) = self.ram.slice(from, 4096) else {
            // The page is outside RAM, so the fetch either reads ROM or faults.
            let bits = self.fetch_bits(pc)?;
            self.exec.code_vpn = NO_PAGE;
            return Ok(Some(decode(bits).at_offset(at)));
        };
        cache.enter(ram_page);
        self.exec.code_vpn = pc >> 12;
        if cache.block(pc).is_empty() {
            if !cache.decode_block(ram_page, bytes, at) {
                return Ok(Some(decode(self.fetch_bits(pc)?).at_offset(at)));
            }
            let end = cache.block(pc).last().map_or(at, |op| usize::from(op.next));
            if self.ram.mark_code(ram_page, at, end) {
                self.fast_tlbs().for_each(|tlb| tlb.flush_stores_to(ram_page as usize));
            }
            if self.note_block(ram_page, end, cache.block(pc).len()) {
                return Ok(Some(decode(self.fetch_bits(pc)?).at_offset(at)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
