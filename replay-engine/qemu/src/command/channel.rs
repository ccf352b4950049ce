//! Describes the host connections that the node opens in QEMU's place while recording.

use std::path::{Path, PathBuf};

/// The way in which QEMU uses its standard input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StdinUse {
    /// QEMU neither reads it nor changes the terminal's settings.
    #[default]
    Unused,
    /// QEMU reads it for a semihosting guest, and does not change the terminal's settings.
    Cooked,
    /// QEMU reads it key by key, but Ctrl-C on a terminal still sends SIGINT.
    WithSignals,
    /// QEMU reads it key by key, including Ctrl-C.
    WithoutSignals,
}

/// A host connection that the node relays while recording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Channel {
    /// QEMU's name for the character device.
    pub label: String,
    /// The option that defines the character device, for messages.
    pub option: String,
    /// The host side of the connection.
    pub backend: Backend,
    /// The file that receives a copy of the output.
    pub log: Option<OutputFile>,
    /// The multiplexer's escape key, or `None` if all input goes to the port that has the focus.
    pub escape: Option<u8>,
    /// The users of the connection, in the order in which the multiplexer switches between them.
    pub ports: Vec<Port>,
    /// The index of the port that receives the input at first.
    pub focus: usize,
}

impl Channel {
    /// Returns how many times the channel's output appears on standard output. The backend and the log can each put
    /// it there.
    pub fn stdout_copies(&self) -> usize {
        let is_on_stdout = match &self.backend {
            Backend::Stdio => true,
            Backend::File(output, _) => output.is_stdout(),
            _ => false,
        };
        usize::from(is_on_stdout) + usize::from(self.log.as_ref().is_some_and(OutputFile::is_stdout))
    }
}

/// A user of a [`Channel`] inside QEMU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The kind of user.
    pub kind: PortKind,
    /// The name of the pipes `NAME.in` and `NAME.out` in the scratch directory, or `None` for QEMU's standard input
    /// and output.
    pub pipe: Option<String>,
}

impl Port {
    /// Returns whether this is a monitor that reads QEMU's standard input.
    pub fn is_monitor_on_stdin(&self) -> bool {
        self.pipe.is_none() && matches!(self.kind, PortKind::Hmp | PortKind::Qmp)
    }
}

/// The kind of a [`Port`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// A port of the board, whose input QEMU always logs.
    Board,
    /// A device with `chardev=`, whose input QEMU logs only if the tap has registered it.
    Device,
    /// Such a device on a virtio serial bus. The tap paces its input, which it takes a buffer at a time.
    Virtio,
    /// The guest's semihosting reads of standard input. They lose nothing, so the input needs no pacing.
    Semihosting,
    /// The human monitor.
    Hmp,
    /// A QMP monitor.
    Qmp,
}

impl PortKind {
    /// Returns whether the port belongs to the guest.
    pub fn is_guest(self) -> bool {
        matches!(self, PortKind::Board | PortKind::Device | PortKind::Virtio)
    }
}

/// A host connection that the node can open in QEMU's place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The user's standard input and output.
    Stdio,
    /// A connection that discards output and has no input.
    Null,
    /// A file for the output, and optionally a file for the input.
    File(OutputFile, Option<PathBuf>),
    /// The named pipes `PATH.in` and `PATH.out`, or else `PATH` itself.
    Pipe(PathBuf),
    /// A new pseudo-terminal.
    Pty,
    /// A stream socket.
    Socket(Socket),
}

/// A file that receives output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputFile {
    /// The path as the user gave it.
    pub path: PathBuf,
    /// Whether the file keeps its contents.
    pub appends: bool,
}

impl OutputFile {
    /// Returns whether the path names standard output, as `/dev/stdout` does.
    pub fn is_stdout(&self) -> bool {
        standard_stream(&self.path) == Some(1)
    }
}

/// Returns the descriptor of the standard stream that `path` names, if it names one.
pub(super) fn standard_stream(path: &Path) -> Option<usize> {
    ["stdin", "stdout", "stderr"].iter().enumerate().position(|(fd, name)| {
        let forms = [format!("/dev/{name}"), format!("/dev/fd/{fd}"), format!("/proc/self/fd/{fd}")];
        forms.iter().any(|form| path == Path::new(form))
    })
}

/// The settings of a stream socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Socket {
    /// The address to listen on or to connect to.
    pub address: Address,
    /// Whether the socket listens.
    pub is_server: bool,
    /// Whether the guest starts only after a client has connected.
    pub waits: bool,
    /// Whether the connection uses the telnet protocol.
    pub is_telnet: bool,
}

/// The address of a stream socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// The path of a Unix socket.
    Unix(PathBuf),
    /// A host and a port. An empty host stands for all of this host's addresses.
    Tcp(String, u16),
    /// The descriptor of an inherited socket, which is connected or listens already.
    Inherited(i32),
}
