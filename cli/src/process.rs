//! Process-wide settings. At startup, Heddle sets a umask that makes new files accessible only to their
//! owner, and raises the limit on open files.
//!
//! Output files that the user names should not be private, so this module also has functions that apply the
//! umask that the process was started with.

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

/// The umask that the process was started with.
static USER_UMASK: OnceLock<u32> = OnceLock::new();

/// Makes new files private and raises the limit on open files. Call this once, before anything else runs.
pub fn prepare() {
    // Journals, logs and temporary files contain guest memory and keyboard input, so only the owner may read
    // them.
    let before = umask(Mode::RWXG | Mode::RWXO);
    let _is_first = USER_UMASK.set(before.as_raw_mode());
    // Raise the soft limit on open files, because a replica keeps all of its data files open. The usual soft
    // limit of 1,024 only protects programs that use `select`.
    let limit = getrlimit(Resource::Nofile);
    // If the kernel refuses, the old limit stays in force.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Replaces this process with a new instance that has the same arguments. Returns only if that fails.
pub fn restart() -> std::io::Error {
    // `/proc/self/exe` is still the running binary even if an upgrade has replaced the file on disk.
    Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec()
}

/// Writes an output file that the user named. A new file gets its permissions from the user's umask. If the
/// write fails, an existing regular file keeps its contents.
pub fn write_output_file(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    let is_new = !path.exists();
    let write = || {
        let replacement = Replacement::begin(path)?;
        replacement.file().write_all(bytes.as_ref())?;
        replacement.commit()
    };
    write().with_context(|| format!("cannot write {}", path.display()))?;
    if is_new { apply_user_umask(path, 0o666) } else { Ok(()) }
}

/// Sets the permissions of a new file or directory to `mode`, minus the bits of the user's original umask.
pub fn apply_user_umask(path: &Path, mode: u32) -> Result<()> {
    let Some(mask) = USER_UMASK.get() else { return Ok(()) };
    let mode = Permissions::from_mode(mode & !mask);
    fs::set_permissions(path, mode)
        .with_context(|| format!("cannot set the permissions of {}", path.display()))
}
