//! Summarizes a recorded run: its console output, its input and how it ended.

use crate::control::input_script::{TIMED_BYTES_MAX, cue_at_end_of};
use crate::qemu::record::TrapLoopDetector;
use crate::qemu::replay::CONSOLE_BYTES_MAX;
use anyhow::{Context, Result};
use heddle_proto::event::output::{Destination, Output, Write};
use heddle_proto::qemu::SHUTDOWN_CAUSES;
use heddle_proto::run::Cue;
use heddle_proto::{AsyncEvent, Body, ClockKind, Event, QemuEvent, RecordingId, Role};
use heddle_qemu::semihosting::{HostCall, input_bytes};
use heddle_store::StoreClient;
use heddle_store::log::LogReader;
use std::collections::BTreeSet;
use std::time::Duration;

/// The amount of console output at which a rerun can no longer be compared, because a replay returns no more.
pub const COMPARED_BYTES_MAX: usize = CONSOLE_BYTES_MAX as usize;

/// Inputs to QEMU that are fewer instructions apart than this belong to the same line.
const SAME_LINE_INSTRUCTIONS: u64 = 10_000_000;

/// The resolution with which a transcript relates icounts to real time.
const TIME_STEP: Duration = Duration::from_millis(50);

/// The way in which a run ended, according to its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum End {
    /// The guest powered off or exited.
    ByGuest,
    /// The guest reset the built-in machine. Only a replay shows that.
    Reset,
    /// The guest was stopped from outside or reset its QEMU, or the log is truncated.
    #[default]
    Stopped,
    /// Heddle stopped the guest because it had failed.
    Failed,
}

/// The facts about a run that a rerun needs.
#[derive(Clone, Debug, Default)]
pub struct Transcript {
    /// The console output, up to [`COMPARED_BYTES_MAX`].
    pub console: Vec<u8>,
    /// The icount of each byte of `console`, up to [`TIMED_BYTES_MAX`].
    pub icounts: Vec<u64>,
    /// Each console input, with its icount.
    pub inputs: Vec<(u64, Vec<u8>)>,
    /// The icount of each interrupt and each switch of CPUs in a log of QEMU.
    pub interruptions: Vec<u64>,
    /// QEMU's numbers of the character devices that received input.
    pub input_devices: BTreeSet<u8>,
    /// The final icount.
    pub instructions: u64,
    /// The approximate real time that the run took.
    pub duration: Duration,
    /// The way in which the run ended.
    pub end: End,
    /// The code with which the built-in machine was stopped from outside.
    pub stop_code: Option<u16>,
    /// The exit code of a guest of the built-in machine.
    pub exit_code: Option<u16>,
    /// Whether the guest ended with an exit code other than 0, on either emulator.
    pub has_nonzero_code: bool,
    /// QEMU's dump of the final registers, or `None` if the log has no records of output.
    pub final_state: Option<String>,
    /// Whether the guest printed by semihosting.
    pub has_printed_to_host: bool,
    /// Whether the guest got a host file or ran a command by semihosting.
    pub has_used_host: bool,
    /// Whether such a request failed.
    pub was_refused: bool,
    /// Points in real time, each with the last icount at which the clock was read before the next point.
    times: Vec<(Duration, u64)>,
    /// The output of each port and stream in a log of QEMU, in the order of their first use.
    ports: Vec<((Destination, u8), Vec<u8>)>,
    has_quit: bool,
    trap_loop: TrapLoopDetector,
}

impl Transcript {
    /// Reads the log of a recording. The log does not contain the console output; see [`Transcript::set_console`].
    pub async fn read(store: &StoreClient, id: RecordingId) -> Result<Transcript> {
        let mut log = LogReader::open(store, id).await.context("cannot read the log")?;
        let mut transcript = Transcript::default();
        while let Some((_, events)) = log.next().await.context("cannot read the log")? {
            events.into_iter().for_each(|event| transcript.push(event));
        }
        Ok(transcript)
    }

