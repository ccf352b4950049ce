//! Objects as files in a directory. All functions block.
//!
//! This module does not use the local backend of `object_store`, for two reasons. First, that backend follows
//! symbolic links when it lists files, so it could list other people's directories. Second, its files belong
//! to the user who wrote them, so after one `sudo heddle archive compact`, Heddle's services could no longer
//! access them. In this module, new files and folders inherit the owner, group and mode of the root
//! directory.

use super::Found;
use bytes::Bytes;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use tempfile::{Builder, NamedTempFile};

/// The permission bits that folders and files inherit. Neither becomes writable for all users.
const FOLDER_MODE: u32 = 0o2775;
const FILE_MODE: u32 = 0o664;

#[derive(Clone, Debug)]
pub(super) struct Directory {
    pub root: PathBuf,
}

impl Directory {
    /// Creates a file atomically and durably. Returns false if it already exists.
    pub(super) fn create(&self, name: &str, bytes: &[u8]) -> io::Result<bool> {
        let mut file = match self.temporary_file(name) {
            // A concurrent deletion removed the empty folder.
            Err(error) if error.kind() == ErrorKind::NotFound => self.temporary_file(name),
            result => result,
        }?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        let path = self.root.join(name);
        let is_new = match file.persist_noclobber(&path) {
            Ok(_) => true,
            Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => false,
            Err(failed) => return Err(failed.error),
        };
        sync_parent(&path).map(|()| is_new)
    }

    fn temporary_file(&self, name: &str) -> io::Result<NamedTempFile> {
        let root = fs::metadata(&self.root)?;
        let mut folder = self.root.clone();
        let (folders, file_name) = name.rsplit_once('/').unwrap_or(("", name));
        for component in folders.split('/') {
            folder.push(component);
            match fs::create_dir(&folder) {
                Ok(()) => {
                    inherit(&File::open(&folder)?, &root, FOLDER_MODE);
                    sync_parent(&folder)?;
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        let temporary_name = format!("{file_name}#{}", rand::random::<u64>());
        let file = Builder::new().prefix(&temporary_name).rand_bytes(0).tempfile_in(folder)?;
        inherit(file.as_file(), &root, FILE_MODE);
        Ok(file)
    }

    pub(super) fn length(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.root.join(name))?.len())
    }

    pub(super) fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let mut file = File::open(self.root.join(name))?;
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        let length = end.min(file.metadata()?.len()).saturating_sub(start);
        let mut bytes = Vec::with_capacity(length as usize);
        file.seek(SeekFrom::Start(start))?;
        file.take(length).read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Lists a folder recursively. A subfolder that cannot contain Heddle's files is listed as one item.
    pub(super) fn list(&self, folder: &str, found: &mut dyn FnMut(Found)) -> io::Result<()> {
        // A missing root is an error, not an empty archive.
        fs::metadata(&self.root)?;
        let items = match fs::read_dir(self.root.join(folder)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(());
            }
            items => items?,
        };
        for item in items {
            let item = item?;
            let name = format!("{folder}/{}", item.file_name().to_string_lossy());
            // A link to a file counts as that file; deleting it removes only the link.
            let metadata = match fs::metadata(item.path()).or_else(|_| item.metadata()) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            if item.file_type()?.is_dir() && is_recording_folder(&name) {
                self.list(&name, found)?;
            } else {
                found(Found {
                    name,
                    bytes: metadata.len(),
                    modified: metadata.modified()?,
                    is_file: metadata.is_file(),
                });
            }
        }
        Ok(())
    }

    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        fs::remove_file(&path)?;
        sync_parent(&path)?;
        if let Some((folder, _)) = name.rsplit_once('/').filter(|(folder, _)| is_recording_folder(folder)) {
            // Remove the folder if it is now empty. The call fails harmlessly otherwise.
            let _ = fs::remove_dir(self.root.join(folder));
        }
        Ok(())
    }
}

fn is_recording_folder(name: &str) -> bool {
    let id = name.strip_prefix(crate::names::RECORDINGS).and_then(|rest| rest.strip_prefix('/'));
    id.is_some_and(|id| id.parse::<heddle_proto::RecordingId>().is_ok())
}

/// Gives a new file or folder the owner, group and mode of the root, as far as this process and file system allow.
fn inherit(file: &File, root: &Metadata, mask: u32) {
    if fchown(file, Some(root.uid()), Some(root.gid())).is_err() {
        let _ = fchown(file, None, Some(root.gid()));
    }
    let has_group = file.metadata().is_ok_and(|own| own.gid() == root.gid());
    // If the file could not be given the root directory's group, drop the group permissions, because they
    // would apply to a different group.
    let inherited = root.mode() & if has_group { 0o7777 } else { 0o707 };
    let _ = file.set_permissions(Permissions::from_mode((inherited | 0o700) & mask));
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{chown, symlink};

    const ENTRY: &str = "recordings/07070707070707070707070707070707/00000001-0123456789ab";

    fn list_entries(directory: &Directory) -> Vec<Found> {
        let mut found = vec![];
        directory.list("recordings", &mut |item| found.push(item)).unwrap();
        found
    }

    #[test]
    fn new_files_inherit_owner_and_mode() {
        for (root_mode, folder_mode, file_mode) in
            [(0o700, 0o700, 0o600), (0o2770, 0o2770, 0o660), (0o1777, 0o775, 0o664)]
        {
            let dir = tempfile::tempdir().unwrap();
            // Only root can change the directory's owner. For other users, the test checks only the modes.
            let _ = chown(dir.path(), Some(1234), Some(5678));
            fs::set_permissions(dir.path(), Permissions::from_mode(root_mode)).unwrap();
            assert!(Directory { root: dir.path().into() }.create(ENTRY, b"entry").unwrap());
            let root = fs::metadata(dir.path()).unwrap();
            let file = dir.path().join(ENTRY);
            for (path, mode) in file.ancestors().zip([file_mode, folder_mode, folder_mode]) {
                let found = fs::metadata(path).unwrap();
                assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (root.uid(), root.gid(), mode));
            }
        }
    }

    #[test]
    fn create_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory { root: dir.path().into() };
        assert!(directory.create(ENTRY, b"first").unwrap());
        assert!(!directory.create(ENTRY, b"second").unwrap());
        assert_eq!(directory.get(ENTRY, None).unwrap(), "first");
        assert_eq!(list_entries(&directory).len(), 1, "a temporary file was left");
    }

    #[test]
    fn listing_does_not_follow_links_to_directories() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        Directory { root: other.path().into() }.create(ENTRY, b"another archive's entry").unwrap();
        let folder = Path::new(ENTRY).parent().unwrap();
        fs::create_dir(dir.path().join("recordings")).unwrap();
        symlink(other.path().join(folder), dir.path().join(folder)).unwrap();
        let found = list_entries(&Directory { root: dir.path().into() });
        let found: Vec<_> = found.iter().map(|item| (Path::new(&item.name), item.is_file)).collect();
        assert_eq!(found, [(folder, false)]);
    }
}
