//! Tests the schedule and the order of a policy's steps.

use super::*;

const HOUR_MS: u64 = 3_600_000;

fn retention() -> Record {
    let policy = Policy {
        every_seconds: 3600,
        archive_after_seconds: Some(10),
        delete_after_seconds: Some(20),
        compact: true,
        ..Policy::default()
    };
    Record::new(policy, 0)
}

/// Performs a whole run, in which the steps in `work` handle one recording and the steps in `failing` fail. Returns the
/// names of the steps.
fn run(record: &mut Record, now: u64, work: &[Step], failing: &[Step]) -> String {
    record.start_run(0, now);
    let mut steps = vec![];
    while let Some(step) = record.current_run().and_then(|run| run.current_step) {
        let result = if failing.contains(&step) { RunResult::Failed } else { RunResult::Ok };
        let batch = (step != Step::Delete || work.contains(&step)).then(|| batch_id("p", now, step));
        let succeeded = work.contains(&step).into();
        record.end_step(StepReport { result, succeeded, batch, ..StepReport::new(step) }, now);
        // Each step may be the first one of a new leader.
        *record = serde_json::from_slice(&serde_json::to_vec(record).unwrap()).unwrap();
        steps.push(step.as_str());
    }
    steps.join(" ")
}

#[test]
fn lists_the_archive_only_after_a_change_or_once_a_day() {
    let mut record = retention();
    let all = "delete archive save-results sweep compact";
    assert_eq!(run(&mut record, 0, &[], &[]), all);
    assert_eq!(run(&mut record, HOUR_MS, &[], &[]), "delete archive");
    assert_eq!(run(&mut record, 2 * HOUR_MS, &[Step::Delete], &[]), "delete archive sweep");
    let archived = run(&mut record, 3 * HOUR_MS, &[Step::Archive], &[Step::Compact]);
    assert_eq!(archived, "delete archive save-results compact");
    assert_eq!(run(&mut record, 4 * HOUR_MS, &[], &[]), "delete archive compact");
    assert_eq!(run(&mut record, 28 * HOUR_MS, &[], &[]), all);
}

#[test]
fn failed_runs_are_retried_with_backoff_up_to_the_interval() {
    let mut record = retention();
    let mut now = 0;
    let mut delays = vec![];
    for _ in 0..6 {
        run(&mut record, now, &[], &[Step::Archive]);
        let next = record.next_run(now).unwrap();
        delays.push((next - now) / 60_000);
        now = next;
    }
    assert_eq!(delays, [5, 10, 20, 40, 60, 60]);
    assert_eq!(record.view(now).result, Some(RunResult::Failed));
}

#[test]
fn failed_audit_is_not_retried_early_and_keeps_its_batch() {
    let audit = Some("1%".parse().unwrap());
    let mut record = Record::new(Policy { every_seconds: 3600, audit, ..Policy::default() }, 0);
    run(&mut record, 0, &[], &[Step::Audit]);
    assert_eq!(record.next_run(0), Some(HOUR_MS));
    for hour in 1..=RUNS_KEPT as u64 {
        run(&mut record, hour * HOUR_MS, &[], &[]);
    }
    assert_eq!(record.forget_old_runs(), ["policy_p_0_audit-archive"]);
}

#[test]
fn pausing_or_changing_cancels_the_run() {
    let mut record = retention();
    record.start_run(0, 5);
    assert!(!record.set(record.policy.clone(), 6) && record.current_run().is_some());
    record.set_paused(true, 7);
    let view = record.view(7);
    assert_eq!(
        (view.state.as_str(), view.result, view.next_run_unix_ms),
        ("paused", Some(RunResult::Cancelled), None)
    );
    record.set_paused(false, 8);
    assert_eq!(record.next_run(8), Some(5 + HOUR_MS));
    assert!(record.set(Policy { compact: false, ..record.policy.clone() }, 9));
    assert_eq!(record.next_run(9), Some(9));
}

