//! Adds snapshots to an existing recording of the built-in machine by replaying it.

use crate::builtin::execution::{Attempt, replay_confirmed};
use crate::builtin::replay::Span;
use crate::control::Control;
use crate::control::console::AbortOnDrop;
use crate::delivery::snapshots::{NewSnapshot, SnapshotQueue, WaitingSnapshots};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_link::boxed;
use heddle_proto::{Divergence, RecordingId, v1};
use heddle_replay_engine::io::{self, RecordSink};
use heddle_replay_engine::machine::Execution;
use heddle_replay_engine::schedule::advance;
use heddle_replay_engine::{Build, Snapshot};
use heddle_store::{StoreClient, StoreError};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of instructions between two checks for a cancellation.
const CANCEL_CHECK_INSTRUCTIONS: u64 = 1 << 24;

/// Replays `span`, which must cover the whole recording, with `build`, and stores up to `count` evenly spaced
/// snapshots. Returns the icounts of the new snapshots.
///
/// Each snapshot after the first stores only the changes since the previous one. Blocks are uploaded as they
/// are captured, and the replay pauses if the upload falls behind. The snapshots are added to the recording
/// only after the replay has matched. If it does not match, the uploaded blocks remain until the recording is
/// deleted.
///
/// A repeated call creates only the missing snapshots, and skips the replay if none is missing. Fails if the
/// replay diverges, stalls or is cancelled, or if the store returns an error.
#[boxed]
pub async fn index(
    store: &StoreClient,
    span: Span,
    build: Build,
    count: u32,
    control: Control,
) -> Result<Vec<u64>> {
    let id = span.manifest().id;
    let row = store.get(id).await.context("cannot look up the recording's snapshots")?;
    let (_, positions) = span
        .manifest()
        .builtin()
        .context("the recording was made with QEMU, not with the built-in machine")?;
    let existing: Vec<u64> = row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
    let start = span.manifest().first_icount(&row.snapshots);
    let wanted = snapshot_icounts(start..row.committed_icount, positions.check_every, count, &existing);
    if wanted.is_empty() {
        return Ok(vec![]);
    }
    let attempt = move |execution| {
        capture(store.clone(), span.clone(), build, execution, wanted.clone(), control.clone())
    };
    let rows = replay_confirmed(id, attempt)
        .await?
        .map_err(|divergence| anyhow!("cannot add snapshots because the replay diverged: {divergence}"))?;
    let icounts = rows.iter().map(|row| row.icount).collect();
    for snapshot in rows {
        store
            .add_snapshot(id, row.epoch, snapshot)
            .await
            .context("cannot add a snapshot to the recording")?;
    }
    Ok(icounts)
}

/// Replays `span` up to `icount`, and returns the snapshot there, or `None` if the span ends first.
pub(crate) async fn snapshot_at(
    span: Span,
    build: Build,
    icount: u64,
    control: Control,
) -> Result<Option<NewSnapshot>> {
    let replay = move || {
        let mut emulator = span.emulator(build).map_err(|error| anyhow!(error))?;
        emulator.capture_at(vec![icount]);
        while emulator.machine().icount() < icount {
            ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
            let until = icount.min(emulator.machine().icount() + CANCEL_CHECK_INSTRUCTIONS);
            if !advance(&mut emulator, until) {
                let verdict = emulator.verdict().map_err(|error| anyhow!(error))?;
                if let Some(divergence) = verdict.divergence() {
                    bail!("cannot save a snapshot because the replay diverged: {divergence}");
                }
                return Ok(None);
            }
        }
        Ok(emulator.take_snapshots().pop().map(NewSnapshot::from))
    };
    tokio::task::spawn_blocking(replay).await?
}

/// Replays `span` once, and stores the blocks of the snapshots at the icounts `wanted`. The result is the snapshots'
/// metadata, or the divergence.
async fn capture(
    store: StoreClient,
    span: Span,
    build: Build,
    execution: Execution,
    wanted: Vec<u64>,
    control: Control,
) -> Result<Attempt<Result<Vec<v1::SnapshotRow>, Divergence>>> {
    let (queue, waiting) = SnapshotQueue::new();
    let storing = tokio::spawn(store_blocks(store, span.manifest().id, waiting));
    let _storing = AbortOnDrop(storing.abort_handle());
    let cancel = control.cancel.clone();
    // Disable handing the replay off to another node, because a partial set of snapshots is useless. If this
    // node shuts down, the whole task is requeued instead.
    let control = Control { handoff: Arc::default(), ..control };
    let done = tokio::task::spawn_blocking(move || {
        let mut emulator = span.emulator_with(build, execution)?;
        emulator.capture_at(wanted);
        io::replay_into(emulator, &control.options(), Box::new(SnapshotSink(queue)))
    });
    let io::Replay { verdict, native_instructions, .. } = done.await?.map_err(|error| anyhow!(error))?;
    if let Some(divergence) = verdict.divergence() {
        return Ok(Attempt { result: Err(divergence.clone()), is_match: false, native_instructions });
    }
    ensure!(!cancel.load(Ordering::Relaxed), "the task was cancelled");
    let rows = storing.await?.context("cannot store a snapshot")?;
    Ok(Attempt { result: Ok(rows), is_match: true, native_instructions })
}

