//! Runs a replay in steps, pausing at chosen icounts for indexing, hunting and debugging.

use crate::qemu::disassembly;
use crate::qemu::gdb_link::{GdbLink, Message};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::device_log::warn_about_dropped_packets;
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::scratch::socket_value;
use crate::qemu::registers::{find_pc, split_cpus};
use crate::qemu::replay::{console, explain};
use crate::qemu::snapshot::{Captured, Tracker, capture, capture_for_comparison, discard};
use crate::qemu::span::QemuSpan;
use crate::qemu::span::launch::{RunOptions, RunningReplay};
use crate::qemu::stall::{StallDetector, StallTimeout};
use crate::qemu::timeline::is_trap;
use crate::qemu::turns::Turns;
use anyhow::{Context, Result, bail, ensure};
use heddle_link::socket_path::SocketPath;
use heddle_proto::{Body, Event, QemuEvent};
use serde_json::json;
use std::collections::HashMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time to wait for a `STOP` event before checking the icount.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The time to wait for QEMU's gdb server before checking on QEMU and the user.
const GDB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time in which QEMU must take a block that the node has fetched, and the interval between checks for that.
const DISK_READS_TIMEOUT: Duration = Duration::from_secs(60);
const DISK_READS_POLL: Duration = Duration::from_millis(2);
/// The most traps to step through at one icount. Only a trap loop has more, and its further rounds change nothing.
const TRAPS_MAX: usize = 64;

/// Receives the icount that QEMU last reported, and returns whether to interrupt the guest.
pub(crate) type Interrupts<'a> = &'a mut dyn FnMut(u64) -> Result<bool>;

/// The outcome of advancing a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reached {
    /// The replay paused at the requested icount.
    Target,
    /// The replay stopped making progress at this earlier icount.
    Stuck(u64),
    /// QEMU exited. The string holds its standard error and exit status.
    Exited(String),
}

/// The error for a replay that has stopped making progress at this icount.
#[derive(Debug, thiserror::Error)]
#[error("the replay is stuck at icount {0}")]
pub(crate) struct Stalled(pub(crate) u64);

/// A paused replay that can be advanced in steps.
pub struct Stepper {
    started: RunningReplay,
    qmp: Qmp,
    /// The connection to QEMU's gdb server, once one is needed.
    gdb: Option<GdbLink>,
    /// The number of instructions executed so far.
    pub icount: u64,
    /// Whether the replay has got stuck although the guest has not powered off.
    pub has_stalled: bool,
    /// Whether a request for a part of the state has failed for a reason that may not occur again.
    pub(crate) has_failed: bool,
    saved: u32,
    /// The number of reads through the node that QEMU is known to have finished.
    disk_reads: u64,
    has_read_registers: bool,
    stall_timeout: StallTimeout,
    /// The last interrupt or exception of each icount that has one. It is empty without the tap, which reports log offsets.
    last_traps: HashMap<u64, Trap>,
    pub(crate) turns: Turns,
    /// The CPU that monitor commands refer to, instead of the one that runs.
    pub(crate) selected: Option<u32>,
}

#[derive(Clone, Copy)]
struct Trap {
    /// The log offset just past the trap.
    end: u64,
    cpu: u32,
}

impl Stepper {
    /// Starts a replay of `span`, paused at the span's start.
    pub fn start(span: &QemuSpan, build: &QemuBuild, is_pinned: bool) -> Result<Stepper> {
        let run = RunOptions { is_pinned, is_stopped: true };
        let mut started = span.start(build, run)?;
        let qmp = started.process.qmp().map_err(|error| explain(span, &mut started.process, error))?;
        let is_packet = |event: &Event| matches!(event.body, Body::Qemu(QemuEvent::Net { .. }));
        if !started.process.ring.keeps_packets()? && span.events.iter().any(is_packet) {
            warn_about_dropped_packets();
        }
        let mut cpu = span.first_cpu();
        let traps = started.feed.event_ranges().iter().filter_map(|range| {
            let event = span.events.get(range.event.checked_sub(span.from.event)? as usize)?;
            cpu = event.body.next_cpu().unwrap_or(cpu);
            is_trap(event).then_some((event.icount, Trap { end: range.end, cpu: cpu.into() }))
        });
        Ok(Stepper {
            last_traps: traps.filter(|_| build.is_tapped).collect(),
            turns: span.turns(),
            selected: None,
            stall_timeout: StallTimeout::for_span(span, build),
            started,
            qmp,
            gdb: None,
            icount: span.from.icount,
            has_stalled: false,
            has_failed: false,
            saved: 0,
            disk_reads: 0,
            has_read_registers: false,
        })
    }

