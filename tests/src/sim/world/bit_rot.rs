//! Simulated bit rot, which corrupts synced data on one replica's disk, and its repair.
//!
//! Every fourth seed injects bit rot into one replica, the victim. It does so only while all replicas are
//! running and none is fetching a snapshot. Data is corrupted only if a later journal batch records that the
//! data was synced. Without such a record, the journal cannot distinguish corruption from a torn write, and
//! deliberately assumes a torn write.

use super::World;
use crate::sim::disk::SimDisk;
use crate::sim::replica::SimReplica;
use bytes::Bytes;
use heddle_storage::error::Error;
use heddle_storage::journal::{FRAME_BYTES, FrameKind, Location};
use heddle_storage::repair::reader;
use heddle_storage::state::schema::journal_locations;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// One in this many seeds injects bit rot.
const SEEDS: u64 = 4;
/// The time at which corruption stops. It leaves enough time for repairs before the fault-free period starts.
const UNTIL: u64 = 14_000;
/// Sizes from the journal layout in `storage/src/journal/frame.rs`.
const BLOCK: usize = 4 << 10;
const BATCH_BYTES: usize = 40;
/// Values of `Part::kind` for batch headers and segment headers. All other values are frame kinds.
const BATCH: u8 = 0xfe;
const SEGMENT: u8 = 0xff;

/// The bit rot state of a run. It has its own random number generator.
pub(super) struct BitRot {
    rng: ChaCha8Rng,
    victim: usize,
    /// Whether to corrupt only the data of entry and bulk frames, which can usually be repaired.
    is_data_only: bool,
    has_started: bool,
    /// The id of the replica that replaced the victim.
    pub(super) replacement: Option<u64>,
}

impl BitRot {
    /// Returns the bit rot state for a seed, or `None` if the seed injects no bit rot.
    pub(super) fn for_seed(seed: u64) -> Option<BitRot> {
        let mut rng = ChaCha8Rng::seed_from_u64(!seed);
        let victim = rng.random_range(0..3);
        let is_data_only = rng.random_bool(0.5);
        (seed % SEEDS == SEEDS - 1).then_some(BitRot {
            rng,
            victim,
            is_data_only,
            has_started: false,
            replacement: None,
        })
    }
}

impl World {
    /// Returns whether bit rot has corrupted this replica's disk.
    pub fn has_bit_rot(&self, index: usize) -> bool {
        self.rot.as_ref().is_some_and(|rot| rot.has_started && rot.victim == index)
    }

    /// Takes one step: corrupts the victim replica's data, scrubs that replica, or replaces it if it has
    /// failed. Returns the delay until the next step.
    pub(super) fn rot(&mut self, rng: &mut ChaCha8Rng) -> u64 {
        let Some(rot) = &mut self.rot else { return UNTIL };
        let delay = rot.rng.random_range(100..1000);
        let is_scrubbed = rot.rng.random_bool(0.3);
        if let Some(lost) = self.removed.first().copied() {
            self.replace(lost, rng);
            return delay;
        }
        let is_healthy = |replica: &SimReplica| {
            let running = replica.running.as_ref();
            running.is_some_and(|running| running.core.groups().iter().all(|group| group.fetch.is_none()))
        };
        if self.now < UNTIL && self.replicas.iter().all(is_healthy) {
            self.corrupt_random_part();
        }
        if is_scrubbed || self.is_quiet {
            self.scrub();
        }
        delay
    }

    fn corrupt_random_part(&mut self) {
        let Some(rot) = &mut self.rot else { return };
        let disk = &self.replicas[rot.victim].disk;
        let mut kinds: BTreeMap<(u8, bool), Vec<Part>> = BTreeMap::new();
        for part in synced_parts(disk) {
            kinds.entry((part.kind, part.is_data)).or_default().push(part);
        }
        if rot.is_data_only || rot.rng.random_bool(0.5) {
            let is_bulk = |kind: u8| kind == FrameKind::Entry as u8 || kind == FrameKind::Bulk as u8;
            kinds.retain(|(kind, is_data), _| *is_data && is_bulk(*kind));
        }
        if kinds.is_empty() {
            return;
        }
        let nth = rot.rng.random_range(0..kinds.len());
        let Some(parts) = kinds.into_values().nth(nth) else { return };
        let part = &parts[rot.rng.random_range(0..parts.len())];
        let at = rot.rng.random_range(part.from..part.to);
        disk.corrupt(&part.file, at, &mut rot.rng);
        rot.has_started = true;
        self.count_event("bit rot injections");
    }

    /// Scrubs the corrupted replica, as a real replica would: reads all data that its catalog rows point at,
    /// and repairs any damage.
    pub(super) fn scrub(&mut self) {
        let Some(index) = self.rot.as_ref().map(|rot| rot.victim) else { return };
        let Some(running) = &self.replicas[index].running else { return };
        let segments = running.writer.journal.segments();
        let mut damaged = vec![];
        let visited = running.core.catalog().visit_stored((vec![], vec![0xff; 8]), |key, value| {
            let rotten = journal_locations(key, value)?.into_iter().filter(|at| segments.read(*at).is_err());
            damaged.extend(rotten.map(|at| (key.to_vec(), at)));
            Ok(())
        });
        if let Err(error) = visited {
            self.violation(format!("cannot scrub replica {}: {error}", index + 1));
        }
        for (key, at) in damaged {
            self.repair(index, &key, at);
        }
    }

    /// Repairs the table that a replica has last found corrupt.
    pub(super) fn repair_table(&mut self, index: usize) {
        let damaged = self.replicas[index]
            .running
            .as_ref()
            .and_then(|running| running.core.catalog().take_damaged_table());
        if damaged.is_some_and(|(key, at)| self.read(index, &key, at).is_ok()) {
            self.count_event("tables repaired");
        }
    }

