//! Tests of leases, retries, conflicting results and the end of batches.

mod absent_nodes;
mod verdicts;

use super::*;
use crate::work::job::FAILURES_MAX;
use crate::work::job::{Span, Target};
use crate::work::spec::Submission;
use heddle_proto::run::{GuestPlan, Keep, Recorded};
use heddle_proto::verdict::{DivergenceKind, Outcome, Proof, Side, Verdict};
use heddle_proto::{Divergence, Hash, Position, RecordingId};

fn scheduler(kind: JobKind, spans: u64) -> Scheduler {
    scheduler_for_build("b", kind, spans)
}

fn scheduler_for_build(build: &str, kind: JobKind, spans: u64) -> Scheduler {
    let mut scheduler = Scheduler::new(100);
    let span = |i| Span { from_icount: i * 10, to_icount: i * 10 + 10, instructions: 10, ..Span::default() };
    scheduler.submit(Job {
        cut_at: None,
        batch: String::new(),
        user: String::new(),
        priority: 0,
        rank: 0,
        files: 0,
        id: "j".into(),
        kind,
        recording: RecordingId::default(),
        build: build.into(),
        against: build.into(),
        waived: Default::default(),
        min_compared: Default::default(),
        from_icount: 0,
        until: None,
        side_b: vec![],
        snapshots: 0,
        state: JobState::Running,
        phase: Phase::Spans,
        tasks: hunt::tasks((0..spans).map(span).collect()),
        outcome: String::new(),
        result: JobResult::Nothing,
        judgement: None,
        created_unix_ms: 0,
        ended_unix_ms: 0,
    });
    scheduler
}

fn verdict(digest: u8) -> Verdict {
    Verdict {
        outcome: Outcome::Match,
        from: Position::default(),
        to: Position::default(),
        instructions: 10,
        events: 0,
        role_checked: 0,
        role_mismatches: 0,
        checkpoints: Default::default(),
        digest: Some(Hash([digest; 32])),
        coverage: String::new(),
        proof: Proof::Spans,
    }
}

fn report(task: &v1::Task, node: &str, digest: u8) -> v1::ReportRequest {
    v1::ReportRequest {
        node: node.into(),
        job: task.job.clone(),
        index: task.index,
        attempt: task.attempt,
        verdict: serde_json::to_vec(&TaskResult::Replay(verdict(digest))).unwrap().into(),
        ..Default::default()
    }
}

fn lease(s: &mut Scheduler, node: &str, builds: &[String], epoch: u64, now: u64) -> Option<v1::Task> {
    let request = v1::LeaseRequest { node: node.into(), builds: builds.to_vec(), ..Default::default() };
    s.lease(&request, epoch, now).pop()
}

fn builds() -> Vec<String> {
    vec!["b".into()]
}

fn diverged_at(event: u64) -> Verdict {
    let side = || Side { what: "a check".into(), role: None, icount: 5 };
    let divergence = Divergence {
        kind: DivergenceKind::WrongKind,
        position: Position { icount: 5, event },
        expected: side(),
        found: side(),
        last_good: Position::default(),
        pc: 0,
        hart: None,
        device: None,
    };
    Verdict { outcome: Outcome::Diverged(Box::new(divergence)), ..verdict(1) }
}

