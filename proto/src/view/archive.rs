//! The view of a cluster's archive, and the results of archive and backup operations.

use super::View;
use crate::RecordingId;
use serde::Serialize;

/// A cluster's archive, as `heddle get archives` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ArchiveView {
    /// The archive's URL.
    pub name: String,
    /// The archive's state as a replica sees it: `ok`, `fenced` (another cluster owns it), `missing`,
    /// `unreachable` or `unknown`.
    pub state: String,
    /// The reason why the replica could not read the archive.
    pub error: Option<String>,
    /// The number of archived recordings.
    pub recordings: usize,
    /// The number of recordings whose archived copy lacks newer labels or snapshots.
    #[serde(rename = "behind")]
    pub out_of_date: usize,
    /// The number of archived recordings whose data was evicted from the replicas.
    #[serde(rename = "shelved")]
    pub evicted: usize,
    /// The number of archived recordings with damage that could not be repaired.
    pub damaged: usize,
    /// The archive's size when it was last measured, or `None` if it has never been measured.
    pub bytes: Option<u64>,
    /// The number of recordings that are not archived.
    pub not_archived: usize,
    /// The random name that identifies this cluster in the archive.
    pub owner: String,
    /// The epoch in which this cluster became the archive's owner.
    pub epoch: u64,
    /// The transfer rate limit of each node, if one is set.
    pub bytes_per_second: Option<u64>,
    /// The maximum size of the archive, if one is set.
    pub quota_bytes: Option<u64>,
}

impl View for ArchiveView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }
}

/// The result of `heddle archive compact`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct CompactionView {
    /// The number of objects that were rewritten.
    pub objects: u64,
    /// The total size of the rewritten objects before compaction.
    pub bytes_before: u64,
    /// The total size of the rewritten objects after compaction.
    pub bytes_after: u64,
    /// The size of the whole archive after compaction.
    pub archive_bytes: u64,
}

/// The result of `heddle archive sweep`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SweepView {
    /// The number of deleted entries.
    pub entries: u64,
    /// The number of deleted data objects.
    pub objects: u64,
    /// The total size of the deleted entries and objects.
    pub bytes: u64,
    /// The items that the sweep did not delete.
    #[serde(flatten)]
    pub kept: KeptView,
}

/// The items that a sweep left in an archive or a backup although the cluster does not use them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KeptView {
    /// The recordings that the cluster does not have and has no record of deleting.
    pub unreferenced_recordings: Vec<UnreferencedView>,
    /// The names of the objects that no entry refers to.
    pub unreferenced_objects: Vec<String>,
    /// The names of the objects that Heddle did not write.
    pub foreign: Vec<String>,
    /// Whether the bucket refused to delete an object.
    pub deletion_refused: bool,
}

/// A recording that is in an archive or a backup, but not in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UnreferencedView {
    /// The recording's id.
    pub id: RecordingId,
    /// The recording's name, or an empty string if its entry is damaged.
    pub name: String,
    /// Whether the recording is under legal hold.
    pub legal_hold: bool,
}

/// The changes that `heddle archive apply` would make, as its dry run prints them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RetentionPlanView {
    /// The names of the recordings to archive.
    pub archive: Vec<String>,
    /// The maximum number of bytes that archiving frees on each replica.
    pub archive_bytes: u64,
    /// The names of the recordings to delete.
    pub delete: Vec<String>,
    /// The maximum number of bytes that the deletions free.
    pub delete_bytes: u64,
}

/// The result of `heddle backup`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BackupView {
    /// The number of recordings that are backed up, including unchanged recordings.
    pub recordings: u64,
    /// The number of recordings that were new or had changed.
    pub new: u64,
    /// The number of recordings whose damaged backup was repaired.
    pub repaired: u64,
    /// The number of recordings that could not be backed up, or whose only copy is damaged.
    pub failed: u64,
    /// Whether the backup was read back and verified.
    pub verified: bool,
    /// The number of bytes written to the backup.
    pub bytes_written: u64,
    /// The number of bytes deleted from the backup.
    pub bytes_freed: u64,
    /// The time that the backup took.
    pub seconds: f64,
    /// The unused items that remain in the backup.
    #[serde(flatten)]
    pub kept: KeptView,
}

/// The result of `heddle restore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RestoreView {
    /// The number of recordings that were restored or were already in the cluster.
    pub recordings: u64,
    /// The number of recordings that the cluster already had.
    pub already_present: u64,
    /// The number of recordings that were skipped because a user had deleted them.
    pub deleted: u64,
    /// The number of recordings that could not be restored.
    pub failed: u64,
}
