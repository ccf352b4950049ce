//! Sends console input to a guest no faster than the guest reads it.
//!
//! QEMU reads input whenever the UART has free space, but while recording it delivers the input only at a later
//! checkpoint. It therefore reads more bytes than fit, and the UART drops them; a polled UART holds a single byte. The
//! writer avoids this by sending one byte at a time, and waiting until that byte appears in the log. The tap
//! (`node/tap/input.rs`) then makes QEMU check the UART's free space again.
//!
//! A virtio port takes a whole buffer at a time. The tap paces that input, and the writer only counts it. A stand-in
//! treats a UART in the same way if the tap can, because a harness expects the speed of plain QEMU. Other recordings
//! keep the slow pace, which also protects a guest whose own input buffer is small.

use crate::qemu::process::ring::Ring;
use heddle_qemu::command::{Port, PortKind};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The interval between checks while the guest keeps up with its input.
const FAST_POLL: Duration = Duration::from_micros(100);
/// The interval between checks after [`FAST_POLLS`] checks, when the guest is evidently busy with something else.
const SLOW_POLL: Duration = Duration::from_millis(5);
const FAST_POLLS: u64 = 100;
/// The number of checks after which a byte that QEMU has read is assumed to bypass the log. A QEMU without the
/// tap buffers its log, so its input appears there much later. This takes at least ten seconds.
const UNLOGGED_POLLS: u64 = 2000;

/// The state that the writer shares with the reader of QEMU's log.
#[derive(Clone, Default)]
pub(crate) struct InputProgress {
    /// The number of input bytes delivered to the guest's character devices.
    pub(crate) bytes: Arc<AtomicU64>,
    /// Set when QEMU has exited.
    pub(crate) has_ended: Arc<AtomicBool>,
    /// The ring, once QEMU has started. The writer reads the tap's flags about input from it directly, because the driver
    /// can be stuck waiting for QEMU's monitor while a semihosting guest waits for input.
    ring: Arc<OnceLock<Ring>>,
    /// Set when QEMU has stopped logging input, and delivers it at once.
    pub(super) is_unlogged: Arc<AtomicBool>,
    is_typing: Arc<AtomicBool>,
    /// For each port, the inode number of its pipe while there is input that QEMU has not read, or else 0.
    ports_with_input: Arc<Mutex<Vec<u64>>>,
    /// Set when a device with `chardev=` has got input that QEMU does not log.
    pub(super) has_bypassed_log: Arc<AtomicBool>,
    ring_path: PathBuf,
    /// See [`Caller::has_plain_input`](super::Caller::has_plain_input).
    pub(super) is_plain: bool,
}

impl InputProgress {
    pub(super) fn new(is_plain: bool, ring_path: PathBuf) -> InputProgress {
        InputProgress { is_plain, ring_path, ..InputProgress::default() }
    }

    /// Notes that QEMU has started with this ring.
    pub(super) fn attach(&self, ring: Ring) {
        let ports = self.ports_with_input.lock();
        for (port, inode) in ports.iter().enumerate() {
            let _ = ring.set_port_with_input(port, *inode);
        }
        let _ = self.ring.set(ring);
    }

    /// Notes that input is about to bypass the log. Unlinks the ring, so that crash recovery cannot add the later events.
    pub(super) fn bypass_log(&self) {
        if !self.has_bypassed_log.swap(true, Ordering::SeqCst) {
            let _ = std::fs::remove_file(&self.ring_path);
        }
    }

    /// Returns whether the writer expects a byte to appear in the log at any moment.
    pub(crate) fn is_typing(&self) -> bool {
        self.is_typing.load(Ordering::Relaxed)
    }
}

/// Paces the input of all ports of a guest.
///
/// The log has one count of input bytes for all ports. QEMU logs bytes in the order in which it reads them, so a byte
/// has been delivered when that count reaches the number of bytes that QEMU has read from all pipes.
pub(super) struct Pacer {
    progress: InputProgress,
    pipes: Mutex<Pipes>,
}

#[derive(Default)]
struct Pipes {
    all: Vec<Arc<File>>,
    /// The count that the log reaches when it has all bytes that were written to the pipes.
    expected: u64,
}

impl Pipes {
    /// Returns the count that the log reaches when it has all bytes that QEMU has read so far.
    fn read_so_far(&self) -> u64 {
        self.expected.saturating_sub(self.unread())
    }

    fn unread(&self) -> u64 {
        self.all.iter().map(|pipe| unread(pipe)).sum()
    }
}

impl Pacer {
    pub(super) fn new(progress: InputProgress) -> Pacer {
        Pacer { progress, pipes: Mutex::default() }
    }

    /// Adds the pipe from which QEMU reads a port's input.
    pub(super) fn add(&self, pipe: Arc<File>, port: &Port) -> PacedPipe<'_> {
        self.pipes.lock().all.push(pipe.clone());
        let mut ports = self.progress.ports_with_input.lock();
        ports.push(0);
        PacedPipe {
            number: ports.len() - 1,
            pacer: self,
            inode: pipe.metadata().map_or(0, |pipe| pipe.ino()),
            pipe,
            is_stdin: port.pipe.is_none(),
            is_virtio: port.kind == PortKind::Virtio,
            bypassed_at: None,
        }
    }

    /// Ends all waits, because QEMU has exited.
    pub(super) fn end(&self) {
        self.progress.has_ended.store(true, Ordering::Relaxed);
    }

    fn logged(&self) -> u64 {
        self.progress.bytes.load(Ordering::Relaxed)
    }

    /// Waits until `is_done` returns true. Returns false if QEMU has exited, or after `polls_max` checks.
    fn wait(&self, polls_max: u64, is_done: impl Fn() -> bool) -> bool {
        let mut polls = 0;
        while !is_done() && polls < polls_max && !self.progress.has_ended.load(Ordering::Relaxed) {
            polls += 1;
            let is_fast = polls < FAST_POLLS;
            self.progress.is_typing.store(is_fast, Ordering::Relaxed);
            std::thread::sleep(if is_fast { FAST_POLL } else { SLOW_POLL });
        }
        is_done()
    }
}