#[test]
fn divergence_after_a_snapshot_is_checked_from_power_on() {
    let builds = ["qemu-b".to_string()];
    let encode = |verdict: Verdict| {
        prost::bytes::Bytes::from(serde_json::to_vec(&TaskResult::Replay(verdict)).unwrap())
    };
    for (second, outcome, from) in
        [(verdict(1), "match", 0), (diverged_at(7), "diverged", 10), (diverged_at(3), "diverged", 0)]
    {
        let mut s = scheduler_for_build(&builds[0], JobKind::Replay, 2);
        let first = lease(&mut s, "one", &builds, 1, 0).unwrap();
        let last = lease(&mut s, "one", &builds, 1, 0).unwrap();
        assert!(s.handle_report(&report(&first, "one", 1)));
        let found = v1::ReportRequest { verdict: encode(diverged_at(7)), ..report(&last, "one", 1) };
        assert!(s.handle_report(&found));
        assert_eq!(s.jobs["j"].state, JobState::Running);
        let again = lease(&mut s, "two", &builds, 1, 0).unwrap();
        let span = again.span.clone().unwrap();
        assert_eq!((span.from_icount, span.to_icount, again.index), (0, 20, 1));
        assert!(!s.handle_report(&found), "a repeated report must not count again");
        let second = encode(second);
        assert!(s.handle_report(&v1::ReportRequest { verdict: second.clone(), ..report(&again, "two", 1) }));
        // Only a divergence at a new position has to be repeated.
        let repeat = lease(&mut s, "one", &builds, 1, 0);
        assert_eq!(repeat.is_some(), (outcome, from) == ("diverged", 0));
        if let Some(repeat) = repeat {
            assert!(s.handle_report(&v1::ReportRequest { verdict: second, ..report(&repeat, "one", 1) }));
        }
        let job = &s.jobs["j"];
        assert_eq!((job.outcome.as_str(), job.tasks[1].span.from_icount), (outcome, from));
        assert!(!s.handle_report(&found) && !s.nodes["one"].is_quarantined);
    }
}

#[test]
fn expired_lease_is_reassigned() {
    let mut s = scheduler(JobKind::Replay, 1);
    let first = lease(&mut s, "one", &builds(), 1, 0).unwrap();
    assert!(lease(&mut s, "two", &builds(), 1, 50).is_none());
    let beat =
        v1::HeartbeatRequest { node: "one".into(), running: vec!["j/0/1".into()], ..Default::default() };
    assert!(s.handle_heartbeat(&beat, 90).is_empty());
    s.expire(150);
    assert!(lease(&mut s, "two", &builds(), 1, 150).is_none(), "the heartbeat must have renewed the lease");
    s.expire(190);
    let second = lease(&mut s, "two", &builds(), 1, 190).unwrap();
    assert_eq!(second.attempt, 2);
    assert_eq!(s.handle_heartbeat(&beat, 200), vec!["j/0/1"], "the first node must abandon the task");
    assert!(s.handle_report(&report(&second, "two", 1)));
    assert_eq!(s.jobs["j"].state, JobState::Done);
    assert_eq!(s.jobs["j"].outcome, "match");
    assert!(!s.handle_report(&report(&first, "one", 1)), "the task's second result must be ignored");
    assert!(!s.jobs["j"].tasks[0].is_disputed);
}

#[test]
fn conflicting_digest_disputes_the_task_and_quarantines_the_node() {
    let mut s = scheduler(JobKind::Replay, 1);
    let beat = |name: &str| v1::HeartbeatRequest { node: name.into(), ..Default::default() };
    s.handle_heartbeat(&beat("one"), 0);
    s.handle_heartbeat(&beat("two"), 0);
    let first = lease(&mut s, "one", &builds(), 1, 0).unwrap();
    s.expire(200);
    let second = lease(&mut s, "two", &builds(), 1, 200).unwrap();
    assert!(s.handle_report(&report(&second, "two", 1)));
    assert!(s.handle_report(&report(&second, "two", 1)), "a repeated report must be acknowledged again");
    s.handle_report(&report(&first, "one", 2));
    assert!(s.jobs["j"].tasks[0].is_disputed);
    assert!(s.nodes["one"].is_quarantined);
}

#[test]
fn leases_require_the_build_and_fault_builds_match_by_prefix() {
    let mut s = scheduler(JobKind::Replay, 1);
    assert!(lease(&mut s, "one", &["c".into()], 1, 0).is_none());
    assert!(offers(&["b+flip".into()], "b+flip:3:x1:2"));
    assert!(!offers(&["b".into()], "b+flip:3:x1:2"));
}

