//! Parses QEMU's VM state (`savevm`) into RAM pages and named device fields, and computes its digest.
//!
//! ```text
//! "QEVM" | u32 3 | 07 machine type | sections ... | 00 | 06 u32 length, description (JSON)
//! subsection: 05               name, u32 version, data; after the machine type, or in a device's data
//! section: 01 start, 04 full   u32 id, name, u32 instance, u32 version, data, 7E u32 id
//!          02 part, 03 end     u32 id, data, 7E u32 id
//! command: 08                  u16 command, u16 length, data        (QEMU 10)
//! RAM:     u64 address | flags: 04 list of RAM blocks, 02 page filled with one byte, 08 page,
//!          10 end; 20: same RAM block as the previous page
//! ```
//! The description lists the name and size of every device field, so that two states can be compared field by
//! field. It also gives the target's page size, which may be smaller or larger than the 4 KiB pages that
//! Heddle stores.
//!
//! Heddle stores RAM separately, page by page and keyed by hash. [`assemble()`] rebuilds a state from those
//! pages and the other sections.

mod assemble;
mod described;
mod description;
mod dispatch_count;
mod loading;
mod pages;
mod undescribed;

pub use assemble::{WithoutRam, assemble, assemble_with};
use description::{Description, description, page_size};
use heddle_proto::Hash;
pub use pages::{PageSink, extract_pages};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use undescribed::Table;

/// The size of a stored page of guest RAM, in bytes.
pub const PAGE: usize = 4096;
const MAGIC: &[u8; 8] = b"QEVM\0\0\0\x03";
const RAM: &str = "ram";
/// The maximum number of device fields, which bounds the work of parsing a state with an untrusted JSON
/// description.
const FIELDS_MAX: usize = 1 << 20;
const BLOCKS_MAX: usize = 256;
/// The maximum total size of all RAM blocks: the largest guest RAM plus a margin for video RAM and ROMs.
pub const RAM_BYTES_MAX: u64 = 80 << 30;
/// The maximum total size of all field names, in bytes. The limit is needed because a short JSON description
/// can declare a huge array, and each element gets a name.
const NAMES_BYTES_MAX: usize = 256 << 20;

/// The fields that legitimately differ between a recording and its replay at the same position, each with the
/// reason. The digest covers all other fields.
pub const EXCLUDED_FIELDS: [(&str, &str); 13] = [
    ("replay/cached_clock", "the last clock value read from the log, which only a replay sets"),
    ("replay/data_kind", "QEMU reads ahead in the log during a replay"),
    ("replay/instruction_count", "QEMU reads ahead in the log during a replay"),
    ("replay/current_event", "QEMU reads ahead in the log during a replay"),
    ("replay/has_unread_data", "QEMU reads ahead in the log during a replay"),
    ("replay/file_offset", "QEMU reads ahead in the log during a replay"),
    ("timer/cpu_clock_offset", "host time for which the emulator has run"),
    ("timer/cpu_ticks_offset", "host time for which the emulator has run"),
    ("globalstate/", "whether the emulator was running or paused when the state was saved"),
    ("slirp/", "host-side network state, which differs because a replay drops outgoing packets"),
    ("ide/bmdma/migration_retry_", "set when a state is loaded, and used only to retry a disk request"),
    ("pl110/invalidate", "set when a state is loaded, to redraw the host's window"),
    (
        "cpu/env.exception.syndrome",
        "scratch space on Arm, which QEMU also writes when it translates code again",
    ),
];

/// The codes that identify the END record (`PARKED`) and clock reads (`CLOCKS`) in QEMU's log.
const PARKED: u64 = 0x27;
const CLOCKS: [u64; 2] = [0x1c, 0x1d];
/// The first byte of a section's footer. The section id comes after it.
const END: u8 = 0x7e;
/// The value of the `halted` field for a running vCPU.
const AWAKE: [u8; 8] = [0; 8];
/// `CPU_INTERRUPT_POLL`.
const POLL_APIC: u8 = 0x10;
/// `CPU_INTERRUPT_HARD`, which that poll sets if the APIC has an interrupt.
const HARD_INTERRUPT: u64 = 0x2;

