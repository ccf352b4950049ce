//! Computes how many bytes recordings use on the replicas and in the archive, for dry runs, quotas and
//! progress bars.

use anyhow::Result;
use heddle_coordinator_client::Recording;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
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

/// The sizes of several recordings. A pack that they share counts only for the first of them.
#[derive(Debug, Default)]
pub struct Costs {
    /// The sum of the sizes.
    pub total: Cost,
    seen: HashSet<Hash>,
}

impl Costs {
    /// Adds a recording, and returns its part of the total.
    pub async fn add(&mut self, store: &StoreClient, row: &v1::RecordingRow) -> Result<Cost> {
        let mut cost = Cost::of_log(row);
        match store.packs(RecordingId::from_slice(&row.recording)?).await {
            Ok((packs, _)) => {
                for pack in packs {
                    if self.seen.insert(Hash::from_slice(&pack.pack)?) {
                        cost.add_pack(&pack);
                    }
                }
            }
            Err(StoreError::Archive(_)) => cost = Cost::measure(store, row).await?,
            Err(error) => return Err(error.into()),
        }
        self.total.local += cost.local;
        self.total.unarchived += cost.unarchived;
        self.total.archive_only += cost.archive_only;
        Ok(cost)
    }
}

impl Cost {
    fn add(&mut self, bytes: u64, is_archived: bool, is_evicted: bool) {
        *(if is_evicted { &mut self.archive_only } else { &mut self.local }) += bytes;
        self.unarchived += if is_archived { 0 } else { bytes };
    }

    fn add_pack(&mut self, pack: &v1::PackPlace) {
        self.add(pack.bytes.into(), pack.object > 0, pack.shelved);
    }

    fn of_log(row: &v1::RecordingRow) -> Cost {
        let mut cost = Cost::default();
        let archived = row.archived.as_ref();
        cost.add(row.bytes_stored, archived.is_some(), archived.is_some_and(|archived| archived.shelved));
        cost
    }

    /// Returns the size of a recording's log and packs. This does not read the archive.
    pub async fn measure(store: &StoreClient, row: &v1::RecordingRow) -> Result<Cost> {
        let mut cost = Cost::of_log(row);
        let located = store.locate(RecordingId::from_slice(&row.recording)?).await?;
        located.packs.iter().for_each(|pack| cost.add_pack(pack));
        if let Some(archived) = row.archived.as_ref().filter(|_| located.detached) {
            // The rest of the archived copy consists of the packs that have no rows.
            cost.archive_only += archived.bytes.saturating_sub(cost.moved_by(ArchiveStep::Verify));
        }
        Ok(cost)
    }

    /// Returns the size of each recording. A pack that several recordings share counts only for the first of
    /// them.
    pub async fn measure_each(store: &StoreClient, recordings: Vec<&Recording>) -> Result<Vec<Cost>> {
        let mut costs = Costs::default();
        let mut each = vec![];
        for recording in recordings {
            each.push(costs.add(store, &recording.row).await?);
        }
        Ok(each)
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
