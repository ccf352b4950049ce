//! Follows the cluster tutorial.

use heddle_tests::tutorial::{Step, Terminals, steps};
use heddle_tests::{page, root, run, until};
use serde_json::Value;
use std::process::Command;

async fn check_finding(ui: &str) {
    let get = async |path: String| {
        let (status, body) = page(&format!("{ui}api/{path}"), None).await;
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str::<Value>(&body).unwrap()
    };
    let batch = get("overview".into()).await["ended"][0]["name"].take();
    let id = get("recordings/test-5".into()).await["id"].take();
    let [batch, id] = [&batch, &id].map(|value| value.as_str().unwrap());
    let finding = get(format!("findings/{batch}?recording={id}")).await;
    assert_eq!(finding["origin"]["icount"], 5_000_007, "{finding}");
    let frame = get(format!("recordings/{id}/source?at=5000006")).await["backtrace"][0].take();
    assert!(frame["function"] == "compute" && frame["line"].is_u64(), "{frame}");
}

async fn wait_for_replicas(list: &mut Command) {
    until("the killed replica to catch up", async || {
        let replicas = run(list, b"").expect(0).json();
        let committed = [0, 1, 2].map(|index| replicas[index]["committed"].as_u64());
        (committed[0] > Some(0) && committed == [committed[0]; 3]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn cluster_tutorial_works_as_written() {
    let home = tempfile::tempdir().unwrap();
    // With a unique directory, `pkill` cannot find a cluster that someone else has started from the tutorial.
    let unique = format!("heddle-cluster{}", home.path().file_name().unwrap().display());
    let text = std::fs::read_to_string(root().join("docs/cluster-tutorial.md")).unwrap();
    let text = text.replace("heddle-cluster", &unique);
    let mut terminals = Terminals::new(home.path());
    let mut has_seen_finding = false;
    for step in steps(&text) {
        let output = terminals.follow(&step);
        match step {
            Step::Run("heddle ui", _) => {
                check_finding(output.trim()).await;
                has_seen_finding = true;
            }
            Step::Run(command, _) if command.starts_with("pkill -KILL") => {
                wait_for_replicas(&mut terminals.shell("heddle get replicas -o json")).await;
            }
            _ => {}
        }
    }
    assert!(has_seen_finding && terminals.running() == 0 && !home.path().join(unique).exists());
}
