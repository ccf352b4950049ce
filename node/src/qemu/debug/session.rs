//! Relays between gdb and QEMU's gdb server, and lets gdb move through the whole recording.
//!
//! A QEMU can go back only to the snapshot from which it has started. When gdb needs an earlier instruction, the session
//! replaces that QEMU with one that starts at an earlier snapshot.
//!
//! QEMU's own backward search has three gaps, which the session fills:
//!
//! - It does not see a breakpoint at the previous instruction.
//! - If it finds nothing and has not started at power-on, it stops at the previous instruction as if that were a hit.
//! - It skips the last instruction before the snapshot that it saves when a debugger connects.
//!
//! QEMU does not always reload its state correctly. On boards that are known for that, and after a stall on any other, the
//! session starts a new QEMU for each backward move, and searches forwards.

use super::clusters::Clusters;
use super::threads::{Resumed, cpu_of, in_any_process, stopped_cpu, with_cpu, without_processes};
use super::{POLL, Replay, Replays, near_snapshot};
use crate::control::gdb_server::ProgressNotes;
use crate::qemu::gdb_link::{GdbLink, Message};
use crate::qemu::registers::parse_pc;
use crate::qemu::stepper::{Reached, Stalled};
use anyhow::{Result, bail};
use heddle_proto::{Body, QemuEvent};
use std::time::Duration;

const STOPPED: &[u8] = b"T05";
const INTERRUPTED: &[u8] = b"T02";
const AT_BEGINNING: &[u8] = b"T05replaylog:begin;";
const AT_END: &[u8] = b"T05replaylog:end;";
/// The starts of the packets that change how QEMU answers later packets.
const SETTINGS: [&[u8]; 3] = [b"qSupported", b"qXfer:features:read:target.xml:0,", b"Qqemu."];

/// The targets on which QEMU stops before a watched access instead of after it.
const STOPS_BEFORE_ACCESS: [&str; 7] = ["aarch64", "arm", "cris", "loongarch", "mips", "riscv", "xtensa"];
/// The number of stops after which a forward search skips half of the remaining instructions.
const STOPS_BEFORE_SKIP: u32 = 8;

/// The number of instructions after which a forward run looks for an interrupt, because a busy QEMU does not.
const SLICE_INSTRUCTIONS: u64 = 30_000_000;

/// The way in which gdb has ended a connection.
#[derive(PartialEq, Eq)]
pub(super) enum Farewell {
    Detached,
    Killed,
}

/// One connection of gdb.
pub(super) struct Session<'a> {
    replays: &'a Replays,
    replay: &'a mut Replay,
    gdb: GdbLink,
    /// The packets that a new QEMU must get.
    settings: Vec<Vec<u8>>,
    /// The breakpoints and watchpoints, as `TYPE,ADDRESS,LENGTH`. QEMU has them only while it runs for gdb.
    points: Vec<Vec<u8>>,
    /// Whether gdb has asked for an interrupt that no reply has reported yet.
    is_interrupted: bool,
    /// The only CPU in which gdb expects a backward move to stop.
    backward_cpu: Option<u32>,
    has_written: bool,
    clusters: Clusters,
    notes: ProgressNotes,
}

