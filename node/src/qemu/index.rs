//! Saves snapshots of a finished QEMU recording by replaying it.

use crate::control::Control;
use crate::delivery::snapshots::NewSnapshot;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::snapshot::{Captured, read_root};
use crate::qemu::span::QemuSpan;
use crate::qemu::stepper::{self, Stepper};
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::qemu::EVENT_COST;
use heddle_proto::{Body, Event, Hash, QemuEvent, v1};
use heddle_qemu::capabilities::Quirk;
use heddle_store::StoreClient;
use std::ops::Range;
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;

/// The size of QEMU's largest translation block.
const BLOCK_INSTRUCTIONS_MAX: u64 = 512;
/// A smaller gap between two events may consist only of the block with a `wfi`.
const WFI_GAP_MIN: u64 = 32;
/// The number of candidate icounts to try for each snapshot. Several are needed because QEMU refuses to save
/// at an icount where async events are queued.
const ALTERNATIVES: usize = 6;
/// The number of icounts to try for a temporary snapshot.
const ATTEMPTS_MAX: usize = 256;

/// Replays `span` and stores up to `count` snapshots of it. Returns the icounts of the new snapshots.
#[boxed]
pub async fn index(
    store: &StoreClient,
    span: QemuSpan,
    build: QemuBuild,
    count: u32,
    control: Control,
) -> Result<Vec<u64>> {
    let row = store.get(span.manifest.id).await?;
    let existing: Vec<u64> = row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
    let wanted = choose_icounts(
        &span.events,
        span.from.icount,
        count as usize,
        &existing,
        build.capabilities().has(Quirk::CountsPastWfi),
    );
    let store = store.clone();
    let runtime = Handle::current();
    let id = span.manifest.id;
    let epoch = row.epoch;
    let done = tokio::task::spawn_blocking(move || {
        let mut icounts = vec![];
        let is_cancelled = || control.cancel.load(Ordering::Relaxed);
        let has_float_flags = has_float_flags(&span, &build, &row)?;
        let stepper = Stepper::start(&span, &build, true)?;
        stepper::index(stepper, &wanted, has_float_flags, &is_cancelled, |captured| {
            let snapshot = finish(&span, captured);
            icounts.push(snapshot.row.icount);
            runtime.block_on(snapshot.store(&store, id, epoch))?;
            Ok(())
        })?;
        anyhow::Ok(icounts)
    });
    done.await?
}

/// Replays `span`, and returns the first snapshot that QEMU can save from `icount` on, unless the span ends first.
pub(crate) fn snapshot_from(
    span: &QemuSpan,
    build: &QemuBuild,
    row: &v1::RecordingRow,
    icount: u64,
    control: &Control,
) -> Result<Option<NewSnapshot>> {
    let mut stepper = Stepper::start(span, build, true)?;
    if stepper.ensure_savable().is_err() {
        return Ok(None);
    }
    let avoids_wfi = build.capabilities().has(Quirk::CountsPastWfi);
    let wanted = [icounts_between_events(&span.events, icount..span.to.icount, avoids_wfi)];
    let is_cancelled = || control.cancel.load(Ordering::Relaxed);
    let mut snapshot = None;
    stepper::index(stepper, &wanted, has_float_flags(span, build, row)?, &is_cancelled, |captured| {
        snapshot = Some(finish(span, captured));
        Ok(())
    })?;
    Ok(snapshot)
}

/// Returns whether new snapshots must include the floating-point flags. A span's state matches only if the snapshots at both
/// of its ends treat them alike.
fn has_float_flags(span: &QemuSpan, build: &QemuBuild, row: &v1::RecordingRow) -> Result<bool> {
    Ok(match row.snapshots.first() {
        Some(first) => read_root(Hash::from_slice(&first.root)?, &mut span.blocks().clone())?.has_float_flags,
        // Earlier releases must still be able to replay their own recordings.
        None => build.capabilities().has(Quirk::LazyFloatFlags) && span.has_output(),
    })
}

fn finish(span: &QemuSpan, captured: Captured) -> NewSnapshot {
    let icount = captured.root.position.icount;
    captured.finish(span.from.event + span.events.partition_point(|event| event.icount <= icount) as u64)
}

/// Returns the icounts in `range` at which to try saving: the first one between each two events. With `avoids_wfi`, skips
/// later gaps that are short enough to hold only the block with a `wfi`.
fn icounts_between_events(events: &[Event], range: Range<u64>, avoids_wfi: bool) -> Vec<u64> {
    let first = events.partition_point(|event| event.icount < range.start);
    let starts = events[first..].iter().map(|event| event.icount + 1);
    let is_free = |(index, icount): &(usize, u64)| {
        let previous = index.checked_sub(1).map(|previous| &events[previous]);
        let length_min = if avoids_wfi && *index > first { WFI_GAP_MIN } else { 1 };
        icount + length_min <= events.get(*index).map_or(range.end, |next| next.icount)
            && !previous.is_some_and(is_shutdown)
    };
    let gaps = (first..).zip([range.start].into_iter().chain(starts));
    gaps.filter(is_free).map(|(_, icount)| icount).take(ATTEMPTS_MAX).collect()
}

/// Returns whether no snapshot may lie between this event and the next. QEMU logs a shutdown before it logs the instructions
/// that led up to the shutdown.
pub(crate) fn is_shutdown(event: &Event) -> bool {
    matches!(event.body, Body::Qemu(QemuEvent::Shutdown { .. }))
}

