//! What recordings take on the replicas' disks, and what has to move: for dry runs, quotas and progress.

use crate::commands::recordings::Recording;
use crate::progress::Progress;
use anyhow::Result;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::{HashSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

/// Of a batch's first recordings that have not ended, so many are looked at, so often.
const WATCHED: usize = 16;
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// Bytes of logs and packs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// On each replica's disk.
    pub here: u64,
    /// Of these, what the archive lacks.
    pub unsent: u64,
    /// In the archive alone.
    pub away: u64,
}

impl Cost {
    fn add(&mut self, bytes: u64, is_archived: bool, is_shelved: bool) {
        *(if is_shelved { &mut self.away } else { &mut self.here }) += bytes;
        self.unsent += if is_archived { 0 } else { bytes };
    }

    /// Of a recording's log, and of those of its packs that count.
    pub async fn of(
        store: &StoreClient,
        row: &v1::RecordingRow,
        mut counts: impl FnMut(Hash) -> bool,
    ) -> Result<Cost> {
        let (mut cost, archived) = (Cost::default(), row.archived.as_ref());
        cost.add(row.bytes_stored, archived.is_some(), archived.is_some_and(|archived| archived.shelved));
        for pack in store.packs(RecordingId::from_slice(&row.recording)?).await?.0 {
            if counts(Hash::from_slice(&pack.pack)?) {
                cost.add(pack.bytes.into(), pack.object > 0, pack.shelved);
            }
        }
        Ok(cost)
    }

    /// Of each recording. A pack counts for the first one that has it.
    pub async fn of_each(
        store: &StoreClient,
        recordings: impl Iterator<Item = &Recording>,
    ) -> Result<Vec<Cost>> {
        let (mut seen, mut costs) = (HashSet::new(), vec![]);
        for recording in recordings {
            costs.push(Cost::of(store, &recording.row, |pack| seen.insert(pack)).await?);
        }
        Ok(costs)
    }

    /// What a step moves.
    pub fn moved_by(&self, step: ArchiveStep) -> u64 {
        match step {
            ArchiveStep::Push { .. } => self.unsent,
            ArchiveStep::Pull => self.away,
            ArchiveStep::Verify => self.here + self.away - self.unsent,
        }
    }
}

/// How many of the first of these sizes fit into so many bytes.
pub fn fitting(sizes: impl Iterator<Item = u64>, mut room: u64) -> usize {
    sizes.map_while(|bytes| room.checked_sub(bytes).map(|left| room = left)).count()
}

/// Shows how far a push or a pull is, by what the store says of these recordings, each of which has so much to move.
pub async fn watch(
    store: &StoreClient,
    step: ArchiveStep,
    mut waiting: VecDeque<(RecordingId, u64)>,
) -> Infallible {
    let what = if step == ArchiveStep::Pull { "pulling" } else { "archiving" };
    let (mut progress, mut ended) = (Progress::new(what, waiting.iter().map(|(_, bytes)| bytes).sum()), 0);
    loop {
        tokio::time::sleep(WATCH_EVERY).await;
        let (mut at, mut begun) = (0, 0);
        while let Some(&(id, bytes)) = waiting.get(at).filter(|_| at < WATCHED) {
            let now = async { Cost::of(store, &store.get(id).await?, |_| true).await };
            // The batch says what goes wrong.
            match now.await.map_or(0, |now| now.moved_by(step)) {
                0 => ended += waiting.remove(at).map_or(0, |(_, bytes)| bytes),
                left => (at, begun) = (at + 1, begun + bytes.saturating_sub(left)),
            }
        }
        progress.at_byte(ended + begun);
    }
}
