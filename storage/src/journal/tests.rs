//! Tests that the journal discards torn tails, detects corruption and recycles segments safely.

use super::*;
use crate::journal::disk::Directory;
use proptest::prelude::*;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SEGMENT: u64 = 256 << 10;

fn entry(index: u64, data: Vec<u8>) -> Frame {
    Frame { kind: FrameKind::Entry, group: 1, term: 1, index, data: Bytes::from(data) }
}

fn reopen(dir: &Path) -> Result<(Vec<Frame>, Journal), Error> {
    let mut frames = vec![];
    let config = JournalConfig { segment_bytes: SEGMENT, reserve_bytes: 0, in_background: false };
    let journal = Journal::open(Arc::new(Directory::open(dir)?), config, |found| {
        if found.frame.kind == FrameKind::Entry {
            assert!(found.is_intact);
            frames.push(found.frame);
        }
    })?;
    Ok((frames, journal))
}

fn first_segment(dir: &Path) -> std::path::PathBuf {
    dir.join(segment_name(1))
}

/// Changes one byte of a file.
fn flip(path: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
}

#[test]
fn reopening_finds_all_frames_across_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let frames: Vec<Frame> = (1..400).map(|i| entry(i, vec![i as u8; i as usize * 17])).collect();
    let mut locations = vec![];
    for batch in frames.chunks(3) {
        locations.extend(journal.append(batch).unwrap());
    }
    assert!(journal.segments().numbers().len() > 4);
    drop(journal);
    let (found, journal) = reopen(dir.path()).unwrap();
    assert_eq!(found, frames);
    for (frame, location) in frames.iter().zip(locations) {
        assert_eq!(journal.segments().read(location).unwrap(), frame.data);
    }
}

#[test]
fn tries_the_next_segment_again_after_a_failed_background_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let full = Error::Full { path: dir.path().into(), needed: SEGMENT };
    journal.next = NextSegment::Preparing(std::thread::spawn(|| Err(full)));
    journal.next_failed = true;
    journal.segments().close_early(1);
    journal.write_sync_marker().unwrap();
    assert_eq!(journal.segments().current(), 2);
    assert!(!journal.next_failed);
}

#[test]
fn limits_the_number_of_open_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let frames: Vec<Frame> = (1..=100).map(|i| entry(i, vec![i as u8; 200 << 10])).collect();
    let places: Vec<Location> = frames.chunks(1).flat_map(|frame| journal.append(frame).unwrap()).collect();
    let assert_few_open = || {
        let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open = open.filter_map(|entry| std::fs::read_link(entry.path()).ok());
        let count = open.filter(|path| path.starts_with(dir.path())).count();
        assert!(count < 24, "{count} descriptors");
    };
    assert_few_open();
    for journal in [journal, reopen(dir.path()).unwrap().1] {
        assert!(journal.segments().numbers().len() >= 100);
        for (frame, at) in frames.iter().zip(&places) {
            assert_eq!(journal.segments().read(*at).unwrap(), frame.data);
        }
        assert_few_open();
    }
}

#[test]
fn recycled_segments_expose_no_stale_frames() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let mut written = 0;
    for round in 0..12u64 {
        for i in 0..10 {
            journal.append(&[entry(written + 1, vec![(round * 10 + i) as u8; 20_000])]).unwrap();
            written += 1;
        }
        let current = journal.segments().current();
        let mark = Frame { kind: FrameKind::ScanFrom, group: 0, term: 0, index: current, data: Bytes::new() };
        journal.append(&[mark]).unwrap();
        journal.segments().set_scan_from(current);
        let dead: Vec<u64> = journal.segments().numbers().into_iter().filter(|n| *n < current).collect();
        journal.segments().recycle(&dead).unwrap();
    }
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(files <= POOL_MAX + 3, "{files} files");
    drop(journal);
    let (found, mut journal) = reopen(dir.path()).unwrap();
    assert!(found.windows(2).all(|pair| pair[1].index == pair[0].index + 1), "entries must be consecutive");
    assert_eq!(found.last().unwrap().index, written);
    journal.append(&[entry(written + 1, vec![1])]).unwrap();
    drop(journal);
    assert_eq!(reopen(dir.path()).unwrap().0.last().unwrap().index, written + 1);
}

#[test]
fn ignores_a_stale_opening_frame_behind_a_new_batch_header() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let frames = [entry(1, vec![7; 100])];
    journal.append(&frames).unwrap();
    journal.roll(&[]).unwrap();
    drop(journal);
    // The second file once held the first segment, and only the header of its new opening has reached the disk.
    let at = BLOCK + BATCH_BYTES;
    let stale = &std::fs::read(first_segment(dir.path())).unwrap()[at..2 * BLOCK];
    let second = OpenOptions::new().write(true).open(dir.path().join(segment_name(2))).unwrap();
    second.write_all_at(stale, at as u64).unwrap();
    assert_eq!(reopen(dir.path()).unwrap().0, frames);
}

