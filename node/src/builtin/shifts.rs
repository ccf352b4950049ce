//! Finds the [shifts](heddle_observe::code_pages) of the code that the built-in machine runs.

use heddle_observe::code_pages::{CodePages, PAGE};
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use std::collections::BTreeMap;

/// The shifts of the pages that each hart has used since the last trap. A process needs a trap to change its mappings.
#[derive(Default)]
pub(super) struct Shifts(BTreeMap<(usize, u64), u64>);

impl Shifts {
    #[inline(always)]
    pub fn get(&mut self, programs: &CodePages, machine: &Machine, hart: usize, pc: u64) -> u64 {
        if !programs.may_contain(pc) {
            return 0;
        }
        *self.0.entry((hart, pc / PAGE)).or_insert_with(|| programs.shift(pc, code_page(machine, hart, pc)))
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the contents of the page that a hart has mapped at `pc`.
fn code_page(machine: &Machine, hart: usize, pc: u64) -> Option<&[u8]> {
    let view = machine.hart_view(hart)?;
    // Firmware runs at physical addresses.
    let physical = view.translate_as_supervisor(pc).unwrap_or(pc) / PAGE * PAGE;
    machine.ram().slice(physical.checked_sub(RAM_BASE)?, PAGE as usize)
}
