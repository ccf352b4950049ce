//! Collects the facts about memory in a span's summary, while other parts of the plugin search the span.
//!
//! Only the pages that hold variables are tracked. The CPU's accesses to them are marked, and comparing them with a
//! copy reveals the changes for which QEMU calls no plugin.

mod page;

use crate::api::{self, Handle, NO_REGISTERS};
use crate::cpus::running;
use crate::global::Global;
use crate::qemu::Qemu;
use alloc::vec::Vec;
use core::ffi::{c_int, c_uint, c_void};
use core::ptr;
use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::job::{SpanFacts, Variables};
use heddle_observe::ranges::{PAGE, WORD};
use heddle_observe::summary::{KERNEL_HALF, Summary};
use page::{Location, VariablePage};

const RECENT_PAGES: usize = 4096;
/// The size of the largest access.
const ACCESS_BYTES_MAX: u64 = 16;
/// The number of pages that are compared after every event. More are compared less often.
const ALWAYS_COMPARED_PAGES: u64 = 16;
/// The number of accesses between two comparisons, for each further page.
const ACCESSES_PER_PAGE: u64 = 512;

// SAFETY: only QEMU's callbacks use it.
pub static SUMMARIZER: Global<Summarizer> = unsafe { Global::new() };

/// An instruction of a translated block. It is never freed, because QEMU does not say when it discards a block.
struct Site {
    pc: u64,
    /// The number of instructions from this one to the end of the block, unless that end is doubtful.
    left: Option<u32>,
}

pub struct Summarizer {
    qemu: Qemu,
    pages: Vec<VariablePage>,
    /// A direct-mapped cache of page addresses, each with its index in `pages` if it has one.
    recent: [(u64, Option<u32>); RECENT_PAGES],
    /// Whether the pages need a translation, or `None` if their RAM cannot be found.
    translates: Option<bool>,
    has_started: bool,
    has_used_kernel_half: bool,
    /// The number of stores that have been listed.
    stores: u64,
    /// The log offset at the last comparison, and the number of accesses before the next one may happen.
    log_offset: u64,
    countdown: u64,
}

pub fn start(summarizer: Summarizer) {
    summarizer.qemu.on_run_state(run_state_changed);
    SUMMARIZER.set(summarizer);
}

impl Summarizer {
    pub fn new(qemu: Qemu, variables: &Variables, span: &SpanFacts) -> Summarizer {
        let may_be_identity = span.is_cortex_m || span.has_riscv_cpu;
        let mut summarizer = Summarizer {
            qemu,
            pages: variables.pages.step_by(PAGE).map(VariablePage::new).collect(),
            // No page has the address 1.
            recent: [(1, None); RECENT_PAGES],
            translates: (span.can_translate || may_be_identity).then_some(span.can_translate),
            has_started: false,
            has_used_kernel_half: false,
            stores: 0,
            log_offset: 0,
            countdown: 0,
        };
        for address in variables.words.step_by(WORD) {
            if let Some(index) = summarizer.index_of(address) {
                summarizer.pages[index].list(address);
            }
        }
        summarizer
    }

    pub fn instrument(&mut self, block: Handle) {
        // Without the guest's RAM, a summary has only the calls.
        if self.qemu.internals().is_none() {
            return;
        }
        let instructions = self.qemu.instructions(block);
        let is_certain = !self.qemu.has_doubtful_end(&instructions);
        let site = |(index, instruction): (usize, &api::Instruction)| Site {
            pc: instruction.pc,
            left: is_certain.then_some((instructions.len() - index) as u32),
        };
        let sites = Vec::from_iter(instructions.iter().enumerate().map(site)).leak();
        for (instruction, site) in instructions.iter().zip(sites) {
            // SAFETY: the handle belongs to the block that is being translated, and the site is never freed.
            unsafe {
                api::qemu_plugin_register_vcpu_mem_cb(
                    instruction.handle,
                    accessed,
                    NO_REGISTERS,
                    api::READS | api::WRITES,
                    ptr::from_mut(site).cast(),
                );
            }
        }
    }

    /// Completes a summary that has the calls.
    pub fn finish(&mut self, mut summary: Summary) -> Summary {
        let mut stores = Vec::new();
        for page in self.pages.iter().filter(|_| self.has_started) {
            page.add_to(&mut summary, &mut stores, self.has_used_kernel_half);
        }
        stores.sort_unstable_by_key(|(number, _)| *number);
        stores.dedup();
        summary.last_stores = stores.into_iter().map(|(_, store)| store).collect();
        summary
    }

    #[inline(always)]
    fn index_of(&mut self, address: u64) -> Option<usize> {
        let address = address / PAGE * PAGE;
        let slot = (address / PAGE) as usize % RECENT_PAGES;
        if self.recent[slot].0 != address {
            self.recent[slot] = (address, self.search(address));
        }
        self.recent[slot].1.map(|index| index as usize)
    }

    #[inline(never)]
    fn search(&mut self, address: u64) -> Option<u32> {
        self.has_used_kernel_half |= self.has_started && address >= KERNEL_HALF;
        self.pages.binary_search_by_key(&address, |page| page.address).ok().map(|index| index as u32)
    }

