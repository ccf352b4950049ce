//! Checks the grid of tests, on empty recordings that have only the labels of a run.

use super::Site;
use heddle_cli::cluster::Cluster;
use heddle_proto::run::{RunFailure, RunOutcome};
use heddle_proto::{Hash, Manifest, RecordingId};
use serde_json::{Value, json};

/// Each test with its runs, oldest first, and its status. A space separates the runs of different commands.
/// `s` is a guest that has exited with 0 in a command that has failed.
const TESTS: [(&str, &str, &str); 10] = [
    ("regressed", "p p f f", "failed"),
    ("repeated", "ppff", "flaky"),
    ("nightly", "p f p f p", "flaky"),
    ("long", "fpppppppppppppppppppppppppppppp", "flaky"),
    ("siblings", "sfs", "failed"),
    ("unjudged", "p ?", "unknown"),
    ("fixed", "p f f p", "passed"),
    ("long ago", "fp pppppppppppppppppppppppppppppp", "passed"),
    ("a[1,2]", "p", "passed"),
    ("healthy", "p p", "passed"),
];

#[tokio::test(flavor = "multi_thread")]
async fn grid_judges_each_test_by_its_runs() {
    let site = Site::start().await;
    site.heddle("record builtin --until round --name plain").expect(0);
    let store = Cluster::in_dir(site.dir.path()).unwrap().store;
    let like = Manifest::decode(&store.list().await.unwrap()[0].manifest).unwrap();
    let mut number = 0u8;
    for (test, runs, _) in TESTS {
        for (command, outcome) in
            runs.split(' ').enumerate().flat_map(|(at, runs)| runs.chars().map(move |run| (at, run)))
        {
            number += 1;
            let message = if test == "nightly" { "timeout".into() } else { format!("assert {number} == 0") };
            let failure = RunFailure::new(format!("{test} failed: {message}"));
            let mut labels = vec![("test".into(), test.into()), ("exec".into(), command.to_string())];
            labels.extend("ps".contains(outcome).then(|| RunOutcome::Passed.to_label()));
            labels.extend((outcome == 's').then(|| failure.to_label()));
            labels.extend(
                [RunOutcome::Failed.to_label(), failure.to_label()].into_iter().filter(|_| outcome == 'f'),
            );
            let id = RecordingId([number; 16]);
            let created_unix_ms = number.into();
            let manifest = Manifest {
                id,
                name: "fw".into(),
                created_unix_ms,
                labels: labels.into_iter().collect(),
                ..like.clone()
            };
            let epoch = store.open(id, b"test", &manifest.encode(), false).await.unwrap().epoch;
            store.seal(id, epoch, 0, Hash::ZERO, false).await.unwrap();
        }
    }
    let statuses = |grid: &Value| {
        let tests = grid["tests"].as_array().unwrap().iter();
        Value::from_iter(tests.map(|test| (test["name"].as_str().unwrap(), test["status"].clone())))
    };
    let all = site.get("tests");
    let expected = TESTS.iter().map(|(test, _, status)| (*test, *status)).chain([("plain", "passed")]);
    assert_eq!(statuses(&all), Value::from_iter(expected));
    let runs =
        all["tests"][1]["runs"].as_array().unwrap().iter().map(|run| json!([run["id"], run["outcome"]]));
    let expected = [(4, "failed"), (3, "failed"), (2, "passed"), (1, "passed")];
    assert_eq!(
        Value::from_iter(runs),
        json!(expected.map(|(number, word)| (RecordingId([number; 16]), word)))
    );

    let failed = site.get("tests?failed=true");
    assert_eq!(
        statuses(&failed),
        json!({"regressed": "failed", "repeated": "flaky", "nightly": "flaky", "long": "flaky", "siblings": "failed"})
    );
    let groups = failed["failures"].as_array().unwrap().iter();
    let groups = groups.map(|group| json!([group["latest"]["message"], group["runs"], group["varies"]]));
    assert_eq!(Value::from_iter(groups), json!([["assert 46 == 0", 6, true], ["timeout", 2, false]]));
    let second_command = statuses(&site.get("tests?selector=exec%3D1&failed=true"));
    assert_eq!(second_command, json!({"nightly": "failed", "fixed": "failed"}));
    assert_eq!(site.request("tls", "GET /api/tests?selector=age%3C1d", &[]).0, 400);
    assert_eq!(site.answer("recordings?selector=plain")["name"], "plain");
    site.cluster.stop().await;
}
