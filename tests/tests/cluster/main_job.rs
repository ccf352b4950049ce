//! Tests that recording and replaying survive `kill -9` of the store's leader, a follower, the recorder, the
//! coordinator or a node, and an outage of the whole store.

mod keep;
mod scheduling;

use heddle_proto::{Manifest, v1};
use heddle_tests::gated_guest::{GatedGuest, GatedRecorder};
use heddle_tests::{Processes, until};
use serde_json::Value;

const NAME: &str = "guest";

const RECORD: [&str; 8] = ["record", "builtin", "--name", NAME, "--snapshot-every", "20M", "-o", "json"];

/// Starts recording a guest that runs until it is released. The outbox holds only one chunk, so the guest pauses as
/// soon as the store is unavailable.
fn record(p: &Processes, guest: &GatedGuest) -> GatedRecorder {
    let mut command = p.command();
    command.args(RECORD).args(["--outbox-bytes", "1K"]);
    guest.record(command)
}

async fn replay_in_spans(p: &Processes, spans: &str) -> Value {
    p.heddle(&["replay", NAME, "--spans", spans, "-o", "json"]).await.expect(0).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_survives_loss_of_leader_and_follower() {
    let Some(guest) = GatedGuest::new() else { return };
    let mut p = Processes::start(2, 3000).await;
    let recorder = record(&p, &guest);
    p.committed(NAME, 10_000_000).await;
    let leader = p.leader().await;
    let follower = if leader == "replica-1" { "replica-2" } else { "replica-1" };
    p.cluster.kill(follower).await.unwrap();
    let before = p.committed(NAME, 30_000_000).await;
    p.cluster.start_component(follower).unwrap();
    let acknowledged = p.committed(NAME, before.committed_icount + 1).await;
    assert_eq!(acknowledged.state, "recording", "the leader must be killed while the guest is still running");
    p.cluster.kill(&leader).await.unwrap();
    // Record enough further snapshots for a replay in six spans.
    p.committed(NAME, acknowledged.committed_icount + 100_000_000).await;
    let done = recorder.release().await.expect(0).json();
    p.cluster.start_component(&leader).unwrap();
    until("the old leader to be back", async || {
        let replicas = p.client.store.replicas().await;
        let old = replicas.iter().find(|r| format!("replica-{}", r.id) == leader)?;
        (old.role != "unreachable" && old.applied > 0).then_some(())
    })
    .await;
    let row = p.row(NAME).await.unwrap();
    assert_eq!(row.state, "sealed");
    assert!(row.committed_events >= acknowledged.committed_events);
    assert_eq!(row.committed_events, done["events"].as_u64().unwrap());
    let replay = replay_in_spans(&p, "6").await;
    assert_eq!(replay["verdict"], "match");
    assert_eq!(replay["digest"], done["digest"]);
    assert_eq!(replay["instructions"], done["instructions"]);
    assert_eq!(replay["role_mismatches"], 0);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_prefix_replays_after_recorder_is_killed() {
    let Some(guest) = GatedGuest::new() else { return };
    let p = Processes::start(2, 800).await;
    let recorder = record(&p, &guest);
    let acknowledged = p.committed(NAME, 60_000_000).await;
    until("a snapshot", async || p.row(NAME).await.filter(|row| !row.snapshots.is_empty())).await;
    recorder.kill();
    let truncated =
        until("the recording to be truncated", async || p.row(NAME).await.filter(|row| row.state == "cut"))
            .await;
    assert!(truncated.committed_events >= acknowledged.committed_events && !truncated.snapshots.is_empty());
    for spans in ["1", "3"] {
        let replay = replay_in_spans(&p, spans).await;
        assert_eq!(replay["verdict"], "match", "{replay}");
        assert_eq!(replay["events"], truncated.committed_events);
        assert_eq!(replay["instructions"], truncated.committed_icount);
    }
    // The next recorder adds whatever the dead one has left in its outbox.
    let more = p.heddle(&["record", "builtin", "--name", "second", "-o", "json"]).await.expect(0);
    let row = p.row(NAME).await.unwrap();
    assert!(more.err.contains(&format!("truncated at event {} ", row.committed_events)), "{}", more.err);
    assert!(row.state == "cut" && row.committed_events >= truncated.committed_events);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_pauses_while_the_store_is_unavailable() {
    let Some(guest) = GatedGuest::new() else { return };
    let mut p = Processes::start(1, 60_000).await;
    let recorder = record(&p, &guest);
    p.committed(NAME, 20_000_000).await;
    for replica in 1..=3 {
        p.cluster.kill(&format!("replica-{replica}")).await.unwrap();
    }
    // While the store is down, the outbox fills up to its limit and the guest cannot finish.
    let outbox = until("the outbox to be full", async || {
        let entries = std::fs::read_dir(p.cluster.dir().join("outbox")).ok()?;
        entries.filter_map(|e| e.ok()).find(|e| e.metadata().is_ok_and(|m| m.len() > 500)).map(|e| e.path())
    })
    .await;
    for replica in 1..=3 {
        p.cluster.start_component(&format!("replica-{replica}")).unwrap();
    }
    let done = recorder.release().await.expect(0).json();
    assert!(!outbox.exists(), "the outbox must be removed after the recording is committed and sealed");
    let replay = replay_in_spans(&p, "2").await;
    assert_eq!(replay["verdict"], "match");
    assert_eq!(replay["digest"], done["digest"]);
    p.cluster.stop().await;
}

/// Submits a job, kills one of its nodes and the coordinator, and checks that the job still ends with a match.
/// Returns whether the node was killed in the middle of a span.
async fn kill_node_and_coordinator(p: &mut Processes, request: &v1::SubmitRequest) -> bool {
    let mut coordinator = p.client.coordinator.clone();
    until("the job to be accepted", async || coordinator.submit(request.clone()).await.ok()).await;
    let job = async || {
        let request = v1::JobsRequest { id: request.id.clone(), ..Default::default() };
        let jobs = p.client.coordinator.clone().jobs(request).await.ok()?;
        jobs.into_inner().jobs.into_iter().next()
    };
    let leased = async || job().await?.tasks.into_iter().find(|task| task.state == "leased");
    let span = until("a span to be leased", leased).await;
    p.cluster.kill(&span.node).await.unwrap();
    // If the task is unchanged, the node was killed in the middle of its span. Otherwise the node had already
    // finished the span.
    let in_the_middle = job().await.unwrap().tasks[span.index as usize] == span;
    p.cluster.kill("coordinator").await.unwrap();
    p.cluster.start_component("coordinator").unwrap();
    p.cluster.start_component(&span.node).unwrap();
    let ended = until("the job to end", async || job().await.filter(|job| job.state != "running")).await;
    assert_eq!(ended.outcome, "match");
    assert!(ended.tasks.iter().all(|task| task.state == "done"), "{:?}", ended.tasks);
    in_the_middle
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_of_a_large_job_are_stored_apart_and_survive_the_coordinator() {
    let mut p = Processes::interpreting(1, 800).await;
    p.heddle(&RECORD).await.expect(0);
    let recording = p.row(NAME).await.unwrap().recording;
    let request = v1::SubmitRequest {
        id: "j".into(),
        kind: "replay".into(),
        recording,
        spans: 10,
        ..Default::default()
    };
    let mut coordinator = p.client.coordinator.clone();
    until("the job to be accepted", async || coordinator.submit(request.clone()).await.ok()).await;
    let mut done = async || {
        let request = v1::JobsRequest { id: "j".into(), ..Default::default() };
        let tasks = coordinator.jobs(request).await.ok()?.into_inner().jobs.pop()?.tasks;
        Some(Vec::from_iter(tasks.into_iter().filter(|task| task.state == "done")))
    };
    until("a span to end", async || done().await.filter(|done| !done.is_empty())).await;
    p.cluster.kill("node-1").await.unwrap();
    let before = done().await.unwrap();
    let row = p.client.store.meta_scan("job/j").await.unwrap().remove(0).value;
    assert!(!String::from_utf8_lossy(&row).contains("done"), "the job's row was written again");

    p.cluster.kill("coordinator").await.unwrap();
    p.cluster.start_component("coordinator").unwrap();
    assert_eq!(until("the next coordinator", &mut done).await[..before.len()], before);
    p.cluster.start_component("node-1").unwrap();
    let is_done = async || p.heddle(&["get", "jobs", "-o", "json"]).await.json()[0]["outcome"] == "match";
    until("the job to end", async || is_done().await.then_some(())).await;
    assert_eq!(p.client.store.meta_scan("task-changes/").await.unwrap(), []);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_survives_loss_of_coordinator_and_node() {
    let mut p = Processes::interpreting(2, 800).await;
    let done = p.heddle(&RECORD).await.expect(0).json();
    let row = p.row(NAME).await.unwrap();
    let id = Manifest::decode(&row.manifest).unwrap().id;
    let replay_request = |job: String| v1::SubmitRequest {
        id: job,
        kind: "replay".into(),
        recording: id.to_vec().into(),
        spans: 3,
        against: String::new(),
        ..Default::default()
    };
    let mut attempts = 0;
    let request = loop {
        attempts += 1;
        let request = replay_request(format!("j{attempts}"));
        if kill_node_and_coordinator(&mut p, &request).await {
            break request;
        }
        assert!(attempts < 5, "no attempt killed a node in the middle of a span");
    };
    // Submitting the same request again must not create another job or change the verdict.
    until("the coordinator to answer", async || {
        p.client.coordinator.clone().submit(request.clone()).await.ok()
    })
    .await;
    let jobs = p.heddle(&["get", "jobs", "-o", "json"]).await.expect(0).json();
    assert_eq!(jobs.as_array().unwrap().len(), attempts);
    assert_eq!(jobs[0]["outcome"], "match");
    assert!(done["instructions"].as_u64().unwrap() >= 200_000_000);
    p.cluster.stop().await;
}