    /// Runs the replay to `icount` and pauses it there.
    pub fn advance(&mut self, icount: u64) -> Result<Reached> {
        self.seek(icount.max(self.icount), &mut |_| Ok(false))
    }

    /// Like [`Stepper::advance`], but also calls [`Stepper::take_traps`].
    pub(crate) fn advance_past_traps(&mut self, icount: u64) -> Result<Reached> {
        // QEMU saves a snapshot when a debugger connects, which it cannot do safely in the middle of an icount's events.
        if self.has_trap_at(icount) && self.ensure_savable().is_ok() {
            self.connect_gdb_server()?;
        }
        let reached = self.advance(icount)?;
        if reached == Reached::Target {
            self.take_traps()?;
        }
        Ok(reached)
    }

    /// Takes the interrupts and exceptions at the current icount that QEMU has not taken, because its pause races with
    /// them. A single step ends at the start of the handler.
    pub(crate) fn take_traps(&mut self) -> Result<()> {
        let icount = self.icount;
        let Some(&Trap { end, cpu }) = self.last_traps.get(&icount) else { return Ok(()) };
        let mut offset = self.started.process.ring.offset()?;
        for _ in 0..TRAPS_MAX {
            if self.gdb.is_none() || offset > end {
                break;
            }
            match self.step(cpu) {
                // If the tap cannot hold QEMU's timers, an idle guest may not resume. It then stays before the trap.
                Err(error) if error.is::<Stalled>() => return self.qmp.command("stop", json!({})).map(drop),
                result => result?,
            };
            let before = std::mem::replace(&mut offset, self.started.process.ring.offset()?);
            ensure!(
                self.icount == icount && offset > before,
                "QEMU cannot pause after the trap at icount {icount}"
            );
        }
        Ok(())
    }

    /// Returns whether the guest takes an interrupt or an exception at `icount`.
    pub(crate) fn has_trap_at(&self, icount: u64) -> bool {
        self.last_traps.contains_key(&icount)
    }

    /// Moves to `icount`. To go backwards, QEMU must have saved a snapshot at or before that icount. After an
    /// interrupt, the result is [`Reached::Stuck`].
    pub(crate) fn seek(&mut self, icount: u64, interrupts: Interrupts) -> Result<Reached> {
        if icount == self.icount {
            return Ok(Reached::Target);
        }
        self.try_advance(icount, interrupts).or_else(|error| {
            // The monitor may have failed because QEMU exited.
            match self.started.process.wait_after_monitor_failure()? {
                Some(status) => {
                    Ok(Reached::Exited(format!("{} ({status})", self.started.process.read_stderr())))
                }
                None => Err(error),
            }
        })
    }

    fn try_advance(&mut self, icount: u64, interrupts: Interrupts) -> Result<Reached> {
        self.qmp.events.clear();
        if icount < self.icount {
            self.qmp.command("replay-seek", json!({ "icount": icount }))?;
        } else {
            self.qmp.command("replay-break", json!({ "icount": icount }))?;
            self.qmp.command("cont", json!({}))?;
        }
        let mut stall = self.stall_detector();
        loop {
            if self.qmp.wait_for("STOP", POLL_INTERVAL)? {
                self.icount = self.qmp.icount()?;
                self.finish_disk_reads()?;
                if self.icount >= icount {
                    return Ok(Reached::Target);
                }
                // The guest powered off before reaching `icount`.
                return Ok(Reached::Stuck(self.icount));
            }
            self.discard_marks()?;
            if let Some(status) = self.started.process.try_wait()? {
                return Ok(Reached::Exited(format!("{} ({status})", self.started.process.read_stderr())));
            }
            let at = self.qmp.icount()?;
            let has_stalled = stall.check(at, self.started.process.ring.offset()?)?;
            if has_stalled || interrupts(at)? {
                self.has_stalled |= has_stalled;
                let _ = self.qmp.command("replay-delete-break", json!({}));
                let _ = self.qmp.command("stop", json!({}));
                self.icount = if has_stalled { at } else { self.qmp.icount()? };
                self.finish_disk_reads()?;
                return Ok(Reached::Stuck(self.icount));
            }
        }
    }

