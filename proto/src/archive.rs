//! The archive tasks that nodes run, and the records that the store keeps for the archive.

use crate::wire::RecordingState;
use crate::{Hash, RecordingId, v1};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeSet;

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

/// A pseudo emulator version that marks an archive task as a [`Maintenance`] task, and routes it to nodes that know
/// such tasks. Only the coordinator's policies may submit them.
pub const MAINTAINER: &str = "maintenance";

/// A task that a node performs for a policy. Only `CheckLabels` uses the task's recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Maintenance {
    /// Fails if the archive or a backup has a legal hold or newer labels for the recording that the cluster has lost.
    /// Sets a lost hold again.
    CheckLabels,
    /// Copies the cluster's results and accepted findings to the archive, and measures the archive's size.
    SaveResults,
    /// Updates the entries of the recordings that have changed, and frees the archive's space that deleted recordings
    /// used.
    Sweep,
    /// Compacts the archive.
    Compact,
    /// Backs up the cluster.
    Backup {
        /// The location of the backup.
        url: String,
        /// Whether to also read the whole backup and repair it.
        verifies: bool,
    },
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

/// The key of the coordinator note that holds the archive's size in bytes, as last measured. With this note, users can
/// see the size without credentials to list the archive.
pub const BYTES_NOTE: &str = "archive/bytes";
/// The key of the coordinator note that holds the start time of the last complete backup, in milliseconds since 1970.
pub const LAST_BACKUP_NOTE: &str = "archive/last-backup";
/// The key prefix of the coordinator notes that hold a [`Damaged`]. The rest of the key is the recording's id.
pub const DAMAGED_NOTES: &str = "archive/damaged/";

/// A record that a recording is damaged in the archive and could not be repaired. A successful verification removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damaged {
    /// The recording.
    pub recording: RecordingId,
    /// The time at which the repair failed, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// A description of the damage.
    pub reason: String,
}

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
        let events = row.committed_events;
        let snapshots = row.snapshots.len() as u64;
        Extent { events, snapshots, is_truncated: row.state == RecordingState::Cut }
    }

    /// Returns whether this copy was truncated, and `other` has more of the same recording.
    pub fn is_part_of(self, other: Extent) -> bool {
        self.is_truncated
            && (!other.is_truncated || self.events < other.events || self.snapshots < other.snapshots)
    }
}

/// Returns whether a recorder has resumed its recording between two reads of its row.
pub fn was_resumed(before: &v1::RecordingRow, now: &v1::RecordingRow) -> bool {
    before.state == RecordingState::Cut
        && (now.state != before.state || now.committed_events != before.committed_events)
}

/// Hashes everything that can change after a recording has ended: its labels, snapshots and chunk boundaries.
pub fn revision_of(row: &v1::RecordingRow) -> Hash {
    let mut all = vec![];
    let mut add = |part: &[u8]| {
        all.extend_from_slice(&(part.len() as u64).to_le_bytes());
        all.extend_from_slice(part);
    };
    add(&row.manifest);
    add(row.state.as_bytes());
    add(&row.last_chunk);
    for snapshot in &row.snapshots {
        add(&snapshot.icount.to_le_bytes());
        add(&snapshot.root);
        add(&snapshot.digest);
    }
    Hash::of(&all)
}

/// Returns the hashes of the files of 64 KiB or more in the JSON of a manifest's emulator, largest first. The store
/// indexes them, so the result must never change.
pub fn large_files(emulator: &Value) -> Vec<&str> {
    let mut files = BTreeSet::new();
    let mut values = vec![emulator];
    while let Some(value) = values.pop() {
        if let (Some(hash), Some(bytes @ 0x10000..)) = (value["hash"].as_str(), value["bytes"].as_u64()) {
            files.insert((Reverse(bytes), hash));
        }
        values.extend(value.as_array().into_iter().flatten());
        values.extend(value.as_object().into_iter().flat_map(|fields| fields.values()));
    }
    files.into_iter().map(|(_, hash)| hash).collect()
}
