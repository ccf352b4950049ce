//! The processes of the model test: a cluster, the commands that run against it, and the object store.

use heddle_archive::Bucket;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_proto::policy::Run;
use heddle_proto::v1;
use heddle_tests::clock::FakeClock;
use heddle_tests::google::{Crash, Google, State};
use heddle_tests::objects::ObjectStore;
use heddle_tests::stores::Stores;
use heddle_tests::{Child, CommandOutput, Embedded, program, run, three_replicas, until};
use rustix::process::Pid;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The URLs of the archive and the backup, and the prefixes of their keys.
pub const ARCHIVE_URL: &str = "gs://heddle/archive";
pub const BACKUP_URL: &str = "gs://heddle/backup";
pub const ARCHIVE: &str = "archive/";
pub const BACKUP: &str = "backup/";

pub struct World {
    pub google: Google,
    pub client: Cluster,
    /// The next command crashes after this many requests.
    pub crash_after: Option<u32>,
    /// The steps so far and their output, printed if the test fails.
    pub log: Vec<String>,
    /// The coordinator's clock, or `None` if libfaketime is not installed.
    pub clock: Option<FakeClock>,
    cluster: Option<LocalCluster>,
    objects: ObjectStore,
    dir: TempDir,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log.join("\n"));
        }
    }
}

impl World {
    pub async fn start() -> World {
        let (objects, google) = ObjectStore::google();
        let dir = TempDir::new().unwrap();
        // Make every object look older than the grace period.
        google.state().modified = "2020-01-01T00:00:00Z".into();
        let clock = FakeClock::new(dir.path());
        let (cluster, client) = start_cluster(dir.path().join("cluster"), &objects, clock.as_ref()).await;
        World { google, client, crash_after: None, log: vec![], clock, cluster: Some(cluster), objects, dir }
    }

    pub async fn stop(&mut self) {
        self.cluster.take().unwrap().stop().await;
    }

    async fn restart(&mut self) {
        let (cluster, client) = start_cluster(self.path("cluster"), &self.objects, self.clock.as_ref()).await;
        self.cluster = Some(cluster);
        self.client = client;
    }

