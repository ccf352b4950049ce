//! Commands, gRPC, Helm values and metrics: this version offers everything that a release offered.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_tests::surface::{self, RELEASES, assert_kept, released};
use heddle_tests::{page, program, root, run, three_replicas, until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

#[test]
fn commands_and_flags_are_kept() {
    assert_kept("commands.txt", &surface::commands());
}

#[test]
fn released_commands_need_no_new_arguments() {
    let now = surface::required();
    surface::write_list("required.txt", &now);
    for release in RELEASES {
        let commands = released(release, "commands.txt").unwrap();
        let before = released(release, "required.txt").unwrap();
        let is_released =
            |line: &&String| line.rsplit_once(' ').is_some_and(|(command, _)| commands.contains(command));
        let new: Vec<&String> = now.difference(&before).filter(is_released).collect();
        assert!(new.is_empty(), "commands of {release} now need these arguments: {new:?}");
    }
}

#[test]
fn grpc_methods_and_fields_are_kept() {
    assert_kept("grpc.txt", &surface::grpc());
}

/// Adds a line for each property of a JSON schema, with its type or with each of its choices.
fn add_values(path: &str, schema: &Value, whole: &Value, lines: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        return add_values(path, whole.pointer(&reference[1..]).unwrap(), whole, lines);
    }
    lines.extend(schema["type"].as_str().map(|kind| format!("{path} {kind}")));
    lines.extend(schema["enum"].as_array().into_iter().flatten().map(|choice| format!("{path} = {choice}")));
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        add_values(&format!("{path}.{name}"), property, whole, lines);
    }
}

/// `tests/chart` also renders the chart with each release's `values.yaml`.
#[test]
fn helm_values_are_kept() {
    let schema = std::fs::read(root().join("helm/heddle/values.schema.json")).unwrap();
    let schema: Value = serde_json::from_slice(&schema).unwrap();
    let mut lines = BTreeSet::new();
    add_values(".Values", &schema, &schema, &mut lines);
    assert_kept("helm.txt", &lines);
}

/// Adds the string literals of the form `"heddle.NAME"` in each `metrics.rs` below `dir`.
fn add_instruments(dir: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            add_instruments(&path, names);
        } else if path.file_name().is_some_and(|name| name == "metrics.rs") {
            let source = std::fs::read_to_string(path).unwrap();
            names.extend(source.split('"').filter(|text| text.starts_with("heddle.")).map(String::from));
        }
    }
}

/// Reads the metric names from the source code, because a running cluster exports some metrics only in rare
/// states.
#[test]
fn otlp_metric_names_are_kept() {
    let mut names = BTreeSet::new();
    for dir in ["coordinator", "node", "proto", "storage"] {
        add_instruments(&root().join(dir), &mut names);
    }
    assert_kept("metrics-otlp.txt", &names);
}

/// Returns a line for the type of each of Heddle's metrics, and one for each label of each series.
fn prometheus_lines(page: &str) -> Vec<String> {
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(String::from);
    let labelled = page.lines().filter_map(|line| line.split_once('}')?.0.split_once('{'));
    let labels = labelled.flat_map(|(name, labels)| {
        labels.split(',').filter_map(move |label| Some(format!("{name} label {}", label.split_once('=')?.0)))
    });
    types.chain(labels).filter(|line| line.starts_with("heddle_")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_metrics_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let config = LocalConfig { replicas: 1, nodes: 1, ..three_replicas(dir.path()) };
    let cluster = LocalCluster::start(config).await.unwrap();
    let heddle =
        |line: &str| run(Command::new(program()).arg("--cluster").arg(dir.path()).args(line.split(' ')), b"");
    heddle("record builtin --name guest --on-cluster --until order").expect(0);
    heddle("replay -l name=guest").expect(0);
    heddle("replay guest --against +flip:5000000:x2:20").expect(3);
    let node = heddle("get nodes -o json").expect(0).json()[0]["address"].as_str().unwrap().to_string();
    let components = [cluster.file().replicas[0].clone(), cluster.file().coordinator, node];

    // Gauges appear when their component next updates them.
    let wanted: BTreeSet<String> =
        RELEASES.iter().filter_map(|release| released(release, "metrics.txt")).flatten().collect();
    let mut last_missing = vec![];
    let now = until("all released metrics", async || {
        let mut now = BTreeSet::new();
        for url in &components {
            now.extend(prometheus_lines(&page(&format!("{url}/metrics"), None).await.1));
        }
        let missing: Vec<String> = wanted.difference(&now).cloned().collect();
        if missing != last_missing {
            eprintln!("missing metrics: {missing:?}");
            last_missing = missing;
        }
        last_missing.is_empty().then_some(now)
    })
    .await;
    assert_kept("metrics.txt", &now);
    cluster.stop().await;
}
