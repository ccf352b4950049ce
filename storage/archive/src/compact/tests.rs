//! Tests of compaction, using an archive in a directory.

use super::*;
use crate::settings::tests::archive;
use crate::write::{build_entry, own_entry};
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Pack, RecordingId, v1};

/// Returns a pack with blocks of all codecs. Packs of the same `guest` differ by `run` in one byte of each
/// block.
fn pack(guest: u8, run: u8) -> Bytes {
    let block = |number: usize| {
        let noise = (0..).flat_map(|at| Hash::of(format!("{guest} {number} {}", at % 90).as_bytes()).0);
        let mut bytes: Vec<u8> = noise.take([4096, 4096, 5000, 65_536][number % 4]).collect();
        if number % 4 == 0 {
            bytes[2000..].fill(0);
        }
        bytes[number] = run;
        (Hash::of(&bytes), Block::from(Bytes::from(bytes)))
    };
    Pack::of(Vec::from_iter((0..40).map(block)).iter(), &mut Slabs::default())
}

/// Archives recording `number` with the packs `shared` and `new`. Stores `new` in object `number`, and
/// returns their locations.
async fn add(archive: &Archive, number: u8, shared: &[PackPart], new: &[Bytes]) -> Vec<PackPart> {
    let mut from = 0;
    let part = |pack: &Bytes| {
        let bytes = pack.len() as u32;
        from += bytes;
        PackPart { pack: Hash::of(pack), object: object_name(number.into()), from: from - bytes, bytes }
    };
    let parts: Vec<PackPart> = new.iter().map(part).collect();
    archive.bucket.create(&Name::Data(number.into()), new.concat().into()).await.unwrap();
    let id = RecordingId([number; 16]);
    let zero = Bytes::from(Hash::ZERO.to_vec());
    let row = v1::RecordingRow {
        recording: id.to_vec().into(),
        last_chunk: zero.clone(),
        rewritten_from: zero,
        ..Default::default()
    };
    let entry = build_entry(&row, number.into(), [shared, &parts].concat(), vec![]).unwrap();
    archive.bucket.create_sealed(&own_entry(archive, id, 1).into(), &entry.encode()).await.unwrap();
    parts
}

async fn check(archive: &Archive, parts: &[PackPart]) {
    let objects = Objects::new(archive.bucket.clone());
    for part in parts {
        let pack = objects.pack(part).await.unwrap();
        let object = object_number(&part.object).unwrap();
        for (from, bytes) in [(0, 16), (16, 40 * 44), (1000, 3000), (pack.len() - 5, 5)] {
            let read = objects.read(object, u64::from(part.from) + from as u64, bytes as u64).await.unwrap();
            assert_eq!(read, pack[from..from + bytes]);
        }
    }
}

#[tokio::test]
async fn later_runs_use_only_the_first_run_as_their_base() {
    let (archive, _dir) = archive().await;
    let first = add(&archive, 1, &[], &[pack(0, 0), pack(1, 1)]).await;
    let second = add(&archive, 2, &first[..1], &[pack(1, 2)]).await;
    // This reader caches the plain form before the compaction, as a replica's reader would.
    let objects = Objects::new(archive.bucket.clone());
    objects.pack(&first[0]).await.unwrap();
    assert_eq!(compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap().objects, 2);
    objects.pack(&second[0]).await.unwrap();
    let third = add(&archive, 3, &first[..1], &[pack(1, 3)]).await;
    let later = compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
    assert!(later.objects == 1 && later.bytes_after * 10 < later.bytes_before, "{later:?}");
    assert_eq!(archive.bucket.list(DATA).await.unwrap(), []);
    check(&archive, &[first, second, third].concat()).await;
    let layouts = layouts(&archive.bucket, &HashSet::from([1, 2, 3]), &HashSet::from([3])).await.unwrap();
    assert_eq!(HashSet::from_iter(all_bases(&layouts)), HashSet::from([1]));
}

#[tokio::test]
async fn a_leftover_is_replaced_and_a_damaged_object_is_left_alone() {
    let (archive, _dir) = archive().await;
    let first = add(&archive, 1, &[], &[pack(0, 0)]).await;
    archive.bucket.create(&Name::Compacted(1), "leftover of an interrupted compaction".into()).await.unwrap();
    check(&archive, &first).await;
    let mut corrupt = pack(2, 0).to_vec();
    corrupt[9000] ^= 1;
    add(&archive, 2, &[], &[pack(1, 0), corrupt.into()]).await;
    let done = compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
    assert_eq!((done.objects, done.damaged), (1, vec![object_name(2)]));
    assert!(archive.bucket.has(&Name::Data(2)).await.unwrap());
    check(&archive, &first).await;
}

#[tokio::test]
async fn detects_a_corrupt_compacted_object() {
    let (archive, dir) = archive().await;
    let parts = add(&archive, 1, &[], &[pack(0, 0)]).await;
    compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
    let path = dir.path().join(Name::Compacted(1).to_string());
    let whole = std::fs::read(&path).unwrap();
    for at in (0..14).chain([100, 1000, whole.len() / 2, whole.len() - 1]) {
        let mut changed = whole.clone();
        changed[at] ^= 4;
        std::fs::write(&path, changed).unwrap();
        assert!(Objects::new(archive.bucket.clone()).pack(&parts[0]).await.is_err(), "byte {at}");
    }
}

/// An operator recovers the deleted plain form of an object that other objects are compressed against. When
/// the object is compacted again, those other objects must not become its bases, even if its earlier
/// compacted form is missing or corrupt.
#[tokio::test]
async fn compacts_an_undeleted_base_without_losing_data() {
    for compacted_form in ["intact", "corrupt", "missing"] {
        let (archive, dir) = archive().await;
        let path = |name: Name| dir.path().join(name.to_string());
        let first = add(&archive, 1, &[], &[pack(0, 0), pack(0, 1)]).await;
        let second = add(&archive, 2, &first, &[pack(0, 2)]).await;
        let all = [first, second].concat();
        let plain = std::fs::read(path(Name::Data(1))).unwrap();
        compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
        std::fs::write(path(Name::Data(1)), plain).unwrap();
        match compacted_form {
            "corrupt" => std::fs::write(path(Name::Compacted(1)), "corrupt").unwrap(),
            "missing" => std::fs::remove_file(path(Name::Compacted(1))).unwrap(),
            _ => {}
        }
        check(&archive, &all).await;
        assert_eq!(compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap().objects, 1, "{compacted_form}");
        assert_eq!(archive.bucket.list(DATA).await.unwrap(), [], "{compacted_form}");
        check(&archive, &all).await;
    }
}

#[tokio::test]
async fn truncated_plain_object_does_not_replace_an_intact_compacted_one() {
    let (archive, dir) = archive().await;
    let parts = add(&archive, 1, &[], &[pack(0, 0), pack(1, 0)]).await;
    compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
    std::fs::write(dir.path().join(Name::Data(1).to_string()), pack(0, 0)).unwrap();
    check(&archive, &parts).await;
    compact(&archive, DEFAULT_LEVEL, |_| {}).await.unwrap();
    assert_eq!(archive.bucket.list(DATA).await.unwrap(), []);
    check(&archive, &parts).await;
}