/// Describes the state that a digest covers. This text is stored in verdicts.
pub const COVERAGE: &str = "ram by page, all fields of all devices and vcpus in the VM state but: \
     replay look-ahead and cached clocks, host time offsets, run state, ide migration_retry, the \
     host's side of user networking and of a pl110 display, an Arm CPU's scratch copy of a syndrome, \
     an x86 CPU's request to poll its APIC";

/// An error from parsing or assembling a VM state.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum VmStateError {
    /// The data is not a valid VM state, or is truncated.
    #[error("the VM state is malformed at byte {at}: {reason}")]
    Malformed {
        /// The byte offset at which the error was detected.
        at: usize,
        /// A description of the error.
        reason: String,
    },
}

/// A RAM block, such as guest RAM, video RAM or a ROM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RamBlock {
    /// QEMU's name for the block.
    pub name: String,
    /// The size of the block in bytes.
    pub bytes: u64,
    /// The offset of each page's contents in the state, or `None` for a page of zeros.
    pub pages: Vec<Option<usize>>,
}

/// A parsed VM state.
#[derive(Clone, Debug)]
pub struct VmState<'a> {
    bytes: &'a [u8],
    /// The bytes before the first RAM section.
    head: Range<usize>,
    /// The header of the RAM section, from its id to its version.
    ram_header: Range<usize>,
    /// The byte ranges of the non-RAM sections that come after `head`, in order.
    rest: Vec<Range<usize>>,
    /// The offset of the JSON description, which follows the last section.
    description: usize,
    /// The RAM blocks.
    pub ram: Vec<RamBlock>,
    /// The byte range of every device field, keyed by `device.instance#path`.
    pub fields: BTreeMap<String, Range<usize>>,
    /// The target's page size in bytes.
    page_size: usize,
    /// Pages and fields that were assembled from several parts of the state. Offsets of `bytes.len()` and
    /// above refer to this buffer.
    assembled: Vec<u8>,
    /// Tables that QEMU saves incrementally in several sections, keyed by `device.instance`.
    tables: BTreeMap<String, Table>,
}

/// The way in which paths name the elements of an array.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Naming {
    /// As the state describes them. Digests and accepted findings contain these paths.
    Described,
    /// By their index, which some releases of QEMU omit from the description.
    Indexed,
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    /// The total size of the field names visited so far.
    names: usize,
    naming: Naming,
}

impl<'a> Reader<'a> {
    fn error<T>(&self, reason: impl Into<String>) -> Result<T, VmStateError> {
        Err(VmStateError::Malformed { at: self.at, reason: reason.into() })
    }
    fn take(&mut self, len: usize) -> Result<&'a [u8], VmStateError> {
        match self.at.checked_add(len).and_then(|end| self.bytes.get(self.at..end)) {
            Some(found) => {
                self.at += len;
                Ok(found)
            }
            None => self.error(format!("the data ends in the middle of a value of length {len}")),
        }
    }
    fn u8(&mut self) -> Result<u8, VmStateError> {
        Ok(self.take(1)?[0])
    }
    fn u16(&mut self) -> Result<u16, VmStateError> {
        Ok(u16::from_be_bytes(self.take(2)?.try_into().expect("the slice is not 2 bytes long")))
    }
    fn u32(&mut self) -> Result<u32, VmStateError> {
        Ok(u32::from_be_bytes(self.take(4)?.try_into().expect("the slice is not 4 bytes long")))
    }
    fn u64(&mut self) -> Result<u64, VmStateError> {
        Ok(u64::from_be_bytes(self.take(8)?.try_into().expect("the slice is not 8 bytes long")))
    }
    /// Adds the length of the field name `path` to the running total, and fails if the total exceeds
    /// [`NAMES_BYTES_MAX`].
    fn visit(&mut self, path: &str) -> Result<(), VmStateError> {
        self.names += path.len() + 1;
        if self.names > NAMES_BYTES_MAX { self.error("the state has too many fields") } else { Ok(()) }
    }
    /// Consumes the footer of section `id` if it comes next, and returns whether it did.
    fn consume_footer(&mut self, id: u32) -> bool {
        let here = self.bytes.get(self.at..self.at + 5);
        let is_end = here.is_some_and(|here| here[0] == END && here[1..] == id.to_be_bytes());
        self.at += if is_end { 5 } else { 0 };
        is_end
    }
    /// Reads a name that is prefixed with a one-byte length.
    fn name(&mut self) -> Result<String, VmStateError> {
        let len = usize::from(self.u8()?);
        Ok(String::from_utf8_lossy(self.take(len)?).into_owned())
    }
}

