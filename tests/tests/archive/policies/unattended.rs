//! Tests that policies maintain a cluster with no client connected, while coordinators and nodes are killed.
//!
//! After it has set the policies, the test only reads the store's rows, and never calls a coordinator.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_link::clock::unix_ms;
use heddle_proto::policy::Step;
use heddle_proto::view::PolicyView;
use heddle_proto::{Manifest, v1};
use heddle_store::StoreClient;
use heddle_tests::objects::ObjectStore;
use heddle_tests::{Child, CommandOutput, Embedded, count, page, program, run, skip, three_replicas, until};
use prost::Message;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use tokio::net::TcpSocket;

const BACKUP_URL: &str = "s3://heddle/team/backup";
const POLICIES: &str = "
policies:
- {name: long, selector: suite=long, every: 2s, verify: true, archiveAfter: 1s, deleteAfter: 1y, compact: true}
- {name: short, selector: suite=short, every: 2s, archiveAfter: 1s, deleteAfter: 2s}
- {name: audit, selector: name=held, every: 3s, audit: 100%}
- {name: backup, every: 3s, backup: 's3://heddle/team/backup', verifyBackupEvery: 1s}
";
/// The recordings and their suites, oldest first. The last three must survive.
const RECORDINGS: [(&str, &str); 5] =
    [("archived", "short"), ("local", "short"), ("held", "short"), ("first", "long"), ("second", "long")];
const SURVIVORS: [&str; 3] = ["first", "held", "second"];
/// The servers' positions in [`Servers::ports`].
const COORDINATORS: [usize; 2] = [0, 1];
const NODES: [usize; 2] = [2, 3];

/// Two coordinators and two nodes. Dropping the value kills them.
struct Servers<'a> {
    objects: &'a ObjectStore,
    replicas: Vec<String>,
    /// Bound sockets, which reserve each server's port while it is down.
    ports: [TcpSocket; 4],
    children: BTreeMap<usize, Child>,
    dir: &'a TempDir,
}

impl Servers<'_> {
    fn address(&self, server: usize) -> String {
        self.ports[server].local_addr().unwrap().to_string()
    }

    fn url(&self) -> String {
        COORDINATORS.map(|server| format!("http://{}", self.address(server))).join(",")
    }

    /// Starts a server, after killing it with SIGKILL if it is running.
    fn restart(&mut self, server: usize) {
        self.kill(server);
        let role = match COORDINATORS.contains(&server) {
            true => "coordinator --standby --lease-ms 2000".into(),
            false => {
                format!("node --name n{server} --slots 2 --qemu /bin/false --coordinator {}", self.url())
            }
        };
        let mut command = Command::new(program());
        command.arg("serve").args(role.split(' ')).args(["--with-parent", "--listen", &self.address(server)]);
        command.args(self.replicas.iter().flat_map(|replica| ["--replica", replica]));
        if NODES.contains(&server) {
            command.envs(self.objects.environment.iter().cloned());
        }
        self.children.insert(server, Child::spawn(command.stdout(Stdio::null())));
    }

    fn kill(&mut self, server: usize) {
        self.children.remove(&server);
    }

    async fn leader(&self) -> usize {
        until("a coordinator to lead", async || {
            for server in COORDINATORS {
                if page(&format!("http://{}/readyz", self.address(server)), None).await.0 == 200 {
                    return Some(server);
                }
            }
            None
        })
        .await
    }

    fn heddle(&self, line: &str, input: &str) -> CommandOutput {
        let mut command = Command::new(program());
        command.args(["--cluster", &self.url()]).args(line.split(' ')).env("XDG_DATA_HOME", self.dir.path());
        command.envs(self.objects.environment.iter().cloned());
        tokio::task::block_in_place(|| run(&mut command, input.as_bytes()))
    }

    /// Sends a request to the bucket, and returns the body of the response.
    fn request(&self, method: &str, target: &str) -> String {
        let endpoint = &self.objects.environment.iter().find(|(name, _)| name == "AWS_ENDPOINT").unwrap().1;
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "test:testtest", "-X", method]);
        run(curl.arg(format!("{endpoint}/heddle{target}")), b"").expect(0).out
    }

    /// Returns the keys of the bucket's objects that contain `part`.
    fn keys(&self, part: &str) -> Vec<String> {
        let listing = self.request("GET", "");
        let keys = listing.split("<Key>").skip(1).map(|rest| rest.split('<').next().unwrap());
        keys.filter(|key| key.contains(part)).map(String::from).collect()
    }
}

fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

async fn policies(store: &StoreClient) -> Vec<PolicyView> {
    let view = |row: v1::MetaRow| {
        serde_json::from_slice::<heddle_coordinator::policies::Record>(&row.value).unwrap().view(unix_ms())
    };
    store.meta_scan("policy/").await.unwrap().into_iter().map(view).collect()
}

