//! What nodes do with the archive, and what comes of it.

use serde::{Deserialize, Serialize};

/// Nodes that read and write archives offer this among their builds: it is the build of such tasks.
pub const ARCHIVER: &str = "archive";

/// What is to be done with recordings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchiveStep {
    /// Put them into the archive.
    Push {
        /// Their bytes stay on the replicas' disks, too.
        keeps_here: bool,
    },
    /// Bring their bytes back to the replicas' disks.
    Pull,
    /// Read again what the archive has of them.
    Verify,
}

/// What came of it for a recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archived {
    /// The number of its entry in the archive.
    pub generation: u64,
    /// Bytes that it takes there.
    pub bytes: u64,
    /// Of these, what was sent or read now.
    pub moved_bytes: u64,
    /// Parts that were damaged there, and are written anew.
    pub mended: u64,
    /// The archive does not have the QEMU that replays it.
    pub lacks_emulator: bool,
}
