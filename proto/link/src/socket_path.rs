//! Reaches Unix sockets whose paths are too long for a socket address.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The length of the longest path that fits into `sockaddr_un`.
const PATH_BYTES_MAX: usize = 107;

/// A name for a socket that fits into a socket address. It stays valid until this value is dropped, also for the user's
/// other processes.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _dir: Option<File>,
}

impl SocketPath {
    /// Returns `path` itself if it fits, and otherwise a path through this process's descriptor of its directory.
    pub fn new(path: &Path) -> io::Result<SocketPath> {
        let (Some(dir), Some(name), false) = (path.parent(), path.file_name(), SocketPath::fits(path)) else {
            return Ok(SocketPath { path: path.into(), _dir: None });
        };
        let dir = File::open(dir)?;
        let path = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", dir.as_raw_fd())).join(name);
        Ok(SocketPath { path, _dir: Some(dir) })
    }

    /// Returns whether `path` fits into a socket address.
    pub fn fits(path: &Path) -> bool {
        path.as_os_str().len() <= PATH_BYTES_MAX
    }

    /// Returns the name.
    pub fn path(&self) -> &Path {
        &self.path
    }
}
