//! The fields of the ring file for the disks that QEMU reads through the node.

pub use super::layout::{DISK_BLOCK_BYTES, DISK_REPLIES, DISK_REQUESTS, DiskRequest};

use super::{Header, Ring};
use anyhow::Result;
use std::mem::offset_of;
use std::ops::Range;

impl Ring {
    /// Tells the tap how many disk images QEMU must read through the node.
    pub(crate) fn set_served_disks(&self, count: usize) -> Result<()> {
        self.set(at!(served_disks), count as u64)
    }

    /// Returns the numbers of the reads of those images that are waiting for the node.
    pub(crate) fn waiting_disk_reads(&self) -> Result<Range<u64>> {
        Ok(self.read_u64(at!(disk_reads_ended))?..self.read_u64(at!(disk_reads_started))?)
    }
}
