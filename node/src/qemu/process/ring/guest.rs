//! The fields of the ring file that say how the tap treats the guest's CPUs, devices and input.

use super::layout::PORTS_MAX;
use super::{Header, Ring};
use anyhow::Result;
use std::mem::offset_of;

impl Ring {
    /// Tells the tap whether the recording is marked as having the s390x condition code in its snapshots.
    pub(in crate::qemu::process) fn set_has_condition_code(&self, is_marked: bool) -> Result<()> {
        self.set(at!(has_condition_code), is_marked.into())
    }

    /// Makes the tap skip the guest's idle time.
    pub(in crate::qemu::process) fn skip_idle_time(&self) -> Result<()> {
        self.set(at!(skips_idle_time), 1)
    }

    /// Returns whether the tap skips the guest's idle time.
    pub(crate) fn skips_idle_time(&self) -> Result<bool> {
        Ok(self.read_u64(at!(skips_idle_time))? != 0)
    }

    /// Tells the tap that port number `port` has input which QEMU has not read, by the inode number of its pipe. 0 means none.
    pub(crate) fn set_port_with_input(&self, port: usize, inode: u64) -> Result<()> {
        if port < PORTS_MAX { self.set(at!(ports_with_input) + 8 * port as u64, inode) } else { Ok(()) }
    }

    /// Returns whether the tap registers the guest's devices with `chardev=` for record/replay.
    pub fn registers_chardevs(&self) -> Result<bool> {
        Ok(self.read_u64(at!(registers_chardevs))? != 0)
    }

    /// Returns whether the guest has used semihosting to read the standard input that it shares with a port.
    pub(crate) fn has_read_stdin(&self) -> bool {
        self.read_u64(at!(has_read_stdin)).is_ok_and(|flag| flag != 0)
    }

    /// Returns whether the tap keeps a UART from losing input that arrives in a burst. This is known after the first
    /// byte.
    pub(crate) fn paces_input(&self) -> bool {
        self.read_u64(at!(paces_input)).is_ok_and(|flag| flag != 0)
    }

    /// Returns whether QEMU has stopped logging disk requests and input, because a monitor command had deadlocked.
    pub(crate) fn has_unlogged_events(&self) -> Result<bool> {
        Ok(self.read_u64(at!(has_unlogged_events))? != 0)
    }

    /// Returns whether a debugger has attached to the recording QEMU.
    pub(crate) fn has_had_debugger(&self) -> Result<bool> {
        Ok(self.read_u64(at!(has_had_debugger))? != 0)
    }

    /// Tells the tap which devices the guest has.
    pub(in crate::qemu::process) fn set_devices(&self, bits: u64) -> Result<()> {
        self.set(at!(devices), bits)
    }

    /// Returns whether the tap keeps waiting network packets across pauses.
    pub(crate) fn keeps_packets(&self) -> Result<bool> {
        Ok(self.read_u64(at!(keeps_packets))? != 0)
    }

    /// Returns whether the tap restores the parts that a RISC-V snapshot omits.
    pub(crate) fn restores_omitted_parts(&self) -> Result<bool> {
        Ok(self.read_u64(at!(restores_omitted_parts))? != 0)
    }

    /// Tells the tap at which icount, if any, QEMU may drop the waiting network packets.
    pub(crate) fn drop_packets_at(&self, icount: Option<u64>) -> Result<()> {
        self.set(at!(drops_packets_at), icount.map_or(0, |icount| icount.saturating_add(1)))
    }

    /// Makes the host's network traffic wait in its sockets, or lets it through again.
    pub(crate) fn hold_traffic(&self, is_held: bool) -> Result<()> {
        self.set(at!(holds_traffic), is_held.into())
    }

    /// Tells the tap how many CPUs the guest has, and which of them runs first.
    pub(in crate::qemu::process) fn set_cpus(&self, count: u32, running: u8) -> Result<()> {
        self.set(at!(cpus), count.into())?;
        self.set(at!(running_cpu), running.into())
    }

    /// Returns the CPU whose turn it is.
    pub(crate) fn running_cpu(&self) -> Result<u8> {
        Ok(self.read_u64(at!(running_cpu))? as u8)
    }
}
