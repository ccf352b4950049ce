//! Delivers the output of a character device to its host side, however slowly that reads.
//!
//! A reader may be slow, or it may wait for QEMU's exit before it reads, or never read at all. After the end, the recorder
//! therefore waits only while the reader makes progress, and then leaves the rest to a process in the background.

use super::ending::{poll_output, write_waiting};
use super::host::Connection;
use crate::control::spool::Spool;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time for which the recorder waits after the end for a reader that takes nothing.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The time for which the background process offers the rest. A named pipe does not tell that its reader has gone.
const OFFER_TIME: &str = "1h";
/// The interval between checks whether QEMU has exited.
const POLL: Duration = Duration::from_millis(100);

/// The output that each silent reader has yet to take.
type Rests = Vec<(Arc<Connection>, Vec<u8>)>;

/// The output of one channel on its way to the host.
pub(super) struct HostOutput {
    spool: Spool<Arc<Connection>>,
    rests: Arc<Mutex<Rests>>,
}

impl HostOutput {
    /// Starts the delivery. `has_ended` tells whether QEMU has exited.
    pub(super) fn start(has_ended: impl Fn() -> bool + Send + 'static) -> Result<HostOutput> {
        let rests = Arc::<Mutex<Rests>>::default();
        let left = rests.clone();
        let write = move |connection: Arc<Connection>, bytes: &[u8]| {
            let mut left = left.lock();
            if let Some((_, rest)) = left.iter_mut().find(|(silent, _)| *silent == connection) {
                return rest.extend_from_slice(bytes);
            }
            let rest =
                write_waiting(&connection.output, bytes, || wait_for_room(&connection.output, &has_ended));
            if !rest.is_empty() {
                left.push((connection, rest.into()));
            }
        };
        Ok(HostOutput { spool: Spool::start(write).context("cannot start a thread")?, rests })
    }

    /// Queues output for a client.
    pub(super) fn push(&self, connection: Arc<Connection>, bytes: &[u8]) {
        self.spool.push(connection, bytes);
    }

    /// Delivers the remaining output after QEMU has exited.
    pub(super) fn finish(&self) {
        self.spool.flush();
        for (connection, rest) in self.rests.lock().drain(..) {
            if let Err(error) = offer_in_background(&connection.output, &rest) {
                tracing::warn!(
                    "a slow reader misses the last {} bytes of the guest's output: {error:#}",
                    rest.len()
                );
            }
        }
    }
}

/// Waits until `file` can be written. Returns false if its reader stays silent after the end.
fn wait_for_room(file: &File, has_ended: impl Fn() -> bool) -> bool {
    let mut silent_since = Instant::now();
    while poll_output(file, POLL).is_empty() {
        if !has_ended() {
            silent_since = Instant::now();
        } else if silent_since.elapsed() > SILENCE_MAX {
            return false;
        }
    }
    true
}

/// Starts a process that writes `bytes` to `file`, and that may outlive this one.
fn offer_in_background(file: &File, bytes: &[u8]) -> Result<()> {
    let input = File::from(memfd_create("output", MemfdFlags::CLOEXEC)?);
    input.write_all_at(bytes, 0)?;
    rustix::io::ioctl_fionbio(file, false)?;
    let mut command = Command::new("timeout");
    command.args([OFFER_TIME, "cat"]).current_dir("/").process_group(0);
    let mut child = command
        .stdin(input)
        .stdout(file.try_clone()?)
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start timeout")?;
    std::thread::Builder::new().spawn(move || child.wait())?;
    Ok(())
}
