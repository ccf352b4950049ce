//! Describes the files that a hunt puts in place of the recorded ones.

use crate::files::disk_image::DiskImage;
use anyhow::{Context, Result};
use heddle_proto::qemu::QemuDisk;
use heddle_proto::verdict::Finding;

/// The offset of the field in a qcow2 header that gives the disk's size.
const QCOW2_SIZE: usize = 24;

/// How a replacement differs from the recorded file.
pub(crate) struct Change {
    /// The number of bytes that differ, including those that only the longer file has.
    pub(crate) bytes: u64,
    /// The offset of the first byte that differs.
    first: u64,
}

impl Change {
    /// Returns the change between two files of these sizes whose common part is equal.
    fn of_sizes(a: u64, b: u64) -> Change {
        Change { bytes: a.abs_diff(b), first: a.min(b) }
    }

    /// Adds the differences between the parts of the two files that start at offset `at`.
    fn add(&mut self, at: u64, a: &[u8], b: &[u8]) {
        for (offset, _) in (at..).zip(a.iter().zip(b)).filter(|(_, (a, b))| a != b) {
            self.first = self.first.min(offset);
            self.bytes += 1;
        }
    }

    /// Summarizes the change to the recorded file `name`.
    pub(crate) fn describe(&self, name: &str) -> String {
        format!("{name}: {} bytes differ, from offset {}", self.bytes, self.first)
    }
}

/// Summarizes how `replacement` differs from the recorded file `name`.
pub(crate) fn describe(name: &str, recorded: &[u8], replacement: &[u8]) -> String {
    let mut change = Change::of_sizes(recorded.len() as u64, replacement.len() as u64);
    change.add(0, recorded, replacement);
    change.describe(name)
}

/// Compares two disk images, and calls `visit` with both contents of each block that differs.
pub(crate) fn compare_disks(
    recorded: &DiskImage,
    replacement: &DiskImage,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<Change> {
    let mut change = Change::of_sizes(recorded.bytes(), replacement.bytes());
    recorded.compare(replacement, |at, a, b| {
        change.add(at, a, b);
        visit(a, b);
    })?;
    Ok(change)
}

/// Returns the result of a comparison in which the files that `inputs` describes had no effect up to
/// `icount`. The coordinator recognizes it by its kind.
pub(crate) fn no_effect(icount: u64, inputs: Vec<String>) -> Finding {
    Finding { icount, kind: "inputs".into(), inputs, ..Finding::default() }
}

/// Returns the size that a QEMU guest sees of the disk image `name`, which has `bytes` bytes and starts with `head`.
/// The image must have the format of `recorded`.
pub(crate) fn disk_bytes(recorded: &QemuDisk, name: &str, bytes: u64, head: &[u8]) -> Result<u64> {
    if recorded.format != "qcow2" {
        // Recordings of releases up to 0.5.0 omit a partial last sector, so their replacements must omit it too.
        let rounds_down = recorded.guest_bytes < recorded.image.bytes;
        return Ok(if rounds_down { bytes / 512 * 512 } else { bytes.next_multiple_of(512) });
    }
    let size = head.get(QCOW2_SIZE..).and_then(<[u8]>::first_chunk).filter(|_| head.starts_with(b"QFI\xfb"));
    let size = size.with_context(|| {
        format!(
            "the replacement for {name} is not a qcow2 image; convert it with `qemu-img convert -O qcow2`"
        )
    })?;
    Ok(u64::from_be_bytes(*size))
}
