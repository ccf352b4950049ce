//! QEMU's VM state (`savevm`): RAM by page, every device's fields by name, and the
//! digest over both.
//!
//! ```text
//! "QEVM" | u32 3 | 07 machine type | sections ... | 00 | 06 u32 length, description (JSON)
//! subsection: 05              name, u32 version, data; behind the machine type, or in a device's data
//! section: 01 start, 04 full   u32 id, name, u32 instance, u32 version, data, 7E u32 id
//!          02 part, 03 end     u32 id, data, 7E u32 id
//! command: 08                  u16 command, u16 length, data        (QEMU 10)
//! RAM:     u64 address | flags: 04 list of RAM blocks, 02 page of one byte, 08 page,
//!          10 end; 20: same RAM block as the last page
//! ```
//! The target's pages may be smaller or larger than those that are stored, which have 4 KiB: the
//! description says how large they are.
//! The description names every device's fields with their sizes, so that a state can
//! be compared field by field. RAM is cut out: pages are stored by hash, and a state
//! is put together again from them and the rest.

mod assemble;
mod description;
mod dispatch_count;
mod loading;
mod undescribed;

pub use assemble::{WithoutRam, assemble};
use description::{Description, description, page_size};
use heddle_proto::Hash;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;
use undescribed::Table;

/// A page of guest RAM.
pub const PAGE: usize = 4096;
const MAGIC: &[u8; 8] = b"QEVM\0\0\0\x03";
const RAM: &str = "ram";
/// Bounds what a description may make of a state.
const FIELDS_MAX: usize = 1 << 20;
const BLOCKS_MAX: usize = 256;
/// All RAM blocks together: the most guest RAM, and room for video RAM and ROMs.
const RAM_BYTES_MAX: u64 = 80 << 30;
/// Bytes of all fields' names together; a description can repeat a field in a few bytes.
const NAMES_BYTES_MAX: usize = 256 << 20;

/// Fields that honestly differ between a recording's state and its replay's at the same
/// position, with the reason. Everything else is in the digest.
pub const LEFT_OUT: [(&str, &str); 12] = [
    ("replay/cached_clock", "last clock value read from the log: a recorder has none"),
    ("replay/data_kind", "the replayer's look-ahead"),
    ("replay/instruction_count", "the replayer's look-ahead"),
    ("replay/current_event", "the replayer's look-ahead"),
    ("replay/has_unread_data", "the replayer's look-ahead"),
    ("replay/file_offset", "the replayer's look-ahead"),
    ("timer/cpu_clock_offset", "host time for which the emulator has run"),
    ("timer/cpu_ticks_offset", "host time for which the emulator has run"),
    ("globalstate/", "whether the emulator was running or paused when asked"),
    ("slirp/", "the host's side of user networking: a replay drops what it would send"),
    ("ide/bmdma/migration_retry_", "set by loading a state, unused while no request is retried"),
    ("pl110/invalidate", "set by loading a state: the host's window is to be drawn anew"),
];

/// Kinds of the log: its end, and reads of clocks.
const PARKED: u64 = 0x27;
const CLOCKS: [u64; 2] = [0x1c, 0x1d];
/// A section's end; its id follows.
const END: u8 = 0x7e;
/// `halted` of a vCPU that runs.
const AWAKE: [u8; 8] = [0; 8];

/// Which state a digest covers.
pub const COVERAGE: &str = "ram by page, all fields of all devices and vcpus in the VM state but: \
     replay look-ahead and cached clocks, host time offsets, run state, ide migration_retry, the \
     host's side of user networking and of a pl110 display";

/// Why bytes are not a VM state.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum VmStateError {
    /// Not a state, or cut.
    #[error("the VM state is malformed at byte {at}: {what}")]
    Malformed {
        /// Where.
        at: usize,
        /// What is wrong.
        what: String,
    },
}

/// A RAM block: guest RAM, video RAM, a ROM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RamBlock {
    /// QEMU's name for it.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// For each page its place in the state; `None`: zeros.
    pub pages: Vec<Option<usize>>,
}

/// A parsed VM state.
#[derive(Clone, Debug)]
pub struct VmState<'a> {
    bytes: &'a [u8],
    /// Before RAM's first section.
    head: Range<usize>,
    /// RAM's section header, from its id to its version.
    ram_header: Range<usize>,
    /// What is not RAM, in order.
    rest: Vec<Range<usize>>,
    /// Where the description begins: behind the last section.
    description: usize,
    /// RAM, by block.
    pub ram: Vec<RamBlock>,
    /// Every field of every device: `device.instance#path` and its bytes.
    pub fields: BTreeMap<String, Range<usize>>,
    /// Bytes of a target's page.
    page_size: usize,
    /// What is put together from several places of the state: its places are counted on from the state's end.
    made: Vec<u8>,
    /// Tables that a section brings in any pieces, by `device.instance`.
    tables: BTreeMap<String, Table>,
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    /// Bytes of the fields' names so far.
    names: usize,
}

