//! Holds QEMU's shared locks on the files from which disks are flattened.
//!
//! The recording QEMU opens only the flattened copy of such a disk. Without these locks, another process could write to
//! the image or to one of its backing files while the guest runs, and write-back would then corrupt the disk.

use crate::qemu::record::lock;
use anyhow::{Context, Result, ensure};
use heddle_qemu::command::WritableImage;
use serde::Deserialize;
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The locked source files of a guest's flattened disks. Dropping this value releases the locks.
#[derive(Default)]
pub struct SourceLocks {
    /// The images that the command line names, each with the index of its disk.
    images: Vec<(usize, File)>,
    /// The other files that these images consist of.
    backing_files: Vec<File>,
}

/// The description of one image of a backing chain, as `qemu-img info` prints it.
#[derive(Deserialize)]
struct Layer {
    filename: PathBuf,
    #[serde(rename = "format-specific", default)]
    details: Value,
}

impl SourceLocks {
    /// Locks the qcow2 image of the disk with the index `disk`, and its whole backing chain. Fails if another process
    /// has one of these files open for writing. As in QEMU, `uses_locks` applies only to the image itself.
    pub(super) fn add(&mut self, disk: usize, image: &Path, uses_locks: bool) -> Result<()> {
        if uses_locks {
            self.images.push((disk, open_locked(image)?));
        }
        for path in backing_files(image)? {
            let file = open_locked(&path);
            self.backing_files
                .push(file.with_context(|| format!("cannot use a backing file of {}", image.display()))?);
        }
        Ok(())
    }

    /// Releases the locks on `images`, but not on their backing files, so that write-back can take its own locks.
    pub(super) fn release(&mut self, images: &[WritableImage]) {
        self.images.retain(|(disk, _)| images.iter().all(|image| image.disk != *disk));
    }
}

fn open_locked(path: &Path) -> Result<File> {
    let name = path.display();
    let file = File::open(path).with_context(|| format!("cannot read {name}"))?;
    ensure!(
        lock::share_with_readers(&file).with_context(|| format!("cannot lock {name}"))?,
        "cannot lock {name}: another process has the image open for writing; wait until that process has ended"
    );
    Ok(file)
}

/// Returns the local files that hold the contents of the qcow2 file `image`, apart from that file.
fn backing_files(image: &Path) -> Result<Vec<PathBuf>> {
    let name = image.display();
    let output = Command::new("qemu-img")
        .args(["info", "--force-share", "--backing-chain", "--output=json", "-f", "qcow2"])
        .arg(image)
        .stdin(Stdio::null())
        .output()
        .with_context(|| {
            format!("cannot run `qemu-img` to list the backing files of {name}; install qemu-utils")
        })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot list the backing files of {name}: {}", stderr.trim());
    let chain: Vec<Layer> = serde_json::from_str(&String::from_utf8_lossy(&output.stdout))
        .with_context(|| format!("cannot parse the output of `qemu-img info` for {name}"))?;
    let mut files = vec![];
    for Layer { filename, details } in chain.into_iter().skip(1) {
        // A qcow2 image can keep its data in a second file, and a VMDK image in several.
        let extents = details["data"]["extents"].as_array().into_iter().flatten();
        let parts = extents.map(|extent| &extent["filename"]).chain([&details["data"]["data-file"]]);
        files.extend(parts.filter_map(Value::as_str).map(PathBuf::from));
        files.push(filename);
    }
    // A backing file's name can also be a URL.
    files.retain(|path| path.exists());
    Ok(files)
}
