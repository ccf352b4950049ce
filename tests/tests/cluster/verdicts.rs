//! Tests the verdicts and verification as the command line shows them.

use heddle_cli::work::verification;
use heddle_proto::report::Conclusion;
use heddle_proto::verdict::{Comparison, TaskResult};
use heddle_proto::{Body, Manifest, RecordingId, v1};
use heddle_store::log;
use heddle_tests::{Child, CommandOutput, Processes, copy, until};
use serde_json::{Value, json};
use std::process::Stdio;

/// A guest that counts down from 4,096, and then powers off with exit code 0.
const COUNTDOWN: [u32; 8] = [
    0x0000_12b7, // lui t0, 1
    0xfff2_8293, // addi t0, t0, -1
    0xfe02_9ee3, // bnez t0, -4
    0x0010_0337, // lui t1, 0x100
    0x0000_53b7, // lui t2, 0x5
    0x5553_8393, // addi t2, t2, 0x555
    0x0073_2023, // sw t2, 0(t1)
    0x0000_006f, // j .
];

/// A guest that powers off with exit code 1.
const FAILING: [u32; 5] = [
    0x0010_0337, // lui t1, 0x100
    0x0001_33b7, // lui t2, 0x13
    0x3333_8393, // addi t2, t2, 0x333
    0x0073_2023, // sw t2, 0(t1)
    0x0000_006f, // j .
];

/// A guest that sleeps until a timer interrupt that is more than a day away.
const IDLE: [u32; 8] = [
    0x0800_0293, // li t0, 0x80
    0x3042_a073, // csrs mie, t0
    0x0200_42b7, // lui t0, 0x2004
    0x0010_0313, // li t1, 1
    0x0283_1313, // slli t1, t1, 40
    0x0062_b023, // sd t1, 0(t0)
    0x1050_0073, // wfi
    0xffdf_f06f, // j -4
];

/// Writes a guest to a file, and returns the command line that records it.
fn record_line(p: &Processes, name: &str, code: &[u32]) -> String {
    let path = p.cluster.dir().join(name);
    std::fs::write(&path, code.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>()).unwrap();
    format!("record builtin --bios {} --memory 4M --name {name} --label suite=s", path.display())
}

async fn heddle(p: &Processes, line: &str, code: i32) -> CommandOutput {
    p.heddle(&line.split(' ').collect::<Vec<_>>()).await.expect(code)
}

async fn id_of(p: &Processes, name: &str) -> RecordingId {
    let row = until("the recording to be opened", async || p.row(name).await).await;
    RecordingId::from_slice(&row.recording).unwrap()
}

async fn selected(p: &Processes, selector: &str) -> String {
    p.heddle(&["get", "recordings", "-o", "name", "-l", selector]).await.out.trim().replace('\n', " ")
}

