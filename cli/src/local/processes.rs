//! Runs a cluster as child processes on this machine, for `heddle up`, `heddle demo` and the tests.

use super::cluster_file::{ClusterFile, FILE, wait_ready};
use crate::exit::{USAGE, coded};
use crate::local::certificates;
use anyhow::{Context, Result, bail};
use heddle_link::private::private_dir;
use heddle_link::tls::{AUTHORITY, CERTIFICATE, Credentials, KEY};
use heddle_node::builtin::execution::is_jit_disabled;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};

/// The subdirectory of a cluster's directory that holds its TLS credentials.
pub const TLS_DIR: &str = "tls";
/// The validity of a local cluster's certificate. The certificate is reissued at every start.
const CERTIFICATE_DAYS: i64 = 365;

/// The configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalConfig {
    /// The `heddle` binary.
    pub program: PathBuf,
    /// The directory for the cluster's data and logs.
    pub dir: PathBuf,
    /// The number of storage replicas.
    pub replicas: u64,
    /// The number of nodes.
    pub nodes: u64,
    /// The number of tasks that each node runs at the same time.
    pub slots: u32,
    /// The duration of a task's lease in milliseconds.
    pub lease_ms: u64,
    /// Whether the nodes offer emulator builds with an injected fault.
    pub allows_fault_injection: bool,
    /// The label selector of the uploaded emulators that the nodes may run. With `None`, they run no uploaded
    /// emulators.
    pub emulators: Option<String>,
    /// The QEMU binaries that the nodes offer. If the list is empty, they offer those on the `PATH`.
    pub qemu: Vec<PathBuf>,
    /// The number of shards, if the store is new.
    pub shards: u32,
    /// The directory in which to create certificates for mutual TLS. With `None`, connections are
    /// unencrypted.
    pub tls: Option<PathBuf>,
    /// Additional environment variables for each component, by component name.
    pub environment: BTreeMap<String, Vec<(String, String)>>,
}

/// A port that is bound but not listened on. While its component is down, connections are refused and no
/// other process can take the port.
struct ReservedPort {
    address: SocketAddr,
    _socket: TcpSocket,
}

impl ReservedPort {
    fn new() -> Result<ReservedPort> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind("127.0.0.1:0".parse()?)?;
        Ok(ReservedPort { address: socket.local_addr()?, _socket: socket })
    }
}

/// The processes of a local cluster. They are killed when this value is dropped, or when this process exits
/// for any reason.
pub struct LocalCluster {
    config: LocalConfig,
    replicas: Vec<ReservedPort>,
    coordinator: ReservedPort,
    nodes: Vec<ReservedPort>,
    children: BTreeMap<String, Child>,
    /// The index of the replica that an added replica contacts to join the cluster.
    joined_through: usize,
    /// Whether the next start of the coordinator pauses all policies.
    pauses_policies: bool,
}

impl LocalCluster {
    /// Starts all components and waits until they are ready.
    pub async fn start(config: LocalConfig) -> Result<LocalCluster> {
        LocalCluster::start_with(config, false).await
    }

