//! The description of a snapshot, which the catalog, exported files and gRPC messages share.

use crate::id::{Hash, IdError};
use crate::v1;
use serde::{Deserialize, Serialize};

/// The position of a snapshot in its recording, and the hashes that identify its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPlace {
    /// The number of instructions executed before the snapshot.
    pub icount: u64,
    /// The number of events before the snapshot.
    pub event: u64,
    /// The hash of the snapshot's root block.
    pub root: Hash,
    /// The digest of the machine state.
    pub digest: Hash,
}

impl From<&SnapshotPlace> for v1::SnapshotRow {
    fn from(place: &SnapshotPlace) -> v1::SnapshotRow {
        v1::SnapshotRow {
            icount: place.icount,
            event: place.event,
            root: place.root.to_vec().into(),
            digest: place.digest.to_vec().into(),
        }
    }
}

impl TryFrom<&v1::SnapshotRow> for SnapshotPlace {
    type Error = IdError;

    fn try_from(row: &v1::SnapshotRow) -> Result<SnapshotPlace, IdError> {
        Ok(SnapshotPlace {
            icount: row.icount,
            event: row.event,
            root: Hash::from_slice(&row.root)?,
            digest: Hash::from_slice(&row.digest)?,
        })
    }
}
