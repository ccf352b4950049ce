//! The records of what the devices of a QEMU guest do. They are a kind of [`super::output::Output`], and
//! `node/tap/actions.rs` writes them.
//!
//! ```text
//! kind                                                     all integers are big-endian
//!   6         u8 bits: the tap watches packets (1), disks (2), shared folders (4), timers (8)
//!   7 to 12   a transfer: u64 offset, u64 length, u64 hash, u8 count, count bytes of the device's name, the first bytes
//!   13, 14    a timer of the guest's or the host's clock: i64 deadline, the device's name
//! ```

use std::fmt;

pub(super) const WATCHED: u8 = 6;
const FIRST_TRANSFER: u8 = 7;
const GUEST_TIMER: u8 = 13;
const HOST_TIMER: u8 = 14;
const TRANSFERS: [TransferKind; 6] = [
    TransferKind::Packet,
    TransferKind::Write,
    TransferKind::Zeros,
    TransferKind::Discard,
    TransferKind::Flush,
    TransferKind::FolderRequest,
];
/// The number of bytes that the description of a transfer shows.
const SHOWN_BYTES: usize = 16;

/// The kinds of action of which a run has complete records, as bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watched(pub u8);

/// Something that a device has done, and that QEMU does not log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<'a> {
    /// Data or a request has left the machine.
    Transfer(Transfer<'a>),
    /// A timer was due at a time that does not follow from the log.
    Timer(Timer<'a>),
}

/// A packet, or a request to a disk or a shared folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer<'a> {
    /// What has left the machine.
    pub kind: TransferKind,
    /// The id of the network or the drive, or the mount tag of the folder.
    pub device: &'a [u8],
    /// The offset on the disk, or 0.
    pub offset: u64,
    /// The length of the data, or of the range on the disk.
    pub bytes: u64,
    /// The hash of all data.
    pub hash: u64,
    /// The first bytes of the data.
    pub start: &'a [u8],
}

/// The kind of a [`Transfer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferKind {
    /// An Ethernet frame.
    Packet,
    /// A write to a disk.
    Write,
    /// A request to fill a range of a disk with zeros.
    Zeros,
    /// A request to discard a range of a disk.
    Discard,
    /// A request to make a disk's earlier writes durable.
    Flush,
    /// A 9p write, or another request that is too long for the hash in its reply.
    FolderRequest,
}

/// A timer's deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timer<'a> {
    /// Whether the timer follows the host's clock instead of the guest's.
    pub is_on_host_clock: bool,
    /// The time at which it was due.
    pub due_ns: i64,
    /// The type of its device. It is empty in a recording, and if the tap does not know.
    pub device: &'a [u8],
}

