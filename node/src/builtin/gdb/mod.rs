//! A gdb remote server for replays of the built-in machine. It supports forward and reverse execution, and
//! rejects writes.
//!
//! [`serve`] accepts connections, and the `gdbstub` crate implements the protocol. [`target`] answers gdb's
//! requests from the debugger session, and [`target::threads`] presents multiple harts as threads.

mod riscv;
mod target;

use crate::control::gdb_server::{ProgressNotes, packet};
use anyhow::{Context, Result, bail};
use gdbstub::conn::{Connection, ConnectionExt};
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{DisconnectReason, GdbStub, MultiThreadStopReason};
use gdbstub::target::Target;
use heddle_replay_engine::debugger::Session;
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use target::Debuggee;

/// A connection to gdb, over either kind of socket.
type GdbConnection = Box<dyn ConnectionExt<Error = io::Error>>;

/// The socket on which the server accepts gdb connections.
pub enum Listener {
    /// A Unix socket. File permissions control who can connect.
    Unix(UnixListener),
    /// A TCP socket, without encryption or authentication.
    Tcp(TcpListener),
}

impl Listener {
    fn accept(&self) -> io::Result<GdbConnection> {
        Ok(match self {
            Listener::Unix(listener) => Box::new(listener.accept()?.0),
            Listener::Tcp(listener) => Box::new(listener.accept()?.0),
        })
    }
}

/// Serves gdb connections one at a time until a client sends `kill`. Each connection starts at the position
/// where the previous one stopped.
pub fn serve(listener: &Listener, session: Session) -> Result<()> {
    let mut debuggee = Debuggee::new(session);
    loop {
        let connection = listener.accept().context("cannot accept a connection from gdb")?;
        match GdbStub::new(connection).run_blocking::<EventLoop>(&mut debuggee) {
            Ok(DisconnectReason::Kill) => return Ok(()),
            Ok(_) => {}
            Err(error) if error.is_target_error() => bail!("{error}"),
            // The client disconnected abruptly or was not gdb. Wait for the next connection.
            Err(error) if error.is_connection_error() => {}
            Err(error) => tracing::warn!(%error, "gdb protocol error"),
        }
        debuggee.clear_stop_points();
    }
}

/// Runs the session until it stops, while polling the connection for an interrupt from gdb.
enum EventLoop {}

impl BlockingEventLoop for EventLoop {
    type Target = Debuggee;
    type Connection = GdbConnection;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut Debuggee,
        conn: &mut GdbConnection,
    ) -> Result<
        Event<Self::StopReason>,
        WaitForStopReasonError<<Debuggee as Target>::Error, <GdbConnection as Connection>::Error>,
    > {
        let mut connection_error = None;
        let mut notes = ProgressNotes::start();
        let mut is_interrupted = |icount| {
            poll(conn, notes.due(icount)).unwrap_or_else(|error| {
                connection_error = Some(error);
                true
            })
        };
        let stopped = match target.run_action(&mut is_interrupted) {
            Ok(stopped) => stopped,
            Err(error) => return Err(WaitForStopReasonError::Target(error)),
        };
        if let Some(error) = connection_error {
            return Err(WaitForStopReasonError::Connection(error));
        }
        match stopped {
            Some(reason) => Ok(Event::TargetStopped(reason)),
            None => conn.read().map(Event::IncomingData).map_err(WaitForStopReasonError::Connection),
        }
    }

    fn on_interrupt(target: &mut Debuggee) -> Result<Option<Self::StopReason>, <Debuggee as Target>::Error> {
        Ok(Some(target.interrupted()))
    }
}

/// Sends gdb a progress note, if there is one, and returns whether gdb has sent anything but acknowledgements.
fn poll(connection: &mut GdbConnection, note: Option<Vec<u8>>) -> io::Result<bool> {
    if let Some(note) = note {
        connection.write_all(&packet(&note))?;
        connection.flush()?;
    }
    while connection.peek()? == Some(b'+') {
        connection.read()?;
    }
    Ok(connection.peek()?.is_some())
}

#[cfg(test)]
mod tests;
