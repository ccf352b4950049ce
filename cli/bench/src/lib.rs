//! The benchmarks of `heddle bench`. Each figure is a ratio to a baseline that is measured in the same run.
//!
//! The benchmarks are a separate program, which `heddle` executes, so that users do not have to build the
//! clients for etcd and NATS. The names of rows and baselines appear in the JSON output, so they must stay
//! the same between releases.
#![forbid(unsafe_code)]

pub mod archive;
mod archived;
mod boot;
mod cost;
mod exec;
pub mod fleet;
mod growth;
pub mod machine;
mod night;
mod peers;
pub mod qemu;
mod query;
pub mod soak;
pub mod store;
mod store_load;
pub mod verify;
mod web;

use anyhow::Result;
use cost::{median, quartiles};
use heddle_cli::args::Format;
use heddle_cli::args::{Args, Bench, Command};
use heddle_cli::exit::{USAGE, coded};
use heddle_cli::local::{DEFAULT_SHARDS, LocalCluster, LocalConfig};
use heddle_cli::output::table::{self, Column, Row, column};
use heddle_cli::output::{self, plain};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Runs the benchmark that the command line names.
pub async fn run(args: Args) -> Result<u8> {
    // The variable would slow down only those guests that run in other processes, which would distort the ratios.
    if args.interpret {
        return Err(coded(
            USAGE,
            "unset HEDDLE_INTERPRET, because each benchmark chooses whether to use the JIT",
        ));
    }
    if heddle().parent().is_some_and(|dir| dir.ends_with("debug")) {
        eprintln!("heddle: warning: this build is not fully optimized; use `cargo run --release -- bench`");
    }
    match args.command {
        Command::Bench(Bench::Machine(command)) => {
            machine::machine(command, args.cluster.as_deref(), args.output).await
        }
        Command::Bench(Bench::Qemu(command)) => qemu::qemu(command, args.output).await,
        Command::Bench(Bench::Store(command)) => store::store(command, args.output).await,
        Command::Bench(Bench::Archive(command)) => archive::archive(command, args.output).await,
        Command::Bench(Bench::Fleet(command)) => fleet::fleet(command, args.output).await,
        Command::Bench(Bench::Soak(command)) => soak::soak(command, args.output).await,
        Command::Bench(Bench::Exec(command)) => exec::exec(&command, args.output),
        Command::Bench(Bench::Verify(command)) => verify::verify(command, args.output).await,
        Command::Bench(Bench::Query(command)) => query::query(command, args.output).await,
        _ => Err(coded(USAGE, "heddle-bench runs only `heddle bench`; use heddle for other commands")),
    }
}

/// Returns the path of the `heddle` program to measure, which is in the same directory as this program.
fn heddle() -> PathBuf {
    std::env::current_exe().map_or_else(|_| "heddle".into(), |program| program.with_file_name("heddle"))
}

/// One measurement. The numbers and the unit are `None` if the measurement was skipped.
#[derive(Default, Serialize)]
struct Measurement {
    name: String,
    /// Heddle's value.
    ours: Option<f64>,
    /// The name of the baseline.
    peer: String,
    /// The baseline's value.
    peer_value: Option<f64>,
    unit: Option<String>,
    ratio: Option<f64>,
    target: String,
    /// Whether the ratio meets the target, or `None` if the target has no bound.
    holds: Option<bool>,
    /// The reason why the measurement was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// Heddle's value and the baseline's value in each pair of runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pairs: Option<Vec<(f64, f64)>>,
    /// The lower and upper quartiles of the pairs' ratios.
    #[serde(rename = "half_between", skip_serializing_if = "Option::is_none")]
    quartiles: Option<(f64, f64)>,
}

impl Row for Measurement {
    const COLUMNS: &[Column<Self>] = &[
        column("", |row| row.name.clone()),
        column("OURS", |row| match row.ours {
            Some(value) => format!("{value:.2} {}", row.unit.as_deref().unwrap_or_default()),
            None => plain(row.reason.as_deref().unwrap_or_default()),
        }),
        column("BASELINE", |row| match row.peer_value {
            Some(value) => format!("{}: {value:.2}", row.peer),
            None => row.peer.clone(),
        }),
        column("RATIO", |row| row.ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()),
        column("TARGET", |row| {
            format!("{}{}", row.target, if row.holds == Some(false) { " missed" } else { "" })
        }),
    ];
}