#[test]
fn a_task_that_always_fails_fails_its_job() {
    for incompatible in [false, true] {
        let mut s = scheduler(JobKind::Replay, 2);
        for _ in 0..FAILURES_MAX {
            let task = lease(&mut s, "one", &builds(), 1, 0).unwrap();
            let mut failed = report(&task, "one", 1);
            failed.error = "no such block".into();
            failed.incompatible = incompatible;
            s.handle_report(&failed);
        }
        assert_eq!(s.jobs["j"].state, JobState::Failed);
        let reason = JobResult::Failed { error: "no such block".into(), incompatible };
        assert_eq!(s.jobs["j"].result, reason);
    }
}

#[test]
fn error_after_a_divergence_is_ignored() {
    let diverged = serde_json::to_vec(&TaskResult::Replay(diverged_at(0))).unwrap();
    for (kind, first_diverges) in
        [(JobKind::Replay, true), (JobKind::Replay, false), (JobKind::Hunt, true), (JobKind::Hunt, false)]
    {
        let mut s = scheduler(kind, 3);
        let first = lease(&mut s, "one", &builds(), 1, 0).unwrap();
        let last = lease(&mut s, "one", &builds(), 1, 0).unwrap();
        for attempt in 0..FAILURES_MAX {
            let failed = v1::ReportRequest { error: "no such block".into(), ..report(&last, "one", 1) };
            s.handle_report(&v1::ReportRequest { attempt: last.attempt + attempt, ..failed });
            let next = lease(&mut s, "one", &builds(), 1, 0).unwrap();
            let is_given_up = attempt + 1 == FAILURES_MAX;
            assert_eq!(
                next.index,
                if is_given_up { 2 } else { last.index },
                "the task must not be retried beyond the limit"
            );
        }
        assert_eq!(s.jobs["j"].state, JobState::Running);
        let mut report = report(&first, "one", 1);
        if first_diverges {
            report.verdict = diverged.clone().into();
        }
        s.handle_report(&report);
        let job = &s.jobs["j"];
        assert_eq!(job.state == JobState::Failed, !first_diverges);
        assert_eq!(job.tasks[1].state, TaskState::Dropped);
        assert_eq!(job.phase == Phase::Repeat, kind == JobKind::Hunt && first_diverges);
    }
}

fn heartbeat(node: &str, running: &[&str]) -> v1::HeartbeatRequest {
    let running = running.iter().map(|key| key.to_string()).collect();
    v1::HeartbeatRequest { node: node.into(), builds: builds(), running, ..Default::default() }
}

#[test]
fn node_regains_an_expired_lease_that_was_not_reassigned() {
    let mut s = scheduler(JobKind::Replay, 1);
    lease(&mut s, "one", &builds(), 1, 0).unwrap();
    s.expire(100);
    assert_eq!(s.jobs["j"].tasks[0].state, TaskState::Waiting);
    assert_eq!(
        s.handle_heartbeat(&heartbeat("two", &["j/0/1"]), 101),
        vec!["j/0/1"],
        "node two must not hold the lease"
    );
    assert!(s.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 110).is_empty());
    assert!(lease(&mut s, "two", &builds(), 1, 120).is_none());
    assert_eq!(s.jobs["j"].tasks[0].expired_leases, 0);

    // A new coordinator gives the lease a full lease period, even before it has received a heartbeat from the
    // node.
    let jobs: Vec<Job> = s.jobs.values().cloned().collect();
    let mut next = Scheduler::new(100);
    next.take_over(jobs, 10_000);
    next.expire(10_099);
    assert!(next.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 10_099).is_empty());
    next.expire(10_149);
    next.expire(10_198);
    assert!(lease(&mut next, "two", &builds(), 2, 10_198).is_none());
    next.expire(10_199);
    assert_eq!(lease(&mut next, "two", &builds(), 2, 10_199).unwrap().attempt, 2);
}

#[test]
fn regained_lease_is_written() {
    let mut s = scheduler(JobKind::Replay, 1);
    lease(&mut s, "one", &builds(), 1, 0).unwrap();
    s.expire(100);
    assert_eq!(s.take_changed().jobs[0].tasks[0].state, TaskState::Waiting);
    s.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 110);
    assert_eq!(s.take_changed().jobs[0].tasks[0].state, s.jobs["j"].tasks[0].state);
    s.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 120);
    assert!(s.take_changed().jobs.is_empty(), "an ordinary renewal must not be written");
}

