//! Tracks the heartbeats of recorders. When a recorder stops responding, the coordinator truncates its recording to
//! the committed events. The recorder keeps its token and epoch, so it can resume the recording if it returns.

use heddle_link::boxed;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::collections::HashMap;

/// The liveness of the recorder of each open recording.
#[derive(Debug, Default)]
pub struct Recorders {
    last_heartbeat_ms: HashMap<RecordingId, u64>,
    /// The number of committed events in each open recording at the last poll.
    committed: HashMap<RecordingId, u64>,
    polled_unix_ms: u64,
}

impl Recorders {
    /// Records a recorder's heartbeat.
    pub fn handle_heartbeat(&mut self, id: RecordingId, now: u64) {
        self.last_heartbeat_ms.insert(id, now);
    }

    /// Returns the open recordings whose recorder has shown no activity for `timeout_ms`.
    ///
    /// `open` lists each open recording with its number of committed events. New events count as activity,
    /// because a live recorder may be able to reach the store but not this coordinator. A recording that
    /// never had a heartbeat is timed from the first poll that saw it.
    pub fn poll_unresponsive(
        &mut self,
        open: &[(RecordingId, u64)],
        now: u64,
        timeout_ms: u64,
    ) -> Vec<RecordingId> {
        let was_paused = self.polled_unix_ms != 0 && now.saturating_sub(self.polled_unix_ms) >= timeout_ms;
        self.polled_unix_ms = now;
        let committed: HashMap<RecordingId, u64> = open.iter().copied().collect();
        self.last_heartbeat_ms.retain(|id, _| committed.contains_key(id));
        for (id, events) in &committed {
            if self.committed.get(id).is_some_and(|before| before != events) {
                self.last_heartbeat_ms.insert(*id, now);
            }
        }
        self.committed = committed;
        if was_paused {
            // This coordinator was paused and could not receive heartbeats, so restart every timeout.
            self.last_heartbeat_ms.values_mut().for_each(|last_heartbeat| *last_heartbeat = now);
        }
        open.iter()
            .map(|(id, _)| id)
            .filter(|id| now >= *self.last_heartbeat_ms.entry(**id).or_insert(now) + timeout_ms)
            .copied()
            .collect()
    }
}

/// Seals a recording as truncated at the end that `row` shows. Fails if its recorder has appended more since.
#[boxed]
pub async fn truncate(
    store: &StoreClient,
    id: RecordingId,
    row: &v1::RecordingRow,
) -> Result<(), StoreError> {
    let last = Hash::from_slice(&row.last_chunk).map_err(|e| StoreError::Corrupt(e.to_string()))?;
    store.seal(id, row.epoch, row.committed_events, last, true).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_starts_at_the_last_heartbeat() {
        let mut recorders = Recorders::default();
        let id = RecordingId([1; 16]);
        recorders.handle_heartbeat(id, 1000);
        for now in (1100..2000).step_by(300) {
            assert!(recorders.poll_unresponsive(&[(id, 0)], now, 1000).is_empty());
        }
        assert_eq!(recorders.poll_unresponsive(&[(id, 0)], 2000, 1000), vec![id]);
        let unseen = RecordingId([2; 16]);
        assert!(recorders.poll_unresponsive(&[(unseen, 0)], 2500, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(unseen, 0)], 3400, 1000).is_empty());
        assert_eq!(recorders.poll_unresponsive(&[(unseen, 0)], 3500, 1000), vec![unseen]);
    }

    #[test]
    fn new_events_count_as_a_heartbeat() {
        let mut recorders = Recorders::default();
        let id = RecordingId([1; 16]);
        for (now, events) in (1000..9000).step_by(500).zip(0..) {
            assert!(recorders.poll_unresponsive(&[(id, events)], now, 1000).is_empty());
        }
        assert!(recorders.poll_unresponsive(&[(id, 15)], 9000, 1000).is_empty());
        assert_eq!(recorders.poll_unresponsive(&[(id, 15)], 9500, 1000), vec![id]);
    }

    #[test]
    fn paused_coordinator_truncates_no_recordings() {
        let mut recorders = Recorders::default();
        let id = RecordingId([1; 16]);
        recorders.handle_heartbeat(id, 1000);
        assert!(recorders.poll_unresponsive(&[(id, 0)], 1100, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(id, 0)], 90_000, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(id, 0)], 90_500, 1000).is_empty());
        assert_eq!(recorders.poll_unresponsive(&[(id, 0)], 91_000, 1000), vec![id]);
    }
}
