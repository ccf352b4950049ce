//! Tests the size limit of the disk cache, its sharing, and damage to its files.

use super::*;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

/// Returns a block that cannot be compressed.
fn block(seed: u64, bytes: usize) -> (Hash, Bytes) {
    let mut block = vec![0; bytes];
    rand::rngs::StdRng::seed_from_u64(seed).fill_bytes(&mut block);
    (Hash::of(&block), block.into())
}

fn open(dir: &TempDir, bytes_max: u64) -> Arc<Shared> {
    DiskCache::open(dir.path().join("blocks"), bytes_max).unwrap().0
}

fn has(cache: &Shared, (key, value): &(Hash, Bytes)) -> bool {
    cache.get(&[*key]).remove(0).inspect(|found| assert_eq!(found, value)).is_some()
}

fn used(cache: &Shared) -> u64 {
    cache.segment_files().iter().map(|(_, file)| file.blocks() * 512).sum()
}

fn age(cache: &Shared, by: Duration) {
    for (path, file) in cache.segment_files() {
        File::open(path).unwrap().set_modified(file.modified().unwrap() - by).unwrap();
    }
}

#[test]
fn values_survive_a_restart() {
    let dir = TempDir::new().unwrap();
    // There are more blocks than one table has slots.
    let blocks = Vec::from_iter(
        (0..SLOTS as u64 + 9).map(|seed| block(seed, 8)).chain([block(0, 0), block(0, 3 << 20)]),
    );
    open(&dir, 1024 * MIB).put(&blocks).unwrap();
    let keys = Vec::from_iter(blocks.iter().map(|(key, _)| *key).chain([Hash::ZERO]));
    let expected = Vec::from_iter(blocks.into_iter().map(|(_, value)| Some(value)).chain([None]));
    assert!(open(&dir, 1024 * MIB).get(&keys) == expected);
}

#[test]
fn damaged_record_is_a_miss_and_is_replaced() {
    let dir = TempDir::new().unwrap();
    let stored = [block(1, 20)];
    let cache = open(&dir, MIB);
    cache.put(&stored).unwrap();
    let (path, _) = cache.segment_files().remove(0);
    let intact = fs::read(&path).unwrap();
    for at in (0..SLOT_BYTES).chain(TABLE_BYTES as usize..intact.len()) {
        let mut flipped = intact.clone();
        flipped[at] ^= 0x80;
        for damaged in [&flipped, &intact[..at]] {
            fs::write(&path, damaged).unwrap();
            assert!(!has(&open(&dir, 64 * MIB), &stored[0]), "{at}");
        }
    }
    assert!(!has(&cache, &stored[0]));
    cache.put(&stored).unwrap();
    assert!(has(&cache, &stored[0]) && has(&open(&dir, 64 * MIB), &stored[0]));
}

#[test]
fn key_with_the_same_start_is_a_miss() {
    let dir = TempDir::new().unwrap();
    let cache = open(&dir, MIB);
    let (mut key, value) = block(1, 20);
    cache.put(&[(key, value)]).unwrap();
    key.0[31] ^= 1;
    assert_eq!(cache.get(&[key]), [None]);
}

#[test]
fn size_is_bounded_and_used_values_stay() {
    let dir = TempDir::new().unwrap();
    let cache = open(&dir, 2 * MIB);
    let blocks = Vec::from_iter((0..200).map(|seed| block(seed, 30_000)));
    for block in &blocks {
        age(&cache, Duration::from_secs(1));
        cache.put(std::slice::from_ref(block)).unwrap();
        assert!(has(&cache, &blocks[0]) && used(&cache) <= 2 * MIB, "{} bytes", used(&cache));
    }
    assert!(!has(&cache, &blocks[100]) && blocks[150..].iter().all(|block| has(&cache, block)));
    let too_large = [block(0, MIB as usize)];
    cache.put(&too_large).unwrap();
    assert!(!has(&cache, &too_large[0]) && has(&cache, &blocks[150]));
    assert!(used(&open(&dir, MIB)) <= MIB, "a smaller size applies at once");
}

#[test]
fn nodes_share_values_and_the_limit() {
    let dir = TempDir::new().unwrap();
    let caches = [open(&dir, 2 * MIB), open(&dir, 2 * MIB)];
    for seed in 0..200 {
        let stored = [block(seed, 30_000)];
        age(&caches[0], Duration::from_secs(1));
        caches[seed as usize % 2].put(&stored).unwrap();
        let other = &caches[1 - seed as usize % 2];
        other.index.lock().scanned_at = None;
        assert!(has(other, &stored[0]), "{seed}");
        // The other node may fill its open segment.
        assert!(used(other) <= 2 * MIB + 2 * MIB / SEGMENTS_MIN);
    }
}

#[test]
fn tiny_values_cannot_fill_the_memory() {
    let dir = TempDir::new().unwrap();
    for seed in 0..2 * SEGMENT_COUNT_FLOOR {
        open(&dir, 64 * MIB).put(&[block(seed, 8)]).unwrap();
    }
    let files = open(&dir, 64 * MIB).segment_files();
    assert_eq!(files.len() as u64, SEGMENT_COUNT_FLOOR);
    assert!(files.iter().all(|(_, file)| file.mode() & 0o077 == 0), "segments are private");
}

#[test]
fn directory_may_be_deleted() {
    let dir = TempDir::new().unwrap();
    let cache = open(&dir, MIB);
    let stored = [block(1, 20)];
    cache.put(&stored).unwrap();
    fs::remove_dir_all(&cache.dir).unwrap();
    assert!(!has(&cache, &stored[0]));
    cache.put(&stored).unwrap();
    assert!(has(&cache, &stored[0]));
}

#[test]
fn unused_segments_expire_and_other_files_stay() {
    let dir = TempDir::new().unwrap();
    let cache = open(&dir, MIB);
    cache.put(&[block(1, 20)]).unwrap();
    let other = cache.dir.join("my-own.blocks");
    fs::write(&other, vec![1; 2 << 20]).unwrap();
    age(&cache, LIFETIME - Duration::from_secs(60));
    assert!(used(&open(&dir, MIB)) > 0);
    age(&cache, Duration::from_secs(120));
    assert!(used(&open(&dir, MIB)) == 0 && other.exists());
}
