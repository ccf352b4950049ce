//! The node's side of the ring file through which the tap passes on QEMU's log. See `ring/layout.rs` for
//! the file's layout.
//!
//! QEMU maps the file into memory, and the node accesses the same pages with ordinary reads and writes. The
//! data therefore survives if QEMU is killed, and a restarted node can recover the events that it had not
//! consumed.

mod layout;

pub(super) use layout::{ENTROPY, MEMORY_TAGS, MONITOR_STDIN, NVME, SHARED_FOLDERS, VIRTIO_STDIN};
pub use layout::{Freeze, Semihosting, Stage, TapMode};

use crate::error::Unsupported;
use anyhow::{Context, Result, ensure};
use heddle_proto::qemu::RoleSource;
use heddle_proto::{Position, Role};
use heddle_qemu::feed::Pin;
use heddle_qemu::log::{Dialect, HEADER_BYTES};
use heddle_qemu::roles::Thread;
use layout::{Header, MAGIC, PROGRAM_BYTES, REPORT_BYTES, REPORT_END, REPORT_ICOUNT, VERSION};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::mem::offset_of;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The tap's shared library, which is built with this crate and embedded in it.
const TAP: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libheddle_tap.so"));
const PAGE: u64 = layout::PAGE as u64;
/// The capacity of the ring buffer for log bytes. It holds several seconds of log even at the highest logging
/// rate, so that QEMU does not have to wait for the node to read it.
const BYTES: u64 = 32 << 20;
/// The capacity of the mark ring, in marks. A mark is 8 bytes that record which thread accesses the log from
/// a given offset onwards.
const MARKS: u64 = 1 << 20;
/// The size of the largest record of a guest's output.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// The number that identifies each log format in the header, in the order of [`Dialect::ALL`]. A later format has its own.
const DIALECTS: [u64; 4] = [7, 10, 110, 111];

/// Returns the offset in the file of a field of the [`Header`].
macro_rules! at {
    ($field:ident) => {
        offset_of!(Header, $field) as u64
    };
}

pub(super) mod disks;
mod guest;

/// The monitor commands that were used while recording. `tap/monitor.rs` assigns the bits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MonitorCommands(u64);

impl MonitorCommands {
    /// Returns whether the user has sent `quit`, which the node must carry out.
    pub(crate) fn wants_quit(self) -> bool {
        self.0 & 1 != 0
    }

    /// Returns the commands that have changed the guest in a way that a replay does not repeat.
    pub(crate) fn unreplayable(self) -> impl Iterator<Item = &'static str> {
        let names =
            ["system_reset", "system_powerdown", "nmi", "device_add", "device_del", "set_link", "loadvm"];
        (1..).zip(names).filter(move |(bit, _)| self.0 >> bit & 1 != 0).map(|(_, name)| name)
    }
}

/// A record of a replaying guest's output.
#[derive(Debug)]
pub(crate) struct Report {
    /// The offset up to which QEMU had read the log.
    pub(crate) offset: u64,
    /// The icount, if the record is that of a device's action.
    pub(crate) icount: u64,
    /// An encoded [`heddle_proto::event::output::Output`].
    pub(crate) record: Vec<u8>,
}

/// The node's handle on a ring file. It takes the log from a recording QEMU, observes a replaying QEMU, or feeds a
/// growing log to one.
///
/// Invariants:
/// - Log offsets and mark counts are absolute. They are reduced modulo a ring's capacity only to access it.
/// - The tap publishes a byte's mark before the byte. Marks that are taken after [`Ring::read`] therefore cover
///   all bytes that it returned.
/// - While recording, the bytes from the consumed offset on are never overwritten: the tap blocks, and [`Ring::push`]
///   accepts only what fits. The caller releases bytes only once their events are in the outbox, so a crash of the
///   node loses none.
/// - The consumed offset and its position change in one write, so crash recovery sees a matching pair.
/// - The tap blocks instead of overwriting a mark that has not been taken, so the caller must keep taking marks, even
///   if it does not need them.
/// - [`Ring::feed`] writes nothing more than half a ring beyond QEMU's offset, so QEMU can seek backwards.
/// - QEMU can write to the whole file, so a length that comes from the header is checked before it is allocated.
#[derive(Debug)]
pub struct Ring {
    file: File,
    path: PathBuf,
    /// The log offset before which the bytes have been released.
    consumed: u64,
    /// The number of marks that [`Ring::take_marks`] has returned.
    marks_consumed: u64,
    /// The log offset up to which [`Ring::feed`] has written.
    fed: u64,
    /// The pins of the bytes from `fed` on.
    unfed_pins: VecDeque<Pin>,
    /// The start of a record whose other entries have not been taken from the mark ring.
    record: Vec<u8>,
    /// The icount of the latest action.
    action_icount: u64,
}

