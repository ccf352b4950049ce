//! The benchmarks of `heddle bench`. Each figure is a ratio to a baseline that is measured in the same run.
//!
//! They are a separate program, which `heddle` executes, so that users do not have to build the baselines'
//! clients.
//! The names of rows and baselines appear in the JSON output, so they stay the same between releases.
#![forbid(unsafe_code)]

pub mod archive;
mod cost;
pub mod fleet;
mod growth;
pub mod machine;
mod night;
mod peers;
pub mod qemu;
pub mod store;

use anyhow::Result;
use cost::{median, quartiles};
use heddle_cli::args::Format;
use heddle_cli::args::{Args, Bench, Command};
use heddle_cli::exit::{USAGE, coded};
use heddle_cli::local::{DEFAULT_SHARDS, LocalCluster, LocalConfig};
use heddle_cli::output;
use heddle_cli::output::Column;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Runs the benchmark that the command line names.
pub async fn run(args: Args) -> Result<u8> {
    match args.command {
        Command::Bench(Bench::Machine(command)) => {
            machine::machine(command, args.cluster.as_deref(), args.output).await
        }
        Command::Bench(Bench::Qemu(command)) => qemu::qemu(command, args.output).await,
        Command::Bench(Bench::Store(command)) => store::store(command, args.output).await,
        Command::Bench(Bench::Archive(command)) => archive::archive(command, args.output).await,
        Command::Bench(Bench::Fleet(command)) => fleet::fleet(command, args.output).await,
        _ => Err(coded(USAGE, "heddle-bench runs only `heddle bench`; use heddle for other commands")),
    }
}

/// Returns the path of the `heddle` program to measure, which is in the same directory as this program.
fn heddle() -> PathBuf {
    std::env::current_exe().map_or_else(|_| "heddle".into(), |program| program.with_file_name("heddle"))
}

const COLUMNS: [Column; 5] = [
    Column("", "name", false),
    Column("OURS", "ours", false),
    Column("BASELINE", "peer", false),
    Column("RATIO", "ratio", false),
    Column("TARGET", "target", false),
];

/// Formats a result for the table, with units and a note if the target was missed.
fn table_row(row: &Value) -> Value {
    let number = |key: &str| row[key].as_f64().map(|value| format!("{value:.2}"));
    let unit = row["unit"].as_str().unwrap_or_default();
    let peer = row["peer"].as_str().unwrap_or_default();
    let missed = if row["holds"] == false { " missed" } else { "" };
    json!({
        "name": row["name"],
        "ours": number("ours").map_or_else(|| row["reason"].clone(), |value| format!("{value} {unit}").into()),
        "peer": number("peer_value").map_or_else(|| peer.into(), |value| format!("{peer}: {value}")),
        "ratio": number("ratio"),
        "target": format!("{}{missed}", row["target"].as_str().unwrap_or_default()),
    })
}

/// The results of a benchmark, one row per measurement.
#[derive(Default)]
pub struct Rows(Vec<Value>);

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
        self.0.push(json!({
            "name": name, "ours": ours, "peer": peer, "peer_value": peer_value, "unit": unit,
            "ratio": ratio, "target": target, "holds": holds,
        }));
    }

    /// Adds a row for pairs of runs that executed concurrently, with the median of each side and the median
    /// ratio. The row also lists all pairs and the quartiles of their ratios, which show how noisy the result
    /// is.
    pub fn pairs(&mut self, name: &str, pairs: &[(f64, f64)], peer: &str, unit: &str, target: &str) {
        let (ours, theirs): (Vec<f64>, Vec<f64>) = pairs.iter().copied().unzip();
        let ratios: Vec<f64> = pairs.iter().map(|(ours, theirs)| ours / theirs.max(1e-9)).collect();
        let half = quartiles(ratios.clone());
        self.push_row(name, (median(ours), median(theirs)), median(ratios), peer, unit, target);
        eprintln!("    the middle half of {} ratios is between {:.3} and {:.3}", pairs.len(), half.0, half.1);
        if let Some(row) = self.0.last_mut() {
            (row["pairs"], row["half_between"]) = (json!(pairs), json!([half.0, half.1]));
        }
    }

    /// Adds a row for a measurement that was skipped, with the reason.
    pub fn skipped(&mut self, name: &str, peer: &str, target: &str, reason: &str) {
        eprintln!("  {name}: {peer}: {reason}");
        self.0.push(json!({
            "name": name, "ours": null, "peer": peer, "peer_value": null, "unit": null,
            "ratio": null, "target": target, "holds": null, "reason": reason,
        }));
    }

    /// Prints all rows.
    pub fn print(self, bench: &str, format: Format) -> Result<()> {
        let value = json!({ "bench": bench, "rows": self.0 });
        match format {
            Format::Json | Format::Yaml => output::value(format, &value),
            _ => output::rows(format, &COLUMNS, &self.0.iter().map(table_row).collect::<Vec<_>>()),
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