#[test]
fn requested_run_waits_for_the_current_one_and_starts_once() {
    let finish = |record: &mut Record| {
        let ended = record.runs.len();
        while record.runs.len() == ended {
            record.end_step(StepReport::new(record.current_run().unwrap().current_step.unwrap()), 1);
        }
        record.current_run().map(|run| run.confirmed_deletions)
    };
    let mut record = retention();
    record.start_run(0, 0);
    record.request_run(Some("a"), 30, 0);
    assert_eq!(finish(&mut record), Some(30));
    record.request_run(Some("a"), 30, 1);
    assert_eq!(finish(&mut record), None);

    record.start_run(0, 2);
    record.request_run(Some("b"), 30, 2);
    record.set(Policy { delete_after_seconds: Some(11), ..record.policy.clone() }, 3);
    record.start_run(0, 3);
    assert_eq!((record.current_run().unwrap().confirmed_deletions, finish(&mut record)), (0, None));
}

#[test]
fn runs_again_after_the_clock_was_set_back() {
    let mut record = retention();
    run(&mut record, 1000 * HOUR_MS, &[], &[]);
    assert_eq!(record.next_run(HOUR_MS), Some(HOUR_MS));
}

#[test]
fn steps_that_lock_one_location_exclude_each_other() {
    let backup = |url: &str, verifies| Maintenance::Backup { url: url.into(), verifies };
    let first = backup("s3://backups/a", false);
    let sweep = Maintenance::Sweep;
    assert!(must_wait_for(&Maintenance::Compact, &sweep));
    assert!(!must_wait_for(&first, &sweep) && !must_wait_for(&Maintenance::CheckLabels, &sweep));
    assert!(must_wait_for(&first, &backup("s3://backups/a", true)));
    assert!(!must_wait_for(&first, &backup("s3://backups/b", false)));
}

#[test]
fn step_waits_for_any_node_but_only_briefly_for_a_build() {
    let reason = |seconds: Option<u64>, build| waiting_reason(seconds.map(Duration::from_secs), build);
    assert_eq!(reason(None, Some("archive")).as_deref(), Some("no node is running"));
    assert_eq!(reason(Some(59), Some("qemu-1")).as_deref(), Some("no node offers build qemu-1"));
    assert_eq!((reason(Some(60), Some("qemu-1")), reason(Some(0), None)), (None, None));
}

#[test]
fn stopped_deletion_outlasts_runs_but_not_new_settings() {
    let mut record = Record { is_deletion_stopped: true, ..retention() };
    run(&mut record, 0, &[], &[]);
    record.set(record.policy.clone(), 1);
    record.set(PolicySpec::new(record.policy.clone(), Some(0)), 1);
    assert!(record.is_deletion_stopped);
    record.set(Policy { delete_after_seconds: Some(30), ..record.policy.clone() }, 2);
    assert!(!record.is_deletion_stopped);
}

#[test]
fn sweep_is_not_repeated_for_the_same_outdated_entries() {
    let mut record = retention();
    run(&mut record, 0, &[], &[]);
    let sweeps = [b"a", b"a", b"b"].map(|entries| {
        record.request_sweep(Hash::of(entries));
        run(&mut record, HOUR_MS, &[], &[]).contains("sweep")
    });
    assert_eq!(sweeps, [true, false, true]);
}

#[test]
fn paused_and_unreadable_policies_keep_recordings() {
    let seconds = |record: &Record| record.details(0).retention().map(|rule| rule.seconds());
    let mut paused = retention();
    paused.set_paused(true, 0);
    assert_eq!(seconds(&paused), Some(Some(20)));
    assert_eq!(seconds(&Record::unreadable("p", b"{", 0)), Some(None));
    assert_eq!(seconds(&Record::new(Policy { verify: true, ..Policy::default() }, 0)), None);
}

#[test]
fn restored_policy_resumes_unless_a_user_paused_it() {
    for (was_paused, is_paused_later, expected) in
        [(false, false, "waiting"), (true, false, "paused"), (false, true, "paused")]
    {
        let mut restored = Record { is_paused: was_paused, ..retention() }.into_restored(5);
        assert_eq!(restored.next_run(5), None);
        if is_paused_later {
            restored.set_paused(true, 6);
        }
        restored.resume_if_restored(7);
        assert_eq!(restored.view(7).state, expected);
    }
}

