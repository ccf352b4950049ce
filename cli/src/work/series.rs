//! Verifies and describes the runs of `record --repeat`, in the same way for this machine and for a cluster.

use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::output::{self, counted, plain};
use crate::process::signals::shutdown_signal;
use crate::work::verification::{self, Verified};
use anyhow::anyhow;
use heddle_proto::RecordingId;
use serde::Serialize;

/// The result of verifying one run.
#[derive(Serialize)]
pub struct RunVerification {
    recording: String,
    id: RecordingId,
    #[serde(flatten)]
    verified: Verified,
}

impl RunVerification {
    /// Returns 0 if the run's recording is verified, and otherwise the exit code for its verdict.
    pub fn exit_code(&self) -> u8 {
        self.verified.exit_code()
    }
}

/// Verifies the recordings of some runs, given by name and id, and prints the outcome.
pub async fn verify(
    cluster: &Cluster,
    runs: Vec<(String, RecordingId)>,
    format: Format,
) -> Vec<RunVerification> {
    let mut verdicts = vec![];
    let verifying = async {
        // A job would wait minutes for a node to appear. Recording itself needs no node, so a cluster may have none.
        if !runs.is_empty() && crate::catalog::listing::lacks_nodes(cluster).await.unwrap_or(false) {
            verdicts.resize(
                runs.len(),
                Verified::failed(&anyhow!("the cluster has no worker node to replay it")),
            );
            return;
        }
        // Submit all jobs before waiting for any, so that they run in parallel.
        let mut started = vec![];
        for (_, id) in &runs {
            started.push(verification::start(cluster, *id).await);
        }
        for started in started {
            verdicts.push(
                async { started?.finish().await }.await.unwrap_or_else(|error| Verified::failed(&error)),
            );
        }
    };
    tokio::select! {
        () = verifying => {}
        () = shutdown_signal() => {}
    }
    verdicts.resize(runs.len(), Verified::failed(&anyhow!("the verification was interrupted")));
    let results = runs.into_iter().zip(verdicts).map(|((recording, id), verified)| RunVerification {
        recording,
        id,
        verified,
    });
    let results: Vec<RunVerification> = results.collect();
    if !output::is_machine_readable(format) {
        let (good, bad): (Vec<_>, Vec<_>) = results.iter().partition(|result| result.exit_code() == OK);
        for result in bad {
            eprintln!("{}: {}", plain(&result.recording), plain(&result.verified.to_string()));
        }
        if !good.is_empty() {
            eprintln!("verified {} by replay", counted(good.len(), "recording"));
        }
    }
    results
}

/// Describes how much the runs of a series differed from each other.
pub fn variety(runs: usize, distinct: usize, first_seed: Option<u64>) -> String {
    let schedule = first_seed.map_or("no chaos scheduling".into(), |seed| format!("--chaos={seed}"));
    let mut text = format!("{} ({schedule})", counted(distinct, "distinct execution"));
    if runs > 1 && distinct == 1 {
        text += "; nothing varied, so the repeats tested no more than one run does";
    } else if distinct > 0 && distinct * 2 < runs {
        text += &format!(
            "; {} of the runs only repeated an earlier one, so they tested nothing new",
            runs - distinct
        );
    }
    text
}

/// Returns the lowest failure rate that `passes` different executions without a failure rule out, at 95 % confidence.
pub fn excluded_failure_rate(passes: usize) -> f64 {
    1.0 - 0.05_f64.powf(1.0 / passes as f64)
}

/// Returns the command with which to find the cause of a failed run, given the passing runs.
pub fn cause_command(passed: &[String], failed: &str) -> String {
    let failed = output::quoted(failed);
    match passed {
        [a, b, ..] => format!("heddle diff {} {} {failed}", output::quoted(a), output::quoted(b)),
        _ => format!("heddle query {failed} races"),
    }
}

/// Returns the line that introduces the result of [`cause_command`].
pub fn find_cause(command: &str) -> String {
    let is_diff = command.starts_with("heddle diff");
    format!(
        "{}: {command}",
        if is_diff { "to find the cause" } else { "to look for a race, as no two recordings passed" }
    )
}

/// Returns the line with the command that shows where the tasks of a failed run wait.
pub fn explain_hang(failed: &str) -> String {
    format!("if Linux or an RTOS hung: heddle state {} --tasks", output::quoted(failed))
}

/// Returns the option that repeats a run's schedule, to append to a line about the run.
pub fn seed_suffix(seed: Option<u64>) -> String {
    seed.map_or_else(String::new, |seed| format!(" (--chaos={seed})"))
}
