//! Recognizes the image formats that QEMU detects when a drive names no format.

use crate::qemu::snapshot::qcow2::is_qcow2;
use anyhow::{Context, Result, ensure};
use heddle_qemu::command::Disk;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt;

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
    // Reading from a pipe would consume its data.
    let is_seekable =
        disk.path.metadata().is_ok_and(|file| file.is_file() || file.file_type().is_block_device());
    if disk.format.is_some() || !is_seekable {
        return Ok(());
    }
    let (name, mut start) = (disk.path.display(), vec![]);
    File::open(&disk.path)
        .and_then(|file| file.take(512).read_to_end(&mut start))
        .with_context(|| format!("cannot read {name}"))?;
    ensure!(
        is_qcow2(&start) || !has_signature(&start),
        "disk {name} is neither raw nor qcow2; convert it with `qemu-img convert -O qcow2`"
    );
    Ok(())
}
