//! Compares executions: two logs, or a bad run with good ones.

mod interleavings;
pub mod logs;
mod runs;

use crate::execution::Execution;
use crate::{profile, symbols};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::finding::escape_controls;
use heddle_proto::query::Coverage;
use heddle_proto::query::race::{Race, RaceKind};
use heddle_proto::question::run_diff::RunDiff;
use interleavings::Interleavings;
use runs::ObservedRun;

/// Two good runs and a bad one.
#[derive(Clone, Copy)]
pub struct Comparison<'a> {
    /// The good runs.
    pub good: [&'a Execution; 2],
    /// The bad run.
    pub bad: &'a Execution,
    /// Whether to replay the three at the same time, which needs the memory of all.
    pub is_parallel: bool,
}

/// The behaviour of a run, and whether that includes its code.
struct Observation {
    run: ObservedRun,
    has_code: bool,
    note: Option<String>,
}

impl Comparison<'_> {
    /// Returns the console lines and the code that only the bad run has, and notes on what was not compared.
    #[boxed]
    pub async fn console_and_code(&self) -> Result<(RunDiff, Vec<String>)> {
        let [a, b, mut bad] = self.join([self.good[0], self.good[1], self.bad].map(observe)).await?;
        let mut notes = Vec::from_iter([&a, &b, &bad].into_iter().filter_map(|run| run.note.clone()));
        // All code would count as unique to the bad run if the good runs had no names for it.
        if bad.has_code && !(a.has_code && b.has_code) {
            notes.push(
                "the code is not compared, because a good run has no symbols; add them with --symbols".into(),
            );
            bad.run.forget_code();
        }
        let symbols = symbols::load(self.bad).await?;
        notes.extend(symbols.notes.clone());
        Ok((runs::diff([&a.run, &b.run], &bad.run, &symbols.table), notes))
    }

    /// Returns the races and interrupted places that only the bad run has, the most suspicious first, and a note.
    #[boxed]
    pub async fn interleavings(&self, failure_icount: u64) -> Result<(Vec<Race>, Option<String>)> {
        let ends = [(self.good[0], u64::MAX), (self.good[1], u64::MAX), (self.bad, failure_icount)];
        let [a, b, bad] = self.join(ends.map(|(run, until)| Interleavings::observe(run, until))).await?;
        let has_races = bad.has_races();
        let unique = bad.without(&[a, b], failure_icount);
        let note = (has_races && unique.iter().all(|race| race.kind == RaceKind::Interrupt)).then(|| {
            format!(
                "the failed run has races that a good run has too; list them with `heddle query {} races`",
                self.bad.manifest.id.short()
            )
        });
        Ok((unique, note))
    }

    async fn join<T>(&self, [a, b, bad]: [impl Future<Output = Result<T>>; 3]) -> Result<[T; 3]> {
        let results = match self.is_parallel {
            true => tokio::join!(a, b, bad),
            false => (Ok(a.await?), Ok(b.await?), bad.await),
        };
        if !self.good.iter().all(|good| good.is_complete()) {
            self.bad.mark_incomplete();
        }
        Ok([results.0?, results.1?, results.2?])
    }
}

async fn observe(execution: &Execution) -> Result<Observation> {
    let name = escape_controls(&execution.manifest.name);
    let observe = async {
        let mut note = None;
        let profile = match symbols::load(execution).await?.table.is_empty() {
            true => None,
            false => match profile::whole(execution, Coverage::Executed).await {
                // The consoles can still be compared on a QEMU without plugins.
                Err(error) if execution.replayer.is_unsupported(&error) => {
                    note = Some(format!("cannot profile {name}: {error:#}"));
                    None
                }
                profile => Some(profile?),
            },
        };
        let has_code = profile.is_some();
        let run = ObservedRun::observe(execution, profile.unwrap_or_default()).await?;
        anyhow::Ok(Observation { run, has_code, note })
    };
    observe.await.with_context(|| format!("cannot replay {name} ({})", execution.manifest.id.short()))
}
