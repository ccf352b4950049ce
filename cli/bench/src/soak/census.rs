//! The census: records and replays many small guests, to measure how often a recording without a warning does not match.

mod boards;
mod case;
mod setup;
mod trial;

use super::driver::for_each_seed;
use crate::Rows;
use anyhow::{Context, Result};
use case::Case;
use heddle_cli::args::BenchSoak;
use heddle_proto::finding::shell_quote;
use setup::Setup;
use std::sync::Arc;
use std::time::Instant;
use trial::{Counts, Trial};

/// Runs the census, and adds its rows.
pub async fn run(command: &BenchSoak, rows: &mut Rows) -> Result<()> {
    let setup = Arc::new(Setup::new(&command.qemu).await?);
    let outcomes = for_each_seed(command, |seed| run_case(setup.clone(), command.clone(), seed)).await?;
    let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
    let sum = |count: fn(&Outcome) -> u64| outcomes.iter().map(count).sum::<u64>() as f64;
    let matches = sum(|outcome| outcome.is_match.into());
    rows.row("match", matches, "all small guests", command.boots.into(), "boots", ">= 0.999");
    let fallbacks = sum(|outcome| outcome.counts.fallbacks);
    rows.row("only from power-on", fallbacks, "matches", matches, "boots", "for information");
    let checked = sum(|outcome| outcome.counts.checked);
    rows.row(
        "wrong thread",
        sum(|outcome| outcome.counts.wrong_thread),
        "checked events",
        checked,
        "events",
        "<= 0",
    );
    Ok(())
}

struct Outcome {
    is_match: bool,
    counts: Counts,
}

/// Records and replays one guest, prints the result, and exports the recording unless it has matched.
async fn run_case(setup: Arc<Setup>, command: BenchSoak, seed: u64) -> Result<Outcome> {
    let case = Case::from_seed(seed, &setup.boards, setup.installations());
    let trial = Trial::new(&setup, &case).context("cannot prepare a guest's directory")?;
    let started_at = Instant::now();
    let mut counts = Counts::default();
    let result = trial.run(&mut counts).await;
    let matched = if counts.fallbacks == 0 { "match" } else { "match, but only from power-on" };
    let text = result.as_ref().map_or_else(|error| format!("FAILED: {error:#}"), |()| matched.into());
    let version = &setup.emulator(&case).version;
    eprintln!(
        "  {} (QEMU {version}, {case}; {:.1} s): {text}",
        case.name(),
        started_at.elapsed().as_secs_f64()
    );
    if result.is_err() {
        if let Err(error) = trial.export(&command.failures).await {
            eprintln!("    cannot export {}: {error:#}", case.name());
        }
        let builds =
            command.qemu.iter().map(|dir| format!(" --qemu {}", shell_quote(&dir.to_string_lossy())));
        let builds = String::from_iter(builds);
        eprintln!(
            "    to repeat this guest: heddle bench soak --part census --boots 1 --seed {seed}{builds}"
        );
    }
    Ok(Outcome { is_match: result.is_ok(), counts })
}