#[test]
fn new_journal_ignores_frames_in_leftover_files() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    (1..10).for_each(|i| drop(journal.append(&[entry(i, vec![7; 5000])]).unwrap()));
    drop(journal);
    // Leave only a file that looks like a recycled copy of segment 1.
    std::fs::rename(first_segment(dir.path()), dir.path().join(segment_name(9))).unwrap();
    for written in 0..3 {
        let (found, mut journal) = reopen(dir.path()).unwrap();
        assert_eq!(found.len(), written, "{found:?}");
        journal.append(&[entry(written as u64 + 1, vec![8])]).unwrap();
    }
}

#[test]
fn total_bytes_matches_the_file_sizes() {
    let dir = tempfile::tempdir().unwrap();
    let config = JournalConfig { reserve_bytes: 0, in_background: false, ..JournalConfig::default() };
    let open = || Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |_| {}).unwrap();
    let on_disk = || -> u64 {
        std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
    };
    let mut journal = open();
    assert_eq!(journal.segments().total_bytes(), FIRST_SEGMENT_BYTES);
    for i in 1..4 {
        journal.append(&[entry(i, vec![i as u8; 6 << 20])]).unwrap();
    }
    assert_eq!(journal.segments().total_bytes(), on_disk());
    assert_eq!(on_disk(), 3 * FIRST_SEGMENT_BYTES, "the second segment is twice as long as the first");
    drop(journal);
    let journal = open();
    assert_eq!(journal.segments().total_bytes(), on_disk());
    journal.segments().recycle(&[1]).unwrap();
    assert_eq!(journal.segments().total_bytes(), 2 * FIRST_SEGMENT_BYTES);
    assert_eq!(on_disk(), 2 * FIRST_SEGMENT_BYTES);
}

#[test]
fn a_damaged_batch_that_was_synced_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let places: Vec<Location> =
        (1..10).flat_map(|i| journal.append(&[entry(i, vec![i as u8; 300])]).unwrap()).collect();
    drop(journal);
    // Damage a frame header, so that the frame's contents cannot be identified.
    flip(&first_segment(dir.path()), u64::from(places[3].offset) - 20);
    let error = reopen(dir.path()).unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("was synced"), "{error}");
}

#[test]
fn a_damaged_first_frame_is_corruption_in_the_oldest_segment_too() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    for i in 1..40 {
        journal.append(&[entry(i, vec![i as u8; 20_000])]).unwrap();
    }
    drop(journal);
    // Damage the opening frame's data, which holds the hard states.
    flip(&first_segment(dir.path()), (BLOCK + BATCH_BYTES + FRAME_BYTES + 1) as u64);
    let error = reopen(dir.path()).unwrap_err();
    assert!(error.to_string().contains("first frame is damaged"), "{error}");
}

#[test]
fn reports_synced_frame_with_damaged_data() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let places: Vec<Location> =
        (1..10).flat_map(|i| journal.append(&[entry(i, vec![i as u8; 300])]).unwrap()).collect();
    let error = {
        flip(&first_segment(dir.path()), u64::from(places[3].offset) + 7);
        journal.segments().read(places[3]).unwrap_err()
    };
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    drop(journal);
    let mut damaged = vec![];
    let config = JournalConfig { segment_bytes: SEGMENT, reserve_bytes: 0, in_background: false };
    Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |found| {
        if !found.is_intact {
            damaged.push(found.frame.index);
        }
    })
    .unwrap();
    assert_eq!(damaged, [4]);
}

#[test]
fn the_last_batch_of_an_idle_journal_is_marked_as_synced() {
    for is_marked in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (_, mut journal) = reopen(dir.path()).unwrap();
        let place = journal.append(&[entry(1, vec![7; 300])]).unwrap()[0];
        if is_marked {
            journal.write_sync_marker().unwrap();
        }
        drop(journal);
        flip(&first_segment(dir.path()), u64::from(place.offset) - 20);
        let opened = reopen(dir.path());
        assert_eq!(opened.is_err(), is_marked, "only the marker distinguishes corruption from a torn tail");
    }
}

#[test]
fn rejects_unknown_format_version() {
    let dir = tempfile::tempdir().unwrap();
    drop(reopen(dir.path()).unwrap());
    let file = OpenOptions::new().write(true).open(first_segment(dir.path())).unwrap();
    file.write_all_at(&9u32.to_le_bytes(), 4).unwrap();
    let error = reopen(dir.path()).unwrap_err().to_string();
    assert!(error.contains("version 9") && error.contains("reads version 2"), "{error}");
}

