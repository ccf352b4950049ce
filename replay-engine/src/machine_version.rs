//! Versions of the built-in machine, similar to QEMU's versioned machine types.
//!
//! A released version never changes in any way that affects a guest, a log, a state check or a digest. This
//! covers the instructions, the devices, the device tree, the TLB and the encoding of guest state. It also
//! covers where and in which order the vCPU thread and the iothread synchronize. Any such change must go into
//! a new version, so that every later release can replay a recording on the machine version that made it.
//!
//! | machine | first release | changes from the previous version |
//! |---|---|---|
//! | 1 | 0.4.0 | |
//! | 2 | 0.5.0 | Sv48 and Sv57; semihosting for guests without firmware; UART overrun errors and input timing; for `virtio-blk`, multiple segments per request, any descriptor layout, and a unique id per disk |
//! | 3 | 0.6.0 | chaos scheduling |
//!
//! Code that differs between versions checks [`MachineVersion::is_at_least`]. Fields of the guest state
//! declare the version that added them with the [`stored`](crate::stored) macro.

/// A version of the built-in machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineVersion(u32);

/// The emulator name of each machine version, oldest first. Each name ends with the Heddle release that
/// introduced the version.
const BUILDS: [&str; 3] = ["builtin-0.4.0", "builtin-0.5.0", "builtin-0.6.0"];

impl MachineVersion {
    /// The version used for new recordings.
    pub const NEWEST: MachineVersion = MachineVersion(BUILDS.len() as u32);

    /// Returns all versions, oldest first.
    pub fn all() -> impl Iterator<Item = MachineVersion> {
        (1..=MachineVersion::NEWEST.0).map(MachineVersion)
    }

    /// Returns the version with the given number, or `None` if this release does not support it.
    pub fn new(number: u32) -> Option<MachineVersion> {
        MachineVersion::all().find(|version| version.0 == number)
    }

    /// Returns the version number, starting at 1.
    pub fn number(self) -> u32 {
        self.0
    }

    /// Returns the name of this version in manifests and on the command line, such as `builtin-0.5.0`.
    pub fn build(self) -> &'static str {
        BUILDS[self.0 as usize - 1]
    }

    /// Returns whether recordings of this version may use chaos scheduling.
    pub fn has_chaos(self) -> bool {
        self.is_at_least(3)
    }

    /// Returns whether this version is `number` or newer.
    pub fn is_at_least(self, number: u32) -> bool {
        self.0 >= number
    }
}

impl Default for MachineVersion {
    fn default() -> MachineVersion {
        MachineVersion::NEWEST
    }
}

#[cfg(test)]
impl MachineVersion {
    /// A future version that this release does not support.
    pub(crate) const NEXT: MachineVersion = MachineVersion(BUILDS.len() as u32 + 1);
}
