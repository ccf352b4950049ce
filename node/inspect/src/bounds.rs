//! Computes the positions at which a replay starts and ends.

use crate::error::{BrokenSnapshot, QueryError};
use anyhow::{Context, Result};
use heddle_proto::{Manifest, v1};

/// Returns the snapshots that a replay can start from. A snapshot can be stored before the events leading up
/// to it, so only snapshots within the committed log qualify.
pub fn usable_snapshots(row: &v1::RecordingRow) -> impl Iterator<Item = &v1::SnapshotRow> {
    let events = row.committed_events;
    let end = row.committed_icount;
    row.snapshots
        .iter()
        .filter(move |snapshot| snapshot.event < events && (1..end).contains(&snapshot.icount))
}

/// Returns bounds that start at the last usable snapshot at or before icount `from`.
pub fn bounds_before(row: &v1::RecordingRow, from: u64) -> v1::SpanBounds {
    let before = usable_snapshots(row).filter(|snapshot| snapshot.icount <= from);
    bounds_from(before.max_by_key(|snapshot| snapshot.icount))
}

/// Returns bounds from the start of the recording to the first usable snapshot after icount `to`, or else to the end.
pub(crate) fn bounds_until(row: &v1::RecordingRow, to: u64) -> v1::SpanBounds {
    let after = usable_snapshots(row).filter(|snapshot| snapshot.icount > to);
    after
        .min_by_key(|snapshot| snapshot.icount)
        .map(|end| ending_at(bounds_from(None), end))
        .unwrap_or_default()
}

/// Returns bounds from `snapshot` to the end of the recording, or for the whole recording if `snapshot` is
/// `None`.
pub fn bounds_from(snapshot: Option<&v1::SnapshotRow>) -> v1::SpanBounds {
    snapshot.map_or_else(v1::SpanBounds::default, |snapshot| v1::SpanBounds {
        snapshot_root: snapshot.root.clone(),
        from_icount: snapshot.icount,
        from_event: snapshot.event,
        ..Default::default()
    })
}

/// Calls `run` with `bounds`. If the snapshot at their start may be why that fails, calls it again with bounds that have the
/// same end but start at power-on. Only QEMU has faulty snapshots, because it omits the state of some devices.
pub async fn or_from_power_on<T, F: Future<Output = Result<T>>>(
    manifest: &Manifest,
    bounds: &v1::SpanBounds,
    run: impl Fn(v1::SpanBounds) -> F,
) -> Result<T> {
    let may_be_snapshot = |error: &anyhow::Error| {
        let has_failed =
            error.is::<BrokenSnapshot>() || matches!(error.downcast_ref(), Some(QueryError::Diverged(_)));
        has_failed && manifest.qemu().is_some() && !bounds.snapshot_root.is_empty()
    };
    match run(bounds.clone()).await {
        Err(error) if may_be_snapshot(&error) => {
            tracing::debug!("cannot replay from a snapshot; replaying from power-on: {error:#}");
        }
        result => return result,
    }
    run(from_power_on(bounds)).await
}

/// Returns bounds that have the same end as `bounds`, but start at power-on.
pub fn from_power_on(bounds: &v1::SpanBounds) -> v1::SpanBounds {
    v1::SpanBounds { snapshot_root: Default::default(), from_icount: 0, from_event: 0, ..bounds.clone() }
}

/// Makes `bounds` end at `snapshot`.
pub fn ending_at(bounds: v1::SpanBounds, snapshot: &v1::SnapshotRow) -> v1::SpanBounds {
    v1::SpanBounds {
        to_icount: snapshot.icount,
        to_event: snapshot.event,
        to_digest: snapshot.digest.clone(),
        ..bounds
    }
}

/// Splits a recording that starts at icount `first` into spans that double in length. A search that stops at its first
/// hit then needs few restores, and replays at most twice as far as that hit.
pub(crate) fn growing_spans(row: &v1::RecordingRow, first: u64) -> Vec<v1::SpanBounds> {
    split(row, first, usize::is_power_of_two)
}

/// Like [`growing_spans`], for the part of a recording that follows `bounds`.
pub(crate) fn growing_spans_after(row: &v1::RecordingRow, bounds: &v1::SpanBounds) -> Vec<v1::SpanBounds> {
    let is_end = |snapshot: &&v1::SnapshotRow| {
        (snapshot.icount, snapshot.event) == (bounds.to_icount, bounds.to_event)
    };
    let Some(start) = usable_snapshots(row).find(is_end) else { return vec![] };
    let mut spans = growing_spans(row, start.icount);
    spans[0] = starting_at(spans[0].clone(), start);
    spans
}

/// Splits a recording that starts at icount `first` at every snapshot.
pub(crate) fn shortest_spans(row: &v1::RecordingRow, first: u64) -> Vec<v1::SpanBounds> {
    split(row, first, |_| true)
}

/// Splits a recording at the snapshots whose numbers, counted from 1, `is_chosen` accepts.
fn split(row: &v1::RecordingRow, first: u64, is_chosen: fn(usize) -> bool) -> Vec<v1::SpanBounds> {
    let mut snapshots: Vec<_> = usable_snapshots(row).filter(|snapshot| snapshot.icount > first).collect();
    snapshots.sort_by_key(|snapshot| snapshot.icount);
    let mut spans = vec![];
    let mut start = None;
    for (_, end) in snapshots.into_iter().enumerate().filter(|(index, _)| is_chosen(index + 1)) {
        spans.push(ending_at(bounds_from(start.replace(end)), end));
    }
    spans.push(bounds_from(start));
    spans
}

/// If `bounds` start at the beginning of a recording that does not begin at power-on, makes them start at the
/// recording's first snapshot. Such recordings come from `--keep-last`.
pub fn with_start_snapshot(
    manifest: &Manifest,
    row: &v1::RecordingRow,
    bounds: v1::SpanBounds,
) -> Result<v1::SpanBounds> {
    if !manifest.is_tail || !bounds.snapshot_root.is_empty() {
        return Ok(bounds);
    }
    let first = manifest.beginning(&row.snapshots);
    let first =
        first.context("the recording has no start snapshot: the recorder stopped before storing it")?;
    Ok(starting_at(bounds, first))
}

fn starting_at(bounds: v1::SpanBounds, snapshot: &v1::SnapshotRow) -> v1::SpanBounds {
    let v1::SpanBounds { to_icount, to_event, to_digest, .. } = bounds;
    v1::SpanBounds { to_icount, to_event, to_digest, ..bounds_from(Some(snapshot)) }
}
