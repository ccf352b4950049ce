//! Catches the signals that ask a process to end.

use anyhow::{Context, Result};
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// A stream of SIGTERM, SIGINT and SIGHUP, the signals on which QEMU exits cleanly.
pub struct Signals([unix::Signal; 3]);

impl Signals {
    /// Installs the handlers. These signals no longer kill the process afterwards.
    pub fn catch() -> Result<Signals> {
        let catch = |kind| unix::signal(kind).context("cannot install a signal handler");
        Ok(Signals([
            catch(SignalKind::terminate())?,
            catch(SignalKind::interrupt())?,
            catch(SignalKind::hangup())?,
        ]))
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        let [terminate, interrupt, hangup] = &mut self.0;
        tokio::select! {
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
            _ = hangup.recv() => Signal::HUP,
        }
    }
}

/// Installs a handler for `signal`, and returns a future that waits for it. If the signal is ignored, as `nohup` arranges
/// for SIGHUP, it stays ignored and the future never completes.
pub fn unless_ignored(signal: Signal) -> impl Future<Output = ()> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_ignored = mask.is_some_and(|mask| (mask >> (signal.as_raw() - 1)) & 1 == 1);
    let stream = if is_ignored { None } else { unix::signal(SignalKind::from_raw(signal.as_raw())).ok() };
    async move {
        match stream {
            Some(mut stream) => _ = stream.recv().await,
            None => std::future::pending().await,
        }
    }
}

/// Waits for SIGINT or SIGTERM.
///
/// After the first call these signals no longer kill the process, and one that arrives while no such future exists
/// is lost. A loop must therefore create the future once, before it starts.
pub async fn shutdown_signal() {
    match unix::signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
        }
        Err(_) => {
            let _ = tokio::signal::ctrl_c().await;
        }
    }
}
