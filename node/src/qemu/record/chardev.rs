//! Relays the user's character devices to QEMU while it records.
//!
//! ```text
//!                        ┌─ queue ─ pacer ─► portN.in ─► a port of the guest ─► portN.out ─┐
//! backend ─► multiplexer ┤                                                                 ├─► backend
//!                        └─ queue ─────────► portM.in ─► a monitor ───────────► portM.out ─┘
//! ```
//!
//! The guest's ports on one channel share their output pipe, which keeps their output in order. One port of the
//! channel on `stdio` uses QEMU's own standard input and output instead of named pipes.

mod early;
mod ending;
mod host;
mod mux;
mod output;

pub use early::EarlySockets;

use crate::host::user_settings::with_user_umask;
use crate::qemu::process::Process;
use crate::qemu::process::device_log::NO_FUNCTIONS;
use crate::qemu::record::driver::NO_STOP;
use crate::qemu::record::input::{InputProgress, Pacer};
use anyhow::{Context, Result};
use ending::Ending;
use heddle_qemu::command::{
    Backend, CONSOLE_FILE, Channel, GATE_FILE, Plan, Port, PortKind, Socket, has_virtio_serial,
};
use heddle_qemu::semihosting;
use host::{Host, open_pipe};
use mux::Mux;
use output::HostOutput;
use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::fs::{CWD, Mode, mkfifoat};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The number of reads that may wait for one port. When the queue is full, the channel's input is not read.
const QUEUED_READS_MAX: usize = 1024;
/// The time that the guest gets to take the input of a client that has closed its end, before the client is
/// disconnected. The input stays queued after that.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a multiplexer's next command waits for the monitor to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);
/// The path at which QEMU can open its own standard output.
const QEMU_STDOUT: &str = "/proc/self/fd/1";

type Output = Box<dyn FnMut(&[u8]) + Send>;

/// The opened host sides of a guest's character devices.
pub(super) struct Chardevs {
    channels: Vec<(Channel, Host, Option<File>)>,
    /// Whether QEMU's standard input is closed after the end of the user's input.
    closes_stdin: bool,
}

impl Chardevs {
    /// Opens the user's files, pipes, sockets and pseudo-terminals. Relative paths start at the current directory.
    pub(super) fn open(plan: &Plan, mut early: EarlySockets) -> Result<Chardevs> {
        let mut early = early.take().into_iter();
        let has_stdio = plan.channels.iter().any(|channel| channel.backend == Backend::Stdio);
        let stdio = (!has_stdio).then(|| Channel::stdio(&plan.arguments));
        let mut channels = vec![];
        for channel in plan.channels.iter().cloned().chain(stdio) {
            let context = || format!("cannot connect {}", channel.option);
            let log = with_user_umask(|| channel.log.as_ref().map(host::create).transpose())
                .with_context(context)?;
            let host = match early.next().flatten() {
                Some(host) => host,
                None => with_user_umask(|| Host::open(&channel.backend)).with_context(context)?,
            };
            channels.push((channel, host, log));
        }
        // Only semihosting has a use for the end of the input. A virtio console would show it to the guest as a
        // disconnection, which QEMU does not log.
        let is_virtio_on_stdio = has_virtio_serial(&plan.arguments)
            && Channel::stdio(&plan.arguments)
                .ports
                .iter()
                .any(|port| matches!(port.kind, PortKind::Device | PortKind::Virtio));
        let closes_stdin = semihosting::is_enabled(&plan.arguments) && !is_virtio_on_stdio;
        Ok(Chardevs { channels, closes_stdin })
    }

    /// Returns the lines that QEMU would print to standard error after its name, one for each socket that waits.
    pub(super) fn notices(&self) -> Vec<String> {
        let notice = |channel: &Channel| {
            let address = host::describe(&waiting_socket(channel)?.address);
            let option = &channel.option;
            Some(format!("{option}: info: QEMU waiting for connection on: disconnected:{address},server=on"))
        };
        self.channels.iter().filter_map(|(channel, ..)| notice(channel)).collect()
    }

