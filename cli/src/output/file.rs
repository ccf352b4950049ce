//! Writes the output files that a user names. Heddle's own files are private, but these get their permissions from the
//! user's umask.

use super::replacement::Replacement;
use crate::exit::{USAGE, coded};
use anyhow::{Context, Result};
use heddle_node::host::user_settings::{user_umask, with_user_umask};
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Writes an output file that the user named. A new file gets its permissions from the user's umask. If the
/// write fails, an existing regular file keeps its contents.
pub fn write_output_file(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    write_output_file_with(path, 0o666, |mut file| file.write_all(bytes.as_ref()))
}

/// Like [`write_output_file`], for contents that a function writes. A new file gets at most the permissions in `mode`.
pub fn write_output_file_with(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&fs::File) -> std::io::Result<()>,
) -> Result<()> {
    let is_new = !path.exists();
    let write = || {
        let replacement = Replacement::begin(path)?;
        fill(replacement.file())?;
        replacement.commit()
    };
    write().with_context(|| format!("cannot write {}", path.display()))?;
    if is_new { apply_user_umask(path, mode) } else { Ok(()) }
}

/// Creates a directory that the user named, and its missing parents, with the user's umask.
pub fn create_output_dir(dir: &Path) -> std::io::Result<()> {
    with_user_umask(|| fs::create_dir_all(dir))
}

/// Sets the permissions of a new file or directory to `mode`, minus the bits of the user's original umask.
pub fn apply_user_umask(path: &Path, mode: u32) -> Result<()> {
    let Some(mask) = user_umask() else { return Ok(()) };
    let mode = Permissions::from_mode(mode & !mask);
    fs::set_permissions(path, mode)
        .with_context(|| format!("cannot set the permissions of {}", path.display()))
}

/// Reports a mistyped output path before the replay instead of after it.
pub fn check_directory(path: &Path) -> Result<()> {
    match path.parent().filter(|parent| !parent.as_os_str().is_empty() && !parent.is_dir()) {
        Some(parent) => Err(coded(
            USAGE,
            format!("cannot write {}: {} is not a directory", path.display(), parent.display()),
        )),
        None if path.is_dir() => {
            Err(coded(USAGE, format!("cannot write {}: it is a directory", path.display())))
        }
        None => Ok(()),
    }
}
