//! Tests queries on a cluster whose worker nodes fail.

use super::Workspace;
use heddle_cli::local::LocalConfig;
use heddle_coordinator_client::queries::RunningQuery;
use heddle_proto::query::{Answer, Query, Question, Search, Subject};
use heddle_proto::v1::QueryTarget;
use heddle_tests::{Child, Processes, three_replicas, until};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
async fn console_search_needs_no_node_after_a_replay() {
    let Some(mut workspace) = Workspace::new() else { return };
    let mut processes = Processes::start(1, 60_000).await;
    workspace.cluster = Some(processes.cluster.dir().into());
    block_in_place(|| {
        workspace.build("accesses", "guest.elf", "-DSTEPS=100");
        workspace.record("guest", "");
        workspace.heddle("replay guest").expect(0);
    });
    until("the console index", async || processes.client.store.meta_scan("console/").await.ok()?.pop()).await;
    processes.cluster.kill("node-1").await.unwrap();
    block_in_place(|| {
        assert_eq!(workspace.hits("guest console done").len(), 10);
        assert_eq!(workspace.hits("-l name=guest console halfway")[0]["text"], "halfway there");
        workspace.assert_fails("query guest console absent", 4, "no hits");
    });
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_a_node_neither_loses_nor_repeats_hits() {
    let Some(mut workspace) = Workspace::new() else { return };
    let mut processes = Processes::start(2, 60_000).await;
    workspace.cluster = Some(processes.cluster.dir().into());
    block_in_place(|| {
        workspace.build("counter", "guest.elf", "");
        workspace.record("guest", "--snapshot-every 10M");
    });
    // Either node may be the one that is streaming the first span, so each is killed once.
    for node in ["node-1", "node-2"] {
        let mut command = workspace.command("query guest writes counter -o name");
        let mut query = Child::spawn_undrained(command.stdin(Stdio::null()));
        let mut lines = BufReader::new(query.stdout()).lines();
        let mut icounts: Vec<u64> = vec![];
        while let Some(line) = block_in_place(|| lines.next()) {
            icounts.push(line.unwrap().parse().unwrap());
            // The query cannot end before the kill, because its hits exceed every buffer on the way to this loop.
            if icounts.len() == 1 {
                processes.cluster.kill(node).await.unwrap();
            }
        }
        drop(lines);
        assert!(query.ended().await.success(), "the query failed after {node} was killed");
        assert_eq!(icounts.len(), 200_000);
        let distance = icounts[1] - icounts[0];
        assert!(distance > 200, "{distance}");
        assert_eq!(icounts.windows(2).find(|pair| pair[1] != pair[0] + distance), None);
        if node == "node-1" {
            processes.cluster.start_component(node).unwrap();
        }
    }
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_search_goes_to_the_nodes_that_have_the_summaries() {
    let Some(mut workspace) = Workspace::new() else { return };
    let dir = tempfile::TempDir::new().unwrap();
    let mut config = LocalConfig { nodes: 3, ..three_replicas(dir.path()) };
    for name in ["node-1", "node-2", "node-3"] {
        let cache = workspace.file(name).display().to_string();
        config.environment.insert(name.into(), vec![("XDG_CACHE_HOME".into(), cache)]);
    }
    let processes = Processes::with_config(config, dir).await;
    workspace.cluster = Some(processes.cluster.dir().into());
    block_in_place(|| {
        workspace.build("accesses", "guest.elf", "-DSTEPS=2500000");
        workspace.record("guest", "--snapshot-every 10M");
        assert_eq!(workspace.hits("guest writes level").len(), 10);
    });
    let search = Search { subject: Subject::Calls("set_level".into()), limit: None, is_backward: false };
    let query = Query { question: Question::Search(search), symbol_files: vec![] };
    let target =
        QueryTarget { recording: processes.row("guest").await.unwrap().recording, ..Default::default() };
    let coordinator = heddle_link::channel::connect(&processes.cluster.file().coordinator).unwrap();
    let mut answers = RunningQuery::new(coordinator, query, vec![target], 0);
    let mut calls = 0;
    while let Some((_, answer)) = answers.next().await.unwrap() {
        match answer {
            Answer::Hits(hits) => calls += hits.len(),
            other => assert_eq!(other, Answer::Finished, "no span may be replayed"),
        }
    }
    assert_eq!(calls, 10);
    processes.cluster.stop().await;
}
