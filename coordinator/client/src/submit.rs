//! Submits a job or a batch to the coordinator.

use crate::{Connection, Entry, Error, Follower, Request, Result, backoff, retry};
use heddle_link::channel::is_transient;
use heddle_proto::v1;
use std::cmp::Reverse;

/// The maximum number of batch entries in one gRPC message.
const ENTRIES_PER_MESSAGE: usize = 8192;

/// Submits a job or a batch, and returns a follower that yields its results.
///
/// Transient errors are retried for up to a minute. The work continues on the cluster if the follower is dropped.
pub async fn submit(coordinator: &Connection, request: Request) -> Result<Follower> {
    match request {
        Request::Job(job) => {
            let send = || async { coordinator.clone().submit(job.clone()).await.map_err(Error::Coordinator) };
            retry(backoff(), is_transient, send).await?;
            Ok(Follower::job(coordinator, &job.id))
        }
        Request::Batch(plan, entries) => {
            let messages = batch_messages(&plan, entries);
            let send = || async {
                let stream = tokio_stream::iter(messages.clone());
                coordinator.clone().submit_batch(stream).await.map_err(Error::Coordinator)
            };
            retry(backoff(), is_transient, send).await?;
            Ok(Follower::batch(coordinator, &plan.id))
        }
    }
}

/// Splits a batch into gRPC messages. Only the first message carries the plan. Each build name is sent once, in the
/// first message that uses it, and entries refer to builds by index.
pub fn batch_messages(plan: &v1::BatchPlan, mut entries: Vec<Entry>) -> Vec<v1::BatchRequest> {
    // The coordinator starts the longest recordings first, and stores the results of adjacent entries in one
    // row. Sorting by length therefore makes the jobs that share a row finish at about the same time.
    entries.sort_by_key(|entry| Reverse(entry.instructions));
    let mut builds: Vec<String> = vec![];
    let mut messages = vec![];
    for entries in entries.chunks(ENTRIES_PER_MESSAGE) {
        let builds_sent = builds.len();
        let mut build_index = |build: &String| {
            let index = builds.iter().position(|known| known == build).unwrap_or_else(|| {
                builds.push(build.clone());
                builds.len() - 1
            });
            index as u32
        };
        let entries = entries.iter().map(|entry| v1::BatchEntry {
            recording: entry.recording.to_vec().into(),
            build: build_index(&entry.build),
            against: build_index(&entry.against),
            instructions: entry.instructions,
            can_split: entry.can_split,
            files: entry.files,
        });
        let entries = entries.collect();
        let plan = messages.is_empty().then(|| plan.clone());
        messages.push(v1::BatchRequest { plan, builds: builds[builds_sent..].to_vec(), entries });
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::RecordingId;

    #[test]
    fn large_batch_sends_its_plan_and_each_build_once() {
        let entry = |instructions| Entry {
            recording: RecordingId::default(),
            build: "recorded".into(),
            against: if instructions == 0 { "candidate" } else { "recorded" }.into(),
            instructions,
            can_split: false,
            files: 0,
        };
        let entries = (0..=ENTRIES_PER_MESSAGE as u64).map(entry).collect();
        let [first, second] = &batch_messages(&v1::BatchPlan::default(), entries)[..] else {
            panic!("expected two messages")
        };
        assert!(first.plan.is_some() && second.plan.is_none());
        assert_eq!(first.builds, ["recorded"]);
        assert_eq!(second.builds, ["candidate"]);
        assert_eq!(first.entries[0].instructions, ENTRIES_PER_MESSAGE as u64);
        assert_eq!((second.entries[0].build, second.entries[0].against), (0, 1));
    }
}
