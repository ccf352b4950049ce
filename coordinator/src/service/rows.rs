//! Converts jobs and tasks to the protobuf rows that clients receive.

use crate::work::job::{Job, Task, TaskState};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{v1, wire};
use prost::Message as _;

/// The size limit of a page of jobs. The row that exceeds the limit is still included, and ends the page.
const PAGE_BYTES: usize = 1 << 20;

/// Converts a job to its protobuf row.
pub(crate) fn job_row(job: &Job) -> v1::JobRow {
    let mut row = v1::JobRow {
        id: job.id.clone(),
        kind: job.kind.into(),
        recording: job.recording.to_vec().into(),
        state: job.state.into(),
        against: job.against.clone(),
        tasks: task_rows(job),
        outcome: job.outcome.clone(),
        result: serde_json::to_vec(&job.result).unwrap_or_default().into(),
        created_unix_ms: job.created_unix_ms,
        ended_unix_ms: job.ended_unix_ms,
        phase: job.phase.into(),
        batch: job.batch.clone(),
    };
    if let Some(judgement) = &job.judgement {
        judgement.attach_to(&mut row);
    }
    row
}

/// Returns a reply with as many of the rows as fit in one page.
pub(crate) fn page(rows: impl Iterator<Item = v1::JobRow>) -> v1::JobsReply {
    let mut jobs = vec![];
    let mut bytes = 0;
    for row in rows {
        if bytes > PAGE_BYTES {
            return v1::JobsReply { jobs, more: true };
        }
        bytes += row.encoded_len();
        jobs.push(row);
    }
    v1::JobsReply { jobs, more: false }
}

/// Returns the rows of a job's tasks. A task that several spans were merged into takes their place.
fn task_rows(job: &Job) -> Vec<v1::TaskRow> {
    let tasks = job.tasks.iter().enumerate().filter(|(_, task)| !task.is_merged);
    let mut rows = Vec::from_iter(tasks.map(|(index, task)| task_row(index, task)));
    if rows.len() < job.tasks.len() {
        rows.sort_by_key(|row| (row.what != wire::Phase::Spans, row.to_icount));
    }
    rows
}

fn task_row(index: usize, task: &Task) -> v1::TaskRow {
    // Report the span's original start. `task.span` starts later if a node that shut down has replayed part
    // of the span.
    let from_icount = match (&task.result, &task.handed_off) {
        (Some(TaskResult::Replay(verdict)), _) => verdict.from.icount,
        (_, Some(before)) => before.from.icount,
        _ => task.span.from_icount,
    };
    v1::TaskRow {
        index: index as u32,
        state: match task.state {
            TaskState::Waiting => wire::TaskState::Waiting,
            TaskState::Leased { .. } => wire::TaskState::Leased,
            TaskState::Done if task.is_disputed => wire::TaskState::Disputed,
            TaskState::Done => wire::TaskState::Done,
            TaskState::Dropped => wire::TaskState::Dropped,
        }
        .into(),
        from_icount,
        to_icount: task.span.from_icount + task.span.instructions,
        node: task.node.clone(),
        attempt: task.attempt,
        verdict: task
            .result
            .as_ref()
            .map(|result| {
                heddle_proto::report::Explanation::encode_result(result, task.explanation.as_deref())
            })
            .unwrap_or_default()
            .into(),
        elapsed_us: task.elapsed_us,
        what: task.phase.into(),
        snapshot_fault: task.snapshot_fault().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ends_after_the_row_that_fills_it() {
        let row = |bytes: usize| v1::JobRow { id: "j".repeat(bytes), ..Default::default() };
        for (rows, count, more) in [
            (vec![], 0, false),
            (vec![row(PAGE_BYTES * 3)], 1, false),
            (vec![row(PAGE_BYTES * 3), row(1)], 1, true),
            (vec![row(PAGE_BYTES / 2), row(PAGE_BYTES / 2), row(1), row(1)], 2, true),
            (vec![row(1), row(1), row(1)], 3, false),
        ] {
            let reply = page(rows.into_iter());
            assert_eq!((reply.jobs.len(), reply.more), (count, more));
        }
    }
}
