//! A copy-on-write disk: a read-only base image plus an in-memory overlay of modified blocks.

use crate::machine::ram::PAGE;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The size of a sector in bytes.
pub const SECTOR: u64 = 512;

/// A read-only base image and the page-sized blocks that the guest has overwritten.
#[derive(Clone, Debug)]
pub struct Disk {
    base: Bytes,
    overlay: BTreeMap<u32, Box<[u8; PAGE]>>,
    dirty: BTreeSet<u32>,
}

impl Disk {
    /// Creates an unmodified disk with `base` as its contents.
    pub fn new(base: Bytes) -> Disk {
        Disk { base, overlay: BTreeMap::new(), dirty: BTreeSet::new() }
    }

    /// Returns the capacity in sectors. A partial sector at the end of the image is not counted.
    pub fn sectors(&self) -> u64 {
        self.base.len() as u64 / SECTOR
    }

    /// Returns the maximum number of overlay blocks, which is the image size in pages, rounded up.
    pub fn blocks(&self) -> usize {
        self.base.len().div_ceil(PAGE)
    }

    /// Reads from byte offset `at`. Bytes past the end of the disk read as zero.
    pub fn read(&self, at: u64, out: &mut [u8]) {
        let mut done = 0;
        while done < out.len() {
            let from = at as usize + done;
            let (block, offset) = (from / PAGE, from % PAGE);
            let len = (PAGE - offset).min(out.len() - done);
            let to = &mut out[done..done + len];
            match self.overlay.get(&(block as u32)) {
                Some(bytes) => to.copy_from_slice(&bytes[offset..offset + len]),
                None => {
                    to.fill(0);
                    if let Some(rest) = self.base.get(from..) {
                        let available = rest.len().min(len);
                        to[..available].copy_from_slice(&rest[..available]);
                    }
                }
            }
            done += len;
        }
    }

    /// Writes `bytes` to the overlay at byte offset `at`.
    pub fn write(&mut self, at: u64, bytes: &[u8]) {
        let mut done = 0;
        while done < bytes.len() {
            let to = at as usize + done;
            let (block, offset) = ((to / PAGE) as u32, to % PAGE);
            let len = (PAGE - offset).min(bytes.len() - done);
            if !self.overlay.contains_key(&block) {
                let mut fresh = Box::new([0; PAGE]);
                self.read(u64::from(block) * PAGE as u64, &mut fresh[..]);
                self.overlay.insert(block, fresh);
            }
            let page =
                self.overlay.get_mut(&block).expect("the block just added is missing from the overlay");
            page[offset..offset + len].copy_from_slice(&bytes[done..done + len]);
            self.dirty.insert(block);
            done += len;
        }
    }

    /// Restores an overlay block from a snapshot.
    pub fn restore_block(&mut self, block: u32, bytes: &[u8; PAGE]) {
        self.overlay.insert(block, Box::new(*bytes));
    }

    /// Returns the contents of an overlay block, or `None` if the block was never written.
    pub fn overlay_block(&self, block: u32) -> Option<&[u8]> {
        self.overlay.get(&block).map(|bytes| &bytes[..])
    }

    /// Returns the overlay blocks written since the last call, and marks them clean.
    pub fn take_dirty(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.dirty).into_iter().collect()
    }
}
