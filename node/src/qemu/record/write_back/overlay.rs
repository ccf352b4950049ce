//! Inspects the overlay and the commit layer of a disk after QEMU has exited, and keeps them until they are copied.

use crate::qemu::process::scratch::commit_layer;
use crate::qemu::snapshot::qcow2::Qcow2;
use anyhow::Result;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A summary of the changes in an overlay.
pub(super) struct Changes {
    pub(super) has_writes: bool,
    /// Whether the overlay has data whose place on the disk is unknown, because QEMU did not save its tables.
    pub(super) has_lost_writes: bool,
    /// The size of the disk, which `block_resize` may have changed.
    pub(super) guest_bytes: u64,
}

impl Changes {
    pub(super) fn read(path: &Path) -> Result<Changes> {
        let file = File::open(path)?;
        let overlay = Qcow2::open(&file)?;
        Ok(Changes {
            has_writes: overlay.has_clusters()?,
            has_lost_writes: overlay.has_unreferenced_data()?,
            guest_bytes: overlay.guest_bytes,
        })
    }
}

/// A qcow2 file whose clusters belong in an image.
pub(super) struct Layer {
    pub(super) path: PathBuf,
    /// A second name outside the scratch directory. The writes survive there if copying fails or this process is killed.
    pub(super) kept: io::Result<PathBuf>,
}

impl Layer {
    pub(super) fn keep(path: &Path) -> Layer {
        Layer { path: path.into(), kept: keep(path) }
    }

    /// Removes the second name.
    pub(super) fn discard(self) {
        if let Ok(kept) = self.kept {
            let _ = std::fs::remove_file(kept);
        }
    }
}

/// Returns whether the monitor command `commit` was applied to `overlay`.
pub(super) fn was_committed(overlay: &Path) -> bool {
    let Ok(layer) = File::open(commit_layer(overlay)) else { return false };
    // A layer that cannot be read counts as used, so that write-back fails and keeps it.
    let check = || -> Result<bool> {
        Ok(Qcow2::open(&layer)?.has_clusters()? || Qcow2::open(&File::open(overlay)?)?.was_emptied())
    };
    check().unwrap_or(true)
}

/// Gives a file a second name next to its scratch directory, and returns that name. This needs no disk space.
fn keep(path: &Path) -> io::Result<PathBuf> {
    let dir = path.ancestors().nth(2).ok_or(io::ErrorKind::NotFound)?;
    let kept = dir.join(format!("heddle-overlay-{:016x}.qcow2", rand::random::<u64>()));
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    std::fs::hard_link(path, &kept).or_else(|_| std::fs::copy(path, &kept).map(drop))?;
    Ok(kept)
}
