//! Removes the pseries dispatch counters from a VM state.
//!
//! QEMU counts how often it has scheduled each vCPU, in an area of guest memory that the guest registers (the
//! VPA). The count depends on the host's thread scheduling, so it must not affect digests.

use super::{PAGE, VmState};

const RAM: &str = "ppc_spapr.ram";
/// The prefix and suffix of the CPU state field that holds the address of the Virtual Processor Area (VPA).
const AREA: (&str, &str) = ("spapr_cpu.", "/vpa_addr");
/// The offset of the dispatch counter in the Virtual Processor Area.
const COUNTER: usize = 0x100;
const COUNTER_BYTES: usize = 4;

impl VmState<'_> {
    /// Sets each vCPU's dispatch counter in guest RAM to 0.
    pub(super) fn clear_dispatch_counts(&mut self) {
        let is_area = |path: &&String| path.starts_with(AREA.0) && path.ends_with(AREA.1);
        let areas = self.fields.keys().filter(is_area).filter_map(|path| self.number(path));
        let areas: Vec<usize> = areas.filter(|area| *area > 0).map(|area| area as usize).collect();
        let Some(block) = self.ram.iter().position(|block| block.name == RAM) else { return };
        for at in areas.into_iter().filter_map(|area| area.checked_add(COUNTER)) {
            // A page of zeros is not stored, and its counter is already 0.
            let Some(Some(from)) = self.ram[block].pages.get(at / PAGE).copied() else { continue };
            let mut page = self.slice(&(from..from + PAGE)).to_vec();
            let Some(counter) = page.get_mut(at % PAGE..at % PAGE + COUNTER_BYTES) else { continue };
            counter.fill(0);
            self.ram[block].pages[at / PAGE] = Some(self.bytes.len() + self.assembled.len());
            self.assembled.extend_from_slice(&page);
        }
    }
}