    pub fn set_clock(&self, offset: &str) {
        if let Some(clock) = &self.clock {
            clock.set(offset);
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Stops the cluster, copies its data directory from one name to another, and starts it again.
    pub async fn restart_with_copy(&mut self, from: &str, to: &str) {
        self.stop().await;
        Stores::copy(&self.path(from), &self.path(to));
        self.restart().await;
    }

    pub async fn replace_cluster(&mut self) {
        self.stop().await;
        std::fs::remove_dir_all(self.path("cluster")).unwrap();
        self.restart().await;
    }

    /// Runs a command. Returns `None` if it crashed.
    pub async fn heddle(&mut self, arguments: &[&str]) -> Option<CommandOutput> {
        let Some(requests_left) = self.crash_after.take() else {
            return Some(self.heddle_without_crash(arguments));
        };
        let mut child = {
            let mut state = self.google.state();
            let child = Child::spawn(self.command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()));
            state.crash = Some(Crash { requests_left, process: Pid::from_raw(child.id() as i32) });
            child
        };
        // Hold the mock's lock while reaping the command, so that the mock cannot kill another process that
        // reuses its process id.
        until("the command to end", async || {
            let mut state = self.google.state();
            child.try_wait().map(|_| state.crash.as_mut().unwrap().process = None)
        })
        .await;
        until("the node to finish its jobs", async || {
            let reply = self.client.coordinator.clone().batches(v1::BatchesRequest::default()).await.ok()?;
            reply.into_inner().batches.iter().all(|batch| batch.state != "running").then_some(())
        })
        .await;
        let output = child.wait_with_output();
        let mut state = self.google.state();
        if state.crash.take().unwrap().requests_left > 0 {
            let text = |bytes| String::from_utf8(bytes).unwrap();
            return Some(CommandOutput {
                code: output.status.code().unwrap(),
                out: text(output.stdout),
                err: text(output.stderr),
            });
        }
        remove_deletion_leases(&mut state);
        self.log.push(format!("  {} crashed at request {requests_left}", arguments.join(" ")));
        None
    }

    /// Sets a policy, waits for its first run, and deletes it. Returns the run, and whether the node lost its access to
    /// the object store meanwhile.
    pub async fn run_policy(&mut self, options: &str) -> (Run, bool) {
        // A restore may have brought back an earlier policy of this name, which is then paused.
        let policies = self.client.policies().unwrap();
        let _absent = policies.delete("model").await;
        self.google.state().crash =
            self.crash_after.take().map(|requests_left| Crash { requests_left, process: None });
        let arguments = Vec::from_iter(["policy", "set", "model"].into_iter().chain(options.split(' ')));
        self.heddle_without_crash(&arguments).expect(0);
        let run = until("the policy's run to end", async || {
            let mut details = policies.find_details("model").await.unwrap();
            let regular = details.view.runs.pop()?;
            match details.max_disk_percent {
                Some(_) => details.disk_runs.pop().filter(|run| run.result.is_some()),
                None => Some(regular),
            }
        })
        .await;
        policies.delete("model").await.unwrap();
        let mut state = self.google.state();
        let has_crashed = state.crash.take().is_some_and(|crash| crash.requests_left == 0);
        if has_crashed {
            remove_deletion_leases(&mut state);
        }
        self.log.push(format!("  crashed: {has_crashed}; {run:?}"));
        (run, has_crashed)
    }

    pub fn heddle_without_crash(&mut self, arguments: &[&str]) -> CommandOutput {
        self.run(self.command(arguments), arguments)
    }

    /// Runs a command in another cluster.
    pub fn heddle_in(&mut self, other: &Embedded, arguments: &[&str]) -> CommandOutput {
        let mut command = other.command();
        command.args(arguments).envs(self.objects.environment.iter().cloned());
        self.log.push("  in another cluster:".into());
        self.run(command, arguments)
    }

    fn run(&mut self, mut command: Command, arguments: &[&str]) -> CommandOutput {
        let result = tokio::task::block_in_place(|| run(&mut command, b""));
        let output = format!("{}{}", result.out, result.err).replace('\n', "\n      ");
        self.log.push(format!(
            "  {}: exit {}\n      {}",
            arguments.join(" "),
            result.code,
            output.trim_end()
        ));
        result
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.arg("--cluster").arg(self.path("cluster")).args(arguments).stdin(Stdio::null());
        command.envs(self.objects.environment.iter().cloned());
        command
    }

    /// Copies the objects below a prefix into a directory, where the test can read them without credentials or caches.
    pub fn download(&self, prefix: &str) -> (Bucket, TempDir) {
        let dir = TempDir::new().unwrap();
        for (key, bytes) in &self.google.state().objects {
            if let Some(name) = key.strip_prefix(prefix) {
                let path = dir.path().join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, bytes).unwrap();
            }
        }
        (Bucket::open(&format!("file:{}", dir.path().display())).unwrap(), dir)
    }
}

/// Removes the deletion lease of a crashed process, instead of waiting 40 s for it to expire.
fn remove_deletion_leases(state: &mut State) {
    state.objects.retain(|key, bytes| !key.contains("/rounds/") || bytes.starts_with(b"foreign"));
}

async fn start_cluster(
    dir: PathBuf,
    objects: &ObjectStore,
    clock: Option<&FakeClock>,
) -> (LocalCluster, Cluster) {
    let mut environment: BTreeMap<_, _> =
        ["replica-1", "node-1"].map(|name| (name.to_string(), objects.environment.clone())).into();
    environment.get_mut("replica-1").unwrap().push(("HEDDLE_TEST_HOT_ROWS".into(), "8".into()));
    environment.extend(clock.map(|clock| ("coordinator".into(), clock.environment())));
    // Name a dummy program as the node's QEMU, so that the node spends no time probing the installed QEMUs.
    let qemu = vec!["/bin/false".into()];
    let config = LocalConfig { replicas: 1, nodes: 1, shards: 1, environment, qemu, ..three_replicas(&dir) };
    (LocalCluster::start(config).await.unwrap(), Cluster::in_dir(&dir).unwrap())
}
