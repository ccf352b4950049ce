//! Tracks the grace periods of the recordings in the trash.
//!
//! Times are readings of the trash's clock, which counts the time for which the cluster has run. A period starts when
//! the coordinator first sees the recording in the trash. Every error of this method lengthens a period: a late start,
//! a lost write and a failover.

use heddle_proto::RecordingId;
use heddle_proto::trash::{Deadline, TrashMark};
use std::collections::BTreeMap;

/// The deadlines of the recordings in the trash.
#[derive(Debug, Default)]
pub struct GracePeriods(BTreeMap<RecordingId, Deadline>);

/// The result of [`GracePeriods::update`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The deadlines to store.
    pub started: Vec<Deadline>,
    /// The recordings that have left the trash, whose deadlines are to be deleted.
    pub left: Vec<RecordingId>,
    /// The recordings whose grace periods have passed.
    pub due: Vec<RecordingId>,
}

impl GracePeriods {
    /// Continues with the stored deadlines.
    pub fn new(stored: impl IntoIterator<Item = Deadline>) -> GracePeriods {
        GracePeriods(stored.into_iter().map(|deadline| (deadline.recording, deadline)).collect())
    }

    /// Compares the deadlines with the current contents of the trash.
    pub fn update(&mut self, trash: &BTreeMap<RecordingId, TrashMark>, clock_ms: u64) -> Update {
        let left = self.0.extract_if(.., |id, _| !trash.contains_key(id)).map(|(id, _)| id).collect();
        let mut update = Update { left, ..Update::default() };
        for (id, mark) in trash {
            match self.0.get(id).filter(|deadline| deadline.is_for(mark)) {
                Some(deadline) => update.due.extend((deadline.clock_ms <= clock_ms).then_some(*id)),
                None => {
                    let deadline = Deadline::start(*id, mark, clock_ms);
                    self.0.insert(*id, deadline);
                    update.started.push(deadline);
                }
            }
        }
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_starts_at_first_sight_and_again_for_each_deletion() {
        let id = RecordingId([1; 16]);
        let trash = |deleted_unix_ms| BTreeMap::from([(id, TrashMark::new("p", deleted_unix_ms, 10))]);
        let stored = GracePeriods::default().update(&trash(0), 50_000).started;
        let mut periods = GracePeriods::new(stored);
        assert_eq!(periods.update(&trash(0), 59_999), Update::default());
        assert_eq!(periods.update(&trash(0), 60_000).due, [id]);

        // The recording was undeleted and deleted again between two updates.
        let again = periods.update(&trash(7), 61_000);
        assert_eq!((again.due.len(), again.started[0].clock_ms), (0, 71_000));
        assert_eq!(periods.update(&BTreeMap::new(), 99_000), Update { left: vec![id], ..Update::default() });
    }
}
