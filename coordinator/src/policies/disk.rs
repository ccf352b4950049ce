//! Decides how much a policy archives when the replicas' disks pass its threshold.

use heddle_proto::policy::{Run, RunResult};
use heddle_store::wire::DiskUsage;

/// A run frees space down to this percentage of the threshold, so that the next recording does not start another run.
const TARGET_PERCENT: u128 = 90;
/// The highest threshold, as a percentage of the usage at which a replica may refuse data.
const USABLE_PERCENT: u128 = 90;
/// Runs stop doubling at this number of recordings, because each failure is written to a store that is short of space.
const DOUBLING_MAX: u64 = 10_000;

/// The least that a run archives. It takes the oldest recordings until it has both amounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excess {
    /// The size of the recordings.
    pub bytes: u64,
    /// The number of recordings.
    pub recordings: u64,
}

impl Excess {
    /// Returns the excess of the disk that is furthest above `percent`, or `None` if none is above it. `previous` is the
    /// last run, if the disks have stayed above the threshold since it started.
    pub fn of(disks: &[DiskUsage], percent: u8, previous: Option<&Run>) -> Option<Excess> {
        let excess = |disk: &DiskUsage| {
            let is_above = u128::from(disk.used_bytes) > threshold_bytes(disk, percent);
            is_above.then(|| disk.used_bytes - target_bytes(disk, percent))
        };
        let bytes = disks.iter().filter_map(excess).max()?;
        // Reach past old recordings that cannot be archived, and past those that free little because newer ones share
        // their files.
        let finished = previous.iter().filter(|run| run.result != Some(RunResult::Cancelled));
        let tried: u64 = finished.flat_map(|run| &run.steps).map(|step| step.succeeded + step.failed).sum();
        Some(Excess { bytes, recordings: (2 * tried).min(DOUBLING_MAX) })
    }
}

/// Returns whether the disks are known to have all the room that a run tries to make.
pub fn is_at_target(disks: &[DiskUsage], percent: u8) -> bool {
    !disks.is_empty() && disks.iter().all(|disk| disk.used_bytes <= target_bytes(disk, percent))
}

/// Returns the usage at which archiving starts. A small disk refuses data below `percent`, so it starts earlier.
fn threshold_bytes(disk: &DiskUsage, percent: u8) -> u128 {
    let usable = u128::from(disk.total_bytes.saturating_sub(disk.spare_bytes));
    (u128::from(disk.total_bytes) * u128::from(percent) / 100).min(usable * USABLE_PERCENT / 100)
}

fn target_bytes(disk: &DiskUsage, percent: u8) -> u64 {
    (threshold_bytes(disk, percent) * TARGET_PERCENT / 100) as u64
}

/// Returns the usage of each disk once its replica has caught up. A replica that was down still holds data that the
/// others have evicted, and archiving more would not free that.
pub fn discount_stale_data(mut disks: Vec<DiskUsage>) -> Vec<DiskUsage> {
    disks.sort_by_key(|disk| disk.live_bytes);
    let median = disks.get(disks.len() / 2).map_or(0, |disk| disk.live_bytes);
    for disk in &mut disks {
        disk.used_bytes = disk.used_bytes.saturating_sub(disk.live_bytes.saturating_sub(median));
    }
    disks
}

/// Returns the percentage of the fullest disk that is in use, rounded up as `df` does.
pub fn used_percent(disks: &[DiskUsage]) -> Option<u8> {
    let percent =
        |disk: &DiskUsage| (u128::from(disk.used_bytes) * 100).div_ceil(disk.total_bytes.max(1).into());
    disks.iter().map(|disk| percent(disk).min(100) as u8).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::policy::{Step, StepReport};

    fn disk(used_bytes: u64, total_bytes: u64) -> DiskUsage {
        DiskUsage { used_bytes, total_bytes, live_bytes: used_bytes, spare_bytes: 0 }
    }

    #[test]
    fn fullest_disk_decides_how_much_is_archived() {
        let bytes = |disks: &[DiskUsage]| Excess::of(disks, 50, None).map(|excess| excess.bytes);
        assert_eq!(bytes(&[]), None);
        assert_eq!(bytes(&[disk(500, 1000), disk(500, 4000)]), None);
        assert_eq!(bytes(&[disk(501, 1000), disk(501, 4000)]), Some(51));
        assert_eq!(bytes(&[disk(600, 1000), disk(3000, 4000)]), Some(1200));
        assert_eq!(used_percent(&[disk(501, 1000), disk(501, 4000)]), Some(51));
    }

    #[test]
    fn small_disk_is_relieved_before_it_refuses_data() {
        let bytes = |used| {
            let small = DiskUsage { spare_bytes: 400, ..disk(used, 1000) };
            Excess::of(&[small], 90, None).map(|excess| excess.bytes)
        };
        assert_eq!(bytes(540), None);
        assert_eq!(bytes(541), Some(55));
    }

    #[test]
    fn run_that_did_not_suffice_makes_the_next_one_larger() {
        let after = |failed, result| {
            let steps = vec![StepReport { succeeded: 3, failed, ..StepReport::new(Step::Archive) }];
            let previous = Run { steps, result: Some(result), ..Run::default() };
            Excess::of(&[disk(550, 1000)], 50, Some(&previous)).unwrap()
        };
        assert_eq!(after(2, RunResult::Failed), Excess { bytes: 100, recordings: 10 });
        assert_eq!(after(2, RunResult::Cancelled).recordings, 0);
        assert_eq!(after(8_000, RunResult::Failed).recordings, 10_000);
    }

    #[test]
    fn replica_that_lags_does_not_change_the_usage() {
        let percent =
            |used: [u64; 3]| used_percent(&discount_stale_data(used.map(|used| disk(used, 100)).into()));
        assert_eq!(percent([90, 40, 40]), Some(40));
        assert_eq!(percent([60, 0, 60]), Some(60));
        let shared = DiskUsage { used_bytes: 80, ..disk(40, 100) };
        assert_eq!(used_percent(&discount_stale_data(vec![disk(40, 100), shared, disk(40, 100)])), Some(80));
    }
}
