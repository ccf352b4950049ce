//! Opens the host side of a character device as QEMU would: a file, a pipe, a pseudo-terminal or a socket.

use super::ending::Ending;
use crate::host::user_settings::duplicate_inherited;
use anyhow::{Context, Result};
use heddle_qemu::command::{Address, Backend, OutputFile, Socket};
use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::net::{SocketFlags, accept_with, sockopt};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The interval between checks for a new client, which the writing thread may have accepted already.
const CLIENT_POLL: Duration = Duration::from_millis(20);
/// The telnet byte that starts a command.
const IAC: u8 = 0xff;
const TELNET_BREAK: u8 = 0xf3;
/// The commands that put a telnet client in binary mode without local echo or line editing.
const TELNET_GREETING: [u8; 12] = [IAC, 0xfb, 1, IAC, 0xfb, 3, IAC, 0xfb, 0, IAC, 0xfd, 0];

/// The host side of a character device. Output is discarded while nobody is connected.
#[derive(Default)]
pub(super) struct Host {
    listeners: Vec<OwnedFd>,
    connection: Mutex<Option<Arc<Connection>>>,
    has_had_client: AtomicBool,
    is_socket: bool,
    is_telnet: bool,
    /// The path of a listening Unix socket, which is removed on drop.
    socket_path: Option<PathBuf>,
    /// The path at which a client opens the pseudo-terminal.
    pub(super) pty_path: Option<String>,
}

/// The files of one client.
pub(super) struct Connection {
    input: Option<File>,
    pub(super) output: File,
}

impl PartialEq for Connection {
    fn eq(&self, other: &Connection) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Host {
    /// Opens `backend`. Standard input and output belong to the caller, and count as never connected.
    pub(super) fn open(backend: &Backend) -> Result<Host> {
        let mut host = Host::default();
        match backend {
            Backend::Stdio | Backend::Null => {}
            Backend::File(output, input) => {
                let open = |path: &PathBuf| {
                    File::open(path).with_context(|| format!("cannot open {}", path.display()))
                };
                host.connect(input.as_ref().map(open).transpose()?, create(output)?)?;
            }
            Backend::Pipe(path) => {
                let open = |suffix| open_pipe(&path.with_added_extension(suffix));
                let (input, output) = match (open("in"), open("out")) {
                    (Ok(input), Ok(output)) => (input, output),
                    _ => (open_pipe(path)?, open_pipe(path)?),
                };
                host.connect(Some(input), output)?;
            }
            Backend::Pty => host.open_pty().context("cannot create a pseudo-terminal")?,
            Backend::Socket(socket) => host.open_socket(socket)?,
        }
        Ok(host)
    }

    /// Returns whether a client has ever connected to the listening socket.
    pub(super) fn has_had_client(&self) -> bool {
        self.has_had_client.load(Ordering::Relaxed)
    }

    /// Passes all input to `receive` until the recording ends. `drain` is called before a client that has closed its
    /// end is disconnected, so that the guest can take the client's last input.
    pub(super) fn read_all(&self, ending: &Ending, mut receive: impl FnMut(&[u8]), drain: impl Fn()) {
        let mut buffer = [0; 4096];
        while !ending.has_ended() {
            let Some(connection) = self.current() else {
                if self.listeners.is_empty() {
                    return;
                }
                ending.wait(self.listeners.iter().map(AsFd::as_fd), PollFlags::IN, Some(CLIENT_POLL));
                continue;
            };
            let Some(mut input) = connection.input.as_ref() else { return };
            let mut telnet = Telnet::default();
            while !ending.has_ended() {
                match input.read(&mut buffer) {
                    Ok(read @ 1..) if self.is_telnet => receive(&telnet.data(&buffer[..read])),
                    Ok(read @ 1..) => receive(&buffer[..read]),
                    Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                        ending.wait([input.as_fd()], PollFlags::IN, None);
                    }
                    // Reading a pseudo-terminal fails while no client has it open.
                    _ if self.pty_path.is_some() => ending.wait([], PollFlags::IN, Some(CLIENT_POLL)),
                    _ if self.is_socket => break,
                    _ => return,
                }
            }
            drain();
            // After the end, the connection is still needed for the rest of the output.
            if !ending.has_ended() {
                *self.connection.lock() = None;
            }
        }
    }

    /// Returns the connection, and accepts a waiting client if there is none. The writer calls this too, so that a
    /// client gets all output from the moment at which it has connected.
    pub(super) fn current(&self) -> Option<Arc<Connection>> {
        let mut connection = self.connection.lock();
        if connection.is_none() {
            let accept = |listener| accept_with(listener, SocketFlags::CLOEXEC).ok();
            *connection = self.listeners.iter().find_map(accept).and_then(|client| self.greet(client).ok());
            self.has_had_client.fetch_or(connection.is_some(), Ordering::Relaxed);
        }
        connection.clone()
    }

    fn greet(&self, socket: OwnedFd) -> Result<Arc<Connection>> {
        // This fails for a Unix socket, which does not delay data anyway.
        let _ = sockopt::set_tcp_nodelay(&socket, true);
        let mut socket = File::from(socket);
        if self.is_telnet {
            socket.write_all(&TELNET_GREETING)?;
        }
        Connection::new(Some(socket.try_clone()?), socket)
    }

    fn connect(&mut self, input: Option<File>, output: File) -> Result<()> {
        *self.connection.get_mut() = Some(Connection::new(input, output)?);
        Ok(())
    }

