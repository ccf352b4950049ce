//! The coordinator computes the findings of a batch, whether or not a client waits for it.

use super::{countdown, lines, recorded};
use heddle_node::builtin::replay::{Span, replay};
use heddle_node::control::Control;
use heddle_node::files::blocks::BlockCache;
use heddle_proto::finding::{Finding, ReplayOptions};
use heddle_proto::wire::{BatchState, JobKind, JobState};
use heddle_proto::{RecordingId, v1};
use heddle_tests::{Processes, until};
use serde_json::{Value, json};

/// The recordings, from shortest to longest. Each has a name, a loop count in units of 4096, and the icount
/// and register of its injected fault. The first two faults occur after the same instruction of the loop, so
/// they form one finding.
const RECORDINGS: [(&str, u32, u64, &str); 3] = [
    ("short", 0x600, 3_000_000, "x10"),
    ("medium", 0x700, 5_000_000, "x10"),
    ("long", 0x800, 7_000_001, "x11"),
];

/// Starts a cluster with one node and records [`RECORDINGS`].
async fn start() -> Processes {
    let processes = Processes::interpreting(1, 3000).await;
    for (name, steps, ..) in RECORDINGS {
        let guest = processes.cluster.dir().join(name);
        std::fs::write(&guest, countdown(steps)).unwrap();
        let guest = guest.to_str().unwrap();
        let record =
            ["record", "builtin", "--bios", guest, "--memory", "4M", "--sleep", "off", "--name", name];
        processes.heddle(&record).await.expect(0);
    }
    processes
}

/// Submits a batch that replays each recording with its fault, and does not wait for it.
async fn submit(processes: &Processes, id: &str, options: Option<ReplayOptions>) {
    let mut plan = v1::BatchPlan { id: id.into(), kind: JobKind::Replay.into(), ..Default::default() };
    if let Some(options) = options {
        options.write_to(&mut plan);
    }
    let mut request = v1::BatchRequest { plan: Some(plan), ..Default::default() };
    for (recording, manifest, instructions) in recorded(processes).await {
        let (.., icount, register) = RECORDINGS.iter().find(|(name, ..)| *name == manifest.name).unwrap();
        let build = request.builds.len() as u32;
        request
            .builds
            .extend([manifest.build.clone(), format!("{}+flip:{icount}:{register}:7", manifest.build)]);
        let recording = recording.to_vec().into();
        request.entries.push(v1::BatchEntry {
            recording,
            build,
            against: build + 1,
            instructions,
            ..Default::default()
        });
    }
    processes.client.coordinator.clone().submit_batch(tokio_stream::iter([request])).await.unwrap();
}

/// Polls the list of batches until the batch has ended.
async fn ended(processes: &Processes, id: &str) -> v1::BatchRow {
    until("the batch to end", async || {
        let reply = processes.client.coordinator.clone().batches(v1::BatchesRequest { id: id.into() }).await;
        reply.ok()?.into_inner().batches.pop().filter(|row| row.state != BatchState::Running)
    })
    .await
}

async fn hunts(processes: &Processes, batch: &str) -> Vec<v1::JobRow> {
    let reply = processes.client.coordinator.clone().jobs(v1::JobsRequest::default()).await.unwrap();
    reply
        .into_inner()
        .jobs
        .into_iter()
        .filter(|job| job.kind == JobKind::Hunt && job.batch == batch)
        .collect()
}

/// Submits a batch that stays in the phase in which it locates its divergences. The test kills the only node and takes
/// its place, but runs only the batch's replays, so no hunt can end.
async fn submit_and_stall_hunts(processes: &mut Processes, batch: &str) {
    let mut coordinator = processes.client.coordinator.clone();
    let node = until("the node to register", async || {
        coordinator.nodes(v1::NodesRequest {}).await.ok()?.into_inner().nodes.pop()
    })
    .await;
    processes.cluster.kill(&node.name).await.unwrap();
    submit(processes, batch, None).await;
    let builds = node.builds;
    let node = node.name;
    let heartbeat =
        v1::HeartbeatRequest { node: node.clone(), builds: builds.clone(), slots: 1, ..Default::default() };
    let request = v1::LeaseRequest { node: node.clone(), builds, ..Default::default() };
    let started = until("the hunts to start", async || {
        coordinator.heartbeat(heartbeat.clone()).await.unwrap();
        let task = coordinator.lease(request.clone()).await.unwrap().into_inner().task;
        if let Some(task) = task.filter(|task| !task.job.starts_with("hunt_")) {
            let report = run_replay(processes, &node, task).await;
            coordinator.report(report).await.unwrap();
        }
        Some(hunts(processes, batch).await).filter(|jobs| jobs.len() == 3)
    })
    .await;
    assert!(started.iter().all(|job| job.state == JobState::Running), "{started:?}");
}

/// Runs a replay task in this process, and returns the report that `node` would send.
async fn run_replay(processes: &Processes, node: &str, task: v1::Task) -> v1::ReportRequest {
    let store = &processes.client.store;
    let id = RecordingId::from_slice(&task.recording).unwrap();
    let blocks = BlockCache::new(store.clone());
    let span = Span::fetch(store, &blocks, id, task.span.unwrap()).await.unwrap();
    let replayed = replay(span, task.against.parse().unwrap(), Control::default()).await.unwrap();
    v1::ReportRequest {
        node: node.into(),
        job: task.job,
        index: task.index,
        attempt: task.attempt,
        epoch: task.epoch,
        verdict: serde_json::to_vec(&replayed.result).unwrap().into(),
        ..Default::default()
    }
}