/// Chooses candidate icounts for `count` snapshots that split the recording into spans of equal replay cost.
///
/// Each candidate lies strictly between two consecutive events, because there the log alone determines how a
/// replay continues. At most one snapshot is taken between the same two events, because QEMU's saved state
/// already accounts for all of the instructions between them.
///
/// With `avoids_wfi`, the candidates stay away from the block before each event, which may have a `wfi`.
fn choose_icounts(
    events: &[Event],
    begin: u64,
    count: usize,
    existing: &[u64],
    avoids_wfi: bool,
) -> Vec<Vec<u64>> {
    let (gap_min, margin) = if avoids_wfi { (WFI_GAP_MIN, BLOCK_INSTRUCTIONS_MAX) } else { (2, 1) };
    // Depending on the host's load, QEMU can log thousands of clock reads before the first instruction and after the
    // last one. No snapshot can divide those, so they add nothing to the cost.
    let events = &events[events.partition_point(|event| event.icount <= begin).saturating_sub(1)..];
    let cost = |at: usize| u128::from(events[at].icount - begin) + at as u128 * u128::from(EVENT_COST);
    let is_free = |at: &usize| {
        let from = events[*at].icount;
        let to = events[at + 1].icount;
        to >= from + gap_min
            && !is_shutdown(&events[*at])
            && !existing.iter().any(|icount| (from..=to).contains(icount))
    };
    let gaps: Vec<usize> = (0..events.len().saturating_sub(1)).filter(is_free).collect();
    let Some(last) = events.last() else { return vec![] };
    let whole = cost(events.partition_point(|event| event.icount < last.icount));
    let share = |part: u128| whole * part / (count as u128 + 1);
    let gap_at = |ideal: u128| gaps.partition_point(|at| cost(*at) < ideal).saturating_sub(1);
    let follows_async_event = |at: &&usize| {
        let mut simultaneous =
            events[..=**at].iter().rev().take_while(|event| event.icount == events[**at].icount);
        simultaneous.any(|event| matches!(event.body, Body::Async(_)))
    };
    let mut next = 0;
    let mut candidates = vec![];
    for part in 1..=count as u128 {
        let ideal = share(part);
        let first = gap_at(ideal).max(next);
        // In a long gap, choose the icount closest to the ideal split point.
        let icount_in_gap = |at: &usize| {
            let from = events[*at].icount;
            let to = events[at + 1].icount;
            let inside = ideal.saturating_sub(*at as u128 * u128::from(EVENT_COST)) as u64;
            (begin + inside).min(to.saturating_sub(margin)).max(from + 1)
        };
        // Leave the later snapshots their gaps, because a short recording has few.
        let spare = gaps.len().saturating_sub(first + count - part as usize).clamp(1, ALTERNATIVES);
        let mut alternatives: Vec<u64> = gaps.iter().skip(first).take(spare).map(icount_in_gap).collect();
        next = first + alternatives.len();
        // A slow disk request can stay queued during all of those, so also try directly after the next completions.
        let later = gaps.get(next..gap_at(share(part + 1))).unwrap_or_default();
        alternatives.extend(later.iter().filter(follows_async_event).take(ALTERNATIVES).map(icount_in_gap));
        candidates.push(alternatives);
    }
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::{AsyncEvent, Role};

    #[test]
    fn temporary_snapshot_avoids_the_icounts_of_events() {
        let event = |icount| Event { icount, role: Role::Vcpu, body: Body::Qemu(QemuEvent::Interrupt) };
        let events = [10, 20, 20, 21, 30].map(event);
        assert_eq!(icounts_between_events(&events, 15..40, false), [15, 22, 31]);
        assert_eq!(icounts_between_events(&events, 20..31, false), [22]);
        assert_eq!(icounts_between_events(&events, 15..99, true), [15, 31]);
        assert_eq!(icounts_between_events(&[], 5..6, false), [5]);
    }

    #[test]
    fn uses_every_gap_of_a_recording_with_few_events() {
        let event = |icount| Event { icount, role: Role::Vcpu, body: Body::Qemu(QemuEvent::Interrupt) };
        let candidates = choose_icounts(&[0, 100, 200, 300].map(event), 0, 15, &[], false);
        let gaps = Vec::from_iter(candidates.iter().filter_map(|icounts| Some(icounts.first()? / 100)));
        assert_eq!(gaps, [0, 1, 2]);
    }

    #[test]
    fn ignores_the_events_before_the_first_and_after_the_last_instruction() {
        let event = |icount| Event { icount, role: Role::Vcpu, body: Body::Qemu(QemuEvent::Interrupt) };
        for begin in [0, 7_000] {
            for count in [1, 80, 5_000] {
                let events = [vec![event(begin); count], vec![event(begin + 50_000); count]].concat();
                // The work is 50,000 instructions and the one event that ends them.
                let middle = begin + (50_000 + EVENT_COST) / 2;
                assert_eq!(
                    choose_icounts(&events, begin, 1, &[], false),
                    [[middle]],
                    "{count} events at {begin}"
                );
            }
        }
    }

    #[test]
    fn stays_away_from_a_block_that_may_have_a_wfi() {
        let event = |icount| Event { icount, role: Role::Vcpu, body: Body::Qemu(QemuEvent::Interrupt) };
        let events = [0, 1_000, 1_010, 1_200].map(event);
        assert_eq!(choose_icounts(&events, 0, 1, &[], true), [[488, 1_011]]);
    }

    #[test]
    fn tries_to_save_after_a_slow_disk_request() {
        let event = |index: u64| Event {
            icount: index * 1_000_000,
            role: Role::Vcpu,
            body: Body::Qemu(QemuEvent::Interrupt),
        };
        let mut events = Vec::from_iter((0..=100).map(event));
        events[60].body = Body::Async(AsyncEvent::Block { id: 0 });
        // The completion lies between the second and the third of three snapshots.
        let candidates = choose_icounts(&events, 0, 3, &[], false);
        assert_eq!(candidates[1][ALTERNATIVES..], [60_000_001]);
        assert!(candidates.concat().is_sorted());
    }
}