impl<'a> VmState<'a> {
    /// Parses the VM state in `bytes`.
    pub fn parse(bytes: &'a [u8]) -> Result<VmState<'a>, VmStateError> {
        VmState::parse_with(bytes, Naming::Described)
    }

    /// Like [`VmState::parse`], with the given paths for the elements of arrays.
    pub fn parse_with(bytes: &'a [u8], naming: Naming) -> Result<VmState<'a>, VmStateError> {
        let mut r = Reader { bytes, at: 0, names: 0, naming };
        if r.take(8)? != MAGIC {
            r.at = 0;
            return r.error("expected the magic number QEVM and version 3");
        }
        let Description { at: description, devices, page_size, configuration } = description(bytes)?;
        let mut state = VmState {
            bytes,
            head: 0..0,
            ram_header: 0..0,
            rest: vec![],
            description,
            ram: vec![],
            fields: BTreeMap::new(),
            page_size,
            assembled: vec![],
            tables: BTreeMap::new(),
        };
        let mut sections: BTreeMap<u32, (String, u32)> = BTreeMap::new();
        let mut last_block = None;
        loop {
            let start = r.at;
            let kind = r.u8()?;
            let (id, is_new) = match kind {
                0x00 => {
                    state.rest.push(start..r.at);
                    break;
                }
                0x07 => {
                    let len = r.u32()? as usize;
                    r.take(len)?;
                    if !state.ram.is_empty() || !state.head.is_empty() {
                        return r.error("the machine type appears after a RAM section");
                    }
                    match configuration.is_null() {
                        true => state.undescribed_configuration(&mut r)?,
                        false => state.subsections(&mut r, "configuration#", &configuration)?,
                    }
                    continue;
                }
                // QEMU 10 writes a migration command ("switchover start") before the last RAM section. The
                // command also works after that section, so it is stored with the non-RAM sections.
                0x08 => {
                    r.u16()?;
                    let len = usize::from(r.u16()?);
                    r.take(len)?;
                    if state.ram_header.is_empty() {
                        return r.error("a migration command appears before the first RAM section");
                    }
                    state.rest.push(start..r.at);
                    continue;
                }
                0x01 | 0x04 => (r.u32()?, true),
                0x02 | 0x03 => (r.u32()?, false),
                other => return r.error(format!("unknown section kind {other:#x}")),
            };
            if is_new {
                let name = r.name()?;
                let instance = r.u32()?;
                r.u32()?;
                sections.insert(id, (name, instance));
            }
            let Some((name, instance)) = sections.get(&id).cloned() else {
                return r.error(format!("found a continuation of section {id}, but not its start"));
            };
            if name == RAM {
                if is_new {
                    state.head = 0..start;
                    state.ram_header = start + 1..r.at;
                }
                state.ram_section(&mut r, &mut last_block)?;
            } else {
                state.device(&mut r, &name, instance, id, devices.get(&(name.clone(), instance)))?;
            }
            if !r.consume_footer(id) {
                return r.error(format!(
                    "section {name} (instance {instance}) does not have the length given in the JSON description"
                ));
            }
            if name != RAM {
                // A section that precedes the first RAM section is already included in `head`.
                if !state.ram_header.is_empty() {
                    state.rest.push(start..r.at);
                }
            }
        }
        if state.ram_header.is_empty() {
            return r.error("the state has no RAM section");
        }
        state.put_tables();
        state.clear_dispatch_counts();
        Ok(state)
    }

    fn ram_section(&mut self, r: &mut Reader<'a>, last: &mut Option<usize>) -> Result<(), VmStateError> {
        loop {
            let word = r.u64()?;
            let low = self.page_size as u64 - 1;
            let address = word & !low;
            let flags = word & low;
            match flags & !0x20 {
                0x04 => {
                    let mut total = address;
                    let known: u64 = self.ram.iter().map(|block| block.bytes).sum();
                    if total > RAM_BYTES_MAX - known {
                        return r.error(format!("the RAM size of {total} bytes exceeds the limit"));
                    }
                    while total > 0 {
                        let name = r.name()?;
                        let bytes = r.u64()?;
                        if bytes == 0 || bytes > total || self.ram.len() >= BLOCKS_MAX {
                            return r.error(format!("RAM block {name} has an invalid size ({bytes} bytes), or there are too many blocks"));
                        }
                        total -= bytes;
                        let pages = vec![None; bytes.div_ceil(PAGE as u64) as usize];
                        self.ram.push(RamBlock { name, bytes, pages });
                    }
                }
                0x02 | 0x08 => {
                    if flags & 0x20 == 0 {
                        let name = r.name()?;
                        *last = self.ram.iter().position(|block| block.name == name);
                    }
                    let is_page = flags & 0x08 != 0;
                    let at = r.at;
                    let fill = r.take(if is_page { self.page_size } else { 1 })?[0];
                    let is_known = is_page || fill == 0;
                    if !is_known
                        || !last.is_some_and(|last| self.put_page(last, address, is_page.then_some(at)))
                    {
                        return r.error("a page is outside its RAM block or has a non-zero fill byte");
                    }
                }
                0x10 => return Ok(()),
                other => return r.error(format!("unknown RAM flags {other:#x}")),
            }
        }
    }

    /// Records that the guest page at `address` has its contents at offset `from` of the state, or is all
    /// zeros if `from` is `None`. Returns false if the page is outside the RAM block.
    fn put_page(&mut self, block: usize, address: u64, from: Option<usize>) -> bool {
        let index = (address / PAGE as u64) as usize;
        let within = address as usize % PAGE;
        let pages = &mut self.ram[block].pages;
        if self.page_size >= PAGE {
            let count = self.page_size / PAGE;
            let Some(slots) = pages.get_mut(index..index + count) else { return false };
            slots.iter_mut().enumerate().for_each(|(n, slot)| *slot = from.map(|from| from + n * PAGE));
            return true;
        }
        let Some(slot) = pages.get_mut(index) else { return false };
        if slot.is_none() && from.is_none() {
            return true;
        }
        let at = *slot.get_or_insert_with(|| {
            self.assembled.resize(self.assembled.len() + PAGE, 0);
            self.bytes.len() + self.assembled.len() - PAGE
        });
        let to = at - self.bytes.len() + within;
        let to = &mut self.assembled[to..to + self.page_size];
        match from {
            Some(from) => to.copy_from_slice(&self.bytes[from..from + self.page_size]),
            None => to.fill(0),
        }
        true
    }

    /// Returns the size of the guest architecture's pages, in bytes.
    pub fn page_size(&self) -> usize {
        self.page_size
    }

    /// Returns the contents of a page, or `None` if the page is all zeros or does not exist.
    pub fn page(&self, block: usize, page: usize) -> Option<&[u8]> {
        let at = (*self.ram.get(block)?.pages.get(page)?)?;
        Some(self.slice(&(at..at + PAGE)))
    }

    /// Returns the bytes in `range`, which refers either to the state or to the buffer of assembled data.
    fn slice(&self, range: &Range<usize>) -> &[u8] {
        match range.start.checked_sub(self.bytes.len()) {
            Some(from) => &self.assembled[from..from + range.len()],
            None => &self.bytes[range.clone()],
        }
    }

    /// Returns the bytes of the field `path`, if it exists.
    pub fn field(&self, path: &str) -> Option<&[u8]> {
        self.fields.get(path).map(|range| self.slice(range))
    }

    /// Returns the field `path` as a big-endian number, or `None` if it is missing or longer than 8 bytes.
    pub fn number(&self, path: &str) -> Option<u64> {
        let bytes = self.field(path)?;
        (bytes.len() <= 8).then(|| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)))
    }