/// Writes the tap's shared library into `dir`, and returns its entry for `LD_PRELOAD`. That variable cannot hold a space
/// or a colon, so the entry is relative to `dir` if the path has one.
pub fn write_tap(dir: &Path) -> Result<PathBuf> {
    const NAME: &str = "libheddle_tap.so";
    let path = dir.join(NAME);
    std::fs::write(&path, TAP).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(if path.to_string_lossy().contains([' ', ':']) { Path::new(".").join(NAME) } else { path })
}

impl Ring {
    /// Creates a ring file at `path`, which must not exist.
    pub fn create(path: &Path, mode: TapMode, dialect: Dialect) -> Result<Ring> {
        let context = || format!("cannot create {}", path.display());
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).open(path).with_context(context)?;
        let bytes = if mode == TapMode::Replay { 0 } else { BYTES };
        let length = PAGE + bytes + MARKS * 8;
        file.set_len(length).with_context(context)?;
        // QEMU maps the file, and would die of SIGBUS if the disk filled up before it first wrote to a page.
        if mode == TapMode::Record
            && let Err(error @ (Errno::NOSPC | Errno::DQUOT)) =
                fallocate(&file, FallocateFlags::empty(), 0, length)
        {
            return Err(error).with_context(context);
        }
        let mut head = [0; offset_of!(Header, node_pid) + 8];
        head[..4].copy_from_slice(&MAGIC);
        head[offset_of!(Header, version)..][..4].copy_from_slice(&VERSION.to_ne_bytes());
        head[offset_of!(Header, mode)..][..4].copy_from_slice(&(mode as u32).to_ne_bytes());
        head[offset_of!(Header, byte_capacity)..][..8].copy_from_slice(&bytes.to_ne_bytes());
        head[offset_of!(Header, mark_capacity)..][..8].copy_from_slice(&MARKS.to_ne_bytes());
        head[offset_of!(Header, node_pid)..][..8]
            .copy_from_slice(&u64::from(std::process::id()).to_ne_bytes());
        file.write_all_at(&head, 0).with_context(context)?;
        let number = Dialect::ALL
            .iter()
            .position(|known| *known == dialect)
            .map_or(dialect.version().into(), |at| DIALECTS[at]);
        file.write_all_at(&number.to_ne_bytes(), at!(dialect)).with_context(context)?;
        Ok(Ring::at_start(file, path))
    }

    fn at_start(file: File, path: &Path) -> Ring {
        Ring {
            file,
            path: path.into(),
            consumed: 0,
            marks_consumed: 0,
            fed: 0,
            unfed_pins: VecDeque::new(),
            record: vec![],
            action_icount: 0,
        }
    }

    /// Opens a ring file that a crashed node left behind.
    pub fn open(path: &Path) -> Result<Ring> {
        let context = || format!("cannot open {}", path.display());
        let file = OpenOptions::new().read(true).write(true).open(path).with_context(context)?;
        let mut head = [0; 8];
        file.read_exact_at(&mut head, 0).with_context(context)?;
        let version = u32::from_ne_bytes(head[offset_of!(Header, version)..].try_into().expect("4 bytes"));
        ensure!(head[..4] == MAGIC && version == VERSION, "{} is not a version 1 ring file", path.display());
        let mut ring = Ring::at_start(file, path);
        ring.consumed = ring.read_u64(at!(consumed))?;
        ring.marks_consumed = ring.read_u64(at!(marks_consumed))?;
        let bytes = ring.read_u64(at!(byte_capacity))?;
        let marks = ring.read_u64(at!(mark_capacity))?;
        ensure!(bytes == BYTES && marks == MARKS, "{} has an unexpected ring capacity", path.display());
        Ok(ring)
    }

    /// Returns a second handle, which must not be used to read or feed the log.
    pub(crate) fn try_clone(&self) -> Result<Ring> {
        let file =
            self.file.try_clone().with_context(|| format!("cannot duplicate {}", self.path.display()))?;
        Ok(Ring { file, path: self.path.clone(), unfed_pins: VecDeque::new(), record: vec![], ..*self })
    }

    /// Returns the path of the ring file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn read_u64(&self, at: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.file
            .read_exact_at(&mut bytes, at)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(u64::from_ne_bytes(bytes))
    }

    fn set(&self, at: u64, value: u64) -> Result<()> {
        let bytes = value.to_ne_bytes();
        self.file.write_all_at(&bytes, at).with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Returns the tap's current stage.
    pub fn stage(&self) -> Result<Stage> {
        let mut bytes = [0; 4];
        self.file
            .read_exact_at(&mut bytes, at!(stage))
            .context("cannot read the ring buffer shared with QEMU")?;
        Ok(match u32::from_ne_bytes(bytes) {
            0 => Stage::NotLoaded,
            1 => Stage::Loaded,
            2 => Stage::Open,
            _ => Stage::Closed,
        })
    }

    /// Returns the path of the last executable that loaded the tap. This identifies the real QEMU behind a
    /// wrapper script.
    pub fn program(&self) -> Result<PathBuf> {
        let mut bytes = [0; PROGRAM_BYTES];
        self.file
            .read_exact_at(&mut bytes, at!(program))
            .context("cannot read the ring buffer shared with QEMU")?;
        let len = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
        Ok(PathBuf::from(String::from_utf8_lossy(&bytes[..len]).into_owned()))
    }

    /// Returns the log offset up to which QEMU has written (when recording) or read (when replaying).
    pub fn offset(&self) -> Result<u64> {
        self.read_u64(at!(log_offset))
    }

    /// Returns whether a recording QEMU is about to block, or has blocked, for lack of space in the ring.
    pub(crate) fn is_nearly_full(&self) -> Result<bool> {
        Ok(self.offset()?.saturating_sub(self.consumed) > BYTES - (64 << 10))
    }

    /// Returns the log offset up to which the node has consumed the bytes.
    pub fn consumed(&self) -> u64 {
        self.consumed
    }

    /// Returns the log bytes from offset `from` onwards, excluding any that have already been released.
    pub fn read(&mut self, from: u64) -> Result<Vec<u8>> {
        if self.consumed == 0 {
            // The log's header is not in the ring, so the tap may have set the consumed offset to the end of
            // that header. Read the offset from the file.
            self.consumed = self.read_u64(at!(consumed))?;
        }
        let from = from.max(self.consumed);
        let end = self.offset()?;
        ensure!(end.saturating_sub(self.consumed) <= BYTES, "{} is damaged", self.path.display());
        let mut bytes = vec![0; end.saturating_sub(from) as usize];
        let mut done = 0;
        while done < bytes.len() {
            let at = (from + done as u64) % BYTES;
            let len = (bytes.len() - done).min((BYTES - at) as usize);
            self.file
                .read_exact_at(&mut bytes[done..done + len], PAGE + at)
                .context("cannot read the ring buffer shared with QEMU")?;
            done += len;
        }
        Ok(bytes)
    }

    /// Appends log bytes on behalf of a QEMU without the tap. Returns the number of bytes that fit into the
    /// ring.
    pub fn push(&mut self, bytes: &[u8]) -> Result<usize> {
        let written = self.offset()?.max(HEADER_BYTES);
        let used = written.checked_sub(self.consumed.max(HEADER_BYTES)).filter(|used| *used <= BYTES);
        // No real log is long enough to overflow its offsets, so an overflow means that the file is damaged.
        let used = used.filter(|_| written.checked_add(BYTES).is_some());
        let free = BYTES - used.with_context(|| format!("{} is damaged", self.path.display()))?;
        let bytes = &bytes[..bytes.len().min(free as usize)];
        self.write_bytes(PAGE, written, bytes)?;
        self.set(at!(log_offset), written + bytes.len() as u64)?;
        Ok(bytes.len())
    }

    /// Appends bytes to the log that QEMU reads in [`TapMode::Follow`]. Returns the number of bytes that fit.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<usize> {
        // Half of the ring keeps bytes that QEMU has read, because it seeks backwards when it loads a state.
        let free = (BYTES / 2).saturating_sub(self.fed.saturating_sub(self.offset()?));
        let bytes = &bytes[..bytes.len().min(free as usize)];
        let end = self.fed + bytes.len() as u64;
        let pins = self.unfed_pins.drain(..self.unfed_pins.partition_point(|pin| pin.offset < end));
        let table = pin_table(self.fed..end, pins);
        self.write_bytes(PAGE + BYTES + MARKS * 8, self.fed, &table)?;
        self.write_bytes(PAGE, self.fed, bytes)?;
        self.fed = end;
        self.set(at!(fed), self.fed)?;
        Ok(bytes.len())
    }

    /// Appends the table of pins to the file. QEMU must not have started. A growing log gets its pins from [`Ring::add_pins`].
    pub(super) fn create_pins(&self, mode: TapMode, pins: &[Pin]) -> Result<()> {
        let context = || format!("cannot write {}", self.path.display());
        let start = self.file.metadata().with_context(context)?.len();
        let capacity =
            if mode == TapMode::Follow { BYTES } else { pins.last().map_or(0, |last| last.offset + 1) };
        self.file.set_len(start + capacity).with_context(context)?;
        // Pages without a pin, such as those of large replies, take no space.
        for near in pins.chunk_by(|a, b| a.offset / PAGE == b.offset / PAGE) {
            let table = pin_table(near[0].offset..near[near.len() - 1].offset + 1, near.iter().copied());
            self.file.write_all_at(&table, start + near[0].offset).with_context(context)?;
        }
        self.set(at!(pin_capacity), capacity)
    }

    /// Adds the pins of bytes that have not been passed to [`Ring::feed`] yet.
    pub(crate) fn add_pins(&mut self, pins: &[Pin]) {
        self.unfed_pins.extend(pins);
    }

    /// Returns whether the tap keeps each thread from passing the other's checkpoints. It decides before QEMU reads an event.
    pub(crate) fn enforces_roles(&self) -> Result<bool> {
        Ok(self.read_u64(at!(enforces_roles))? != 0)
    }

    /// Tells the tap how many ranges the node has written to the file of holds in [`TapMode::Follow`].
    pub fn set_holds_listed(&self, count: u64) -> Result<()> {
        self.set(at!(holds_listed), count)
    }

    /// Writes to the ring of [`BYTES`] bytes that lies at `start` in the file.
    fn write_bytes(&self, start: u64, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let at = (offset + done as u64) % BYTES;
            let len = (bytes.len() - done).min((BYTES - at) as usize);
            self.file
                .write_all_at(&bytes[done..done + len], start + at)
                .context("cannot write the ring buffer shared with QEMU")?;
            done += len;
        }
        Ok(())
    }

    /// Freezes or unfreezes QEMU's monotonic clock. A freeze starts with [`Freeze::Soon`].
    pub fn freeze_clock(&self, freeze: Freeze) -> Result<()> {
        if freeze == Freeze::Soon {
            self.set(at!(frozen_at), 0)?;
        }
        self.set(at!(freezes_clock), freeze as u64)
    }

    /// Returns the time at which the clock is frozen, in nanoseconds, or `None` if QEMU has not read the
    /// clock since the freeze.
    pub fn frozen_at(&self) -> Result<Option<u64>> {
        Ok(Some(self.read_u64(at!(frozen_at))?).filter(|limit| *limit != 0))
    }

    /// Returns whether the tap library prevents timers from firing while the guest is paused.
    pub fn holds_timers(&self) -> Result<bool> {
        Ok(self.read_u64(at!(holds_timers))? != 0)
    }

    /// Fails if QEMU has accessed its log behind the tap's back. The tap then ends QEMU.
    pub fn ensure_not_bypassed(&self) -> Result<()> {
        const BYPASSED: &str = "Heddle's tap library does not work with this build of QEMU, which accesses its replay log through a C \
                                function that the tap does not replace; this is a fault of Heddle, so please report it with the \
                                output of `nm -D` for QEMU's executable";
        ensure!(self.read_u64(at!(is_bypassed))? == 0, Unsupported(BYPASSED.into()));
        Ok(())
    }

    /// Returns the monitor commands that the tap has intercepted.
    pub(crate) fn monitor_commands(&self) -> Result<MonitorCommands> {
        self.read_u64(at!(monitor_commands)).map(MonitorCommands)
    }

    /// Tells the tap to let the monitor command `quit` end QEMU from now on.
    pub(crate) fn allow_quit(&self) -> Result<()> {
        self.set(at!(allows_quit), 1)
    }

    /// Tells the tap to let QEMU's main loop run for as long as the replay stays at log offset `offset`.
    pub fn wake_main_loop(&self, offset: u64) -> Result<()> {
        self.set(at!(wakes_at), offset.wrapping_add(1))
    }

    /// Tells the tap not to hash the guest's RAM when QEMU exits.
    pub(crate) fn skip_final_ram(&self) -> Result<()> {
        self.set(at!(skips_final_ram), 1)
    }

    /// Returns the id of the last process that loaded the tap, or 0 if none has.
    pub fn qemu_pid(&self) -> Result<u64> {
        self.read_u64(at!(qemu_pid))
    }

    /// Tells the tap to record or replay the guest's semihosting calls.
    pub fn enable_semihosting(&self, setting: Semihosting) -> Result<()> {
        self.set(at!(semihosting), setting as u64)
    }

    /// Clears the node's process id in the header. The tap uses that id to detect that the node has exited,
    /// which does not work if QEMU runs in another PID namespace. The process that creates the namespace must
    /// then kill QEMU when the node exits.
    pub fn clear_node_pid(&self) -> Result<()> {
        self.file
            .write_all_at(&0u64.to_le_bytes(), at!(node_pid))
            .context("cannot write the ring buffer shared with QEMU")
    }

    /// Notes in the header that QEMU runs without the tap library, so each event's thread must be inferred
    /// from the log.
    pub fn set_inferred_roles(&self) -> Result<()> {
        self.set(at!(infers_roles), 1)
    }

    /// Returns whether the thread that handled each event is observed by the tap library or inferred from the
    /// log.
    pub fn roles(&self) -> Result<RoleSource> {
        Ok(if self.read_u64(at!(infers_roles))? == 0 { RoleSource::Tap } else { RoleSource::ByRule })
    }

    /// Records that a QEMU without the tap has closed its log.
    pub fn close(&self) -> Result<()> {
        let stage = (Stage::Closed as u32).to_ne_bytes();
        self.file.write_all_at(&stage, at!(stage)).context("cannot write the ring buffer shared with QEMU")
    }

    /// Frees the ring's space before log offset `offset`, whose bytes must already be stored elsewhere.
    /// `position` is the log position at that offset.
    pub fn release(&mut self, offset: u64, position: Position) -> Result<()> {
        self.consumed = offset;
        // Use a single write, so that crash recovery sees either all of the new values or none. The four fields
        // are adjacent in the header.
        let numbers = [offset, self.marks_consumed, position.icount, position.event];
        let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_ne_bytes()).collect();
        self.file
            .write_all_at(&bytes, at!(consumed))
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Returns the log position at the consumed offset.
    pub fn position(&self) -> Result<Position> {
        Ok(Position {
            icount: self.read_u64(at!(consumed_icount))?,
            event: self.read_u64(at!(consumed_event))?,
        })
    }

    /// Returns the log's format.
    pub fn dialect(&self) -> Result<Dialect> {
        let number = self.read_u64(at!(dialect))?;
        let at = DIALECTS.iter().position(|known| *known == number);
        // Ring files left by release 0.4.0 do not specify a log format, so default to the oldest format.
        Ok(Dialect::from_header(number as u32).unwrap_or(Dialect::ALL[at.unwrap_or(0)]))
    }

    /// Consumes the new marks. Each mark is a log offset and the thread that accesses the log from that
    /// offset onwards.
    pub fn take_marks(&mut self) -> Result<Vec<(u64, Thread)>> {
        self.take_marks_and_reports(&mut vec![])
    }

    /// Like [`Ring::take_marks`], but also appends the new records of a replaying guest's output to `reports`.
    pub(crate) fn take_marks_and_reports(&mut self, reports: &mut Vec<Report>) -> Result<Vec<(u64, Thread)>> {
        let (entries, taken) = self.marks_since(self.marks_consumed)?;
        self.marks_consumed = taken;
        self.set(at!(marks_consumed), taken)?;
        let mut marks = vec![];
        for entry in entries {
            match entry.to_le_bytes() {
                [REPORT_END, ..] => {
                    let record = std::mem::take(&mut self.record);
                    reports.push(Report { offset: entry >> 8, icount: self.action_icount, record })
                }
                [REPORT_ICOUNT, ..] => self.action_icount = entry >> 8,
                [code @ REPORT_BYTES..=u8::MAX, bytes @ ..] => {
                    self.record.extend(bytes.iter().take((code - REPORT_BYTES).into()))
                }
                _ => marks.push(decode_mark(entry)),
            }
        }
        ensure!(self.record.len() <= RECORD_BYTES_MAX, "{} is damaged", self.path.display());
        Ok(marks)
    }

    /// Returns all marks that are still in the ring. This includes consumed marks, which crash recovery may
    /// need again.
    pub fn all_marks(&self) -> Result<Vec<(u64, Thread)>> {
        let written = self.read_u64(at!(marks_written))?;
        Ok(self.marks_since(written.saturating_sub(MARKS))?.0.into_iter().map(decode_mark).collect())
    }

    fn marks_since(&self, from: u64) -> Result<(Vec<u64>, u64)> {
        let written = self.read_u64(at!(marks_written))?;
        ensure!(written.saturating_sub(from) <= MARKS, "{} is damaged", self.path.display());
        // Validate the capacity again, because QEMU maps the file and could have overwritten the value.
        let bytes = self.read_u64(at!(byte_capacity))?;
        ensure!(bytes == 0 || bytes == BYTES, "{} has an unexpected ring capacity", self.path.display());
        let base = PAGE + bytes;
        let mut marks = Vec::with_capacity(written.saturating_sub(from) as usize);
        let mut at = from;
        while at < written {
            let slot = at % MARKS;
            let len = (written - at).min(MARKS - slot);
            let mut bytes = vec![0; len as usize * 8];
            self.file
                .read_exact_at(&mut bytes, base + slot * 8)
                .context("cannot read the ring buffer shared with QEMU")?;
            marks.extend(bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes));
            at += len;
        }
        Ok((marks, written))
    }
}