#[test]
fn paused_coordinator_expires_no_leases() {
    let mut s = scheduler(JobKind::Replay, 1);
    s.expire(1);
    lease(&mut s, "one", &builds(), 1, 1).unwrap();
    s.expire(90_000);
    assert!(lease(&mut s, "two", &builds(), 1, 90_000).is_none());
    assert_eq!(s.jobs["j"].tasks[0].expired_leases, 0);
    s.expire(90_050);
    s.expire(90_100);
    assert!(lease(&mut s, "two", &builds(), 1, 90_100).is_some());
}

#[test]
fn delayed_heartbeat_still_renews_the_lease() {
    let mut s = scheduler(JobKind::Replay, 1);
    s.expire(25);
    lease(&mut s, "one", &builds(), 1, 0).unwrap();
    // The node's heartbeats were sent in time, but are processed only after the check for expired leases.
    s.expire(101);
    assert!(lease(&mut s, "two", &builds(), 1, 101).is_none());
    assert!(s.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 102).is_empty());
}

#[test]
fn heartbeat_in_flight_does_not_renew_a_failed_attempt() {
    let mut s = scheduler(JobKind::Replay, 1);
    let task = lease(&mut s, "one", &builds(), 1, 0).unwrap();
    s.handle_report(&v1::ReportRequest { error: "no such block".into(), ..report(&task, "one", 1) });
    assert_eq!(s.handle_heartbeat(&heartbeat("one", &["j/0/1"]), 6), vec!["j/0/1"]);
    // A repeated report of the failure does not count as a second failure.
    assert!(
        !s.handle_report(&v1::ReportRequest { error: "no such block".into(), ..report(&task, "one", 1) })
    );
    assert_eq!(s.jobs["j"].tasks[0].failures, 1);
    assert!(lease(&mut s, "two", &builds(), 1, 7).is_some());
}

#[test]
fn repeated_lease_expiry_fails_the_job_and_drops_its_tasks() {
    let mut s = scheduler(JobKind::Replay, 2);
    s.handle_heartbeat(&heartbeat("one", &[]), 0);
    s.handle_heartbeat(&heartbeat("two", &[]), 0);
    let other = lease(&mut s, "one", &builds(), 1, 0).unwrap();
    let key = format!("j/{}/{}", other.index, other.attempt);
    let mut now = 0;
    for expiry in 0..EXPIRED_LEASES_MAX {
        let node = ["two", "one"][expiry as usize % 2];
        assert_eq!(s.jobs["j"].state, JobState::Running);
        assert!(lease(&mut s, node, &builds(), 1, now).is_some(), "{expiry}");
        s.expire(now + 50);
        now += 100;
        s.handle_heartbeat(&heartbeat("one", &[&key]), now);
        s.handle_heartbeat(&heartbeat("two", &[]), now);
        s.expire(now);
    }
    assert_eq!(s.jobs["j"].state, JobState::Failed);
    let JobResult::Failed { error, .. } = &s.jobs["j"].result else { panic!("the failed job has no error") };
    assert!(error.contains("lease on a task expired"), "{error}");
    assert!(s.jobs["j"].tasks.iter().all(Task::has_ended));
    assert_eq!(
        s.handle_heartbeat(&heartbeat("one", &[&key]), now),
        vec![key],
        "the node must abandon the task"
    );
}

#[test]
fn builds_are_offered_only_if_one_healthy_node_has_all() {
    let mut s = scheduler(JobKind::Replay, 1);
    let offering =
        |name: &str, build: &str| v1::HeartbeatRequest { builds: vec![build.into()], ..heartbeat(name, &[]) };
    s.handle_heartbeat(&offering("one", "b"), 0);
    s.handle_heartbeat(&offering("two", "c"), 0);
    assert!(s.is_offered(&["b"]) && s.is_offered(&["c"]) && !s.is_offered(&["b", "c"]));
    assert!(s.explain_unoffered("b", "b+flip:3:x1:2").contains("--allow-fault-injection"));
    assert!(!s.explain_unoffered("b", "d+flip:3:x1:2").contains("--allow-fault-injection"));
    assert!(s.explain_unoffered("b", "brought:qemu-d").contains("--allow-emulators"));
    s.nodes.get_mut("one").unwrap().is_quarantined = true;
    assert!(!s.is_offered(&["b"]));
}

