//! Decides when to flush the catalog, write a checkpoint or compact segments, and applies the results.

use crate::error::Error;
use crate::journal::{Frame, Location, Segments};
use crate::raft::full_disk::DiskSpace;
use crate::raft::log::EntryId;
use crate::raft::reclaim::Usage;
use crate::raft::snapshot::{Fetch, SnapshotSource, SnapshotSources};
use crate::raft::{CoreConfig, Group, ShutdownRequest};
use crate::state::catalog::{Catalog, PendingChanges};
use crate::state::levels::CARRIED_ENTRIES;
use crate::state::maintenance::{Checkpoint, Job, JobResult};
use protobuf::Message as _;
use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, BTreeSet};

/// A regular checkpoint is written only after the journal has grown by at least this many times the size of
/// the previous checkpoint.
const CHECKPOINT_RATIO: u64 = 8;

/// A stopping replica writes a final checkpoint to speed up its next start, if the journal has grown by this
/// many bytes plus `LAST_CHECKPOINT_RATIO` times the size of a checkpoint.
const LAST_CHECKPOINT_BYTES: u64 = 16 << 20;
const LAST_CHECKPOINT_RATIO: u64 = 4;

/// A checkpoint carries about one of a group's entries for each this many bytes of a segment, so that its list fits.
const CARRIED_FRACTION: u64 = 4096;

/// The interval, in ticks, between checks for space that can be reclaimed.
const RECLAIM_TICKS: u64 = 100;
/// The interval, in ticks, between checks for reclaimable space while the disk is full. It is short, because
/// recorders give up after waiting a few seconds for space.
const RECLAIM_TICKS_WHEN_FULL: u64 = 10;

/// The newest complete checkpoint that recovery found.
pub(crate) struct RecoveredCheckpoint {
    pub(crate) number: u64,
    /// The size of the checkpoint's rows, in bytes.
    pub(crate) size: u64,
    /// The bytes written to the journal since the checkpoint.
    pub(crate) written_since: u64,
}

/// Schedules a replica's maintenance jobs, one at a time, and truncates its Raft logs.
pub(crate) struct CheckpointPolicy {
    config: CoreConfig,
    catalog: Catalog,
    segments: Segments,
    /// The newest segment that is known to hold durable data.
    newest_segment: u64,
    is_job_running: bool,
    last_flush: u64,
    /// The bytes written to the journal since the last checkpoint.
    since_checkpoint: u64,
    checkpoint_number: u64,
    /// Whether live data has been moved out of the segments chosen for compaction, so that the next
    /// maintenance job writes the checkpoint.
    is_compacted: bool,
    reclaiming: Reclaiming,
}

/// The state that is kept between checks for reclaimable space.
#[derive(Debug, Default)]
struct Reclaiming {
    /// The tick of the next check.
    next_check: u64,
    /// The current segment at the last check.
    current_segment: u64,
    /// Whether the replica is quiet: it started no new segment between the last two checks, or it is about to
    /// stop. A quiet replica deletes its recycled segment files. A busy replica keeps them, because syncs are
    /// faster in a reused file than in a new one.
    is_quiet: bool,
    /// For each segment that was chosen for compaction, its number of live bytes at that time. If the number
    /// is still the same later, compaction moved nothing, as happens with corrupt data. Such a segment does
    /// not trigger another compaction.
    moved: BTreeMap<u64, u64>,
}

impl CheckpointPolicy {
    pub(crate) fn new(
        config: CoreConfig,
        catalog: Catalog,
        segments: Segments,
        checkpoint: &RecoveredCheckpoint,
    ) -> CheckpointPolicy {
        CheckpointPolicy {
            config,
            catalog,
            newest_segment: segments.current(),
            segments,
            is_job_running: false,
            last_flush: 0,
            since_checkpoint: checkpoint.written_since,
            checkpoint_number: checkpoint.number,
            is_compacted: false,
            reclaiming: Reclaiming::default(),
        }
    }

    pub(crate) fn is_job_running(&self) -> bool {
        self.is_job_running
    }

    /// Returns whether the running job moves live data.
    pub(crate) fn is_compacting(&self) -> bool {
        self.is_job_running && self.is_compacted
    }

    /// Makes the next tick check for reclaimable space.
    pub(crate) fn check_now(&mut self) {
        self.reclaiming.next_check = 0;
    }