impl<'a> Reader<'a> {
    fn error<T>(&self, what: impl Into<String>) -> Result<T, VmStateError> {
        Err(VmStateError::Malformed { at: self.at, what: what.into() })
    }
    fn take(&mut self, len: usize) -> Result<&'a [u8], VmStateError> {
        match self.at.checked_add(len).and_then(|end| self.bytes.get(self.at..end)) {
            Some(found) => {
                self.at += len;
                Ok(found)
            }
            None => self.error(format!("{len} bytes are wanted and not there")),
        }
    }
    fn u8(&mut self) -> Result<u8, VmStateError> {
        Ok(self.take(1)?[0])
    }
    fn u16(&mut self) -> Result<u16, VmStateError> {
        Ok(u16::from_be_bytes(self.take(2)?.try_into().expect("2 bytes")))
    }
    fn u32(&mut self) -> Result<u32, VmStateError> {
        Ok(u32::from_be_bytes(self.take(4)?.try_into().expect("4 bytes")))
    }
    fn u64(&mut self) -> Result<u64, VmStateError> {
        Ok(u64::from_be_bytes(self.take(8)?.try_into().expect("8 bytes")))
    }
    /// A field is visited: bounds the work that a description asks for.
    fn visit(&mut self, path: &str) -> Result<(), VmStateError> {
        self.names += path.len() + 1;
        if self.names > NAMES_BYTES_MAX { self.error("more fields than a state can have") } else { Ok(()) }
    }
    /// Goes behind the end of section `id`, if it is here.
    fn is_end(&mut self, id: u32) -> bool {
        let here = self.bytes.get(self.at..self.at + 5);
        let is_end = here.is_some_and(|here| here[0] == END && here[1..] == id.to_be_bytes());
        self.at += if is_end { 5 } else { 0 };
        is_end
    }
    /// A name with its length in a byte.
    fn name(&mut self) -> Result<String, VmStateError> {
        let len = usize::from(self.u8()?);
        Ok(String::from_utf8_lossy(self.take(len)?).into_owned())
    }
}

impl<'a> VmState<'a> {
    /// Parses a state.
    pub fn parse(bytes: &'a [u8]) -> Result<VmState<'a>, VmStateError> {
        let mut r = Reader { bytes, at: 0, names: 0 };
        if r.take(8)? != MAGIC {
            r.at = 0;
            return r.error("it does not begin with QEVM, version 3");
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
            made: vec![],
            tables: BTreeMap::new(),
        };
        let mut sections: BTreeMap<u32, (String, u32)> = BTreeMap::new();
        let mut last_block = None;
        loop {
            let began = r.at;
            let kind = r.u8()?;
            let (id, is_new) = match kind {
                0x00 => {
                    state.rest.push(began..r.at);
                    break;
                }
                0x07 => {
                    let len = r.u32()? as usize;
                    r.take(len)?;
                    if !state.ram.is_empty() || !state.head.is_empty() {
                        return r.error("a machine type in the middle");
                    }
                    match configuration.is_null() {
                        true => state.undescribed_configuration(&mut r)?,
                        false => state.subsections(&mut r, "configuration#", &configuration)?,
                    }
                    continue;
                }
                // QEMU 10 says that the switch-over to the other side begins. RAM's end follows;
                // behind that, the command is as good.
                0x08 => {
                    r.u16()?;
                    let len = usize::from(r.u16()?);
                    r.take(len)?;
                    if state.ram_header.is_empty() {
                        return r.error("a command before RAM");
                    }
                    state.rest.push(began..r.at);
                    continue;
                }
                0x01 | 0x04 => (r.u32()?, true),
                0x02 | 0x03 => (r.u32()?, false),
                other => return r.error(format!("section kind {other:#x} is not known")),
            };
            if is_new {
                let (name, instance) = (r.name()?, r.u32()?);
                r.u32()?;
                sections.insert(id, (name, instance));
            }
            let Some((name, instance)) = sections.get(&id).cloned() else {
                return r.error(format!("section {id} goes on and was never begun"));
            };
            if name == RAM {
                if is_new {
                    state.head = 0..began;
                    state.ram_header = began + 1..r.at;
                }
                state.ram_section(&mut r, &mut last_block)?;
            } else {
                state.device(&mut r, &name, instance, id, devices.get(&(name.clone(), instance)))?;
            }
            if !r.is_end(id) {
                return r.error(format!("{name} {instance} does not end where its description says"));
            }
            if name != RAM {
                // Before RAM's first section it is part of the head.
                if !state.ram_header.is_empty() {
                    state.rest.push(began..r.at);
                }
            }
        }
        if state.ram_header.is_empty() {
            return r.error("there is no RAM in it");
        }
        state.put_tables();
        state.forget_dispatches();
        Ok(state)
    }

    fn ram_section(&mut self, r: &mut Reader<'a>, last: &mut Option<usize>) -> Result<(), VmStateError> {
        loop {
            let word = r.u64()?;
            let low = self.page_size as u64 - 1;
            let (address, flags) = (word & !low, word & low);
            match flags & !0x20 {
                0x04 => {
                    let mut total = address;
                    let known: u64 = self.ram.iter().map(|block| block.bytes).sum();
                    if total > RAM_BYTES_MAX - known {
                        return r.error(format!("{total} bytes of RAM"));
                    }
                    while total > 0 {
                        let (name, bytes) = (r.name()?, r.u64()?);
                        if bytes == 0 || bytes > total || self.ram.len() >= BLOCKS_MAX {
                            return r.error(format!("RAM block {name} of {bytes} bytes"));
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
                        return r.error("a page outside its RAM block, or filled with one byte");
                    }
                }
                0x10 => return Ok(()),
                other => return r.error(format!("RAM flags {other:#x} are not known")),
            }
        }
    }

    /// Notes where one of the target's pages has its bytes; `None`: it is zeros. Whether it is in the block.
    fn put_page(&mut self, block: usize, address: u64, from: Option<usize>) -> bool {
        let (index, within) = ((address / PAGE as u64) as usize, address as usize % PAGE);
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
            self.made.resize(self.made.len() + PAGE, 0);
            self.bytes.len() + self.made.len() - PAGE
        });
        let to = at - self.bytes.len() + within;
        let to = &mut self.made[to..to + self.page_size];
        match from {
            Some(from) => to.copy_from_slice(&self.bytes[from..from + self.page_size]),
            None => to.fill(0),
        }
        true
    }

