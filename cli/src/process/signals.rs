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
    receive(if is_ignored { None } else { unix::signal(SignalKind::from_raw(signal.as_raw())).ok() })
}

/// Installs handlers for SIGINT and SIGTERM, and returns a future that waits for one of them.
///
/// These signals no longer kill the process afterwards. One that arrives during this call, or while no such future exists,
/// is lost. A command must therefore call this before it announces that it is ready, and a loop before it starts.
pub fn shutdown_signal() -> impl Future<Output = ()> {
    let signal = identify_shutdown_signal();
    async move { _ = signal.await }
}

/// Like [`shutdown_signal`], but returns the signal. Two futures for one signal cannot tell it instead, because they may
/// complete in either order.
pub fn identify_shutdown_signal() -> impl Future<Output = Signal> {
    let terminate = unix::signal(SignalKind::terminate()).ok();
    let interrupt = unix::signal(SignalKind::interrupt()).ok();
    async move {
        tokio::select! {
            () = receive(terminate) => Signal::TERM,
            () = receive(interrupt) => Signal::INT,
        }
    }
}

async fn receive(stream: Option<unix::Signal>) {
    match stream {
        Some(mut stream) => _ = stream.recv().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getpid, kill_process};
    use std::time::Duration;

    #[tokio::test]
    async fn shutdown_signal_keeps_a_signal_that_arrives_before_the_first_poll() {
        for signal in [Signal::TERM, Signal::INT] {
            let mut witness = Signals::catch().unwrap();
            let stop = shutdown_signal();
            let identified = identify_shutdown_signal();
            kill_process(getpid(), signal).unwrap();
            assert_eq!(witness.next().await, signal);
            tokio::time::timeout(Duration::from_secs(60), stop).await.expect("the signal was lost");
            assert_eq!(identified.await, signal);
        }
    }
}
