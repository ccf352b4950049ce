//! Tests that the priority and the user of a single job reach the scheduler.
//!
//! The clusters here have no nodes. Each test acts as a node itself, to see in which order the tasks are leased.

use heddle_proto::{Manifest, v1};
use heddle_tests::{Child, Processes, until};
use std::process::Stdio;

const NODE: &str = "test-node";

/// Runs each `(user, command line)` until its job is queued. Returns the indexes of the commands in the order in which
/// a node receives their tasks.
async fn lease_order(commands: &[(&str, &str)]) -> Vec<usize> {
    let p = Processes::start(0, 600_000).await;
    // Without snapshots, every job has exactly one task.
    let record = ["record", "builtin", "--name", "guest", "--snapshot-every", "0", "--until", "round"];
    p.heddle(&record).await.expect(0);
    let builds = vec![Manifest::decode(&p.row("guest").await.unwrap().manifest).unwrap().build];
    let mut coordinator = p.client.coordinator.clone();
    let heartbeat =
        v1::HeartbeatRequest { node: NODE.into(), builds: builds.clone(), slots: 16, ..Default::default() };
    coordinator.heartbeat(heartbeat).await.unwrap();

    let mut jobs: Vec<String> = vec![];
    for (user, line) in commands {
        let mut command = p.command();
        command.env("USER", user).args(line.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
        let mut client = Child::spawn(&mut command);
        let job = until("the job to be queued", async || {
            let listed = coordinator.jobs(v1::JobsRequest::default()).await.ok()?.into_inner().jobs;
            listed.into_iter().find(|job| !jobs.contains(&job.id))
        })
        .await;
        jobs.push(job.id);
        client.kill();
    }

    let mut order = vec![];
    for _ in commands {
        let request = v1::LeaseRequest { node: NODE.into(), builds: builds.clone(), ..Default::default() };
        let lease = async || coordinator.lease(request.clone()).await.ok()?.into_inner().task;
        let task = until("a task to be leased", lease).await;
        order.push(jobs.iter().position(|job| task.job.starts_with(job)).unwrap());
    }
    p.cluster.stop().await;
    order
}

#[tokio::test(flavor = "multi_thread")]
async fn single_jobs_start_in_order_of_priority() {
    let order = lease_order(&[
        ("alice", "replay guest"),
        ("alice", "replay guest --priority 1"),
        ("alice", "index guest --priority 2"),
        ("alice", "hunt guest --priority 3"),
    ])
    .await;
    assert_eq!(order, [3, 2, 1, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_of_single_jobs_share_the_nodes() {
    let order = lease_order(&[
        ("alice", "replay guest"),
        ("alice", "replay guest"),
        ("alice", "replay guest"),
        ("bob", "replay guest"),
        ("carol", "index guest"),
        ("dan", "hunt guest"),
    ])
    .await;
    let is_fair = [3, 4, 5].iter().all(|job| order[..4].contains(job));
    assert!(is_fair, "each user must get one task before alice gets her second: {order:?}");
}
