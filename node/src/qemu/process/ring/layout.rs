//! The layout of the ring file, through which the tap and the node communicate.
//!
//! ```text
//!    0  header
//! 4096  byte ring: the log, indexed by offset modulo the capacity (record and follow)
//!       mark ring: one u64, `offset << 8 | thread`, for each offset at which the thread changes
//!       pins: one byte for each log offset, which names the thread of a checkpoint (replay, and follow as a ring)
//! ```
//!
//! Thread 0 is the vCPU (TCG) thread, 1 is the main thread, and 2 is any other thread. In a replay, the mark ring also
//! carries the records of the guest's output, as [`REPORT_BYTES`] entries and one [`REPORT_END`]. A [`REPORT_ICOUNT`]
//! precedes the record of a device's action.
//!
//! The tap in `node/tap` includes this module too, so it uses only `core`.

use core::cell::UnsafeCell;
use core::mem::offset_of;
use core::sync::atomic::{AtomicU32, AtomicU64};

/// The first bytes of a ring file.
pub const MAGIC: [u8; 4] = *b"HDLT";
/// The version of this layout.
pub const VERSION: u32 = 1;
/// The space for the header, and so the offset of the byte ring.
pub const PAGE: usize = 4096;
/// The space for the path of QEMU's executable, including the terminating NUL.
pub const PROGRAM_BYTES: usize = 1024;
/// In place of a thread, this plus a number from 1 to 7 says that as many bytes of a record follow, lowest first.
pub const REPORT_BYTES: u8 = 0x80;
/// In place of a thread, this ends a record, which was made at the entry's offset.
pub const REPORT_END: u8 = 0x7f;
/// In place of a thread, this says that the entry's offset is the icount of the next record.
pub const REPORT_ICOUNT: u8 = 0x7e;
/// The pin of a byte that any thread may handle.
pub const UNPINNED: u8 = 0;
/// The pin of a checkpoint of the vCPU thread.
pub const PINNED_TO_VCPU: u8 = 1;
/// The pin of a checkpoint of the main thread.
pub const PINNED_TO_IOTHREAD: u8 = 2;