    /// Reads a device's data by its description. Some of QEMU's are wrong: s390_css says before QEMU 10 that its 256
    /// pointers are alike. Such data is one field.
    fn device(
        &mut self,
        r: &mut Reader<'a>,
        name: &str,
        instance: u32,
        id: u32,
        description: Option<&Value>,
    ) -> Result<(), VmStateError> {
        let path = format!("{name}.{instance}#");
        if let Some(description) = description {
            let from = r.at;
            let walked = self.walk(r, &path, description);
            let end = r.at;
            if walked.is_ok() && r.is_end(id) {
                r.at = end;
                return Ok(());
            }
            self.fields.retain(|field, _| !field.starts_with(&path));
            r.at = from;
        }
        self.undescribed(r, name, instance, id)
    }

    fn walk(&mut self, r: &mut Reader<'a>, path: &str, device: &Value) -> Result<(), VmStateError> {
        for field in device["fields"].as_array().into_iter().flatten() {
            let name = field["name"].as_str().unwrap_or_default();
            let count = field["array_len"].as_u64().unwrap_or(1);
            let base = match field["index"].as_u64() {
                Some(index) => format!("{path}{name}[{index}]"),
                None => format!("{path}{name}"),
            };
            if count > FIELDS_MAX as u64 || self.fields.len() > FIELDS_MAX {
                return r.error("more fields than a state can have");
            }
            r.visit(&base)?;
            for i in 0..count {
                let path = if count > 1 { format!("{base}[{i}]") } else { base.clone() };
                r.visit(&path)?;
                match field.get("struct") {
                    Some(inner) => self.walk(r, &format!("{path}/"), inner)?,
                    None => {
                        let size = field["size"].as_u64().unwrap_or(0) as usize;
                        let from = r.at;
                        r.take(size)?;
                        self.fields.insert(path, from..r.at);
                    }
                }
            }
        }
        self.subsections(r, path, device)
    }

    fn subsections(&mut self, r: &mut Reader<'a>, path: &str, of: &Value) -> Result<(), VmStateError> {
        for sub in of["subsections"].as_array().into_iter().flatten() {
            let expected = sub["vmsd_name"].as_str().unwrap_or_default();
            if r.u8()? != 0x05 || r.name()? != expected {
                return r.error(format!("subsection {expected} of {path} is not there"));
            }
            r.u32()?;
            let name = expected.rsplit('/').next().unwrap_or(expected);
            self.walk(r, &format!("{path}{name}/"), sub)?;
        }
        Ok(())
    }

    /// A page's bytes; `None`: zeros, or no such page.
    pub fn page(&self, block: usize, page: usize) -> Option<&[u8]> {
        let at = (*self.ram.get(block)?.pages.get(page)?)?;
        Some(self.slice(&(at..at + PAGE)))
    }

