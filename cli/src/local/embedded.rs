//! Starts, joins and hands over the embedded cluster.
//!
//! The embedded cluster runs inside the first `heddle` process that needs it. That process holds an exclusive
//! lock on the file `lock`. Other processes connect to its Unix socket and hold a shared lock on the file
//! `users`.

use super::archive_reader;
use super::cluster_file::{ClusterFile, wait_ready};
use crate::args::DEFAULT_LEASE_MS;
use crate::output;
use anyhow::{Context, Result};
use heddle_coordinator::{Coordinator, CoordinatorConfig, Retention};
use heddle_link::backoff::Backoff;
use heddle_link::private::private_dir;
use heddle_link::serve::{Listener, serve};
use heddle_link::socket_path::SocketPath;
use heddle_node::builtin::execution::is_jit_disabled;
use heddle_node::host::user_settings::close_inherited_files;
use heddle_node::qemu::install::offer::QemuOffer;
use heddle_node::worker::{NodeConfig, Worker};
use heddle_storage::{Replica, ReplicaConfig};
use rustix::fs::{FlockOperation, flock};
use rustix::process::setsid;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tonic::service::Routes;

/// The maximum time to wait for a standby coordinator to take over, or for another process to take over the
/// embedded cluster.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a command checks that another process still serves the embedded cluster.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of shards of the embedded cluster. Additional shards only serve to spread the Raft leaders over
/// several replicas, and the embedded cluster has a single replica.
const EMBEDDED_SHARDS: u32 = 1;
/// The name of the file in the data directory that receives the standard error of successors.
const SUCCESSOR_LOG: &str = "take-over.log";
/// The size above which that file is emptied before the next successor starts.
const SUCCESSOR_LOG_BYTES_MAX: u64 = 1 << 20;

/// The part that this process has in the embedded cluster.
pub enum Embedded {
    /// This process runs the servers.
    Serving(Box<Servers>),
    /// Another process runs them.
    Joined {
        /// A shared lock, which signals that this process still uses the cluster.
        _users: File,
    },
}

/// The servers and lock files of an embedded cluster that this process serves.
pub struct Servers {
    replica: Replica,
    worker: Worker,
    dir: PathBuf,
    lock: File,
}

impl Embedded {
    /// Starts a replica, a coordinator and a node in this process, on a Unix socket in `dir`. If another
    /// process already serves that socket, joins that cluster instead.
    pub async fn open(dir: &Path) -> Result<(ClusterFile, Embedded)> {
        private_dir(dir, true)?;
        let socket = dir.join("heddle.sock");
        let address = format!("unix:{}", socket.display());
        let file = ClusterFile { replicas: vec![address.clone()], coordinator: address.clone() };
        let lock = File::create(dir.join("lock"))
            .with_context(|| format!("cannot create the lock file in {}", dir.display()))?;
        let users = File::create(dir.join("users"))
            .with_context(|| format!("cannot create the lock file in {}", dir.display()))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            // Another process serves the cluster. Take a shared lock on `users`, which keeps that process
            // from stopping the cluster. If that process is already stopping the cluster, taking the lock
            // blocks until it has finished. So check again afterwards whether any process serves the cluster.
            let users = tokio::task::spawn_blocking(move || {
                flock(&users, FlockOperation::LockShared).map(|()| users)
            });
            let users = users.await?.context("cannot join the embedded cluster")?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                tokio::spawn(replace_killed_server(dir.to_path_buf(), lock));
                return Ok((file, Embedded::Joined { _users: users }));
            }
        }
        let listener = listen(&socket)?;
        let peers = BTreeMap::from([(1, address.clone())]);
        let replica_dir = dir.join("replica-1");
        let config = ReplicaConfig {
            id: 1,
            cluster: 1,
            dir: replica_dir,
            peers,
            shards: EMBEDDED_SHARDS,
            joins: false,
            trusts_copy: false,
            declined_recovery: None,
            archive: archive_reader::archive(),
        };
        let replica = Replica::start(config)?;
        // The coordinator must read its jobs from the store before it can accept requests. It cannot use the
        // main socket for this, because that socket serves both the store and the coordinator, and so starts
        // only when the coordinator is ready. The coordinator therefore reaches the store through a second
        // socket.
        let store_socket = dir.join("store.sock");
        let store_listener = listen(&store_socket)?;
        let store_address = format!("unix:{}", store_socket.display());
        tokio::spawn(serve(Listener::Unix(store_listener), replica.add_to(Routes::default())));
        let coordinator = Coordinator::start(CoordinatorConfig {
            name: "embedded".into(),
            replicas: vec![store_address],
            lease_ms: DEFAULT_LEASE_MS,
            address: None,
            retention: Retention::default(),
            node_tls_name: None,
            node_wait: Duration::ZERO,
        })
        .await?;
        let slots = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let worker = Worker::new(NodeConfig {
            name: "embedded".into(),
            slots,
            replicas: file.replicas.clone(),
            coordinator: address.clone(),
            address,
            offers_injected_faults: true,
            qemu: QemuOffer::on_demand(),
            emulators: None,
            allows_all_plugins: true,
            memory_mib: None,
            // The replica has the data on the same disk.
            block_cache: None,
        })?;
        let finder = worker.clone();
        coordinator.set_build_finder(move |names| {
            let worker = finder.clone();
            async move { worker.find_builds(&names).await }
        });
        let routes = worker.add_to(coordinator.add_to(replica.add_to(Routes::default())));
        tokio::spawn(serve(Listener::Unix(listener), heddle_web::add_to(routes, &coordinator, None)));
        let running = worker.clone();
        tokio::spawn(async move { running.run().await });
        wait_ready(&file, 1, Duration::from_secs(20)).await?;
        let resuming = coordinator.clone();
        tokio::spawn(async move { resuming.find_builds_of_unfinished_work().await });
        Ok((file, Embedded::Serving(Box::new(Servers { replica, worker, dir: dir.to_path_buf(), lock }))))
    }
}