/// The start of the ring file. The tap maps it, and the node reads and writes the file at the fields' offsets.
///
/// Each field's comment names the side that writes it. Numbers have the host's byte order, and a flag is set if it is
/// not zero.
#[repr(C)]
pub struct Header {
    /// Node: [`MAGIC`].
    pub magic: [u8; 4],
    /// Node: [`VERSION`].
    pub version: AtomicU32,
    /// Node: the [`TapMode`].
    pub mode: AtomicU32,
    /// Tap, or the node if QEMU has no tap: the [`Stage`].
    pub stage: AtomicU32,
    /// Tap: QEMU's process id.
    pub qemu_pid: AtomicU64,
    /// Node: the capacity of the byte ring.
    pub byte_capacity: AtomicU64,
    /// Node: the capacity of the mark ring, in marks.
    pub mark_capacity: AtomicU64,
    /// Node: its process id, or 0 if QEMU runs in another PID namespace.
    pub node_pid: AtomicU64,
    _padding_0: [u8; 16],
    /// Tap, or the node if QEMU has no tap: the log offset up to which QEMU has written or read.
    pub log_offset: AtomicU64,
    /// Tap: the number of marks written.
    pub marks_written: AtomicU64,
    /// Tap: whether it registers the devices with `chardev=`.
    pub registers_chardevs: AtomicU64,
    /// Tap: one bit for each monitor command that has been used (see `tap/monitor.rs`).
    pub monitor_commands: AtomicU64,
    /// Node: whether the monitor command `quit` may end QEMU.
    pub allows_quit: AtomicU64,
    _padding_1: [u8; 24],
    /// Node: the log offset up to which it has consumed the bytes. The tap sets the first value.
    pub consumed: AtomicU64,
    /// Node: the number of marks consumed.
    pub marks_consumed: AtomicU64,
    /// Node, for crash recovery: the icount at `consumed`.
    pub consumed_icount: AtomicU64,
    /// Node, for crash recovery: the event index at `consumed`.
    pub consumed_event: AtomicU64,
    /// Node, for crash recovery: the number of the log's format.
    pub dialect: AtomicU64,
    /// Node, for crash recovery: whether QEMU runs without the tap, so that each event's thread must be inferred.
    pub infers_roles: AtomicU64,
    /// Node: whether the tap must freeze QEMU's monotonic clock, as a [`Freeze`].
    pub freezes_clock: AtomicU64,
    /// Tap: the time at which the clock is frozen, in nanoseconds. The node clears it before each freeze.
    pub frozen_at: AtomicU64,
    /// Tap: whether a paused guest's timers are suspended.
    pub holds_timers: AtomicU64,
    /// Node: one more than the log offset at which the tap must let QEMU's main loop run.
    pub wakes_at: AtomicU64,
    /// Unused. A later release must still find the other fields in a ring file that a crash has left.
    pub reserved: AtomicU64,
    /// Node: the log offset up to which it has fed a growing log.
    pub fed: AtomicU64,
    /// Node: the number of ranges that it has listed for a growing log.
    pub holds_listed: AtomicU64,
    /// Tap: whether the guest has read a port's standard input.
    pub has_read_stdin: AtomicU64,
    /// Tap: whether QEMU no longer logs asynchronous events.
    pub has_unlogged_events: AtomicU64,
    /// Node: the [`Semihosting`] setting, or 0 for a guest without semihosting.
    pub semihosting: AtomicU64,
    /// Tap: the path of QEMU's executable, terminated by a NUL.
    pub program: UnsafeCell<[u8; PROGRAM_BYTES]>,
    /// Node: the bits [`SHARED_FOLDERS`], [`NVME`], [`VIRTIO_STDIN`] and [`MONITOR_STDIN`].
    pub devices: AtomicU64,
    /// Tap: whether a debugger has attached to the recording QEMU.
    pub has_had_debugger: AtomicU64,
    /// Tap: whether the tap keeps QEMU from reading more input than a port has room for. The first input sets this.
    pub paces_input: AtomicU64,
    /// Node: the number of the guest's CPUs.
    pub cpus: AtomicU64,
    /// Tap: the CPU whose turn it is. The node sets the first value.
    pub running_cpu: AtomicU64,
    /// Node: whether the final state needs no hashes of RAM.
    pub skips_final_ram: AtomicU64,
    /// Node: the size of the table of pins.
    pub pin_capacity: AtomicU64,
    /// Tap: whether it hides each pinned checkpoint from the other thread.
    pub enforces_roles: AtomicU64,
    /// Tap: whether it keeps waiting network packets across pauses.
    pub keeps_packets: AtomicU64,
    /// Node: one more than the icount at which a pause drops them nevertheless, or 0.
    pub drops_packets_at: AtomicU64,
    /// Node: whether the host's network traffic must wait.
    pub holds_traffic: AtomicU64,
    /// Node: whether the recording is marked as having the s390x condition code in its snapshots.
    pub has_condition_code: AtomicU64,
    /// Tap: whether it has ended QEMU for accessing the log through a function that the tap does not replace.
    pub is_bypassed: AtomicU64,
    /// Node: the number of disk images that QEMU must read through the node (see `tap/disks.rs`).
    pub served_disks: AtomicU64,
    /// Tap: the number of those reads that have started.
    pub disk_reads_started: AtomicU64,
    /// Tap: the number of those reads that have ended.
    pub disk_reads_ended: AtomicU64,
    /// Node: whether the tap must skip the guest's idle time. The tap clears this if it cannot.
    pub skips_idle_time: AtomicU64,
    /// Node: for each of the guest's ports, the inode number of its pipe while there is input that QEMU has not read, or else 0.
    pub ports_with_input: [AtomicU64; PORTS_MAX],
    /// Tap: whether it restores the parts that a RISC-V snapshot omits.
    pub restores_omitted_parts: AtomicU64,
}

/// The number of the guest's ports whose queued input the tap knows about.
pub const PORTS_MAX: usize = 64;

/// The named pipes in QEMU's working directory that carry each [`DiskRequest`], and its reply.
pub const DISK_REQUESTS: &core::ffi::CStr = c"disk-requests";
/// See [`DISK_REQUESTS`].
pub const DISK_REPLIES: &core::ffi::CStr = c"disk-replies";
/// The size of the blocks of a disk image.
pub const DISK_BLOCK_BYTES: u64 = 64 << 10;