    fn stall_detector(&self) -> StallDetector {
        StallDetector::new(self.stall_timeout.clone(), self.started.process.stopwatch())
    }

    /// Asks QEMU for the icount, after something other than this type may have moved the guest.
    pub(crate) fn refresh(&mut self) -> Result<u64> {
        self.icount = self.qmp.icount()?;
        self.finish_disk_reads()?;
        self.qmp.events.clear();
        Ok(self.icount)
    }

    /// Waits for the reads of a stopped guest whose blocks the node is still fetching. They change the guest's RAM,
    /// and QEMU would save a state without them. It refuses to save only once it has queued their completions.
    fn finish_disk_reads(&mut self) -> Result<()> {
        let mut stopwatch = self.started.process.stopwatch();
        loop {
            let waiting = self.started.process.ring.waiting_disk_reads()?;
            if waiting.end == self.disk_reads {
                return Ok(());
            }
            ensure!(stopwatch.elapsed()? < DISK_READS_TIMEOUT, "QEMU does not finish reading its disks");
            self.ensure_running()?;
            std::thread::sleep(DISK_READS_POLL);
            if waiting.is_empty() {
                // The main loop has now handled these reads. In a qcow2 image, that may have started others.
                self.qmp.icount()?;
                self.disk_reads = waiting.end;
            }
        }
    }

    /// Starts QEMU's gdb server and connects to it, unless that has been done.
    pub(crate) fn connect_gdb_server(&mut self) -> Result<()> {
        if self.gdb.is_none() {
            let socket = self.started.scratch.path().join("gdb");
            let device =
                serde_json::to_string(&format!("unix:{},server=on,wait=off", socket_value(&socket)))?;
            let output = self.hmp(&format!("gdbserver {device}"))?;
            let stream = SocketPath::new(&socket).and_then(|short| UnixStream::connect(short.path()));
            self.gdb =
                Some(GdbLink::new(stream.with_context(|| format!("QEMU has no gdb server: {output}"))?));
            self.ask_gdb_server(b"qC")?;
            // Each further cluster of CPUs is a process, whose stops QEMU ignores until a debugger has attached to it.
            for process in 2..=self.turns.cpus {
                self.ask_gdb_server(format!("vAttach;{process:x}").as_bytes())?;
            }
        }
        Ok(())
    }

    /// Sends QEMU's gdb server a packet that does not resume the guest, and returns the reply.
    pub(crate) fn ask_gdb_server(&mut self, packet: &[u8]) -> Result<Vec<u8>> {
        self.send_to_gdb_server(packet)?;
        self.gdb_reply(&mut |_| Ok(false))
    }

    fn send_to_gdb_server(&mut self, packet: &[u8]) -> Result<()> {
        // QEMU 7.2 also reports the stops that the monitor has caused. The reply to `qC` marks the end of those.
        self.gdb_link()?.send(b"qC")?;
        while !self.gdb_reply(&mut |_| Ok(false))?.starts_with(b"QC") {}
        self.gdb_link()?.send(packet)
    }

    fn gdb_link(&mut self) -> Result<&mut GdbLink> {
        self.gdb.as_mut().context("QEMU's gdb server has not been started")
    }

    /// Sends QEMU's gdb server a packet that resumes the guest, and returns the reply once the guest has stopped.
    pub(crate) fn resume(&mut self, packet: &[u8], interrupts: Interrupts) -> Result<Vec<u8>> {
        self.send_to_gdb_server(packet)?;
        let reply = self.gdb_reply(interrupts)?;
        self.refresh()?;
        Ok(reply)
    }

    /// Runs until `cpu` has executed an instruction or entered a handler.
    pub(crate) fn step(&mut self, cpu: u32) -> Result<Vec<u8>> {
        self.select_thread('c', cpu)?;
        self.resume(b"s", &mut |_| Ok(false))
    }

