//! Selects and stores the hits of a search while the emulator runs.

use crate::words::to_bytes;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The maximum number of hits in one span. They wait in a temporary file until the span has been verified.
pub const SPAN_HITS_MAX: u64 = 32_000_000;
/// The number of hits that are written together.
const BUFFERED_HITS: usize = 4096;

/// The kind of a [`RawHit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A load.
    Read,
    /// A store. If it has used another address than the watched one, `related` is that address.
    Write,
    /// A write by a device.
    DeviceWrite,
    /// A call.
    Call,
    /// An interrupt.
    Interrupt,
    /// An exception or a system call.
    Exception,
    /// The registers that the CPU has pushed for a trap after the instruction at `pc`.
    TrapWrite,
    /// A change without a known writer, during the instruction at `pc` or, if that is 0, after the one at `icount`.
    UnseenWrite,
    /// A change without a known writer, at an icount from `related` to `icount`.
    LateWrite,
    /// A return from a trap handler.
    TrapReturn,
    /// The execution of a chosen instruction.
    Point,
}

/// A hit without symbols. A field that does not apply is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawHit {
    /// The kind of event.
    pub kind: Kind,
    /// The number of instructions before the event.
    pub icount: u64,
    /// The CPU that was running.
    pub cpu: u8,
    /// The address of the instruction.
    pub pc: u64,
    /// The return address of a call, or the handler of a trap.
    pub related: u64,
    /// The [shift](crate::code_pages) of `pc`.
    pub pc_shift: u64,
    /// The shift of the return address of a call.
    pub related_shift: u64,
    /// The accessed address, or the address that caused a trap.
    pub address: u64,
    /// Whether a trap has an address, which may be 0.
    pub has_address: bool,
    /// Whether a trap has entered the function of a call, which then has no return address.
    pub is_handler: bool,
    /// The size of an access, or a further number that describes the cause of a trap.
    pub bytes: u32,
    /// The value of an access of at most 8 bytes, or the cause of a trap, if the emulator provides it.
    pub value: Option<u64>,
}

impl RawHit {
    /// The size of an encoded hit.
    pub const BYTES: usize = 8 * RawHit::WORDS;
    /// The same size in 64-bit words.
    pub const WORDS: usize = 8;

    /// Creates a hit without details.
    pub fn new(kind: Kind, icount: u64, cpu: u8, pc: u64) -> RawHit {
        RawHit {
            kind,
            icount,
            cpu,
            pc,
            related: 0,
            pc_shift: 0,
            related_shift: 0,
            address: 0,
            has_address: false,
            is_handler: false,
            bytes: 0,
            value: None,
        }
    }

    /// Returns the address that the instruction has in the symbol table.
    pub fn code(&self) -> u64 {
        self.pc.wrapping_add(self.pc_shift)
    }

    /// Encodes the hit as words.
    pub fn encode(&self) -> [u64; RawHit::WORDS] {
        let small = u32::from_le_bytes([
            self.kind as u8,
            self.cpu,
            self.value.is_some().into(),
            u8::from(self.has_address) | u8::from(self.is_handler) << 1,
        ]);
        let sizes = u64::from(self.bytes) << 32 | u64::from(small);
        [
            sizes,
            self.icount,
            self.pc,
            self.related,
            self.address,
            self.value.unwrap_or(0),
            self.pc_shift,
            self.related_shift,
        ]
    }

    /// Decodes a hit that a [`HitLog`] has written.
    pub fn decode(bytes: &[u8; RawHit::BYTES]) -> Option<RawHit> {
        RawHit::from_words(core::array::from_fn(|n| u64::from_le_bytes(bytes.as_chunks().0[n])))
    }

    /// Decodes the result of [`RawHit::encode`].
    pub fn from_words(words: [u64; RawHit::WORDS]) -> Option<RawHit> {
        let [sizes, icount, pc, related, address, value, pc_shift, related_shift] = words;
        let bytes = sizes.to_le_bytes();
        use Kind::*;
        let kinds = [
            Read,
            Write,
            DeviceWrite,
            Call,
            Interrupt,
            Exception,
            TrapWrite,
            UnseenWrite,
            LateWrite,
            TrapReturn,
            Point,
        ];
        let kind = *kinds.get(usize::from(bytes[0]))?;
        let cpu = bytes[1];
        let value = (bytes[2] != 0).then_some(value);
        Some(RawHit {
            kind,
            icount,
            cpu,
            pc,
            related,
            pc_shift,
            related_shift,
            address,
            has_address: bytes[3] & 1 != 0,
            is_handler: bytes[3] & 2 != 0,
            bytes: (sizes >> 32) as u32,
            value,
        })
    }
}

/// Converts at most 8 bytes of memory to a number.
pub fn number(bytes: &[u8], is_big_endian: bool) -> u64 {
    let append = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    if is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) }
}

/// Returns whether two ranges of memory overlap. Each has an address and a length.
#[inline(always)]
pub fn overlap((a, a_bytes): (u64, u64), (b, b_bytes): (u64, u64)) -> bool {
    a.wrapping_sub(b) < b_bytes || b.wrapping_sub(a) < a_bytes
}

