//! Decides whether work on a QEMU recording must not be split, because its snapshots do not replay.

use super::stored_notes::serial_recordings;
use heddle_proto::v1::RecordingRow;
use heddle_proto::{Body, CheckpointKind, Event, Hash, Manifest, RecordingId};
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_store::StoreClient;
use serde_json::Value;
use std::ops::Range;
use tonic::Status;

/// The number of events after the first snapshot in which to look for a timer.
const TIMER_EVENTS: u64 = 4096;

/// Returns whether the recording's snapshots have failed before, or are known to fail on its board.
pub(super) async fn is_serial(
    store: &StoreClient,
    row: &RecordingRow,
    manifest: &Manifest,
) -> Result<bool, Status> {
    let Some(qemu) = Capabilities::of_recording(manifest).filter(|_| !row.snapshots.is_empty()) else {
        return Ok(false);
    };
    if qemu.has(Quirk::AbortsWhenLoading) {
        return Ok(true);
    }
    let mut events = Vec::from_iter(row.snapshots.iter().map(|snapshot| snapshot.event));
    events.sort_unstable();
    let end = events.get(1).copied().unwrap_or(row.committed_events).min(events[0] + TIMER_EVENTS);
    if qemu.has(Quirk::OmitsTimer)
        && !(qemu.has(Quirk::CompletedByTap) && stores_timers(store, row).await)
        && has_timer(store, manifest.id, events[0]..end).await
    {
        return Ok(true);
    }
    Ok(serial_recordings(store, &[manifest.id]).await?.contains(&manifest.id))
}

/// Returns whether the root block of the recording's first snapshot has the timers that QEMU omits.
async fn stores_timers(store: &StoreClient, row: &RecordingRow) -> bool {
    let first = row.snapshots.iter().min_by_key(|snapshot| snapshot.event);
    let hashes = Vec::from_iter(first.and_then(|snapshot| Hash::from_slice(&snapshot.root).ok()));
    let roots = store.get_blocks(&hashes).await.unwrap_or_default();
    roots
        .iter()
        .any(|root| serde_json::from_slice::<Value>(root).is_ok_and(|root| root["omitted"].is_array()))
}

/// Returns whether a timer fires during `events`. A log that cannot be read has none; the nodes report that error.
async fn has_timer(store: &StoreClient, id: RecordingId, events: Range<u64>) -> bool {
    let is_timer = |(index, event): (u64, Event)| {
        events.contains(&index) && event.body == Body::Checkpoint(CheckpointKind::ClockVirtual)
    };
    !events.is_empty()
        && store
            .read(id, events.start, events.end)
            .await
            .unwrap_or_default()
            .iter()
            .any(|chunk| (chunk.header.first_event..).zip(chunk.events().unwrap_or_default()).any(is_timer))
}
