//! The interpreter's outer loop, which executes one decoded basic block after another until the run ends.
//! Most of the time is spent in `threaded.rs`, which executes the blocks and chains them within a page.
//!
//! Interrupts and exit conditions are checked only between blocks. The result is still the same as checking
//! before every instruction, for two reasons. First, a block that exceeds the remaining instruction budget is
//! truncated. Second, every instruction that can trap, make an interrupt pending or change address
//! translation runs on the slow path ([`Machine::execute`]), and ends the block if it does any of these.

use crate::machine::code_cache::{self, BLOCK_MAX, CodeCache, Page};
use crate::machine::hart::Trap;
use crate::machine::op::Op;
use crate::machine::page_table::NO_PAGE;
use crate::machine::threaded::{self, CHAIN_MAX};
use crate::machine::{Exit, HostInterface, Machine, RAM_BASE};

/// The number of instructions between polls for a stop request from the host. Executing them takes a fraction
/// of a millisecond. One poll takes as long as a few hundred instructions, because the polling code is not in
/// the host CPU's caches.
pub(in crate::machine) const POLL_INTERVAL: u64 = 1 << 17;

/// The icounts at which one call of the run loop ends.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Bounds {
    /// The hard limit. The run never goes past this icount.
    pub until: u64,
    /// The soft limit. The run ends after the first block that reaches this icount. Finishing the block is
    /// cheaper than stopping inside it, which requires a truncated copy of the block, and later decoding the
    /// remainder as a new block.
    pub target: u64,
}

impl Machine {
    /// Runs until the icount reaches `bounds` or another [`Exit`] condition occurs. If `TRACE` is set, the
    /// debug hook and the register trace see every instruction before it executes.
    #[inline(never)]
    pub(in crate::machine) fn run_loop<const TRACE: bool>(
        &mut self,
        bounds: Bounds,
        host: &mut dyn HostInterface,
    ) -> Exit {
        // Move the code cache out of `self`, so that its blocks can be borrowed while the machine is
        // modified.
        let mut cache = std::mem::take(&mut self.code_cache);
        let exit = self.run_blocks::<TRACE>(&mut cache, bounds, host);
        self.code_cache = cache;
        exit
    }

