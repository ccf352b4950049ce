//! Checks the properties of drives. Heddle replaces every drive, so QEMU sees almost none of them.

use super::Line;
use super::grammar::Value::{Boolean, Id, Number, OneOf, Size, Text};
use super::grammar::{Doubt, Keys, Properties, require};
use crate::command::boolean::is_on;

/// The properties that `-drive` has, but `-blockdev` does not.
const DRIVE: Keys = &[
    ("format if", Text),
    ("id", Id),
    ("index bus unit", Number),
    ("media", OneOf(&["disk", "cdrom"])),
    ("cache", OneOf(&["none", "off", "directsync", "writeback", "writethrough", "unsafe"])),
    ("cache.writeback copy-on-read readonly snapshot", Boolean),
    ("rerror", OneOf(&["ignore", "report", "stop"])),
    ("werror", OneOf(&["ignore", "report", "stop", "enospc"])),
];
/// The properties of every block node, which may also have the prefix `file.`.
const NODE: Keys = &[
    ("driver", Text),
    ("node-name", Id),
    ("aio", OneOf(&["threads", "native", "io_uring"])),
    ("auto-read-only cache.direct cache.no-flush force-share read-only", Boolean),
    ("detect-zeroes", OneOf(&["off", "on", "unmap"])),
    ("discard", OneOf(&["ignore", "off", "unmap", "on"])),
];
const FILE: Keys = &[("filename", Text), ("locking", OneOf(&["auto", "on", "off"]))];
const QCOW2: Keys = &[("l2-cache-size", Size), ("cache-clean-interval", Number), ("lazy-refcounts", Boolean)];

/// Checks the value of a `-drive` on `line`.
pub(super) fn check_drive(value: &str, line: &Line) -> Result<(), Doubt> {
    let drive = Properties::new(value);
    let (file, own): (Vec<_>, Vec<_>) =
        drive.0.iter().cloned().partition(|(key, _)| key.starts_with("file."));
    let file = file.into_iter().map(|(key, value)| (key["file.".len()..].into(), value));
    Properties(file.collect()).check(&[NODE, FILE])?;
    let of_format: Keys = match drive.get("format").or(drive.get("driver")) {
        Some("file") => FILE,
        Some("blkreplay") => &[("image", Text)],
        Some("qcow2") | None => QCOW2,
        Some(_) => &[],
    };
    Properties(own).check(&[&[("file", Text)], DRIVE, NODE, of_format])?;
    check_combinations(&drive, line.has("snapshot"))?;
    let has_same_slot = |other: &&str| {
        let other = Properties::new(other);
        ["if", "index"].into_iter().all(|key| other.get(key) == drive.get(key))
    };
    require(
        drive.get("index").is_none() || line.values("drive").filter(has_same_slot).count() == 1,
        "another drive has the same index",
    )
}

fn check_combinations(drive: &Properties, has_snapshot_flag: bool) -> Result<(), Doubt> {
    let of_file = |key: &str| drive.get(&format!("file.{key}")).or(drive.get(key));
    let is_direct = of_file("cache.direct")
        .map_or(matches!(drive.get("cache"), Some("none" | "off" | "directsync")), is_on);
    require(
        of_file("aio") != Some("native") || is_direct,
        "QEMU allows aio=native only with direct I/O, such as cache=none",
    )?;
    require(
        drive.get("detect-zeroes") != Some("unmap")
            || matches!(drive.get("discard"), Some("unmap" | "on"))
            || drive.get("snapshot").map_or(has_snapshot_flag, is_on),
        "QEMU allows detect-zeroes=unmap only with discard=unmap",
    )?;
    // With `snapshot=on` or `-snapshot`, the image itself is read-only.
    let is_read_only = ["read-only", "readonly"].into_iter().filter_map(of_file).any(is_on)
        || drive.get("snapshot").map_or(has_snapshot_flag, is_on)
        || drive.get("media") == Some("cdrom");
    require(
        !of_file("force-share").is_some_and(is_on) || is_read_only,
        "QEMU allows force-share=on only on a read-only drive",
    )?;
    require(
        drive.get("rerror").or(drive.get("werror")).is_none()
            || drive.get("if").is_none_or(|bus| ["ide", "scsi", "virtio", "none"].contains(&bus)),
        "QEMU does not allow rerror= and werror= on this interface",
    )?;
    require(
        drive.get("index").is_none()
            || (drive.get("unit").is_none() && drive.get("bus").is_none_or(|bus| bus == "0")),
        "QEMU does not allow index= together with bus= or unit=",
    )
}

/// Checks that a `-blockdev` has no property of `-drive`. [`check_drive`] checks the others, after the conversion.
pub(super) fn check_blockdev(value: &str) -> Result<(), Doubt> {
    let node = Properties::new(value);
    let mut keys = DRIVE.iter().flat_map(|(keys, _)| keys.split(' '));
    keys.find(|key| node.get(key).is_some()).map_or(Ok(()), |key| Err(Doubt::Key(key.into())))
}