#[test]
fn unreadable_policy_is_listed_but_runs_only_once_it_is_set() {
    for (json, next_run) in [("{", Some(2)), (r#"{"is_paused": true}"#, None)] {
        let mut record = Record::unreadable("p", json.as_bytes(), 1);
        let view = record.view(1);
        assert_eq!((view.policy.name.as_str(), view.state.as_str()), ("p", PolicyDetails::UNREADABLE));
        assert_eq!((view.result, view.next_run_unix_ms), (Some(RunResult::Failed), None));
        assert!(record.set(retention().policy, 2));
        assert_eq!((record.view(2).result, record.next_run(2)), (None, next_run));
    }
}

fn limiting_disks(used_bytes: u64) -> Record {
    let mut record = Record::default();
    let policy = Policy { every_seconds: 3600, verify: true, ..Policy::default() };
    record.set(PolicySpec::from(policy).with_max_disk(Some(50)), 0);
    observe(&mut record, used_bytes);
    record
}

fn observe(record: &mut Record, used_bytes: u64) {
    record.observe_disks(&[DiskUsage { used_bytes, total_bytes: 100, ..DiskUsage::default() }]);
}

fn run_for_disks(record: &mut Record, result: RunResult, succeeded: u64, now: u64) {
    record.start_disk_run(now);
    let batch = Some(batch_id("p", now, DISK_STEP));
    record.end_disk_run(Some(StepReport { result, succeeded, batch, ..StepReport::new(Step::Archive) }), now);
}

#[test]
fn disk_run_leaves_the_schedule_alone_but_gets_its_results_saved() {
    let mut record = limiting_disks(60);
    assert_eq!(run(&mut record, 0, &[], &[]), "verify archive save-results sweep");
    (1..=4).for_each(|now| run_for_disks(&mut record, RunResult::Ok, 1, now));
    assert_eq!(record.forget_old_runs(), ["policy_p_1_disk"]);
    assert_eq!(record.next_run(5), Some(HOUR_MS));
    assert_eq!(run(&mut record, HOUR_MS, &[], &[]), "verify archive save-results");
    assert_eq!(record.into_restored(0).max_disk_percent, Some(50));
}

#[test]
fn disk_runs_grow_only_while_the_disks_stay_above_the_threshold() {
    let mut record = limiting_disks(60);
    run_for_disks(&mut record, RunResult::Ok, 5, 1);
    let recordings = [60, 50, 60].map(|used_bytes| {
        observe(&mut record, used_bytes);
        record.disk_excess().map(|excess| excess.recordings)
    });
    assert_eq!(recordings, [Some(10), None, Some(0)]);
}

#[test]
fn lagging_replica_is_reported_as_the_fullest_but_starts_no_disk_run() {
    let mut record = limiting_disks(0);
    let disk =
        |used_bytes| DiskUsage { used_bytes, total_bytes: 100, live_bytes: used_bytes, spare_bytes: 0 };
    record.observe_disks(&[43, 89, 43].map(disk));
    assert_eq!(record.details(0).disk_used_percent, Some(89));
    assert_eq!(record.disk_excess(), None);
}

#[test]
fn disk_run_after_a_failure_ends_at_the_target() {
    let mut record = limiting_disks(45);
    assert!(!record.has_freed_enough());
    run_for_disks(&mut record, RunResult::Failed, 0, 1);
    let ends = [60, 46, 45].map(|used_bytes| {
        observe(&mut record, used_bytes);
        record.has_freed_enough()
    });
    assert_eq!(ends, [false, false, true]);
    record.observe_disks(&[]);
    assert!(!record.has_freed_enough());
}

#[test]
fn regular_run_does_not_hide_disks_that_cannot_be_freed() {
    let mut record = limiting_disks(60);
    run_for_disks(&mut record, RunResult::Failed, 0, 1);
    run(&mut record, 2, &[], &[]);
    let results = [60, 40].map(|used_bytes| {
        observe(&mut record, used_bytes);
        record.view(3).result
    });
    assert_eq!(results, [Some(RunResult::Failed), Some(RunResult::Ok)]);
}

#[test]
fn pausing_cancels_the_disk_run_and_prevents_the_next() {
    let mut record = limiting_disks(60);
    record.start_disk_run(1);
    record.set_paused(true, 2);
    record.start_disk_run(3);
    assert_eq!((record.current_disk_run(), record.disk_excess()), (None, None));
    assert_eq!(record.details(3).disk_runs[0].result, Some(RunResult::Cancelled));
}
