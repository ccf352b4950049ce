//! The recorder's connection to the front.
//!
//! Until QEMU has visibly started, the recorder can still let the front run plain QEMU instead. The harness then gets
//! QEMU's own errors about its own command line. QEMU's standard error is held back until that decision.

use super::channel::{self, Message};
use heddle_qemu::command::StdinUse;
use parking_lot::Mutex;
use std::ffi::OsString;
use std::io::{PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use tokio::sync::mpsc;

/// The connection to the front.
pub struct Link {
    socket: UnixStream,
    sending: Mutex<()>,
    /// Whether the guest runs under this recorder, once that is decided.
    has_started: OnceLock<bool>,
    /// The text for standard error that plain QEMU would print at its start, but the recording QEMU does not.
    warnings: Mutex<String>,
}

impl Link {
    /// Takes over the socket that is this process's standard input.
    pub fn open() -> std::io::Result<Arc<Link>> {
        let socket = std::io::stdin().as_fd().try_clone_to_owned()?.into();
        Ok(Arc::new(Link {
            socket,
            sending: Mutex::new(()),
            has_started: OnceLock::new(),
            warnings: Mutex::default(),
        }))
    }

    /// Receives the script's path followed by QEMU's arguments. Call this first.
    pub fn read_arguments(&self) -> std::io::Result<Vec<OsString>> {
        channel::read_arguments(&mut &self.socket)
    }

    /// Sends a message. Does nothing if the front has exited.
    pub fn send(&self, message: Message) {
        let _guard = self.sending.lock();
        let _ = (&self.socket).write_all(&message.encode());
    }

    /// Prints `warnings` on the stand-in's standard error if the guest starts under this recorder.
    pub fn warn_at_start(&self, warnings: String) {
        *self.warnings.lock() = warnings;
    }

    /// Decides that the guest runs under this recorder, unless the opposite has been decided.
    pub fn start(&self, stdin: StdinUse) {
        self.has_started.get_or_init(|| {
            self.send(Message::Started(stdin));
            self.send(Message::Stderr(std::mem::take(&mut *self.warnings.lock()).into()));
            true
        });
    }

    /// Decides that the guest does not run under this recorder. Returns false if it is too late for that.
    pub fn give_up(&self) -> bool {
        !*self.has_started.get_or_init(|| false)
    }

    /// Prints an error on the stand-in's standard error, and makes the stand-in exit with 1.
    pub fn fail(&self, reason: &str) {
        self.send(Message::Stderr(format!("heddle: {reason}\n").into()));
        self.send(Message::exit(1));
    }

    /// Returns the stand-in's standard input.
    pub fn input(self: &Arc<Self>) -> mpsc::Receiver<Vec<u8>> {
        let link = self.clone();
        let (sender, input) = mpsc::channel(16);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = (&link.socket).read(&mut buffer)
                && sender.blocking_send(buffer[..count].to_vec()).is_ok()
            {}
        });
        input
    }

    /// Passes on QEMU's standard error, once the guest has started, until QEMU closes it. If the guest does not start,
    /// the thread returns the first message instead.
    pub fn forward_stderr(self: &Arc<Self>, mut stderr: PipeReader) -> JoinHandle<String> {
        let link = self.clone();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(count @ 1..) = stderr.read(&mut buffer) {
                if !link.has_started.wait() {
                    return String::from_utf8_lossy(&buffer[..count]).trim().into();
                }
                link.send(Message::Stderr(buffer[..count].to_vec()));
            }
            String::new()
        })
    }
}