    /// Like [`LocalCluster::start`]. With `pauses_policies`, pauses every policy before any of them runs.
    pub async fn start_with(config: LocalConfig, pauses_policies: bool) -> Result<LocalCluster> {
        refuse_foreign_files(&config)?;
        private_dir(&config.dir, false)?;
        // Create the first replica's directory now. If this start fails, `refuse_foreign_files` then still
        // recognizes `config.dir` as a cluster's directory at the next start.
        private_dir(&config.dir.join("replica-1"), false)?;
        if let Some(dir) = &config.tls {
            let hosts = ["127.0.0.1".into(), "localhost".into()];
            certificates::issue(&dir.join("authority"), dir, &hosts, &[], CERTIFICATE_DAYS)?;
            Credentials::load(dir)?.adopt();
        }
        let reserve = |count: u64| (0..count).map(|_| ReservedPort::new()).collect::<Result<Vec<_>>>();
        let mut cluster = LocalCluster {
            replicas: reserve(config.replicas)?,
            coordinator: ReservedPort::new()?,
            nodes: reserve(config.nodes)?,
            children: BTreeMap::new(),
            joined_through: 0,
            pauses_policies,
            config,
        };
        for id in 1..=cluster.config.replicas {
            cluster.start_component(&format!("replica-{id}"))?;
        }
        cluster.start_component("coordinator")?;
        for id in 1..=cluster.config.nodes {
            cluster.start_component(&format!("node-{id}"))?;
        }
        let file = cluster.file();
        let nodes = cluster.config.nodes as usize;
        tokio::select! {
            ready = wait_ready(&file, nodes, Duration::from_secs(60)) => ready?,
            failure = cluster.wait_for_failure() => bail!(failure),
        }
        cluster.pauses_policies = false;
        let path = cluster.config.dir.join(FILE);
        let json = serde_json::to_vec_pretty(&cluster.file())?;
        std::fs::write(&path, json).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(cluster)
    }

    /// Returns the addresses that clients need to connect.
    pub fn file(&self) -> ClusterFile {
        ClusterFile {
            replicas: self.replicas.iter().map(|replica| self.url(replica)).collect(),
            coordinator: self.url(&self.coordinator),
        }
    }

    fn url(&self, port: &ReservedPort) -> String {
        let scheme = if self.config.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", port.address)
    }

