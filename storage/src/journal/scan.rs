//! Opens a journal: lists its segments, validates their batches, and finds the end of the valid data.

use super::files::lock;
use super::frame::{BLOCK, BatchHeader, Frame, FrameKind};
use super::space::Space;
use super::window::{ReadData, Scanned, Window, corrupt};
use super::zero_ahead::ZeroAhead;
use super::{
    Journal, JournalConfig, Location, NextSegment, Opening, Segments, is_partial_segment, parse_segment_name,
    segment_name,
};
use crate::error::{Error, IoContext};
use crate::journal::disk::Disk;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A segment that recovery scans.
struct ToScan {
    number: u64,
    /// The offset at which the valid data of the previous segment ends.
    previous_end: usize,
}

/// The end of the valid data in the newest segment.
struct ValidEnd {
    at: usize,
    next_lsn: u64,
    is_torn: bool,
    marked_lsn: u64,
}

pub(super) fn open(
    disk: Arc<dyn Disk>,
    config: JournalConfig,
    mut visit: impl FnMut(Scanned),
) -> Result<Journal, Error> {
    let mut names = disk.list()?;
    names.sort_unstable();
    for part in names.iter().filter(|name| is_partial_segment(name)) {
        disk.remove(part)?;
    }
    let numbers: Vec<u64> = names.iter().filter_map(|name| parse_segment_name(name)).collect();
    let segments = Segments {
        disk: disk.clone(),
        files: Arc::default(),
        pool: Arc::new(Mutex::new(vec![])),
        bytes: Arc::new(AtomicU64::new(0)),
        current: Arc::new(AtomicU64::new(0)),
        scan_from: Arc::new(AtomicU64::new(1)),
        segment_bytes: config.segment_bytes,
        remaining_capacity: Arc::default(),
        space: Arc::new(Space::new(config.reserve_bytes)),
    };
    // Find the newest segment that has an opening frame, skipping those that were prepared but never written.
    let mut rest = numbers;
    let mut last = None;
    while let Some(number) = rest.pop() {
        let mut window = Window::open(&*disk, number)?;
        if let Some(opening) = window.opening()? {
            last = Some((window, opening));
            break;
        }
        let follows_sync = |head: &BatchHeader| head.synced_lsn + 1 >= head.first_lsn;
        if window.find(BLOCK, |_| true)?.is_none() {
            segments.pool.lock().push(segment_name(number));
            segments.bytes.fetch_add(window.len as u64, Ordering::AcqRel);
        } else if window.find(2 * BLOCK, follows_sync)?.is_some() {
            return Err(corrupt(&*disk, number, BLOCK, "the segment's first frame is damaged".into()));
        } else {
            // The segment's first write was never synced. Remove the file, because any batches left in it
            // would look valid when this segment number is used again.
            disk.remove(&segment_name(number))?;
        }
    }
    let Some((mut newest, opening)) = last else {
        return create_empty(config, segments);
    };
    let begin = scan_from(&mut newest, opening.scan_from)?.min(newest.number);
    segments.set_scan_from(begin);
    let newest_number = newest.number;
    // A damaged opening frame is a fatal error, because that frame holds the end offset of the previous
    // segment and all hard states.
    let mut to_scan: Vec<ToScan> = vec![];
    let damaged = |number| corrupt(&*disk, number, BLOCK, "the segment's first frame is damaged".into());
    for number in rest {
        if number < begin {
            let file = disk.open(&segment_name(number))?;
            let bytes = file.len().at("inspect", &disk.path(&segment_name(number)))?;
            segments.bytes.fetch_add(bytes, Ordering::AcqRel);
            lock(&segments.files).insert(number, bytes, None);
        } else {
            let opening = Window::open(&*disk, number)?.opening()?.ok_or_else(|| damaged(number))?;
            to_scan.push(ToScan { number, previous_end: opening.previous_end as usize });
        }
    }
    to_scan.push(ToScan { number: newest_number, previous_end: opening.previous_end as usize });
    if let Some((missing, _)) =
        (begin..=newest_number).zip(&to_scan).find(|(number, found)| *number != found.number)
    {
        return Err(corrupt(&*disk, missing, 0, "the segment is missing".into()));
    }
    let mut hard_states = BTreeMap::new();
    let mut take = |scanned: Scanned| {
        let frame = &scanned.frame;
        match frame.kind {
            FrameKind::HardState => {
                hard_states.insert(frame.group, frame.hard_state());
            }
            FrameKind::Opening => {
                let opening: Opening = postcard::from_bytes(&frame.data).unwrap_or_default();
                hard_states.extend(opening.hard_states);
            }
            _ => {}
        }
        visit(scanned);
    };
    let mut next_lsn = 0;
    for pair in to_scan.windows(2) {
        let number = pair[0].number;
        let limit = pair[1].previous_end;
        let (following_lsn, bytes) = scan_closed(&*disk, number, limit, next_lsn, &mut take)?;
        next_lsn = following_lsn;
        lock(&segments.files).insert(number, bytes, None);
        segments.bytes.fetch_add(bytes, Ordering::AcqRel);
    }
    let end = scan_newest(&*disk, &mut newest, next_lsn, &mut take)?;
    let bytes = newest.len as u64;
    lock(&segments.files).insert(newest_number, bytes, Some(newest.file.clone()));
    segments.bytes.fetch_add(bytes, Ordering::AcqRel);
    // The process may have been killed between its last write and the sync. Frames that were read from the
    // page cache are durable only after this sync.
    newest.file.sync().at("sync", &disk.path(&segment_name(newest.number)))?;
    for (group, hard_state) in &hard_states {
        let frame = Frame::from_hard_state(*group, *hard_state);
        visit(Scanned { frame, at: Location::NONE, is_intact: true, is_read: true });
    }
    segments.current.store(newest.number, Ordering::Release);
    let mut journal = Journal {
        segments,
        config,
        overwrites_in_place: false,
        zero_ahead: ZeroAhead::default(),
        file: newest.file,
        number: newest.number,
        capacity: bytes,
        end: end.at as u64,
        is_closed: end.is_torn,
        next: NextSegment::None,
        next_lsn: end.next_lsn,
        synced_lsn: end.next_lsn - 1,
        marked_lsn: end.marked_lsn,
        hard_states,
        next_failed: false,
        is_dirty: false,
        measured_in: 0,
    };
    journal.start_segment(false);
    Ok(journal)
}

