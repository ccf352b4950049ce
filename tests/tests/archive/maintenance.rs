//! Tests the work that nodes do with no command attached: maintenance tasks, the quota and the notes of damage.

use crate::policies::disks::record_command;
use heddle_archive::cost::Cost;
use heddle_archive::quota;
use heddle_coordinator_client::{Entry, JobSpec, Recording, Request, Work, submit};
use heddle_link::channel::{Channel, connect};
use heddle_proto::archive::{ArchiveStep, LAST_BACKUP_NOTE};
use heddle_proto::policy::{Run, RunResult};
use heddle_proto::v1;
use heddle_proto::v1::node_client::NodeClient;
use heddle_proto::v1::policies_client::PoliciesClient;
use heddle_proto::view::PolicyView;
use heddle_tests::{Embedded, Processes, page, until};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A cluster with at most one policy, and a directory for its archive and backups.
struct Site {
    processes: Processes,
    dir: TempDir,
}

impl Site {
    async fn start(nodes: u64, recordings: &[&str]) -> Site {
        let site = Site { processes: Processes::start(nodes, 3000).await, dir: TempDir::new().unwrap() };
        for name in recordings {
            site.heddle(&["record", "builtin", "--name", name, "--snapshot-every", "0"]).await;
        }
        site
    }

