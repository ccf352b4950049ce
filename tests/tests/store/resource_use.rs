//! Tests costs that must not grow with the size of a store or a log: the memory and reads of a restart, the
//! writes of the journal, each replica's share of the reads, and the memory of commands. The measurements come
//! from `/proc`.

use heddle_proto::{Body, Event, Hash, RecordingId, Role};
use heddle_storage::journal::disk::Directory;
use heddle_storage::journal::{Journal, JournalConfig, bulk_frame};
use heddle_store::StoreClient;
use heddle_tests::stores::Stores;
use heddle_tests::{Child, Processes, copy, new_id, pages, until};
use rand::Rng;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::Arc;

const MIB: u64 = 1 << 20;

/// Returns the number after `key` in `/proc/PID/FILE`, or `None` if the process has exited.
fn proc_value(child: &Child, file: &str, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", child.id())).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

fn read_bytes(child: &Child) -> u64 {
    proc_value(child, "io", "rchar:").unwrap()
}

fn peak_bytes(child: &Child) -> Option<u64> {
    proc_value(child, "status", "VmHWM:").map(|kib| kib << 10)
}

/// Stores a recording with about `bytes` bytes of pages. Returns its id and the hashes of the pages.
async fn fill(store: &StoreClient, bytes: u64) -> (RecordingId, Vec<Hash>) {
    let id = new_id();
    let mut hashes = vec![];
    store.open(id, b"writer", b"{}", false).await.unwrap();
    for seed in 0..bytes / (4 * MIB) {
        let pages = pages(seed, 2048);
        hashes.extend(pages.iter().map(|(hash, _)| *hash));
        store.put_blocks(id, pages).await.unwrap();
    }
    (id, hashes)
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_uses_little_memory_and_reads_little_after_a_clean_stop() {
    // The amount of data to store. It is less than a running replica writes between two checkpoints.
    const STORED: u64 = 440 * MIB;
    let mut stores = Stores::new(1);
    let (id, hashes) = fill(&stores.client(), STORED).await;
    let restart = async |stores: &mut Stores| {
        stores.start(1, &[]);
        stores.client().get(id).await.unwrap();
        let child = &stores.replica(1).child;
        let cost = (read_bytes(child), peak_bytes(child).unwrap());
        stores.client().reading(id).get_blocks(&[hashes[0], hashes[hashes.len() - 1]]).await.unwrap();
        println!("a restart has read {} MiB and held {} MiB", cost.0 / MIB, cost.1 / MIB);
        cost
    };
    stores.kill(1);
    let (_, held) = restart(&mut stores).await;
    assert!(held < STORED / 4);
    // A kill loses an arbitrary part of the catalog. In the worst case, the whole log must be applied again.
    stores.kill(1);
    std::fs::remove_dir_all(stores.dir(1).join("catalog")).unwrap();
    let (_, held) = restart(&mut stores).await;
    assert!(held < STORED / 4);
    stores.stop(1).await;
    let (read, _) = restart(&mut stores).await;
    // The restart reads the newest segment twice, and the preallocated segment once.
    assert!(read < 3 * 64 * MIB + 8 * MIB);
}

#[test]
fn growing_journal_reserves_its_space_and_writes_data_once() {
    let written_by_thread = || {
        let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        text.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse::<u64>().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let config = JournalConfig { segment_bytes: 8 * MIB, reserve_bytes: 0, in_background: false };
    let open = || Journal::open(Arc::new(Directory::open(dir.path()).unwrap()), config, |_| {}).unwrap();
    let before = written_by_thread();
    let mut journal = open();
    let mut stored = vec![];
    // The run of small frames makes the journal write some zeros. The last frame needs several writes.
    for kib in [&[8; 12][..], &[64, 1000, 5000]].concat().repeat(2) {
        let mut data = vec![0; kib << 10];
        rand::rng().fill_bytes(&mut data);
        stored.push((journal.append(&[bulk_frame(0, data.clone().into())]).unwrap()[0], data));
    }
    let written = written_by_thread() - before;
    let payload: u64 = stored.iter().map(|(_, data)| data.len() as u64).sum();
    assert!(written < payload * 115 / 100, "{written} bytes were written for {payload} bytes of data");
    drop(journal);
    let segments = open().segments();
    assert_eq!(segments.numbers(), [1, 2]);
    assert!(stored.iter().all(|(at, data)| segments.read(*at).unwrap() == *data));
    for file in std::fs::read_dir(dir.path()).unwrap() {
        assert!(file.unwrap().metadata().unwrap().blocks() * 512 >= 8 * MIB, "a segment has holes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn block_reads_are_spread_over_the_replicas() {
    const STORED: u64 = 4 * MIB;
    let mut stores = Stores::new(3);
    let (id, hashes) = fill(&stores.client(), STORED).await;
    let read = |stores: &mut Stores| [1, 2, 3].map(|id| read_bytes(&stores.replica(id).child));
    let before = read(&mut stores);
    // Each of the 60 clients picks a replica at random. The chance that a replica gets fewer than three of
    // them, which fails the test, is one in 20 million.
    for _ in 0..60 {
        stores.client().reading(id).get_blocks(&hashes).await.unwrap();
    }
    let after = read(&mut stores);
    let readers = [0, 1, 2].map(|at| (after[at] - before[at]) / STORED);
    assert!(readers.iter().all(|count| *count >= 3), "{readers:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_and_diff_do_not_load_the_whole_log() {
    const EVENTS: u64 = 3_000_000;
    let p = Processes::start(0, 3_600_000).await;
    p.heddle(&["record", "builtin", "--name", "real", "--until", "round 1"]).await.expect(0);
    let mut row = p.row("real").await.unwrap();
    row.snapshots.clear();
    let event = |i| Event { icount: i, role: Role::Vcpu, body: Body::Check { value: i, output: 0 } };
    let events = Vec::from_iter((0..EVENTS).map(event));
    copy(&p.client.store, &row, "short", &events[..events.len() / 10], |at| at).await;
    copy(&p.client.store, &row, "long", &events, |at| at).await;
    for line in ["events NAME", "diff NAME NAME"] {
        let peak = async |name| {
            let mut command = p.command();
            command.args(line.replace("NAME", name).split(' ')).stdout(Stdio::null());
            let mut child = Child::spawn(&mut command);
            let mut peak = None;
            let status = until("the command to end", async || {
                peak = peak_bytes(&child).or(peak);
                child.try_wait()
            });
            assert!(status.await.success(), "{line}");
            peak.unwrap()
        };
        let short = peak("short").await;
        let long = peak("long").await;
        println!("{line}: {} MiB, and {} MiB for ten times the events", short / MIB, long / MIB);
        assert!(long < short + size_of_val(&events[..]) as u64 / 3);
    }
    p.cluster.stop().await;
}