/// Creates an empty journal, either for a new replica or because the existing journal's first batch never
/// became durable.
fn create_empty(config: JournalConfig, segments: Segments) -> Result<Journal, Error> {
    // Segment numbers restart at 1, and a recycled file may contain stale batches with those same numbers.
    for name in segments.pool.lock().drain(..) {
        segments.disk.remove(&name)?;
    }
    segments.bytes.store(0, Ordering::Release);
    let file = segments.prepare(1)?.file;
    segments.current.store(1, Ordering::Release);
    let capacity = file.len().at("inspect", &segments.disk.path(&segment_name(1)))?;
    lock(&segments.files).insert(1, capacity, Some(file.clone()));
    let mut journal = Journal {
        segments,
        config,
        overwrites_in_place: false,
        zero_ahead: ZeroAhead::default(),
        file,
        number: 1,
        capacity,
        end: BLOCK as u64,
        is_closed: false,
        next: NextSegment::None,
        next_lsn: 1,
        synced_lsn: 0,
        marked_lsn: 0,
        hard_states: BTreeMap::new(),
        next_failed: false,
        is_dirty: false,
        measured_in: 0,
    };
    journal.start_segment(false);
    journal.append(&[Opening { previous_end: 0, scan_from: 1, hard_states: vec![] }.frame()])?;
    Ok(journal)
}

/// Returns the segment at which recovery starts. `first` is the value in the newest segment's opening frame.
/// The `ScanFrom` frames in the newest segment may raise that value.
fn scan_from(newest: &mut Window, first: u64) -> Result<u64, Error> {
    let mut at = BLOCK;
    let mut found = first;
    while let Some(head) = newest.head(at)?.filter(|head| head.end(at) <= newest.len)
        && let Some(frames) = newest.frames(&head, at, ReadData::Short)?
    {
        let marks = frames.iter().filter(|f| f.is_intact && f.frame.kind == FrameKind::ScanFrom);
        found = marks.map(|mark| mark.frame.index).fold(found, u64::max);
        at = head.end(at);
    }
    Ok(found)
}

