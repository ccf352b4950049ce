//! Derives the facts about memory in a span's summary from the built-in machine's footprint.

use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::job::Variables;
use heddle_observe::ranges::{PAGE, Ranges};
use heddle_observe::summary::{KERNEL_HALF, Summary};
use heddle_replay_engine::machine::footprint::{Footprint, Store};
use heddle_replay_engine::machine::ram::WrittenWords;
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use std::collections::BTreeSet;

/// The maximum number of unwritten ranges that a summary lists in a page without variables.
const RANGES_PER_PAGE_MAX: usize = 4;

/// A page that holds variables.
struct VariablePage {
    address: u64,
    /// The RAM offsets of the pages that the address has been seen to refer to.
    targets: BTreeSet<u64>,
}

/// Summarizes the execution from its creation on.
pub(super) struct Summarizer {
    pages: Vec<VariablePage>,
}

impl Summarizer {
    /// Starts to track `machine`.
    pub(super) fn start(machine: &mut Machine, variables: &Variables) -> Summarizer {
        machine.track_footprint(variables.words.as_slice().iter().map(|[start, end]| *start..*end).collect());
        let pages =
            variables.pages.step_by(PAGE).map(|address| VariablePage { address, targets: BTreeSet::new() });
        let mut summarizer = Summarizer { pages: pages.collect() };
        summarizer.translate(machine);
        summarizer
    }

    /// Completes a summary that has the calls. Returns it unchanged if the footprint is incomplete.
    pub(super) fn finish(mut self, machine: &Machine, mut summary: Summary) -> Summary {
        let Some((footprint, written)) = machine.footprint() else { return summary };
        self.translate(machine);
        summary.unread = other_pages(footprint.pages().map(|mapping| mapping.vpn).collect());
        summary.unread_physical = other_pages(footprint.pages().map(|mapping| mapping.ppn).collect());
        summary.unwritten_physical = self.unwritten_ram(machine, written);
        let has_used_kernel_half = footprint.pages().any(|mapping| mapping.vpn >= KERNEL_HALF / PAGE);
        for VariablePage { address, mut targets } in self.pages {
            let used = footprint.targets_of(address / PAGE).map(|ppn| ram_offset(machine, ppn * PAGE));
            // A device's registers have no marks.
            let Some(used) = used.collect::<Option<Vec<u64>>>() else { continue };
            targets.extend(used);
            let is_fixed = match address >= KERNEL_HALF {
                true => !targets.is_empty() || !has_used_kernel_half,
                false => targets.len() == 1 && targets.first().copied() == ram_offset(machine, address),
            };
            if is_fixed {
                add_page(&mut summary, address, &targets, footprint, written);
            }
        }
        summary.last_stores.sort_by_key(|store| store.icount);
        summary.last_stores.dedup();
        if !footprint.has_paged() {
            summary.unwritten = summary.unwritten_physical.clone();
        }
        summary
    }

    /// Notes the RAM to which each hart currently maps the pages.
    fn translate(&mut self, machine: &Machine) {
        for view in (0..).map_while(|hart| machine.hart_view(hart)) {
            for page in &mut self.pages {
                let physical = view.translate_as_supervisor(page.address);
                page.targets.extend(physical.and_then(|physical| ram_offset(machine, physical)));
            }
        }
    }

    fn unwritten_ram(&self, machine: &Machine, written: &WrittenWords) -> Ranges {
        let mut ranges = Ranges::default();
        let mut next = RAM_BASE;
        for page in machine.ram().used_pages().filter(|page| written.uniform_page(*page) != Some(false)) {
            let at = u64::from(page) * PAGE;
            let address = RAM_BASE + at;
            ranges.push(std::mem::replace(&mut next, address + PAGE), address);
            if written.uniform_page(page).is_none() {
                let mut words = Ranges::default();
                words.push_words(address, |offset| !written.is_written(at + offset));
                let has_variables = self.pages.binary_search_by_key(&address, |page| page.address).is_ok();
                if has_variables || words.as_slice().len() <= RANGES_PER_PAGE_MAX {
                    words.as_slice().iter().for_each(|[start, end]| ranges.push(*start, *end));
                }
            }
        }
        ranges.push(next, RAM_BASE + machine.ram().len() as u64);
        ranges
    }
}

/// Adds the unwritten words and the last stores of the fixed page at `address`.
fn add_page(
    summary: &mut Summary,
    address: u64,
    targets: &BTreeSet<u64>,
    footprint: &Footprint,
    written: &WrittenWords,
) {
    if targets.iter().all(|at| written.uniform_page((at / PAGE) as u32) == Some(false)) {
        return summary.unwritten.push(address, address.saturating_add(PAGE));
    }
    summary.unwritten.push_words(address, |offset| targets.iter().all(|at| !written.is_written(at + offset)));
    let Some(at) = targets.first().filter(|_| targets.len() == 1) else { return };
    summary.listed.push_words(address, |offset| {
        if !written.is_listed(at + offset) {
            return false;
        }
        match footprint.last_store(at + offset) {
            Some(store) if store.access.virtual_address / PAGE == address / PAGE => {
                summary.last_stores.push(to_hit(store));
                true
            }
            // A search lists a store through another address only if it knows the mapping at that time.
            Some(_) => false,
            None => !written.is_written(at + offset),
        }
    });
}

fn to_hit(&Store { icount, hart, pc, access }: &Store) -> RawHit {
    RawHit {
        address: access.virtual_address,
        bytes: access.bytes as u32,
        value: Some(access.value),
        ..RawHit::new(Kind::Write, icount, hart as u8, pc)
    }
}

/// Returns the RAM offset of the page at a physical address.
fn ram_offset(machine: &Machine, physical: u64) -> Option<u64> {
    physical.checked_sub(RAM_BASE).filter(|offset| *offset < machine.ram().len() as u64)
}

/// Returns the addresses outside the pages with these numbers.
fn other_pages(numbers: BTreeSet<u64>) -> Ranges {
    let mut ranges = Ranges::default();
    let mut next = 0;
    for number in numbers {
        ranges.push(next, number * PAGE);
        next = (number * PAGE).saturating_add(PAGE);
    }
    ranges.push(next, u64::MAX);
    ranges
}
