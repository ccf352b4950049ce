//! Disks that lie in several files, or in none, or in a snapshot: made one image of, before a recording begins.

use crate::input_file;
use crate::qemu::record::initial_state::has_snapshot;
use crate::qemu::snapshot::qcow2::Qcow2;
use anyhow::{Context, Result, ensure};
use heddle_link::temporary::Temporary;
use heddle_qemu::command::Disk;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A directory that is shown as a disk, as QEMU has it.
const DIRECTORY: &str = "fat:";

/// Whether its bytes are not all in its file.
fn is_scattered(disk: &Disk) -> Result<bool> {
    if is_directory(&disk.path) {
        return Ok(true);
    }
    input_file::finite(&disk.path)?;
    let file = File::open(&disk.path).with_context(|| format!("read {}", disk.path.display()))?;
    let is_raw = disk.format.as_deref() == Some("raw");
    // One that does not open as qcow2 is refused where it is stored.
    Ok(!is_raw && Qcow2::open(&file).is_ok_and(|image| image.has_backing))
}

fn is_directory(path: &Path) -> bool {
    path.to_str().is_some_and(|path| path.starts_with(DIRECTORY))
}

/// `qemu-img` reads no directory that may be written. What the guest writes stays in the recording.
fn read_only(path: &Path) -> PathBuf {
    match is_directory(path) {
        true => path.to_string_lossy().replacen(":rw:", ":", 1).into(),
        false => path.into(),
    }
}

/// Makes one image of each such disk, in a directory that has to stay as long as they are read. Those that have the
/// snapshot `at` are as they were then.
pub(crate) fn flatten(disks: &mut [Disk], at: Option<&str>) -> Result<Option<Temporary>> {
    let mut dir = None;
    for (number, disk) in disks.iter_mut().enumerate() {
        let at = at.filter(|name| has_snapshot(&disk.path, name));
        if at.is_none() && !is_scattered(disk)? {
            continue;
        }
        let dir = match &dir {
            Some(dir) => dir,
            None => dir.insert(Temporary::new("heddle-disks-").context("make a directory for disks")?),
        };
        let own_dir = dir.path().join(number.to_string());
        std::fs::create_dir(&own_dir).context("make a directory for a disk")?;
        // A recording has its disks by their names.
        let name = disk.path.file_name().unwrap_or_default().to_string_lossy();
        let (format, name) = match is_directory(&disk.path) {
            true => ("raw", format!("{}.qcow2", name.rsplit(':').next().unwrap_or_default())),
            false => ("qcow2", name.into_owned()),
        };
        let flat = own_dir.join(name);
        let mut convert = Command::new("qemu-img");
        convert
            .args(["convert", "-f", format, "-O", "qcow2"])
            .args(at.iter().flat_map(|name| ["-l".into(), format!("snapshot.name={name}")]))
            .arg(read_only(&disk.path))
            .arg(&flat)
            .stdin(Stdio::null());
        let name = disk.path.display();
        let output = convert.output().with_context(|| {
            format!("{name} lies in several files, and `qemu-img` makes one of them: install qemu-utils")
        })?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "make one image of {name}: {}", said.trim());
        *disk = Disk { path: flat, format: Some("qcow2".into()) };
    }
    Ok(dir)
}