    /// Creates the pipes in `scratch` and starts to relay. Returns the standard input for QEMU, which must be started
    /// next. `input` and `output` are the user's console, and the multiplexer's exit key sets `stop`.
    pub(super) fn start(
        self,
        scratch: &Path,
        input: Receiver<Vec<u8>>,
        mut output: Output,
        progress: &InputProgress,
        stop: &Arc<AtomicU16>,
    ) -> Result<(Relay, Stdio)> {
        for (Channel { label, .. }, host, _) in &self.channels {
            if let Some(path) = &host.pty_path {
                output(format!("char device redirected to {path} (label {label})\n").as_bytes());
            }
        }
        symlink(QEMU_STDOUT, scratch.join(CONSOLE_FILE)).context("cannot link to QEMU's standard output")?;
        let (qemu_stdin, stdin) = std::io::pipe().context("cannot create a pipe")?;
        let stdin = Arc::new(File::from(OwnedFd::from(stdin)));
        let shared = Shared {
            ending: Ending::new().context("cannot create a pipe")?,
            pacer: Pacer::new(progress.clone()),
            console: Mutex::new(Some(output)),
            progress: progress.clone(),
            logs_devices: OnceLock::new(),
            stop: stop.clone(),
        };
        let mut relay = Relay { shared: Arc::new(shared), stdio: None, lines: vec![], threads: vec![] };
        let mut waiting = vec![];
        for (channel, host, log) in self.channels {
            let line = relay.add(&channel, host, log, &stdin, scratch)?;
            waiting.extend(waiting_socket(&channel).map(|_| line.clone()));
            if channel.backend == Backend::Stdio {
                relay.stdio = Some(line);
            } else {
                relay.lines.push(line.clone());
                relay.threads.push(spawn(move || line.read_host())?);
            }
        }
        if !waiting.is_empty() {
            relay.open_gate_when_connected(waiting, scratch)?;
        }
        let line = relay.stdio.clone();
        let closes_stdin = self.closes_stdin;
        // This thread is not joined, because the user's input may stay open after the recording.
        spawn(move || {
            let Some(line) = line else { return };
            input.iter().for_each(|keys| line.receive(&keys));
            if closes_stdin {
                // The port that has the first focus is the one on QEMU's standard input.
                let _ = line.queues[line.focus].send(None);
            }
        })?;
        Ok((relay, qemu_stdin.into()))
    }
}

/// The threads that relay the character devices. Drop this value after QEMU has exited, to deliver the rest of the
/// output and close the connections.
pub(super) struct Relay {
    shared: Arc<Shared>,
    stdio: Option<Arc<Line>>,
    /// The other channels.
    lines: Vec<Arc<Line>>,
    threads: Vec<JoinHandle<()>>,
}

/// The state that all channels of a guest share.
struct Shared {
    ending: Ending,
    pacer: Pacer,
    progress: InputProgress,
    /// The user's standard output, until the recording ends.
    console: Mutex<Option<Output>>,
    /// Whether QEMU logs the input of devices with `chardev=`. This is known once QEMU has started.
    logs_devices: OnceLock<bool>,
    stop: Arc<AtomicU16>,
}

impl Relay {
    /// Notes that QEMU has started. Returns the function that must receive QEMU's standard output.
    pub(super) fn attach(&self, process: &Process) -> Result<Output> {
        let _ = self.shared.logs_devices.set(process.ring.registers_chardevs()?);
        let line = self.stdio.clone().context("the guest has no channel on standard output")?;
        Ok(Box::new(move |bytes| line.print(line.focus, bytes)))
    }