    fn push(&mut self, event: Event) {
        self.instructions = event.icount;
        if self.trap_loop.push(&event) {
            self.end = End::Failed;
        }
        match Output::from_event(&event.body) {
            Some(Output::Write(write)) => self.add_port_output(write),
            Some(Output::FinalState(text)) => self.final_state = Some(String::from_utf8_lossy(text).into()),
            Some(Output::Exit(code)) => self.has_nonzero_code = code != 0,
            _ => {}
        }
        match HostCall::from_event(&event.body) {
            Some(HostCall::Print(bytes)) => {
                self.has_printed_to_host = true;
                self.add_output(event.icount, bytes as usize);
            }
            Some(HostCall::HostAccess { is_granted: true }) => self.has_used_host = true,
            Some(HostCall::HostAccess { is_granted: false }) => self.was_refused = true,
            _ => {}
        }
        if let Some(data) = input_bytes(&event.body).filter(|data| !data.is_empty()) {
            self.inputs.push((event.icount, data.to_vec()));
        }
        if event.body == Body::Qemu(QemuEvent::Interrupt) || event.body.next_cpu().is_some() {
            self.interruptions.push(event.icount);
        }
        match event.body {
            Body::Async(AsyncEvent::Char { data }) => self.inputs.push((event.icount, data)),
            Body::Qemu(QemuEvent::CharRead { device, data }) => {
                self.input_devices.insert(device);
                self.inputs.push((event.icount, data));
            }
            Body::Qemu(QemuEvent::CharWrite { written, .. }) => {
                self.add_output(event.icount, written as usize)
            }
            Body::Clock { clock: ClockKind::VirtualRt, value } => {
                self.duration = self.duration.max(Duration::from_nanos(value.max(0) as u64));
                match self.times.last_mut() {
                    Some((time, icount)) if self.duration < *time + TIME_STEP => *icount = event.icount,
                    _ => self.times.push((self.duration, event.icount)),
                }
            }
            Body::Shutdown { code } if event.role == Role::Vcpu => {
                self.end = End::ByGuest;
                self.exit_code = Some(code);
                self.has_nonzero_code = code != 0;
            }
            Body::Shutdown { code: 1 } => self.end = End::Failed,
            Body::Shutdown { code } => self.stop_code = Some(code),
            Body::Qemu(QemuEvent::Shutdown { cause }) => {
                match SHUTDOWN_CAUSES.get(usize::from(cause)).copied() {
                    Some("guest-shutdown" | "guest-panic") => self.end = End::ByGuest,
                    Some("host-qmp-quit") => self.has_quit = true,
                    // QEMU logs this cause whenever it exits. Without a quit command, an exit device ended it.
                    Some("host-signal") if !self.has_quit => self.end = End::ByGuest,
                    _ => {}
                }
            }
            _ => {}
        }
    }

    fn add_output(&mut self, icount: u64, bytes: usize) {
        let count = (TIMED_BYTES_MAX - self.icounts.len()).min(bytes);
        self.icounts.extend(std::iter::repeat_n(icount, count));
    }

    fn add_port_output(&mut self, write: Write<'_>) {
        let is_full = self.ports.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() >= COMPARED_BYTES_MAX;
        if is_full || !matches!(write.destination, Destination::Port | Destination::HostStream) {
            return;
        }
        let port = (write.destination, write.descriptor);
        let (_, bytes) = match self.ports.iter().position(|(known, _)| *known == port) {
            Some(at) => &mut self.ports[at],
            None => self.ports.push_mut((port, vec![])),
        };
        bytes.extend_from_slice(write.bytes);
        if let Some((length, hash)) = write.whole {
            bytes.extend(format!("\n(a write of {length} bytes, with the hash {hash:x})\n").bytes());
        }
    }

    /// Returns the output of all ports, one after another, if the log has it. The console is only one of them.
    pub fn all_output(&self) -> Vec<u8> {
        Vec::from_iter(self.ports.iter().map(|(_, bytes)| &bytes[..])).join(&b'\n')
    }

    /// Returns the length of [`Transcript::all_output`].
    pub fn all_output_bytes(&self) -> usize {
        self.ports.iter().map(|(_, bytes)| bytes.len() + 1).sum::<usize>().saturating_sub(1)
    }

    /// Returns whether the guest's last instruction can have been a semihosting request to exit. In older QEMUs, RISC-V's test
    /// finisher exits in the same way, so this looks for the number of such a request in the register a0.
    pub fn may_end_with_exit_request(&self) -> bool {
        let mut words = self.final_state.as_deref().unwrap_or_default().split_whitespace();
        let mut requests =
            std::iter::from_fn(|| words.find(|word| *word == "x10/a0").and_then(|_| words.next())).peekable();
        requests.peek().is_none()
            || requests.any(|number| matches!(u64::from_str_radix(number, 16), Ok(0x18 | 0x20)))
    }

    /// Returns whether the icount of every byte of the console is known.
    pub fn is_timed(&self) -> bool {
        self.console.len() < TIMED_BYTES_MAX
    }

    /// Adds the console output. If `icounts` is empty, the icounts come from the log, as they do for QEMU.
    pub fn set_console(&mut self, mut console: Vec<u8>, icounts: Vec<u64>) {
        console.truncate(COMPARED_BYTES_MAX);
        if !icounts.is_empty() {
            self.icounts = icounts;
        }
        self.icounts.resize(console.len().min(TIMED_BYTES_MAX), self.icounts.last().copied().unwrap_or(0));
        self.console = console;
    }

    /// Discards the output after the first appearance of `text`, because the amount of that output depends on how
    /// quickly the guest was stopped.
    pub fn end_at(&mut self, text: &str) {
        let windows = (!text.is_empty()).then(|| self.console.windows(text.len()));
        if let Some(start) =
            windows.and_then(|mut windows| windows.position(|window| window == text.as_bytes()))
        {
            self.console.truncate(start + text.len());
            self.icounts.truncate(start + text.len());
            self.instructions =
                self.icounts.get(start + text.len() - 1).copied().unwrap_or(self.instructions);
        }
    }