    /// Runs a command that must succeed.
    async fn heddle(&self, args: &[&str]) {
        self.processes.heddle(args).await.expect(0);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn url(&self, name: &str) -> String {
        format!("file:{}", self.path(name).display())
    }

    fn policies(&self) -> PoliciesClient<Channel> {
        PoliciesClient::new(connect(&self.processes.client.file.coordinator).unwrap())
    }

    async fn change(&self, change: &str) {
        let request =
            v1::ChangePolicyRequest { name: "p".into(), change: change.into(), confirmed_deletions: 0 };
        self.policies().change_policy(request).await.unwrap();
    }

    /// Replaces the policy by a new one, which starts its first run.
    async fn set_policy(&self, mut policy: Value) {
        if self.policy().await.is_some() {
            self.change("delete").await;
        }
        (policy["name"], policy["every_seconds"]) = ("p".into(), 86400.into());
        let request = v1::SetPolicyRequest { policy: policy.to_string().into(), owner: String::new() };
        self.policies().set_policy(request).await.unwrap();
    }

    async fn policy(&self) -> Option<PolicyView> {
        let views = self.policies().list_policies(v1::ListPoliciesRequest {}).await.ok()?.into_inner().views;
        views.first().map(|view| serde_json::from_slice(view).unwrap())
    }

    async fn first_run(&self) -> Run {
        until("the policy's run to end", async || self.policy().await?.runs.into_iter().next()).await
    }

    async fn expect_success(&self, policy: Value) {
        self.set_policy(policy).await;
        let run = self.first_run().await;
        assert_eq!(run.result, Some(RunResult::Ok), "{run:?}");
    }

    async fn expect_failure(&self, policy: Value, text: &str) {
        self.set_policy(policy).await;
        let run = self.first_run().await;
        assert_eq!(run.result, Some(RunResult::Failed), "{run:?}");
        assert!(run.steps.iter().flat_map(|step| &step.error).any(|error| error.contains(text)), "{run:?}");
    }

    async fn last_backup(&self) -> Option<u64> {
        self.processes.client.catalog().note(LAST_BACKUP_NOTE).await.unwrap()
    }

    async fn recording(&self, name: &str) -> Recording {
        Recording::from_row(self.processes.row(name).await.unwrap()).unwrap()
    }

    async fn damaged_count(&self) -> u64 {
        let archives = self.processes.heddle(&["get", "archives", "-o", "json"]).await.expect(0).json();
        archives[0]["damaged"].as_u64().unwrap()
    }
}

/// Counts the objects in a folder. It ignores the temporary file of an upload, which a killed node leaves behind.
fn file_count(dir: &Path) -> usize {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter(|file| !file.file_name().to_string_lossy().contains('#')).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn unattended_backup_refuses_doubtful_locations() {
    let site = Site::start(1, &["warp"]).await;
    let path = site.path("backup");
    let policy = json!({ "backup": site.url("backup") });
    site.expect_failure(policy.clone(), "does not exist on this node").await;
    assert!(!path.exists());

    // A first attempt that cannot write must not count as a previous backup.
    fs::create_dir(&path).unwrap();
    fs::write(path.join("owners"), "not a folder").unwrap();
    site.expect_failure(policy.clone(), "cannot write").await;
    assert_eq!(site.last_backup().await, None);
    fs::remove_file(path.join("owners")).unwrap();
    site.expect_success(policy.clone()).await;
    let backed_up = site.last_backup().await.unwrap();

    fs::rename(&path, site.path("unmounted")).unwrap();
    fs::create_dir(&path).unwrap();
    site.expect_failure(policy.clone(), "the previous backup is not at").await;
    assert_eq!(file_count(&path), 0);

    let other = Embedded::default();
    other.heddle(&["restore", &site.url("unmounted")]).expect(0);
    other.heddle(&["backup", &site.url("backup")]).expect(0);
    site.expect_failure(policy, "--take-over").await;
    assert_eq!(site.last_backup().await, Some(backed_up));
    assert_eq!(
        other.heddle(&["backup", &site.url("backup"), "-o", "json"]).expect(0).json()["recordings"],
        1
    );

    site.heddle(&["backup", &site.url("unmounted")]).await;
    assert!(site.last_backup().await > Some(backed_up));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_task_takes_no_slot_and_survives_crashes() {
    let mut site = Site::start(1, &["warp"]).await;
    site.heddle(&["backup", &site.url("backup")]).await;
    // A backup takes the next lock, and then waits for this deletion lease to end.
    let lease = site.path("backup/rounds/0000000000000001");
    let locks = site.path("backup/turns");
    fs::create_dir_all(lease.parent().unwrap()).unwrap();
    fs::write(&lease, "0123456789ab").unwrap();
    let restarted = async |count: usize| {
        until("a backup to start", async || (file_count(&locks) > count).then_some(())).await;
    };
    let policy = json!({ "backup": site.url("backup") });
    site.set_policy(policy.clone()).await;
    restarted(1).await;
    site.heddle(&["replay", "warp"]).await;
    assert!(site.policy().await.unwrap().runs.is_empty(), "the replay had to wait for the backup");

    site.change("pause").await;
    let nodes = site.processes.heddle(&["get", "nodes", "-o", "json"]).await.expect(0).json();
    let mut node = NodeClient::new(connect(nodes[0]["address"].as_str().unwrap()).unwrap());
    until("the node to stop the backup", async || {
        node.status(v1::NodeStatusRequest {}).await.unwrap().into_inner().running.is_empty().then_some(())
    })
    .await;
    assert!(lease.exists(), "the cancelled backup ran until the lease timed out");

    let count = file_count(&locks);
    site.set_policy(policy).await;
    restarted(count).await;
    let count = file_count(&locks);
    site.processes.cluster.kill("node-1").await.unwrap();
    site.processes.cluster.start_component("node-1").unwrap();
    restarted(count).await;

    // The backup continues while there is no coordinator, up to its next note.
    site.processes.cluster.kill("coordinator").await.unwrap();
    fs::remove_file(&lease).unwrap();
    until("the backup to get its lock", async || (file_count(&locks) == 1).then_some(())).await;
    site.processes.cluster.start_component("coordinator").unwrap();
    let run = site.first_run().await;
    assert_eq!(run.result, Some(RunResult::Ok), "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_enforce_the_quota_but_update_labels() {
    let names = ["r0", "r1", "r2", "r3"];
    let site = Site::start(2, &[]).await;
    // The recordings must have similar sizes, but the bundled guest runs longer on a busy host.
    for number in 0..names.len() as u64 {
        site.heddle(&Vec::from_iter(record_command(site.dir.path(), number, 1).split(' '))).await;
    }
    let url = site.url("archive");
    let catalog = site.processes.client.catalog();
    site.heddle(&["archive", "set", &url]).await;
    site.heddle(&["archive", "push", "r0"]).await;
    let archive = catalog.archive().await.unwrap();
    let mut rest = vec![];
    let mut sizes = vec![];
    for name in &names[1..] {
        let recording = site.recording(name).await;
        sizes.push(Cost::measure(&catalog.store, &recording.row).await.unwrap().unarchived);
        rest.push(Entry::for_archive(&recording));
    }
    // Any one of the remaining recordings fits, but no two do.
    let smallest = *sizes.iter().min().unwrap();
    let largest = *sizes.iter().max().unwrap();
    assert!(largest < 2 * smallest, "{sizes:?}");
    let limit = archive.bytes().await.unwrap() + largest;
    site.heddle(&["archive", "set", &url, "--quota", &limit.to_string()]).await;

    let plan = Work::new(JobSpec::Archive(ArchiveStep::Push { keeps_here: false })).batch_plan("test".into());
    let mut results = submit(&catalog.coordinator, Request::Batch(plan, rest)).await.unwrap();
    let mut refused = 0;
    while let Some(update) = results.next().await.unwrap() {
        refused +=
            update.ended.iter().filter(|job| String::from_utf8_lossy(&job.result).contains("quota")).count();
    }
    let rows = catalog.store.list().await.unwrap();
    assert_eq!((refused, rows.iter().filter(|row| row.archived.is_some()).count()), (2, 2));
    assert_eq!(quota::estimate(&catalog).await.unwrap(), archive.bytes().await.unwrap());

    site.heddle(&["archive", "set", &url, "--quota", "1K"]).await;
    site.heddle(&["label", "r0", "legal-hold=case-7"]).await;
    site.heddle(&["label", "r0", "suite=nightly"]).await;
    site.heddle(&["archive", "push", "r0"]).await;
    assert!(heddle_archive::format::is_current(&site.recording("r0").await.row));
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_noted_until_it_is_repaired() {
    let site = Site::start(1, &["warp"]).await;
    site.heddle(&["archive", "set", &site.url("archive")]).await;
    site.heddle(&["backup", &site.url("backup")]).await;
    site.expect_success(json!({ "selector": "name", "archive_after_seconds": 0 })).await;
    assert_eq!(file_count(&site.path("archive/notes")), 1, "the results were not saved");

    // Neither a missing directory nor an empty mount point is damage.
    fs::rename(site.path("archive"), site.path("unmounted")).unwrap();
    site.processes.heddle(&["archive", "verify", "warp"]).await.expect(2);
    fs::create_dir(site.path("archive")).unwrap();
    site.processes.heddle(&["archive", "verify", "warp"]).await.expect(1);
    assert_eq!(site.damaged_count().await, 0);
    let expiry = json!({ "selector": "name", "delete_after_seconds": 1, "max_delete_percent": 100 });
    site.expect_failure(expiry.clone(), "contains no archive").await;
    assert!(site.processes.row("warp").await.is_some());
    fs::rename(site.path("unmounted"), site.path("archive")).unwrap();

    fs::rename(site.path("backup"), site.path("offline")).unwrap();
    for object in fs::read_dir(site.path("archive/data")).unwrap().map(Result::unwrap) {
        fs::write(object.path(), vec![0; object.metadata().unwrap().len() as usize]).unwrap();
    }
    site.expect_failure(json!({ "compact": true }), "is corrupt").await;
    site.processes.heddle(&["archive", "verify", "warp"]).await.expect(1);
    assert_eq!(site.damaged_count().await, 1);
    let list_damaged = ["get", "recordings", "-l", "archive_damage", "-o", "name"];
    assert_eq!(site.processes.heddle(&list_damaged).await.expect(0).out.trim(), "warp");
    let described = site.processes.heddle(&["describe", "recording", "warp"]).await.expect(0).out;
    assert!(described.contains("archive_damage: "), "{described}");

    fs::rename(site.path("offline"), site.path("backup")).unwrap();
    site.heddle(&["archive", "set", &site.url("archive"), "--quota", "1K"]).await;
    site.heddle(&["archive", "verify", "-l", "archive_damage"]).await;
    site.processes.heddle(&list_damaged).await.expect(4);
    let nodes = site.processes.heddle(&["get", "nodes", "-o", "json"]).await.expect(0).json();
    let metrics = page(&format!("{}/metrics", nodes[0]["address"].as_str().unwrap()), None).await.1;
    assert!(
        metrics.lines().any(|line| line == r#"heddle_node_repairs_total{location="archive"} 1"#),
        "{metrics}"
    );
    assert_eq!(site.damaged_count().await, 0);
    site.expect_success(json!({ "compact": true })).await;
    assert!(file_count(&site.path("archive/dense")) > 0);
    site.expect_success(expiry).await;
    assert!(site.processes.row("warp").await.is_none());
}
