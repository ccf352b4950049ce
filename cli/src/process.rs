//! What this process asks of the system at its start: privacy, and open files enough.

use crate::replacement::Replacement;
use anyhow::{Context, Result};
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

/// What the user's shell takes from new files.
static USERS_MASK: OnceLock<u32> = OnceLock::new();

/// Called once, before anything else runs.
pub fn prepare() {
    // Journals, logs and scratch files have what guests had in memory, and what was typed.
    let before = umask(Mode::RWXG | Mode::RWXO);
    let _is_first = USERS_MASK.set(before.as_raw_mode());
    // A store has files open for all that it keeps, and the usual soft limit, 1,024, is for
    // programs that use `select`.
    let limit = getrlimit(Resource::Nofile);
    // What the system refuses stays as it was.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Puts this program, as it was started, in the place of this process; why not, if it returns.
pub fn start_again() -> std::io::Error {
    // The file may have been replaced since.
    Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec()
}

/// Writes a file that the user has named, with the permissions that the user's files get. If the write fails, an
/// existing regular file keeps its contents.
pub fn write_for_user(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    let is_new = !path.exists();
    let write = || {
        let replacement = Replacement::begin(path)?;
        replacement.file().write_all(bytes.as_ref())?;
        replacement.commit()
    };
    write().with_context(|| format!("write {}", path.display()))?;
    if is_new { open_to_readers(path, 0o666) } else { Ok(()) }
}

/// Gives a new file or directory that the user has named the permissions that the user's get.
pub fn open_to_readers(path: &Path, mode: u32) -> Result<()> {
    let Some(mask) = USERS_MASK.get() else { return Ok(()) };
    let mode = Permissions::from_mode(mode & !mask);
    fs::set_permissions(path, mode).with_context(|| format!("open {} to its readers", path.display()))
}