#[test]
fn build_that_a_node_could_fetch_is_not_installed() {
    let mut s = scheduler(JobKind::Replay, 1);
    let builds = vec![BROUGHT.into(), "qemu-a".into()];
    s.handle_heartbeat(&v1::HeartbeatRequest { builds, ..heartbeat("one", &[]) }, 0);
    assert!(s.is_installed("qemu-a"));
    assert!(s.is_offered(&["qemu-b"]) && !s.is_installed("qemu-b"));
}

#[test]
fn stopping_node_releases_its_leases() {
    let mut s = scheduler(JobKind::Replay, 1);
    lease(&mut s, "one", &builds(), 1, 0).unwrap();
    assert!(lease(&mut s, "two", &builds(), 1, 1).is_none());
    let leaves = v1::HeartbeatRequest { leaves: true, ..heartbeat("one", &["j/0/1"]) };
    assert!(s.handle_heartbeat(&leaves, 2).is_empty());
    assert_eq!(lease(&mut s, "two", &builds(), 1, 3).unwrap().attempt, 2);
    assert_eq!(s.jobs["j"].tasks[0].expired_leases, 0);
    // A repeated shutdown notice does not affect the lease that another node now holds.
    s.handle_heartbeat(&leaves, 4);
    assert!(lease(&mut s, "three", &builds(), 1, 5).is_none());
}

#[test]
fn next_node_resumes_from_the_handoff() {
    let mut s = scheduler(JobKind::Replay, 1);
    lease(&mut s, "one", &builds(), 1, 0).unwrap();
    let part = |from: u64, to: u64| Verdict {
        from: Position { icount: from, event: from },
        to: Position { icount: to, event: to },
        instructions: to - from,
        ..verdict(1)
    };
    let handoff = v1::GivenBack {
        task: "j/0/1".into(),
        verdict: serde_json::to_vec(&part(0, 4)).unwrap().into(),
        snapshot_root: vec![7; 32].into(),
        icount: 4,
        event: 4,
    };
    let leaves = v1::HeartbeatRequest { leaves: true, given_back: vec![handoff], ..heartbeat("one", &[]) };
    s.handle_heartbeat(&leaves, 2);
    let task = lease(&mut s, "two", &builds(), 1, 3).unwrap();
    let span = task.span.clone().unwrap();
    assert_eq!((span.from_icount, span.from_event, span.snapshot_root.len()), (4, 4, 32));
    // A repeated handoff changes nothing.
    s.handle_heartbeat(&leaves, 4);
    let rest = serde_json::to_vec(&TaskResult::Replay(part(4, 10))).unwrap().into();
    assert!(s.handle_report(&v1::ReportRequest { verdict: rest, ..report(&task, "two", 1) }));
    let Some(TaskResult::Replay(whole)) = &s.jobs["j"].tasks[0].result else {
        panic!("the task has no verdict")
    };
    assert_eq!((whole.from.icount, whole.to.icount, whole.instructions), (0, 10, 10));
}

#[test]
fn single_jobs_are_leased_by_priority_and_shared_between_users() {
    let mut s = Scheduler::new(100);
    for (id, user, priority) in [("a1", "ann", 0), ("a2", "ann", 0), ("b1", "bob", 0), ("urgent", "cid", 5)] {
        let request =
            v1::SubmitRequest { kind: "replay".into(), user: user.into(), priority, ..Default::default() };
        let submission = Submission::from_request(&request).unwrap();
        let target = Target { build: "b".into(), against: "b".into(), ..Target::default() };
        s.submit(Job::new(id.into(), &submission, target, plan::whole(&submission.spec, 10), 0));
    }
    let order: Vec<String> = (0..4).map(|_| lease(&mut s, "one", &builds(), 1, 0).unwrap().job).collect();
    assert_eq!(order, ["urgent", "a1", "b1", "a2"]);
}

