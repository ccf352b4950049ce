//! Replicas as an operator starts them, one by one, each in a directory and at a port of the test's.

use crate::{program, until};
use heddle_store::StoreClient;
use rustix::process::{Pid, Signal, kill_process};
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use tempfile::TempDir;

/// A port that nobody has. It lies below those that Linux gives to connections, one of which could take it before
/// its server has started, or between two starts.
pub fn free_port() -> u16 {
    const PORTS: Range<u16> = 24_000..32_000;
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));
    let next = || PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start);
    PORTS.map(|_| next()).find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap()
}

/// A replica's process, which ends with its name here.
pub struct Store {
    /// It.
    pub child: Child,
}

impl Store {
    /// Replica `id` of those at these ports. `before`: a program that starts it, with its arguments;
    /// `more`: further arguments of `heddle serve storage`.
    pub fn start(dir: &Path, id: usize, ports: &[u16], before: &[&str], more: &[&str]) -> Store {
        Store::of(&program(), dir, id, ports, before, more)
    }

    /// The same of another release's program.
    pub fn of(program: &Path, dir: &Path, id: usize, ports: &[u16], before: &[&str], more: &[&str]) -> Store {
        let address = format!("127.0.0.1:{}", ports[id - 1]);
        let mut words: Vec<String> = before.iter().map(ToString::to_string).collect();
        words.push(program.display().to_string());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(["serve", "storage", "--id", &id.to_string(), "--listen", &address]);
        command.arg("--dir").arg(dir).args(more);
        for (port, id) in ports.iter().zip(1..) {
            command.args(["--peer", &format!("{id}=http://127.0.0.1:{port}")]);
        }
        Store { child: command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap() }
    }

    /// Asks it to stop, and waits for its end.
    pub async fn stop(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.ended().await
    }

    /// Its end.
    pub async fn ended(&mut self) -> ExitStatus {
        until("the replica to end", async || self.child.try_wait().unwrap()).await
    }

    /// What it has said, once it has ended.
    pub fn said(&mut self) -> String {
        let mut said = String::new();
        std::io::Read::read_to_string(&mut self.child.stderr.take().unwrap(), &mut said).unwrap();
        said
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Replicas of one cluster.
pub struct Stores {
    dir: TempDir,
    /// Where each listens.
    pub ports: Vec<u16>,
    running: Vec<Option<Store>>,
}

impl Stores {
    /// So many, started.
    pub fn new(count: usize) -> Stores {
        Stores::with(count, &[])
    }

    /// So many, started with further arguments.
    pub fn with(count: usize, more: &[&str]) -> Stores {
        Stores::of(&program(), count, more)
    }

    /// The same of another release's program.
    pub fn of(program: &Path, count: usize, more: &[&str]) -> Stores {
        let ports = (0..count).map(|_| free_port()).collect();
        let mut stores = Stores { dir: TempDir::new().unwrap(), ports, running: vec![] };
        stores.running.resize_with(count, || None);
        (1..=count).for_each(|id| stores.start_of(program, id, more));
        stores
    }

    /// A replica's directory.
    pub fn dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("replica-{id}"))
    }

    /// Starts a replica, with further arguments.
    pub fn start(&mut self, id: usize, more: &[&str]) {
        self.start_of(&program(), id, more);
    }

    /// The same of another release's program.
    pub fn start_of(&mut self, program: &Path, id: usize, more: &[&str]) {
        self.running[id - 1] = Some(Store::of(program, &self.dir(id), id, &self.ports, &[], more));
    }

    /// A running replica.
    pub fn one(&mut self, id: usize) -> &mut Store {
        self.running[id - 1].as_mut().unwrap()
    }

    /// Stops a replica in order.
    pub async fn stop(&mut self, id: usize) {
        let status = self.one(id).stop().await;
        assert!(status.success(), "{status}: {}", self.one(id).said());
        self.running[id - 1] = None;
    }

    /// kill -9.
    pub fn kill(&mut self, id: usize) {
        self.running[id - 1] = None;
    }

    /// A client of all.
    pub fn client(&self) -> StoreClient {
        StoreClient::new(self.ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect())
    }

    /// Copies a directory as people do.
    pub fn copy(from: &Path, to: &Path) {
        let _ = std::fs::remove_dir_all(to);
        let copied = Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to).status().unwrap();
        assert!(copied.success());
    }
}