impl<'a> Action<'a> {
    /// Decodes the part of a record after its kind.
    pub(super) fn decode(kind: u8, rest: &'a [u8]) -> Option<Action<'a>> {
        if let GUEST_TIMER | HOST_TIMER = kind {
            let (due, device) = rest.split_first_chunk()?;
            let due_ns = i64::from_be_bytes(*due);
            return Some(Action::Timer(Timer { is_on_host_clock: kind == HOST_TIMER, due_ns, device }));
        }
        let kind = *TRANSFERS.get(usize::from(kind.checked_sub(FIRST_TRANSFER)?))?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_first_chunk()?;
        let (hash, rest) = rest.split_first_chunk()?;
        let (count, rest) = rest.split_first()?;
        let (device, start) = rest.split_at_checked(usize::from(*count))?;
        let [offset, bytes, hash] = [*offset, *bytes, *hash].map(u64::from_be_bytes);
        Some(Action::Transfer(Transfer { kind, device, offset, bytes, hash, start }))
    }

    /// Returns the record from its kind on.
    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Action::Timer(Timer { is_on_host_clock, due_ns, device }) => {
                let kind = if is_on_host_clock { HOST_TIMER } else { GUEST_TIMER };
                [&[kind][..], &due_ns.to_be_bytes(), device].concat()
            }
            Action::Transfer(Transfer { kind, device, offset, bytes, hash, start }) => {
                let numbers = [offset, bytes, hash].map(u64::to_be_bytes);
                [&[FIRST_TRANSFER + kind as u8], numbers.as_flattened(), &[device.len() as u8], device, start]
                    .concat()
            }
        }
    }

    /// Returns whether two runs have done the same.
    pub fn agrees_with(&self, other: &Action) -> bool {
        match (self, other) {
            (Action::Timer(a), Action::Timer(b)) => Timer { device: b.device, ..*a } == *b,
            _ => self == other,
        }
    }

    /// Describes this action, and shows its data from near the first byte in which it differs from `other`.
    pub fn describe_beside(&self, other: &Action) -> String {
        let (Action::Transfer(own), Action::Transfer(other)) = (self, other) else { return self.to_string() };
        let wrong = own.start.iter().zip(other.start).position(|(a, b)| a != b);
        match wrong {
            None if own.bytes == other.bytes && own.hash != other.hash && !own.start.is_empty() => {
                format!(
                    "{} that differs after byte {} (hash {:016x})",
                    own.summary(),
                    own.start.len(),
                    own.hash
                )
            }
            _ => own.describe_from(wrong.map_or(0, |at| at - at % (SHOWN_BYTES / 2))),
        }
    }

    /// Names the network, disk, shared folder or timer.
    pub fn place(&self) -> String {
        match self {
            Action::Timer(Timer { device: [], .. }) => "a timer".into(),
            Action::Timer(timer) => format!("timer of {}", timer.device.escape_ascii()),
            Action::Transfer(transfer) => transfer.place(),
        }
    }

    /// Describes a run in which the device of this action did nothing.
    pub fn describe_absence(&self) -> String {
        match self {
            Action::Timer(_) => "no timer that is due".into(),
            Action::Transfer(transfer) => {
                let noun = if transfer.kind == TransferKind::Packet { "packet" } else { "request" };
                format!("no {noun} to {}", transfer.place())
            }
        }
    }
}

impl Transfer<'_> {
    fn place(&self) -> String {
        let noun = match self.kind {
            TransferKind::Packet => "network",
            TransferKind::FolderRequest => "folder",
            _ => "disk",
        };
        format!("{noun} {}", self.device.escape_ascii())
    }

    fn summary(&self) -> String {
        let Transfer { offset, bytes, .. } = self;
        let place = self.place();
        match self.kind {
            TransferKind::Packet => format!("packet of {bytes} bytes to {place}"),
            TransferKind::Write => format!("write of {bytes} bytes at offset {offset:#x} of {place}"),
            TransferKind::Zeros => format!("write of {bytes} zeros at offset {offset:#x} of {place}"),
            TransferKind::Discard => format!("discard of {bytes} bytes at offset {offset:#x} of {place}"),
            TransferKind::Flush => format!("flush of {place}"),
            TransferKind::FolderRequest => format!("9p request of {bytes} bytes to {place}"),
        }
    }

    fn describe_from(&self, from: usize) -> String {
        let shown =
            Vec::from_iter(self.start.iter().skip(from).take(SHOWN_BYTES).map(|byte| format!("{byte:02x}")));
        match shown.is_empty() {
            true => self.summary(),
            false => format!("{} (from byte {from}: {})", self.summary(), shown.join(" ")),
        }
    }
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Transfer(transfer) => f.write_str(&transfer.describe_from(0)),
            Action::Timer(Timer { is_on_host_clock, due_ns, device }) => {
                let of = if device.is_empty() { "" } else { " of " };
                let clock = if *is_on_host_clock { "host" } else { "guest" };
                write!(f, "timer{of}{} due at {due_ns} ns of {clock} time", device.escape_ascii())
            }
        }
    }
}