    /// Counts frames that the core is about to write toward the next checkpoint.
    pub(crate) fn record_write(&mut self, frames: &[Frame]) {
        self.since_checkpoint += frames.iter().map(|frame| frame.bytes() as u64).sum::<u64>();
    }

    /// Records where a write of the core has become durable.
    pub(crate) fn record_durable(&mut self, places: &[Location]) {
        let newest = places.iter().map(|at| at.segment).max().unwrap_or(0);
        self.newest_segment = self.newest_segment.max(newest);
    }

    /// Asks the journal which segment is current. The journal can start a new segment without notifying the
    /// core, either for a maintenance write or because a segment was closed early. Call this only while all of
    /// the core's writes are durable.
    pub(crate) fn refresh_newest_segment(&mut self) {
        self.newest_segment = self.segments.current();
    }

    /// Returns the maintenance job to start, if one is due and none is running.
    pub(crate) fn schedule(
        &mut self,
        now: u64,
        groups: &mut [Group],
        snapshots: &mut SnapshotSources,
        space: &DiskSpace,
        leaving: Option<&ShutdownRequest>,
    ) -> Option<Job> {
        if self.is_job_running {
            return None;
        }
        let PendingChanges { rows, bytes } = self.catalog.pending_changes();
        let is_old = now - self.last_flush >= self.config.flush_ticks && rows > 0;
        let due = self.config.checkpoint_bytes.max(CHECKPOINT_RATIO * space.checkpoint_size());
        let is_last = leaving.is_some() && self.wants_last_checkpoint(space);
        let mut reclaims = false;
        let mut releases_pool = false;
        if now >= self.reclaiming.next_check {
            // Do not reclaim space while handing over leadership for a shutdown, because that would delay a
            // rolling restart.
            let hands_over = leaving.is_some_and(|leaving| leaving.hands_over);
            reclaims = !hands_over && self.should_reclaim(groups, snapshots, space);
            self.reclaiming.is_quiet =
                self.reclaiming.current_segment == self.newest_segment || (leaving.is_some() && !hands_over);
            releases_pool = self.reclaiming.is_quiet && self.segments.has_pooled_files();
            self.reclaiming.current_segment = self.newest_segment;
            self.reclaiming.next_check =
                now + if space.is_full() { RECLAIM_TICKS_WHEN_FULL } else { RECLAIM_TICKS };
        }
        let is_regular = !space.is_full() && (self.since_checkpoint >= due || is_last);
        let follows_move = self.is_compacted && (!space.is_full() || space.budget().fits_checkpoint());
        let is_checkpoint = (is_regular || reclaims || follows_move)
            && !groups.iter().any(|group| group.fetch.as_ref().is_some_and(Fetch::is_installing));
        let requested = snapshots.take_requests();
        let is_due = rows >= self.config.flush_rows || bytes > 8 << 20 || is_old;
        if !is_due && !is_checkpoint && !releases_pool && requested.is_empty() {
            return None;
        }
        let changes = self.catalog.freeze()?;
        self.is_job_running = true;
        self.last_flush = now;
        let copied = requested.into_iter().map(|id| (id, groups[id as usize].row())).collect();
        let mut job =
            Job { changes, snapshots: copied, victims: BTreeSet::new(), checkpoint: None, releases_pool };
        if is_checkpoint {
            // Truncate the Raft logs first, so that the checkpoint can also free the segments that hold
            // applied log entries. Truncating before the checkpoint is durable is safe, because it changes
            // only the logs in memory.
            if reclaims {
                for id in 0..groups.len() as u32 {
                    let applied = groups[id as usize].applied.index;
                    self.truncate_log(groups, snapshots, id, applied);
                }
            }
            let scan_from = self.scan_from(groups);
            let reclaimable = reclaimable(self.usage(), groups, scan_from, |_| 0);
            job.releases_pool = self.reclaiming.is_quiet;
            if !self.is_compacted && (reclaims || !is_last) {
                job.victims = self.choose_victims(&reclaimable, space);
                self.is_compacted = true;
            }
            if job.victims.is_empty() {
                self.checkpoint_number += 1;
                self.is_compacted = false;
                self.since_checkpoint = 0;
                let may_recycle = may_recycle(groups, snapshots, scan_from) && job.snapshots.is_empty();
                let unused = reclaimable.iter().filter(|(_, usage)| may_recycle && usage.live == 0);
                let carried = |group: &Group| {
                    let unapplied = group.node.store().durable_after(group.applied.index);
                    (group.id, unapplied.take_while(|entry| entry.at.segment < scan_from).collect())
                };
                job.checkpoint = Some(Checkpoint {
                    number: self.checkpoint_number,
                    groups: groups.iter().map(|group| (group.id, group.row())).collect(),
                    scan_from,
                    carried: groups.iter().map(carried).collect(),
                    unused: unused.map(|(number, _)| *number).collect(),
                });
            }
        }
        Some(job)
    }

