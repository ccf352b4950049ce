//! A gdb server for a paused replay, as either emulator provides it.

use anyhow::{Context, Result, anyhow};
use heddle_link::socket_path::SocketPath;
use heddle_link::temporary::Temporary;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The interval at which gdb shows the progress of a long move.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// The settings of a gdb server.
pub struct DebugOptions {
    /// The TCP address to listen on instead of a Unix socket. Only the built-in machine supports it.
    pub listen: Option<String>,
    /// Receives notices for the user while the replay runs to the requested icount.
    pub notify: Box<dyn Fn(&str) + Send>,
}

/// Where a replay is paused, and how to connect gdb to it.
#[derive(Clone, Debug)]
pub struct GdbTarget {
    /// The icount at which the replay is paused. It can be lower than the requested icount.
    pub icount: u64,
    /// The program counter.
    pub pc: u64,
    /// The current hart, if the guest has several.
    pub hart: Option<u32>,
    /// The disassembled instruction at the program counter.
    pub instruction: String,
    /// The reason why the replay ended before the requested icount, if it did.
    pub early_end: Option<String>,
    /// The path of the Unix socket, or the TCP address.
    pub address: String,
    /// The gdb program that supports the guest's architecture.
    pub program: &'static str,
    /// The gdb commands that connect to the server.
    pub commands: Vec<String>,
    /// The notable gdb commands that this server supports, as a phrase for the user.
    pub features: &'static str,
}

/// A running gdb server.
pub struct GdbServer {
    /// The paused replay.
    pub target: GdbTarget,
    thread: JoinHandle<Result<()>>,
    /// Asks the thread to end. `None` if the thread cannot be interrupted and ends with the process.
    pub(crate) stop: Option<Arc<AtomicBool>>,
    pub(crate) _socket: Option<GdbSocket>,
}

/// The place of a server's Unix socket, in a private directory that is removed when this value is dropped.
pub(crate) struct GdbSocket {
    path: SocketPath,
    _dir: Temporary,
}

/// Prints the progress of a long move in gdb.
pub(crate) struct ProgressNotes {
    shown_at: Instant,
}

impl ProgressNotes {
    pub(crate) fn start() -> ProgressNotes {
        ProgressNotes { shown_at: Instant::now() }
    }

    /// Returns the payload of a packet that prints `icount`, if one is due. gdb accepts it only while the guest runs.
    pub(crate) fn due(&mut self, icount: u64) -> Option<Vec<u8>> {
        if self.shown_at.elapsed() < PROGRESS_INTERVAL {
            return None;
        }
        self.shown_at = Instant::now();
        let text = format!("heddle: replaying at icount {icount}; press Ctrl-C to stop\n");
        let digits = text.bytes().flat_map(|byte| format!("{byte:02x}").into_bytes());
        Some("O".bytes().chain(digits).collect())
    }
}

/// Returns the packet of gdb's remote protocol that carries `payload`.
pub(crate) fn packet(payload: &[u8]) -> Vec<u8> {
    let checksum = payload.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
    [b"$", payload, format!("#{checksum:02x}").as_bytes()].concat()
}

impl GdbSocket {
    pub(crate) fn new() -> Result<GdbSocket> {
        let dir = Temporary::new("heddle-gdb-").context("cannot create a directory for the gdb socket")?;
        Ok(GdbSocket { path: SocketPath::new(&dir.path().join("gdb"))?, _dir: dir })
    }

    pub(crate) fn path(&self) -> &Path {
        self.path.path()
    }

    pub(crate) fn listen(&self) -> Result<UnixListener> {
        UnixListener::bind(self.path()).with_context(|| format!("cannot listen on {}", self.path().display()))
    }
}

impl GdbServer {
    /// Runs `serve` on a blocking thread. Returns once `serve` has sent the [`GdbTarget`] that describes how
    /// to connect.
    pub(crate) async fn spawn(
        serve: impl FnOnce(oneshot::Sender<GdbTarget>) -> Result<()> + Send + 'static,
    ) -> Result<GdbServer> {
        let (ready, target) = oneshot::channel();
        let thread = tokio::task::spawn_blocking(move || serve(ready));
        match target.await {
            Ok(target) => Ok(GdbServer { target, thread, stop: None, _socket: None }),
            Err(_) => join(thread).await.and(Err(anyhow!("the gdb server ended before it was ready"))),
        }
    }

    /// Serves gdb until `shutdown` completes or gdb kills the guest.
    pub async fn serve_until(mut self, shutdown: impl Future<Output = ()>) -> Result<()> {
        tokio::select! {
            () = shutdown => {}
            result = join(&mut self.thread) => return result,
        }
        let Some(stop) = &self.stop else { return Ok(()) };
        stop.store(true, Ordering::Relaxed);
        join(&mut self.thread).await
    }
}

impl Drop for GdbServer {
    fn drop(&mut self) {
        self.stop.iter().for_each(|stop| stop.store(true, Ordering::Relaxed));
    }
}

async fn join(thread: impl Future<Output = Result<Result<()>, tokio::task::JoinError>>) -> Result<()> {
    thread.await.context("the gdb server's thread failed")?
}
