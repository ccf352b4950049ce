//! Recognizes the image formats that QEMU detects when a drive names no format.

use crate::qemu::snapshot::qcow2::is_qcow2;
use anyhow::{Context, Result, ensure};
use heddle_qemu::command::{Disk, Plan};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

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

/// Fails if QEMU would detect a format other than raw or qcow2 in `disk`, which Heddle would record as a raw image.
pub(super) fn ensure_raw_or_qcow2(disk: &Disk) -> Result<()> {
    if disk.format.is_some() {
        return Ok(());
    }
    let start = read_start(&disk.path)?;
    ensure!(
        is_qcow2(&start) || !has_signature(&start),
        "disk {} is neither raw nor qcow2; convert it with `qemu-img convert -O qcow2`",
        disk.path.display()
    );
    Ok(())
}

/// Returns the warnings that plain QEMU prints about writable raw images whose format it has to guess. The recording
/// QEMU prints none, because it opens overlays.
pub fn format_warnings(plan: &Plan) -> String {
    let raw =
        plan.probed_images.iter().filter(|path| read_start(path).is_ok_and(|start| !has_signature(&start)));
    let warning = |path: &Path| {
        format!(
            "WARNING: Image format was not specified for '{}' and probing guessed raw.\n         \
             Automatically detecting the format is dangerous for raw images, write operations on block 0 will be \
             restricted.\n         \
             Specify the 'raw' format explicitly to remove the restrictions.\n",
            path.display()
        )
    };
    raw.map(|path| warning(path)).collect()
}

/// Returns the first sector of an image. Returns nothing for a pipe, because reading would consume its data.
pub(super) fn read_start(path: &Path) -> Result<Vec<u8>> {
    let mut start = vec![];
    if path.metadata().is_ok_and(|file| file.is_file() || file.file_type().is_block_device()) {
        File::open(path)
            .and_then(|file| file.take(512).read_to_end(&mut start))
            .with_context(|| format!("cannot read {}", path.display()))?;
    }
    Ok(start)
}
