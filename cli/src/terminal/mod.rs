//! Connects this process's terminal to a guest's console.

mod input;

use crate::args::{Format, RecordCommon};
use crate::output;
use crate::process::signals::{identify_shutdown_signal, shutdown_signal, unless_ignored};
use crate::terminal::input::{KEY_HELP, Keys, Lines};
use anyhow::{Context, Result};
use heddle_node::control::console::Console;
use heddle_node::control::input_script::TextCounter;
use heddle_node::control::spool::Spool;
use heddle_node::qemu::record::PendingWriteBack;
use rustix::process::Signal;
use std::io::{IsTerminal, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{mpsc, oneshot};

/// The exit code of a recording that was stopped with Ctrl-C. Shells use the same code for SIGINT.
const INTERRUPTED: u16 = 130;

/// The terminal while it is connected to a guest's console.
pub struct Terminal {
    raw: Arc<Option<RawTerminal>>,
    interrupt: tokio::task::JoinHandle<()>,
    was_terminated: Arc<AtomicBool>,
    /// The guest's output on its way to standard output.
    spool: Arc<Spool<()>>,
    /// Whether the guest's output so far ends in the middle of a line.
    is_mid_line: Arc<AtomicBool>,
}

impl Terminal {
    /// Connects standard input and output to a new console. Puts standard input into raw mode if it is a
    /// terminal.
    pub fn open(options: &RecordCommon, outbox_dir: &Path, format: Format) -> Result<(Terminal, Console)> {
        let (stop_sender, stop) = mpsc::unbounded_channel();
        let (input_sender, input) = mpsc::channel(16);
        let (prompt_sender, prompts) = std::sync::mpsc::channel();
        let waits_for_prompt = options.prompt.as_ref().is_some_and(|prompt| !prompt.is_empty());
        let print = |(), bytes: &[u8]| {
            let mut out = std::io::stdout().lock();
            // Like QEMU, ignore a reader that has gone.
            let _ = out.write_all(bytes).and_then(|()| out.flush());
        };
        let spool = Arc::new(Spool::start(print).context("cannot start the console thread")?);
        let mut watcher = Watcher {
            spool: spool.clone(),
            prompt: TextCounter::exact(options.prompt.as_deref().unwrap_or_default()),
            prompts_seen: 0,
            prompts: prompt_sender,
            is_quiet: output::is_machine_readable(format),
            is_mid_line: Arc::default(),
        };
        let raw = Arc::new(RawTerminal::enter(false));
        if raw.is_some() && !watcher.is_quiet && !options.quiet {
            eprintln!("heddle: {KEY_HELP}");
        }
        let is_mid_line = if options.quiet { Arc::default() } else { watcher.is_mid_line.clone() };
        let (interrupt_sender, interrupted) = mpsc::unbounded_channel();
        std::thread::Builder::new()
            .name("console".into())
            .spawn(move || {
                read_console(&input_sender, &interrupt_sender, waits_for_prompt.then_some(prompts))
            })
            .context("cannot start the console thread")?;
        let outbox = outbox_dir.display().to_string();
        let was_terminated = Arc::<AtomicBool>::default();
        let stopping =
            stop_on_interrupt(interrupted, stop_sender, outbox, raw.clone(), was_terminated.clone());
        let interrupt = tokio::spawn(stopping);
        let console = Console { input, output: Box::new(move |bytes| watcher.print(bytes)), stop };
        Ok((Terminal { raw, interrupt, was_terminated, spool, is_mid_line }, console))
    }

    /// Returns whether SIGTERM or SIGHUP has stopped the guest. Unlike Ctrl-C, they usually come from a timeout.
    pub fn was_terminated(&self) -> bool {
        self.was_terminated.load(Ordering::Relaxed)
    }

    /// Restores the terminal's settings, and waits until the reader has taken the guest's output. Returns false if a signal
    /// has ended that wait.
    pub async fn close(self) -> bool {
        self.interrupt.abort();
        if let Some(raw) = &*self.raw {
            raw.restore();
        }
        // The runtime would wait for a blocking task when it shuts down.
        let (is_writing, flushed) = oneshot::channel::<()>();
        std::thread::spawn(move || {
            self.spool.flush();
            drop(is_writing);
        });
        let is_flushed = tokio::select! {
            _ = flushed => true,
            () = shutdown_signal() => false,
        };
        // Make the next message start on a new line.
        if self.is_mid_line.load(Ordering::Relaxed) {
            output::eprint_line("");
        }
        is_flushed
    }
}

/// Reads all of standard input, to send it to each run of a repeated guest. Returns no bytes if standard
/// input is a terminal. With `as_lines`, converts the input to UTF-8 lines that each end with one Enter.
pub fn read_piped_input(as_lines: bool) -> Result<Vec<u8>> {
    let mut input = vec![];
    if !std::io::stdin().is_terminal() {
        std::io::stdin()
            .read_to_end(&mut input)
            .context("cannot read the guest's input from standard input")?;
    }
    if as_lines {
        let mut lines = Lines::default();
        input = [lines.push(&input), lines.finish()].concat().concat();
    }
    Ok(input)
}

/// Signals that arrive within this interval count as one interrupt.
const INTERRUPT_DEBOUNCE: std::time::Duration = std::time::Duration::from_millis(500);

/// The interval between checks whether a write-back has ended.
const WRITE_BACK_POLL: std::time::Duration = std::time::Duration::from_millis(20);

/// Handles Ctrl-C. The first interrupt stops the guest and lets the recorder deliver its remaining events.
/// The second interrupt waits only for write-back, because the store may be unreachable for a long time.
async fn stop_on_interrupt(
    mut keys: mpsc::UnboundedReceiver<()>,
    stop: mpsc::UnboundedSender<u16>,
    outbox: String,
    raw: Arc<Option<RawTerminal>>,
    was_terminated: Arc<AtomicBool>,
) {
    let mut hangup = std::pin::pin!(unless_ignored(Signal::HUP));
    for is_second in [false, true] {
        let is_terminated = tokio::select! {
            biased;
            // A closed terminal may send SIGHUP several times.
            () = &mut hangup, if !is_second => true,
            signal = identify_shutdown_signal() => signal == Signal::TERM,
            Some(()) = keys.recv() => false,
        };
        was_terminated.fetch_or(is_terminated, Ordering::Relaxed);
        if !is_second {
            let _ = stop.send(INTERRUPTED);
            // The `timeout` program signals its child and then the child's process group, so the signal
            // arrives twice. Ignore the duplicate.
            tokio::time::sleep(INTERRUPT_DEBOUNCE).await;
            continue;
        }
        wait_for_write_back().await;
        if let Some(raw) = &*raw {
            raw.restore();
        }
        exit_interrupted(&outbox);
    }
}

/// Waits until the guest's writes have been copied to its images, and prints any problems with that.
async fn wait_for_write_back() {
    if PendingWriteBack::exists() {
        output::eprint_line("heddle: waiting until the guest's writes have been copied to its images");
    }
    while PendingWriteBack::exists() {
        tokio::time::sleep(WRITE_BACK_POLL).await;
    }
    for problem in PendingWriteBack::last_problems() {
        output::eprint_line(format!("heddle: {problem}"));
    }
}

/// Exits immediately at the next Ctrl-C. Call this after the first one, when there is no [`Terminal`].
pub async fn exit_on_second_interrupt(outbox: String) {
    tokio::time::sleep(INTERRUPT_DEBOUNCE).await;
    shutdown_signal().await;
    exit_interrupted(&outbox)
}

fn exit_interrupted(outbox: &str) -> ! {
    eprintln!("heddle: interrupted; events that the store has not committed remain in {outbox}");
    std::process::exit(i32::from(INTERRUPTED));
}

/// Prints the guest's output, and searches it for the text of `--prompt`.
struct Watcher {
    spool: Arc<Spool<()>>,
    prompt: TextCounter,
    prompts_seen: u64,
    prompts: std::sync::mpsc::Sender<()>,
    is_quiet: bool,
    is_mid_line: Arc<AtomicBool>,
}

impl Watcher {
    fn print(&mut self, bytes: &[u8]) {
        if !self.is_quiet {
            self.spool.push((), bytes);
            if let Some(last) = bytes.last() {
                self.is_mid_line.store(*last != b'\n', Ordering::Relaxed);
            }
        }
        for byte in bytes {
            let seen = self.prompt.push(*byte);
            if std::mem::replace(&mut self.prompts_seen, seen) < seen {
                let _ = self.prompts.send(());
            }
        }
    }
}

/// Sends standard input to the guest. With `prompts`, sends one line after each prompt; otherwise sends bytes
/// as they arrive.
fn read_console(
    input: &mpsc::Sender<Vec<u8>>,
    interrupt: &mpsc::UnboundedSender<()>,
    prompts: Option<std::sync::mpsc::Receiver<()>>,
) {
    let mut keys = std::io::stdin().is_terminal().then(Keys::default);
    let mut buffer = [0; 256];
    let mut lines = Lines::default();
    // Returns false once the guest has stopped.
    let type_lines = |lines: Vec<Vec<u8>>, prompts: &std::sync::mpsc::Receiver<()>| {
        lines.into_iter().all(|line| prompts.recv().is_ok() && input.blocking_send(line).is_ok())
    };
    while let Ok(count @ 1..) = std::io::stdin().read(&mut buffer) {
        let mut bytes = buffer[..count].to_vec();
        if let Some(keys) = &mut keys {
            let pressed = keys.press(&bytes);
            bytes = pressed.typed;
            if pressed.stops_recording {
                // The send fails only if the terminal was already closed.
                let _ = interrupt.send(());
            }
        }
        let is_running = match &prompts {
            Some(prompts) => type_lines(lines.push(&bytes), prompts),
            None => bytes.is_empty() || input.blocking_send(bytes).is_ok(),
        };
        if !is_running {
            return;
        }
    }
    if let Some(prompts) = &prompts {
        type_lines(lines.finish(), prompts);
    }
}

/// Keeps the terminal in raw mode, in which it passes on each key immediately. Restores the saved settings
/// when dropped.
pub struct RawTerminal(rustix::termios::Termios);

impl RawTerminal {
    /// Switches standard input to raw mode, or returns `None` if it is not a terminal. With `keeps_signals`, Ctrl-C
    /// still sends SIGINT.
    pub fn enter(keeps_signals: bool) -> Option<RawTerminal> {
        let before = rustix::termios::tcgetattr(std::io::stdin()).ok()?;
        let mut raw = before.clone();
        raw.make_raw();
        raw.output_modes = before.output_modes;
        if keeps_signals {
            raw.local_modes |= before.local_modes & rustix::termios::LocalModes::ISIG;
        }
        rustix::termios::tcsetattr(std::io::stdin(), rustix::termios::OptionalActions::Now, &raw).ok()?;
        Some(RawTerminal(before))
    }

    fn restore(&self) {
        let now = rustix::termios::OptionalActions::Now;
        let _ = rustix::termios::tcsetattr(std::io::stdin(), now, &self.0);
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        self.restore();
    }
}
