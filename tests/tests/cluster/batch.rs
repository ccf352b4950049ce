//! Tests selecting, replaying, reporting and cancelling batches, and recording one guest repeatedly.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_tests::{CommandOutput, program, run, three_replicas, until};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

async fn heddle(cluster: &Path, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(program());
    command.arg("--cluster").arg(cluster).args(args);
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

fn lines(output: &CommandOutput) -> Vec<Value> {
    output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_selection_is_replayed_as_one_batch() {
    let dir = TempDir::new().unwrap();
    let config = LocalConfig { nodes: 2, allows_fault_injection: true, ..three_replicas(dir.path()) };
    let cluster = LocalCluster::start(config).await.unwrap();
    let heddle = async |args: &[&str]| heddle(dir.path(), args).await;
    for (name, suite) in [("a", "nightly"), ("b", "nightly"), ("c", "nightly"), ("d", "weekly")] {
        let label = format!("suite={suite}");
        heddle(&["record", "builtin", "--name", name, "--label", &label]).await.expect(0);
    }
    let names = |output: CommandOutput| -> Vec<String> { output.out.lines().map(String::from).collect() };
    let selected =
        heddle(&["get", "recordings", "-o", "name", "-l", "suite=nightly,name notin (b),age<1h"]).await;
    assert_eq!(names(selected.expect(0)), ["a", "c"]);
    heddle(&["replay", "-l", "suite=yearly"]).await.expect(4);
    heddle(&["replay", "nothing", "--bisect"]).await.expect(125);
    heddle(&["replay", "-l", "suite of nightly"]).await.expect(2);
    let output = heddle(&["replay", "-l", "suite=nightly", "--dry-run", "-o", "name"]).await.expect(0);
    assert_eq!(names(output), ["a", "b", "c"]);

    let report = dir.path().join("report.xml");
    let report_at = ["--junit", report.to_str().unwrap()];
    let output =
        heddle(&[&["replay", "-l", "suite=nightly", "-o", "json"][..], &report_at].concat()).await.expect(0);
    let results = lines(&output);
    assert_eq!(results.len(), 4, "expected one line per recording and a summary: {}", output.out);
    assert!(results[..3].iter().all(|result| result["verdict"] == "match"), "{}", output.out);
    assert_eq!((&results[3]["matched"], &results[3]["diverged"]), (&3.into(), &0.into()));
    assert!(std::fs::read_to_string(&report).unwrap().contains("tests=\"3\" failures=\"0\""));

    // Replay against a build with an injected fault, which makes every recording diverge.
    let against = ["--against", "+flip:9000000:x10:3"];
    let output = heddle(&[&["replay", "-l", "suite", "-o", "json"][..], &against, &report_at].concat())
        .await
        .expect(3);
    let results = lines(&output);
    assert_eq!(results[4]["diverged"], 4, "{}", output.out);
    // All four divergences have the same cause, so they form one finding at the faulty instruction.
    let findings = results[4]["findings"].as_array().unwrap();
    assert_eq!(
        (findings.len(), findings[0]["recordings"].as_array().unwrap().len()),
        (1, 4),
        "{}",
        output.out
    );
    assert_eq!(findings[0]["icount"], 9_000_000, "{}", output.out);
    assert!(findings[0]["instruction"].is_string() && findings[0]["differs"][0] == "a0", "{}", output.out);
    let next = results[0]["next"].as_str().unwrap();
    assert!(next.starts_with("heddle debug ") && next.ends_with(" --at 9000000"), "{next}");
    let text = std::fs::read_to_string(&report).unwrap();
    assert!(
        text.matches("type=\"divergence\"").count() == 4 && text.contains("classname=\"weekly\""),
        "{text}"
    );
    let output = heddle(&[&["replay", "-l", "suite", "--fail-fast"][..], &against].concat()).await;
    output.expect(3);
    let batches = heddle(&["get", "batches", "-o", "json"]).await.expect(0).json();
    assert_eq!(batches.as_array().unwrap().len(), 3, "{batches}");
    assert_eq!(batches[1]["diverged"], 4, "{batches}");

    heddle(&["delete", "recordings", "-l", "suite=nightly", "--dry-run"]).await.expect(0);
    heddle(&["delete", "recordings", "-l", "suite=nightly"]).await.expect(0);
    assert_eq!(names(heddle(&["get", "recordings", "-o", "name"]).await.expect(0)), ["d"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancels_a_waiting_job() {
    let dir = TempDir::new().unwrap();
    let mut cluster =
        LocalCluster::start(LocalConfig { nodes: 1, ..three_replicas(dir.path()) }).await.unwrap();
    let heddle = async |args: &[&str]| heddle(dir.path(), args).await;
    heddle(&["record", "builtin", "--name", "a"]).await.expect(0);
    // Kill the node. The coordinator still knows the node's emulator version and accepts the job, but the job
    // never runs.
    cluster.kill("node-1").await.unwrap();
    let waiting = heddle(&["replay", "a"]);
    let cancel = async {
        let job = until("the job", async || {
            let jobs = heddle(&["get", "jobs", "-o", "json"]).await.json();
            jobs[0]["name"].as_str().map(String::from)
        });
        heddle(&["cancel", &job.await]).await.expect(0);
    };
    let (output, ()) = tokio::join!(waiting, cancel);
    assert!(output.code == 1 && output.err.contains("it was cancelled"), "{} {}", output.code, output.err);
    heddle(&["cancel", "nothing"]).await.expect(4);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_is_recorded_until_it_fails() {
    let dir = TempDir::new().unwrap();
    let cluster = LocalCluster::start(LocalConfig { nodes: 0, ..three_replicas(dir.path()) }).await.unwrap();
    let heddle = async |args: &[&str]| heddle(dir.path(), args).await;
    let record = ["record", "builtin", "--name", "g", "--jobs", "2", "-o", "json", "--repeat"];
    let good = heddle(&[&record[..], &["3"]].concat()).await.expect(0).json();
    assert_eq!(
        (&good["runs"], &good["failed"], good["kept"].as_array().unwrap().len()),
        (&3.into(), &0.into(), 2)
    );
    // The bundled guest always prints "final sum", so every run fails.
    let bad = [&record[..], &["9", "--until-fail", "--fail-on", "final sum"]].concat();
    let bad = heddle(&bad).await.expect(3).json();
    let runs = bad["runs"].as_u64().unwrap();
    assert!((1..=2).contains(&runs) && bad["failed"] == runs, "{bad}");
    assert!(bad["failures"][0]["why"].as_str().unwrap().contains("final sum"), "{bad}");
    assert_eq!(bad["verifications"][0]["reason"], "the cluster has no worker node to replay it");
    heddle(&["record", "builtin", "--until-fail"]).await.expect(2);
    cluster.stop().await;
}
