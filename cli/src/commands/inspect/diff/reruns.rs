//! `heddle diff batch A B` for batches that run guests: lists the problems that appeared and disappeared.

use super::comparison::Comparison;
use crate::args::Format;
use crate::catalog::recordings::Recording;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, UNEXPECTED, coded};
use crate::output::plain;
use crate::work::batch::hidden::SeenFailures;
use crate::work::batch::result::{FinishedJob, JobOutput};
use anyhow::Result;
use heddle_coordinator_client::Follower;
use heddle_proto::v1;
use heddle_proto::wire::BatchState;
use serde::Serialize;
use std::collections::HashSet;

/// A guest that failed, could not be run, or printed something else than in its original run.
#[derive(Clone, Serialize)]
struct Problem {
    /// The name of the recording.
    recording: String,
    reason: String,
    /// The part of the reason that is the same whenever the problem recurs.
    #[serde(skip)]
    identity: String,
}

/// The outcome of one batch.
#[derive(Default)]
struct Results {
    problems: Vec<Problem>,
    /// The names of the guests that ran to their end.
    finished: HashSet<String>,
    is_cancelled: bool,
}

impl Results {
    async fn fetch(cluster: &Cluster, batch: &str) -> Result<Results> {
        let mut follower = Follower::batch(&cluster.coordinator, batch);
        let mut results = Results::default();
        let mut failures = SeenFailures::default();
        let mut row = v1::BatchRow::default();
        while let Some(update) = follower.next().await? {
            update.ended.iter().for_each(|job| failures.add(job));
            row = update.batch.unwrap_or(row);
            for job in update.ended.iter().map(|job| FinishedJob::new(job, None)) {
                let problem = match &job.output {
                    _ if job.is_cancelled() => None,
                    Ok(JobOutput::Ran(run)) => {
                        results.finished.insert(job.name.clone());
                        run.problem().map(|(reason, identity)| Problem {
                            recording: job.name,
                            reason,
                            identity,
                        })
                    }
                    Ok(_) => None,
                    Err(error) => {
                        let row = cluster.store.get(job.id).await.ok();
                        let source = row.and_then(|row| Recording::from_row(row).ok());
                        let recording = source.map_or(job.name, |source| source.manifest.name);
                        Some(Problem {
                            recording,
                            reason: format!("could not be run: {error:#}"),
                            identity: String::new(),
                        })
                    }
                };
                results.problems.extend(problem);
            }
        }
        if let Some(hidden) = failures.hidden_in(&row) {
            return Err(coded(UNEXPECTED, format!("cannot compare {batch}: {}", hidden.text)));
        }
        results.is_cancelled = row.state == BatchState::Cancelled;
        results.problems.sort_by(|a, b| a.recording.cmp(&b.recording));
        Ok(results)
    }

    /// Returns the problems that `other` does not have.
    fn without(&self, other: &Results) -> Vec<Problem> {
        let others: HashSet<_> =
            other.problems.iter().map(|other| (&other.recording, &other.identity)).collect();
        let is_shared = |problem: &&Problem| others.contains(&(&problem.recording, &problem.identity));
        self.problems.iter().filter(|problem| !is_shared(problem)).cloned().collect()
    }
}

/// Compares two batches that have ended. Exits with code 3 if the second batch has new problems.
pub async fn run(cluster: &Cluster, a: &str, b: &str, format: Format) -> Result<u8> {
    let before = Results::fetch(cluster, a).await?;
    let after = Results::fetch(cluster, b).await?;
    let new = after.without(&before);
    let (gone, untested): (Vec<_>, Vec<_>) =
        before.without(&after).into_iter().partition(|problem| after.finished.contains(&problem.recording));
    for Problem { recording, .. } in untested {
        eprintln!("heddle: warning: {} had a problem in {a}, and has no result in {b}", plain(&recording));
    }
    let comparison = Comparison { same: after.problems.len() - new.len(), new, gone };
    comparison
        .print(format, |problem| format!(" {}: {}", plain(&problem.recording), plain(&problem.reason)))?;
    Ok(match () {
        () if !comparison.new.is_empty() => DIVERGED,
        () if after.is_cancelled => UNEXPECTED,
        () => OK,
    })
}