    #[inline(never)]
    fn mark(&mut self, access: u32, address: u64, site: &Site) {
        let is_store = api::qemu_plugin_mem_is_store(access);
        let bytes = 1 << api::qemu_plugin_mem_size_shift(access);
        // The page may have been mapped, or have moved, since the last event.
        let log_offset = Some(self.qemu.log_offset());
        if let Some(index) =
            self.index_of(address).filter(|index| self.pages[*index].located_at != log_offset)
        {
            self.pages[index].located_at = log_offset;
            self.relocate(index, false);
        }
        let mut wants_store = false;
        for offset in (0..address % WORD + bytes).step_by(WORD as usize) {
            let word = (address / WORD * WORD).wrapping_add(offset);
            match self.index_of(word) {
                Some(index) if is_store => wants_store |= self.pages[index].mark_written(word),
                Some(index) => self.pages[index].mark_read(word),
                None => {}
            }
        }
        if wants_store {
            let store = self.describe(access, address, bytes, site);
            self.stores += 1;
            for offset in (0..address % WORD + bytes).step_by(WORD as usize) {
                let word = (address / WORD * WORD).wrapping_add(offset);
                if let Some(index) = self.index_of(word) {
                    self.pages[index].set_last_store(word, store.map(|store| (self.stores, store)));
                }
            }
        }
    }

    /// Returns the hit for the current store, and copies its bytes. Returns `None` if a summary cannot list the store.
    fn describe(&mut self, access: u32, address: u64, bytes: u64, site: &Site) -> Option<RawHit> {
        let is_big_endian = api::qemu_plugin_mem_is_big_endian(access);
        let is_plain = bytes <= 8 && address % PAGE + bytes <= PAGE && (!is_big_endian || bytes == 1);
        let left = site.left.filter(|_| is_plain)?;
        let index = self.index_of(address)?;
        let value = self.qemu.value(access, address, 0, bytes as usize)?;
        self.pages[index].accept(address, &value.to_le_bytes()[..bytes as usize])?;
        let icount = self.qemu.icount_after_block(u64::from(left) - 1).saturating_sub(left.into());
        Some(RawHit {
            address,
            bytes: bytes as u32,
            value: Some(value),
            ..RawHit::new(Kind::Write, icount, running(), site.pc)
        })
    }

    #[inline(never)]
    fn compare(&mut self) {
        self.pages.iter_mut().for_each(VariablePage::compare);
        self.log_offset = self.qemu.log_offset();
        self.countdown = (self.pages.len() as u64).saturating_sub(ALWAYS_COMPARED_PAGES) * ACCESSES_PER_PAGE;
    }

    /// Looks up the RAM to which a page is now mapped.
    fn relocate(&mut self, index: usize, is_start: bool) {
        let page = &mut self.pages[index];
        let physical = match self.translates {
            Some(true) => self.qemu.translate(page.address),
            Some(false) => Some(page.address),
            None => None,
        };
        if let Some(physical) = physical.filter(|physical| !page.is_at(*physical))
            && let Some(host) = self.qemu.host_address(physical, PAGE as usize)
        {
            page.move_to(Location { physical, host }, is_start);
        }
    }
}

/// Copies the pages before the first event of the span, and compares them after the last.
extern "C" fn run_state_changed(_: *mut c_void, is_running: bool, _: c_int) {
    SUMMARIZER.with(|summarizer| {
        if !is_running && !summarizer.has_started {
            return;
        }
        let is_start = !core::mem::replace(&mut summarizer.has_started, true);
        summarizer.recent.fill((1, None));
        (0..summarizer.pages.len()).for_each(|index| summarizer.relocate(index, is_start));
        summarizer.compare();
    });
}

/// Counts an access. Most need nothing else, and this function then makes no calls, so it saves no registers.
extern "C" fn accessed(_: c_uint, access: u32, address: u64, site: *mut c_void) {
    let is_counted = SUMMARIZER.with(|summarizer| {
        let page = address / PAGE;
        let is_plain = summarizer.recent[page as usize % RECENT_PAGES] == (page * PAGE, None)
            && address % PAGE <= PAGE - ACCESS_BYTES_MAX
            && (summarizer.countdown > 1 || summarizer.log_offset == summarizer.qemu.log_offset());
        summarizer.countdown = summarizer.countdown.saturating_sub(is_plain.into());
        is_plain
    });
    if is_counted == Some(false) {
        examine(access, address, site);
    }
}

#[inline(never)]
extern "C" fn examine(access: u32, address: u64, site: *mut c_void) {
    SUMMARIZER.with(|summarizer| {
        if summarizer.index_of(address).is_some() || address % PAGE > PAGE - ACCESS_BYTES_MAX {
            // SAFETY: `instrument` registered this pointer.
            summarizer.mark(access, address, unsafe { &*site.cast() });
        }
        summarizer.countdown = summarizer.countdown.saturating_sub(1);
        // Devices write and CPUs push exception frames at events.
        if summarizer.countdown == 0 && summarizer.log_offset != summarizer.qemu.log_offset() {
            summarizer.compare();
        }
    });
}