    /// Returns the directory with the cluster's data and logs.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Starts the component called `name`, which is `replica-N`, `coordinator` or `node-N`.
    pub fn start_component(&mut self, name: &str) -> Result<()> {
        let number = name.rsplit('-').next().and_then(|n| n.parse::<usize>().ok()).unwrap_or(1);
        let path = self.config.dir.join(format!("{name}.log"));
        // Create a new log file that only its owner can read. An existing file may be readable by others.
        let _ = std::fs::remove_file(&path);
        let log =
            std::fs::File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let mut command = Command::new(&self.config.program);
        command.arg("serve");
        let replicas = |command: &mut Command| {
            for replica in &self.replicas {
                command.arg("--replica").arg(self.url(replica));
            }
        };
        if name.starts_with("replica") {
            command.arg("storage").args(["--id", &number.to_string()]);
            command.arg("--dir").arg(self.config.dir.join(name));
            command.arg("--listen").arg(self.replicas[number - 1].address.to_string());
            command.args(["--shards", &self.config.shards.to_string()]);
            let is_initial_member = number as u64 <= self.config.replicas;
            for (i, replica) in self.replicas.iter().enumerate() {
                let is_founder = (i as u64) < self.config.replicas;
                if if is_initial_member { is_founder } else { i + 1 == number } {
                    command.arg("--peer").arg(format!("{}={}", i + 1, self.url(replica)));
                }
            }
            if !is_initial_member {
                command.arg("--join").arg(self.url(&self.replicas[self.joined_through]));
            }
        } else if name == "coordinator" {
            command.arg("coordinator").arg("--listen").arg(self.coordinator.address.to_string());
            command.args(["--lease-ms", &self.config.lease_ms.to_string()]);
            command.args(self.pauses_policies.then_some("--pause-policies"));
            replicas(&mut command);
        } else {
            command.arg("node").args(["--name", name, "--slots", &self.config.slots.to_string()]);
            command.arg("--listen").arg(self.nodes[number - 1].address.to_string());
            command.arg("--coordinator").arg(self.url(&self.coordinator));
            command.args(is_jit_disabled().then_some("--interpret"));
            if self.config.allows_fault_injection {
                command.arg("--allow-fault-injection");
            }
            if let Some(selector) = &self.config.emulators {
                command.arg("--allow-emulators").arg(selector);
            }
            for program in &self.config.qemu {
                command.arg("--qemu").arg(program);
            }
            // The replicas are on this host, so a small cache is enough. Earlier releases ignore the variables.
            let cache = self.config.dir.join("cache").into_os_string();
            let defaults = [("HEDDLE_BLOCK_CACHE", cache), ("HEDDLE_BLOCK_CACHE_SIZE", "1G".into())];
            command.envs(defaults.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()));
            replicas(&mut command);
        }
        if let Some(dir) = &self.config.tls {
            command.arg("--tls").arg(dir);
        }
        for (name, value) in self.config.environment.get(name).into_iter().flatten() {
            command.env(name, value);
        }
        // A separate process group keeps a Ctrl-C in the terminal from reaching the child. This process
        // handles the signal.
        command.arg("--with-parent").process_group(0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::from(log.try_clone()?)).stderr(Stdio::from(log));
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        self.children.insert(name.into(), child);
        Ok(())
    }

    /// Starts an additional replica, which joins through replica number `through` (counted from 1). Returns
    /// the new replica's id and URL, for `heddle replica add`.
    pub fn add_replica(&mut self, through: usize) -> Result<(u64, String)> {
        self.replicas.push(ReservedPort::new()?);
        self.joined_through = through - 1;
        let id = self.replicas.len();
        self.start_component(&format!("replica-{id}"))?;
        Ok((id as u64, self.url(&self.replicas[id - 1])))
    }

    /// Kills a component with SIGKILL and waits for it to exit.
    pub async fn kill(&mut self, name: &str) -> Result<()> {
        let child =
            self.children.get_mut(name).with_context(|| format!("no component named {name} is running"))?;
        child.kill().await.with_context(|| format!("cannot kill {name}"))?;
        self.children.remove(name);
        Ok(())
    }

    /// Returns the name of a component that has failed, and a message that includes its log. Components that
    /// exited successfully, such as a removed replica, are ignored.
    pub fn failed_component(&mut self) -> Option<(String, String)> {
        for (name, child) in &mut self.children {
            if let Ok(Some(status)) = child.try_wait()
                && !status.success()
            {
                let log =
                    std::fs::read_to_string(self.config.dir.join(format!("{name}.log"))).unwrap_or_default();
                let separator = if log.trim().is_empty() { "" } else { ": " };
                return Some((name.clone(), format!("{name} failed ({status}){separator}{}", log.trim())));
            }
        }
        None
    }

    /// Waits until a component fails, and returns the failure message.
    async fn wait_for_failure(&mut self) -> String {
        loop {
            if let Some((_, failure)) = self.failed_component() {
                return failure;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the process id of a component.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.children.get(name).and_then(Child::id)
    }

    /// Stops all components with SIGTERM, and kills any that is still running after 3 s.
    pub async fn stop(mut self) {
        for child in self.children.values_mut() {
            if let Some(pid) = child.id().and_then(|pid| rustix::process::Pid::from_raw(pid as i32)) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            }
        }
        for child in self.children.values_mut() {
            let _ = tokio::time::timeout(Duration::from_secs(3), child.wait()).await;
            let _ = child.kill().await;
        }
    }
}

/// Fails if starting the cluster would overwrite a file that does not come from an earlier start of this
/// cluster.
fn refuse_foreign_files(config: &LocalConfig) -> Result<()> {
    let mut overwritten = vec![];
    let replicas = (1..=config.replicas).map(|id| format!("replica-{id}"));
    if !replicas.clone().any(|name| config.dir.join(name).is_dir()) {
        let nodes = (1..=config.nodes).map(|id| format!("node-{id}"));
        let logs = replicas.chain(nodes).chain(["coordinator".into()]).map(|name| format!("{name}.log"));
        overwritten.extend(logs.chain([FILE.into()]).map(|name| config.dir.join(name)));
    }
    if let Some(tls) = config.tls.as_ref().filter(|tls| !tls.join("authority").is_dir()) {
        overwritten.extend([KEY, CERTIFICATE, AUTHORITY].map(|name| tls.join(name)));
    }
    match overwritten.iter().find(|path| path.exists()) {
        Some(path) => Err(coded(
            USAGE,
            format!(
                "a new cluster would overwrite {}: move it away, or use another directory",
                path.display()
            ),
        )),
        None => Ok(()),
    }
}
