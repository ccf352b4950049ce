//! A minimal synchronous client for the QEMU Machine Protocol (QMP).
//!
//! Responses are awaited in QEMU's own time (see [`Stopwatch`]), so an overloaded host causes no timeout.

use crate::qemu::process::pause_race::Requests;
use crate::qemu::process::stopwatch::Stopwatch;
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_link::socket_path::SocketPath;
use heddle_qemu::capabilities::{Capabilities, Quirk};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time allowed for QEMU's monitor to start listening.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The default response timeout. A QEMU that exceeds it is stuck, for example because a stalled replay holds
/// its locks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The response timeout while recording. It is long because, if the guest has set no timers, QEMU handles
/// monitor commands only once every 2^31 ns of guest time.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(300);
/// The response timeout while QEMU saves a snapshot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(900);
/// The response timeout after Heddle has been asked to stop the guest. It is short because QEMU's monitor
/// may not respond for minutes while the guest is busy.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// The socket's read timeout, which determines how often the response timeouts are checked.
const READ_TIMEOUT: Duration = Duration::from_millis(250);
const CONNECT_POLL: Duration = Duration::from_millis(2);
/// The maximum size of a response. The largest real ones, register dumps, are a few KiB.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// A callback that returns whether a stop has been requested.
pub type StopRequested = Box<dyn Fn() -> bool + Send>;

/// A connection to QEMU's monitor.
pub struct Qmp {
    stream: UnixStream,
    reader: BufReader<UnixStream>,
    /// The part of a line that was received before the last read timed out.
    partial: String,
    /// The current response timeout.
    timeout: Duration,
    /// The callback that shortens the timeout once a stop has been requested.
    is_stop_requested: Option<StopRequested>,
    /// The id of the last command sent.
    last_id: u64,
    /// Whether a query from [`Qmp::poll_status`] is still unanswered.
    is_polling: bool,
    /// Measures the wait for the current response.
    stopwatch: Stopwatch,
    requests: Requests,
    /// The name and data of each QMP event received so far.
    pub events: Vec<(String, Value)>,
}

