//! Changes qcow2 images with `qemu-img`, which keeps their reference counts, internal snapshots and bitmaps valid.
//!
//! The caller holds the image's lock, so `qemu-img` must not try to take it.

use anyhow::{Context, Result, ensure};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The options that open a qcow2 image, up to its path.
const IMAGE: &str = "driver=qcow2,file.locking=off,file.filename=";

/// Fails if `qemu-img` cannot be run.
pub(super) fn ensure_installed() -> Result<()> {
    run(Command::new("qemu-img").arg("--version"))
}

/// Reverts `image` to the internal snapshot with this ID. A name would be ambiguous, because `qemu-img` matches IDs first.
pub(super) fn revert(image: &Path, id: &str) -> Result<()> {
    run(Command::new("qemu-img").args(["snapshot", "-a", id, "--image-opts"]).arg(with_path(IMAGE, image)))
}

/// Grows or shrinks the virtual disk of `image`.
pub(super) fn resize(image: &Path, guest_bytes: u64) -> Result<()> {
    run(Command::new("qemu-img")
        .args(["resize", "-q", "--shrink", "--image-opts"])
        .arg(with_path(IMAGE, image))
        .arg(guest_bytes.to_string()))
}

/// Copies the clusters of `overlay` into `image`. Neither the overlay's contents nor the image's backing file change.
pub(super) fn commit(overlay: &Path, image: &Path) -> Result<()> {
    let mut options = with_path(IMAGE, overlay);
    // QEMU repairs the reference counts of a dirty image only if it opens the image for writing at once. If it reopened
    // the image for writing later, it would allocate clusters that are in use.
    options.push(",backing.read-only=off");
    options.push(with_path(
        ",backing.driver=qcow2,backing.discard=unmap,backing.file.locking=off,backing.file.filename=",
        image,
    ));
    run(Command::new("qemu-img").args(["commit", "-q", "-d", "--image-opts"]).arg(options))
}

/// Appends a path to a list of options, in which commas must be doubled.
fn with_path(options: &str, path: &Path) -> OsString {
    let parts: Vec<&[u8]> = path.as_os_str().as_bytes().split(|byte| *byte == b',').collect();
    OsString::from_vec([options.as_bytes(), &parts.join(&b",,"[..])].concat())
}

fn run(command: &mut Command) -> Result<()> {
    // In a process group of its own, `qemu-img` is not interrupted by Ctrl-C while it changes the image.
    let output = command.stdin(Stdio::null()).process_group(0).output();
    let output =
        output.context("cannot run `qemu-img`, which is needed for qcow2 images; install qemu-utils")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`qemu-img` failed ({}): {}", output.status, stderr.trim());
    Ok(())
}