    /// Reads the bytes that a row of this replica refers to. Like the real reader, it tries the local journal
    /// first and repairs corrupt data from a peer.
    pub fn read(&mut self, index: usize, key: &[u8], at: Location) -> Result<Bytes, Error> {
        let running = self.replicas[index].running.as_ref().ok_or(Error::Stopped)?;
        let read = running.writer.journal.segments().read(at);
        match read {
            Err(error @ Error::Corrupt { .. }) => self.repair(index, key, at).ok_or(error),
            read => read,
        }
    }

    fn repair(&mut self, index: usize, key: &[u8], at: Location) -> Option<Bytes> {
        let is_cut = |from, to| self.partitions.contains(&(from, to));
        let is_reached = |peer: &usize| *peer != index && !is_cut(index, *peer) && !is_cut(*peer, index);
        let found = (0..self.replicas.len()).filter(is_reached).find_map(|peer| {
            let running = self.replicas[peer].running.as_ref()?;
            let segments = running.writer.journal.segments();
            reader::part_at(reader::parts(running.core.catalog(), &segments, key).ok()??, at)
        });
        let bytes = found?;
        if self.replicas[index].disk.is_failing() {
            return None;
        }
        let running = self.replicas[index].running.as_mut()?;
        let sink = &mut running.writer.journal;
        match reader::store(sink, key.to_vec(), at, bytes.clone()) {
            Ok(input) => self.input(index, input),
            Err(Error::Full { .. }) => return None,
            Err(error) => {
                self.violation(format!("replica {} cannot repair data: {error}", index + 1));
                return None;
            }
        }
        self.count_event("repairs");
        Some(bytes)
    }
}

/// A byte range of the journal: a header, or the data of a frame.
struct Part {
    file: String,
    /// The frame kind, or `BATCH` or `SEGMENT`.
    kind: u8,
    is_data: bool,
    from: usize,
    to: usize,
}

/// The header of a batch.
struct Head {
    first_lsn: u64,
    synced_lsn: u64,
    frames: u32,
}

/// Returns all ranges of the journal in which corruption can be distinguished from a torn write.
fn synced_parts(disk: &SimDisk) -> Vec<Part> {
    let number = |name: &str| u64::from_str_radix(name.strip_suffix(".seg")?, 16).ok();
    let files = disk.files().into_iter().filter_map(|(name, bytes)| Some((number(&name)?, (name, bytes))));
    let files: BTreeMap<u64, (String, Vec<u8>)> = files.collect();
    let mut found = vec![];
    for (number, (file, bytes)) in &files {
        let heads = (BLOCK..bytes.len()).step_by(BLOCK);
        let heads: Vec<(usize, Head)> =
            heads.filter_map(|at| Some((at, head_at(bytes, at, *number)?))).collect();
        if heads.is_empty() {
            continue;
        }
        let mut part = |kind, is_data, from, to| {
            found.push(Part { file: file.clone(), kind, is_data, from, to });
        };
        part(SEGMENT, false, 0, 20);
        // The first frame of the next segment records where this segment ends.
        let next = files.get(&(number + 1)).map(|(_, bytes)| (number + 1, bytes));
        let is_ended = next.is_some_and(|(number, bytes)| {
            let frame = frame_at(bytes, BLOCK + BATCH_BYTES);
            let is_opening = |(kind, from, to): (u8, usize, usize)| {
                let crc = u32_at(bytes, BLOCK + BATCH_BYTES + 8);
                kind == FrameKind::Opening as u8 && crc == crc32c::crc32c(&bytes[from..to])
            };
            head_at(bytes, BLOCK, number).is_some() && frame.is_some_and(is_opening)
        });
        for (i, (at, head)) in heads.iter().enumerate() {
            // A sync marker is a batch without frames, so it has no last log sequence number (LSN). Like
            // journal recovery, use the LSN of the frame that would follow the marker.
            let last = head.first_lsn + u64::from(head.frames).saturating_sub(1);
            if !is_ended && !heads[i + 1..].iter().any(|(_, later)| later.synced_lsn >= last) {
                continue;
            }
            part(BATCH, false, *at, at + BATCH_BYTES);
            let mut next = at + BATCH_BYTES;
            for _ in 0..head.frames {
                let Some((kind, from, to)) = frame_at(bytes, next) else { break };
                part(kind, false, next, from);
                if from < to {
                    part(kind, true, from, to);
                }
                next = to;
            }
        }
    }
    found
}

fn head_at(bytes: &[u8], at: usize, segment: u64) -> Option<Head> {
    let head = bytes.get(at..at + BATCH_BYTES)?;
    let is_one = head.starts_with(b"HDLB") && u32_at(head, 4) == crc32c::crc32c(&head[8..]);
    (is_one && u64_at(head, 8) == segment).then(|| Head {
        first_lsn: u64_at(head, 16),
        synced_lsn: u64_at(head, 24),
        frames: u32_at(head, 36),
    })
}

/// Returns the kind of the frame at offset `at`, and the start and end of its data.
fn frame_at(bytes: &[u8], at: usize) -> Option<(u8, usize, usize)> {
    let head = bytes.get(at..at + FRAME_BYTES)?;
    let is_one = head.starts_with(b"HDLF") && u32_at(head, 4) == crc32c::crc32c(&head[8..]);
    let from = at + FRAME_BYTES;
    let to = from + u32_at(head, 12) as usize;
    (is_one && to <= bytes.len()).then_some((head[16], from, to))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk::<4>().map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