/// The pipe from which QEMU reads the input of one port.
pub(super) struct PacedPipe<'a> {
    pacer: &'a Pacer,
    pipe: Arc<File>,
    is_stdin: bool,
    is_virtio: bool,
    /// The number of logged bytes when a byte last bypassed the log. Waiting is useless while that number stays.
    bypassed_at: Option<u64>,
    /// The port's index in `ports_with_input`.
    number: usize,
    inode: u64,
}

impl PacedPipe<'_> {
    /// Notes whether the port has input that QEMU has not read. The tap must not skip idle time between two bytes.
    pub(super) fn set_has_input(&self, has_input: bool) {
        let progress = &self.pacer.progress;
        let mut ports = progress.ports_with_input.lock();
        ports[self.number] = if has_input { self.inode } else { 0 };
        let _ = progress.ring.get().map(|ring| ring.set_port_with_input(self.number, ports[self.number]));
    }

    /// Sends `bytes`, and returns when they are in the log, or in a pipe that the tap paces, or when QEMU has exited.
    /// If pacing ends meanwhile, returns the bytes that the caller must write itself.
    pub(super) fn send<'b>(&mut self, mut bytes: &'b [u8]) -> &'b [u8] {
        self.set_has_input(true);
        while !bytes.is_empty() && self.is_paced() {
            let sent = if self.is_paced_by_tap() {
                self.send_buffer(bytes)
            } else {
                self.send_byte(bytes[0]).map(|()| 1)
            };
            bytes = sent.map_or(&[], |sent| &bytes[sent..]);
        }
        self.pacer.progress.is_typing.store(false, Ordering::Relaxed);
        bytes
    }

    /// Waits until QEMU has read all input that the tap paces, or until `has_more` returns true.
    pub(super) fn wait_until_read(&self, has_more: impl Fn() -> bool) {
        let is_waiting =
            || self.is_paced_by_tap() && self.is_paced() && !has_more() && unread(&self.pipe) > 0;
        self.pacer.wait(u64::MAX, || !is_waiting());
        self.pacer.progress.is_typing.store(false, Ordering::Relaxed);
    }

    /// Returns whether the bytes that QEMU reads from the pipe still appear in the log as a port's input.
    pub(super) fn is_paced(&self) -> bool {
        let progress = &self.pacer.progress;
        let is_shared = self.is_stdin && progress.ring.get().is_some_and(Ring::has_read_stdin);
        !is_shared && !progress.is_unlogged.load(Ordering::Relaxed)
    }

    fn is_paced_by_tap(&self) -> bool {
        let progress = &self.pacer.progress;
        self.is_virtio || (progress.is_plain && progress.ring.get().is_some_and(Ring::paces_input))
    }

    /// Writes bytes for which the pipe has room. Returns `None` if QEMU has exited.
    fn write(&self, bytes: &[u8]) -> Option<()> {
        let logged = self.pacer.logged();
        let mut pipes = self.pacer.pipes.lock();
        // The log also counts the input of connections that QEMU reads itself.
        pipes.expected = pipes.expected.max(logged + pipes.unread()) + bytes.len() as u64;
        (&*self.pipe).write_all(bytes).ok()
    }

    /// Sends the first of `bytes` once the pipe has room, and returns their number. Returns `None` if QEMU has exited.
    fn send_buffer(&self, bytes: &[u8]) -> Option<usize> {
        let timeout = Timespec::try_from(SLOW_POLL).ok()?;
        while poll(&mut [PollFd::new(&*self.pipe, PollFlags::OUT)], Some(&timeout)) != Ok(1) {
            (!self.pacer.progress.has_ended.load(Ordering::Relaxed)).then_some(())?;
        }
        let count = bytes.len().min(libc::PIPE_BUF);
        self.write(&bytes[..count]).map(|()| count)
    }

    /// Sends one byte. Returns `None` if QEMU has exited.
    fn send_byte(&mut self, byte: u8) -> Option<()> {
        let pacer = self.pacer;
        self.write(&[byte])?;
        // The byte stays in the pipe for as long as the UART is full.
        pacer.wait(u64::MAX, || unread(&self.pipe) == 0 || !self.is_paced()).then_some(())?;
        let target = pacer.pipes.lock().read_so_far();
        let polls_max = if self.bypassed_at == Some(pacer.logged()) { 0 } else { UNLOGGED_POLLS };
        if !pacer.wait(polls_max, || pacer.logged() >= target || !self.is_paced()) {
            let logged = pacer.logged();
            let mut pipes = pacer.pipes.lock();
            pipes.expected = logged + pipes.unread();
            self.bypassed_at = Some(logged);
        }
        Some(())
    }
}

impl Drop for PacedPipe<'_> {
    fn drop(&mut self) {
        self.set_has_input(false);
        let logged = self.pacer.logged();
        let mut pipes = self.pacer.pipes.lock();
        pipes.all.retain(|pipe| !Arc::ptr_eq(pipe, &self.pipe));
        if !self.is_paced() {
            // The other ports must not wait for this pipe's last byte.
            pipes.expected = logged + pipes.unread();
        }
    }
}

fn unread(pipe: &File) -> u64 {
    rustix::io::ioctl_fionread(pipe).unwrap_or(0)
}