impl Qmp {
    /// Connects to the socket at `path`. Retries until QEMU has had enough time or `is_alive` returns false.
    pub fn connect(path: &Path, mut stopwatch: Stopwatch, mut is_alive: impl FnMut() -> bool) -> Result<Qmp> {
        let stream = loop {
            match SocketPath::new(path).and_then(|short| UnixStream::connect(short.path())) {
                Ok(stream) => break stream,
                Err(_) if !is_alive() => bail!("QEMU exited before its monitor accepted a connection"),
                Err(error) if stopwatch.elapsed()? > CONNECT_TIMEOUT => {
                    return Err(error).context("cannot connect to QEMU's monitor");
                }
                Err(_) => std::thread::sleep(CONNECT_POLL),
            }
        };
        stream.set_read_timeout(Some(READ_TIMEOUT)).context("cannot set the monitor socket's timeout")?;
        stream
            .set_write_timeout(Some(RESPONSE_TIMEOUT))
            .context("cannot set the monitor socket's timeout")?;
        let reader = BufReader::new(stream.try_clone().context("cannot clone the monitor socket")?);
        let mut qmp = Qmp {
            stream,
            reader,
            partial: String::new(),
            timeout: RESPONSE_TIMEOUT,
            is_stop_requested: None,
            last_id: 0,
            is_polling: false,
            stopwatch,
            requests: Requests::default(),
            events: vec![],
        };
        qmp.line()?;
        qmp.command("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Shortens the response timeout whenever `is_stop_requested` returns true.
    pub fn set_stop_check(&mut self, is_stop_requested: StopRequested) {
        self.is_stop_requested = Some(is_stop_requested);
    }

    /// Switches to the longer response timeout for recording. While QEMU records a guest, its monitor may not
    /// respond for minutes.
    pub fn use_recording_timeout(&mut self) {
        self.timeout = RECORDING_TIMEOUT;
    }

    /// Reads the next message, or returns `None` if the socket's read timeout expires first.
    fn try_line(&mut self) -> Result<Option<Value>> {
        match std::io::Read::take(&mut self.reader, LINE_BYTES_MAX).read_line(&mut self.partial) {
            Ok(0) => bail!("QEMU has closed its monitor"),
            Ok(_) => {}
            // Any incomplete line stays in `partial` for the next call.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Ok(None);
            }
            Err(error) => return Err(error).context("cannot read from QEMU's monitor"),
        }
        let line = std::mem::take(&mut self.partial);
        let mut line: Value = serde_json::from_str(&line).context("cannot parse QEMU's QMP response")?;
        if let Some(event) = line["event"].as_str() {
            self.requests.push(event, &line["data"]);
            self.events.push((event.to_string(), line["data"].take()));
        }
        Ok(Some(line))
    }

    fn line(&mut self) -> Result<Value> {
        self.stopwatch.restart();
        let mut stop_requested_at = None;
        loop {
            if let Some(line) = self.try_line()? {
                return Ok(line);
            }
            if self.timeout != SAVE_TIMEOUT
                && self.is_stop_requested.as_ref().is_some_and(|is_stop_requested| is_stop_requested())
            {
                stop_requested_at.get_or_insert_with(Instant::now);
            }
            let is_timed_out = self.stopwatch.elapsed()? > self.timeout;
            if is_timed_out || stop_requested_at.is_some_and(|since| since.elapsed() > STOP_TIMEOUT) {
                bail!("QEMU's monitor does not answer");
            }
        }
    }

    fn send(&mut self, name: &str, arguments: Value) -> Result<()> {
        self.last_id += 1;
        self.is_polling = false;
        let mut line = json!({ "execute": name, "arguments": arguments, "id": self.last_id }).to_string();
        line.push('\n');
        self.stream.write_all(line.as_bytes()).with_context(|| format!("cannot send QMP command {name}"))
    }

    /// Runs a QMP command and returns its result.
    pub fn command(&mut self, name: &str, arguments: Value) -> Result<Value> {
        self.send(name, arguments)?;
        loop {
            let mut response = self.line().with_context(|| format!("no response to QMP command {name}"))?;
            // Skip events, repeated greetings, and late responses to earlier commands.
            if response["id"] != self.last_id {
                continue;
            }
            if let Some(error) = response.get("error") {
                return Err(anyhow!(
                    "QMP command {name} failed: {}",
                    error["desc"].as_str().unwrap_or("no reason given")
                ));
            }
            return Ok(response["return"].take());
        }
    }

    /// Runs a human monitor (HMP) command and returns its output.
    pub fn hmp(&mut self, command: &str) -> Result<String> {
        self.hmp_on(0, command)
    }

    /// Like [`Qmp::hmp`], but the command refers to this CPU.
    pub fn hmp_on(&mut self, cpu: u32, command: &str) -> Result<String> {
        let mut arguments = json!({ "command-line": command });
        if cpu > 0 {
            arguments["cpu-index"] = cpu.into();
        }
        let response = self.command("human-monitor-command", arguments)?;
        Ok(response.as_str().unwrap_or_default().trim().to_string())
    }

    /// Waits for a QMP event. Returns false if the event does not arrive within `limit`.
    pub fn wait_for(&mut self, event: &str, limit: Duration) -> Result<bool> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(at) = self.events.iter().position(|(name, _)| name == event) {
                self.events.remove(at);
                return Ok(true);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            self.stream.set_read_timeout(Some(left)).context("cannot set the monitor socket's timeout")?;
            let read = self.try_line();
            self.stream
                .set_read_timeout(Some(READ_TIMEOUT))
                .context("cannot set the monitor socket's timeout")?;
            read?;
        }
    }

    /// Receives the events that QEMU sent before it exited.
    pub fn read_last_events(&mut self) {
        while let Ok(Some(_)) = self.try_line() {}
    }

    /// Returns the number of instructions executed so far.
    pub fn icount(&mut self) -> Result<u64> {
        let response = self.command("query-replay", json!({}))?;
        response["icount"].as_u64().context("QEMU's response to query-replay has no icount")
    }

    /// Returns the reasons why QEMU cannot save this machine's state. The list is empty if saving is
    /// possible.
    pub fn blocked_reasons(&mut self) -> Result<Vec<String>> {
        let target = self.command("query-target", json!({}))?;
        let qemu = &self.command("query-version", json!({}))?["qemu"];
        let version = format!("{}.{}.{}", qemu["major"], qemu["minor"], qemu["micro"]);
        if Capabilities::new(&version, target["arch"].as_str().unwrap_or_default())
            .has(Quirk::CrashesWhenSaving)
        {
            return Ok(vec!["QEMU 7 crashes when it saves pages of more than 4 KiB".into()]);
        }
        let response = self.command("query-migrate", json!({}))?;
        let reasons = response["blocked-reasons"].as_array().into_iter().flatten();
        Ok(reasons.filter_map(|reason| Some(reason.as_str()?.to_string())).collect())
    }

