//! Executes guest code. Instructions are decoded into basic blocks, which run as threaded code until
//! they are hot, and then as native code.

pub(in crate::machine) mod code_cache;
mod lower;
pub(in crate::machine) mod native;
mod page;
pub(in crate::machine) mod run;
mod slow_path;
mod threaded;

use crate::machine::cpu::page_table::NO_PAGE;
use crate::machine::hart::{Hart, Privilege};
use crate::machine::pmp::Regions;
use crate::machine::ram::{PAGE, Ram};
use code_cache::CodeCache;
use heddle_jit::Tlb;
use native::Execution;

/// The caches and loop variables with which a machine executes guest code. They are not guest state. The
/// caches can be rebuilt from that state at any time between two runs.
#[repr(C)]
pub(super) struct Exec {
    pub(super) code_cache: CodeCache,
    /// The address ranges decoded from the current hart's PMP registers.
    pub(super) regions: Regions,
    /// The number of instructions that have run as native code.
    pub(super) native_instructions: u64,
    /// The privilege mode with which data accesses are translated and checked, or `None` if they need
    /// neither.
    pub(super) data_paging: Option<Privilege>,
    /// Whether the run loop must check for interrupts and exit conditions before the next instruction.
    pub(super) check_requested: bool,
    /// Whether the run loop must return [`Exit::Work`](super::Exit::Work) when it next checks its exit conditions.
    pub(super) work_pending: bool,
    /// The virtual page number of the code cache's current page, or `NO_PAGE` if it is unknown.
    pub(super) code_vpn: u64,
    /// The instruction budget that was left when the inner loop last returned.
    pub(super) remaining: u64,
    /// A lower limit for the remaining instruction budget. Once the budget has fallen to this value, the
    /// inner loop returns to the outer loop instead of starting another block.
    pub(super) chain_limit: u64,
    /// The current hart's fast TLB.
    pub(super) fast_tlb: Tlb,
}

impl Exec {
    pub(super) fn new(ram: &Ram, hart: &Hart, execution: Execution) -> Exec {
        Exec {
            code_cache: CodeCache::new(ram.len() / PAGE, execution),
            regions: Regions::new(&hart.pmp),
            native_instructions: 0,
            data_paging: None,
            check_requested: true,
            work_pending: false,
            code_vpn: NO_PAGE,
            remaining: 0,
            chain_limit: 0,
            fast_tlb: Tlb::new(ram.bytes()),
        }
    }
}
