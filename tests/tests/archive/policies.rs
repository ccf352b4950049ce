//! Tests the commands of policies against a real cluster, whose archive is a directory.

pub(crate) mod disks;
mod rollback;
mod trash;
mod unattended;

use crate::model::recordings::Recording;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_proto::v1;
use heddle_tests::{CommandOutput, Embedded, program, run, three_replicas, until};
use serde_json::{Value, json};
use std::process::Command;
use tempfile::TempDir;

/// A cluster with one replica and one node.
struct Site {
    cluster: LocalCluster,
    client: Cluster,
    dir: TempDir,
}

impl Site {
    /// Starts a cluster with the recordings `r1`, `r2` and so on, which were created in 1970.
    async fn start(old_recordings: u8) -> Site {
        let dir = TempDir::new().unwrap();
        let site = Site::open(dir, false).await;
        for number in 1..=old_recordings {
            Recording::record(&site.client.store, number, 0).await;
        }
        site
    }

    async fn open(dir: TempDir, pauses_policies: bool) -> Site {
        let data = dir.path().join("cluster");
        let qemu = vec!["/bin/false".into()];
        let config = LocalConfig { replicas: 1, nodes: 1, shards: 1, qemu, ..three_replicas(&data) };
        let cluster = LocalCluster::start_with(config, pauses_policies).await.unwrap();
        Site { cluster, client: Cluster::in_dir(&data).unwrap(), dir }
    }

    /// Runs a command line in the site's directory, for which `DIR` stands.
    fn with_input(&self, line: &str, input: &str) -> CommandOutput {
        let line = line.replace("DIR", self.dir.path().to_str().unwrap());
        let mut command = Command::new(program());
        command.current_dir(&self.dir).args(["--cluster", "cluster"]).args(line.split(' '));
        tokio::task::block_in_place(|| run(&mut command, input.as_bytes()))
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        self.with_input(line, "")
    }

    /// Runs a command line, and checks its exit code and a part of its output.
    #[track_caller]
    fn prints(&self, line: &str, code: i32, text: &str) {
        let CommandOutput { out, err, .. } = self.heddle(line).expect(code);
        assert!(out.contains(text) || err.contains(text), "{line}: expected {text:?}: {out} {err}");
    }

    fn names(&self, kind: &str) -> String {
        Vec::from_iter(self.heddle(&format!("get {kind} -o name")).expect(0).out.split_whitespace()).join(" ")
    }

    /// Waits until a policy is neither running nor due, and returns its JSON.
    async fn idle(&self, name: &str) -> Value {
        let policies = self.client.policies().unwrap();
        until("the policy's run to end", async || {
            let view = policies.find(name).await.unwrap();
            let is_due = view.next_run_unix_ms.is_some_and(|next| next <= heddle_link::clock::unix_ms());
            (view.current_run.is_none() && !is_due).then_some(())
        })
        .await;
        self.heddle(&format!("describe policy {name} -o json")).expect(0).json()
    }
}

