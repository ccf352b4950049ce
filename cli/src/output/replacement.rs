//! Writes an output file so that a failure or a crash leaves its previous contents in place.

use heddle_link::temporary::Temporary;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The name of a temporary file consists of this prefix, 16 hexadecimal digits and [`SUFFIX`].
const PREFIX: &str = ".heddle-";
const SUFFIX: &str = ".part";

/// The new contents of a file. Dropping it without [`Replacement::commit`] discards them.
pub(crate) struct Replacement {
    /// The file that receives the new contents. A temporary file stays locked, so that [`remove_abandoned`]
    /// can see that it is in use.
    file: File,
    /// The path of `file`.
    path: PathBuf,
    target: PathBuf,
    method: Method,
    /// The directory of the temporary file, if the file could not be created next to the target.
    _dir: Option<Temporary>,
}

/// How the new contents reach the target.
#[derive(PartialEq)]
enum Method {
    Rename,
    /// The contents are copied, because a rename is not permitted or would break a link or change the owner.
    Copy,
    /// The target is written directly, because it is a device, a pipe or a dangling link and has no contents
    /// to lose.
    Direct,
}

impl Replacement {
    /// Starts to write a file that the user named. If the file exists, its owner and permissions are
    /// preserved, and so are any links to it.
    pub(crate) fn begin(target: &Path) -> io::Result<Replacement> {
        let Ok(link) = fs::symlink_metadata(target) else {
            remove_abandoned(&target.with_file_name("."));
            return Replacement::by_rename(target);
        };
        if !target.is_file() {
            let file = File::create(target)?;
            let path = target.to_path_buf();
            return Ok(Replacement { file, path, target: target.into(), method: Method::Direct, _dir: None });
        }
        // Open the target for writing, to fail if it is write-protected. The rename in `commit` would replace
        // even a write-protected file.
        File::options().write(true).open(target)?;
        let dir = fs::canonicalize(target).unwrap_or_else(|_| target.into()).with_file_name(".");
        remove_abandoned(&dir);
        let Ok((file, path)) = create_temporary(&dir) else {
            let dir = Temporary::new("heddle-output-")?;
            let (file, path) = create_temporary(dir.path())?;
            return Ok(Replacement {
                file,
                path,
                target: target.into(),
                method: Method::Copy,
                _dir: Some(dir),
            });
        };
        let mut new = Replacement { file, path, target: target.into(), method: Method::Copy, _dir: None };
        if link.nlink() == 1 && new.inherit_permissions()? {
            new.method = Method::Rename;
        }
        Ok(new)
    }

    /// Starts a new file that `commit` will rename to `target`. The old file is never written to, so other
    /// hard links to it still have the old contents. The caller should call [`remove_abandoned`] once for the
    /// directory.
    pub(crate) fn by_rename(target: &Path) -> io::Result<Replacement> {
        let (file, path) = create_temporary(&target.with_file_name("."))?;
        Ok(Replacement { file, path, target: target.into(), method: Method::Rename, _dir: None })
    }

    /// Copies the target's permissions to the new file if the target is a regular file with the same owner
    /// and group. Returns whether the permissions were copied.
    pub(crate) fn inherit_permissions(&self) -> io::Result<bool> {
        let Ok(old) = fs::symlink_metadata(&self.target) else { return Ok(false) };
        let new = self.file.metadata()?;
        if !old.is_file() || (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            return Ok(false);
        }
        self.file.set_permissions(old.permissions())?;
        Ok(true)
    }

    /// Returns the file to write to.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns the path of the file to write to.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the new contents durable and puts them in place.
    pub(crate) fn commit(self) -> io::Result<()> {
        match self.method {
            Method::Direct => return Ok(()),
            Method::Copy => return self.copy(),
            Method::Rename => self.file.sync_all()?,
        }
        match fs::rename(&self.path, &self.target) {
            // A rename cannot replace a mount point, such as a file that is mounted into a container.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => return self.copy(),
            renamed => renamed?,
        }
        // Ignore errors, because not every directory can be opened or synced.
        let _ = File::open(self.path.with_file_name(".")).and_then(|dir| dir.sync_all());
        Ok(())
    }

