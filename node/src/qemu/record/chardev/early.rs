//! Starts to listen on the guest's sockets while its disks are still being stored.
//!
//! Plain QEMU listens at once, and a harness may wait only a few seconds for that. A quick preparation opens the sockets
//! last instead, because a client that has connected would be lost if the guest then had to run on plain QEMU.

use super::host::Host;
use crate::host::user_settings::with_user_umask;
use heddle_qemu::command::{Backend, Channel, Socket};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// The time after which a preparation counts as slow.
const DELAY: Duration = Duration::from_millis(1500);

/// The sockets that are opened early. Dropping this value closes them.
#[derive(Default)]
pub struct EarlySockets {
    /// Dropping the sender ends the thread's wait.
    waiter: Option<(Sender<()>, JoinHandle<Vec<Option<Host>>>)>,
}

impl EarlySockets {
    /// Opens the listening sockets among `channels` after [`DELAY`], unless they have been taken by then.
    pub(in crate::qemu::record) fn start(channels: &[Channel]) -> EarlySockets {
        let server =
            |channel: &Channel| matches!(channel.backend, Backend::Socket(Socket { is_server: true, .. }));
        if !channels.iter().any(server) {
            return EarlySockets::default();
        }
        let channels = channels.to_vec();
        let (sender, taken) = channel();
        let open = move || {
            let is_slow = taken.recv_timeout(DELAY) == Err(RecvTimeoutError::Timeout);
            // A socket that fails here is opened again later, and the error is reported then.
            let open = |channel: &Channel| with_user_umask(|| Host::open(&channel.backend)).ok();
            channels
                .iter()
                .map(|channel| (is_slow && server(channel)).then(|| open(channel)).flatten())
                .collect()
        };
        EarlySockets { waiter: std::thread::Builder::new().spawn(open).ok().map(|thread| (sender, thread)) }
    }

    /// Returns the host side of each channel that has been opened, in the order of the channels.
    pub(super) fn take(&mut self) -> Vec<Option<Host>> {
        let Some((sender, thread)) = self.waiter.take() else { return vec![] };
        drop(sender);
        thread.join().unwrap_or_default()
    }
}

impl Drop for EarlySockets {
    fn drop(&mut self) {
        self.take();
    }
}