/// Waits until a policy's batch that was created after `after_unix_ms` is running.
async fn wait_for_work(store: &StoreClient, after_unix_ms: u64) {
    until("a policy to start a batch", async || {
        let rows = store.meta_scan("batch/policy_").await.unwrap();
        let mut batches = rows.iter().map(|row| v1::BatchRow::decode(&row.value[..]).unwrap());
        batches.any(|batch| batch.state == "running" && batch.created_unix_ms > after_unix_ms).then_some(())
    })
    .await;
}

/// Waits until each of `steps` has succeeded in a run that started after `after_unix_ms`.
async fn wait_for_steps(store: &StoreClient, steps: &[(&str, Step)], after_unix_ms: u64) {
    for (name, step) in steps {
        until(&format!("the step {step} of the policy {name}"), async || {
            let view = policies(store).await.into_iter().find(|view| view.policy.name == *name).unwrap();
            let runs = view.runs.iter().chain(&view.current_run);
            let mut reports =
                runs.filter(|run| run.started_unix_ms > after_unix_ms).flat_map(|run| &run.steps);
            reports
                .any(|report| report.step == *step && report.succeeded > 0 && report.failed == 0)
                .then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_run_unattended_while_servers_are_killed() {
    let Some(objects) = ObjectStore::s3().await else { return skip("SeaweedFS is not installed") };
    let dir = TempDir::new().unwrap();
    let environment = [("replica-1".to_string(), objects.environment.clone())].into();
    let config =
        LocalConfig { replicas: 1, shards: 1, environment, ..three_replicas(&dir.path().join("cluster")) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    cluster.kill("coordinator").await.unwrap();
    let replicas = cluster.file().replicas;
    let ports = [(); 4].map(|()| reserve_port());
    let store = StoreClient::new(replicas.clone());
    let mut servers = Servers { objects: &objects, replicas, ports, children: BTreeMap::new(), dir: &dir };
    servers.restart(COORDINATORS[0]);
    servers.leader().await;
    for server in [COORDINATORS[1], NODES[0], NODES[1]] {
        servers.restart(server);
    }
    for (name, suite) in RECORDINGS {
        servers
            .heddle(&format!("record builtin --until round --name {name} --label suite={suite}"), "")
            .expect(0);
    }
    servers.heddle("label held legal-hold=case-7", "").expect(0);
    servers.heddle(&format!("archive set {}", objects.url), "").expect(0);
    servers.heddle("archive push archived", "").expect(0);
    servers.heddle("policy apply -f -", POLICIES).expect(0);

    let mut killed_unix_ms = 0;
    for _ in 0..count(2, 12) {
        let leader = servers.leader().await;
        wait_for_work(&store, killed_unix_ms).await;
        for server in [leader, NODES[0], NODES[1]] {
            servers.kill(server);
        }
        killed_unix_ms = unix_ms();
        // Remove the killed nodes' deletion leases, instead of waiting 40 s for them to expire.
        for key in servers.keys("/rounds/") {
            servers.request("DELETE", &format!("/{key}"));
        }
        for server in [leader, NODES[0], NODES[1]] {
            servers.restart(server);
        }
    }

    let survivors = until("the recordings to be deleted or archived", async || {
        let rows = store.list().await.unwrap();
        let mut names = Vec::from_iter(rows.iter().map(|row| Manifest::decode(&row.manifest).unwrap().name));
        names.sort();
        let is_evicted =
            |row: &v1::RecordingRow| row.archived.as_ref().is_some_and(|archived| archived.shelved);
        (names.len() <= SURVIVORS.len() && rows.iter().all(is_evicted)).then_some(names)
    })
    .await;
    assert_eq!(survivors, SURVIVORS);
    let steps = [("audit", Step::AuditArchive), ("audit", Step::Audit), ("backup", Step::VerifyBackup)];
    wait_for_steps(&store, &steps, unix_ms()).await;
    // A sweep frees nothing here, because all objects are newer than its grace period of an hour.
    for (name, step) in [("long", Step::Compact), ("short", Step::Sweep)] {
        until(&format!("the step {step} of the policy {name}"), async || {
            let view = policies(&store).await.into_iter().find(|view| view.policy.name == name).unwrap();
            view.last_success_unix_ms.contains_key(&step).then_some(())
        })
        .await;
    }
    until("a compacted object", async || servers.keys("archive/dense/").pop()).await;

    let verified = servers.heddle("get recordings -l suite=long,verified=yes -o name", "").expect(0);
    assert_eq!(verified.out, "first\nsecond\n");
    servers.heddle("policy apply -f - --prune", "policies: []").expect(0);
    servers.heddle("replay -l name", "").expect(0);
    drop(servers);
    cluster.stop().await;

    let scratch = Embedded::default();
    run(scratch.command().args(["restore", BACKUP_URL]).envs(objects.environment.iter().cloned()), b"")
        .expect(0);
    assert_eq!(scratch.heddle(&["get", "recordings", "-o", "name"]).expect(0).out, "held\nfirst\nsecond\n");
    assert_eq!(
        scratch.heddle(&["get", "recordings", "-l", "legal-hold", "-o", "name"]).expect(0).out,
        "held\n"
    );
    scratch.heddle(&["replay", "-l", "name"]).expect(0);
}
