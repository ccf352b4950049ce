//! Computes how many bytes recordings use on the replicas and in the archive, for dry runs, quotas and
//! progress bars.

use anyhow::Result;
use heddle_coordinator_client::Recording;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::HashSet;

/// The size of a recording's log and packs (groups of data blocks), split by storage location.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The bytes on each replica's disk.
    pub local: u64,
    /// The bytes on the replicas' disks that are not yet in the archive.
    pub unarchived: u64,
    /// The bytes that exist only in the archive.
    pub archive_only: u64,
}

impl Cost {
    fn add(&mut self, bytes: u64, is_archived: bool, is_evicted: bool) {
        *(if is_evicted { &mut self.archive_only } else { &mut self.local }) += bytes;
        self.unarchived += if is_archived { 0 } else { bytes };
    }

    /// Returns the size of a recording's log, plus the size of each of its packs for which `include_pack`
    /// returns true.
    pub async fn measure(
        store: &StoreClient,
        row: &v1::RecordingRow,
        mut include_pack: impl FnMut(Hash) -> bool,
    ) -> Result<Cost> {
        let mut cost = Cost::default();
        let archived = row.archived.as_ref();
        cost.add(row.bytes_stored, archived.is_some(), archived.is_some_and(|archived| archived.shelved));
        for pack in store.packs(RecordingId::from_slice(&row.recording)?).await?.0 {
            if include_pack(Hash::from_slice(&pack.pack)?) {
                cost.add(pack.bytes.into(), pack.object > 0, pack.shelved);
            }
        }
        Ok(cost)
    }

    /// Returns the size of each recording. A pack that several recordings share counts only for the first of
    /// them.
    pub async fn measure_each(store: &StoreClient, recordings: Vec<&Recording>) -> Result<Vec<Cost>> {
        let mut seen = HashSet::new();
        let mut costs = vec![];
        for recording in recordings {
            costs.push(Cost::measure(store, &recording.row, |pack| seen.insert(pack)).await?);
        }
        Ok(costs)
    }

    /// Returns the number of bytes that `step` transfers.
    pub fn moved_by(&self, step: ArchiveStep) -> u64 {
        match step {
            ArchiveStep::Push { .. } => self.unarchived,
            ArchiveStep::Pull => self.archive_only,
            ArchiveStep::Verify => self.local + self.archive_only - self.unarchived,
        }
    }
}

/// Returns the largest `n` for which the first `n` of `sizes` add up to at most `capacity` bytes.
pub fn count_fitting(sizes: impl Iterator<Item = u64>, mut capacity: u64) -> usize {
    sizes.map_while(|bytes| capacity.checked_sub(bytes).map(|left| capacity = left)).count()
}
