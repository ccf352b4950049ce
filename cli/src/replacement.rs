//! Writes an output file so that a failure or a crash leaves its previous contents in place.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The new contents of a file. Dropping it without [`Replacement::commit`] discards them.
///
/// Some targets are written in place, because a rename would change what they are or is not permitted: devices, pipes,
/// links, files that are mounted or have another owner, and files in a read-only directory.
pub(crate) struct Replacement {
    file: File,
    target: PathBuf,
    /// The file that is renamed to the target, or `None` if the target is written in place.
    temporary: Option<PathBuf>,
}

impl Replacement {
    /// Starts to write `target`.
    pub(crate) fn begin(target: &Path) -> io::Result<Replacement> {
        let in_place =
            || Ok(Replacement { file: File::create(target)?, target: target.into(), temporary: None });
        let old = fs::symlink_metadata(target).ok();
        if let Some(old) = &old {
            if !old.is_file() || old.nlink() > 1 {
                return in_place();
            }
            // A rename would ignore that the file is write-protected.
            File::options().write(true).open(target)?;
        }
        let temporary = target.with_file_name(format!(".heddle-{:016x}.part", rand::random::<u64>()));
        let file = match File::create_new(&temporary) {
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                return in_place();
            }
            created => created?,
        };
        let replacement = Replacement { file, target: target.into(), temporary: Some(temporary) };
        if let Some(old) = old {
            let new = replacement.file.metadata()?;
            if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
                return in_place();
            }
            replacement.file.set_permissions(old.permissions())?;
        }
        Ok(replacement)
    }

    /// Returns the file to write to.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Makes the new contents durable and puts them in place.
    pub(crate) fn commit(self) -> io::Result<()> {
        let Some(temporary) = &self.temporary else { return Ok(()) };
        self.file.sync_all()?;
        match fs::rename(temporary, &self.target) {
            // The target is a mount point, as a file that is mounted into a container is.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                return fs::copy(temporary, &self.target).map(drop);
            }
            renamed => renamed?,
        }
        // Not every directory can be opened or synced.
        let _ = File::open(temporary.with_file_name(".")).and_then(|dir| dir.sync_all());
        Ok(())
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            let _ = fs::remove_file(temporary);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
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
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write(&link, "new").commit().unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    }
}
