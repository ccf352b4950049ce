//! QEMU's machine protocol, as far as it is needed: commands with one answer each.

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// A QEMU that answers nothing for so long is stuck: a replay holds its locks while it waits.
const ANSWER: Duration = Duration::from_secs(20);
/// The same while it records: a guest without timers gives the monitor one turn in 2^31 of its nanoseconds.
const RECORDING: Duration = Duration::from_secs(300);
/// The same while it saves its state.
const SAVING: Duration = Duration::from_secs(900);
/// The same where its user wants it to end: a guest that does nothing but trap never lets the monitor have its turn.
pub(crate) const HURRIED: Duration = Duration::from_secs(4);
/// How often that is looked at.
const SLICE: Duration = Duration::from_millis(250);
const CONNECT_POLL: Duration = Duration::from_millis(2);
/// Longest answer: register dumps are a few KiB.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// Asks whether somebody waits for the end.
pub type Hurry = Box<dyn Fn() -> bool + Send>;

/// A connection to a QEMU.
pub struct Qmp {
    stream: UnixStream,
    reader: BufReader<UnixStream>,
    /// The beginning of a line whose end had not come in time.
    partial: String,
    /// How long it may take to answer.
    patience: Duration,
    /// Whether somebody waits for the end.
    is_hurried: Option<Hurry>,
    /// The last command's.
    number: u64,
    /// Since when the last command, a [`Qmp::poll_status`], has no answer.
    polled: Option<Instant>,
    /// Events that came between answers: name and data.
    pub events: Vec<(String, Value)>,
}

