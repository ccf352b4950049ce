//! The errors that can occur inside a replica.

use std::path::PathBuf;

/// A local failure of a replica. Every variant except [`Error::Full`] stops the replica when one of its
/// threads encounters it. None of them loses acknowledged data.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("cannot {what} {path}: {cause}")]
    Io {
        /// The operation, as a verb phrase such as "write to".
        what: &'static str,
        /// The file or directory that the operation accessed.
        path: PathBuf,
        /// The operating system's error. It is not marked as the error's `source`, because the message
        /// already includes it.
        cause: std::io::Error,
    },
    /// There is not enough disk space for the next segment. Nothing was written, so the write can be retried.
    #[error(
        "not enough disk space for {path}: {needed} bytes are needed; free some space or delete recordings, and appends will resume"
    )]
    Full {
        /// The segment file that could not be created or written.
        path: PathBuf,
        /// The number of bytes that must be free.
        needed: u64,
    },
    /// A file is corrupt: data that had been synced to disk no longer reads back as it was written.
    #[error(
        "{path} is corrupt at byte {offset}: {what}. The other replicas continue without this one; restart this replica with an empty directory and --replace"
    )]
    Corrupt {
        /// The corrupt file.
        path: PathBuf,
        /// The byte offset of the damage in the file.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// A table of cold rows is corrupt. A running replica repairs it from a peer, unless an entry needs it first.
    #[error(
        "the catalog's table at byte {offset} of segment {segment:016x} is corrupt. If it is not repaired from another replica, replace this replica; if there is no other, restore a backup"
    )]
    DamagedTable {
        /// The segment that holds the table.
        segment: u64,
        /// The table's offset in the segment.
        offset: u32,
    },
    /// A file has an unsupported format version.
    #[error("{path} has format version {found}; this release reads version {known}")]
    Version {
        /// The unsupported file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The format version that this release reads.
        known: u32,
    },
    /// A Raft entry was written by a newer release, and this release cannot apply it.
    #[error(
        "entry {index} of shard {group} was written by a newer release (version {version}): start this replica with \
         that release"
    )]
    Newer {
        /// The entry's format version.
        version: u8,
        /// The entry's Raft index.
        index: u64,
        /// The entry's Raft group.
        group: u32,
    },
    /// The data directory cannot be used, for example because it belongs to another replica or cluster.
    #[error("{path}: {what}")]
    Identity {
        /// The directory, or the file in it that was rejected.
        path: PathBuf,
        /// The reason for the rejection.
        what: String,
    },
    /// The address of another component is unusable, or the data directory cannot be made private.
    #[error(transparent)]
    Link(#[from] heddle_link::LinkError),
    /// The sled database that stores the catalog failed.
    #[error("catalog: {0}")]
    Catalog(#[from] sled::Error),
    /// A catalog row is invalid, or the catalog is unusable for a reason that sled does not report.
    #[error("catalog: {0}")]
    Row(String),
    /// The raft-rs library returned an error.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A peer rejected this replica, because its directory has lost data or because it is not a member.
    #[error("{0}")]
    Refused(String),
    /// Like [`Error::Refused`], for a replica that has never stored a log entry.
    #[error("{0}")]
    RefusedEmpty(String),
    /// Evicted data cannot be read from the archive.
    #[error("{0}")]
    Archive(String),
    /// Evicted data was read from the archive, but is corrupt.
    #[error("the archive's object {object:016x}: {what}")]
    CorruptArchive {
        /// The number of the object that was read.
        object: u64,
        /// A description of the damage.
        what: String,
    },
    /// A cold row was replaced between reading it and reading its data.
    #[error("a row changed while it was read; retry the request")]
    Outdated,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

impl Error {
    /// Returns whether the error concerns the catalog, which can be rebuilt from the journal.
    pub fn is_catalog_error(&self) -> bool {
        matches!(self, Error::Catalog(_) | Error::Row(_))
    }

    /// Returns whether this process or the system has run out of file descriptors.
    pub fn is_out_of_files(&self) -> bool {
        const EMFILE: i32 = rustix::io::Errno::MFILE.raw_os_error();
        const ENFILE: i32 = rustix::io::Errno::NFILE.raw_os_error();
        matches!(self, Error::Io { cause, .. } if matches!(cause.raw_os_error(), Some(EMFILE | ENFILE)))
    }

    /// Returns whether the disk is full or a disk quota is exceeded.
    pub fn is_no_space(&self) -> bool {
        let full = [std::io::ErrorKind::StorageFull, std::io::ErrorKind::QuotaExceeded];
        match self {
            Error::Full { .. } => true,
            Error::Io { cause, .. } | Error::Catalog(sled::Error::Io(cause)) => full.contains(&cause.kind()),
            _ => false,
        }
    }
}

/// Adds the operation and the file to an I/O error.
pub trait IoContext<T> {
    /// Converts an I/O error to [`Error::Io`]. `what` is a verb phrase, such as "open" or "write to".
    fn at(self, what: &'static str, path: &std::path::Path) -> Result<T, Error>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn at(self, what: &'static str, path: &std::path::Path) -> Result<T, Error> {
        self.map_err(|cause| Error::Io { what, path: path.to_path_buf(), cause })
    }
}
