//! Tests a coordinator with `--wait-for-nodes`, whose node starts only when the metrics show waiting work.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_tests::{Child, page, program, run, three_replicas, until};
use std::process::{Command, Stdio};
use tempfile::TempDir;

#[tokio::test(flavor = "multi_thread")]
async fn all_kinds_of_work_queue_until_a_node_starts() {
    let dir = TempDir::new().unwrap();
    let home = dir.path().join("cluster");
    let environment = [("coordinator".into(), vec![("HEDDLE_WAIT_FOR_NODES".into(), "10m".into())])].into();
    let qemu = vec!["/bin/false".into()];
    let config =
        LocalConfig { replicas: 1, nodes: 1, lease_ms: 2000, qemu, environment, ..three_replicas(&home) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let command = |line: &str| {
        let mut command = Command::new(program());
        command.arg("--cluster").arg(&home).args(line.split(' '));
        command
    };
    let heddle = |line: &str| tokio::task::block_in_place(|| run(&mut command(line), b"")).expect(0);
    heddle("record builtin --until round --name old --label suite=a");
    heddle(&format!("archive set file:{}", dir.path().join("archive").display()));
    // A new coordinator has never met the node.
    cluster.kill("node-1").await.unwrap();
    cluster.kill("coordinator").await.unwrap();
    cluster.start_component("coordinator").unwrap();

    heddle("policy set move -l suite=a --archive-after 1s --every 1s");
    let work = [
        ("replay -l suite=a", 0),
        ("replay old", 0),
        ("record builtin --until round --name new --verify", 0),
        ("replay old --against builtin-9.9.9", 6),
    ];
    let children = work.map(|(line, _)| Child::spawn(command(line).stdout(Stdio::null())));
    let metrics = format!("{}/metrics", cluster.file().coordinator);
    until("the metrics to count the commands and the policy", async || {
        let text = page(&metrics, None).await.1;
        let line = text
            .lines()
            .find(|line| line.starts_with("heddle_coordinator_tasks{") && line.contains("waiting"))?;
        line.ends_with(&format!(" {}", work.len() + 1)).then_some(())
    })
    .await;

    cluster.start_component("node-1").unwrap();
    for (mut child, (line, code)) in children.into_iter().zip(work) {
        assert_eq!(child.ended().await.code(), Some(code), "{line}");
    }
    assert_eq!(heddle("get recordings -l verified=yes,name=new -o name").out.trim(), "new");
    until("the policy to archive", async || {
        (!heddle("describe recording old -o json").json()["archived"].is_null()).then_some(())
    })
    .await;
    cluster.stop().await;
}