    /// Returns the offset in the log at which this state was saved.
    pub fn log_offset(&self) -> Option<u64> {
        // Saving a device that comes after the `replay` section may read the clock. In a replay, QEMU reads
        // ahead, so the saved offset is already past the first byte of that clock event. Subtract that byte.
        let has_read_kind = self.unread_kind()?.is_some_and(|kind| CLOCKS.contains(&kind));
        self.number("replay.0#file_offset")?.checked_sub(u64::from(has_read_kind))
    }

    /// Returns the kind of the event that a replay has started to read, or `Some(None)` if there is no such
    /// event. Returns `None` if the state lacks the replay fields.
    fn unread_kind(&self) -> Option<Option<u64>> {
        let is_unread = self.number("replay.0#has_unread_data")? != 0;
        Some(if is_unread { Some(self.number("replay.0#data_kind")?) } else { None })
    }

    /// Returns the number of instructions that had been executed when this state was saved.
    pub fn icount(&self) -> Option<u64> {
        self.number("replay.0#current_icount")
    }

    /// Returns the byte range and the correct value of the [`VmState::icount`] field, if the saved value is
    /// too low.
    ///
    /// While recording, QEMU updates this field only when it logs an event, and a board without a real-time
    /// clock logs no event when its state is saved. The field can therefore be out of date.
    pub fn icount_correction(&self) -> Option<(Range<usize>, u64)> {
        let executed = self.number("timer.0#icount/qemu_icount")?;
        let range = self.fields.get("replay.0#current_icount").filter(|range| range.len() == 8)?;
        (executed > self.icount()? && self.unread_kind()?.is_none()).then(|| (range.clone(), executed))
    }