    /// Overwrites the target in place. The bytes beyond the target's current end are written first. If the
    /// disk is full, the copy therefore fails before it overwrites any of the old contents.
    fn copy(&self) -> io::Result<()> {
        let target = File::options().write(true).open(&self.target)?;
        let old_bytes = target.metadata()?.len();
        let new_bytes = self.file.metadata()?.len();
        let copy_range = |start: u64, end: u64| {
            let mut from = &self.file;
            let mut to = &target;
            from.seek(SeekFrom::Start(start))?;
            to.seek(SeekFrom::Start(start))?;
            io::copy(&mut from.take(end - start), &mut to)
        };
        let shared_bytes = old_bytes.min(new_bytes);
        if let Err(error) = copy_range(shared_bytes, new_bytes) {
            let _ = target.set_len(old_bytes);
            return Err(error);
        }
        copy_range(0, shared_bytes)?;
        target.set_len(new_bytes)?;
        target.sync_all()
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if self.method != Method::Direct {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Creates a locked temporary file that only its owner can read.
fn create_temporary(dir: &Path) -> io::Result<(File, PathBuf)> {
    loop {
        let path = dir.join(format!("{PREFIX}{:016x}{SUFFIX}", rand::random::<u64>()));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        // Ignore a failure to lock. The lock only protects the file from `remove_abandoned`, and that
        // function removes nothing on a file system that does not support locks.
        let _ = file.lock();
        // Another process may have removed the file before it was locked.
        if path.try_exists()? {
            return Ok((file, path));
        }
    }
}

/// Removes the temporary files that this user's killed processes left in `dir`.
pub(crate) fn remove_abandoned(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX));
        let is_ours = digits.is_some_and(|digits| {
            digits.len() == 16 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        }) && entry
            .metadata()
            .is_ok_and(|found| found.is_file() && found.uid() == rustix::process::geteuid().as_raw());
        if is_ours
            && let Ok(file) = File::options().write(true).open(entry.path())
            && file.try_lock().is_ok()
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    fn write(path: &Path, text: &str) -> Replacement {
        let replacement = Replacement::begin(path).unwrap();
        replacement.file().write_all(text.as_bytes()).unwrap();
        replacement
    }

    #[test]
    fn keeps_the_old_contents_until_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("report.xml");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        drop(write(&path, "failed"));
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        write(&path, "new").commit().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn writes_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write(&link, "new").commit().unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    }

    #[test]
    fn a_linked_file_changes_only_at_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let [path, soft, hard] = ["file", "soft", "hard"].map(|name| dir.path().join(name));
        fs::write(&path, "old").unwrap();
        std::os::unix::fs::symlink(&path, &soft).unwrap();
        fs::hard_link(&path, &hard).unwrap();
        for (link, old, new) in [(&soft, "old", "much longer"), (&hard, "much longer", "short")] {
            drop(write(link, "failed"));
            assert_eq!(fs::read_to_string(&path).unwrap(), old);
            write(link, new).commit().unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), new);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn a_rename_leaves_a_hard_linked_snapshot_alone() {
        let dir = tempfile::tempdir().unwrap();
        let [path, snapshot] = ["file", "snapshot"].map(|name| dir.path().join(name));
        fs::write(&path, "old").unwrap();
        fs::hard_link(&path, &snapshot).unwrap();
        let replacement = Replacement::by_rename(&path).unwrap();
        replacement.file().write_all(b"new").unwrap();
        replacement.commit().unwrap();
        assert_eq!([path, snapshot].map(|path| fs::read_to_string(path).unwrap()), ["new", "old"]);
    }

    #[test]
    fn removes_only_abandoned_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let running = write(&dir.path().join("running"), "new");
        let [abandoned, users] =
            [".heddle-0123456789abcdef.part", ".heddle-notes.part"].map(|name| dir.path().join(name));
        fs::write(&abandoned, "").unwrap();
        fs::write(&users, "").unwrap();
        write(&dir.path().join("next"), "new").commit().unwrap();
        assert!(!abandoned.exists() && users.exists());
        running.commit().unwrap();
    }
}
