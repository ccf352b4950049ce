//! Tests of batch validation and of the rows that store a batch's results.

use super::*;

pub(crate) fn request(jobs: u32) -> v1::BatchRequest {
    let entry = |number: u32| v1::BatchEntry {
        recording: vec![number as u8; 16].into(),
        instructions: 10,
        ..Default::default()
    };
    v1::BatchRequest {
        plan: Some(v1::BatchPlan { id: "b".into(), kind: JobKind::Replay.into(), ..Default::default() }),
        builds: vec!["builtin-1".into()],
        entries: (0..jobs).map(entry).collect(),
    }
}

#[test]
fn results_are_stored_in_rows_of_fifty_and_restored() {
    let mut batch = Batch::new(&[request(120)], 7).unwrap();
    let mut kept: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    // End the jobs in reverse order, and leave entry 60 waiting.
    for number in (0..120).rev().filter(|number| *number != 60) {
        let mut job = batch.start_entry(number, None).unwrap();
        job.outcome = if number == 3 { JobOutcome::Diverged } else { JobOutcome::Match }.into();
        batch.end(number, &job);
        batch.end(number, &job);
        kept.extend(batch.take_changed().into_iter().map(|(key, jobs)| (key, encode_results(&jobs))));
    }
    assert_eq!(kept.len(), 3);
    assert_eq!(batch.open.keys().copied().collect::<Vec<_>>(), [1], "full rows must be dropped from memory");
    assert_eq!((batch.row.matched, batch.row.diverged, batch.is_over()), (118, 1, false));
    assert_eq!(batch.ended_after(117), [1, 0]);

    let mut again = Batch::new(&[request(120)], 7).unwrap();
    for (row, value) in (0..).zip(kept.values()) {
        again.restore(row, decode_results(value).unwrap());
    }
    assert_eq!(again.row, batch.row);
    assert_eq!(again.waiting().map(|entry| entry.number).collect::<Vec<_>>(), [60]);
    let last = again.start_entry(60, None).unwrap();
    assert!(again.start_entry(60, None).is_none());
    again.end(60, &last);
    assert!(again.is_over());
    assert_eq!(again.row.failed, 1);
    assert_eq!(again.take_changed()[0].0, "batch-results/b/000001");
}

#[test]
fn rejects_invalid_batch() {
    let refused = |invalid: v1::BatchRequest| Batch::new(&[invalid], 0).err();
    assert_eq!(refused(v1::BatchRequest { plan: None, ..request(1) }), Some(InvalidBatch::NoPlan));
    assert_eq!(refused(request(0)), Some(InvalidBatch::Count));
    assert_eq!(refused(v1::BatchRequest { builds: vec![], ..request(2) }), Some(InvalidBatch::Entry(0)));
    let plan = v1::BatchPlan { kind: "x".into(), ..Default::default() };
    assert_eq!(
        refused(v1::BatchRequest { plan: Some(plan), ..request(1) }),
        Some(InvalidBatch::Kind("x".into()))
    );
}

#[test]
fn job_id_round_trips() {
    assert_eq!(parse_job_id(&job_id("batch-7f", 1_234_567)), Some(("batch-7f", 1_234_567)));
    assert_eq!((parse_job_id("replay-7f"), parse_job_id("a.b")), (None, None));
    assert_eq!(row_and_index(101), (2, 1));
}