/// Returns the report of one step of a run.
fn step<'a>(run: &'a Value, name: &str) -> &'a Value {
    let found = run["steps"].as_array().unwrap().iter().find(|report| report["step"] == name);
    found.unwrap_or_else(|| panic!("no step {name}: {run}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_limit_stops_a_run_until_a_user_confirms() {
    let site = Site::start(13).await;
    site.heddle("archive set file:DIR/archive").expect(0);
    site.heddle("label r1 legal-hold=case-7").expect(0);
    site.heddle("label r2 keep=yes").expect(0);
    site.heddle("record builtin --until round --name new").expect(0);
    let all = site.names("recordings");
    site.prints("policy set copy --backup file:DIR/archive/data", 2, "contains the cluster's archive");
    site.prints("policy set copy --backup file:DIR/missing --dry-run", 0, "not checked until a node runs");
    site.prints("policy set old -l !kepe --delete-after 1d", 2, "refusing to delete");
    site.prints("policy set old -l !keep --delete-after 30", 2, "write 30d for days");
    site.prints("policy set old -l !keep --delete-after 6m", 2, "m means minutes");
    site.prints("policy set old -l !keep --delete-after 1d --dry-run", 0, "limit would stop");
    assert_eq!(site.names("policies"), "");

    site.prints("policy set old -l !keep --delete-after 1d", 0, "created policy old");
    assert_eq!(site.idle("old").await["result"], "stopped");
    site.prints("get policies", 0, "stopped");
    site.prints("describe policy old", 0, "--confirm-delete 11");
    let plan = site.heddle("policy run old --dry-run -o json").expect(0).json();
    assert_eq!(
        (plan["delete"].as_array().unwrap().len(), &plan["exceeds_deletion_limit"]),
        (11, &json!(true))
    );
    site.prints("policy run old --confirm-delete 5 --wait", 1, "deleted nothing");
    assert_eq!(site.names("recordings"), all);

    // The margin covers a recording that expires after the user has counted.
    let run = site.heddle("policy run old --confirm-delete 10 --wait -o json").expect(0).json();
    assert_eq!(step(&run, "delete")["succeeded"], 11);
    assert_eq!(site.names("recordings"), "r1 r2 new");
    let sweep = step(&run, "sweep")["batch"].as_str().unwrap();
    assert!(site.names("batches").contains(sweep));
    site.prints(&format!("get jobs {sweep}"), 0, "(cluster)");
    site.prints(&format!("wait {sweep}"), 0, "(cluster): done\n");
    site.prints(&format!("retry {sweep}"), 2, "heddle policy run old");

    // As in `archive apply`, this term selects by a label only. The built-in field would match `r2`.
    site.heddle("policy set old -l verified=no --delete-after 1d").expect(0);
    assert_eq!(site.idle("old").await["result"], "ok");
    assert_eq!(site.names("recordings"), "r1 r2 new");

    // The longest age applies, even if its policy is not stored yet or is paused.
    let wide = "{name: wide, selector: name, deleteAfter: 1d}";
    let keep = "{name: keep, selector: keep=yes, deleteAfter: 200y}";
    let planned_deletions = |items: &str| {
        let output =
            site.with_input("policy apply -f - --prune --dry-run -o json", &format!("policies: [{items}]"));
        let changes = output.expect(0).json();
        changes.as_array().unwrap().iter().find(|change| change["name"] == "wide").unwrap()["plan"]["delete"]
            .clone()
    };
    assert_eq!(planned_deletions(&format!("{wide}, {keep}")), json!([]));
    site.with_input("policy apply -f -", &format!("policies: [{keep}]")).expect(0);
    assert_eq!(planned_deletions(wide), json!(["r2"]));
    site.heddle("policy pause keep").expect(0);
    site.prints("policy set wide -l name --delete-after 1d --dry-run", 0, "the 200y of policy keep");
    site.prints("policy set wide -l name --delete-after 1d", 0, "wide and keep both select 1 recording;");
    assert_eq!(site.idle("wide").await["result"], "ok");
    assert_eq!(site.names("recordings"), "r1 r2 new");
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_obeys_quotas_and_can_be_paused() {
    let mut site = Site::start(3).await;
    let local = |site: &Site| {
        let all = site.heddle("get recordings -o json").expect(0).json();
        Vec::from_iter(all.as_array().unwrap().iter().map(|view| view["archived"]["is_here"] != false))
    };
    site.prints("policy set space --max-local-size 1", 2, "has no archive");
    site.heddle("archive set file:DIR/archive --quota 1K").expect(0);
    let newest = site.heddle("describe recording r3 -o json").expect(0).json()["bytes_here"].take();
    site.heddle(&format!("policy set space --max-local-size {newest}")).expect(0);
    let view = site.idle("space").await;
    assert_eq!((&view["result"], &view["archive_backlog"]), (&json!("failed"), &json!(2)), "{view}");
    site.prints("describe policy space", 0, "quota");
    assert_eq!(local(&site), [true, true, true]);
    site.heddle("archive set file:DIR/archive --quota 0").expect(0);
    site.heddle("policy run space --wait").expect(0);
    assert_eq!(
        (local(&site), &site.idle("space").await["archive_backlog"]),
        (vec![false, false, true], &json!(0))
    );

    // Without a node, a run stays at its first batch.
    site.cluster.kill("node-1").await.unwrap();
    site.prints("policy set space --archive-after 1d", 0, "removed --max-local-size");
    let running = |site: &Site| site.heddle("get batches -l state=running -o name");
    until("the batch to start", async || (running(&site).code == 0).then_some(())).await;
    site.prints("policy run space", 0, "runs again when that run ends");
    site.heddle("policy pause space").expect(0);
    until("the batch to be cancelled", async || (running(&site).code == 4).then_some(())).await;
    site.prints("policy set space --archive-after 2d", 0, "stays paused");
    let view = site.idle("space").await;
    assert_eq!((&view["state"], &view["result"]), (&json!("paused"), &json!("cancelled")), "{view}");
    assert_eq!(local(&site), [false, false, true]);

    // After the last node has announced its shutdown, a run waits for the next one.
    let shutdown = v1::HeartbeatRequest { node: "node-1".into(), leaves: true, ..Default::default() };
    site.client.catalog().coordinator.heartbeat(shutdown).await.unwrap();
    site.heddle("policy resume space").expect(0);
    until("the run to wait for a node", async || {
        site.heddle("describe policy space").out.contains("waiting, because no node is running").then_some(())
    })
    .await;
    site.cluster.start_component("node-1").unwrap();
    assert_eq!(site.idle("space").await["result"], "ok");
    assert_eq!(local(&site), [false, false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_changes_all_or_nothing_and_prunes_only_its_own_policies() {
    let site = Site::start(0).await;
    let apply = |flags: &str, items: &[&str]| {
        site.with_input(&format!("policy apply -f - {flags}"), &format!("policies: [{}]", items.join(", ")))
    };
    let actions = |output: CommandOutput| {
        let changes = output.expect(0).json();
        let text = |change: &Value| format!("{} {}", change["action"], change["name"]).replace('"', "");
        Vec::from_iter(changes.as_array().unwrap().iter().map(text)).join(", ")
    };
    let a = "{name: a, selector: suite=nightly, deleteAfter: 2y}";
    let b = "{name: b, audit: 20}";
    apply("--prune", &[a, "{name: b, archiveAfter: 7d}"]).expect(2);
    apply("--prune", &[a, "{name: b, audit: 20, selecter: x}"]).expect(2);
    let nested =
        apply("--prune", &["{name: c, backup: 'file:/missing/b'}", "{name: d, backup: 'file:/missing/b/c'}"]);
    assert!(nested.expect(2).err.contains("contains the backup at file:"));
    assert_eq!(actions(apply("--dry-run -o json", &[a, b])), "created a, created b");
    assert_eq!(site.names("policies"), "");

    site.heddle("policy set by-hand --verify").expect(0);
    assert_eq!(actions(apply("-o json", &[a, b])), "created a, created b");
    let before = site.idle("b").await;
    assert_eq!(before["every_seconds"], 86_400);
    assert_eq!(actions(apply("-o json", &[b])), "unchanged b");
    assert_eq!(site.idle("b").await, before);
    assert_eq!(actions(apply("--prune --owner other -o json", &[])), "");
    assert_eq!(actions(apply("--prune --dry-run -o json", &[])), "deleted a, deleted b");
    assert_eq!(actions(apply("--prune -o json", &["{name: b, audit: 1%}"])), "deleted a, updated b");
    assert_eq!(site.heddle("policy list -o name").expect(0).out, "b\nby-hand\n");
    site.heddle("delete policy b").expect(0);
    site.prints("policy delete b", 4, "no policy \"b\"");

    let refused = Embedded::default().heddle(&["policy", "set", "a", "--verify"]).expect(2);
    assert!(refused.err.contains("embedded cluster"), "{}", refused.err);
}
