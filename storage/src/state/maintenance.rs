//! Background maintenance, which runs outside the path of acknowledgements.
//!
//! A maintenance job writes changed rows to disk in one batch. It may also copy a group's rows for a Raft
//! snapshot, move live data out of mostly empty segments, write a checkpoint to the journal, and recycle
//! unused segments.

use crate::error::Error;
use crate::journal::{Frame, FrameKind, Journal, Location, Segments, bulk_frame};
use crate::state::catalog::{Catalog, Changes};
use crate::state::checkpoint::{CarriedEntry, CheckpointEncoder};
use crate::state::rows::{Row, Rows};
use crate::state::schema::{GroupRow, Key, VERSION, encode, locations};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of rows that a scan reads at a time.
const SCAN_ROWS: usize = 512;
/// Compaction writes at most a segment's size divided by this number at a time. Each write then also fits in
/// the smaller segments that the journal uses when the disk is full.
const MOVE_FRACTION: u64 = 16;
/// Small ranges are combined into frames of about this many bytes when they are moved.
const MOVE_FRAME_BYTES: usize = 256 << 10;
/// The number of checkpoint frames that are written in one journal append.
const CHECKPOINT_BATCH_FRAMES: usize = 16;

/// A blocking writer of journal frames.
pub trait Sink {
    /// Writes frames, waits until they are durable, and returns the location of each frame's data.
    fn write(&mut self, frames: Vec<Frame>) -> Result<Vec<Location>, Error>;
}

impl Sink for Journal {
    fn write(&mut self, frames: Vec<Frame>) -> Result<Vec<Location>, Error> {
        self.append(&frames)
    }
}

/// A checkpoint to be written.
#[derive(Debug)]
pub struct Checkpoint {
    /// The checkpoint's number, which is higher than that of any earlier checkpoint.
    pub number: u64,
    /// The applied index and membership of each group.
    pub groups: Vec<(u32, GroupRow)>,
    /// The segment at which recovery can start once this checkpoint is durable.
    pub scan_from: u64,
    /// The unapplied entries before that segment, by group.
    pub carried: BTreeMap<u32, Vec<CarriedEntry>>,
    /// The segments to recycle once the checkpoint is durable.
    pub unused: Vec<u64>,
}

/// One unit of maintenance work.
#[derive(Debug)]
pub struct Job {
    /// The batch of changed rows, which the job writes to disk first.
    pub changes: Arc<Changes>,
    /// The groups whose rows are copied for a Raft snapshot, each with its applied index and membership.
    pub snapshots: Vec<(u32, GroupRow)>,
    /// The segments whose live bytes are moved to the end of the journal.
    pub victims: BTreeSet<u64>,
    /// The checkpoint to write, if one is due.
    pub checkpoint: Option<Checkpoint>,
    /// Whether to return recycled segment files to the file system.
    pub releases_pool: bool,
}

/// The result of a maintenance job.
#[derive(Debug, Default)]
pub struct JobResult {
    /// The copied rows of each group for which a Raft snapshot was requested.
    pub snapshots: Vec<(u32, GroupRow, Vec<Row>)>,
    /// The keys of the rows whose data was moved.
    pub moved_rows: Vec<Vec<u8>>,
    /// The new location of each moved range, by its old segment and offset.
    pub moved: BTreeMap<(u64, u32), Location>,
    /// The state of each group at the checkpoint, if the job wrote one.
    pub checkpoint: Option<Vec<(u32, GroupRow)>>,
    /// The number of bytes that the job wrote to the journal.
    pub bytes: u64,
}

/// Runs a maintenance job.
pub fn run(
    job: &Job,
    catalog: &Catalog,
    segments: &Segments,
    sink: &mut dyn Sink,
) -> Result<JobResult, Error> {
    let rows = catalog.rows();
    let mut result = JobResult::default();
    if !job.changes.is_empty() {
        rows.apply(&job.changes)?;
        rows.check()?;
    }
    for (group, row) in &job.snapshots {
        let mut copy = vec![];
        visit(&**rows, Key::span_of_group(*group), |key, value| {
            if key != Key::group(*group).0 {
                copy.push((key, value));
            }
            Ok(())
        })?;
        result.snapshots.push((*group, row.clone(), copy));
    }
    if !job.victims.is_empty() {
        let mut mover = Mover { segments, sink, result: &mut result, parts: vec![], bytes: 0 };
        visit(&**rows, (vec![], vec![0xff; 8]), |key, value| {
            let places = locations(&key, &value)?;
            if places.iter().any(|at| job.victims.contains(&at.segment)) {
                for at in places.into_iter().filter(|at| job.victims.contains(&at.segment)) {
                    mover.take(at)?;
                }
                mover.result.moved_rows.push(key);
            }
            Ok(())
        })?;
        mover.flush()?;
    }
    if let Some(checkpoint) = &job.checkpoint {
        write_checkpoint(checkpoint, &**rows, segments, sink, &mut result)?;
    }
    if job.releases_pool {
        segments.release_pool()?;
    }
    catalog.thaw();
    Ok(result)
}

