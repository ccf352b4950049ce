//! Tests the metrics of policies, the archive, backups and audits, and that the alerts and the dashboard use real names.

use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{
    AUDITED_NOTES, AuditAttempt, BYTES_NOTE, DAMAGED_NOTES, Damaged, LAST_BACKUP_NOTE,
};
use heddle_proto::v1::policies_client::PoliciesClient;
use heddle_proto::verification::{VerificationNote, VerificationState};
use heddle_proto::wire::notes::VERIFIED;
use heddle_proto::{RecordingId, v1};
use heddle_tests::{new_id, page, program, root, run, three_replicas, until};
use serde_json::json;
use std::collections::BTreeMap;
use std::process::Command;

/// The prefixes of the metrics that the coordinator exports.
const FAMILIES: [&str; 6] = ["archive", "audit", "backup", "coordinator", "policy", "recordings"];

/// The value of each series, by its name and labels.
type Scrape = BTreeMap<String, f64>;

/// Scrapes until the series have these values, and returns all series. `None` means that a series is absent.
async fn expect(url: &str, expected: &[(&str, Option<u64>)]) -> Scrape {
    let mut last_wrong = vec![];
    until("the expected metrics", async || {
        let text = page(&format!("{url}/metrics"), None).await.1;
        let lines = text.lines().filter(|line| line.starts_with("heddle_"));
        let pairs = lines.filter_map(|line| line.rsplit_once(' '));
        let scrape: Scrape = pairs.map(|(series, value)| (series.into(), value.parse().unwrap())).collect();
        let actual = |series: &str| scrape.get(series).map(|value| *value as u64);
        let wrong = expected.iter().filter(|(series, value)| actual(series) != *value);
        let wrong: Vec<_> = wrong.map(|(series, _)| (series.to_string(), actual(series))).collect();
        if wrong != last_wrong {
            eprintln!("waiting for these series to change: {wrong:?}");
            last_wrong = wrong;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        last_wrong.is_empty().then_some(scrape)
    })
    .await
}

/// Checks that each coordinator metric in a file of the chart exists, with the label values that the file selects.
fn assert_series_exist(file: &str, scrape: &Scrape) {
    let text =
        std::fs::read_to_string(root().join("helm/heddle/files").join(file)).unwrap().replace('\\', "");
    let mut checked = 0;
    for rest in text.split("heddle_").skip(1) {
        let (name, rest) = rest.split_at(rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap());
        if !FAMILIES.contains(&name.split('_').next().unwrap()) {
            continue;
        }
        let matchers = rest.strip_prefix('{').map_or("", |rest| rest.split_once('}').unwrap().0);
        // Prometheus adds the labels that the dashboard selects with variables.
        let labels = matchers.split(',').filter(|label| label.contains("=\"") && !label.contains('$'));
        let is_selected = |series: &String| {
            series.split('{').next() == Some(&format!("heddle_{name}"))
                && labels.clone().all(|label| series.contains(label.trim()))
        };
        assert!(scrape.keys().any(is_selected), "{file} uses heddle_{name}{{{matchers}}}: {scrape:#?}");
        checked += 1;
    }
    assert!(checked >= 10, "{file} uses only {checked} metrics of the coordinator");
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_metrics_follow_changes_and_survive_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let archive = tempfile::tempdir().unwrap();
    let config = LocalConfig { replicas: 1, nodes: 0, ..three_replicas(dir.path()) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let url = cluster.file().coordinator;
    let catalog = Cluster::in_dir(dir.path()).unwrap().catalog();
    let heddle = |line: &str| {
        run(Command::new(program()).arg("--cluster").arg(dir.path()).args(line.split(' ')), b"").expect(0)
    };
    let record = |name: &str| -> RecordingId {
        heddle(&format!("record builtin --name {name} --until order"));
        heddle(&format!("describe recording {name} -o json")).json()["id"].as_str().unwrap().parse().unwrap()
    };
    let kept = record("kept");
    let deleted = record("deleted");
    let set_quota =
        |size: &str| heddle(&format!("archive set file:{} --quota {size}", archive.path().display()));
    set_quota("1M");

    let verify = async |recording, state, reason| {
        let note = VerificationNote { recording, state, reason, at_unix_ms: 1 };
        catalog.set_note(&format!("{VERIFIED}{recording}"), &note).await.unwrap();
    };
    // The third recording does not exist.
    for recording in [kept, deleted, new_id()] {
        let damaged = Damaged { recording, at_unix_ms: 1, reason: "a pack is missing".into() };
        catalog.set_note(&format!("{DAMAGED_NOTES}{recording}"), &damaged).await.unwrap();
        verify(recording, VerificationState::Unreplayable, None).await;
    }
    // This note sorts first and fills a page, so a new leader must read more than one page.
    verify(RecordingId([0; 16]), VerificationState::Yes, Some("x".repeat(1 << 20))).await;
    for (recording, at_unix_ms) in [(kept, 7000), (deleted, 5000), (new_id(), unix_ms() * 2)] {
        let attempt = AuditAttempt { recording, at_unix_ms };
        catalog.set_note(&format!("{AUDITED_NOTES}{recording}"), &attempt).await.unwrap();
    }
    catalog.set_note(BYTES_NOTE, &1234).await.unwrap();
    catalog.set_note(LAST_BACKUP_NOTE, &9000).await.unwrap();

    // The cluster has no node. The audit selects nothing and succeeds, and the other policies cannot succeed.
    let started = unix_ms() / 1000;
    let policies = PoliciesClient::new(heddle_link::channel::connect(&url).unwrap());
    for policy in [
        json!({"name": "audit", "every_seconds": 3600, "selector": "absent", "audit": "1%"}),
        json!({"name": "move", "every_seconds": 600, "max_local_bytes": 1}),
        json!({"name": "save", "every_seconds": 7200, "backup": format!("file:{}/b", dir.path().display())}),
    ] {
        let request = v1::SetPolicyRequest { policy: policy.to_string().into(), owner: String::new() };
        policies.clone().set_policy(request).await.unwrap();
    }
    let change = async |name: &str, change: &str| {
        let request =
            v1::ChangePolicyRequest { name: name.into(), change: change.into(), ..Default::default() };
        policies.clone().change_policy(request).await.unwrap();
    };
    change("save", "pause").await;

    let expected = [
        ("heddle_archive_size_bytes", Some(1234)),
        ("heddle_archive_quota_bytes", Some(1 << 20)),
        (r#"heddle_archive_backlog{policy="move"}"#, Some(2)),
        ("heddle_backup_last_timestamp_seconds", Some(9)),
        ("heddle_audit_last_timestamp_seconds", Some(7)),
        ("heddle_trash_recordings", Some(0)),
        ("heddle_recordings_damaged", Some(2)),
        ("heddle_recordings_unreplayable", Some(2)),
        (r#"heddle_policy_interval_seconds{policy="save"}"#, Some(7200)),
        (r#"heddle_policy_state{policy="save",state="paused"}"#, Some(1)),
        (r#"heddle_policy_state{policy="save",state="waiting"}"#, Some(0)),
        (r#"heddle_policy_last_success_timestamp_seconds{policy="save",step="backup"}"#, Some(0)),
        (r#"heddle_policy_last_result{policy="audit",result="ok"}"#, Some(1)),
        (r#"heddle_policy_last_result{policy="audit",result="failed"}"#, Some(0)),
    ];
    let is_ok = (r#"heddle_archive_state{state="ok"}"#, Some(1));
    expect(&url, &[is_ok]).await;
    let before = expect(&url, &expected).await;
    assert_series_exist("rules.yaml", &before);
    assert_series_exist("dashboard.json", &before);

    cluster.kill("coordinator").await.unwrap();
    let unmounted = dir.path().join("unmounted");
    std::fs::rename(archive.path(), &unmounted).unwrap();
    std::fs::create_dir(archive.path()).unwrap();
    cluster.start_component("coordinator").unwrap();
    expect(&url, &[(r#"heddle_archive_state{state="missing"}"#, Some(1)), (is_ok.0, Some(0))]).await;
    std::fs::rename(&unmounted, archive.path()).unwrap();
    let after = expect(&url, &expected).await;
    for series in [
        r#"heddle_policy_last_success_timestamp_seconds{policy="audit",step="audit"}"#,
        r#"heddle_policy_waiting_since_timestamp_seconds{policy="save",step="backup"}"#,
    ] {
        assert!((started..=unix_ms() / 1000).contains(&(before[series] as u64)), "{series}");
        assert_eq!(after[series], before[series], "{series}");
    }

    heddle("delete recording deleted");
    set_quota("0");
    verify(kept, VerificationState::Yes, None).await;
    change("save", "delete").await;
    let expected = [
        is_ok,
        ("heddle_recordings_damaged", Some(1)),
        ("heddle_recordings_unreplayable", Some(0)),
        ("heddle_archive_quota_bytes", None),
        (r#"heddle_policy_interval_seconds{policy="save"}"#, None),
    ];
    let last = expect(&url, &expected).await;
    assert!(!last.keys().any(|series| series.contains(r#"policy="save""#)), "{last:#?}");
    cluster.stop().await;
}