impl Servers {
    /// Stops the servers cleanly, and starts a background process to take over if other commands still use the cluster.
    pub async fn stop(self) {
        let Servers { replica, worker, dir, lock } = self;
        let waiting = tokio::task::spawn_blocking(move || {
            let file = File::create(dir.join("users")).ok()?;
            if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                return Some(file);
            }
            if let Err(error) = spawn_successor(&dir) {
                eprintln!(
                    "heddle: cannot hand over the embedded cluster: {error}; waiting for the other commands \
                     that use it"
                );
                flock(&file, FlockOperation::LockExclusive).ok()?;
                return Some(file);
            }
            None
        });
        let sole_user_lock = waiting.await;
        if !matches!(sole_user_lock, Ok(Some(_))) {
            // Save the progress of the running replays, so that the process that takes over the cluster
            // resumes them instead of starting again.
            worker.leave().await;
        }
        replica.leave(false, Duration::from_secs(10)).await;
        replica.stop();
        // Release this lock before the one on `users`. A process that waits for `users` would otherwise find this lock
        // taken, and join a cluster that has stopped.
        let _released = flock(&lock, FlockOperation::Unlock);
    }
}

/// Separates a successor from the command that started it.
pub fn detach() {
    // A harness may wait for a pipe or a lock that it passed to the exiting command, while another of its
    // commands keeps this process alive.
    close_inherited_files();
    // Start a new session, so that Ctrl-C or closing the terminal does not stop this process.
    let _is_leader = setsid();
}

/// Waits until no process serves the cluster in `dir`. Returns false after [`TAKEOVER_TIMEOUT`].
pub async fn wait_until_vacant(dir: &Path) -> Result<bool> {
    let lock = File::create(dir.join("lock"))?;
    let mut backoff =
        Backoff::new(Duration::from_millis(2), Duration::from_millis(5)).with_timeout(TAKEOVER_TIMEOUT);
    while flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        if !backoff.wait().await {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits until no other process uses the cluster in `dir`.
pub async fn wait_until_unused(dir: &Path) -> Result<()> {
    let users = File::create(dir.join("users"))?;
    Ok(tokio::task::spawn_blocking(move || flock(&users, FlockOperation::LockExclusive)).await??)
}

/// Listens on a Unix socket, which replaces the one that an earlier process has left.
fn listen(socket: &Path) -> Result<tokio::net::UnixListener> {
    let _ = std::fs::remove_file(socket);
    let listener = SocketPath::new(socket).and_then(|short| tokio::net::UnixListener::bind(short.path()));
    listener.with_context(|| format!("cannot listen on {}", socket.display()))
}

/// Starts the background process that takes over the embedded cluster as soon as no other process serves it.
fn spawn_successor(dir: &Path) -> std::io::Result<()> {
    let log = dir.join(SUCCESSOR_LOG);
    // The cluster must continue even if the log cannot be opened.
    let stderr = open_successor_log(&log).map_or_else(|_| Stdio::null(), Stdio::from);
    let mut command = Command::new("/proc/self/exe");
    // Do not inherit the standard streams, because a program that reads this command's output waits until
    // they are closed.
    command.arg("take-over").stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
    let successor = command.args(is_jit_disabled().then_some("--interpret")).spawn()?;
    // This command does not wait for the thread, because the successor normally outlives it.
    std::thread::spawn(move || {
        if let Some(failure) = reap_successor(successor, &log) {
            output::eprint_line(format_args!("heddle: {failure}"));
        }
    });
    Ok(())
}

/// Opens the log for appending, because several commands may each start a successor at the same time.
fn open_successor_log(path: &Path) -> std::io::Result<File> {
    let file = File::options().create(true).append(true).open(path)?;
    if file.metadata()?.len() > SUCCESSOR_LOG_BYTES_MAX {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Waits until a successor has exited. Returns a message for the user if it failed.
fn reap_successor(mut successor: Child, log: &Path) -> Option<String> {
    let status = successor.wait().ok().filter(|status| !status.success())?;
    Some(format!("the process that takes over the embedded cluster failed ({status}); see {}", log.display()))
}

/// Starts a successor whenever no process serves the embedded cluster, because the one that did was killed. `lock`
/// is the file that the serving process locks.
async fn replace_killed_server(dir: PathBuf, lock: File) {
    let mut was_free = false;
    loop {
        tokio::time::sleep(SERVER_CHECK_INTERVAL).await;
        let is_free = flock(&lock, FlockOperation::NonBlockingLockShared).is_ok();
        let _released = flock(&lock, FlockOperation::Unlock);
        // The lock is also free for a moment during an ordinary handover.
        if is_free && was_free {
            if let Err(error) = spawn_successor(&dir) {
                return eprintln!("heddle: cannot restart the embedded cluster: {error}");
            }
            tokio::time::sleep(TAKEOVER_TIMEOUT).await;
        }
        was_free = is_free && !was_free;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_successor_is_reported_with_its_log() {
        let dir = tempfile::TempDir::new().unwrap();
        let log = dir.path().join(SUCCESSOR_LOG);
        let run = |script: &str| {
            let stderr = open_successor_log(&log).unwrap();
            reap_successor(Command::new("sh").args(["-c", script]).stderr(stderr).spawn().unwrap(), &log)
        };
        let failure = run("echo broken >&2; exit 3").unwrap();
        assert!(failure.ends_with(&format!("(exit status: 3); see {}", log.display())), "{failure}");
        assert_eq!(run("exit 0"), None);
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "broken\n");
    }
}
