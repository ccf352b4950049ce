//! What QEMU changes of a state as it loads it. It is given a state that these changes turn into the saved one.

use super::{VmState, VmStateError, WithoutRam, assemble};
use memchr::memmem::find;

/// Bits of a PowerPC's MSR: machine checks are enabled; the CPU is in the hypervisor's state.
const MACHINE_CHECK: u64 = 1 << 12;
const HYPERVISOR: u64 = 1 << 60;
/// The first QEMU that lets only a hypervisor change `MACHINE_CHECK`.
const GUARDS_MACHINE_CHECK: u32 = 9;
const MSR: &str = "cpu.0#env.msr";
/// Only the 64-bit servers' CPUs have these fields.
const SEGMENTS: &str = "cpu.0#slb/";
/// An s390x's storage keys, and what they are while the guest has used none.
const KEYS: &str = "s390-skeys.0#data";
const NO_KEYS: u64 = 1;

impl WithoutRam {
    /// The sections for QEMU of this version to load.
    pub fn for_loading(mut self, version: &str) -> Result<WithoutRam, VmStateError> {
        // Other targets' states are not worth parsing for it.
        if ["env.msr\"", "s390-skeys"].iter().all(|name| find(&self.description, name.as_bytes()).is_none()) {
            return Ok(self);
        }
        let mut stream = vec![];
        assemble(&mut stream, &self, &[], |_, _| None)?;
        let state = VmState::parse(&stream)?;
        // A section of keys turns them on, even an empty one.
        let unused = state.fields.get(KEYS).filter(|_| state.number(KEYS) == Some(NO_KEYS));
        let mut sections = state.rest.clone();
        sections.retain(|section| !unused.is_some_and(|keys| section.contains(&keys.start)));
        // QEMU inverts the MSR and then stores it as the guest would: a bit that the guest can't change stays inverted.
        let major = version.split('.').next().and_then(|major| major.parse().ok());
        if major >= Some(GUARDS_MACHINE_CHECK)
            && let Some(msr) = state.number(MSR).filter(|msr| msr & HYPERVISOR == 0)
            && let Some(place) = state.fields.get(MSR).filter(|place| place.len() == 8).cloned()
            && state.fields.keys().any(|path| path.starts_with(SEGMENTS))
        {
            stream[place].copy_from_slice(&(msr ^ MACHINE_CHECK).to_be_bytes());
        }
        self.rest = Vec::from_iter(sections.into_iter().map(|section| &stream[section])).concat();
        Ok(self)
    }
}