/// The JSON and YAML output of a benchmark.
#[derive(Serialize)]
struct Report<'a> {
    bench: &'a str,
    rows: &'a [Measurement],
}

/// The results of a benchmark, one row per measurement.
#[derive(Default)]
pub struct Rows(Vec<Measurement>);

impl Rows {
    /// Adds a row that compares Heddle's value with the baseline `peer`. If `target` starts with `<=` or
    /// `>=`, the row also records whether the ratio meets that bound.
    pub fn row(&mut self, name: &str, ours: f64, peer: &str, peer_value: f64, unit: &str, target: &str) {
        self.push_row(name, (ours, peer_value), ours / peer_value.max(1e-9), peer, unit, target);
    }

    fn push_row(
        &mut self,
        name: &str,
        (ours, peer_value): (f64, f64),
        ratio: f64,
        peer: &str,
        unit: &str,
        target: &str,
    ) {
        let bound = target.split_whitespace().nth(1).and_then(|bound| bound.parse::<f64>().ok());
        let holds = bound.map(|bound| if target.starts_with("<=") { ratio <= bound } else { ratio >= bound });
        eprintln!("  {name}: {ours:.2} {unit}, {peer} {peer_value:.2}: {ratio:.2} ({target})");
        self.0.push(Measurement {
            name: name.into(),
            ours: Some(ours),
            peer: peer.into(),
            peer_value: Some(peer_value),
            unit: Some(unit.into()),
            ratio: Some(ratio),
            target: target.into(),
            holds,
            ..Measurement::default()
        });
    }

    /// Adds a row for a measurement that was repeated several times. Each pair holds Heddle's value and the
    /// baseline's value from two runs that executed at the same time or back to back.
    ///
    /// The row reports Heddle's median, the baseline's median, and the median of the pairs' ratios. It also
    /// lists all pairs and the quartiles of the ratios, which show how noisy the result is.
    pub fn pairs(&mut self, name: &str, pairs: &[(f64, f64)], peer: &str, unit: &str, target: &str) {
        let (ours, theirs): (Vec<f64>, Vec<f64>) = pairs.iter().copied().unzip();
        let ratios: Vec<f64> = pairs.iter().map(|(ours, theirs)| ours / theirs.max(1e-9)).collect();
        let half = quartiles(ratios.clone());
        self.push_row(name, (median(ours), median(theirs)), median(ratios), peer, unit, target);
        let part = if pairs.len() < 5 { "the range" } else { "the middle half" };
        eprintln!("    {part} of {} ratios is {:.3} to {:.3}", pairs.len(), half.0, half.1);
        if let Some(row) = self.0.last_mut() {
            row.pairs = Some(pairs.to_vec());
            row.quartiles = Some(half);
        }
    }

    /// Adds a row for a measurement that was skipped, with the reason.
    pub fn skipped(&mut self, name: &str, peer: &str, target: &str, reason: &str) {
        eprintln!("  {name}: {peer}: {reason}");
        self.0.push(Measurement {
            name: name.into(),
            peer: peer.into(),
            target: target.into(),
            reason: Some(reason.into()),
            ..Measurement::default()
        });
    }

    /// Returns whether any row misses its target.
    pub fn has_missed_target(&self) -> bool {
        self.0.iter().any(|row| row.holds == Some(false))
    }

    /// Prints all rows.
    pub fn print(self, bench: &str, format: Format) -> Result<()> {
        match format {
            Format::Json | Format::Yaml => output::value(format, &Report { bench, rows: &self.0 }),
            _ => table::list(format, &self.0),
        }
    }
}

/// Returns the configuration of a cluster with three replicas, a coordinator and `nodes` nodes, each in its
/// own process.
fn cluster_config(dir: &Path, nodes: u64) -> LocalConfig {
    LocalConfig {
        program: heddle(),
        dir: dir.into(),
        replicas: 3,
        nodes,
        slots: 1,
        lease_ms: 20_000,
        allows_fault_injection: false,
        emulators: None,
        qemu: vec![],
        shards: DEFAULT_SHARDS,
        tls: None,
        environment: BTreeMap::new(),
    }
}

async fn start_cluster(dir: &Path, nodes: u64) -> Result<LocalCluster> {
    LocalCluster::start(cluster_config(dir, nodes)).await
}
