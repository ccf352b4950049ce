//! Describes the files that a hunt puts in place of the recorded ones.

use anyhow::{Context, Result};
use heddle_proto::verdict::Finding;

/// The offset of the field in a qcow2 header that gives the disk's size.
const QCOW2_SIZE: usize = 24;

/// Summarizes how `replacement` differs from the recorded file `name`.
pub(crate) fn describe(name: &str, recorded: &[u8], replacement: &[u8]) -> String {
    let differing = || recorded.iter().zip(replacement).map(|(a, b)| a != b);
    let first = differing().position(|differs| differs).unwrap_or(recorded.len().min(replacement.len()));
    let count = differing().filter(|differs| *differs).count() + recorded.len().abs_diff(replacement.len());
    format!("{name}: {count} bytes differ, from offset {first}")
}

/// Returns the result of a comparison in which the files that `inputs` describes had no effect up to
/// `icount`. The coordinator recognizes it by its kind.
pub(crate) fn no_effect(icount: u64, inputs: Vec<String>) -> Finding {
    Finding { icount, kind: "inputs".into(), inputs, ..Finding::default() }
}

/// Returns the size that a QEMU guest sees of the disk image `name`, which must have the recorded `format`.
pub(crate) fn disk_bytes(format: &str, name: &str, image: &[u8]) -> Result<u64> {
    if format != "qcow2" {
        return Ok(image.len() as u64 / 512 * 512);
    }
    let size =
        image.get(QCOW2_SIZE..).and_then(<[u8]>::first_chunk).filter(|_| image.starts_with(b"QFI\xfb"));
    let size = size.with_context(|| {
        format!(
            "the replacement for {name} is not a qcow2 image; convert it with `qemu-img convert -O qcow2`"
        )
    })?;
    Ok(u64::from_be_bytes(*size))
}
