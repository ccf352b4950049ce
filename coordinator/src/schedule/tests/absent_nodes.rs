//! Tests of work that waits for the first node.

use super::*;

const LIMIT_MS: u64 = 1000;

/// Returns a scheduler without nodes, with the single job `j` and a batch whose second entry and third, which is split,
/// need a build that no node will offer.
fn waiting() -> Scheduler {
    let mut single = scheduler(JobKind::Replay, 2).jobs.remove("j").unwrap();
    single.tasks.iter_mut().for_each(|task| task.is_queued = false);
    let mut s = Scheduler::new(100).with_node_wait(LIMIT_MS);
    s.submit(single);
    let entry =
        |build| v1::BatchEntry { recording: vec![1; 16].into(), build, against: build, ..Default::default() };
    let plan = v1::BatchPlan { id: "n".into(), kind: JobKind::Replay.into(), ..Default::default() };
    let builds = vec!["b".into(), "other".into()];
    let request = v1::BatchRequest { plan: Some(plan), builds, entries: [0, 1, 1].map(entry).into() };
    let mut batch = Batch::new(&[request], 0).unwrap();
    let split = batch.start_entry(2, Some(hunt::tasks(vec![Span::default(); 2]))).unwrap();
    s.submit_batch(batch, vec![(2, split)]);
    s.expire(1);
    s
}

fn failed(s: &Scheduler) -> Vec<&str> {
    s.jobs.values().filter(|job| job.state == JobState::Failed).map(|job| job.id.as_str()).collect()
}

#[test]
fn work_fails_if_no_node_arrives_in_time() {
    let mut s = waiting();
    s.expire(LIMIT_MS);
    assert!(s.waits_for_nodes(LIMIT_MS) && failed(&s).is_empty());
    assert_eq!(s.tasks().waiting, 6);
    s.expire(LIMIT_MS + 1);
    assert_eq!((failed(&s), s.tasks().waiting), (vec!["j", "n.000000", "n.000001", "n.000002"], 0));
    assert!(
        matches!(&s.jobs["j"].result, JobResult::Failed { error, .. } if error.contains("no node is running"))
    );
    assert_eq!(s.take_changed().batches[0].failed, 3);
}

#[test]
fn node_that_has_crashed_does_not_prolong_the_wait() {
    let mut s = waiting();
    s.handle_heartbeat(&heartbeat("one", &[]), 2);
    s.expire(LIMIT_MS + 1);
    assert_eq!((failed(&s).len(), s.tasks().waiting), (4, 0));
    assert!(
        matches!(&s.jobs["j"].result, JobResult::Failed { error, .. } if error.contains("stopped responding"))
    );
}

#[test]
fn only_work_that_the_new_nodes_cannot_run_fails() {
    let mut s = waiting();
    for (now, expected) in
        [(LIMIT_MS, vec![]), (LIMIT_MS + 99, vec![]), (LIMIT_MS + 100, vec!["n.000001", "n.000002"])]
    {
        s.handle_heartbeat(&heartbeat("one", &[]), now);
        s.expire(now);
        assert!(!s.waits_for_nodes(now));
        assert_eq!(failed(&s), expected);
    }
    assert_eq!(s.tasks().waiting, 3);
    // As without the option, work that has passed the check outlasts its nodes.
    s.handle_heartbeat(&v1::HeartbeatRequest { leaves: true, ..heartbeat("one", &[]) }, 2 * LIMIT_MS);
    s.expire(9 * LIMIT_MS);
    assert_eq!(s.tasks().waiting, 3);
    assert!(!Scheduler::new(100).waits_for_nodes(0));
}