#[test]
fn torn_tail_stays_discarded_after_new_appends() {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut journal) = reopen(dir.path()).unwrap();
    let places: Vec<Location> =
        (1..4).flat_map(|i| journal.append(&[entry(i, vec![i as u8; 9000])]).unwrap()).collect();
    drop(journal);
    flip(&first_segment(dir.path()), u64::from(places[2].offset) + 8000);
    let (found, mut journal) = reopen(dir.path()).unwrap();
    assert_eq!(found.len(), 2, "the last entry was torn");
    // Replace the torn entry. The discarded batch must not reappear, even if its bytes become valid again.
    journal.append(&[entry(3, vec![9; 10])]).unwrap();
    journal.append(&[entry(4, vec![9; 10])]).unwrap();
    drop(journal);
    flip(&first_segment(dir.path()), u64::from(places[2].offset) + 8000);
    let (found, _) = reopen(dir.path()).unwrap();
    let indexes: Vec<(u64, usize)> = found.iter().map(|frame| (frame.index, frame.data.len())).collect();
    assert_eq!(indexes, [(1, 9000), (2, 9000), (3, 10), (4, 10)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn truncation_at_any_block_keeps_earlier_frames(
        cut in 0usize..80_000,
        junk in proptest::collection::vec(any::<u8>(), 0..5000),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (_, mut journal) = reopen(dir.path()).unwrap();
        let frames: Vec<Frame> = (1..20).map(|i| entry(i, vec![i as u8; 100 * i as usize])).collect();
        let mut ends = vec![];
        for frame in &frames {
            journal.append(std::slice::from_ref(frame)).unwrap();
            ends.push(journal.end as usize);
        }
        drop(journal);
        // Simulate a crash in which only garbage reached the disk from some block onward.
        let cut = (2 * BLOCK + cut).next_multiple_of(BLOCK).min(SEGMENT as usize);
        let path = first_segment(dir.path());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[cut..].fill(0);
        let n = junk.len().min(bytes.len() - cut);
        bytes[cut..cut + n].copy_from_slice(&junk[..n]);
        std::fs::write(&path, &bytes).unwrap();
        let whole = ends.iter().filter(|end| **end <= cut).count();
        let (found, mut journal) = reopen(dir.path()).unwrap();
        prop_assert_eq!(&found, &frames[..whole]);
        // The journal accepts new frames after the truncation point.
        let next = entry(whole as u64 + 1, vec![7; 10]);
        journal.append(std::slice::from_ref(&next)).unwrap();
        drop(journal);
        let (found, _) = reopen(dir.path()).unwrap();
        prop_assert_eq!(found.last(), Some(&next));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic_the_scan(bytes in proptest::collection::vec(any::<u8>(), 0..20_000)) {
        let dir = tempfile::tempdir().unwrap();
        drop(reopen(dir.path()).unwrap());
        let path = first_segment(dir.path());
        let mut file = std::fs::read(&path).unwrap();
        let n = bytes.len().min(file.len() - BLOCK);
        file[BLOCK..BLOCK + n].copy_from_slice(&bytes[..n]);
        std::fs::write(&path, &file).unwrap();
        let _ = reopen(dir.path());
    }
}

/// A copy-on-write disk. The second field is the free space that it reports.
#[derive(Debug)]
struct CopyOnWriteDisk(Directory, Arc<AtomicU64>);

#[derive(Debug)]
struct CopyOnWriteFile(Arc<dyn DiskFile>);

impl Disk for CopyOnWriteDisk {
    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path(name)
    }
    fn list(&self) -> Result<Vec<String>, Error> {
        self.0.list()
    }
    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.0.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error> {
        Ok(Arc::new(CopyOnWriteFile(self.0.open(name)?)))
    }
    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> Result<(), Error> {
        self.0.remove(name)
    }
    fn free_bytes(&self) -> Result<u64, Error> {
        Ok(self.1.load(Ordering::Relaxed))
    }
}

impl DiskFile for CopyOnWriteFile {
    fn len(&self) -> std::io::Result<u64> {
        self.0.len()
    }
    fn read(&self, into: &mut [u8], at: u64) -> std::io::Result<()> {
        self.0.read(into, at)
    }
    fn write(&self, parts: &[IoSlice<'_>], at: u64) -> std::io::Result<()> {
        self.0.write(parts, at)
    }
    fn sync(&self) -> std::io::Result<()> {
        self.0.sync()
    }
    fn overwrites_in_place(&self) -> bool {
        false
    }
}

#[test]
fn copy_on_write_disk_rejects_append_before_writing() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 30));
    let disk = Arc::new(CopyOnWriteDisk(Directory::open(dir.path()).unwrap(), free.clone()));
    let config = JournalConfig { segment_bytes: SEGMENT, reserve_bytes: 0, in_background: false };
    let mut journal = Journal::open(disk, config, |_| {}).unwrap();
    journal.append(&[entry(1, vec![1; 100])]).unwrap();
    assert!(!journal.is_full());
    // Simulate other programs filling the disk until only enough space for deletions is left.
    free.store(SPARE_BYTES * 2, Ordering::Relaxed);
    assert!(journal.is_full());
    journal.append(&[entry(2, vec![2; 100])]).unwrap();
    free.store(SPARE_BYTES, Ordering::Relaxed);
    let refused = journal.append(&[entry(3, vec![3; 100])]);
    assert!(matches!(refused, Err(Error::Full { .. })), "{refused:?}");
    free.store(1 << 30, Ordering::Relaxed);
    assert!(!journal.is_full());
    journal.append(&[entry(3, vec![3; 100])]).unwrap();
    drop(journal);
    assert_eq!(reopen(dir.path()).unwrap().0.len(), 3);
}
