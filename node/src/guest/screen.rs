//! Buffers the console output of running guests and streams it to attached clients.

use heddle_proto::v1;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// The amount of recent output that is retained for clients that attach late.
const KEPT_BYTES: usize = 1 << 20;
/// The amount of earlier output that is searched again with each write, because a search text may be split
/// across writes.
const OVERLAP_BYTES: usize = 256;

#[derive(Default)]
struct Printed {
    bytes: Vec<u8>,
    /// The number of older bytes that were dropped from the front of `bytes`.
    dropped: u64,
}

/// The console of one running guest.
pub struct GuestConsole {
    printed: Mutex<Printed>,
    /// The total number of bytes printed, and the time of the last output.
    changed: watch::Sender<(u64, Instant)>,
    typed: mpsc::Sender<Vec<u8>>,
    stop: mpsc::UnboundedSender<u16>,
}

impl GuestConsole {
    /// Creates an empty console that forwards input to `typed` and stop requests to `stop`.
    pub fn new(typed: mpsc::Sender<Vec<u8>>, stop: mpsc::UnboundedSender<u16>) -> GuestConsole {
        GuestConsole {
            printed: Mutex::default(),
            changed: watch::channel((0, Instant::now())).0,
            typed,
            stop,
        }
    }

    /// Appends guest output. Returns the new text, preceded by a little earlier output, for the caller to
    /// search.
    pub fn print(&self, bytes: &[u8]) -> String {
        let mut printed = self.printed.lock();
        let from = printed.bytes.len().saturating_sub(OVERLAP_BYTES);
        printed.bytes.extend_from_slice(bytes);
        let new = String::from_utf8_lossy(&printed.bytes[from..]).into_owned();
        if printed.bytes.len() > 2 * KEPT_BYTES {
            let excess = printed.bytes.len() - KEPT_BYTES;
            printed.bytes.drain(..excess);
            printed.dropped += excess as u64;
        }
        self.changed.send_replace((printed.dropped + printed.bytes.len() as u64, Instant::now()));
        new
    }

    /// Returns whether the guest has printed anything.
    pub fn has_printed(&self) -> bool {
        self.changed.borrow().0 > 0
    }

    /// Returns the time since the guest last printed.
    pub fn quiet_for(&self) -> Duration {
        self.changed.borrow().1.elapsed()
    }

    /// Returns the last `bytes_max` bytes of output.
    pub fn tail(&self, bytes_max: usize) -> String {
        let printed = self.printed.lock();
        let from = printed.bytes.len().saturating_sub(bytes_max);
        String::from_utf8_lossy(&printed.bytes[from..]).into_owned()
    }

    /// Returns the retained output from offset `at` onwards, and the offset of its end.
    fn read_from(&self, at: u64) -> (Vec<u8>, u64) {
        let printed = self.printed.lock();
        let from = (at.saturating_sub(printed.dropped) as usize).min(printed.bytes.len());
        (printed.bytes[from..].to_vec(), printed.dropped + printed.bytes.len() as u64)
    }
}

/// The consoles of the guests that run on this node, keyed by job id.
#[derive(Clone, Default)]
pub struct GuestConsoles(Arc<Mutex<HashMap<String, Arc<GuestConsole>>>>);

/// A guard that unregisters a console when dropped.
pub struct Registration {
    screens: GuestConsoles,
    job: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.screens.0.lock().remove(&self.job);
    }
}

impl GuestConsoles {
    /// Registers the console of `job`, so that clients can attach until the returned guard is dropped.
    pub fn register(&self, job: &str, screen: Arc<GuestConsole>) -> Registration {
        self.0.lock().insert(job.into(), screen);
        Registration { screens: self.clone(), job: job.into() }
    }

    /// Attaches a client to a console and returns the stream of guest output. The client's first message
    /// names the job.
    pub async fn connect(
        &self,
        mut typed: Streaming<v1::ConsoleRequest>,
    ) -> Result<mpsc::Receiver<Result<v1::ConsoleReply, Status>>, Status> {
        let first = typed
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the console request does not name a job"))?;
        let find = || self.0.lock().get(&first.job).cloned();
        // Wait for the console to appear, because the node may still be fetching the guest's files.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
        let screen = loop {
            match find() {
                Some(screen) => break screen,
                None if tokio::time::Instant::now() > deadline => {
                    return Err(Status::not_found(format!(
                        "no guest of job {} is running on this node",
                        first.job
                    )));
                }
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        let (keys, stop) = (screen.typed.clone(), screen.stop.clone());
        tokio::spawn(async move {
            let mut next = Some(first);
            while let Some(request) = next {
                if !request.typed.is_empty() && keys.send(request.typed.to_vec()).await.is_err() {
                    return;
                }
                if let Some(code) = request.stop.checked_sub(1) {
                    let _ended = stop.send(u16::try_from(code).unwrap_or(1));
                }
                next = typed.message().await.ok().flatten();
            }
        });
        let (sender, printed) = mpsc::channel(16);
        let (screen, mut changed) = (Arc::downgrade(&screen), screen.changed.subscribe());
        tokio::spawn(async move {
            let mut at = 0;
            loop {
                let Some((printed, next)) = screen.upgrade().map(|screen| screen.read_from(at)) else {
                    return;
                };
                at = next;
                let reply = v1::ConsoleReply { printed: printed.into() };
                if !reply.printed.is_empty() && sender.send(Ok(reply)).await.is_err() {
                    return;
                }
                // The channel closes when the guest ends.
                if changed.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(printed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_recent_output_and_finds_text_split_across_writes() {
        let screen = GuestConsole::new(mpsc::channel(1).0, mpsc::unbounded_channel().0);
        screen.print(b"Kernel pa");
        assert!(screen.print(b"nic - not").contains("Kernel panic"));
        assert_eq!(screen.read_from(9), (b"nic - not".to_vec(), 18));
        let filler = vec![b'.'; KEPT_BYTES];
        for _ in 0..3 {
            screen.print(&filler);
        }
        let (kept, end) = screen.read_from(0);
        assert_eq!(end, 18 + 3 * KEPT_BYTES as u64);
        assert!((KEPT_BYTES..=2 * KEPT_BYTES).contains(&kept.len()));
        assert_eq!(screen.tail(3), "...");
    }
}