impl Qmp {
    /// Connects, as soon as QEMU listens; `is_alive` ends the wait.
    pub fn connect(path: &Path, limit: Duration, mut is_alive: impl FnMut() -> bool) -> Result<Qmp> {
        let until = Instant::now() + limit;
        let stream = loop {
            match UnixStream::connect(path) {
                Ok(stream) => break stream,
                Err(_) if !is_alive() => bail!("QEMU ended before it could be asked anything"),
                Err(error) if Instant::now() > until => {
                    return Err(error).context("QEMU's monitor does not answer");
                }
                Err(_) => std::thread::sleep(CONNECT_POLL),
            }
        };
        stream.set_read_timeout(Some(SLICE)).context("set a time limit")?;
        stream.set_write_timeout(Some(ANSWER)).context("set a time limit")?;
        let reader = BufReader::new(stream.try_clone().context("clone the connection")?);
        let mut qmp = Qmp {
            stream,
            reader,
            partial: String::new(),
            patience: ANSWER,
            is_hurried: None,
            number: 0,
            polled: None,
            events: vec![],
        };
        qmp.line()?;
        qmp.command("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// From now on it has less time to answer while `is_hurried`.
    pub fn hurry_while(&mut self, is_hurried: Hurry) {
        self.is_hurried = Some(is_hurried);
    }

    /// From now on it has as long to answer as a guest that is recorded may keep it.
    pub fn be_patient(&mut self) {
        self.patience = RECORDING;
    }

    /// The next line, if it comes within the connection's time limit.
    fn try_line(&mut self) -> Result<Option<Value>> {
        match std::io::Read::take(&mut self.reader, LINE_BYTES_MAX).read_line(&mut self.partial) {
            Ok(0) => bail!("QEMU has closed its monitor"),
            Ok(_) => {}
            // A line that comes in parts is kept until it is whole.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Ok(None);
            }
            Err(error) => return Err(error).context("QEMU's monitor does not answer"),
        }
        let line = std::mem::take(&mut self.partial);
        let mut line: Value = serde_json::from_str(&line).context("QEMU's answer does not parse")?;
        if let Some(event) = line["event"].as_str() {
            self.events.push((event.to_string(), line["data"].take()));
        }
        Ok(Some(line))
    }

    fn line(&mut self) -> Result<Value> {
        let began = Instant::now();
        let mut hurried = None;
        loop {
            if let Some(line) = self.try_line()? {
                return Ok(line);
            }
            if self.patience != SAVING && self.is_hurried.as_ref().is_some_and(|is_hurried| is_hurried()) {
                hurried.get_or_insert_with(Instant::now);
            }
            let is_late = began.elapsed() > self.patience;
            if is_late || hurried.is_some_and(|since| since.elapsed() > HURRIED) {
                bail!("QEMU's monitor does not answer");
            }
        }
    }

    fn ask(&mut self, name: &str, arguments: Value) -> Result<()> {
        self.number += 1;
        self.polled = None;
        let mut line = json!({ "execute": name, "arguments": arguments, "id": self.number }).to_string();
        line.push('\n');
        self.stream.write_all(line.as_bytes()).with_context(|| format!("ask QEMU to {name}"))
    }

    /// Runs a command; its answer.
    pub fn command(&mut self, name: &str, arguments: Value) -> Result<Value> {
        self.ask(name, arguments)?;
        loop {
            let mut answer = self.line().with_context(|| format!("ask QEMU to {name}"))?;
            // An event, a second greeting, or an answer that came after its time.
            if answer["id"] != self.number {
                continue;
            }
            if let Some(error) = answer.get("error") {
                return Err(anyhow!(
                    "QEMU refuses {name}: {}",
                    error["desc"].as_str().unwrap_or("no reason")
                ));
            }
            return Ok(answer["return"].take());
        }
    }

    /// Runs a command of the human monitor; what it printed.
    pub fn human(&mut self, command: &str) -> Result<String> {
        let answer = self.command("human-monitor-command", json!({ "command-line": command }))?;
        Ok(answer.as_str().unwrap_or_default().trim().to_string())
    }

    /// Waits for an event; false if it does not come in time.
    pub fn wait_for(&mut self, event: &str, limit: Duration) -> Result<bool> {
        let until = Instant::now() + limit;
        loop {
            if let Some(at) = self.events.iter().position(|(name, _)| name == event) {
                self.events.remove(at);
                return Ok(true);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            self.stream.set_read_timeout(Some(left)).context("set a time limit")?;
            let read = self.try_line();
            self.stream.set_read_timeout(Some(SLICE)).context("set a time limit")?;
            read?;
        }
    }

    /// Instructions executed so far.
    pub fn icount(&mut self) -> Result<u64> {
        let answer = self.command("query-replay", json!({}))?;
        answer["icount"].as_u64().context("QEMU says no icount")
    }

    /// Why QEMU can't save this machine's state; nothing, if it can.
    pub fn blocked_reasons(&mut self) -> Result<Vec<String>> {
        const LARGE_PAGES: [&str; 6] = ["alpha", "cris", "loongarch64", "or1k", "sparc64", "tricore"];
        let target = self.command("query-target", json!({}))?;
        if LARGE_PAGES.iter().any(|arch| target["arch"] == *arch)
            && self.command("query-version", json!({}))?["qemu"]["major"] == 7
        {
            return Ok(vec!["QEMU 7 crashes when it saves pages of more than 4 KiB".into()]);
        }
        let answer = self.command("query-migrate", json!({}))?;
        let reasons = answer["blocked-reasons"].as_array().into_iter().flatten();
        Ok(reasons.filter_map(|reason| Some(reason.as_str()?.to_string())).collect())
    }

    /// `running`, `paused`, `shutdown`, ...
    pub fn status(&mut self) -> Result<String> {
        let answer = self.command("query-status", json!({}))?;
        Ok(answer["status"].as_str().unwrap_or_default().to_string())
    }

    /// The status, if QEMU says it soon. Otherwise the question stays open for the next call.
    pub fn poll_status(&mut self) -> Result<Option<String>> {
        if !self.is_late() {
            self.ask("query-status", json!({}))?;
            self.polled = Some(Instant::now());
        }
        while let Some(line) = self.try_line()? {
            if line["id"] == self.number {
                self.polled = None;
                return Ok(line["return"]["status"].as_str().map(String::from));
            }
        }
        ensure!(self.polled.is_none_or(|at| at.elapsed() < self.patience), "QEMU's monitor does not answer");
        Ok(None)
    }

    /// Whether such a question is open.
    pub fn is_late(&self) -> bool {
        self.polled.is_some()
    }

    /// Saves the VM state under `name`; false if async events are queued, with which
    /// QEMU refuses.
    pub fn try_save(&mut self, name: &str) -> Result<bool> {
        // Gigabytes are written and flushed before it answers.
        let patience = std::mem::replace(&mut self.patience, SAVING);
        let said = self.human(&format!("savevm {name}"));
        self.patience = patience;
        match said?.as_str() {
            "" => Ok(true),
            said if said.contains("Try once more later") => Ok(false),
            said => bail!("QEMU does not save its state: {said}"),
        }
    }

    /// Saves the VM state under `name`; tries again while async events are queued.
    pub fn save(&mut self, name: &str, limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        loop {
            if self.try_save(name)? {
                return Ok(());
            }
            if Instant::now() > until {
                bail!("QEMU does not save its state: async events stay queued");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_monitor_that_is_late_is_asked_once_and_heard_later() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("qmp");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let connecting = std::thread::spawn(move || Qmp::connect(&path, ANSWER, || true).unwrap());
        let (mut qemu, _) = listener.accept().unwrap();
        qemu.write_all(b"{}\n{\"id\":1}\n").unwrap();
        let mut qmp = connecting.join().unwrap();
        assert_eq!(qmp.poll_status().unwrap(), None);
        qemu.write_all(b"{\"event\":\"STOP\"}\n{\"id\":2,").unwrap();
        assert_eq!(qmp.poll_status().unwrap(), None);
        qemu.write_all(b"\"return\":{\"status\":\"shutdown\"}}\n").unwrap();
        assert_eq!(qmp.poll_status().unwrap().as_deref(), Some("shutdown"));
        assert!(qmp.wait_for("STOP", Duration::ZERO).unwrap());
        qmp.patience = SLICE / 2;
        assert!(qmp.poll_status().is_err());
    }
}
