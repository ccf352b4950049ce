//! How often QEMU has run each CPU of a pseries: it counts that in the guest's memory, where the guest has asked for it,
//! and the host's threads decide it. States leave the counter out.

use super::{PAGE, VmState};

const RAM: &str = "ppc_spapr.ram";
/// Where the guest wants to be told, as the CPU's state has it.
const AREA: (&str, &str) = ("spapr_cpu.", "/vpa_addr");
/// The counter's place there.
const COUNTER: usize = 0x100;
const COUNTER_BYTES: usize = 4;

impl VmState<'_> {
    /// Sets the counters to 0.
    pub(super) fn forget_dispatches(&mut self) {
        let is_area = |path: &&String| path.starts_with(AREA.0) && path.ends_with(AREA.1);
        let areas = self.fields.keys().filter(is_area).filter_map(|path| self.number(path));
        let areas: Vec<usize> = areas.filter(|area| *area > 0).map(|area| area as usize).collect();
        let Some(block) = self.ram.iter().position(|block| block.name == RAM) else { return };
        for at in areas.into_iter().filter_map(|area| area.checked_add(COUNTER)) {
            // A page of zeros has no place.
            let Some(Some(from)) = self.ram[block].pages.get(at / PAGE).copied() else { continue };
            let mut page = self.slice(&(from..from + PAGE)).to_vec();
            let Some(counter) = page.get_mut(at % PAGE..at % PAGE + COUNTER_BYTES) else { continue };
            counter.fill(0);
            self.ram[block].pages[at / PAGE] = Some(self.bytes.len() + self.made.len());
            self.made.extend_from_slice(&page);
        }
    }
}
