//! Tests the descriptions of disk images, their cache, and the comparison of images.

use super::*;
use crate::files::blocks::{IMAGE_BYTES_MAX, file_blocks};
use crate::files::replaced_file;
use std::collections::HashMap;
use tempfile::NamedTempFile;

/// Creates a sparse file that has a short text at each of `offsets`.
fn sparse(bytes: u64, offsets: &[u64]) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    for at in offsets {
        file.as_file().write_all_at(format!("<{at}>").as_bytes(), *at).unwrap();
    }
    file.as_file().set_len(bytes).unwrap();
    file
}

fn open(file: &NamedTempFile) -> DiskImage {
    DiskImage::open(file.path()).unwrap()
}

#[test]
fn image_has_the_hash_and_the_blocks_of_an_ordinary_file() {
    let index = 8192 * BLOCK;
    let cases: [(u64, &[u64]); 7] = [
        (0, &[]),
        (100, &[]),
        (100, &[5]),
        (3 * BLOCK, &[BLOCK - 2]),
        (3 * BLOCK + 512, &[BLOCK]),
        (3 * BLOCK + 512, &[3 * BLOCK]),
        (index + BLOCK + 1, &[index]),
    ];
    for (bytes, offsets) in cases {
        let file = sparse(bytes, offsets);
        // The pages of this buffer that stay zero use no memory.
        let mut contents = vec![0; bytes as usize];
        for at in offsets.iter().map(|at| *at as usize) {
            let text = format!("<{at}>");
            contents[at..][..text.len()].copy_from_slice(text.as_bytes());
        }
        let image = open(&file);
        let contents = Bytes::from(contents);
        let description = image.describe(None).unwrap();
        let tree = description.tree();
        let (top, expected) = file_blocks(&contents);
        assert_eq!((description.hash, tree.top), (Hash::of(&contents), top), "{bytes} {offsets:?}");
        let read = |number, hash| Ok(image.unchanged_block(number, hash)?.into());
        let blocks = tree.hashes.iter().map(|hash| (*hash, tree.block(&description, *hash, read).unwrap()));
        let expected: HashMap<Hash, Bytes> = expected.into_iter().collect();
        assert!(blocks.collect::<HashMap<_, _>>() == expected && tree.hashes.len() == expected.len());
    }
}

#[test]
fn large_image_has_few_blocks_and_a_hash_of_its_own() {
    let describe = |bytes, offsets| open(&sparse(bytes, offsets)).describe(None).unwrap();
    let largest = describe(DISK_BYTES_MAX, &[1 << 40]);
    // The data block, its index block, the block of zeros, the index block of zeros, and the top index.
    assert_eq!(largest.tree().hashes.len(), 5);
    assert_eq!(largest.hash, describe(DISK_BYTES_MAX, &[1 << 40]).hash);
    assert_ne!(largest.hash, describe(DISK_BYTES_MAX, &[1 << 41]).hash);
    assert_ne!(describe(IMAGE_BYTES_MAX + 1, &[]).hash, describe(IMAGE_BYTES_MAX + 2, &[]).hash);
    let error = DiskImage::open(sparse(DISK_BYTES_MAX + 1, &[]).path()).err().unwrap().to_string();
    assert!(error.ends_with("a disk image may be at most 4 TiB"), "{error}");
}

#[test]
fn cached_description_is_used_only_for_the_same_version() {
    let dir = tempfile::tempdir().unwrap();
    let cache = DescriptionCache(dir.path().into());
    let file = sparse(2 * BLOCK, &[7]);
    let version = || FileVersion::of(file.as_file()).unwrap();
    let first = open(&file).describe(Some(&cache)).unwrap();
    assert_eq!(cache.load(&version()).as_ref(), Some(&first));
    // A write that restores the modification time still changes the version.
    let modified = file.as_file().metadata().unwrap().modified().unwrap();
    file.as_file().write_all_at(b"x", 7).unwrap();
    file.as_file().set_modified(modified).unwrap();
    assert_eq!(cache.load(&version()), None);
    assert_ne!(open(&file).describe(Some(&cache)).unwrap().hash, first.hash);
    let padded = DiskImage::open_padded(file.path(), 3 * BLOCK).unwrap();
    assert_eq!(padded.describe(Some(&cache)).unwrap().bytes, 3 * BLOCK);
    // A damaged entry is ignored, even if it is still valid JSON.
    let entry = std::fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
    let mut damaged = std::fs::read(&entry).unwrap();
    let digit = damaged.iter_mut().rfind(|byte| byte.is_ascii_hexdigit()).unwrap();
    *digit = if *digit == b'0' { b'1' } else { b'0' };
    std::fs::write(&entry, damaged).unwrap();
    assert_eq!(cache.load(&version()), None);
}

#[test]
fn rejects_a_file_that_changes_after_it_is_opened() {
    let file = sparse(2 * BLOCK, &[7]);
    let image = open(&file);
    let hash = image.describe(None).unwrap().data_hash(0).unwrap();
    assert!(FileVersion::of(file.as_file()).unwrap().settle());
    file.as_file().write_all_at(b"x", 7).unwrap();
    for error in [image.describe(None).unwrap_err(), image.unchanged_block(0, hash).unwrap_err()] {
        assert!(error.to_string().contains("the file changed while it was being read"), "{error}");
    }
}

#[test]
fn disks_are_compared_like_files() {
    let images: [(u64, &[u64]); 5] = [
        (0, &[]),
        (3 * BLOCK, &[]),
        (3 * BLOCK, &[BLOCK + 9]),
        (BLOCK + 11, &[BLOCK]),
        (5 * BLOCK, &[4 * BLOCK]),
    ];
    let files = images.map(|(bytes, offsets)| sparse(bytes, offsets));
    let contents = |file: &NamedTempFile| std::fs::read(file.path()).unwrap();
    for (a, b) in files.iter().flat_map(|a| files.iter().map(move |b| (a, b))) {
        let found = replaced_file::compare_disks(&open(a), &open(b), |_, _| {}).unwrap();
        assert_eq!(found.describe("disk"), replaced_file::describe("disk", &contents(a), &contents(b)));
    }
}