fn last_line(output: &CommandOutput) -> Value {
    serde_json::from_str(output.out.lines().last().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_that_fails_on_its_own_emulator_is_not_blamed_on_the_candidate() {
    let p = Processes::start(1, 10_000).await;
    heddle(&p, &record_line(&p, "good", &COUNTDOWN), 0).await;
    let mut events = log::read_all(&p.client.store, id_of(&p, "good").await).await.unwrap();
    for event in &mut events {
        if let Body::Digest { root, .. } = &mut event.body {
            root.0[0] ^= 1;
        }
    }
    copy(&p.client.store, &p.row("good").await.unwrap(), "bad", &events, |event| event).await;
    assert_eq!(selected(&p, "verified").await, "");

    let junit = p.cluster.dir().join("report.xml");
    let report = || std::fs::read_to_string(&junit).unwrap();
    let candidate = format!("--against +flip:100:x10:5 -o json --junit {}", junit.display());
    for mode in ["", " --console", " --from 0", " --spans 2 --slots 1"] {
        for (name, code, conclusion, counts) in [
            ("good", 3, "diverged", r#"failures="1" errors="0" skipped="0""#),
            ("bad", 6, "unreplayable", r#"failures="0" errors="0" skipped="1""#),
        ] {
            let output = heddle(&p, &format!("replay {name} {candidate}{mode}"), code).await;
            assert_eq!(output.json()["conclusion"], conclusion, "{mode}");
            assert!(report().contains(counts), "{mode}: {}", report());
        }
    }
    heddle(&p, &format!("replay bad {candidate} --bisect"), 125).await;
    let summary = last_line(&heddle(&p, &format!("replay -l suite=s {candidate}"), 3).await);
    assert_eq!([&summary["diverged"], &summary["failed"], &summary["unreplayable"]], [&json!(1); 3]);
    assert_eq!(summary["findings"].as_array().unwrap().len(), 1);
    assert_eq!(summary["findings"][0]["recordings"], json!(["good"]));
    assert!(report().contains(r#"failures="1" errors="0" skipped="1""#), "{}", report());

    let batch = summary["batch"].as_str().unwrap();
    let jobs = heddle(&p, &format!("get jobs {batch} -l conclusion=unreplayable -o json"), 0).await.json();
    assert_eq!([&jobs[0]["recording"], &jobs[0]["outcome"]], ["bad", "error"]);
    heddle(&p, &format!("accept batch {batch}"), 0).await;
    heddle(&p, "replay -l name=good --against +flip:102:x10:5", 0).await;
    heddle(&p, "replay -l name=good --against +flip:100:x10:1", 3).await;

    let missing = heddle(&p, "replay good --against builtin-9 -o json", 6).await.json();
    assert_eq!(missing["conclusion"], "inconclusive");
    for command in ["replay", "index", "hunt"] {
        assert!(
            heddle(&p, &format!("{command} good --dry-run"), 0).await.out.contains("1 recording would be")
        );
    }
    assert_eq!(
        [selected(&p, "verified=no").await, selected(&p, "verified=unreplayable").await],
        ["good", "bad"]
    );
    assert_eq!(heddle(&p, "replay good -o json", 0).await.json()["conclusion"], "match");
    assert_eq!([selected(&p, "verified").await, selected(&p, "!verified").await], ["good", "bad"]);
    let verified =
        verification::start(&p.client, id_of(&p, "bad").await).await.unwrap().finish().await.unwrap();
    assert_eq!((verified.conclusion, verified.exit_code()), (Conclusion::Unreplayable, 3));
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_runs_of_a_repeated_guest_are_verified() {
    let p = Processes::start(1, 10_000).await;
    let line = record_line(&p, "run", &FAILING) + " --on-cluster --repeat 2 -o json";
    let summary = last_line(&heddle(&p, &line, 3).await);
    until("both runs to be verified", async || {
        (selected(&p, "verified").await == "run-1 run-2").then_some(())
    })
    .await;
    let retry = heddle(&p, &format!("retry {} --failed", summary["batch"].as_str().unwrap()), 4).await;
    assert!(retry.err.contains("heddle rerun") && !retry.err.contains("deleted"), "{}", retry.err);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_of_an_open_recording_leaves_the_only_slot_free() {
    let mut p = Processes::start(1, 10_000).await;
    heddle(&p, &record_line(&p, "other", &COUNTDOWN), 0).await;
    let mut command = p.command();
    command.args(record_line(&p, "idle", &IDLE).split(' ')).stdin(Stdio::null());
    let mut recorder = Child::spawn(&mut command);
    let id = id_of(&p, "idle").await;
    verification::start(&p.client, id).await.unwrap().cancel().await;
    let verification = verification::start(&p.client, id).await.unwrap();
    heddle(&p, "replay other --timeout 60", 0).await;
    assert_eq!(selected(&p, "verified").await, "other");

    p.cluster.kill("coordinator").await.unwrap();
    p.cluster.start_component("coordinator").unwrap();
    recorder.signal(rustix::process::Signal::TERM);
    recorder.ended().await;
    assert_eq!(verification.finish().await.unwrap().to_string(), "verified");
    assert_eq!(selected(&p, "verified").await, "other idle");
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_takes_precedence_over_a_missing_emulator() {
    let mut p = Processes::start(1, 3000).await;
    heddle(&p, &record_line(&p, "good", &COUNTDOWN), 0).await;
    let row = p.row("good").await.unwrap();
    let events = log::read_all(&p.client.store, id_of(&p, "good").await).await.unwrap();
    let manifest = Manifest { build: "builtin-9".into(), ..Manifest::decode(&row.manifest).unwrap() };
    let foreign = v1::RecordingRow { manifest: manifest.encode().into(), ..row };
    let id = copy(&p.client.store, &foreign, "foreign", &events, |event| event).await;
    heddle(&p, "replay -l suite=s", 6).await;
    assert_eq!(verification::start(&p.client, id).await.unwrap().finish().await.unwrap().exit_code(), 6);

    p.cluster.kill("node-1").await.unwrap();
    let summary = last_line(&heddle(&p, "replay -l suite=s --timeout 2 -o json", 8).await);
    assert_eq!(summary["inconclusive"], 2, "{summary}");
    p.cluster.stop().await;
}

/// Acts as a node with these `builds`, whose replays all match but cannot compare packets.
async fn match_without_packets(mut coordinator: heddle_coordinator_client::Connection, builds: Vec<String>) {
    let node = String::from("mock");
    let start = json!({ "icount": 0, "event": 0 });
    let verdict = json!({
        "outcome": "match", "from": start, "to": start, "instructions": 0, "events": 0, "role_checked": 0,
        "role_mismatches": 0, "coverage": "events", "proof": "whole",
    });
    let mut verdict: heddle_proto::Verdict = serde_json::from_value(verdict).unwrap();
    verdict.add_not_compared(Comparison::Packets.item());
    let heartbeat =
        v1::HeartbeatRequest { node: node.clone(), builds: builds.clone(), slots: 1, ..Default::default() };
    let lease = v1::LeaseRequest { node: node.clone(), builds, wait_ms: 500, ..Default::default() };
    loop {
        coordinator.heartbeat(heartbeat.clone()).await.unwrap();
        let Some(task) = coordinator.lease(lease.clone()).await.unwrap().into_inner().task else { continue };
        let result = match &*task.kind {
            "replay" => TaskResult::Replay(verdict.clone()),
            _ => TaskResult::Lockstep { finding: None, replayed_instructions: 0 },
        };
        let report = v1::ReportRequest {
            node: node.clone(),
            job: task.job,
            index: task.index,
            attempt: task.attempt,
            epoch: task.epoch,
            verdict: serde_json::to_vec(&result).unwrap().into(),
            ..Default::default()
        };
        coordinator.report(report).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiver_reaches_the_jobs_of_its_own_command() {
    let p = Processes::start(0, 10_000).await;
    heddle(&p, &record_line(&p, "good", &COUNTDOWN), 0).await;
    let row = p.row("good").await.unwrap();
    let build = heddle_coordinator_client::Recording::from_row(row).unwrap().manifest.build;
    let node = tokio::spawn(match_without_packets(p.client.coordinator.clone(), vec![build, "new".into()]));
    let has_node =
        async || p.heddle(&["get", "nodes", "-o", "name"]).await.out.contains("mock").then_some(());
    until("the node to register", has_node).await;

    for command in ["replay good", "hunt good", "replay -l suite=s", "hunt -l suite=s"] {
        for (waive, code, words) in
            [("disks,packets", 0, "not compared: sent packets"), ("disks", 6, "--waive packets")]
        {
            let output = heddle(&p, &format!("{command} --against new --waive {waive} -o json"), code).await;
            assert!(output.out.contains(words), "{command}: {}", output.out);
            if command.contains("-l") {
                heddle(&p, &format!("retry {}", last_line(&output)["batch"].as_str().unwrap()), code).await;
            }
        }
    }
    let junit = p.cluster.dir().join("report.xml");
    heddle(&p, &format!("replay good --against new --bisect --junit {}", junit.display()), 125).await;
    assert!(std::fs::read_to_string(&junit).unwrap().contains(r#"failures="0" errors="1""#));
    node.abort();
}
