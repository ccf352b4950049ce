//! Runs the examples of the client crates.

use heddle_tests::{Processes, program, run};
use std::process::Command;

fn example(name: &str, arguments: &[&str]) -> String {
    let path = program().with_file_name("examples").join(name);
    run(Command::new(path).args(arguments), b"").expect(0).out
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_record_and_replay_on_a_cluster() {
    let processes = Processes::start(1, 3000).await;
    let file = &processes.client.file;
    processes.heddle(&["record", "builtin", "--name", "first"]).await.expect(0);

    let printed = example("record_and_replay", &[&file.coordinator, "first"]);
    let (id, verdict) = printed.trim().split_once('\n').unwrap();
    let events = processes.row("first-again").await.unwrap().committed_events;
    assert_eq!(verdict, format!("match after {events} events"));

    let log = example("events", &[&file.replicas.join(","), id]);
    assert!(log.starts_with(&format!("first-again has {events} events\n")), "{log}");
    assert_eq!(log.lines().count() as u64, events + 1);
    assert!(example("nodes", &[&file.coordinator]).starts_with("node-1: ready"));
    assert_eq!(example("chunk", &[]).lines().count(), 2);
}