/// Runs a batch of three replays until the first one has diverged.
fn batch_with_a_divergence(failures: u32) -> (Scheduler, v1::BatchRequest) {
    let entry = v1::BatchEntry { recording: vec![1; 16].into(), instructions: 10, ..Default::default() };
    let plan = v1::BatchPlan { id: "n".into(), kind: JobKind::Replay.into(), failures, ..Default::default() };
    let request = v1::BatchRequest { plan: Some(plan), builds: builds(), entries: vec![entry; 3] };
    let mut s = Scheduler::new(100);
    s.submit_batch(Batch::new(std::slice::from_ref(&request), 0).unwrap(), vec![]);
    for _replay_and_repeat in 0..2 {
        let task = lease(&mut s, "one", &builds(), 1, 0).unwrap();
        let verdict = serde_json::to_vec(&TaskResult::Replay(diverged_at(3))).unwrap().into();
        assert!(s.handle_report(&v1::ReportRequest { verdict, ..report(&task, "one", 1) }));
    }
    (s, request)
}

#[test]
fn batch_ends_only_after_its_findings() {
    let (mut s, _) = batch_with_a_divergence(0);
    assert!(s.take_changed().to_hunt.is_empty() && !s.may_hunt("n"));
    while let Some(task) = lease(&mut s, "one", &builds(), 1, 0) {
        s.handle_report(&report(&task, "one", 1));
    }
    let changes = s.take_changed();
    let record = Hunting { final_state: BatchState::Done, is_cancelled: false };
    assert_eq!((changes.to_hunt.len(), changes.batches.len()), (1, 0));
    assert_eq!(changes.hunting, [("n".to_string(), Some(record))]);
    assert!(s.may_hunt("n") && s.batches["n"].running_row().state == BatchState::Running);

    s.cancel_batch("n");
    let changes = s.take_changed();
    assert_eq!(changes.hunting, [("n".to_string(), Some(Hunting { is_cancelled: true, ..record }))]);
    assert!(changes.to_hunt.is_empty() && !s.may_hunt("n"));

    s.finish_hunting("n");
    let changes = s.take_changed();
    assert_eq!(changes.hunting, [("n".to_string(), None)]);
    assert_eq!(
        (changes.batches[0].state.as_str(), changes.batches[0].diverged, s.batches.len()),
        ("done", 1, 0)
    );
}

#[test]
fn stopped_batch_resumes_hunting_but_not_replaying() {
    for is_cancelled in [false, true] {
        let (mut s, request) = batch_with_a_divergence(u32::from(!is_cancelled));
        if is_cancelled {
            assert_eq!(s.cancel_batch("n"), 2);
        }
        let changes = s.take_changed();
        let mut batch = Batch::new(&[request], 0).unwrap();
        batch.restore(0, batch::decode_results(&batch::encode_results(&changes.results[0].1)).unwrap());
        batch.resume_hunting(changes.hunting[0].1.unwrap());
        let mut next = Scheduler::new(100);
        next.take_over_batch(batch, vec![], 0);
        assert_eq!(next.handle_heartbeat(&heartbeat("one", &["n.000001/0/1"]), 1), ["n.000001/0/1"]);
        assert_eq!(
            (next.take_changed().to_hunt.len(), next.tasks()),
            (1, TaskCounts { waiting: 0, leased: 0 })
        );
        assert_eq!(next.may_hunt("n"), !is_cancelled);
        next.finish_hunting("n");
        assert!(next.take_changed().batches[0].state == BatchState::Cancelled);
    }
}