/// The number of a disk, an offset in its image, and a number of bytes. The reply is those bytes. With zero bytes, the
/// reply is one byte, which is 0 if the block at the offset has only zeros.
pub type DiskRequest = [u64; 3];

/// The moment at which the tap freezes QEMU's monotonic clock, relative to the next read of that clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Freeze {
    /// The clock runs.
    Never = 0,
    /// A millisecond later.
    Soon = 1,
    /// At that read.
    AtOnce = 2,
}

/// The guest has 9p devices.
pub const SHARED_FOLDERS: u64 = 1;
/// The guest has NVMe controllers that the tap must drive.
pub const NVME: u64 = 2;
/// Standard input belongs to a virtio serial port.
pub const VIRTIO_STDIN: u64 = 4;
/// Standard input belongs to a monitor.
pub const MONITOR_STDIN: u64 = 8;
/// The guest has Arm's memory tags, whose seed the tap must fix.
pub const MEMORY_TAGS: u64 = 16;
/// The guest has a virtio-rng that must ignore resumes.
pub const ENTROPY: u64 = 32;

// The offsets must not change, because a node recovers the ring files that earlier releases have left behind.
const _: () = {
    assert!(offset_of!(Header, magic) == 0);
    assert!(offset_of!(Header, version) == 4);
    assert!(offset_of!(Header, mode) == 8);
    assert!(offset_of!(Header, stage) == 12);
    assert!(offset_of!(Header, qemu_pid) == 16);
    assert!(offset_of!(Header, byte_capacity) == 24);
    assert!(offset_of!(Header, mark_capacity) == 32);
    assert!(offset_of!(Header, node_pid) == 40);
    assert!(offset_of!(Header, log_offset) == 64);
    assert!(offset_of!(Header, marks_written) == 72);
    assert!(offset_of!(Header, registers_chardevs) == 80);
    assert!(offset_of!(Header, monitor_commands) == 88);
    assert!(offset_of!(Header, allows_quit) == 96);
    assert!(offset_of!(Header, consumed) == 128);
    assert!(offset_of!(Header, marks_consumed) == 136);
    assert!(offset_of!(Header, consumed_icount) == 144);
    assert!(offset_of!(Header, consumed_event) == 152);
    assert!(offset_of!(Header, dialect) == 160);
    assert!(offset_of!(Header, infers_roles) == 168);
    assert!(offset_of!(Header, freezes_clock) == 176);
    assert!(offset_of!(Header, frozen_at) == 184);
    assert!(offset_of!(Header, holds_timers) == 192);
    assert!(offset_of!(Header, wakes_at) == 200);
    assert!(offset_of!(Header, reserved) == 208);
    assert!(offset_of!(Header, fed) == 216);
    assert!(offset_of!(Header, holds_listed) == 224);
    assert!(offset_of!(Header, has_read_stdin) == 232);
    assert!(offset_of!(Header, has_unlogged_events) == 240);
    assert!(offset_of!(Header, semihosting) == 248);
    assert!(offset_of!(Header, program) == 256);
    assert!(size_of::<Header>() <= PAGE);
};

/// The tap's mode of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapMode {
    /// The tap copies the bytes that QEMU logs into the ring.
    Record = 1,
    /// The tap reports how far QEMU has read the log, and on which thread.
    Replay = 2,
    /// Like `Replay`, but QEMU reads a growing log from the ring, and blocks until the node feeds more.
    Follow = 3,
}

/// How the tap treats semihosting requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Semihosting {
    /// The guest cannot use the host's files and commands, and all its output goes to standard output.
    Confined = 1,
    /// Requests work as in plain QEMU.
    WithHostAccess = 2,
}

/// The tap's progress through its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The tap has not been loaded. A static or set-uid program never loads it.
    NotLoaded = 0,
    /// QEMU has loaded the tap.
    Loaded = 1,
    /// QEMU has opened the log.
    Open = 2,
    /// QEMU has closed the log, which means that it exited cleanly.
    Closed = 3,
}
