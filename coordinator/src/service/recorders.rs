//! Tracks the heartbeats of recorders. When a recorder stops responding, the coordinator fences it with a
//! higher epoch and truncates its recording to the committed events.

use heddle_link::boxed;
use heddle_proto::{Hash, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::collections::HashMap;

/// The liveness of the recorder of each open recording.
#[derive(Debug, Default)]
pub struct Recorders {
    last_heartbeat_ms: HashMap<RecordingId, u64>,
    fenced: HashMap<RecordingId, u64>,
    /// The number of committed events in each open recording at the last poll.
    committed: HashMap<RecordingId, u64>,
    polled_unix_ms: u64,
}

impl Recorders {
    /// Records a recorder's heartbeat. Returns whether the recorder has been fenced.
    pub fn handle_heartbeat(&mut self, id: RecordingId, epoch: u64, now: u64) -> bool {
        if self.fenced.get(&id).is_some_and(|fenced| epoch < *fenced) {
            return true;
        }
        self.last_heartbeat_ms.insert(id, now);
        false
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
        // A recording is sealed when its recorder is fenced. So if a fenced id is open again, the recording
        // was deleted and a new one was created with that id. The old fence does not apply to the new
        // recording.
        self.fenced.retain(|id, _| !committed.contains_key(id));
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

    /// Remembers that the coordinator has taken the recording away from its recorder by raising the epoch to
    /// `epoch`. Further heartbeats from that recorder are refused.
    pub fn fence(&mut self, id: RecordingId, epoch: u64) {
        self.fenced.insert(id, epoch);
        self.last_heartbeat_ms.remove(&id);
    }
}

/// Fences a recording's recorder and seals the recording at its committed events. Returns the new epoch.
#[boxed]
pub async fn truncate(store: &StoreClient, id: RecordingId, token: &[u8]) -> Result<u64, StoreError> {
    let opened = store.open(id, token, &[], true).await?;
    loop {
        let row = store.get(id).await?;
        let last = Hash::from_slice(&row.last_chunk).map_err(|e| StoreError::Corrupt(e.to_string()))?;
        match store.seal(id, opened.epoch, row.committed_events, last, true).await {
            // An append from the old epoch was applied after the row was read, so read the row again.
            Err(StoreError::Gap(_) | StoreError::Conflict(_)) => {}
            done => return done.map(|()| opened.epoch),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_starts_at_the_last_heartbeat() {
        let mut recorders = Recorders::default();
        let id = RecordingId([1; 16]);
        assert!(!recorders.handle_heartbeat(id, 1, 1000));
        for now in (1100..2000).step_by(300) {
            assert!(recorders.poll_unresponsive(&[(id, 0)], now, 1000).is_empty());
        }
        assert_eq!(recorders.poll_unresponsive(&[(id, 0)], 2000, 1000), vec![id]);
        recorders.fence(id, 2);
        assert!(recorders.handle_heartbeat(id, 1, 2001), "a recorder with the old epoch must be fenced");
        let unseen = RecordingId([2; 16]);
        assert!(recorders.poll_unresponsive(&[(unseen, 0)], 2500, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(unseen, 0)], 3400, 1000).is_empty());
        assert_eq!(recorders.poll_unresponsive(&[(unseen, 0)], 3500, 1000), vec![unseen]);
    }

    #[test]
    fn restarted_recording_is_not_fenced() {
        let mut recorders = Recorders::default();
        let id = RecordingId([1; 16]);
        recorders.fence(id, 2);
        assert!(recorders.poll_unresponsive(&[], 1000, 1000).is_empty());
        assert!(recorders.handle_heartbeat(id, 1, 1100));
        assert!(recorders.poll_unresponsive(&[(id, 0)], 1500, 1000).is_empty());
        for now in (1600..5000).step_by(500) {
            assert!(!recorders.handle_heartbeat(id, 1, now), "a restarted recording must not be fenced");
            assert!(recorders.poll_unresponsive(&[(id, 0)], now + 400, 1000).is_empty());
        }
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
        recorders.handle_heartbeat(id, 1, 1000);
        assert!(recorders.poll_unresponsive(&[(id, 0)], 1100, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(id, 0)], 90_000, 1000).is_empty());
        assert!(recorders.poll_unresponsive(&[(id, 0)], 90_500, 1000).is_empty());
        assert_eq!(recorders.poll_unresponsive(&[(id, 0)], 91_000, 1000), vec![id]);
    }
}
