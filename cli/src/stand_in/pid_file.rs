//! The file of QEMU's `-pidfile` option. It names the stand-in, because a harness that waits for that process to end
//! expects the disk images to be up to date then.

use anyhow::{Context, Result};
use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A locked file with a process id. It is removed on drop.
pub struct PidFile {
    /// The file to remove.
    path: Option<PathBuf>,
    _locked: File,
}

impl PidFile {
    /// Writes the file. Fails if a QEMU or another stand-in is using it.
    pub fn create(path: &Path, pid: i32) -> Result<PidFile> {
        let create = || -> std::io::Result<File> {
            let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
            fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)?;
            file.set_len(0)?;
            file.write_all(format!("{pid}\n").as_bytes())?;
            Ok(file)
        };
        let locked = create().with_context(|| format!("cannot create the PID file {}", path.display()))?;
        Ok(PidFile { path: Some(path.into()), _locked: locked })
    }

    /// Unlocks the file but leaves it, as a killed QEMU does. The harness may give it to the next QEMU at once.
    pub fn abandon(mut self) {
        self.path = None;
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // The harness may have removed the file already.
        let _ = self.path.take().map(std::fs::remove_file);
    }
}