    /// Returns the inputs, with the keys of each line joined. QEMU takes its input one byte at a time and at the
    /// host's pace, so the timing within a line is not worth repeating.
    pub fn input_lines(&self) -> Vec<(u64, Vec<u8>)> {
        let mut lines = Vec::<(u64, Vec<u8>)>::new();
        let mut previous = 0;
        for (icount, data) in &self.inputs {
            match lines.last_mut() {
                Some((start, line))
                    if !matches!(line.last(), Some(b'\r' | b'\n'))
                        && icount.saturating_sub(previous) < SAME_LINE_INSTRUCTIONS
                        // The guest has printed no more than an echo.
                        && self.printed_before(*icount) - self.printed_before(*start) <= line.len() =>
                {
                    line.extend(data);
                }
                _ => lines.push((*icount, data.clone())),
            }
            previous = *icount;
        }
        lines
    }

    /// Returns the point at which the run ended, counted from its start.
    pub fn end_cue(&self) -> Cue {
        if !self.is_timed() {
            return Cue { offset: self.instructions, ..Cue::default() };
        }
        let (cue, last) = cue_at_end_of(&self.console);
        Cue { offset: self.instructions.saturating_sub(last.map_or(0, |last| self.icounts[last])), ..cue }
    }

    /// Returns the approximate real time for which the run continued after its last output.
    pub fn final_silence(&self) -> Duration {
        let last_output = self.icounts.last().copied().unwrap_or(0);
        let after = self.times.iter().find(|(_, icount)| *icount >= last_output);
        after.map_or(Duration::ZERO, |(time, _)| self.duration - *time)
    }

    /// Returns the number of instructions, without those that the guest executed while it waited for input.
    pub fn busy_instructions(&self) -> u64 {
        let mut waited = 0;
        let mut previous = 0;
        for (icount, _) in self.inputs.iter().take_while(|(icount, _)| *icount <= self.instructions) {
            let last_output =
                self.printed_before(*icount).checked_sub(1).map_or(0, |last| self.icounts[last]);
            waited += icount.saturating_sub(last_output.max(previous));
            previous = *icount;
        }
        self.instructions.saturating_sub(waited)
    }

    fn printed_before(&self, icount: u64) -> usize {
        self.icounts.partition_point(|at| *at < icount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transcript(inputs: &[(u64, &str)]) -> Transcript {
        let inputs = inputs.iter().map(|(icount, text)| (*icount, text.as_bytes().to_vec())).collect();
        let mut transcript = Transcript { inputs, instructions: 9000, ..Transcript::default() };
        transcript.set_console(b">abok".to_vec(), vec![100, 1010, 2010, 8000, 8100]);
        transcript
    }

    #[test]
    fn waiting_for_input_and_for_the_stop_is_not_work() {
        let mut run = transcript(&[(1000, "a"), (2000, "b")]);
        assert_eq!(run.busy_instructions(), 9000 - 900 - 990);
        run.end_at("ok");
        assert_eq!(run.busy_instructions(), 8100 - 900 - 990);
    }

    #[test]
    fn joins_the_keys_of_a_line() {
        let lines = transcript(&[(1000, "a"), (2000, "b"), (3000, "\n"), (3001, "c")]).input_lines();
        assert_eq!(lines, [(1000, b"ab\n".to_vec()), (3001, b"c".to_vec())]);
    }

    #[test]
    fn includes_semihosting_output_and_input() {
        let mut transcript = Transcript::default();
        // A print of two bytes, a read of standard input, the end of that input, and a read of a file.
        for (icount, call, result, read) in
            [(1, 2u8, 2i64, ""), (2, 3, 1, "a"), (3, 3, 0, ""), (4, 6, 1, "f")]
        {
            let mut data = vec![call, 0];
            data.extend(result.to_be_bytes());
            data.extend([2u8, 1, 2]);
            data.extend(read.bytes());
            let body = Body::Qemu(QemuEvent::Random { result: u32::from_be_bytes(*b"HDLS"), data });
            transcript.push(Event { icount, role: Role::Vcpu, body });
        }
        assert_eq!(transcript.icounts, [1, 1]);
        assert_eq!(transcript.inputs, [(2, b"a".to_vec())]);
    }

    #[test]
    fn tells_a_stopped_qemu_from_one_that_its_guest_ended() {
        let end = |causes: &[u8]| {
            let mut transcript = Transcript::default();
            for cause in causes {
                let body = Body::Qemu(QemuEvent::Shutdown { cause: *cause });
                transcript.push(Event { icount: 0, role: Role::Iothread, body });
            }
            transcript.end
        };
        assert_eq!([end(&[6, 2, 4]), end(&[4])], [End::ByGuest; 2]);
        assert_eq!([end(&[2, 4]), end(&[])], [End::Stopped; 2]);
    }
}