    fn open_pty(&mut self) -> Result<()> {
        let master = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?);
        grantpt(&master)?;
        unlockpt(&master)?;
        let path = ptsname(&master, vec![])?.into_string()?;
        // Closing this end again makes the terminal report a hang-up until a client opens it.
        let client = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(&path)?;
        let mut settings = tcgetattr(&client)?;
        settings.make_raw();
        tcsetattr(&client, OptionalActions::Now, &settings)?;
        self.pty_path = Some(path);
        self.connect(Some(master.try_clone()?), master)
    }

    fn open_socket(&mut self, socket: &Socket) -> Result<()> {
        self.is_socket = true;
        self.is_telnet = socket.is_telnet;
        let address = describe(&socket.address);
        if socket.is_server {
            self.listeners =
                listen(&socket.address).with_context(|| format!("cannot listen on {address}"))?;
            if let Address::Unix(path) = &socket.address {
                self.socket_path = Some(path.clone());
            }
            return self.listeners.iter().try_for_each(set_nonblocking);
        }
        let stream = match &socket.address {
            Address::Unix(path) => UnixStream::connect(path).map(OwnedFd::from),
            Address::Tcp(host, port) => {
                let host = if host.is_empty() { "localhost" } else { host };
                TcpStream::connect((host, *port)).map(OwnedFd::from)
            }
            Address::Inherited(descriptor) => inherited_socket(*descriptor),
        };
        let connection = self.greet(stream.with_context(|| format!("cannot connect to {address}"))?)?;
        *self.connection.get_mut() = Some(connection);
        Ok(())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(path) = &self.socket_path {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Connection {
    fn new(input: Option<File>, output: File) -> Result<Arc<Connection>> {
        input.iter().chain([&output]).try_for_each(set_nonblocking)?;
        Ok(Arc::new(Connection { input, output }))
    }
}

/// Removes telnet commands from a client's input.
#[derive(Default)]
struct Telnet {
    /// The number of bytes of the current command that have been read.
    command_bytes: u8,
}

impl Telnet {
    fn data(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut data = vec![];
        for &byte in bytes {
            self.command_bytes = match (self.command_bytes, byte) {
                (0, IAC) => 1,
                (0, _) | (1, IAC) => {
                    data.push(byte);
                    0
                }
                (1, TELNET_BREAK) | (2, _) => 0,
                _ => 2,
            };
        }
        data
    }
}

/// Returns an address in the form that QEMU's messages use.
pub(super) fn describe(address: &Address) -> String {
    match address {
        Address::Unix(path) => format!("unix:{}", path.display()),
        Address::Tcp(host, port) => format!("tcp:{}:{port}", if host.is_empty() { "0.0.0.0" } else { host }),
        Address::Inherited(descriptor) => format!("fd:{descriptor}"),
    }
}

/// Creates or opens a file for output. For standard output, returns a file that discards its data, because the caller
/// passes that data to the user's console, which need not be this process's standard output.
pub(super) fn create(file: &OutputFile) -> Result<File> {
    if file.is_stdout() {
        return File::options().write(true).open("/dev/null").context("cannot open /dev/null");
    }
    let mut options = File::options();
    options.create(true).write(true).append(file.appends).truncate(!file.appends);
    options.open(&file.path).with_context(|| format!("cannot create {}", file.path.display()))
}

/// Opens a named pipe for both reading and writing, so that the call never waits for the other end.
pub(super) fn open_pipe(path: &Path) -> Result<File> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY);
    options.open(path).with_context(|| format!("cannot open {}", path.display()))
}

fn set_nonblocking(file: impl AsFd) -> Result<()> {
    Ok(fcntl_setfl(&file, fcntl_getfl(&file)? | OFlags::NONBLOCK)?)
}

fn inherited_socket(descriptor: i32) -> std::io::Result<OwnedFd> {
    let socket = duplicate_inherited(descriptor)?;
    // This fails for any other kind of file.
    sockopt::socket_type(&socket)?;
    Ok(socket)
}

fn listen(address: &Address) -> std::io::Result<Vec<OwnedFd>> {
    match address {
        Address::Inherited(descriptor) => {
            let socket = inherited_socket(*descriptor)?;
            rustix::net::listen(&socket, 1)?;
            Ok(vec![socket])
        }
        Address::Unix(path) => {
            // Like QEMU, replace the socket of an earlier run.
            let _ = std::fs::remove_file(path);
            Ok(vec![UnixListener::bind(path)?.into()])
        }
        Address::Tcp(host, port) => {
            // On most hosts the first of these wildcards covers both protocols, and the second then fails.
            let hosts = if host.is_empty() { vec!["::", "0.0.0.0"] } else { vec![host.as_str()] };
            let mut listeners = vec![];
            let mut failure = ErrorKind::AddrNotAvailable.into();
            for host in hosts {
                for address in (host, *port).to_socket_addrs()? {
                    match TcpListener::bind(address) {
                        Ok(listener) => listeners.push(listener.into()),
                        Err(error) => failure = error,
                    }
                }
            }
            if listeners.is_empty() { Err(failure) } else { Ok(listeners) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn telnet_commands_are_removed_across_reads() {
        let mut telnet = Telnet::default();
        assert_eq!(telnet.data(b"a\xff\xfd"), b"a");
        assert_eq!(telnet.data(b"\x01b\xff\xff\xff\xf3c"), b"b\xffc");
    }
}