/// Calls `visit` for every stored row in an inclusive key range.
pub fn visit(
    rows: &dyn Rows,
    (from, to): (Vec<u8>, Vec<u8>),
    mut visit: impl FnMut(Vec<u8>, Vec<u8>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut from = from;
    loop {
        let found = rows.range(&from, &to, SCAN_ROWS)?;
        let is_last = found.len() < SCAN_ROWS;
        if let Some((key, _)) = found.last() {
            from = [&key[..], &[0]].concat();
        }
        for (key, value) in found {
            visit(key, value)?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Stores the checkpoint number and the schema version in the rows.
pub fn store_checkpoint_number(rows: &dyn Rows, number: u64) -> Result<(), Error> {
    rows.apply(&Changes::from([
        (Key::checkpoint().0, Some(encode(&number))),
        (Key::version().0, Some(encode(&VERSION))),
    ]))
}

fn write_checkpoint(
    checkpoint: &Checkpoint,
    rows: &dyn Rows,
    segments: &Segments,
    sink: &mut dyn Sink,
    result: &mut JobResult,
) -> Result<(), Error> {
    let mut write = |frames: Vec<Frame>| {
        result.bytes += frames.iter().map(|frame| frame.bytes() as u64).sum::<u64>();
        sink.write(frames).map(drop)
    };
    let mut row_bytes = 0;
    for (group, row) in &checkpoint.groups {
        let mut dump = CheckpointEncoder::new(*group, row);
        let mut frames = vec![];
        visit(rows, Key::span_of_group(*group), |key, value| {
            row_bytes += (key.len() + value.len()) as u64;
            frames.extend(dump.add((key, value)));
            if frames.len() < CHECKPOINT_BATCH_FRAMES { Ok(()) } else { write(std::mem::take(&mut frames)) }
        })?;
        frames.extend(dump.end(checkpoint.number, checkpoint.carried.get(group).map_or(&[], Vec::as_slice)));
        write(frames)?;
    }
    // Store the checkpoint number, so that recovery can detect an outdated copy of the catalog.
    store_checkpoint_number(rows, checkpoint.number)?;
    rows.sync()?;
    let frame = Frame {
        kind: FrameKind::ScanFrom,
        group: 0,
        term: 0,
        index: checkpoint.scan_from,
        data: Bytes::new(),
    };
    sink.write(vec![frame])?;
    segments.recycle(&checkpoint.unused)?;
    rows.shrink(row_bytes, segments.writable_bytes().saturating_sub(segments.spare_bytes()));
    result.checkpoint = Some(checkpoint.groups.clone());
    Ok(())
}

/// Copies live data to the end of the journal.
struct Mover<'a> {
    segments: &'a Segments,
    sink: &'a mut dyn Sink,
    result: &'a mut JobResult,
    parts: Vec<(Location, Bytes)>,
    bytes: usize,
}

impl Mover<'_> {
    fn take(&mut self, at: Location) -> Result<(), Error> {
        if at.bytes == 0 {
            return Ok(());
        }
        match self.segments.read(at) {
            Ok(bytes) => {
                self.bytes += bytes.len();
                self.parts.push((at, bytes));
            }
            // Leave the range where it is. Its segment is kept until a scrub repairs the data.
            Err(Error::Corrupt { path, offset, .. }) => {
                tracing::error!(path = %path.display(), offset, "cannot move corrupt data; run `heddle scrub` to repair it");
            }
            Err(error) => return Err(error),
        }
        let is_enough = self.bytes as u64 >= self.segments.segment_bytes() / MOVE_FRACTION;
        if is_enough { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Error> {
        let parts = std::mem::take(&mut self.parts);
        self.bytes = 0;
        let mut frames: Vec<Vec<u8>> = vec![];
        let mut places = vec![];
        for (_, bytes) in &parts {
            if frames.last().is_none_or(|frame| frame.len() + bytes.len() > MOVE_FRAME_BYTES) {
                frames.push(vec![]);
            }
            let frame = frames.last_mut().expect("pushed above");
            let from = frame.len();
            frame.extend_from_slice(bytes);
            places.push((frames.len() - 1, from));
        }
        let frames: Vec<Frame> = frames.into_iter().map(|data| bulk_frame(0, data.into())).collect();
        if frames.is_empty() {
            return Ok(());
        }
        self.result.bytes += frames.iter().map(|frame| frame.bytes() as u64).sum::<u64>();
        let at = self.sink.write(frames)?;
        for ((old, bytes), (frame, from)) in parts.iter().zip(places) {
            self.result.moved.insert((old.segment, old.offset), at[frame].subrange(from, bytes));
        }
        Ok(())
    }
}
