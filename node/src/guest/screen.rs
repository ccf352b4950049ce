//! What a guest has printed, for those who watch it.

use heddle_proto::v1;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// What is kept of the console for who comes late.
const KEPT_BYTES: usize = 1 << 20;
/// A text that is looked for may come in two parts.
const AGAIN_BYTES: usize = 256;

#[derive(Default)]
struct Printed {
    bytes: Vec<u8>,
    /// Bytes that were printed before these.
    before: u64,
}

/// A guest's console.
pub struct Screen {
    printed: Mutex<Printed>,
    /// How much was printed in all, and when.
    changed: watch::Sender<(u64, Instant)>,
    typed: mpsc::Sender<Vec<u8>>,
    stop: mpsc::UnboundedSender<u16>,
}

impl Screen {
    /// A console on which nothing is printed yet.
    pub fn new(typed: mpsc::Sender<Vec<u8>>, stop: mpsc::UnboundedSender<u16>) -> Screen {
        Screen { printed: Mutex::default(), changed: watch::channel((0, Instant::now())).0, typed, stop }
    }

    /// Prints; what is new, with a little before it.
    pub fn print(&self, bytes: &[u8]) -> String {
        let mut printed = self.printed.lock();
        let from = printed.bytes.len().saturating_sub(AGAIN_BYTES);
        printed.bytes.extend_from_slice(bytes);
        let new = String::from_utf8_lossy(&printed.bytes[from..]).into_owned();
        if printed.bytes.len() > 2 * KEPT_BYTES {
            let gone = printed.bytes.len() - KEPT_BYTES;
            printed.bytes.drain(..gone);
            printed.before += gone as u64;
        }
        self.changed.send_replace((printed.before + printed.bytes.len() as u64, Instant::now()));
        new
    }

    /// Whether anything was printed.
    pub fn has_printed(&self) -> bool {
        self.changed.borrow().0 > 0
    }

    /// How long nothing was printed.
    pub fn quiet_for(&self) -> Duration {
        self.changed.borrow().1.elapsed()
    }

    /// The last lines.
    pub fn end(&self, bytes_max: usize) -> String {
        let printed = self.printed.lock();
        let from = printed.bytes.len().saturating_sub(bytes_max);
        String::from_utf8_lossy(&printed.bytes[from..]).into_owned()
    }

    /// What was printed behind the first `at` bytes, and where that ends.
    fn after(&self, at: u64) -> (Vec<u8>, u64) {
        let printed = self.printed.lock();
        let from = (at.saturating_sub(printed.before) as usize).min(printed.bytes.len());
        (printed.bytes[from..].to_vec(), printed.before + printed.bytes.len() as u64)
    }
}

/// The consoles of the guests that run here, by their jobs.
#[derive(Clone, Default)]
pub struct Screens(Arc<Mutex<HashMap<String, Arc<Screen>>>>);

/// A console that is to be found while this lives.
pub struct Shown {
    screens: Screens,
    job: String,
}

impl Drop for Shown {
    fn drop(&mut self) {
        self.screens.0.lock().remove(&self.job);
    }
}

impl Screens {
    /// Lets others find a console.
    pub fn show(&self, job: &str, screen: Arc<Screen>) -> Shown {
        self.0.lock().insert(job.into(), screen);
        Shown { screens: self.clone(), job: job.into() }
    }

    /// Connects somebody to a console: the first message says which.
    pub async fn connect(
        &self,
        mut typed: Streaming<v1::ConsoleRequest>,
    ) -> Result<mpsc::Receiver<Result<v1::ConsoleReply, Status>>, Status> {
        let first = typed.message().await?.ok_or_else(|| Status::invalid_argument("no job is named"))?;
        let find = || self.0.lock().get(&first.job).cloned();
        // Its files may still be on their way here.
        let until = tokio::time::Instant::now() + Duration::from_secs(30);
        let screen = loop {
            match find() {
                Some(screen) => break screen,
                None if tokio::time::Instant::now() > until => {
                    return Err(Status::not_found(format!("no guest runs here for {}", first.job)));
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
                let Some((printed, next)) = screen.upgrade().map(|screen| screen.after(at)) else { return };
                at = next;
                let reply = v1::ConsoleReply { printed: printed.into() };
                if !reply.printed.is_empty() && sender.send(Ok(reply)).await.is_err() {
                    return;
                }
                // Ends with the guest.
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
    fn a_screen_keeps_its_end_and_finds_what_came_in_two_parts() {
        let screen = Screen::new(mpsc::channel(1).0, mpsc::unbounded_channel().0);
        screen.print(b"Kernel pa");
        assert!(screen.print(b"nic - not").contains("Kernel panic"));
        assert_eq!(screen.after(9), (b"nic - not".to_vec(), 18));
        let much = vec![b'.'; KEPT_BYTES];
        for _ in 0..3 {
            screen.print(&much);
        }
        let (kept, end) = screen.after(0);
        assert_eq!(end, 18 + 3 * KEPT_BYTES as u64);
        assert!((KEPT_BYTES..=2 * KEPT_BYTES).contains(&kept.len()));
        assert_eq!(screen.end(3), "...");
    }
}
