//! Converts each disk into one self-contained image before recording. This applies to disks with backing
//! files, host directories (`fat:`), and disks that start from an internal snapshot. Read-only flash images become raw files.
//!
//! The result is not cached, so the conversion delays the start of every recording.

use crate::files::disk_image::FileVersion;
use crate::files::input_file;
use crate::qemu::record::image_format::{ensure_raw_or_qcow2, read_start};
use crate::qemu::record::initial_state::snapshot_id;
use crate::qemu::record::source_locks::SourceLocks;
use crate::qemu::snapshot::qcow2::{Qcow2, is_qcow2};
use anyhow::{Context, Result, ensure};
use heddle_link::temporary::Temporary;
use heddle_qemu::command::{Disk, Plan};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The prefix with which QEMU presents a host directory as a FAT disk.
const DIRECTORY: &str = "fat:";

/// Returns the version of the image from which the flattened image `flat` was made.
pub(super) fn source_version(flat: &Path) -> Result<FileVersion> {
    Ok(serde_json::from_slice(&std::fs::read(source_version_path(flat))?)?)
}

/// Returns a path next to the directory of `flat`, so that it cannot equal the name of an image.
fn source_version_path(flat: &Path) -> PathBuf {
    flat.parent().unwrap_or(flat).with_extension("source")
}

/// Returns whether the disk's contents are not all in one file.
fn needs_flattening(disk: &Disk) -> Result<bool> {
    if is_directory(&disk.path) {
        return Ok(true);
    }
    input_file::check_finite(&disk.path)?;
    let file = File::open(&disk.path).with_context(|| format!("cannot read {}", disk.path.display()))?;
    let is_raw = disk.format.as_deref() == Some("raw");
    // A file that is not valid qcow2 is rejected later, when it is stored.
    Ok(!is_raw && Qcow2::open(&file).is_ok_and(|image| image.has_backing))
}

fn is_directory(path: &Path) -> bool {
    path.to_str().is_some_and(|path| path.starts_with(DIRECTORY))
}

/// Removes `rw:` from a `fat:` path, because `qemu-img` cannot convert a writable directory. The guest's
/// writes go to the recording's overlay instead.
fn read_only(path: &Path) -> PathBuf {
    match is_directory(path) {
        true => path.to_string_lossy().replacen(":rw:", ":", 1).into(),
        false => path.into(),
    }
}

/// Replaces each disk that needs flattening with a single qcow2 image. A disk that has a snapshot named `at`
/// gets that snapshot's contents.
///
/// Returns the directory of the new images and the locks on their sources. The caller must keep both while the images
/// are in use.
pub(crate) fn flatten(plan: &mut Plan, at: Option<&str>) -> Result<(Option<Temporary>, SourceLocks)> {
    let mut dir = None;
    let mut locks = SourceLocks::default();
    for number in 0..plan.disks.len() {
        let disk = &plan.disks[number];
        let at = at.filter(|name| snapshot_id(&disk.path, name).is_some());
        let is_layered = needs_flattening(disk)?;
        if at.is_none() && !is_layered {
            continue;
        }
        if is_layered && plan.writable_images.iter().any(|image| image.disk == number) {
            plan.live_disks.committable.insert(number);
        }
        if !is_directory(&disk.path) {
            locks.add(number, &disk.path, !plan.live_disks.unlocked.contains(&number))?;
        }
        let disk_dir = create_directory(&mut dir, &number.to_string())?;
        // Keep the file name, because the recording identifies disks by name.
        let name = disk.path.file_name().unwrap_or_default().to_string_lossy();
        let (format, name) = match is_directory(&disk.path) {
            true => ("raw", format!("{}.qcow2", name.rsplit(':').next().unwrap_or_default())),
            false => ("qcow2", name.into_owned()),
        };
        let flat = disk_dir.join(name);
        if let Ok(metadata) = disk.path.metadata() {
            std::fs::write(source_version_path(&flat), serde_json::to_vec(&FileVersion::from(&metadata))?)
                .context("cannot write to the directory for disks")?;
        }
        let snapshot = at.map(|name| format!("snapshot.name={name}"));
        let mut options = vec!["-f", format, "-O", "qcow2"];
        options.extend(snapshot.iter().flat_map(|snapshot| ["-l", snapshot]));
        convert(&disk.path, &flat, &options)?;
        plan.disks[number] = Disk { path: flat, format: Some("qcow2".into()) };
    }
    convert_flash_files(plan, &mut dir)?;
    Ok((dir, locks))
}

fn convert_flash_files(plan: &mut Plan, dir: &mut Option<Temporary>) -> Result<()> {
    for flash in &plan.flash_files {
        let path = &mut plan.files[flash.file];
        ensure_raw_or_qcow2(&Disk { path: path.clone(), format: flash.format.clone() })?;
        if flash.format.is_some() || is_qcow2(&read_start(path)?) {
            let raw = create_directory(dir, &format!("flash{}", flash.file))?
                .join(path.file_name().unwrap_or_default());
            convert(path, &raw, &["-f", "qcow2", "-O", "raw"]).context("cannot read a qcow2 flash image")?;
            *path = raw;
        }
    }
    Ok(())
}

/// Creates the directory for one image in `parent`, which is itself created on first use.
fn create_directory(parent: &mut Option<Temporary>, name: &str) -> Result<PathBuf> {
    let parent = match parent {
        Some(parent) => parent,
        None => {
            parent.insert(Temporary::new("heddle-disks-").context("cannot create a directory for disks")?)
        }
    };
    let dir = parent.path().join(name);
    std::fs::create_dir(&dir).context("cannot create a directory for a disk")?;
    Ok(dir)
}

fn convert(from: &Path, to: &Path, options: &[&str]) -> Result<()> {
    let name = from.display();
    let mut command = Command::new("qemu-img");
    command.arg("convert").args(options).arg(read_only(from)).arg(to).stdin(Stdio::null());
    let output = command.output().with_context(|| {
        format!("cannot run `qemu-img` to convert {name} into a single image; install qemu-utils")
    })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot convert {name} into a single image: {}", stderr.trim());
    Ok(())
}
