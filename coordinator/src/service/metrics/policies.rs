//! Converts the view of a policy to the values of its metrics.

use super::{Metric, Point};
use heddle_proto::policy::{PolicySpec, Run, RunResult, Step};
use heddle_proto::view::PolicyDetails;

const STATES: [&str; 4] = ["waiting", "running", "paused", PolicyDetails::UNREADABLE];
const RESULTS: [RunResult; 4] = [RunResult::Ok, RunResult::Cancelled, RunResult::Failed, RunResult::Stopped];

/// Returns the values of all metrics of one policy.
pub(super) fn points(view: &PolicyDetails) -> Vec<Point> {
    let policy = &view.spec();
    let point = |metric, value| Point::new(metric, value).with("policy", &policy.name);
    let mut points = vec![point(Metric::PolicyInterval, policy.every_seconds)];
    for state in STATES {
        points.push(point(Metric::PolicyState, u64::from(view.state == state)).with("state", state));
    }
    for result in RESULTS {
        let is_last = view.result == Some(result);
        points.push(point(Metric::PolicyResult, u64::from(is_last)).with("result", result.as_str()));
    }
    if policy.archives() {
        points.push(point(Metric::ArchiveBacklog, view.archive_backlog));
    }
    for step in Step::ALL.into_iter().filter(|step| policy.has_step(*step)) {
        let time = |metric, unix_ms: u64| point(metric, unix_ms / 1000).with("step", step.as_str());
        let last_success = view.last_success_unix_ms.get(&step).copied();
        points.push(time(Metric::PolicySuccess, last_success.unwrap_or(0)));
        if is_in_every_run(policy, step) {
            let since = last_success.or_else(|| last_run_before_added(&view.runs, step));
            points.push(time(Metric::PolicyWaitingSince, since.unwrap_or(view.created_unix_ms)));
        }
    }
    points
}

/// Returns whether the step should succeed once in each of the policy's intervals.
fn is_in_every_run(policy: &PolicySpec, step: Step) -> bool {
    match step {
        Step::SaveResults | Step::Sweep | Step::VerifyBackup => false,
        Step::Compact => !policy.archives(),
        _ => true,
    }
}

/// Returns the end of the last run before a step that has never succeeded got its current settings. Such a run either
/// completed without the step, or backed up to another URL. Without this, a step that a user adds to an old policy
/// would be overdue at once.
fn last_run_before_added(runs: &[Run], step: Step) -> Option<u64> {
    let is_before = |run: &&Run| match run.steps.iter().find(|report| report.step == step) {
        Some(report) => report.result == RunResult::Ok,
        None => run.result == Some(RunResult::Ok),
    };
    runs.iter().rev().find(is_before)?.ended_unix_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::Record;
    use heddle_proto::policy::{Policy, StepReport};

    fn run(record: &mut Record, result: RunResult, seconds: u64) {
        record.start_run(0, seconds * 1000);
        while let Some(step) = record.current_run().and_then(|run| run.current_step) {
            record.end_step(StepReport { result, ..StepReport::new(step) }, seconds * 1000);
        }
    }

    fn backup_waits_since(record: &Record) -> u64 {
        let is_wanted = |point: &Point| {
            point.metric == Metric::PolicyWaitingSince && point.labels[1].value.as_str() == "backup"
        };
        points(&record.details(0)).into_iter().find(is_wanted).unwrap().value
    }

    #[test]
    fn step_waits_since_it_was_added_or_last_succeeded() {
        let policy =
            |url: Option<&str>| Policy { verify: true, backup: url.map(Into::into), ..Policy::default() };
        let mut failing = Record::new(policy(Some("file:/a")), 10_000);
        run(&mut failing, RunResult::Failed, 20);
        assert_eq!(backup_waits_since(&failing), 10);

        let mut record = Record::new(policy(None), 10_000);
        run(&mut record, RunResult::Ok, 20);
        record.set(policy(Some("file:/a")), 25_000);
        run(&mut record, RunResult::Failed, 30);
        assert_eq!(backup_waits_since(&record), 20);
        run(&mut record, RunResult::Ok, 40);
        record.set(policy(Some("file:/b")), 45_000);
        run(&mut record, RunResult::Failed, 50);
        assert_eq!(backup_waits_since(&record), 40);
    }
}