/// Leases the next run of a guest and reports it twice. Returns the changes that result.
fn finish_run(s: &mut Scheduler, has_failed: bool) -> Changes {
    let request = v1::LeaseRequest { node: "one".into(), builds: builds(), tasks: 1, ..Default::default() };
    let task = s.lease(&request, 0, 1000).pop().unwrap();
    assert_eq!(serde_json::from_slice::<GuestPlan>(&task.guest).unwrap().keep, Keep::All);
    let run = Recorded { is_kept: true, failure: has_failed.then(|| "panic".into()), ..Recorded::default() };
    let verdict = serde_json::to_vec(&TaskResult::Recorded(run)).unwrap().into();
    let report = v1::ReportRequest { verdict, ..report(&task, "one", 1) };
    assert!(s.handle_report(&report));
    s.handle_report(&report);
    let changes = s.take_changed();
    assert!(changes.surplus_runs.iter().all(|run| run.job == task.job) && changes.surplus_runs.len() <= 1);
    changes
}

#[test]
fn keep_policy_selects_the_same_runs_with_and_without_failovers() {
    // `F` is a failed run, `p` a passing run, and `-` a passing run that is deleted.
    for (keep, expected) in [(Keep::Fail, "pp-FF-Fp-"), (Keep::FirstGood, "Fp-F-"), (Keep::All, "pppFp")] {
        for fails_over in [false, true] {
            let guest = serde_json::to_vec(&GuestPlan { keep, ..GuestPlan::default() }).unwrap().into();
            let plan =
                v1::BatchPlan { id: "n".into(), kind: JobKind::Record.into(), guest, ..Default::default() };
            let entry = v1::BatchEntry { recording: vec![1; 16].into(), ..Default::default() };
            let entries = vec![entry; expected.len()];
            let mut requests = [v1::BatchRequest { plan: Some(plan), builds: builds(), entries }];
            let batch = Batch::new(&requests, 0).unwrap();
            requests[0].plan = Some(batch.plan().clone());
            let mut s = Scheduler::new(100);
            s.submit_batch(batch, vec![]);
            for (number, run) in expected.chars().enumerate() {
                let changes = finish_run(&mut s, run == 'F');
                assert_eq!(changes.surplus_runs.len(), usize::from(run == '-'), "{keep:?}, run {number}");
                if fails_over {
                    let mut batch = Batch::new(&requests, 0).unwrap();
                    let stored = batch::encode_results(&changes.results[0].1);
                    batch.restore(0, batch::decode_results(&stored).unwrap());
                    s = Scheduler::new(100);
                    s.take_over_batch(batch, vec![], 0);
                    s.expire(1000);
                }
            }
        }
    }
}

#[test]
fn cancelled_batch_ends_as_cancelled_even_if_all_entries_have_started() {
    for started in 0..=2 {
        let (mut s, _) = batch_with_a_divergence(0);
        for _ in 0..started {
            lease(&mut s, "one", &builds(), 1, 0).unwrap();
        }
        assert_eq!(s.cancel_batch("n"), 2);
        assert_eq!(s.take_changed().to_hunt.len(), 1);
        s.finish_hunting("n");
        assert_eq!(s.take_changed().batches[0].state, "cancelled", "{started} started");
    }
}

#[test]
fn two_batches_never_archive_one_recording_at_the_same_time() {
    use heddle_coordinator_client::{Entry, JobSpec, Work, batch_messages};
    use heddle_proto::archive::{ARCHIVER, ArchiveStep};
    let mut s = Scheduler::new(100);
    for id in ["a", "b"] {
        let plan =
            Work::new(JobSpec::Archive(ArchiveStep::Push { keeps_here: false })).batch_plan(String::new());
        let entries = [1, 2].map(|number| Entry::for_archive_by_id(RecordingId([number; 16])));
        let messages = batch_messages(&v1::BatchPlan { id: id.into(), ..plan }, entries.into());
        s.submit_batch(Batch::new(&messages, 0).unwrap(), vec![]);
    }
    let next = |s: &mut Scheduler| lease(s, "one", &[ARCHIVER.into()], 1, 0);
    let tasks = [(); 2].map(|()| next(&mut s).unwrap());
    assert_ne!(tasks[0].recording, tasks[1].recording);
    assert_eq!(next(&mut s), None);
    s.handle_report(&report(&tasks[0], "one", 1));
    assert_eq!(next(&mut s).unwrap().recording, tasks[0].recording);
}
