//! Finds the address and the program of the code that a Linux process is running.
//!
//! QEMU reuses a translated block wherever its physical page is mapped, and tells plugins only its first address. The
//! upper bits of an address therefore come from the CPU. They are never stale, because QEMU chains only blocks of one page.

use crate::api::Instruction;
use crate::qemu::Qemu;
use heddle_observe::code_pages::{PAGE, is_user_address};
use heddle_observe::hits::RawHit;
use heddle_observe::job::Job;

const RECENT_PAGES: usize = 256;

/// A direct-mapped cache with the number and the shift of the pages that have run.
static mut RECENT: [(u64, u64); RECENT_PAGES] = [(0, 0); RECENT_PAGES];

/// The place of a translated block in the symbol table.
#[derive(Clone, Copy, Default)]
pub struct Origin {
    /// Whether other processes may run the block at other addresses.
    pub can_move: bool,
    /// The shift of the addresses at which the block was translated.
    pub shift: u64,
}

impl Origin {
    /// Examines a block that QEMU is translating.
    pub fn of(block: &[Instruction], job: &Job, qemu: &Qemu) -> Origin {
        let Some(first) = block.first().filter(|first| job.has_processes && is_user_address(first.pc)) else {
            return Origin::default();
        };
        // The public API omits the base of an x86 code segment, which only firmware uses.
        let can_move = qemu.public_api().is_none_or(|api| api.pc() == Some(first.pc));
        Origin { can_move, shift: job.programs.shift(first.pc, first.page()) }
    }

    /// Returns the address at which an instruction of the running block is now, given the one at which it was translated.
    #[inline(always)]
    pub fn follow(self, translated: u64, qemu: &Qemu) -> u64 {
        if !self.can_move {
            return translated;
        }
        let pc = (qemu.executing_pc().unwrap_or(translated) / PAGE * PAGE) | (translated % PAGE);
        remember(pc, translated.wrapping_add(self.shift).wrapping_sub(pc));
        pc
    }
}

/// Returns the shift of the running CPU's next instruction, whose block has not started.
pub fn shift_of_next(pc: u64, qemu: &Qemu, job: &Job, can_translate: bool) -> u64 {
    if can_translate && job.has_processes && is_user_address(pc) {
        let host =
            qemu.translate(pc / PAGE * PAGE).and_then(|physical| qemu.host_address(physical, PAGE as usize));
        // SAFETY: QEMU has confirmed that a page of the guest's RAM or ROM is there.
        let page = host.map(|host| unsafe { core::slice::from_raw_parts(host as *const u8, PAGE as usize) });
        remember(pc, job.programs.shift(pc, page));
    }
    recent_shift(pc)
}

/// Adds the shift to a hit whose code has just run.
pub fn with_shift(hit: RawHit) -> RawHit {
    RawHit { pc_shift: recent_shift(hit.pc), ..hit }
}

#[inline(always)]
fn remember(pc: u64, shift: u64) {
    // SAFETY: QEMU calls the plugin on one thread at a time.
    unsafe { RECENT[(pc / PAGE) as usize % RECENT_PAGES] = (pc / PAGE, shift) };
}

fn recent_shift(pc: u64) -> u64 {
    // SAFETY: QEMU calls the plugin on one thread at a time.
    let (page, shift) = unsafe { RECENT[(pc / PAGE) as usize % RECENT_PAGES] };
    if page == pc / PAGE { shift } else { 0 }
}