impl<'a> Session<'a> {
    pub(super) fn new(replays: &'a Replays, replay: &'a mut Replay, gdb: GdbLink) -> Session<'a> {
        Session {
            replays,
            replay,
            gdb,
            settings: vec![],
            points: vec![],
            is_interrupted: false,
            backward_cpu: None,
            has_written: false,
            clusters: Clusters::default(),
            notes: ProgressNotes::start(),
        }
    }

    /// Answers gdb until it leaves.
    pub(super) fn serve(mut self) -> Result<Farewell> {
        loop {
            self.replay.stepper.ensure_running()?;
            let packet = match self.gdb.receive(POLL)? {
                Some(Message::Packet(packet)) => packet,
                Some(Message::Closed) => return Ok(Farewell::Detached),
                // gdb steps through a source line with many short runs, and the next one must report the interrupt.
                message => {
                    self.is_interrupted |= message.is_some();
                    continue;
                }
            };
            self.gdb.acknowledge()?;
            let farewell = match &packet[..] {
                [b'D', ..] => Farewell::Detached,
                _ if packet == b"k" || packet.starts_with(b"vKill") => Farewell::Killed,
                _ => {
                    let reply = self.answer(&packet)?;
                    self.is_interrupted &= !reply.starts_with(INTERRUPTED);
                    self.gdb.send(&reply)?;
                    continue;
                }
            };
            self.gdb.send(b"OK")?;
            // gdb fails if it cannot acknowledge the reply, and closes the connection afterwards.
            self.gdb.receive(Duration::from_secs(2))?;
            return Ok(farewell);
        }
    }

    fn answer(&mut self, packet: &[u8]) -> Result<Vec<u8>> {
        let command = packet.strip_prefix(b"vCont;").unwrap_or(packet);
        match command {
            [b'b' | b'c' | b'C' | b's' | b'S', ..] => {
                let reply =
                    if self.is_interrupted { INTERRUPTED.into() } else { self.move_or_recover(command)? };
                self.name_thread(command, reply)
            }
            b"?" => self.relay(packet).and_then(|reply| self.name_thread(command, reply)),
            [b'Z', point @ ..] => {
                // QEMU decides whether it supports the point.
                let reply = self.replay.stepper.ask_gdb_server(packet)?;
                if reply == b"OK" {
                    self.replay.stepper.ask_gdb_server(&[b"z", point].concat())?;
                    self.points.push(point.into());
                }
                Ok(reply)
            }
            [b'z', point @ ..] => {
                self.points.retain(|known| known != point);
                Ok(b"OK".into())
            }
            _ if self.replay.stepper.turns.cpus > 1 => self.relay_for_threads(packet),
            _ => self.relay(packet),
        }
    }

    /// Passes on a packet for a guest with several CPUs.
    fn relay_for_threads(&mut self, packet: &[u8]) -> Result<Vec<u8>> {
        if packet.starts_with(b"qSupported") {
            return Ok(without_processes(&self.relay(&without_processes(packet))?));
        } else if packet.starts_with(b"qXfer:features:") {
            self.replay.stepper.select_thread('g', self.replay.stepper.cpu())?;
            self.clusters.describe(&mut self.replay.stepper)?;
        } else if let Some(thread) = packet.strip_prefix(b"Hc") {
            self.backward_cpu = cpu_of(&String::from_utf8_lossy(thread));
        }
        match self.clusters.renumber(&mut self.replay.stepper, packet)? {
            Ok(packet) => self.relay(&in_any_process(&packet)),
            Err(reply) => Ok(reply.into()),
        }
    }

    /// Names the CPU that has caused a stop in the reply to `command`, and selects that CPU, as gdb then expects.
    fn name_thread(&mut self, command: &[u8], reply: Vec<u8>) -> Result<Vec<u8>> {
        if self.replay.stepper.turns.cpus == 1 || !reply.starts_with(b"T") {
            return Ok(reply);
        }
        let running = self.replay.stepper.cpu();
        let has_hit = reply.starts_with(STOPPED) && reply != AT_BEGINNING;
        let cpu = match command {
            b"bc" if has_hit => self.found_cpu()?,
            [b'b', ..] if !has_hit => self.backward_cpu.unwrap_or(running),
            [b'b' | b'?', ..] => running,
            _ => stopped_cpu(&reply)
                .filter(|_| has_hit)
                .or(Resumed::from_actions(command).cpu)
                .unwrap_or(running),
        };
        self.replay.stepper.select_thread('g', cpu)?;
        Ok(with_cpu(&reply, cpu))
    }

    /// Returns the CPU that has caused the stop of a backward search, which ends after a watched access.
    fn found_cpu(&mut self) -> Result<u32> {
        let icount = self.icount().saturating_sub(u64::from(!self.is_at_breakpoint()?));
        Ok(self.replay.stepper.turns.at(icount))
    }

    /// Passes on a packet that does not move the guest.
    fn relay(&mut self, packet: &[u8]) -> Result<Vec<u8>> {
        if SETTINGS.iter().any(|start| packet.starts_with(start)) {
            self.settings.retain(|known| known != packet);
            self.settings.push(packet.into());
        }
        if matches!(packet, [b'M' | b'X' | b'G' | b'P', ..])
            && !std::mem::replace(&mut self.has_written, true)
        {
            (self.replays.options.notify)(
                "gdb has changed the guest, which may no longer follow the recording; going backwards undoes that",
            );
        }
        let mut reply = self.replay.stepper.ask_gdb_server(packet)?;
        // The output of a `monitor` command precedes the reply.
        while packet.starts_with(b"qRcmd") && reply.starts_with(b"O") && reply != b"OK" {
            self.gdb.send(&reply)?;
            reply = self.replay.stepper.gdb_reply(&mut |_| Ok(false))?;
        }
        Ok(reply)
    }

    /// Moves the guest. If QEMU stalls, starts again with a new one.
    fn move_or_recover(&mut self, command: &[u8]) -> Result<Vec<u8>> {
        // A `monitor` command may have moved the guest.
        let here = self.replay.stepper.refresh()?;
        self.notes = ProgressNotes::start();
        loop {
            let stall = match self.move_guest(command, here) {
                Err(error) if error.is::<Stalled>() => error,
                result => return result,
            };
            // Saving changes the state of some devices, so suspect the temporary snapshots first.
            let has_saved = self.replay.has_saved && self.replays.can_save.replace(false);
            let may_be_reload = has_saved || self.replays.can_reload.replace(false);
            let next = if may_be_reload { "trying a slower way" } else { "staying at the previous position" };
            (self.replays.options.notify)(&format!("{stall}; {next}"));
            self.replace(self.replays.restart(self.replay, here)?)?;
            if !may_be_reload {
                return Ok(INTERRUPTED.into());
            }
        }
    }

    fn move_guest(&mut self, command: &[u8], here: u64) -> Result<Vec<u8>> {
        // After an interrupted search, QEMU ignores all breakpoints until it has completed a backward step.
        if std::mem::take(&mut self.replay.is_searching) {
            self.seek(here.max(self.start() + 1))?;
            self.replay.stepper.resume(b"bs", &mut |_| Ok(false))?;
            self.seek(here)?;
        }
        match (command, self.backward_cpu) {
            (b"bc" | b"bs", Some(cpu)) => self.run_cpu_backward(command == b"bs", cpu),
            (b"bc", None) => self.continue_backward(),
            (b"bs", None) => self.step_backward(),
            ([b'b', ..], _) => Ok(vec![]),
            _ => self.run_forward(matches!(command, [b's' | b'S', ..]), Resumed::from_actions(command)),
        }
    }

    /// Goes backwards without stopping in the turns of CPUs other than `cpu`.
    fn run_cpu_backward(&mut self, is_step: bool, cpu: u32) -> Result<Vec<u8>> {
        // The search has covered every stop from `searched` on, and every instruction of `cpu` from `limit` on.
        let mut searched = self.icount();
        let mut limit = searched;
        loop {
            let Some(last) = self.replay.stepper.turns.last_of(cpu, self.start()..limit) else {
                if self.start() <= self.replays.first_icount {
                    self.seek(self.start())?;
                    return Ok(AT_BEGINNING.into());
                } else if self.check_interrupt()? {
                    return Ok(INTERRUPTED.into());
                }
                limit = self.start();
                self.start_earlier(0)?;
                continue;
            };
            if is_step {
                let is_previous = last + 1 == self.icount();
                return if is_previous {
                    self.step_backward()
                } else {
                    self.seek(last).map(|()| STOPPED.into())
                };
            }
            // The stop for an access by the last instruction is at the next one.
            self.seek(searched.min(last + 2))?;
            let reply = self.continue_backward()?;
            if reply == AT_BEGINNING || !reply.starts_with(STOPPED) || self.found_cpu()? == cpu {
                return Ok(reply);
            }
            searched = self.icount();
            limit = searched;
        }
    }

    fn run_forward(&mut self, is_step: bool, Resumed { cpu, is_alone }: Resumed) -> Result<Vec<u8>> {
        let end = self.replay.span.to.icount;
        loop {
            // The other CPUs must run as recorded, even if gdb has not resumed them.
            let turn = cpu.map(|cpu| self.replay.stepper.turns.next_of(cpu, self.icount()).unwrap_or(end));
            match turn.filter(|turn| *turn > self.icount()) {
                Some(turn) if is_alone => self.seek_or_interrupt(turn)?,
                Some(turn) if is_step => {
                    let reply = self.run_until(turn)?;
                    if reply.starts_with(STOPPED) {
                        return Ok(reply);
                    }
                }
                _ => {}
            }
            if self.icount() >= end {
                return Ok(AT_END.into());
            } else if self.is_interrupted {
                return Ok(INTERRUPTED.into());
            } else if is_step {
                return self.step(|_| true);
            }
            let reply = self.run_until(end)?;
            if reply.starts_with(INTERRUPTED) && self.icount() >= end {
                return Ok(AT_END.into());
            } else if !is_alone || !reply.starts_with(STOPPED) || stopped_cpu(&reply) == cpu {
                return Ok(reply);
            }
        }
    }

    /// Steps the CPU whose turn it is, with the chosen points.
    fn step(&mut self, is_chosen: impl Fn(&[u8]) -> bool) -> Result<Vec<u8>> {
        self.replay.stepper.select_thread('c', self.replay.stepper.cpu())?;
        self.run(b"s", is_chosen)
    }

    /// Runs forwards until the guest stops, gdb interrupts it, or it reaches icount `limit`.
    fn run_until(&mut self, limit: u64) -> Result<Vec<u8>> {
        loop {
            let pause = limit.min(self.icount() + SLICE_INSTRUCTIONS);
            self.replay.stepper.hmp(&format!("replay_break {pause}"))?;
            let reply = self.run(b"c", |_| true)?;
            self.replay.stepper.hmp("replay_delete_break")?;
            if !reply.starts_with(INTERRUPTED) || self.icount() >= limit || self.check_interrupt()? {
                return Ok(reply);
            }
        }
    }

    fn check_interrupt(&mut self) -> Result<bool> {
        let icount = self.icount();
        poll_gdb(&mut self.gdb, &mut self.notes, &mut self.is_interrupted, icount)
    }

    /// Moves to the instruction that faults at the current icount, if the guest is past that fault. Such an instruction
    /// shares its icount with the start of the handler. Returns whether the guest has moved.
    fn undo_fault(&mut self) -> Result<bool> {
        let here = self.icount();
        let events = &self.replay.span.events;
        let mut now = events[events.partition_point(|event| event.icount < here)..]
            .iter()
            .take_while(|event| event.icount == here);
        if here <= self.start() || !now.any(|event| event.body == Body::Qemu(QemuEvent::Exception)) {
            return Ok(false);
        }
        let pc = self.pc()?;
        self.seek(here - 1)?;
        self.step(|_| false)?;
        Ok(self.pc()? != pc)
    }

    fn pc(&mut self) -> Result<u64> {
        Ok(parse_pc(&self.replay.stepper.registers()?))
    }

    fn is_at_breakpoint(&mut self) -> Result<bool> {
        let pc = format!("{:x}", self.pc()?);
        let is_at_pc = |point: &[u8]| point.split(|byte| *byte == b',').nth(1) == Some(pc.as_bytes());
        Ok(self.points.iter().any(|point| !is_watchpoint(point) && is_at_pc(point)))
    }

    fn step_backward(&mut self) -> Result<Vec<u8>> {
        let here = self.icount();
        if here <= self.replays.first_icount {
            return Ok(AT_BEGINNING.into());
        }
        if self.undo_fault()? {
            return Ok(STOPPED.into());
        }
        if here <= self.start() {
            self.start_earlier(here - 1)?;
        } else if self.replays.can_reload.get() {
            self.save_near()?;
            return if self.is_interrupted { Ok(INTERRUPTED.into()) } else { self.search(b"bs") };
        }
        self.seek(here - 1)?;
        Ok(STOPPED.into())
    }

    /// Saves a temporary snapshot shortly before the current position, unless QEMU has one there.
    fn save_near(&mut self) -> Result<()> {
        if !self.replays.can_save.get() {
            return Ok(());
        }
        let here = self.icount();
        let saved = [self.replay.saved_at, self.replay.near].into_iter().flatten();
        let base = saved.filter(|icount| *icount < here).fold(self.start(), u64::max);
        for icount in near_snapshot::candidates(&self.replay.span, base, here) {
            self.seek_or_interrupt(icount)?;
            if self.is_interrupted {
                return Ok(());
            }
            match near_snapshot::save(&mut self.replay.stepper) {
                Ok(false) => continue,
                Ok(true) => {
                    self.replay.has_saved = true;
                    let old = self.replay.near.replace(icount);
                    old.map_or(Ok(()), |old| near_snapshot::delete(&mut self.replay.stepper, old))?;
                }
                Err(error) => {
                    self.replays.can_save.set(false);
                    (self.replays.options.notify)(&format!("{error:#}; backward steps will be slower"));
                }
            }
            break;
        }
        self.seek(here)
    }

    fn continue_backward(&mut self) -> Result<Vec<u8>> {
        let has_breakpoints = self.points.iter().any(|point| !is_watchpoint(point));
        if has_breakpoints && self.undo_fault()? && self.is_at_breakpoint()? {
            return Ok(STOPPED.into());
        }
        let reply = self.search_all_spans()?;
        if has_breakpoints && reply.starts_with(STOPPED) && !self.is_at_breakpoint()? {
            // The breakpoint may be on either side of a trap at this icount.
            self.replay.stepper.take_traps()?;
            if !self.is_at_breakpoint()? {
                self.undo_fault()?;
            }
        }
        Ok(reply)
    }

    fn search_all_spans(&mut self) -> Result<Vec<u8>> {
        // The search has covered every stop at or after this icount.
        let mut searched = self.icount();
        loop {
            if searched > self.start() + 1
                && let Some(reply) = self.find_stop_before(searched)?
            {
                return Ok(reply);
            }
            if self.start() <= self.replays.first_icount {
                self.seek(self.start())?;
                return Ok(AT_BEGINNING.into());
            }
            if self.check_interrupt()? {
                return Ok(INTERRUPTED.into());
            }
            searched = searched.min(self.start() + 1);
            self.start_earlier(if self.replays.can_reload.get() { searched.saturating_sub(2) } else { 0 })?;
        }
    }

    /// Moves to the last stop before icount `limit` that the current QEMU can reach. Returns `None` if there is none.
    fn find_stop_before(&mut self, limit: u64) -> Result<Option<Vec<u8>>> {
        if !self.replays.can_reload.get() {
            return self.search_forwards(self.start(), limit);
        }
        let previous = limit - 1;
        // Going back to the previous instruction takes a replay, so it is put off if QEMU's search may suffice.
        let checks_first = self.icount() < previous || self.points.iter().any(|point| !is_watchpoint(point));
        if checks_first && self.stops_at(previous)? {
            return Ok(Some(STOPPED.into()));
        }
        if let Some(near) = self.replay.near.filter(|near| *near < limit) {
            // QEMU aborts later if a watchpoint triggers at the icount at which a forward run must pause.
            let can_search = !self.points.iter().any(|point| is_watchpoint(point));
            if can_search && let Some(reply) = self.search_forwards(near, limit)? {
                return Ok(Some(reply));
            }
            // QEMU's search would skip the instruction before this snapshot.
            self.seek(near)?;
            near_snapshot::delete(&mut self.replay.stepper, near)?;
            self.replay.near = None;
        }
        self.seek(limit)?;
        let reply = self.search(b"bc")?;
        let found = self.icount();
        if !reply.starts_with(STOPPED) {
            return Ok(Some(reply));
        }
        if let Some(saved) = self.replay.saved_at.take_if(|saved| found < *saved && *saved < limit) {
            self.replay.stepper.hmp("delvm start_debugging")?;
            return self.find_stop_before(saved + 1);
        }
        let is_hit = if found == previous { !checks_first && self.stops_at(previous)? } else { found > 0 };
        Ok(is_hit.then_some(reply))
    }

    /// Like [`Session::find_stop_before`], but only runs forwards from icount `from`.
    fn search_forwards(&mut self, mut from: u64, mut limit: u64) -> Result<Option<Vec<u8>>> {
        let mut last = None;
        loop {
            self.seek(from)?;
            // The icount up to which the last skip has gone, if no stop has followed it.
            let mut skipped_to = None;
            let mut stops = 0;
            while self.icount() < limit {
                let reply = self.run_until(limit)?;
                let here = self.icount();
                if self.is_interrupted {
                    return Ok(Some(INTERRUPTED.into()));
                } else if !reply.starts_with(STOPPED) || here >= limit {
                    break;
                }
                let is_watched = reports_watchpoint(&reply);
                let is_before =
                    STOPS_BEFORE_ACCESS.iter().any(|target| self.replays.build.arch.starts_with(target));
                let stop = here + u64::from(is_watched && is_before);
                if stop >= limit {
                    break;
                }
                last = Some(stop);
                skipped_to = None;
                from = if is_watched { stop } else { here + 1 };
                stops += 1;
                if stops % STOPS_BEFORE_SKIP == 0 && from + 2 < limit {
                    skipped_to = Some(from.midpoint(limit));
                }
                self.seek(skipped_to.unwrap_or(from))?;
            }
            let Some(skipped_to) = skipped_to else { break };
            limit = skipped_to + 1;
        }
        last.map(|last| self.seek(last).map(|()| STOPPED.into())).transpose()
    }

    /// Moves to `icount`, and returns whether a breakpoint is there or the instruction before it triggers a watchpoint.
    fn stops_at(&mut self, icount: u64) -> Result<bool> {
        let mut is_watched = false;
        if self.points.iter().any(|point| is_watchpoint(point)) {
            self.seek(icount - 1)?;
            is_watched = reports_watchpoint(&self.step(is_watchpoint)?);
        }
        self.seek(icount)?;
        Ok(is_watched || self.is_at_breakpoint()?)
    }

    /// Lets QEMU go backwards.
    fn search(&mut self, packet: &[u8]) -> Result<Vec<u8>> {
        let reply = self.run(packet, |_| packet == b"bc")?;
        self.replay.is_searching = reply.starts_with(INTERRUPTED);
        Ok(reply)
    }

    /// Resumes the guest with the chosen points, and returns QEMU's reply once it has stopped.
    fn run(&mut self, packet: &[u8], is_chosen: impl Fn(&[u8]) -> bool) -> Result<Vec<u8>> {
        let Session { replay: Replay { stepper, .. }, gdb, points, is_interrupted, notes, .. } = self;
        let points = Vec::from_iter(points.iter().filter(|point| is_chosen(point)));
        for point in &points {
            stepper.ask_gdb_server(&[b"Z", &point[..]].concat())?;
        }
        let reply = stepper.resume(packet, &mut |icount| poll_gdb(gdb, notes, is_interrupted, icount))?;
        for point in &points {
            stepper.ask_gdb_server(&[b"z", &point[..]].concat())?;
        }
        Ok(reply)
    }

    fn seek(&mut self, icount: u64) -> Result<()> {
        if icount < self.icount() && !self.replays.can_reload.get() {
            return self.replace(self.replays.restart(self.replay, icount)?);
        }
        ensure_reached(self.replay.stepper.seek(icount, &mut |_| Ok(false))?, icount)
    }

    /// Moves to `icount` with the current QEMU, unless gdb interrupts that.
    fn seek_or_interrupt(&mut self, icount: u64) -> Result<()> {
        let Session { replay: Replay { stepper, .. }, gdb, is_interrupted, notes, .. } = self;
        let reached = stepper.seek(icount, &mut |icount| poll_gdb(gdb, notes, is_interrupted, icount))?;
        if *is_interrupted { Ok(()) } else { ensure_reached(reached, icount) }
    }

    /// Replaces QEMU with one that starts at an earlier snapshot, and replays up to `icount`.
    fn start_earlier(&mut self, icount: u64) -> Result<()> {
        self.replace(self.replays.start_before(self.start(), icount)?)
    }

    fn replace(&mut self, replay: Replay) -> Result<()> {
        *self.replay = replay;
        for packet in &self.settings {
            self.replay.stepper.ask_gdb_server(packet)?;
        }
        Ok(())
    }

    /// Returns the icount at which the current QEMU has started.
    fn start(&self) -> u64 {
        self.replay.span.from.icount
    }

    fn icount(&self) -> u64 {
        self.replay.stepper.icount
    }
}

/// Shows gdb the progress if that is due, and returns whether gdb has asked for an interrupt.
fn poll_gdb(
    gdb: &mut GdbLink,
    notes: &mut ProgressNotes,
    is_interrupted: &mut bool,
    icount: u64,
) -> Result<bool> {
    notes.due(icount).map_or(Ok(()), |note| gdb.send(&note))?;
    *is_interrupted |= gdb.receive(Duration::from_micros(1))?.is_some();
    Ok(*is_interrupted)
}

fn ensure_reached(reached: Reached, icount: u64) -> Result<()> {
    match reached {
        Reached::Target => Ok(()),
        Reached::Stuck(at) => bail!(Stalled(at)),
        Reached::Exited(output) => bail!("QEMU ended before icount {icount}: {output}"),
    }
}

fn is_watchpoint(point: &[u8]) -> bool {
    !matches!(point, [b'0' | b'1', ..])
}

fn reports_watchpoint(reply: &[u8]) -> bool {
    reply.windows(6).any(|text| text == b"watch:")
}