    /// Returns QEMU's run state, such as `running`, `paused` or `shutdown`, as `pause_race.rs` corrects it.
    pub fn status(&mut self) -> Result<String> {
        let response = self.command("query-status", json!({}))?;
        Ok(self.requests.correct(response["status"].as_str().unwrap_or_default()).to_string())
    }

    /// Returns the run state if QEMU responds promptly. Otherwise returns `None` and leaves the query pending
    /// for the next call.
    pub fn poll_status(&mut self) -> Result<Option<String>> {
        if !self.has_pending_poll() {
            self.send("query-status", json!({}))?;
            self.is_polling = true;
            self.stopwatch.restart();
        }
        while let Some(line) = self.try_line()? {
            if line["id"] == self.last_id {
                self.is_polling = false;
                return Ok(line["return"]["status"]
                    .as_str()
                    .map(|state| self.requests.correct(state).into()));
            }
        }
        ensure!(self.stopwatch.elapsed()? < self.timeout, "QEMU's monitor does not answer");
        Ok(None)
    }

    /// Starts the timeout of a pending query again, because it is Heddle that has kept QEMU from answering.
    pub(crate) fn restart_timeout(&mut self) {
        self.stopwatch.restart();
    }

    /// Returns whether a query from [`Qmp::poll_status`] is still pending.
    pub fn has_pending_poll(&self) -> bool {
        self.is_polling
    }

    /// Makes the next snapshot of an x86 guest include the exception flags of MXCSR. QEMU keeps them elsewhere until
    /// something reads the register.
    pub(crate) fn store_float_flags(&mut self) -> Result<()> {
        self.hmp("info registers -a").map(drop)
    }

    /// Saves the VM state as snapshot `name`. Returns false if QEMU refuses because async events are queued.
    pub fn try_save(&mut self, name: &str) -> Result<bool> {
        // QEMU may write and flush gigabytes before it responds.
        let timeout = std::mem::replace(&mut self.timeout, SAVE_TIMEOUT);
        let output = self.hmp(&format!("savevm {name}"));
        self.timeout = timeout;
        match output?.as_str() {
            "" => Ok(true),
            output if output.contains("Try once more later") => Ok(false),
            output => bail!("QEMU cannot save its state: {output}"),
        }
    }

    /// Saves the VM state as snapshot `name`, retrying for up to `limit` while async events are queued. Returns false if
    /// they still are.
    pub fn save(&mut self, name: &str, limit: Duration) -> Result<bool> {
        let mut stopwatch = self.stopwatch.clone();
        stopwatch.restart();
        loop {
            if self.try_save(name)? {
                return Ok(true);
            }
            if stopwatch.elapsed()? > limit {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::Pid;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    #[test]
    fn poll_status_sends_one_query_and_accepts_a_late_response() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("qmp");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        // This process sleeps in place of QEMU, until its input is closed.
        let mut sleeper = Command::new("cat").stdin(Stdio::piped()).process_group(0).spawn().unwrap();
        let stopwatch = Stopwatch::start(Pid::from_child(&sleeper), Default::default());
        let connecting = std::thread::spawn(move || Qmp::connect(&path, stopwatch, || true).unwrap());
        let (mut qemu, _) = listener.accept().unwrap();
        qemu.write_all(b"{}\n{\"id\":1}\n").unwrap();
        let mut qmp = connecting.join().unwrap();
        assert_eq!(qmp.poll_status().unwrap(), None);
        qemu.write_all(b"{\"event\":\"STOP\"}\n{\"id\":2,").unwrap();
        assert_eq!(qmp.poll_status().unwrap(), None);
        qemu.write_all(b"\"return\":{\"status\":\"shutdown\"}}\n").unwrap();
        assert_eq!(qmp.poll_status().unwrap().as_deref(), Some("shutdown"));
        assert!(qmp.wait_for("STOP", Duration::ZERO).unwrap());
        qmp.timeout = READ_TIMEOUT / 2;
        let error = (0..200).find_map(|_| qmp.poll_status().err()).unwrap();
        assert_eq!(error.to_string(), "QEMU's monitor does not answer");
        sleeper.wait().unwrap();
    }
}
