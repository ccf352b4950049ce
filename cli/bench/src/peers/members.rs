//! Starts, monitors and stops the processes of a baseline cluster.

use anyhow::{Context, Result, anyhow};
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// The number of members of a baseline cluster, which equals the number of replicas in Heddle's store.
pub(super) const MEMBERS: usize = 3;
/// The time that a baseline gets to become ready. JetStream needs 2 to 10 s, because it elects a cluster
/// leader and then a stream leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of log lines to report when a member exits unexpectedly.
const LOG_LINES: usize = 8;

/// Returns whether a program is installed on this machine.
pub fn installed(name: &str) -> bool {
    find(name).is_some()
}

fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian installs nats-server in /usr/sbin, which is only on root's PATH.
    let dirs = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    dirs.map(|dir| dir.join(name)).find(|file| is_program(file))
}

fn is_program(file: &Path) -> bool {
    file.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

/// Returns `count` free loopback addresses.
///
/// This function binds all of the ports at the same time, so that it gets a different port for each address.
/// It releases the ports before it returns, because etcd and NATS, unlike Heddle's components, cannot bind a
/// port that this process has bound.
pub(super) fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    let bound = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>();
    let bound = bound.context("cannot bind a free port")?;
    bound.iter().map(|socket| socket.local_addr().context("cannot read the address of a socket")).collect()
}

/// Calls `probe` until it succeeds or [`READY_TIMEOUT`] has passed. Each call must have its own timeout.
pub(super) async fn until_ready<T>(probe: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    loop {
        match probe().await {
            Ok(ready) => return Ok(ready),
            Err(error) if started_at.elapsed() > READY_TIMEOUT => {
                return Err(error.context(format!("not ready after {} s", READY_TIMEOUT.as_secs())));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The processes of a baseline cluster. They are killed when this value is dropped, or when this process
/// exits for any reason.
pub(super) struct Members {
    dir: PathBuf,
    children: Vec<(String, Child)>,
}

impl Members {
    /// Creates an empty set whose members will keep their data and logs in `dir`.
    pub(super) fn in_dir(dir: &Path) -> Result<Members> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("cannot resolve {}", dir.display()))?;
        Ok(Members { dir, children: vec![] })
    }

    /// Returns the path of a file or directory inside the cluster's directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Starts a member.
    pub(super) fn start(&mut self, name: &str, program: &str, arguments: &[String]) -> Result<()> {
        let program = find(program).with_context(|| format!("{program} is not installed"))?;
        let log = File::create(self.log(name)).with_context(|| format!("cannot create the log of {name}"))?;
        // setpriv, which every Debian system has, makes the kernel kill the member when the thread that
        // started it exits. `--with-parent` does the same for Heddle's components.
        let mut command = match find("setpriv") {
            Some(setpriv) => {
                let mut command = Command::new(setpriv);
                command.args(["--pdeathsig", "KILL"]).arg(program);
                command
            }
            None => Command::new(program),
        };
        // Clear the environment, because etcd reads settings from it and the Go runtime reads its thread
        // count.
        command.args(arguments).env_clear();
        // Use a separate process group, so that Ctrl-C in the terminal reaches only the benchmark.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::from(log.try_clone()?)).stderr(Stdio::from(log));
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        self.children.push((name.into(), child));
        Ok(())
    }

    /// Calls `probe` until it succeeds. Fails early if a member exits.
    pub(super) async fn wait<T>(&mut self, probe: impl AsyncFn() -> Result<T>) -> Result<T> {
        tokio::select! {
            ready = until_ready(probe) => ready,
            error = self.wait_for_exit() => Err(anyhow!(error)),
        }
    }

    /// Returns the process ids of the members.
    pub(super) fn pids(&self) -> Vec<u32> {
        self.children.iter().filter_map(|(_, child)| child.id()).collect()
    }

    /// Kills all members and waits for them to exit. Their data is discarded, so they need no clean shutdown.
    pub(super) async fn stop(mut self) {
        for (_, child) in &mut self.children {
            // Ignore the error for a member that has already exited.
            let _ = child.kill().await;
        }
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// If a member has exited, returns a message with its status and the end of its log.
    fn exit_report(&mut self) -> Option<String> {
        let mut children = self.children.iter_mut();
        let (name, status) =
            children.find_map(|(name, child)| Some((name.clone(), child.try_wait().ok()??)))?;
        let log = std::fs::read_to_string(self.log(&name)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        Some(format!("{name} exited unexpectedly ({status}): {last}"))
    }

    /// Waits until a member exits, and returns a message about it.
    async fn wait_for_exit(&mut self) -> String {
        loop {
            if let Some(error) = self.exit_report() {
                return error;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
