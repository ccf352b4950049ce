//! Starts storage replicas as individual processes, each with its own directory and port, as an operator
//! would.

use crate::{Child, program, until};
use heddle_store::StoreClient;
use rustix::process::Signal;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use tempfile::TempDir;

/// Returns an unused port below Linux's ephemeral range. An outgoing connection could take an ephemeral port
/// before the server starts, or between two starts.
///
/// Tests run in separate processes, so the port is also reserved against other tests: this process holds an abstract
/// Unix socket named after the port until it exits.
pub fn free_port() -> u16 {
    const PORTS: Range<u16> = 24_000..32_000;
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));
    let next = || PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start);
    let reserve = |port: u16| {
        let name = SocketAddr::from_abstract_name(format!("heddle-test-port-{port}")).unwrap();
        UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
    };
    PORTS
        .map(|_| next())
        .find(|port| reserve(*port) && TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .unwrap()
}

/// A replica process. Dropping it kills the process.
pub struct Store {
    /// The child process.
    pub child: Child,
}

impl Store {
    /// Starts replica `id` of a cluster that listens on `ports`. `before` is an optional wrapper program with
    /// its arguments, and `more` holds extra arguments for `heddle serve storage`.
    pub fn start(dir: &Path, id: usize, ports: &[u16], before: &[&str], more: &[&str]) -> Store {
        Store::with_program(&program(), dir, id, ports, before, more)
    }

    /// Like [`Store::start`], but runs the given binary, such as an older release.
    pub fn with_program(
        program: &Path,
        dir: &Path,
        id: usize,
        ports: &[u16],
        before: &[&str],
        more: &[&str],
    ) -> Store {
        let address = format!("127.0.0.1:{}", ports[id - 1]);
        let mut words: Vec<String> = before.iter().map(ToString::to_string).collect();
        words.push(program.display().to_string());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(["serve", "storage", "--id", &id.to_string(), "--listen", &address]);
        command.arg("--dir").arg(dir).args(more);
        for (port, id) in ports.iter().zip(1..) {
            command.args(["--peer", &format!("{id}=http://127.0.0.1:{port}")]);
        }
        Store { child: Child::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped())) }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.child.signal(Signal::TERM);
        self.ended().await
    }

    /// Waits for the process to exit.
    pub async fn ended(&mut self) -> ExitStatus {
        until("the replica to exit", async || self.child.try_wait()).await
    }

    /// Returns the standard error output. Blocks until the process has exited.
    pub fn stderr(&mut self) -> String {
        std::io::read_to_string(self.child.stderr()).unwrap()
    }
}

/// The replica processes of one cluster.
pub struct Stores {
    dir: TempDir,
    /// The port of each replica.
    pub ports: Vec<u16>,
    running: Vec<Option<Store>>,
}

impl Stores {
    /// Starts `count` replicas.
    pub fn new(count: usize) -> Stores {
        Stores::with(count, &[])
    }

    /// Starts `count` replicas with extra arguments.
    pub fn with(count: usize, more: &[&str]) -> Stores {
        Stores::with_program(&program(), count, more)
    }

    /// Starts `count` replicas of the given binary, such as an older release.
    pub fn with_program(program: &Path, count: usize, more: &[&str]) -> Stores {
        let ports = (0..count).map(|_| free_port()).collect();
        let mut stores = Stores { dir: TempDir::new().unwrap(), ports, running: vec![] };
        stores.running.resize_with(count, || None);
        (1..=count).for_each(|id| stores.start_with_program(program, id, more));
        stores
    }

    /// Returns a replica's data directory.
    pub fn dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("replica-{id}"))
    }

    /// Returns the identity of the cluster that a replica's directory belongs to.
    pub fn identity(&self, id: usize) -> Option<u64> {
        let json = std::fs::read(self.dir(id).join("identity.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&json).unwrap()["cluster_identity"].as_u64()
    }

    /// Starts a replica with extra arguments.
    pub fn start(&mut self, id: usize, more: &[&str]) {
        self.start_with_program(&program(), id, more);
    }

    /// Like [`Stores::start`], but runs the given binary, such as an older release.
    pub fn start_with_program(&mut self, program: &Path, id: usize, more: &[&str]) {
        self.running[id - 1] = Some(Store::with_program(program, &self.dir(id), id, &self.ports, &[], more));
    }

    /// Returns a running replica.
    pub fn replica(&mut self, id: usize) -> &mut Store {
        self.running[id - 1].as_mut().unwrap()
    }

    /// Stops a replica gracefully and asserts that it exits successfully.
    pub async fn stop(&mut self, id: usize) {
        let status = self.replica(id).stop().await;
        assert!(status.success(), "{status}: {}", self.replica(id).stderr());
        self.running[id - 1] = None;
    }

    /// Kills a replica with SIGKILL.
    pub fn kill(&mut self, id: usize) {
        self.running[id - 1] = None;
    }

    /// Returns a client that knows all replicas.
    pub fn client(&self) -> StoreClient {
        StoreClient::new(self.ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect())
    }

    /// Replaces `to` with a copy of the directory `from`, using `cp -a` as an operator would.
    pub fn copy(from: &Path, to: &Path) {
        let _ = std::fs::remove_dir_all(to);
        let copied =
            Child::spawn(Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to)).wait();
        assert!(copied.success());
    }
}