    /// Bytes of the state, or of what was put together.
    fn slice(&self, range: &Range<usize>) -> &[u8] {
        match range.start.checked_sub(self.bytes.len()) {
            Some(from) => &self.made[from..from + range.len()],
            None => &self.bytes[range.clone()],
        }
    }

    /// A field's bytes.
    pub fn field(&self, path: &str) -> Option<&[u8]> {
        self.fields.get(path).map(|range| self.slice(range))
    }

    /// A field as a number; `None` if it is not there or longer than 8 bytes.
    pub fn number(&self, path: &str) -> Option<u64> {
        let bytes = self.field(path)?;
        (bytes.len() <= 8).then(|| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)))
    }

    /// Offset in the log at which this state was saved.
    pub fn log_offset(&self) -> Option<u64> {
        // Of a clock read that a device does as it is saved, behind the replayer's own state, the kind was read.
        let is_begun = self.unread_kind()?.is_some_and(|kind| CLOCKS.contains(&kind));
        self.number("replay.0#file_offset")?.checked_sub(u64::from(is_begun))
    }

    /// The kind of the event that a replay has begun to read, if it has.
    fn unread_kind(&self) -> Option<Option<u64>> {
        let is_unread = self.number("replay.0#has_unread_data")? != 0;
        Some(if is_unread { Some(self.number("replay.0#data_kind")?) } else { None })
    }

    /// Instructions executed when this state was saved.
    pub fn icount(&self) -> Option<u64> {
        self.number("replay.0#current_icount")
    }

    /// Where the state has [`VmState::icount`], and what that should be, if the guest has run further. A recorder counts
    /// instructions only when it logs an event, and a board without a real-time clock logs none as it is saved.
    pub fn uncounted(&self) -> Option<(Range<usize>, u64)> {
        let executed = self.number("timer.0#icount/qemu_icount")?;
        let place = self.fields.get("replay.0#current_icount").filter(|place| place.len() == 8)?;
        (executed > self.icount()? && self.unread_kind()?.is_none()).then(|| (place.clone(), executed))
    }

    /// Instructions of which a replay had read and that were not executed yet. `None`: it
    /// had read the kind of another event, and can't go on from the log alone.
    pub fn instructions_ahead(&self) -> Option<u64> {
        match self.unread_kind()? {
            Some(0) => self.number("replay.0#instruction_count"),
            // Parked at the end of what it was fed, or before what the saving itself reads.
            None | Some(PARKED) => Some(0),
            Some(kind) if CLOCKS.contains(&kind) => Some(0),
            Some(_) => None,
        }
    }

    /// All fields that the digest covers, by path, with the bytes that it sees.
    ///
    /// A halted vCPU with an interrupt waiting counts as woken: a recorder may be stopped
    /// before the vCPU looks, while a replay's looks, and then waits for the interrupt's event.
    pub fn covered(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let is_woken = |path: &str| {
            let cpu = path.strip_suffix("#halted").filter(|device| device.starts_with("cpu_common."));
            cpu.and_then(|cpu| self.number(&format!("{cpu}#interrupt_request")))
                .is_some_and(|asked| asked != 0)
        };
        let covered = self.fields.iter().filter(|(path, _)| !is_left_out(path));
        covered.map(move |(path, range)| {
            let awake = is_woken(path).then(|| AWAKE.get(..range.len())).flatten();
            (path.as_str(), awake.unwrap_or(self.slice(range)))
        })
    }

    /// A hash for each device and vCPU over its fields but [`LEFT_OUT`].
    pub fn leaves(&self) -> BTreeMap<String, Hash> {
        let mut hashers: BTreeMap<&str, blake3::Hasher> = BTreeMap::new();
        for (path, bytes) in self.covered() {
            let device = path.split_once('#').map_or(path, |(device, _)| device);
            let hasher = hashers.entry(device).or_default();
            hasher.update(&(path.len() as u64).to_le_bytes());
            hasher.update(path.as_bytes());
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(bytes);
        }
        let hash = |hasher: &blake3::Hasher| Hash(*hasher.finalize().as_bytes());
        hashers.iter().map(|(device, hasher)| (device.to_string(), hash(hasher))).collect()
    }

    /// What is not RAM: head, RAM's header, the rest, and the description, to be put
    /// together by [`assemble`].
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

/// Whether a field honestly differs between record and replay.
fn is_left_out(path: &str) -> bool {
    let Some((device, field)) = path.split_once('#') else { return false };
    // Without bus address, instance and indexes: `0000:00:01.1/ide.0#bmdma[1]` is ide/bmdma.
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
    LEFT_OUT.iter().any(|(left_out, _)| plain.starts_with(left_out))
}

/// The digest over RAM blocks (name, bytes, root of the page tree) and devices' leaves.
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
