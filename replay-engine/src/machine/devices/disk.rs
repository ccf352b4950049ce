//! A copy-on-write disk: a read-only base image plus an in-memory overlay of modified blocks.

use crate::machine::ram::PAGE;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

/// The size of a sector in bytes.
pub const SECTOR: u64 = 512;

/// Supplies the contents of a [`BaseImage`] on demand.
pub trait ReadImage: Send + Sync {
    /// Fills `out` with the bytes at offset `at`. The range is within the image.
    fn read_at(&self, at: u64, out: &mut [u8]) -> io::Result<()>;
}

impl ReadImage for Bytes {
    fn read_at(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        out.copy_from_slice(&self[at as usize..][..out.len()]);
        Ok(())
    }
}

/// The initial contents of a disk, which never change.
#[derive(Clone)]
pub struct BaseImage {
    bytes: u64,
    contents: Arc<dyn ReadImage>,
}

impl BaseImage {
    /// Creates an image of `bytes` bytes.
    pub fn new(bytes: u64, contents: impl ReadImage + 'static) -> BaseImage {
        BaseImage { bytes, contents: Arc::new(contents) }
    }
}

impl From<Bytes> for BaseImage {
    fn from(contents: Bytes) -> BaseImage {
        BaseImage::new(contents.len() as u64, contents)
    }
}

impl fmt::Debug for BaseImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BaseImage").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// A read-only base image and the page-sized blocks that the guest has overwritten.
#[derive(Clone, Debug)]
pub struct Disk {
    base: BaseImage,
    overlay: BTreeMap<u32, Box<[u8; PAGE]>>,
    dirty: BTreeSet<u32>,
    /// The first error that occurred while reading `base`.
    error: Option<Arc<io::Error>>,
}

impl Disk {
    /// Creates an unmodified disk with `base` as its contents.
    pub fn new(base: impl Into<BaseImage>) -> Disk {
        Disk { base: base.into(), overlay: BTreeMap::new(), dirty: BTreeSet::new(), error: None }
    }

    /// Returns the error if the base image could not be read. The guest has then received wrong data, so the
    /// execution must end. Reporting an I/O error to the guest instead would make a replay diverge.
    pub fn error(&self) -> Option<&io::Error> {
        self.error.as_deref()
    }

    /// Returns the capacity in sectors. A partial sector at the end of the image is not counted.
    pub fn sectors(&self) -> u64 {
        self.base.bytes / SECTOR
    }

    /// Returns the maximum number of overlay blocks, which is the image size in pages, rounded up.
    pub fn blocks(&self) -> usize {
        self.base.bytes.div_ceil(PAGE as u64) as usize
    }

    /// Reads from byte offset `at`. Bytes past the end of the disk read as zero.
    pub fn read(&mut self, at: u64, out: &mut [u8]) {
        let mut done = 0;
        while done < out.len() {
            let from = at as usize + done;
            let block = from / PAGE;
            let offset = from % PAGE;
            let len = (PAGE - offset).min(out.len() - done);
            let to = &mut out[done..done + len];
            match self.overlay.get(&(block as u32)) {
                Some(bytes) => to.copy_from_slice(&bytes[offset..offset + len]),
                None => {
                    to.fill(0);
                    let available = self.base.bytes.saturating_sub(from as u64).min(len as u64) as usize;
                    // Each failed read of a stored image takes as long as its retries.
                    if available > 0
                        && self.error.is_none()
                        && let Err(error) = self.base.contents.read_at(from as u64, &mut to[..available])
                    {
                        self.error.get_or_insert(Arc::new(error));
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
            let block = (to / PAGE) as u32;
            let offset = to % PAGE;
            let len = (PAGE - offset).min(bytes.len() - done);
            if !self.overlay.contains_key(&block) {
                let mut fresh = Box::new([0; PAGE]);
                if len < PAGE {
                    self.read(u64::from(block) * PAGE as u64, &mut fresh[..]);
                }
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
