//! `heddle diff batch A B` for batches that run guests: lists the problems that appeared and disappeared.

use crate::args::Format;
use crate::batch::result::{FinishedJob, JobOutput};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK};
use crate::output::{self, plain};
use anyhow::Result;
use heddle_coordinator_client::Follower;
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

#[derive(Serialize)]
struct Comparison {
    new: Vec<Problem>,
    gone: Vec<Problem>,
    same: usize,
}

/// Compares two batches that have ended. Exits with code 3 if the second batch has new problems.
pub async fn run(cluster: &Cluster, a: &str, b: &str, format: Format) -> Result<u8> {
    let (before, after) = (problems(cluster, a).await?, problems(cluster, b).await?);
    let only_in = |problems: &[Problem], others: &[Problem]| -> Vec<Problem> {
        let others: HashSet<_> = others.iter().map(|other| (&other.recording, &other.identity)).collect();
        let is_shared = |problem: &&Problem| others.contains(&(&problem.recording, &problem.identity));
        problems.iter().filter(|problem| !is_shared(problem)).cloned().collect()
    };
    let new = only_in(&after, &before);
    let comparison = Comparison { same: after.len() - new.len(), new, gone: only_in(&before, &after) };
    let Comparison { new, gone, same } = &comparison;
    if output::is_machine_readable(format) {
        output::value(format, &comparison)?;
    } else {
        for (heading, list) in [("new", new), ("gone", gone)] {
            for Problem { recording, reason, .. } in list {
                output::line(format!("{heading}: {}: {}", plain(recording), plain(reason)))?;
            }
        }
        output::line(format!("{} new, {} gone, {same} in both", new.len(), gone.len()))?;
    }
    Ok(if new.is_empty() { OK } else { DIVERGED })
}

async fn problems(cluster: &Cluster, batch: &str) -> Result<Vec<Problem>> {
    let (mut follower, mut problems) = (Follower::batch(&cluster.coordinator, batch), vec![]);
    while let Some(update) = follower.next().await? {
        for job in update.ended.iter().map(|job| FinishedJob::new(job, None)) {
            let problem = match &job.output {
                Ok(JobOutput::Ran(run)) => run.problem(),
                Ok(_) => None,
                Err(error) => Some((format!("could not be run: {error:#}"), String::new())),
            };
            problems.extend(problem.map(|(reason, identity)| Problem {
                recording: job.name,
                reason,
                identity,
            }));
        }
    }
    problems.sort_by(|a, b| a.recording.cmp(&b.recording));
    Ok(problems)
}
