//! Compensates for the changes that QEMU makes to a VM state while loading it, so that the loaded state
//! equals the saved one.

use super::{VmState, VmStateError, WithoutRam, assemble};
use crate::adaptation::fields::{REGISTER_COUNT, ResetStates};
use crate::capabilities::{Capabilities, Quirk};
use memchr::memmem::find;

/// The bits of the PowerPC MSR that enable machine checks and indicate hypervisor state.
const MACHINE_CHECK: u64 = 1 << 12;
const HYPERVISOR: u64 = 1 << 60;
const MSR: &str = "cpu.0#env.msr";
/// The prefix of the segment lookaside buffer (SLB) fields, which only 64-bit PowerPC server CPUs have.
const SEGMENTS: &str = "cpu.0#slb/";
/// The field with the s390x storage keys, and its value while the guest has not used any keys.
const KEYS: &str = "s390-skeys.0#data";
const NO_KEYS: u64 = 1;
/// The size of the number and the value of one of Arm's system registers.
const SYSTEM_REGISTER_BYTES: u64 = 16;

impl WithoutRam {
    /// Returns the sections with the system registers of each Arm CPU as another release lists them.
    pub fn with_system_registers(mut self, reset: &ResetStates) -> Result<WithoutRam, VmStateError> {
        let mut stream = vec![];
        assemble(&mut stream, &self, &[], |_, _| None)?;
        let state = VmState::parse(&stream)?;
        let fields = state.covered().map(|(path, bytes)| (path.into(), bytes.into())).collect();
        self.rest.clear();
        for section in &state.rest {
            let mut bytes = stream[section.clone()].to_vec();
            let count = state
                .fields
                .iter()
                .find(|(path, at)| section.contains(&at.start) && path.ends_with(REGISTER_COUNT));
            if let Some((path, at)) = count
                && let Some(lists) =
                    reset.encode_system_registers(&fields, path.trim_end_matches(REGISTER_COUNT))
            {
                let lists_bytes =
                    state.number(path).unwrap_or(0).saturating_mul(SYSTEM_REGISTER_BYTES) as usize;
                let end = at.end.saturating_add(lists_bytes).min(section.end);
                bytes.splice(at.start - section.start..end - section.start, lists);
            }
            self.rest.extend(bytes);
        }
        Ok(self)
    }

    /// Returns the sections adjusted for loading into `qemu`.
    pub fn for_loading(mut self, qemu: Capabilities) -> Result<WithoutRam, VmStateError> {
        // Only PowerPC and s390x states need adjusting, so avoid parsing the others.
        if ["env.msr\"", "s390-skeys"].iter().all(|name| find(&self.description, name.as_bytes()).is_none()) {
            return Ok(self);
        }
        let mut stream = vec![];
        assemble(&mut stream, &self, &[], |_, _| None)?;
        let state = VmState::parse(&stream)?;
        // Drop an empty storage key section, because loading the section would enable storage keys.
        let unused = state.fields.get(KEYS).filter(|_| state.number(KEYS) == Some(NO_KEYS));
        let mut sections = state.rest.clone();
        sections.retain(|section| !unused.is_some_and(|keys| section.contains(&keys.start)));
        // To load the PowerPC MSR, QEMU first sets the register to the inverse of the saved value. It then
        // writes the saved value, but changes only the bits that the guest may change. The machine check bit
        // would therefore stay inverted. Invert that bit in the saved state, so that the two inversions
        // cancel out.
        if qemu.has(Quirk::InvertsMachineCheck)
            && let Some(msr) = state.number(MSR).filter(|msr| msr & HYPERVISOR == 0)
            && let Some(range) = state.fields.get(MSR).filter(|range| range.len() == 8).cloned()
            && state.fields.keys().any(|path| path.starts_with(SEGMENTS))
        {
            stream[range].copy_from_slice(&(msr ^ MACHINE_CHECK).to_be_bytes());
        }
        self.rest = Vec::from_iter(sections.into_iter().map(|section| &stream[section])).concat();
        Ok(self)
    }
}
