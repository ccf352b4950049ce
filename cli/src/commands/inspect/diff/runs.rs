//! `heddle diff GOOD GOOD BAD`: shows what distinguishes a bad run from two good runs.

use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK};
use crate::output::{self, grouped, plain};
use crate::{local_replay, recordings};
use anyhow::{Context, Result};
use heddle_node::query::run_diff::{self, Line, Run, RunDiff};

/// The maximum number of functions in the text output.
const FUNCTIONS_SHOWN: usize = 20;

/// Replays and compares the three recordings. The exit code is 0 if nothing distinguishes the bad run, and 3 otherwise.
pub async fn run(cluster: &Cluster, [a, b, bad]: [&str; 3], format: Format) -> Result<u8> {
    let good = [&observe(cluster, a).await?, &observe(cluster, b).await?];
    let diff = run_diff::diff(good, &observe(cluster, bad).await?);
    match format {
        Format::Json | Format::Yaml => output::value(format, &diff)?,
        _ => print(&diff, &plain(bad))?,
    }
    Ok(if diff.equal { OK } else { DIVERGED })
}

async fn observe(cluster: &Cluster, name: &str) -> Result<Run> {
    let run = async {
        let recording = recordings::find(&cluster.store, name).await?;
        Run::observe(&local_replay::open_locally(cluster, &recording, &[])).await
    };
    run.await.with_context(|| format!("cannot replay {}", plain(name)))
}

fn print(diff: &RunDiff, bad: &str) -> Result<()> {
    if let Some(Line { line, text }) = &diff.only_bad {
        output::line(format!("only {bad} prints, in line {line}: {}", plain(text)))?;
    }
    if let Some(Line { text, .. }) = &diff.only_good {
        output::line(format!("{bad} never prints: {}", plain(text)))?;
    }
    if !diff.functions.is_empty() {
        let (shown, hidden) = diff.functions.split_at(diff.functions.len().min(FUNCTIONS_SHOWN));
        let more = if hidden.is_empty() { String::new() } else { format!(" and {} more", hidden.len()) };
        output::line(format!("only {bad} runs: {}{more}", plain(&shown.join(" "))))?;
    }
    if diff.equal {
        output::line(format!("no console line or function distinguishes {bad} from the good runs"))?;
    }
    let [a, b] = diff.instructions.good.map(grouped);
    output::line(format!("instructions: {a} and {b}; {bad}: {}", grouped(diff.instructions.bad)))
}
