//! What can go wrong inside a replica.

use std::path::PathBuf;

/// A replica's own trouble. But for [`Error::Full`] all of it stops the replica; none loses
/// what was acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file system refused.
    #[error("{what} {path}: {cause}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the system said. It is part of the message, and so not the `source`.
        cause: std::io::Error,
    },
    /// No room for the next segment. Nothing was written; it can be tried again.
    #[error(
        "no room for {path}: {needed} bytes are needed. Free some, or delete recordings; appends go on then"
    )]
    Full {
        /// The segment.
        path: PathBuf,
        /// Bytes that must be free.
        needed: u64,
    },
    /// Bytes below the fsynced mark have changed.
    #[error(
        "{path} is corrupt at byte {offset}: {what}. The other replicas go on without this one: replace it by `heddle replica remove` and `heddle replica add` with an empty directory"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// A file of another version.
    #[error("{path} has format version {found}; this build reads {known}")]
    Version {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// Ours.
        known: u32,
    },
    /// An entry that only a newer release understands.
    #[error(
        "entry {index} of shard {group} is of a newer release (version {version}): start this replica with \
         that release"
    )]
    Newer {
        /// The entry's version.
        version: u8,
        /// Its index.
        index: u64,
        /// Its group.
        group: u32,
    },
    /// The directory belongs to another replica, cluster or version.
    #[error("{path}: {what}")]
    Identity {
        /// The directory.
        path: PathBuf,
        /// What does not fit.
        what: String,
    },
    /// Another part can't be reached as it was named, or a directory not be kept from others.
    #[error(transparent)]
    Link(#[from] heddle_link::LinkError),
    /// sled.
    #[error("catalog: {0}")]
    Catalog(#[from] sled::Error),
    /// A row of the catalog that does not decode.
    #[error("catalog: {0}")]
    Row(String),
    /// raft-rs.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A peer refuses this replica: its directory has forgotten something, or it is no member.
    #[error("{0}")]
    Refused(String),
    /// Like [`Error::Refused`], for a replica that has never stored a log entry.
    #[error("{0}")]
    RefusedEmpty(String),
    /// Bytes that lie in the archive alone can't be had from there.
    #[error("{0}")]
    Archive(String),
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

impl Error {
    /// Whether it is of the catalog, which can be made anew.
    pub fn is_of_catalog(&self) -> bool {
        matches!(self, Error::Catalog(_) | Error::Row(_))
    }

    /// Whether this process, or the system, has too many files open.
    pub fn is_out_of_files(&self) -> bool {
        const EMFILE: i32 = rustix::io::Errno::MFILE.raw_os_error();
        const ENFILE: i32 = rustix::io::Errno::NFILE.raw_os_error();
        matches!(self, Error::Io { cause, .. } if matches!(cause.raw_os_error(), Some(EMFILE | ENFILE)))
    }

    /// Whether the file system has no room.
    pub fn is_no_space(&self) -> bool {
        let full = [std::io::ErrorKind::StorageFull, std::io::ErrorKind::QuotaExceeded];
        match self {
            Error::Full { .. } => true,
            Error::Io { cause, .. } | Error::Catalog(sled::Error::Io(cause)) => full.contains(&cause.kind()),
            _ => false,
        }
    }
}

/// Attaches the file and the attempt to an I/O error.
pub trait IoContext<T> {
    /// `what` is a verb phrase: "open", "write to".
    fn at(self, what: &'static str, path: &std::path::Path) -> Result<T, Error>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn at(self, what: &'static str, path: &std::path::Path) -> Result<T, Error> {
        self.map_err(|cause| Error::Io { what, path: path.to_path_buf(), cause })
    }
}
