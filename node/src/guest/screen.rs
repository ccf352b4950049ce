//! Buffers the console output of running guests and streams it to attached clients.

use heddle_proto::v1;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// The amount of recent output that is retained for clients that attach late.
const KEPT_BYTES: usize = 1 << 20;
/// The amount of output that may wait for the user who watches the guest. Beyond it, the user counts as gone.
const UNREAD_BYTES_MAX: usize = 256 << 20;
/// How long the console of a watched run stays available after the guest has ended.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Printed {
    bytes: Vec<u8>,
    /// The number of older bytes that were dropped from the front of `bytes`.
    dropped: u64,
    /// If a user watches the guest, the offset up to which a client has received the output.
    read: Option<u64>,
}

/// The console of one running guest.
pub struct GuestConsole {
    printed: Mutex<Printed>,
    /// Whether the guest has ended. New output also notifies the receivers.
    has_ended: watch::Sender<bool>,
    typed: mpsc::Sender<Vec<u8>>,
    stop: mpsc::UnboundedSender<u16>,
}

impl GuestConsole {
    /// Creates an empty console that forwards input to `typed` and stop requests to `stop`. The console of a watched guest
    /// keeps its output until a client has received it.
    pub fn new(
        typed: mpsc::Sender<Vec<u8>>,
        stop: mpsc::UnboundedSender<u16>,
        is_watched: bool,
    ) -> GuestConsole {
        let printed = Mutex::new(Printed { read: is_watched.then_some(0), ..Printed::default() });
        GuestConsole { printed, has_ended: watch::channel(false).0, typed, stop }
    }

    /// Appends guest output.
    pub fn print(&self, bytes: &[u8]) {
        let mut printed = self.printed.lock();
        printed.bytes.extend_from_slice(bytes);
        if printed.bytes.len() > UNREAD_BYTES_MAX {
            printed.read = None;
        }
        let unneeded = printed.read.map_or(usize::MAX, |read| (read - printed.dropped) as usize);
        let excess = printed.bytes.len().saturating_sub(KEPT_BYTES).min(unneeded);
        if excess > printed.bytes.len() / 2 {
            printed.bytes.drain(..excess);
            printed.dropped += excess as u64;
        }
        self.has_ended.send_modify(|_| {});
    }

    /// Returns the next part of the retained output from offset `at` onwards, and the offset of its end.
    fn read_from(&self, at: u64) -> (Vec<u8>, u64) {
        let mut printed = self.printed.lock();
        let from = (at.saturating_sub(printed.dropped) as usize).min(printed.bytes.len());
        let to = printed.bytes.len().min(from + KEPT_BYTES);
        let end = printed.dropped + to as u64;
        printed.read = printed.read.map(|read| read.max(end));
        (printed.bytes[from..to].to_vec(), end)
    }

    /// Streams the retained output and all later output. The stream ends after the guest's last byte.
    fn stream(self: Arc<Self>) -> mpsc::Receiver<Result<v1::ConsoleReply, Status>> {
        let (sender, replies) = mpsc::channel(16);
        let mut has_ended = self.has_ended.subscribe();
        tokio::spawn(async move {
            let mut at = 0;
            loop {
                // Read the flag first, so that the last read includes all output.
                let is_last = *has_ended.borrow_and_update();
                let (printed, next) = self.read_from(at);
                at = next;
                let is_done = match printed.is_empty() {
                    true => is_last || has_ended.changed().await.is_err(),
                    false => sender.send(Ok(v1::ConsoleReply { printed: printed.into() })).await.is_err(),
                };
                if is_done {
                    return;
                }
            }
        });
        replies
    }
}

/// The consoles of the guests that run on this node, keyed by job id.
#[derive(Clone, Default)]
pub struct GuestConsoles(Arc<Mutex<HashMap<String, Arc<GuestConsole>>>>);

/// A guard that ends a console's output and unregisters the console when dropped.
pub struct Registration {
    screens: GuestConsoles,
    job: String,
    screen: Arc<GuestConsole>,
}

impl Registration {
    /// Ends the console's output, but lets clients attach for a while longer, because a short guest can end
    /// before its client has connected. Returns at once.
    pub fn linger(self) {
        self.screen.has_ended.send_replace(true);
        tokio::spawn(async move {
            tokio::time::sleep(LINGER).await;
            drop(self);
        });
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.screen.has_ended.send_replace(true);
        let mut screens = self.screens.0.lock();
        // A later attempt at the job may have registered its own console.
        if screens.get(&self.job).is_some_and(|screen| Arc::ptr_eq(screen, &self.screen)) {
            screens.remove(&self.job);
        }
    }
}

impl GuestConsoles {
    /// Registers the console of `job`, so that clients can attach until the returned guard is dropped.
    pub fn register(&self, job: &str, screen: Arc<GuestConsole>) -> Registration {
        self.0.lock().insert(job.into(), screen.clone());
        Registration { screens: self.clone(), job: job.into(), screen }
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
        let keys = screen.typed.clone();
        let stop = screen.stop.clone();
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
        Ok(screen.stream())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_recent_output() {
        let screen = GuestConsole::new(mpsc::channel(1).0, mpsc::unbounded_channel().0, false);
        screen.print(&vec![b'a'; 2 * KEPT_BYTES]);
        screen.print(b"end");
        let (kept, end) = screen.read_from(0);
        assert_eq!((kept.len(), end), (KEPT_BYTES, 2 * KEPT_BYTES as u64 + 3));
        assert_eq!(screen.read_from(end - 3).0, b"end");
    }

    fn register(screens: &GuestConsoles) -> (Arc<GuestConsole>, Registration) {
        let screen = Arc::new(GuestConsole::new(mpsc::channel(1).0, mpsc::unbounded_channel().0, true));
        (screen.clone(), screens.register("job", screen))
    }

    async fn read_to_end(mut replies: mpsc::Receiver<Result<v1::ConsoleReply, Status>>) -> Vec<u8> {
        let mut output = vec![];
        while let Some(reply) = replies.recv().await {
            output.extend_from_slice(&reply.unwrap().printed);
        }
        output
    }

    #[tokio::test]
    async fn slow_client_of_a_watched_guest_gets_all_output() {
        let (screen, registration) = register(&GuestConsoles::default());
        (0..5).for_each(|_| screen.print(&vec![b'a'; KEPT_BYTES]));
        drop(registration);
        assert_eq!(read_to_end(screen.stream()).await.len(), 5 * KEPT_BYTES);
    }

    #[tokio::test]
    async fn attached_client_gets_the_last_output() {
        let screens = GuestConsoles::default();
        let (screen, registration) = register(&screens);
        let replies = screen.clone().stream();
        screen.print(b"last");
        drop((screen, registration));
        assert_eq!(read_to_end(replies).await, b"last");
        assert!(screens.0.lock().is_empty());
    }

    #[tokio::test]
    async fn late_client_gets_the_output_of_a_lingering_console() {
        let screens = GuestConsoles::default();
        let (_, earlier_attempt) = register(&screens);
        let (screen, registration) = register(&screens);
        screen.print(b"short");
        registration.linger();
        drop(earlier_attempt);
        let found = screens.0.lock().get("job").cloned().unwrap();
        assert_eq!(read_to_end(found.stream()).await, b"short");
    }
}