    #[rustfmt::skip]
    fn run_blocks<const TRACE: bool>(
        &mut self,
        cache: &mut CodeCache,
        Bounds { until, target }: Bounds,
        host: &mut dyn HostInterface,
    ) -> Exit {
        // `bound` is the icount at which the run or the time slice ends, and `budget` is the number of
        // instructions left until then. The loop tracks `budget` and `pc` in local variables. It writes the
        // icount and the pc back to the machine before it calls any code that reads them.
        let mut bound = until.min(self.scheduler.slice_end());
        let (mut pc, mut budget) = (self.hart.pc, bound.saturating_sub(self.icount));
        // `next_poll` is the icount at which the loop next polls the host for a stop request. `check_at` is
        // the value that `budget` will have at that poll or at the soft limit, whichever comes first.
        let (mut next_poll, mut check_at) = (self.icount, budget);
        let mut single;
        loop {
            // Check the icount limit before handling interrupts. With this order, an interrupt that the run's
            // last instruction made pending is always taken at the start of the next run, regardless of why
            // this run ends.
            if self.check_requested || budget <= check_at {
                (self.hart.pc, self.icount) = (pc, bound - budget);
                if self.icount >= target {
                    return Exit::Budget;
                }
                let poll_host = self.icount >= next_poll;
                if poll_host {
                    next_poll = self.icount + POLL_INTERVAL;
                }
                if let Some(exit) = self.poll_events(cache, host, poll_host) {
                    return exit;
                }
                pc = self.hart.pc;
                bound = until.min(self.scheduler.slice_end());
                budget = bound - self.icount;
                check_at = budget.saturating_sub(next_poll.min(target) - self.icount);
            }
            if TRACE {
                (self.hart.pc, self.icount) = (pc, bound - budget);
                if self.call_debug_hook() {
                    return Exit::Stopped;
                }
                if let Some(trace) = &mut self.trace {
                    *trace = (trace.rotate_left(1) ^ self.hart.trace_checksum())
                        .wrapping_mul(0x9e37_79b9_7f4a_7c15);
                }
            }
            // Set if `ops` is a temporary copy instead of a block in the code cache.
            let mut is_uncached = false;
            let mut ops = if pc >> 12 == self.code_vpn { cache.block(pc) } else { &[] };
            if ops.is_empty() {
                (self.hart.pc, self.icount) = (pc, bound - budget);
                ops = match self.enter(cache, pc) {
                    Ok(None) => cache.block(pc),
                    Ok(Some(op)) => {
                        single = op;
                        is_uncached = true;
                        std::slice::from_ref(&single)
                    }
                    Err(trap) => {
                        budget -= 1;
                        self.account_fault();
                        pc = self.trap(trap);
                        continue;
                    }
                };
            }
            let truncated;
            let max_ops = if TRACE { 1 } else { budget };
            if ops.len() as u64 > max_ops {
                truncated = code_cache::truncate(ops, max_ops as usize);
                ops = &truncated;
                is_uncached = true;
            }
            budget = budget.wrapping_sub(ops.len() as u64);
            let page = if is_uncached { Page::uncached(pc, ops) } else { cache.page(pc) };
            // Set the budget at which the inner loop stops starting new blocks. It must stop when the budget
            // may be too small for a whole block, and when the next poll or the soft limit is due.
            let min_budget = BLOCK_MAX as u64;
            self.chain_limit =
                if TRACE { u64::MAX } else { check_at.max(budget.saturating_sub(CHAIN_MAX)).max(min_budget) };
            pc = loop {
                let unexecuted = page.decode_range(threaded::run_block(self, ops, &page, budget));
                budget = self.remaining;
                // `op` needs the slow path, and `rest` is the remainder of its block.
                let [op, rest @ ..] = unexecuted else { break self.hart.pc };
                let next = page.at.wrapping_add(u64::from(op.next));
                self.hart.pc = next.wrapping_sub(u64::from(op.len));
                self.icount = bound - budget - unexecuted.len() as u64;
                match self.execute(*op, next, host) {
                    Ok(to) if to == next && !self.check_requested && self.code_vpn == page.at >> 12 => {
                        if rest.is_empty() {
                            break next;
                        }
                        ops = rest;
                    }
                    Ok(to) => {
                        budget += rest.len() as u64;
                        break to;
                    }
                    Err(trap) => {
                        budget += rest.len() as u64;
                        if !op.code.traps_at_decode(&self.hart) {
                            self.account_fault();
                        }
                        break self.trap(trap);
                    }
                }
            };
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

    /// Takes a trap and returns the address of its handler.
    fn trap(&mut self, trap: Trap) -> u64 {
        self.record_trap(trap, self.icount + 1);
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
        }
        let at = pc as usize & 0xfff;
        if self.hart.fetch_page.is_none() {
            self.code_vpn = NO_PAGE;
            return Ok(Some(crate::machine::decode::decode(self.fetch_bits(pc)?).at_offset(at)));
        }
        let from = (ppn << 12).wrapping_sub(RAM_BASE);
        let ram_page = (from >> 12) as u32;
        let Some(bytes) = self.ram.slice(from, 4096) else {
            // The page is outside RAM, so the fetch either reads ROM or faults.
            let bits = self.fetch_bits(pc)?;
            self.code_vpn = NO_PAGE;
            return Ok(Some(crate::machine::decode::decode(bits).at_offset(at)));
        };
        cache.enter(ram_page);
        self.code_vpn = pc >> 12;
        if cache.block(pc).is_empty() {
            if !cache.decode_block(ram_page, bytes, at) {
                return Ok(Some(crate::machine::decode::decode(self.fetch_bits(pc)?).at_offset(at)));
            }
            let end = cache.block(pc).last().map_or(at, |op| usize::from(op.next));
            if self.ram.mark_code(ram_page, at, end) {
                self.fast_tlb.flush_stores_to(ram_page as usize);
            }
            if self.note_block(ram_page, end, cache.block(pc).len()) {
                return Ok(Some(crate::machine::decode::decode(self.fetch_bits(pc)?).at_offset(at)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
