//! The archive tasks that nodes run, and the records that the store keeps for the archive.

use crate::wire::RecordingState;
use crate::{RecordingId, v1};
use serde::{Deserialize, Serialize};

/// A pseudo emulator version that routes archive tasks to suitable nodes. Each archive task requires this
/// version, and each node that can access archives lists it among its emulator versions.
pub const ARCHIVER: &str = "archive";

/// The operation that an archive task performs on a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchiveStep {
    /// Uploads the recording to the archive.
    Push {
        /// Whether the data also stays on the replicas' disks instead of being evicted.
        keeps_here: bool,
    },
    /// Copies the recording's data back to the replicas' disks.
    Pull,
    /// Reads the archived copy back and checks it.
    Verify,
}

/// The result of an archive task for one recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archived {
    /// The generation of the recording's entry in the archive.
    pub generation: u64,
    /// The size of the recording in the archive, in bytes.
    pub bytes: u64,
    /// The number of bytes that this task uploaded or read.
    pub moved_bytes: u64,
    /// The number of damaged packs and logs that this task repaired.
    pub mended: u64,
    /// Whether the archive lacks the QEMU binary that is needed to replay the recording.
    pub lacks_emulator: bool,
}

/// The key prefix of the coordinator notes that hold a [`Deletion`]. The rest of the key is the recording's
/// id.
pub const DELETED_NOTES: &str = "archive/deleted/";
/// The key prefix of the coordinator notes that hold a [`HoldRelease`]. The rest of the key is the
/// recording's id.
pub const RELEASED_NOTES: &str = "archive/released/";
/// The key prefix of the coordinator notes that hold an [`AuditAttempt`]. The rest of the key is the
/// recording's id.
pub const AUDITED_NOTES: &str = "audited/";

/// The store's record that it deleted a recording. Archive sweeps and backups delete their copy of a
/// recording only if this record exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The deleted recording.
    pub recording: RecordingId,
    /// The time of the deletion, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// The generation (version number) of the recording's last archive entry, according to the store. It is
    /// zero if the recording was not archived.
    pub generation: u64,
    /// The `archived_unix_ms` of the recording's last archive entry, or zero if it was not archived.
    pub archived_unix_ms: u64,
    /// How much of the recording the store had.
    pub extent: Extent,
}

/// The store's record that a user removed a recording's legal hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRelease {
    /// The recording.
    pub recording: RecordingId,
    /// The time of the removal, in milliseconds since 1970.
    pub at_unix_ms: u64,
}

/// A record that an audit of the archive selected a recording for replay. It is written whether or not the
/// replay succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditAttempt {
    /// The recording.
    pub recording: RecordingId,
    /// The start of the audit, in milliseconds since 1970.
    pub at_unix_ms: u64,
}

/// How much of a recording one copy contains. Comparing the extents of two copies shows whether one is
/// incomplete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The number of events in the log.
    pub events: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// Whether the copy ended because its writer was lost (the state `cut`).
    pub is_truncated: bool,
}

impl Extent {
    /// Returns the extent of the store's copy.
    pub fn of_row(row: &v1::RecordingRow) -> Extent {
        let (events, snapshots) = (row.committed_events, row.snapshots.len() as u64);
        Extent { events, snapshots, is_truncated: row.state == RecordingState::Cut }
    }

    /// Returns whether this copy was truncated, and `other` has more of the same recording.
    pub fn is_part_of(self, other: Extent) -> bool {
        self.is_truncated
            && (!other.is_truncated || self.events < other.events || self.snapshots < other.snapshots)
    }
}
