//! Temporary directories that are cleaned up even if their process is killed: the next process removes the
//! leftovers. This matters because the directories contain guest memory.

use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A private directory inside the system's temporary directory. It is removed on drop.
pub struct Temporary {
    dir: TempDir,
    /// A lock on the directory. An unlocked directory is a leftover of a dead process.
    _lock: File,
}

impl Temporary {
    /// Creates a directory whose name starts with `prefix`, and removes leftover directories with the same
    /// prefix.
    pub fn new(prefix: &str) -> io::Result<Temporary> {
        sweep(&std::env::temp_dir(), prefix);
        loop {
            let owner_only = Permissions::from_mode(0o700);
            let dir = tempfile::Builder::new().prefix(prefix).permissions(owner_only).tempdir()?;
            // Release 0.5.0 treats an unlocked directory as a leftover, so one of its processes may remove
            // this directory before it is locked. In that case, create another one.
            let lock = match File::open(dir.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            flock(&lock, FlockOperation::LockExclusive)?;
            let is_there = fs::metadata(dir.path()).is_ok_and(|found| {
                lock.metadata().is_ok_and(|locked| (locked.ino(), locked.dev()) == (found.ino(), found.dev()))
            });
            if is_there {
                File::create_new(marker(dir.path()))?;
                return Ok(Temporary { dir, _lock: lock });
            }
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Returns the path of the empty marker file that proves that Heddle created `dir`. The directory's name is
/// not proof, because users also choose names such as `heddle-run-results`. The marker is named after the
/// directory, so a copy of the directory under another name is not mistaken for Heddle's.
fn marker(dir: &Path) -> PathBuf {
    dir.join(format!(".{}", dir.file_name().unwrap_or_default().to_string_lossy()))
}

/// Removes this user's directories that have this prefix and a marker file, and that no process has locked.
fn sweep(parent: &Path, prefix: &str) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let is_ours = entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes())
            && entry
                .metadata()
                .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw());
        if !is_ours || !marker(&entry.path()).is_file() {
            continue;
        }
        let Ok(lock) = File::open(entry.path()) else { continue };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_creation_removes_no_live_directory() {
        let prefix = format!("heddle-crowd-{}-", std::process::id());
        let make = || {
            for _ in 0..400 {
                let made = Temporary::new(&prefix).unwrap();
                fs::write(made.path().join("memory"), "a guest's").unwrap();
            }
        };
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(make))));
    }

    #[test]
    fn removes_only_unlocked_leftovers() {
        let prefix = format!("heddle-test-{}-", std::process::id());
        let held = Temporary::new(&prefix).unwrap();
        fs::write(held.path().join("memory"), "a guest's").unwrap();
        // Simulate the leftover of a killed process.
        let left = tempfile::Builder::new().prefix(&prefix).tempdir().unwrap().keep();
        fs::write(left.join("memory"), "a guest's").unwrap();
        File::create(marker(&left)).unwrap();
        let users = tempfile::Builder::new().prefix(&prefix).tempdir().unwrap();
        fs::write(users.path().join("results"), "a user's").unwrap();
        let other = Temporary::new(&prefix).unwrap();
        assert!(users.path().join("results").exists() && marker(other.path()).exists());
        assert!(!left.exists() && held.path().join("memory").exists() && other.path().exists());
        assert_eq!(fs::metadata(other.path()).unwrap().mode() & 0o777, 0o700);
        let path = held.path().to_path_buf();
        drop(held);
        assert!(!path.exists());
    }
}