    /// Makes the gdb server's later steps (`c`) or reads and writes (`g`) apply to `cpu`.
    pub(crate) fn select_thread(&mut self, purpose: char, cpu: u32) -> Result<()> {
        if self.turns.cpus > 1 {
            let reply = self.ask_gdb_server(format!("H{purpose}p0.{:x}", cpu + 1).as_bytes())?;
            ensure!(reply == b"OK", "QEMU's gdb server does not know CPU {cpu}");
        }
        Ok(())
    }

    /// Waits for the next packet of QEMU's gdb server. Interrupts the guest once `interrupts` returns true.
    /// Fails with [`Stalled`] if the guest neither stops nor makes progress.
    pub(crate) fn gdb_reply(&mut self, interrupts: Interrupts) -> Result<Vec<u8>> {
        let mut stall = self.stall_detector();
        let mut checked_at = Instant::now();
        loop {
            let icount = stall.icount().unwrap_or(self.icount);
            let gdb = self.gdb_link()?;
            match gdb.receive(GDB_POLL_INTERVAL)? {
                Some(Message::Packet(reply)) => return Ok(reply),
                Some(Message::Closed) => bail!("QEMU has ended: {}", self.started.process.read_stderr()),
                _ if interrupts(icount)? => gdb.interrupt()?,
                _ => {}
            }
            self.ensure_running()?;
            if checked_at.elapsed() >= POLL_INTERVAL {
                let icount = self.qmp.icount()?;
                if stall.check(icount, self.started.process.ring.offset()?)? {
                    bail!(Stalled(icount));
                }
                checked_at = Instant::now();
            }
        }
    }

    /// Fails if QEMU has exited or the task is cancelled. Call this regularly while waiting for something else.
    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        self.discard_marks()?;
        let process = &mut self.started.process;
        process.stopwatch().elapsed()?;
        match process.try_wait()? {
            Some(status) => bail!("QEMU ended ({status}): {}", process.read_stderr()),
            None => Ok(()),
        }
    }

    /// Discards the tap library's records of which thread read the log. They are not needed here, but QEMU
    /// would block if their ring buffer filled up.
    pub fn discard_marks(&mut self) -> Result<()> {
        self.started.process.ring.take_marks().map(drop)
    }

    /// Returns the selected CPU, or else the one that executes the next instruction.
    pub(crate) fn cpu(&self) -> u32 {
        self.selected.unwrap_or_else(|| self.turns.at(self.icount))
    }

    /// Returns [`Stepper::cpu`] if the guest has several.
    pub(crate) fn cpu_for_report(&self) -> Option<u32> {
        (self.turns.cpus > 1).then(|| self.cpu())
    }

    /// Returns the registers of [`Stepper::cpu`], as printed by QEMU.
    pub fn registers(&mut self) -> Result<String> {
        let all = self.all_registers()?;
        Ok(split_cpus(&all).get(self.cpu() as usize).context("QEMU does not have this CPU")?.to_string())
    }

    /// Returns the registers of all CPUs, as printed by QEMU.
    ///
    /// Reading the registers can change them: on RISC-V, QEMU sets the hypervisor's bits of `mideleg` after
    /// the first read. To compare two replays, read the registers of both at the same icounts.
    pub fn all_registers(&mut self) -> Result<String> {
        self.qmp.hmp("info registers -a")
    }

    /// Like [`Stepper::all_registers`], but never returns the first read, in which QEMU 7.2's `mideleg` differs from that of later releases.
    pub(crate) fn comparable_registers(&mut self) -> Result<String> {
        if !std::mem::replace(&mut self.has_read_registers, true) {
            self.all_registers()?;
        }
        self.all_registers()
    }

    /// Returns the disassembly of the instruction at the program counter, or an empty string if it is not
    /// available. `registers` is the current result of [`Stepper::registers`].
    pub fn instruction(&mut self, registers: &str) -> String {
        disassembly::at_pc(|command| self.hmp(command), find_pc(registers)).unwrap_or_default()
    }

    /// Saves the current state and splits it into blocks. Returns `None` if QEMU cannot save because async
    /// events are queued.
    pub fn capture(&mut self) -> Result<Option<Captured>> {
        self.save(|name, vm_state, disks| capture(&mut Tracker::default(), name, vm_state, disks))
    }

    /// Like [`Stepper::capture`], but also works at the icount of an event. The result cannot be restored.
    pub(crate) fn capture_for_comparison(&mut self) -> Result<Option<Captured>> {
        let captured = self.save(capture_for_comparison);
        self.has_failed |= !matches!(captured, Ok(Some(_)));
        captured
    }

    fn save(&mut self, read: fn(&str, &Path, &[PathBuf]) -> Result<Captured>) -> Result<Option<Captured>> {
        if self.saved == 0 {
            self.ensure_savable()?;
        }
        // Use a new name each time, because replacing a snapshot would wait for the guest's disk requests.
        self.saved += 1;
        let name = format!("heddle-{}", self.saved);
        if !self.try_save(&name)? {
            return Ok(None);
        }
        let vm_state = self.started.scratch.vm_state();
        // One of QEMU's threads has started a read only now, so the state lacks that request.
        if self.started.process.ring.waiting_disk_reads()?.end != self.disk_reads {
            return discard(&name, &vm_state).map(|()| None);
        }
        let overlays = &self.started.scratch.overlays;
        let mut captured = read(&name, &vm_state, overlays)?;
        captured.root.running_cpu = self.started.process.ring.running_cpu()?;
        discard(&name, &vm_state)?;
        Ok(Some(captured))
    }

    /// Makes QEMU save a snapshot for its own use. Returns false if it refuses because async events are queued.
    pub(crate) fn try_save(&mut self, name: &str) -> Result<bool> {
        self.finish_disk_reads()?;
        self.qmp.try_save(name)
    }

    /// Returns an error if QEMU cannot save this machine's state.
    pub fn ensure_savable(&mut self) -> Result<()> {
        let blocked = self.qmp.blocked_reasons()?;
        ensure!(
            blocked.is_empty(),
            "QEMU cannot save this machine's state: {}; gdb and snapshots need that, but queries and `heddle state` do not",
            blocked.join("; ")
        );
        Ok(())
    }

    /// Runs a human monitor (HMP) command and returns its output.
    pub fn hmp(&mut self, command: &str) -> Result<String> {
        self.qmp.hmp_on(self.cpu(), command).inspect_err(|_| self.has_failed = true)
    }

    /// Returns the guest's console output so far.
    pub fn console(&self) -> Result<Vec<u8>> {
        console(&self.started.scratch)
    }

    /// Returns the underlying QEMU process and its scratch directory.
    pub fn started(&mut self) -> &mut RunningReplay {
        &mut self.started
    }
}