/// Selects the accesses to a range of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessFilter {
    /// The first address of the range.
    pub address: u64,
    /// The length of the range.
    pub bytes: u64,
    /// Whether a hit covers only the bytes within the range, instead of the whole access.
    pub clips: bool,
    /// Whether to select writes instead of reads.
    pub is_write: bool,
    /// Whether the range is physical instead of virtual.
    pub is_physical: bool,
    /// The only value to select. A negative number matches its two's complement in the size of the hit.
    pub value: Option<i128>,
}

impl AccessFilter {
    /// Returns whether an access overlaps the range.
    #[inline(always)]
    pub fn overlaps(&self, address: u64, bytes: u64) -> bool {
        overlap((address, bytes), (self.address, self.bytes))
    }

    /// Moves the range to the first of the ascending addresses in `copies` at which it ends after `address`, if there is one.
    pub fn nearest(self, copies: &[u64], address: u64) -> AccessFilter {
        let copy = copies.get(copies.partition_point(|copy| copy.saturating_add(self.bytes) <= address));
        AccessFilter { address: *copy.unwrap_or(&self.address), ..self }
    }

    /// Fills in the details of `hit` for an access that overlaps the range. `read` returns the value of the bytes at
    /// an offset from the start of the access. Returns `None` if the value is not the selected one.
    pub fn select(
        &self,
        hit: RawHit,
        (address, bytes): (u64, u64),
        read: impl FnOnce(u64, usize) -> Option<u64>,
    ) -> Option<RawHit> {
        let skipped = Some(self.address.wrapping_sub(address))
            .filter(|skipped| self.clips && *skipped < bytes)
            .unwrap_or(0);
        let address = address.wrapping_add(skipped);
        let bytes = if self.clips {
            (bytes - skipped).min(self.bytes - address.wrapping_sub(self.address))
        } else {
            bytes
        };
        let unused_bits = 64 - 8 * bytes.clamp(1, 8) as u32;
        let value = (bytes <= 8)
            .then(|| read(skipped, bytes as usize))
            .flatten()
            .map(|value| value << unused_bits >> unused_bits);
        let is_selected = |wanted: i128| {
            value.is_some_and(|value| {
                [value.into(), ((value << unused_bits) as i64 >> unused_bits).into()].contains(&wanted)
            })
        };
        self.value.is_none_or(is_selected).then_some(RawHit { address, bytes: bytes as u32, value, ..hit })
    }
}

/// Selects hits by their position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The first icount.
    pub from: u64,
    /// The icount after the last.
    pub before: u64,
    /// The maximum number of hits.
    pub limit: u64,
    /// Whether to keep the last hits instead of the first.
    pub keeps_last: bool,
}

impl Window {
    /// The window that selects every hit.
    pub const ALL: Window = Window { from: 0, before: u64::MAX, limit: u64::MAX, keeps_last: false };

    /// Returns whether the window has this icount.
    #[inline(always)]
    pub fn contains(&self, icount: u64) -> bool {
        (self.from..self.before).contains(&icount)
    }

    /// Returns the number of instructions between two icounts that lie in the window. It is negative if `to` is earlier.
    #[inline(always)]
    pub fn overlap(&self, from: u64, to: u64) -> i64 {
        let clamp = |icount: u64| icount.max(self.from).min(self.before);
        clamp(to).wrapping_sub(clamp(from)) as i64
    }
}

/// Collects the hits within a window, and passes them to a function in their encoded form.
pub struct HitLog<W> {
    window: Window,
    buffer: VecDeque<RawHit>,
    count: u64,
    /// The icount of the last hit within the limit.
    last_icount: u64,
    is_direct: bool,
    write: W,
}

impl<W: FnMut(&[u8])> HitLog<W> {
    /// Creates an empty log.
    pub fn new(window: Window, write: W) -> HitLog<W> {
        HitLog { window, buffer: VecDeque::new(), count: 0, last_icount: 0, is_direct: false, write }
    }

    /// Creates a log that passes on every hit at once.
    pub fn direct(write: W) -> HitLog<W> {
        HitLog { is_direct: true, ..HitLog::new(Window::ALL, write) }
    }

    /// Adds a hit, unless it is outside the window. The log keeps one hit more than [`SPAN_HITS_MAX`], so that the
    /// reader sees that the limit was exceeded.
    pub fn push(&mut self, hit: RawHit) {
        if self.is_direct {
            return (self.write)(&to_bytes(&hit.encode()));
        }
        let Window { from, before, limit, keeps_last } = self.window;
        let is_full = !keeps_last && self.count >= limit.min(SPAN_HITS_MAX + 1);
        // A change that is noticed late may precede the hits that have filled the log.
        let may_precede = hit.kind == Kind::LateWrite && hit.related < self.last_icount;
        if !(from..before).contains(&hit.icount) || (is_full && !may_precede) {
            return;
        }
        self.last_icount = if is_full { self.last_icount } else { hit.icount };
        self.count += 1;
        self.buffer.push_back(hit);
        if keeps_last && self.count > limit {
            self.buffer.pop_front();
        } else if !keeps_last && self.buffer.len() == BUFFERED_HITS {
            self.flush();
        }
    }

    /// Writes the hits that are still in memory.
    pub fn flush(&mut self) {
        let words: Vec<u64> = self.buffer.drain(..).flat_map(|hit| hit.encode()).collect();
        (self.write)(&to_bytes(&words));
    }
}