    /// Returns the number of instructions that a replay had read from the log but not yet executed. Returns
    /// `None` if the replay had started to read some other kind of event, because the replay then cannot be
    /// resumed from a log offset alone.
    pub fn instructions_ahead(&self) -> Option<u64> {
        match self.unread_kind()? {
            Some(0) => self.number("replay.0#instruction_count"),
            // QEMU has stopped at the end of the log that it was given, or just before the clock reads that
            // saving the state causes.
            None | Some(PARKED) => Some(0),
            Some(kind) if CLOCKS.contains(&kind) => Some(0),
            Some(_) => None,
        }
    }

    /// Returns the path and bytes of every field that the digest covers.
    ///
    /// A halted vCPU with a pending interrupt is reported as running, so that a recording and its replay have
    /// the same digest. While recording, the guest may be paused before the vCPU has noticed the interrupt.
    /// In a replay, the vCPU always wakes up first, and then waits for the interrupt event in the log.
    ///
    /// An x86 CPU's request to poll its APIC is left out, because a recording handles it at once, but a replay only at
    /// the next interrupt. Each reset makes such a request.
    ///
    /// QEMU 11 keeps a 32-bit RISC-V's `pc` and its copies in 64 bits. The guest cannot read the upper half, which depends on how
    /// QEMU has left the last block.
    pub fn covered(&self) -> impl Iterator<Item = (&str, Cow<'_, [u8]>)> {
        let has_apic = self.has_apic();
        let is_riscv32 = self.number("cpu.0#env.misa_mxl") == Some(1);
        let is_woken = |path: &str| {
            let cpu = path.strip_suffix("#halted").filter(|device| device.starts_with("cpu_common."));
            cpu.and_then(|cpu| self.number(&format!("{cpu}#interrupt_request")))
                .is_some_and(|pending| pending != 0)
        };
        let covered = self.fields.iter().filter(|(path, _)| !is_excluded(path));
        covered.map(move |(path, range)| {
            let awake = is_woken(path).then(|| AWAKE.get(..range.len())).flatten();
            let mut bytes = Cow::from(awake.unwrap_or(self.slice(range)));
            if has_apic && path.ends_with("#interrupt_request") {
                bytes.to_mut().last_mut().into_iter().for_each(|lowest| *lowest &= !POLL_APIC);
            }
            if is_riscv32 && bytes.len() == 8 && path.contains("#env.") && path.ends_with("pc") {
                bytes.to_mut()[..4].fill(0);
            }
            (path.as_str(), bytes)
        })
    }