    /// Creates the pipes of a channel, and starts the threads that serve them. `stdin` is QEMU's standard input.
    fn add(
        &mut self,
        channel: &Channel,
        host: Host,
        log: Option<File>,
        stdin: &Arc<File>,
        scratch: &Path,
    ) -> Result<Arc<Line>> {
        let is_stdio = channel.backend == Backend::Stdio;
        let mut queues = vec![];
        let mut outputs = vec![];
        let mut guest_output = is_stdio.then(|| QEMU_STDOUT.to_string());
        let queued = Arc::new(AtomicUsize::new(0));
        for (index, port) in channel.ports.iter().enumerate() {
            let mut input = stdin.clone();
            if let Some(pipe) = &port.pipe {
                input = Arc::new(create_pipe(&scratch.join(format!("{pipe}.in")))?);
                let name = format!("{pipe}.out");
                let path = scratch.join(&name);
                match guest_output.as_ref().filter(|_| port.kind.is_guest()) {
                    Some(target) => {
                        symlink(target, &path)
                            .with_context(|| format!("cannot create {}", path.display()))?;
                    }
                    None => outputs.push((index, create_pipe(&path)?)),
                }
                if port.kind.is_guest() {
                    guest_output.get_or_insert(name);
                }
            }
            let (sender, queue) = sync_channel(QUEUED_READS_MAX);
            queues.push(sender);
            let shared = self.shared.clone();
            let port = port.clone();
            let queued = queued.clone();
            spawn(move || shared.feed(&port, &queue, &input, &queued))?;
        }
        let kinds = channel.ports.iter().map(|port| port.kind);
        let shared = self.shared.clone();
        let output = (!is_stdio).then(|| HostOutput::start(move || shared.ending.has_ended())).transpose()?;
        let line = Arc::new(Line {
            shared: self.shared.clone(),
            host: (!is_stdio).then_some(host),
            output,
            log,
            stdout_copies: channel.stdout_copies(),
            mux: channel.escape.map(|escape| Mutex::new(Mux::new(escape, kinds, channel.focus))),
            focus: channel.focus,
            queues,
            queued,
        });
        for (port, pipe) in outputs {
            let line = line.clone();
            self.threads.push(spawn(move || line.read_port(port, &pipe))?);
        }
        Ok(line)
    }

    /// Lets QEMU finish its startup when each of the sockets has had a client. QEMU runs meanwhile, because a client
    /// may connect to one of QEMU's own sockets first.
    fn open_gate_when_connected(&mut self, mut waiting: Vec<Arc<Line>>, scratch: &Path) -> Result<()> {
        let path = scratch.join(GATE_FILE);
        let shared = self.shared.clone();
        drop(create_pipe(&path)?);
        self.threads.push(spawn(move || {
            while !waiting.is_empty() && !shared.ending.has_ended() {
                shared.ending.wait([], PollFlags::IN, Some(POLL));
                waiting.retain(|line| !line.host.as_ref().is_some_and(Host::has_had_client));
            }
            let _gate =
                open_pipe(&path).inspect_err(|error| tracing::warn!("cannot start the guest: {error:#}"));
            while !shared.ending.has_ended() {
                shared.ending.wait([], PollFlags::IN, None);
            }
        })?);
        Ok(())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.shared.logs_devices.set(false);
        self.shared.pacer.end();
        self.shared.ending.end();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
        self.lines.iter().filter_map(|line| line.output.as_ref()).for_each(HostOutput::finish);
        self.shared.console.lock().take();
    }
}

