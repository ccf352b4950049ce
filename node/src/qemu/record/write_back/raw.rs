//! Copies an overlay's clusters into a raw image. Blocks that already have the right contents are not written, so
//! a sparse file stays sparse.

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
/// The offsets and bytes by which QEMU detects the formats other than raw.
const SIGNATURES: [(usize, &[u8]); 13] = [
    (0, b"QFI\xfb"),
    (0, b"QED\0"),
    (0, b"KDMV"),
    (0, b"COWD"),
    (0, b"# Disk DescriptorFile"),
    (0, b"version="),
    (0, b"conectix"),
    (0, b"vhdxfile"),
    (0, b"LUKS\xba\xbe"),
    (0, b"WithoutFreeSpace"),
    (0, b"WithouFreSpacExt"),
    (0, b"Bochs Virtual HD Image"),
    (64, b"\x7f\x10\xda\xbe"),
];

/// Returns whether QEMU would detect a format other than raw in an image that starts with `start`.
pub(super) fn has_signature(start: &[u8]) -> bool {
    SIGNATURES.iter().any(|(at, bytes)| start.get(*at..).is_some_and(|rest| rest.starts_with(bytes)))
}

/// Makes `image` equal to the disk that `overlay` presents. `is_detected` states that the user named no format.
pub(super) fn copy(overlay: &Qcow2, image: &File, is_detected: bool) -> Result<()> {
    let end = overlay.guest_bytes.min(image.metadata()?.len());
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
        Ok(write_changes(image, start, &bytes[..(range.end - start) as usize])?)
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