/// Passes the frames of a closed segment to `take`, up to the end offset `limit` that the next segment
/// records. Returns the next log sequence number and the file's length. Skips the data of long entries.
fn scan_closed(
    disk: &dyn Disk,
    number: u64,
    limit: usize,
    mut next_lsn: u64,
    take: &mut impl FnMut(Scanned),
) -> Result<(u64, u64), Error> {
    let mut window = Window::open(disk, number)?;
    let mut at = BLOCK;
    while at < limit {
        let head = window.head(at)?.filter(|head| next_lsn == 0 || head.first_lsn == next_lsn);
        let frames = match &head {
            Some(head) => window.frames(head, at, ReadData::Short)?,
            None => None,
        };
        let (Some(head), Some(frames)) = (head, frames) else {
            let what = format!("batch {next_lsn} is damaged in the middle of the journal");
            return Err(corrupt(disk, number, at, what));
        };
        next_lsn = head.first_lsn + frames.len() as u64;
        at = head.end(at);
        frames.into_iter().for_each(&mut *take);
    }
    if next_lsn == 0 {
        return Err(corrupt(disk, number, BLOCK, "the segment has no batch".into()));
    }
    Ok((next_lsn, window.len as u64))
}

/// Passes the frames of the newest segment to `take`, and returns where its valid data ends.
fn scan_newest(
    disk: &dyn Disk,
    newest: &mut Window,
    next_lsn: u64,
    take: &mut impl FnMut(Scanned),
) -> Result<ValidEnd, Error> {
    let number = newest.number;
    let mut end = ValidEnd { at: BLOCK, next_lsn, is_torn: false, marked_lsn: 0 };
    while end.at < newest.len {
        let at = end.at;
        let head = newest.head(at)?.filter(|head| {
            let follows = end.next_lsn == 0 || head.first_lsn == end.next_lsn;
            follows && head.end(at) <= newest.len
        });
        let frames = match &head {
            Some(head) => newest.frames(head, at, ReadData::All)?,
            None => None,
        };
        if let (Some(head), Some(frames)) = (&head, frames)
            && is_sound(&frames, head, newest, at)?
        {
            if end.next_lsn == 0 {
                end.next_lsn = head.first_lsn;
            }
            end.next_lsn += frames.len() as u64;
            end.at = head.end(at);
            end.marked_lsn = head.synced_lsn;
            frames.into_iter().for_each(&mut *take);
            continue;
        }
        if let Some(later) = batch_that_saw_synced(newest, at, end.next_lsn)? {
            let what = format!(
                "batch {} is damaged, although the batch at byte {later} shows that it was synced",
                end.next_lsn
            );
            return Err(corrupt(disk, number, at, what));
        }
        // If batches from an interrupted write remain after the valid data, stop writing to this segment.
        // Otherwise, new batches could fill the space up to those old batches, and the next recovery would
        // accept them as valid.
        end.is_torn = head.is_some() || newest.find(at + BLOCK, |_| true)?.is_some();
        break;
    }
    if end.next_lsn == 0 {
        return Err(corrupt(disk, number, BLOCK, "the segment has no batch".into()));
    }
    Ok(end)
}

/// Returns whether a batch is part of the journal, rather than the remains of a write that a crash
/// interrupted. A batch with damaged frame data counts only if a later batch proves that it was synced.
fn is_sound(frames: &[Scanned], head: &BatchHeader, newest: &mut Window, at: usize) -> Result<bool, Error> {
    Ok(frames.iter().all(|frame| frame.is_intact)
        || batch_that_saw_synced(newest, at, head.first_lsn + u64::from(head.frames) - 1)?.is_some())
}

/// Returns the offset of a batch after offset `from` that was written after `lsn` had been synced.
fn batch_that_saw_synced(newest: &mut Window, from: usize, lsn: u64) -> Result<Option<usize>, Error> {
    Ok(newest.find(from + BLOCK, |head| head.synced_lsn >= lsn)?.map(|(at, _)| at))
}
