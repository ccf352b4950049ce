//! Fuzz checks for archive entries and the bodies of compacted objects.

use heddle_archive::compacted::{BlockRange, Contents, SplitPack};
use heddle_archive::format::{Entry, LogPart, PackPart, VERSION, object_name};
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, Pack, RecordingId, SnapshotPlace};

pub(super) fn check_entry(bytes: &[u8]) -> bool {
    let Ok(entry) = Entry::decode(bytes) else { return false };
    assert_eq!(Entry::decode(&entry.encode()).ok().as_ref(), Some(&entry));
    let _ = entry.bytes();
    true
}

pub(super) fn entry_seeds() -> Vec<Vec<u8>> {
    let empty = Entry {
        version: VERSION,
        recording: RecordingId([7; 16]),
        revision: Hash([1; 32]),
        archived_unix_ms: 1,
        state: "sealed".into(),
        events: 0,
        icount: 0,
        last_chunk: Hash::ZERO,
        anchor: Hash::ZERO,
        manifest: "{}".into(),
        snapshots: vec![],
        log: vec![],
        packs: vec![],
    };
    let place = SnapshotPlace { icount: 5, event: 6, root: Hash([2; 32]), digest: Hash([3; 32]) };
    let object = object_name(77);
    let whole = Entry {
        events: 9,
        snapshots: vec![place],
        log: vec![LogPart { object: object.clone(), from: 100, bytes: 50, chunks: 2 }],
        packs: vec![PackPart { pack: Hash([4; 32]), object, from: 0, bytes: 100 }],
        ..empty.clone()
    };
    vec![empty.encode().to_vec(), whole.encode().to_vec()]
}

fn contents(byte: u8) -> Contents {
    let blocks = [vec![byte; 4096], vec![7; 100]].map(|plain| (Hash::of(&plain), Block::Plain(plain.into())));
    SplitPack::first(&Pack::of(blocks.iter(), &mut Slabs::default())).unwrap().contents
}

pub(super) fn check_body(bytes: &[u8]) -> bool {
    Contents::decode(bytes, &[&contents(1)]).map(|contents| contents.pack(&[])).is_ok()
}

pub(super) fn body_seeds() -> Vec<Vec<u8>> {
    let uses = [&[][..], &[BlockRange { base: 0, first: 0, blocks: 2 }]];
    uses.iter().map(|uses| contents(2).encode(&[&contents(1)], uses, 1).unwrap()).collect()
}
