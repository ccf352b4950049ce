//! The file operations that the journal uses. They are traits so that the simulator can substitute a disk
//! that loses, tears and rejects writes.

use crate::error::{Error, IoContext};
use crate::journal::copy_on_write::{disable_copy_on_write, is_fallocate_sufficient, overwrites_in_place};
use crate::journal::write_buffer::{ALIGNMENT, WriteBuffer};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The size of each write, in bytes, when a file is filled with zeros.
const ZEROS: usize = 1 << 20;

/// A directory of files.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Returns the full path of a file, for use in error messages.
    fn path(&self, name: &str) -> PathBuf;
    /// Returns the names of all files in the directory.
    fn list(&self) -> Result<Vec<String>, Error>;
    /// Durably creates a file that reads as `bytes` zeros, and reserves its disk space.
    fn create(&self, name: &str, bytes: u64) -> Result<(), Error>;
    /// Opens a file for reading and writing.
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error>;
    /// Renames a file, durably.
    fn rename(&self, from: &str, to: &str) -> Result<(), Error>;
    /// Removes a file.
    fn remove(&self, name: &str) -> Result<(), Error>;
    /// Returns the free space of the file system, in bytes.
    fn free_bytes(&self) -> Result<u64, Error>;
    /// Returns the space that all files of the file system use, in bytes, or 0 if that is unknown.
    fn used_bytes(&self) -> Result<u64, Error> {
        Ok(0)
    }
}

/// An open file.
pub trait DiskFile: Send + Sync + std::fmt::Debug {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Fills `into` with the bytes that start at offset `at`.
    fn read(&self, into: &mut [u8], at: u64) -> io::Result<()>;
    /// Writes `parts` contiguously, starting at offset `at`.
    fn write(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<()>;
    /// Makes all previous writes durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns whether the file can still be overwritten when other programs have filled the disk.
    fn overwrites_in_place(&self) -> bool {
        true
    }
}

/// A directory of a real file system.
#[derive(Debug)]
pub struct Directory(PathBuf);

impl Directory {
    /// Opens the directory, creating it if necessary.
    pub fn open(path: &Path) -> Result<Directory, Error> {
        fs::create_dir_all(path).at("create", path)?;
        disable_copy_on_write(&File::open(path).at("open", path)?);
        Ok(Directory(path.to_path_buf()))
    }

    fn stat(&self) -> Result<rustix::fs::StatVfs, Error> {
        rustix::fs::statvfs(&self.0).map_err(io::Error::from).at("inspect", &self.0)
    }
}

/// Makes a file, or the entries of a directory, durable.
pub(crate) fn sync_path(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|file| file.sync_all()).at("sync", path)
}

/// Returns the sorted names in a directory, or none if it cannot be read.
pub(crate) fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into()).collect();
    names.sort_unstable();
    names
}

impl Disk for Directory {
    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        let names = fs::read_dir(&self.0).at("list", &self.0)?;
        names.map(|entry| Ok(entry.at("list", &self.0)?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        let path = self.path(name);
        let part = path.with_extension("part");
        let allocate = || {
            File::create(&part)?;
            let file = RealFile::open(&part)?;
            // Some file systems, such as NFS before version 4.2, do not support `fallocate`. If it fails for
            // another reason, such as a full disk, writing the zeros reports that error.
            if !is_fallocate_sufficient(&file.file)
                || fallocate(&file.file, FallocateFlags::empty(), 0, bytes).is_err()
            {
                file.fill_with_zeros(bytes)?;
            }
            file.file.sync_all()
        };
        if let Err(error) = allocate() {
            let _ = fs::remove_file(&part);
            return Err(error).at("allocate space for", &part);
        }
        fs::rename(&part, &path).at("rename a file to", &path)?;
        sync_path(&self.0)
    }

    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error> {
        let path = self.path(name);
        Ok(Arc::new(RealFile::open(&path).at("open", &path)?))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let path = self.path(to);
        fs::rename(self.path(from), &path).at("rename a file to", &path)?;
        sync_path(&self.0)
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        fs::remove_file(&path).at("remove", &path)
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        let stat = self.stat()?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn used_bytes(&self) -> Result<u64, Error> {
        let stat = self.stat()?;
        Ok(stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize))
    }
}

/// A file that is read through the page cache, but written with direct I/O if the file system supports it.
///
/// Segments are written once and rarely read, so caching them is wasteful: under load, copying data into
/// fresh cache pages took half of all CPU time.
#[derive(Debug)]
struct RealFile {
    file: File,
    path: PathBuf,
    /// The direct I/O descriptor. It is opened by the first write, so read-only use needs only one
    /// descriptor.
    direct: OnceLock<Option<File>>,
    buffer: Mutex<WriteBuffer>,
}

impl RealFile {
    fn open(path: &Path) -> io::Result<RealFile> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(RealFile { file, path: path.to_path_buf(), direct: OnceLock::new(), buffer: Mutex::default() })
    }

    fn fill_with_zeros(&self, bytes: u64) -> io::Result<()> {
        let zeros = vec![0; ZEROS];
        for at in (0..bytes).step_by(ZEROS) {
            let n = (bytes - at).min(ZEROS as u64) as usize;
            self.write(&[IoSlice::new(&zeros[..n])], at)?;
        }
        Ok(())
    }

    /// Writes from an aligned buffer. Uses direct I/O if the file offset and the length are aligned too.
    fn write_aligned(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let is_aligned = bytes.len() % ALIGNMENT == 0 && at % ALIGNMENT as u64 == 0;
        // Some file systems, such as older versions of tmpfs, do not support direct I/O.
        let open =
            || OpenOptions::new().write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(&self.path);
        match self.direct.get_or_init(|| open().ok()) {
            Some(direct) if is_aligned => direct.write_all_at(bytes, at),
            _ => self.file.write_all_at(bytes, at),
        }
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }

    fn write(&self, parts: &[IoSlice<'_>], mut at: u64) -> io::Result<()> {
        self.buffer.lock().gather(parts, |piece| {
            self.write_aligned(piece, at)?;
            at += piece.len() as u64;
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn overwrites_in_place(&self) -> bool {
        overwrites_in_place(&self.file)
    }
}
