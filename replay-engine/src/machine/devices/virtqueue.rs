//! Split virtqueues, whose descriptor table and rings are in guest memory.
//!
//! ```text
//! descriptor table   array of (address u64, len u32, flags u16, next u16)
//! available ring     flags u16 | index u16 | array of head u16
//! used ring          flags u16 | index u16 | array of (head u32, written u32)
//! ```
//! The guest controls all of this data, so every index, length and address is validated when it is used.
//! Invalid data gives a [`DriverError`], after which the device needs a reset.

use crate::machine::RAM_BASE;
use crate::machine::ram::Ram;
use crate::stored::stored;
use serde::Serialize;

/// The maximum number of entries in a queue, the same as for QEMU's block device.
pub const QUEUE_MAX: u16 = 256;

const NEXT: u16 = 1;
const WRITE: u16 = 2;
/// The flag for indirect descriptors. No device offers that feature, so using the flag is a driver error.
const INDIRECT: u16 = 4;

/// The guest's driver violated the virtqueue protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DriverError;

/// The range of guest memory that one descriptor refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Segment {
    /// The guest-physical start address.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    pub address: u64,
    /// The length in bytes.
    pub len: u32,
}

stored!(Segment { address, len });

impl Segment {
    /// Returns the segment without its first `bytes` bytes. The segment must be at least that long.
    pub fn skip(self, bytes: u32) -> Segment {
        Segment { address: self.address.wrapping_add(u64::from(bytes)), len: self.len - bytes }
    }

    /// Returns the contents of the segment, or an error if any part of it is outside RAM.
    pub fn bytes(self, ram: &Ram) -> Result<&[u8], DriverError> {
        ram.slice(self.address.wrapping_sub(RAM_BASE), self.len as usize).ok_or(DriverError)
    }
}

/// A descriptor chain: device-readable segments followed by device-writable segments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Chain {
    /// The index of the first descriptor, which identifies the chain in the used ring.
    pub head: u16,
    /// The segments that the device reads.
    pub readable: Vec<Segment>,
    /// The segments that the device writes.
    pub writable: Vec<Segment>,
}

stored!(Chain { head, readable, writable });

impl Chain {
    /// Returns the total size of the writable segments in bytes.
    pub fn capacity(&self) -> u64 {
        self.writable.iter().map(|segment| u64::from(segment.len)).sum()
    }

    /// Returns the concatenated contents of the readable segments, or `None` if they exceed `bytes_max`.
    pub fn read(&self, ram: &Ram, bytes_max: usize) -> Result<Option<Vec<u8>>, DriverError> {
        let total: u64 = self.readable.iter().map(|segment| u64::from(segment.len)).sum();
        if total > bytes_max as u64 {
            return Ok(None);
        }
        let mut bytes = Vec::with_capacity(total as usize);
        for segment in &self.readable {
            bytes.extend_from_slice(segment.bytes(ram)?);
        }
        Ok(Some(bytes))
    }

    /// Copies as much of `bytes` as fits into the writable segments, and returns the number of bytes copied.
    pub fn write(&self, ram: &mut Ram, bytes: &[u8]) -> Result<u32, DriverError> {
        let mut rest = bytes;
        for segment in &self.writable {
            if rest.is_empty() {
                break;
            }
            let (now, later) = rest.split_at(rest.len().min(segment.len as usize));
            ram.write(segment.address.wrapping_sub(RAM_BASE), now).ok_or(DriverError)?;
            rest = later;
        }
        Ok((bytes.len() - rest.len()) as u32)
    }
}

/// The addresses of a virtqueue's structures, and the device's position in each ring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Virtqueue {
    /// The number of entries, at most [`QUEUE_MAX`].
    pub size: u16,
    /// Whether the driver has finished setting up the queue.
    pub is_ready: bool,
    /// The guest-physical address of the descriptor table.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    pub descriptors: u64,
    /// The guest-physical address of the available ring.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    pub available: u64,
    /// The guest-physical address of the used ring.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    pub used: u64,
    next_available: u16,
    next_used: u16,
}

stored!(Virtqueue { size, is_ready, descriptors, available, used, next_available, next_used });

impl Virtqueue {
    /// Returns the number of available chains that the device has not popped yet, or 0 if the queue is not
    /// set up.
    pub fn available_count(&self, ram: &Ram) -> Result<u16, DriverError> {
        if !self.is_ready || self.size == 0 {
            return Ok(0);
        }
        let index = load::<2>(ram, self.available.wrapping_add(2))? as u16;
        let waiting = index.wrapping_sub(self.next_available);
        // A correct driver cannot make more chains available than the queue has entries.
        if waiting > self.size { Err(DriverError) } else { Ok(waiting) }
    }

    /// Pops the next available descriptor chain, if there is one.
    pub fn pop(&mut self, ram: &Ram) -> Result<Option<Chain>, DriverError> {
        if self.available_count(ram)? == 0 {
            return Ok(None);
        }
        let slot = u64::from(self.next_available % self.size);
        let head = load::<2>(ram, self.available.wrapping_add(4 + slot * 2))? as u16;
        let chain = self.walk(ram, head)?;
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(chain))
    }

    /// Undoes the last pop, so that the chain is available again.
    pub fn unpop(&mut self) {
        self.next_available = self.next_available.wrapping_sub(1);
    }

    fn walk(&self, ram: &Ram, head: u16) -> Result<Chain, DriverError> {
        let mut chain = Chain { head, readable: vec![], writable: vec![] };
        let mut next = Some(head);
        while let Some(index) = next {
            // A chain that is longer than the queue must contain a cycle.
            let walked = chain.readable.len() + chain.writable.len();
            if index >= self.size || walked >= usize::from(self.size) {
                return Err(DriverError);
            }
            let at = self.descriptors.wrapping_add(u64::from(index) * 16);
            let address = load::<8>(ram, at)?;
            let word = load::<8>(ram, at.wrapping_add(8))?;
            let len = word as u32;
            let flags = (word >> 32) as u16;
            let is_writable = flags & WRITE != 0;
            if flags & INDIRECT != 0 || (!is_writable && !chain.writable.is_empty()) {
                return Err(DriverError);
            }
            let side = if is_writable { &mut chain.writable } else { &mut chain.readable };
            side.push(Segment { address, len });
            next = (flags & NEXT != 0).then_some((word >> 48) as u16);
        }
        Ok(chain)
    }

    /// Adds the chain `head` to the used ring, with the number of bytes written to it.
    pub fn push_used(&mut self, ram: &mut Ram, head: u16, written: u32) -> Result<(), DriverError> {
        let slot = u64::from(self.next_used % self.size.max(1));
        let entry = u64::from(head) | u64::from(written) << 32;
        self.next_used = self.next_used.wrapping_add(1);
        store(ram, self.used.wrapping_add(4 + slot * 8), &entry.to_le_bytes())?;
        store(ram, self.used.wrapping_add(2), &self.next_used.to_le_bytes())
    }
}

fn load<const N: usize>(ram: &Ram, at: u64) -> Result<u64, DriverError> {
    ram.load::<N>(at.wrapping_sub(RAM_BASE)).ok_or(DriverError)
}

/// Writes bytes at a guest-physical address. Fails if any part of the range is outside RAM.
pub fn store(ram: &mut Ram, at: u64, bytes: &[u8]) -> Result<(), DriverError> {
    ram.write(at.wrapping_sub(RAM_BASE), bytes).ok_or(DriverError)
}
