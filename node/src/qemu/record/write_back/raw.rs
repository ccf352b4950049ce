//! Copies an overlay's clusters into a raw image. Blocks that already have the right contents are not written, so
//! a sparse file stays sparse.

use crate::qemu::record::image_format::has_signature;
use crate::qemu::snapshot::qcow2::{CLUSTER, Cluster, Qcow2, next_data};
use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The unit in which contents are compared, which is the block size of most file systems.
const BLOCK: usize = 4096;
/// QEMU rounds the size of a disk up to this unit.
pub(super) const SECTOR: u64 = 512;

/// Makes `image` equal to the disk that `overlay` presents. `is_detected` states that the user named no format.
pub(super) fn copy(overlay: &Qcow2, image: &File, is_detected: bool) -> Result<()> {
    // After `block_resize`, the sizes differ by more than the padding of a partial last sector.
    if image.metadata()?.len().next_multiple_of(SECTOR) != overlay.guest_bytes {
        image.set_len(overlay.guest_bytes)?;
    }
    let end = image.metadata()?.len();
    overlay.visit_current_clusters(|index, cluster| {
        let start = (index * CLUSTER as u64).min(end);
        let range = start..end.min(start + CLUSTER as u64);
        let Cluster::At(offset) = cluster else { return Ok(clear(image, range)?) };
        let bytes = overlay.cluster(offset)?;
        // QEMU has the same rule. Otherwise a guest could make its next run read any host file as a backing file.
        ensure!(
            !(index == 0 && is_detected && has_signature(&bytes)),
            "the guest wrote the header of another image format to the first sector; specify format=raw to allow this"
        );
        let (inside, rest) = bytes.split_at((range.end - start) as usize);
        write_changes(image, start, inside)?;
        // The disk is longer than a file that ends in a partial sector. Extend the file if the guest has put data there.
        let beyond = &rest[..(overlay.guest_bytes - range.end).min(rest.len() as u64) as usize];
        if beyond.iter().any(|byte| *byte != 0) {
            image.write_all_at(beyond, range.end)?;
        }
        Ok(())
    })
}

/// Writes the blocks of `new` that differ from the image's contents at `start`.
fn write_changes(image: &File, start: u64, new: &[u8]) -> io::Result<()> {
    let mut old = vec![0; new.len()];
    image.read_exact_at(&mut old, start)?;
    let is_changed: Vec<bool> =
        old.chunks(BLOCK).zip(new.chunks(BLOCK)).map(|(old, new)| old != new).collect();
    let mut from = 0;
    for run in is_changed.chunk_by(|a, b| a == b) {
        let to = new.len().min(from + run.len() * BLOCK);
        if run[0] {
            image.write_all_at(&new[from..to], start + from as u64)?;
        }
        from = to;
    }
    Ok(())
}

/// Makes a range of at most one cluster read as zeros, and frees its space if the file system can.
fn clear(image: &File, range: Range<u64>) -> io::Result<()> {
    if next_data(image, range.start)?.is_none_or(|data| data >= range.end) {
        return Ok(());
    }
    let bytes = range.end - range.start;
    match fallocate(image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, bytes) {
        Err(Errno::OPNOTSUPP) => write_changes(image, range.start, &vec![0; bytes as usize]),
        result => Ok(result?),
    }
}