fn decode_mark(entry: u64) -> (u64, Thread) {
    (entry >> 8, Thread::from_code(entry as u8))
}

/// Returns the part of the table of pins for the log's `offsets`, in which all of `pins` lie.
fn pin_table(offsets: Range<u64>, pins: impl Iterator<Item = Pin>) -> Vec<u8> {
    let mut table = vec![layout::UNPINNED; (offsets.end - offsets.start) as usize];
    for pin in pins {
        table[(pin.offset - offsets.start) as usize] = match pin.role {
            Role::Vcpu => layout::PINNED_TO_VCPU,
            Role::Iothread => layout::PINNED_TO_IOTHREAD,
        };
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_offsets_that_would_overflow() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("ring");
        let mut ring = Ring::create(&path, TapMode::Record, Dialect::Qemu7)?;
        for (written, is_valid) in
            [(u64::MAX - BYTES, true), (u64::MAX - BYTES + 1, false), (u64::MAX, false)]
        {
            ring.set(at!(log_offset), written)?;
            ring.release(written, Position::default())?;
            let pushed = Ring::open(&path)?.push(b"warp").map_err(|error| error.to_string());
            let expected = if is_valid { Ok(4) } else { Err(format!("{} is damaged", path.display())) };
            assert_eq!(pushed, expected, "{written:#x}");
        }
        Ok(())
    }
}