    /// Returns whether a replica that is stopping should write a final checkpoint first.
    pub(crate) fn wants_last_checkpoint(&self, space: &DiskSpace) -> bool {
        let due = LAST_CHECKPOINT_BYTES + LAST_CHECKPOINT_RATIO * space.checkpoint_size();
        !space.is_full() && self.since_checkpoint >= due
    }

    /// Returns whether enough space can be freed to justify a checkpoint now. If the reclaimable space is in
    /// the current segment, asks the journal to close that segment, so that a later compaction can reclaim
    /// it.
    fn should_reclaim(&mut self, groups: &[Group], snapshots: &SnapshotSources, space: &DiskSpace) -> bool {
        let scan_from = self.scan_from(groups);
        if groups.iter().any(|group| has_declined_snapshot(group, self.newest_segment)) {
            self.segments.close_early(self.newest_segment);
        }
        if !may_recycle(groups, snapshots, scan_from) {
            return false;
        }
        let budget = space.budget();
        let usage = self.usage();
        let current = usage.get(&self.newest_segment).copied();
        let truncation_index =
            |group: &Group| self.truncation_index(groups, snapshots, group.id, group.applied.index);
        let mut usage = reclaimable(usage, groups, scan_from, truncation_index);
        let moved = &mut self.reclaiming.moved;
        moved.retain(|number, live| usage.get(number).is_some_and(|usage| usage.live == *live));
        usage.retain(|number, _| !moved.contains_key(number));
        if budget.is_worthwhile(&budget.plan(&usage)) {
            return true;
        }
        // Close the current segment only when no older segment is worth reclaiming. Closing it requires a new
        // segment. If older segments are reclaimed first, the new segment can use their space instead of the
        // disk reserve.
        if let Some(current) = current
            && self.reclaiming.current_segment == self.newest_segment
            && budget.should_close(current, current.length.saturating_sub(self.segments.remaining_capacity()))
        {
            self.segments.close_early(self.newest_segment);
        }
        false
    }

    fn usage(&self) -> BTreeMap<u64, Usage> {
        let live = self.catalog.live();
        let usage =
            |(number, length)| (number, Usage { length, live: live.get(&number).copied().unwrap_or(0) });
        self.segments.lengths().into_iter().map(usage).collect()
    }

    /// Returns the segment at which recovery can start after a checkpoint, which carries the unapplied entries before it.
    fn scan_from(&self, groups: &[Group]) -> u64 {
        // A replica below this level can still be downgraded to a release that would ignore those entries.
        let may_carry = self.catalog.level(0).is_ok_and(|level| level >= CARRIED_ENTRIES);
        let carried_max = if may_carry { self.segments.segment_bytes() / CARRIED_FRACTION } else { 0 };
        let first_scanned = |group: &Group| {
            let entry = group.node.store().durable_after(group.applied.index).nth(carried_max as usize)?;
            Some(entry.at.segment)
        };
        groups
            .iter()
            .filter_map(first_scanned)
            .fold(self.newest_segment, u64::min)
            .max(self.segments.scan_from())
    }

    /// Chooses the segments whose live bytes are moved before the next checkpoint.
    fn choose_victims(&mut self, usage: &BTreeMap<u64, Usage>, space: &DiskSpace) -> BTreeSet<u64> {
        let victims = space.budget().plan(usage).victims;
        self.reclaiming.moved.extend(victims.iter().map(|number| (*number, usage[number].live)));
        victims
    }