    /// Returns whether the field at `path` holds the requests of an x86 CPU that is about to poll its APIC, and `later`
    /// differs there only in having found an interrupt with that poll.
    ///
    /// A device that runs on another thread, as a disk does in a recording, only asks the CPU to poll. On the CPU's own
    /// thread, it makes the same check at once. The CPU polls before its next instruction, so the guest sees no difference.
    pub fn awaits_apic_poll(&self, later: &VmState, path: &str) -> bool {
        let poll = u64::from(POLL_APIC);
        let requests = self.number(path).zip(later.number(path));
        self.has_apic()
            && path.ends_with("#interrupt_request")
            && requests.is_some_and(|(own, other)| {
                own & (poll | HARD_INTERRUPT) == poll && other | poll == own | HARD_INTERRUPT
            })
    }

    fn has_apic(&self) -> bool {
        self.fields.keys().any(|path| path.starts_with("apic."))
    }

    /// Returns a hash for each device and vCPU, computed over the fields that the digest covers.
    pub fn leaves(&self) -> BTreeMap<String, Hash> {
        let mut hashers: BTreeMap<&str, blake3::Hasher> = BTreeMap::new();
        for (path, bytes) in self.covered() {
            let device = path.split_once('#').map_or(path, |(device, _)| device);
            let hasher = hashers.entry(device).or_default();
            hasher.update(&(path.len() as u64).to_le_bytes());
            hasher.update(path.as_bytes());
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(&bytes);
        }
        let hash = |hasher: &blake3::Hasher| Hash(*hasher.finalize().as_bytes());
        hashers.iter().map(|(device, hasher)| (device.to_string(), hash(hasher))).collect()
    }

    /// Returns all parts of the state except RAM, in the form that [`assemble()`] takes.
    pub fn without_ram(&self) -> WithoutRam {
        let mut rest = vec![];
        self.rest.iter().for_each(|range| rest.extend_from_slice(&self.bytes[range.clone()]));
        WithoutRam {
            head: self.bytes[self.head.clone()].to_vec(),
            ram_header: self.bytes[self.ram_header.clone()].to_vec(),
            rest,
            description: self.bytes[self.description..].to_vec(),
        }
    }
}

/// Returns whether the field `path` is excluded from digests, because it legitimately differs between a
/// recording and its replay.
fn is_excluded(path: &str) -> bool {
    let Some((device, field)) = path.split_once('#') else { return false };
    // Strip the bus address, instance and array indexes. For example, `0000:00:01.1/ide.0#bmdma[1]` becomes
    // `ide/bmdma`.
    let device = device.rsplit('/').next().unwrap_or(device);
    let device = device.rsplit_once('.').map_or(device, |(name, _)| name);
    let mut plain = format!("{device}/");
    let mut depth = 0;
    for c in field.chars() {
        match c {
            '[' => depth += 1,
            ']' => depth -= 1,
            c if depth == 0 => plain.push(c),
            _ => {}
        }
    }
    EXCLUDED_FIELDS.iter().any(|(excluded, _)| plain.starts_with(excluded))
}

/// Computes the state digest from the RAM blocks, each given as (name, size, page tree root), and the
/// per-device hashes in `leaves`.
pub fn digest<'b>(
    ram: impl IntoIterator<Item = (&'b str, u64, Hash)>,
    leaves: &BTreeMap<String, Hash>,
) -> Hash {
    let mut hasher = blake3::Hasher::new();
    let mut leaf = |name: &str, number: u64, hash: Hash| {
        hasher.update(&(name.len() as u64).to_le_bytes());
        hasher.update(name.as_bytes());
        hasher.update(&number.to_le_bytes());
        hasher.update(&hash.0);
    };
    ram.into_iter().for_each(|(name, bytes, root)| leaf(name, bytes, root));
    leaves.iter().for_each(|(name, hash)| leaf(name, u64::MAX, *hash));
    Hash(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests;
