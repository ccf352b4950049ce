//! Tests that the outbox preserves chunks and their order, and respects its size limit.

use super::*;
use heddle_proto::{Body, ChunkBuilder, Event, Role};

fn chunks(count: u64) -> Vec<Chunk> {
    let mut builder = ChunkBuilder::new(RecordingId([3; 16]));
    (0..count)
        .map(|i| {
            for k in 0..20 {
                let value = i * 31 + k;
                builder.push(&Event {
                    icount: i * 100 + k,
                    role: Role::Vcpu,
                    body: Body::Check { value, output: value },
                });
            }
            builder.take().unwrap()
        })
        .collect()
}

#[test]
fn reports_full_until_drained() {
    let dir = tempfile::tempdir().unwrap();
    let all = chunks(20);
    let bound = all[0].bytes.len() as u64 * 4;
    let mut outbox = Outbox::create(dir.path(), RecordingId([3; 16]), [1; 16], bound).unwrap();
    assert!(!outbox.is_full());
    all.iter().for_each(|chunk| outbox.push(chunk.clone()));
    assert!(outbox.is_full());
    assert!(outbox.pending_bytes() <= bound, "the outbox must stay within its limit");
    for chunk in &all {
        assert_eq!(
            outbox.pending(0).unwrap().as_ref(),
            Some(chunk),
            "every chunk must be returned, in order"
        );
        assert_eq!(outbox.acknowledge(chunk.header.end_event()), (1, chunk.bytes.len() as u64));
    }
    assert!(!outbox.is_full() && outbox.is_empty());
    outbox.remove().unwrap();
}

#[test]
fn recovers_intact_prefix_of_truncated_outbox() {
    let dir = tempfile::tempdir().unwrap();
    let all = chunks(6);
    let mut outbox = Outbox::create(dir.path(), RecordingId([3; 16]), [1; 16], 1 << 20).unwrap();
    all.iter().for_each(|chunk| outbox.push(chunk.clone()));
    assert!(lock_abandoned(dir.path()).is_empty(), "a locked outbox must not be recovered");
    let path = outbox.path().to_path_buf();
    drop(outbox);
    let found: Vec<PathBuf> = lock_abandoned(dir.path()).into_iter().map(|(path, _)| path).collect();
    assert_eq!(found, vec![path.clone()]);
    let whole = std::fs::read(&path).unwrap();
    for len_kept in (40..whole.len()).step_by(37) {
        std::fs::write(&path, &whole[..len_kept]).unwrap();
        let found = read_abandoned(&path, &File::open(&path).unwrap()).unwrap();
        assert_eq!(found.token, [1; 16]);
        assert_eq!(found.chunks[..], all[..found.chunks.len()]);
    }
    std::fs::write(&path, &whole).unwrap();
    assert_eq!(read_abandoned(&path, &File::open(&path).unwrap()).unwrap().chunks, all);
}

#[test]
fn frees_and_skips_acknowledged_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let all = chunks(30_000);
    let mut outbox = Outbox::create(dir.path(), RecordingId([3; 16]), [1; 16], 1 << 30).unwrap();
    all.iter().for_each(|chunk| outbox.push(chunk.clone()));
    let acknowledged = all.len() - 10;
    outbox.acknowledge(all[acknowledged - 1].header.end_event());
    let path = outbox.path().to_path_buf();
    drop(outbox);
    let file = File::open(&path).unwrap();
    let on_disk = std::os::unix::fs::MetadataExt::blocks(&file.metadata().unwrap()) * 512;
    assert!(on_disk < file.metadata().unwrap().len() / 2, "{on_disk} bytes are still on disk");
    assert!(read_past_hole(&path, &file).unwrap().len() < 2 * PUNCH_BYTES as usize);
    let found = read_abandoned(&path, &file).unwrap().chunks;
    assert!(found.ends_with(&all[acknowledged..]), "{} chunks", found.len());
}

#[test]
fn chunks_reach_the_store_although_the_disk_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let id = RecordingId([1; 16]);
    let mut outbox = Outbox::create(dir.path(), id, [2; 16], 1 << 20).unwrap();
    outbox.file = File::create("/dev/full").unwrap();
    let mut builder = ChunkBuilder::new(id);
    builder.push(&Event { icount: 1, role: Role::Vcpu, body: Body::End });
    let chunk = builder.take().unwrap();
    outbox.push(chunk.clone());
    assert!(outbox.is_full() && outbox.pending(0).unwrap() == Some(chunk));
    assert_eq!((outbox.acknowledge(1).0, outbox.written_events()), (1, 1));
    assert!(outbox.is_empty() && !outbox.is_full());
}