/// Reads the findings directly from the store.
async fn stored(processes: &Processes, batch: &str) -> Vec<Finding> {
    let rows = processes.client.store.meta_scan(&format!("note/findings/{batch}")).await.unwrap();
    serde_json::from_slice(&rows[0].value).unwrap()
}

/// Runs `heddle wait`, checks its exit code, and returns the summary line.
async fn wait(processes: &Processes, args: &[&str], code: i32) -> Value {
    let output = processes.heddle(&[&["wait", "-o", "json"], args].concat()).await.expect(code);
    lines(&output).pop().unwrap()
}

fn assert_all_hunted(findings: &[Finding]) {
    let summary =
        |finding: &Finding| (finding.recordings.join(" "), finding.icount, finding.cause.differs.join(" "));
    assert_eq!(
        findings.iter().map(summary).collect::<Vec<_>>(),
        [("short medium".into(), 3_000_000, "a0".into()), ("long".into(), 7_000_001, "a1".into())]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_exist_although_no_client_waited() {
    let processes = start().await;
    submit(&processes, "first", None).await;
    assert!(ended(&processes, "first").await.state == BatchState::Done);
    let findings = stored(&processes, "first").await;
    assert_all_hunted(&findings);

    // The stored findings must include the suggested command, `next`, because clients of release 0.5.0,
    // archives and backups read them directly.
    let request = v1::NotesRequest { prefix: "findings/".into(), ..Default::default() };
    let note =
        processes.client.coordinator.clone().notes(request).await.unwrap().into_inner().notes.remove(0);
    let note: Value = serde_json::from_slice(&note.value).unwrap();
    let next = note[0]["next"].as_str().unwrap();
    assert!(next.starts_with("heddle hunt ") && next.ends_with("+flip:3000000:x10:7"), "{next}");

    processes.heddle(&["accept", "batch", "first"]).await.expect(0);
    submit(&processes, "second", None).await;
    let summary = wait(&processes, &["second"], 0).await;
    assert_eq!((&summary["known"], &summary["diverged"]), (&json!(3), &json!(0)), "{summary}");
    let resumed = hunts(&processes, "second").await;
    assert_eq!(
        Vec::from_iter(resumed.iter().map(|job| &*job.outcome)),
        ["match"; 3],
        "only the rests are hunted"
    );
    processes.heddle(&["diff", "batch", "first", "second"]).await.expect(0);
    processes.heddle(&["accept", "batch", "first", "--undo"]).await.expect(0);
    assert_eq!(wait(&processes, &["first"], 3).await["findings"], note);
    processes.heddle(&["accept", "batch", "missing"]).await.expect(4);
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_do_not_depend_on_the_first_client() {
    let processes = start().await;
    let mut results = vec![];
    for (batch, first_client_hunts) in [("a", "0"), ("b", "1"), ("c", "20")] {
        submit(&processes, batch, None).await;
        wait(&processes, &[batch, "--hunts", first_client_hunts], 3).await;
        results.push(wait(&processes, &[batch], 3).await["findings"].clone());
        assert_all_hunted(&stored(&processes, batch).await);
    }
    assert!(results.iter().all(|findings| *findings == results[0]), "{results:?}");

    // The number of hunts is fixed when the batch is submitted. A client that waits for the batch cannot
    // change it.
    submit(&processes, "limited", Some(ReplayOptions { hunts: 1, ..ReplayOptions::default() })).await;
    wait(&processes, &["limited"], 3).await;
    let mut hunted = stored(&processes, "limited").await;
    hunted.retain(|finding| finding.cause.instruction.is_some());
    assert_eq!((hunted.len(), hunted[0].recordings.join(" ")), (1, "short".into()));
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hunting_survives_a_coordinator_restart() {
    let mut processes = start().await;
    submit_and_stall_hunts(&mut processes, "b").await;
    processes.heddle(&["accept", "batch", "b"]).await.expect(4);
    let early = processes.heddle(&["wait", "b", "--hunts", "0"]).await.expect(3);
    assert!(early.err.contains("preliminary"), "{}", early.err);

    processes.cluster.kill("coordinator").await.unwrap();
    for component in ["coordinator", "node-1"] {
        processes.cluster.start_component(component).unwrap();
    }
    assert_eq!(ended(&processes, "b").await.diverged, 3);
    assert_all_hunted(&stored(&processes, "b").await);
    assert_eq!(hunts(&processes, "b").await.len(), 3, "no hunt is started twice");
    assert_eq!(processes.client.store.meta_scan("hunting/").await.unwrap(), []);
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_batch_stops_its_hunts_and_keeps_its_findings() {
    let mut processes = start().await;
    submit_and_stall_hunts(&mut processes, "b").await;
    processes.heddle(&["cancel", "b"]).await.expect(0);
    ended(&processes, "b").await;
    assert!(hunts(&processes, "b").await.iter().all(|job| job.state != JobState::Running));
    assert_eq!(
        stored(&processes, "b").await.iter().map(|finding| finding.recordings.len()).sum::<usize>(),
        3
    );
    processes.cluster.stop().await;
}