/// Runs a replay, and passes one snapshot to `take` for each entry of `wanted`.
///
/// Each entry lists candidate icounts, which must be in ascending order and lie between two events. If QEMU
/// cannot save at a candidate because async events are queued, the next candidate is tried.
pub fn index(
    mut stepper: Stepper,
    wanted: &[Vec<u64>],
    has_float_flags: bool,
    is_cancelled: &dyn Fn() -> bool,
    mut take: impl FnMut(Captured) -> Result<()>,
) -> Result<()> {
    for alternatives in wanted {
        for icount in alternatives {
            if is_cancelled() {
                bail!("the task was cancelled");
            }
            if *icount <= stepper.icount {
                continue;
            }
            match stepper.advance(*icount)? {
                Reached::Target => {}
                // Saving changes the state of some devices, such as the e1000, which can stall the replay.
                // The snapshots taken so far are still valid.
                Reached::Stuck(at) if stepper.saved > 0 => {
                    tracing::warn!(
                        icount = at,
                        "the replay stalled after saving a snapshot; no more snapshots will be taken"
                    );
                    return Ok(());
                }
                Reached::Stuck(at) => {
                    bail!("the replay is stuck at icount {at}; run `heddle hunt` on the recording first")
                }
                Reached::Exited(output) => bail!("QEMU exited during the replay: {output}"),
            }
            if has_float_flags {
                stepper.qmp.store_float_flags()?;
            }
            if let Some(mut captured) = stepper.capture().context("cannot save the state")? {
                captured.root.has_float_flags = has_float_flags;
                take(captured)?;
                break;
            }
        }
    }
    Ok(())
}