/// A sink that queues a replay's snapshots and discards its other output.
struct SnapshotSink(SnapshotQueue);

impl RecordSink for SnapshotSink {
    fn snapshot(&mut self, snapshot: Snapshot) {
        self.0.push(snapshot.into());
    }

    fn console(&mut self, _bytes: &[u8]) {}

    fn is_full(&self) -> bool {
        self.0.is_full()
    }
}

/// Stores the blocks of each snapshot and returns the snapshots' metadata. Snapshots must be stored in the
/// order in which they were taken, because each omits the blocks that earlier snapshots contain.
async fn store_blocks(
    store: StoreClient,
    id: RecordingId,
    mut snapshots: WaitingSnapshots,
) -> Result<Vec<v1::SnapshotRow>, StoreError> {
    let mut rows = vec![];
    while let Some((snapshot, bytes)) = snapshots.next().await {
        store.put_blocks(id, snapshot.blocks).await?;
        snapshots.done(bytes);
        rows.push(snapshot.row);
    }
    Ok(rows)
}

/// Returns, in ascending order, the icounts at which `count` snapshots split `range` into nearly equal spans.
/// Omits the icounts in `existing`.
///
/// Each icount is rounded to a check event, which occurs every `check_every` instructions. The replay of a
/// span stops at the span's last event. If a snapshot were between two events, no span would cover the
/// instructions from the earlier event to the snapshot. A recording with fewer than `count` check events gets
/// fewer snapshots.
fn snapshot_icounts(range: Range<u64>, check_every: u64, count: u32, existing: &[u64]) -> Vec<u64> {
    let length = u128::from(range.end - range.start);
    let mut icounts: Vec<u64> = (1..=u128::from(count))
        .map(|part| range.start + (length * part / (u128::from(count) + 1)) as u64)
        .map(|ideal| ideal.saturating_add(check_every / 2) / check_every * check_every)
        .filter(|at| (range.start + 1..range.end).contains(at) && !existing.contains(at))
        .collect();
    icounts.dedup();
    icounts
}

#[cfg(test)]
mod tests {
    use super::snapshot_icounts;

    #[test]
    fn snapshots_are_evenly_spaced_at_check_events() {
        assert_eq!(snapshot_icounts(0..4_000_000, 1_000_000, 3, &[]), [1_000_000, 2_000_000, 3_000_000]);
        assert_eq!(snapshot_icounts(0..9_999_999, 1000, 2, &[]), [3_333_000, 6_667_000]);
        // The number of requested snapshots exceeds the number of check events in the recording.
        assert_eq!(snapshot_icounts(0..2_500_000, 1_000_000, 9, &[]), [1_000_000, 2_000_000]);
        assert_eq!(snapshot_icounts(0..2_000_000, 1_000_000, 9, &[]), [1_000_000]);
        assert!(snapshot_icounts(0..999_999, 1_000_000, 512, &[]).is_empty());
        assert!(snapshot_icounts(0..0, 1_000_000, 512, &[]).is_empty());
        assert!(snapshot_icounts(0..u64::MAX, u64::MAX, 1, &[]).is_empty());
    }

    #[test]
    fn snapshots_stay_within_range_that_starts_late() {
        assert_eq!(snapshot_icounts(6_000_000..9_000_000, 1_000_000, 2, &[]), [7_000_000, 8_000_000]);
    }

    #[test]
    fn only_missing_snapshots_are_made() {
        let three = snapshot_icounts(0..80_000_000, 1_000_000, 3, &[]);
        assert_eq!(three, [20_000_000, 40_000_000, 60_000_000]);
        assert!(snapshot_icounts(0..80_000_000, 1_000_000, 3, &three).is_empty());
        let others = snapshot_icounts(0..80_000_000, 1_000_000, 7, &three);
        assert_eq!(others, [10_000_000, 30_000_000, 50_000_000, 70_000_000]);
    }
}