    /// Returns the index up to which a group's log can be dropped, given a checkpoint at index `applied`.
    fn truncation_index(&self, groups: &[Group], snapshots: &SnapshotSources, id: u32, applied: u64) -> u64 {
        let group = &groups[id as usize];
        // Keep the entries that lagging followers need, up to a size limit. A follower that lags further gets
        // a snapshot instead.
        let mut to = applied.min(slowest_follower(group));
        if group.node.store().bytes_after(to) > self.config.retain_bytes / groups.len() as u64 {
            to = applied;
        }
        // Keep the entries after a snapshot that is being sent, because the follower needs them next.
        snapshots.index(id).map_or(to, |index| to.min(index))
    }

    fn truncate_log(&self, groups: &mut [Group], snapshots: &SnapshotSources, id: u32, applied: u64) {
        let to = self.truncation_index(groups, snapshots, id, applied);
        groups[id as usize].node.mut_store().truncate(to);
    }

    /// Applies the result of the job that `schedule` returned.
    pub(crate) fn finish(
        &mut self,
        result: JobResult,
        now: u64,
        groups: &mut [Group],
        snapshots: &mut SnapshotSources,
        space: &mut DiskSpace,
    ) -> Result<(), Error> {
        self.is_job_running = false;
        self.since_checkpoint += if result.checkpoint.is_some() { 0 } else { result.bytes };
        for (id, row, rows) in result.snapshots {
            let mut conf = ConfState::default();
            let _ = conf.merge_from_bytes(&row.conf);
            let group = &mut groups[id as usize];
            let last = EntryId { index: row.applied, term: row.term };
            group.node.mut_store().set_offer(Some((last, conf.clone())));
            let view = SnapshotSource {
                index: row.applied,
                term: row.term,
                conf,
                rows: rows.into(),
                used: now,
                pulled: 0,
            };
            snapshots.insert(id, view);
        }
        if !result.moved_rows.is_empty() {
            let mut rows = self.catalog.begin();
            for key in &result.moved_rows {
                rows.relocate(key, &result.moved)?;
            }
        }
        if let Some(rows) = result.checkpoint {
            space.set_checkpoint_size(result.bytes);
            // On a full disk, check for more reclaimable space immediately, because recorders are waiting for
            // space.
            if space.is_full() {
                self.check_now();
            }
            for (id, row) in rows {
                self.truncate_log(groups, snapshots, id, row.applied);
            }
        }
        Ok(())
    }
}

/// Returns whether segments may be recycled. Recycling checks only the catalog's rows for references to a
/// segment. A Raft snapshot that is being fetched or sent has its own rows, which also point into
/// segments, so nothing is recycled during a transfer.
fn may_recycle(groups: &[Group], snapshots: &SnapshotSources, scan_from: u64) -> bool {
    let needs_no_snapshot = |group: &Group| group.fetch.is_none() && !has_declined_snapshot(group, scan_from);
    snapshots.is_empty() && groups.iter().all(needs_no_snapshot)
}

/// Returns whether a recovery that starts at `scan_from` would adopt a snapshot that Raft has declined. It prefers such a
/// snapshot to every checkpoint with a lower index, so the snapshot's data must stay.
fn has_declined_snapshot(group: &Group, scan_from: u64) -> bool {
    group.fetch.is_none()
        && group.stored_snapshot > group.applied.index
        && group.stored_snapshot_segment >= scan_from
}

/// Returns the highest log index that all recently active followers have, or `u64::MAX` if this replica is
/// not the leader.
fn slowest_follower(group: &Group) -> u64 {
    if !group.is_leader() {
        return u64::MAX;
    }
    let active = group.node.raft.prs().iter().filter(|(_, progress)| progress.recent_active);
    active.map(|(_, progress)| progress.matched).min().unwrap_or(u64::MAX)
}

/// Keeps the segments before `scan_from` that hold no entry after a group's `truncation_index`.
fn reclaimable(
    mut usage: BTreeMap<u64, Usage>,
    groups: &[Group],
    scan_from: u64,
    truncation_index: impl Fn(&Group) -> u64,
) -> BTreeMap<u64, Usage> {
    usage.retain(|number, _| *number < scan_from);
    for entry in groups.iter().flat_map(|group| group.node.store().durable_after(truncation_index(group))) {
        usage.remove(&entry.at.segment);
    }
    usage
}

#[cfg(test)]
mod tests;