impl Shared {
    /// Writes the input in `queue` to the pipe of a port, and subtracts it from `queued`. Returns at the first `None`.
    fn feed(&self, port: &Port, queue: &Receiver<Option<Vec<u8>>>, pipe: &Arc<File>, queued: &AtomicUsize) {
        let is_unlogged =
            matches!(port.kind, PortKind::Device | PortKind::Virtio) && !self.logs_devices.wait();
        let mut paced = (port.kind.is_guest() && !is_unlogged).then(|| self.pacer.add(pipe.clone(), port));
        for number in 0u64.. {
            let next = queue.try_recv().or_else(|_| {
                paced.iter().for_each(|paced| paced.set_has_input(false));
                queue.recv()
            });
            let Some(bytes) = next.ok().flatten().filter(|_| !self.ending.has_ended()) else { return };
            let rest = paced.as_mut().map_or(&bytes[..], |paced| paced.send(&bytes));
            // A client that has closed its end must stay connected until the guest has taken its input.
            paced.iter().for_each(|paced| paced.wait_until_read(|| queued.load(Ordering::Relaxed) > 1));
            paced.take_if(|paced| !paced.is_paced());
            if !is_unlogged || self.progress.is_plain {
                if is_unlogged {
                    self.progress.bypass_log();
                }
                self.ending.write(pipe, rest);
            } else if number == 0 {
                tracing::warn!(
                    "discarding the input for a device with chardev=, because {NO_FUNCTIONS}, or use -serial"
                );
            }
            queued.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// A channel that is being relayed.
struct Line {
    shared: Arc<Shared>,
    /// The host side, or `None` for the user's console.
    host: Option<Host>,
    /// The output on its way to `host`.
    output: Option<HostOutput>,
    log: Option<File>,
    /// The number of times that the output goes to the user's console.
    stdout_copies: usize,
    mux: Option<Mutex<Mux>>,
    /// The port that has the focus at first.
    focus: usize,
    /// The input queue of each port. `None` closes the port's pipe.
    queues: Vec<SyncSender<Option<Vec<u8>>>>,
    /// The number of reads in all queues that have not been delivered yet.
    queued: Arc<AtomicUsize>,
}

impl Line {
    fn read_host(&self) {
        let Some(host) = &self.host else { return };
        let drain = || self.wait_while(DRAIN_TIMEOUT, || self.queued.load(Ordering::Relaxed) > 0);
        host.read_all(&self.shared.ending, |keys| self.receive(keys), drain);
    }

    /// Waits until `is_busy` returns false, QEMU has exited, or the time is up.
    fn wait_while(&self, timeout: Duration, is_busy: impl Fn() -> bool) {
        let deadline = Instant::now() + timeout;
        while is_busy() && Instant::now() < deadline && !self.shared.ending.has_ended() {
            self.shared.ending.wait([], PollFlags::IN, Some(POLL));
        }
    }

    /// Copies the output of a port to the host until QEMU has exited and the pipe is empty.
    fn read_port(&self, port: usize, mut pipe: &File) {
        let mut buffer = vec![0; 16 << 10];
        loop {
            let had_ended = self.shared.ending.has_ended();
            match pipe.read(&mut buffer) {
                Ok(read @ 1..) => self.print(port, &buffer[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock && !had_ended => {
                    self.shared.ending.wait([pipe.as_fd()], PollFlags::IN, None);
                }
                _ => return,
            }
        }
    }

    /// Handles input from the host.
    fn receive(&self, mut keys: &[u8]) {
        let Some(mux) = &self.mux else { return self.enqueue(self.focus, keys.to_vec()) };
        loop {
            let mut locked = mux.lock();
            let pressed = locked.press(&mut keys);
            self.write(&pressed.printed);
            drop(locked);
            if pressed.quits {
                let _ = self.shared.stop.compare_exchange(NO_STOP, 0, Ordering::Relaxed, Ordering::Relaxed);
            }
            pressed.sent.into_iter().for_each(|(port, bytes)| self.enqueue(port, bytes));
            if keys.is_empty() {
                return;
            }
            self.wait_while(ANSWER_TIMEOUT, || mux.lock().awaits_monitor());
            if self.shared.ending.has_ended() {
                return;
            }
            mux.lock().stop_waiting();
        }
    }

    fn enqueue(&self, port: usize, bytes: Vec<u8>) {
        self.queued.fetch_add(1, Ordering::Relaxed);
        // Sending fails only after the recording has ended.
        let _ = self.queues[port].send(Some(bytes));
    }

    /// Handles output from a port.
    fn print(&self, port: usize, bytes: &[u8]) {
        let Some(mux) = &self.mux else { return self.write(bytes) };
        // The lock is held during the write, so that a switch of the focus cannot reorder the output.
        let mut mux = mux.lock();
        self.write(&mux.output(port, bytes, Instant::now()));
    }

    fn write(&self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        if let Some(mut log) = self.log.as_ref() {
            // As in QEMU, a log file that cannot be written does not stop the guest.
            let _ = log.write_all(bytes);
        }
        if let Some((output, connection)) =
            self.output.as_ref().zip(self.host.as_ref().and_then(Host::current))
        {
            output.push(connection, bytes);
        }
        for _ in 0..self.stdout_copies {
            self.shared.console.lock().iter_mut().for_each(|output| output(bytes));
        }
    }
}

fn waiting_socket(channel: &Channel) -> Option<&Socket> {
    match &channel.backend {
        Backend::Socket(socket) if socket.waits => Some(socket),
        _ => None,
    }
}

fn create_pipe(path: &Path) -> Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)
        .with_context(|| format!("cannot create {}", path.display()))?;
    open_pipe(path)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    std::thread::Builder::new().name("chardev".into()).spawn(work).context("cannot start a thread")
}
