//! Tests the log store's API and durability with three real replica processes.

use heddle_link::channel::MESSAGE_BYTES_MAX;
use heddle_node::delivery::rewrite::rewrite;
use heddle_proto::v1::log_store_client::LogStoreClient;
use heddle_proto::{Block, Body, Chunk, ChunkBuilder, Event, Hash, QemuEvent, Role, v1};
use heddle_store::placement::{block_shard, placement};
use heddle_store::wire::{BLOCK_BYTES_MAX, PIN_MAX, pack};
use heddle_store::{Route, StoreError};
use heddle_tests::stores::Stores;
use heddle_tests::{Processes, append, append_once, chunks, count, new_id, until};
use std::time::Duration;
use tokio_stream::wrappers::ReceiverStream;

fn events(from: u64, count: u64) -> Vec<Event> {
    let body = |i: u64| Body::Check { value: i.wrapping_mul(0x9e37_79b9_7f4a_7c15), output: i };
    (from..from + count).map(|i| Event { icount: i * 10, role: Role::Vcpu, body: body(i) }).collect()
}

/// The target size of rewritten chunks in bytes, enough for a few hundred events.
const LARGE: usize = 10 << 10;

fn manifest() -> Vec<u8> {
    b"{}".to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn epochs_duplicates_gaps_and_conflicts() {
    let p = Processes::start(0, 3_600_000).await;
    let store = &p.client.store;
    let id = new_id();
    let all = chunks(id, &events(0, 1000), 100);
    let opened = store.open(id, b"one", &manifest(), false).await.unwrap();
    assert_eq!(
        opened.epoch,
        store.open(id, b"one", &manifest(), false).await.unwrap().epoch,
        "a retried open must keep the epoch"
    );
    let other = store.open(id, b"two", &manifest(), false).await.unwrap_err();
    assert!(matches!(other, StoreError::Fenced(_)), "{other}");

    p.leader().await;
    // This request also makes the client find the leader, which `append` needs.
    assert_eq!(
        store.seal(id, 99, 0, Hash::ZERO, false).await.unwrap_err().to_string(),
        "FENCED: epoch 1 has taken over"
    );
    assert_eq!(append(store, opened.epoch, &all[..5]).await.unwrap(), 500);
    assert_eq!(append(store, opened.epoch, &all[2..4]).await.unwrap(), 500, "duplicates are acknowledged");
    let gap = append(store, opened.epoch, &all[7..8]).await.unwrap_err();
    assert_eq!(StoreError::from(gap), StoreError::Gap(500));
    let mut changed = events(500, 100);
    changed[3].icount += 1;
    let conflicting = chunks(id, &[events(0, 500), changed].concat(), 100);
    assert_eq!(append(store, opened.epoch, &all[5..6]).await.unwrap(), 600);
    let conflict = StoreError::from(append(store, opened.epoch, &conflicting[5..6]).await.unwrap_err());
    assert!(matches!(conflict, StoreError::Conflict(_)), "{conflict}");

    let fencing = store.open(id, b"two", &[], true).await.unwrap();
    assert_eq!((fencing.epoch, fencing.committed_events), (2, 600));
    let fenced = StoreError::from(append(store, opened.epoch, &all[6..7]).await.unwrap_err());
    assert!(matches!(fenced, StoreError::Fenced(_)), "{fenced}");
    store.seal(id, 2, 600, all[5].id(), true).await.unwrap();
    let sealed = StoreError::from(append(store, 2, &all[6..7]).await.unwrap_err());
    assert_eq!(sealed, StoreError::Sealed);
    assert_eq!(store.get(id).await.unwrap().state, "cut");

    // A damaged chunk is refused before it is proposed.
    let mut bytes = all[6].bytes.to_vec();
    bytes[300] ^= 1;
    let request = v1::AppendRequest {
        recording: id.to_vec().into(),
        epoch: 2,
        chunk: bytes.into(),
        rewrites: false,
        more: vec![],
    };
    let reply = store.leader(id).unwrap().append(tokio_stream::iter([request])).await;
    let status = match reply {
        Ok(reply) => reply.into_inner().message().await.unwrap_err(),
        Err(status) => status,
    };
    assert!(status.message().contains("payload does not match the hash"), "{status}");
    p.cluster.stop().await;
}

/// One writer appends more than the store's memory limit and never reads the responses. That must not block
/// other writers.
#[tokio::test(flavor = "multi_thread")]
async fn writer_that_ignores_responses_does_not_block_others() {
    let p = Processes::start(0, 3_600_000).await;
    let store = &p.client.store;
    let id = new_id();
    let epoch = store.open(id, b"one", &manifest(), false).await.unwrap().epoch;
    // The shard's leader may change shortly after the cluster starts.
    let connect = async || {
        let leader = until("a leader", async || {
            let rows = store.replicas().await;
            let shard = placement(id, rows.iter().map(|row| row.shards.len()).max()? as u32 - 1);
            let leads =
                |row: &v1::ReplicaRow| row.shards.iter().any(|s| s.shard == shard && s.role == "leader");
            rows.into_iter().find(leads).map(|row| row.address)
        })
        .await;
        // With a flow-control window of one byte, no response can be delivered.
        let endpoint = tonic::transport::Endpoint::from_shared(leader).unwrap();
        let channel = endpoint.initial_stream_window_size(1).connect().await.unwrap();
        let mut client = LogStoreClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let (requests, sent) = tokio::sync::mpsc::channel(1);
        (requests, client.append(ReceiverStream::new(sent)).await.unwrap())
    };
    let mut writer = connect().await;
    let mut builder = ChunkBuilder::new(id);
    for at in 0..60 {
        let mut data = vec![0; 3 << 20];
        rand::fill(&mut data[..]);
        let body = Body::Qemu(QemuEvent::Random { result: 0, data });
        builder.push(&Event { icount: at, role: Role::Vcpu, body });
        let chunk = builder.take().unwrap().bytes;
        // Send one chunk at a time, so that each chunk gets its own response.
        let committed = async || {
            while store.get(id).await.unwrap().committed_events <= at {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        until("the chunk to be committed", async || {
            let recording = id.to_vec().into();
            let chunk = chunk.clone();
            let request = v1::AppendRequest { recording, epoch, chunk, ..Default::default() };
            let is_sent = writer.0.send(request).await.is_ok();
            let done = tokio::time::timeout(Duration::from_secs(5), committed()).await;
            if !is_sent || done.is_err() {
                writer = connect().await;
            }
            done.ok()
        })
        .await;
    }
    let other = new_id();
    let epoch = store.open(other, b"one", &manifest(), false).await.unwrap().epoch;
    assert_eq!(append(store, epoch, &chunks(other, &events(0, 1000), 100)).await.unwrap(), 1000);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewriting_a_sealed_recording_preserves_its_events() {
    let p = Processes::start(0, 3_600_000).await;
    let store = &p.client.store;
    let id = new_id();
    let all = events(0, 5000);
    let small = chunks(id, &all, 50);
    let epoch = store.open(id, b"one", &manifest(), false).await.unwrap().epoch;
    p.leader().await;
    // Rewriting an empty recording does nothing.
    rewrite(store, id, epoch, LARGE).await.unwrap();
    append(store, epoch, &small).await.unwrap();
    let open = rewrite(store, id, epoch, LARGE).await.unwrap_err();
    assert!(format!("{open:#}").contains("seal it first"), "{open:#}");
    let old = small.last().unwrap().id();
    store.seal(id, epoch, 5000, old, false).await.unwrap();
    let before = store.get(id).await.unwrap();
    // A writer with another epoch cannot rewrite the recording, and the recording cannot switch to rewritten
    // chunks that were never stored.
    assert!(rewrite(store, id, epoch + 1, LARGE).await.is_err());
    let none = store.adopt(id, epoch, old, old).await.unwrap_err();
    assert!(matches!(none, StoreError::Conflict(_)), "{none}");
    // Leave a rewrite unfinished, so that the next one must start over. A refused chunk must not remove any
    // data.
    let mut builder = ChunkBuilder::resume(id, 0, old);
    all[..700].iter().for_each(|event| builder.push(event));
    let partial = builder.take().unwrap();
    let rewriting = |chunk: &Chunk| {
        let recording = id.to_vec().into();
        let request =
            v1::AppendRequest { recording, epoch, chunk: chunk.bytes.clone(), rewrites: true, more: vec![] };
        let client = store.leader(id);
        async move {
            let reply = client.unwrap().append(tokio_stream::iter([request])).await;
            match reply {
                Ok(reply) => reply.into_inner().message().await.map(drop),
                Err(status) => Err(status),
            }
        }
    };
    rewriting(&partial).await.unwrap();
    assert!(
        rewriting(&small[0]).await.is_err(),
        "a chunk that does not link to the old chain must be refused"
    );
    assert!(
        store.adopt(id, epoch, old, partial.id()).await.is_err(),
        "an incomplete rewrite must not be adopted"
    );

    // Read the recording continuously during the rewrite.
    let reader = store.clone();
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let expected = all.clone();
    let reading = tokio::spawn(async move {
        let mut times = 0;
        while stopped.try_recv().is_err() || times == 0 {
            let chunks = reader.read(id, 0, 5000).await.unwrap();
            let read: Vec<Event> = chunks.iter().flat_map(|chunk| chunk.events().unwrap()).collect();
            assert!(read == expected, "{} events", read.len());
            times += 1;
        }
    });
    rewrite(store, id, epoch, LARGE).await.unwrap();
    stop.send(()).unwrap();
    reading.await.unwrap();
    let after = store.get(id).await.unwrap();
    assert!(before.chunks == 100 && (4..20).contains(&after.chunks), "{} chunks", after.chunks);
    assert!(after.bytes_stored < before.bytes_stored * 3 / 4, "{} bytes", after.bytes_stored);
    assert_eq!((&after.counts, after.committed_icount), (&before.counts, before.committed_icount));
    assert_eq!(after.rewritten_from, before.last_chunk);
    let read = store.read(id, 0, 0).await.unwrap();
    let mut last = None;
    for chunk in &read {
        chunk.check_follows(last, old).unwrap();
        last = Some(&chunk.header);
    }
    let middle = store.read(id, 2000, 2001).await.unwrap();
    assert_eq!((middle.len(), read.len() as u64), (1, after.chunks));
    let new = read.last().unwrap().id();
    assert_eq!(new.to_vec(), after.last_chunk.to_vec());
    // A second rewrite changes nothing.
    rewrite(store, id, epoch, 1).await.unwrap();
    assert_eq!(store.get(id).await.unwrap().last_chunk, after.last_chunk);
    // Sealing the recording and switching it to its rewritten chunks are both idempotent.
    store.seal(id, epoch, 5000, old, false).await.unwrap();
    store.adopt(id, epoch, old, new).await.unwrap();
    // The rewritten recording can be deleted.
    store.delete(id).await.unwrap();
    assert!(matches!(store.get(id).await.unwrap_err(), StoreError::NotFound(_)));
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_are_stored_once_and_checked() {
    let p = Processes::start(0, 5000).await;
    let store = &p.client.store;
    let blocks: Vec<(Hash, bytes::Bytes)> = (0..300u32)
        .map(|i| {
            let bytes = bytes::Bytes::from(i.to_le_bytes().repeat(1024));
            (Hash::of(&bytes), bytes)
        })
        .collect();
    let owner = new_id();
    assert_eq!(store.put_blocks(owner, blocks.clone()).await.unwrap().0, 300);
    assert_eq!(
        store.put_blocks(owner, blocks.clone()).await.unwrap(),
        (0, 0),
        "stored blocks must not be sent again"
    );
    let hashes: Vec<Hash> = blocks.iter().map(|(hash, _)| *hash).collect();
    let found = store.get_blocks(&hashes).await.unwrap();
    assert!(found.iter().zip(&blocks).all(|(found, (_, bytes))| found == bytes));
    // Store more small blocks on one shard than one request can pin, and include each block twice.
    let shards = store.shards().await.unwrap();
    let shard = block_shard(hashes[0], shards);
    let small = (0..).map(|i: u32| bytes::Bytes::from(i.to_le_bytes().to_vec()));
    let small =
        small.map(|bytes| (Hash::of(&bytes), bytes)).filter(|(hash, _)| block_shard(*hash, shards) == shard);
    let small: Vec<(Hash, bytes::Bytes)> = small.take(PIN_MAX + 1).collect();
    let sent = store.put_blocks(owner, [&small[..], &small[..]].concat()).await.unwrap();
    assert_eq!(sent.0, small.len() as u64, "equal blocks are sent once");
    let (last, bytes) = &small[PIN_MAX];
    assert_eq!(store.get_blocks(&[*last]).await.unwrap(), [bytes]);
    // Send malformed requests, as an incompatible or faulty client might.
    let pack_one = |bytes: &bytes::Bytes| pack([(hashes[0], Block::from(bytes.clone()))].iter());
    let (_, lengths, data) = pack_one(&bytes::Bytes::from_static(b"other"));
    let good = v1::PutBlocksRequest {
        owner: owner.to_vec().into(),
        shard,
        hashes: hashes[0].to_vec().into(),
        lengths,
        data,
    };
    let cut = good.data.slice(1..);
    let (_, whole, data) = pack_one(&blocks[0].1);
    let longer: bytes::Bytes = [&data[..], &[0]].concat().into();
    let many = hashes[0].0.repeat(PIN_MAX + 1).into();
    let zeros = bytes::Bytes::from(vec![0; BLOCK_BYTES_MAX]);
    let zeros = (Hash::of(&zeros), Block::from(zeros));
    let (hash, length, data_of_one) = pack([&zeros].into_iter());
    let bomb = v1::PutBlocksRequest {
        owner: good.owner.clone(),
        shard: block_shard(zeros.0, shards),
        hashes: hash.repeat(9).into(),
        lengths: length.repeat(9),
        data: data_of_one.repeat(9).into(),
    };
    for (bad, why) in [
        (good.clone(), "does not match its hash"),
        (
            v1::PutBlocksRequest { hashes: hashes[0].0[1..].to_vec().into(), ..good.clone() },
            "invalid hash list",
        ),
        (v1::PutBlocksRequest { hashes: bytes::Bytes::new(), ..good.clone() }, "incompatible release"),
        (v1::PutBlocksRequest { shard: shard % shards + 1, ..good.clone() }, "does not belong to shard"),
        (
            v1::PutBlocksRequest { lengths: vec![], ..good.clone() },
            "hashes (1) differs from the number of lengths (0)",
        ),
        (
            v1::PutBlocksRequest { lengths: vec![u32::MAX], ..good.clone() },
            "extends past the end of the data",
        ),
        (v1::PutBlocksRequest { lengths: vec![1], ..good.clone() }, "does not decompress"),
        (v1::PutBlocksRequest { data: cut, ..good.clone() }, "extends past the end of the data"),
        (
            v1::PutBlocksRequest { lengths: whole, data: longer, ..good.clone() },
            "after the last block (length 1)",
        ),
        (v1::PutBlocksRequest { hashes: many, ..good.clone() }, "too many hashes: 4097; the limit is 4096"),
        (bomb, "to more than 8388608 bytes"),
    ] {
        let mut client = store.leader(Route::Shard(shard)).unwrap();
        let status = client.put_blocks(bad).await.unwrap_err();
        assert!(status.message().contains(why), "{status}");
    }
    let mut client = store.leader(Route::Shard(shard)).unwrap();
    let status = client.get_blocks(v1::BlockHashes::default()).await.unwrap_err();
    assert!(status.message().contains("incompatible release"), "{status}");
    assert!(matches!(store.get_blocks(&[Hash([9; 32])]).await, Err(StoreError::NotFound(_))));
    p.cluster.stop().await;
}

/// Repeatedly kills replicas under load, and then checks that every replica has every acknowledged chunk.
#[tokio::test(flavor = "multi_thread")]
async fn kill_9_loses_no_acknowledged_data() {
    // Use a long lease, because this writer sends no heartbeats and the coordinator would truncate its
    // recording.
    let mut p = Processes::start(0, 3_600_000).await;
    let store = p.client.store.clone();
    let id = new_id();
    let opened = store.open(id, b"load", &manifest(), false).await.unwrap();
    let all = chunks(id, &events(0, count(400_000, 6_000_000)), 200);
    let (acked_sender, acked) = tokio::sync::watch::channel(0u64);
    let writer = {
        let store = store.clone();
        let all = all.clone();
        tokio::spawn(async move {
            let mut next = 0;
            while next < all.len() {
                let end = (next + 8).min(all.len());
                match append_once(&store, opened.epoch, &all[next..end]).await {
                    Ok(committed) => {
                        acked_sender.send_replace(committed);
                        next = end;
                    }
                    // Retry the whole batch. If the store has already committed a chunk, it acknowledges that
                    // chunk again.
                    Err(status) => {
                        assert!(heddle_link::channel::is_transient(&status), "{status}");
                        store.redirect(id, store.tried(id), &status);
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
                if acked_sender.is_closed() {
                    return next;
                }
            }
            next
        })
    };
    let kills = count(4, 200);
    for kill in 0..kills {
        let before = *acked.borrow();
        until("more chunks to be acknowledged", async || {
            (*acked.borrow() > before || writer.is_finished()).then_some(())
        })
        .await;
        let victim = match kill % 3 {
            0 => p.leader().await,
            n => format!("replica-{n}"),
        };
        p.cluster.kill(&victim).await.unwrap();
        let before = *acked.borrow();
        until("the other two replicas to continue", async || {
            if let Some((_, why)) = p.cluster.failed_component() {
                panic!("kill {kill}: {why}");
            }
            (*acked.borrow() > before || writer.is_finished()).then_some(())
        })
        .await;
        p.cluster.start_component(&victim).unwrap();
    }
    let acknowledged = *acked.borrow();
    drop(acked);
    writer.await.unwrap();
    assert!(acknowledged > 0);
    // Kill all three replicas and restart them, so that the data must come from their disks.
    for replica in 1..=3 {
        p.cluster.kill(&format!("replica-{replica}")).await.unwrap();
    }
    for replica in 1..=3 {
        p.cluster.start_component(&format!("replica-{replica}")).unwrap();
    }
    let found = until("the recording", async || store.read(id, 0, 0).await.ok()).await;
    let stored = found.last().unwrap().header.end_event();
    assert!(stored >= acknowledged, "{acknowledged} events were acknowledged, but only {stored} are stored");
    assert!(found.iter().zip(&all).all(|(found, written)| found.bytes == written.bytes));
    // Each replica must catch up to the same end.
    for address in store.addresses() {
        let direct = heddle_store::StoreClient::new(vec![address.clone()]);
        let chunks = until("the replica to catch up", async || direct.read(id, 0, 0).await.ok()).await;
        assert_eq!(chunks.last().unwrap().header.end_event(), stored, "{address}");
    }
    p.cluster.stop().await;
}

/// A listing that does not fit in one gRPC message is streamed in several.
#[tokio::test(flavor = "multi_thread")]
async fn large_listings_span_several_messages() {
    let p = Processes::start(0, 3_600_000).await;
    let store = &p.client.store;
    let long = vec![b' '; 60_000];
    let mut ids = std::collections::BTreeSet::new();
    for _ in 0..40 {
        let id = new_id();
        store.open(id, b"one", &long, false).await.unwrap();
        ids.insert(id.to_vec());
    }
    let listed: Vec<Vec<u8>> = store.list().await.unwrap().iter().map(|row| row.recording.to_vec()).collect();
    assert_eq!(listed, Vec::from_iter(ids), "each recording must be listed once, in id order");
    let epoch = store.meta_acquire("a test").await.unwrap();
    let row =
        |number: u8| v1::MetaRow { key: format!("many/{number:02}"), value: vec![number; 100_000].into() };
    let rows: Vec<v1::MetaRow> = (0..30).map(row).collect();
    for row in &rows {
        store.meta_write(epoch, vec![row.clone()], vec![]).await.unwrap();
    }
    store
        .meta_write(epoch, vec![v1::MetaRow { key: "other".into(), value: "x".into() }], vec![])
        .await
        .unwrap();
    assert_eq!(store.meta_scan("many/").await.unwrap(), rows);
    p.cluster.stop().await;
}

/// The journal is the source of truth, so a deleted, corrupt or outdated catalog is rebuilt.
#[tokio::test(flavor = "multi_thread")]
async fn lost_catalog_is_rebuilt_from_the_journal() {
    let mut p = Processes::start(0, 3_600_000).await;
    let store = p.client.store.clone();
    let id = new_id();
    let all = chunks(id, &events(0, 5000), 100);
    let opened = store.open(id, b"one", &manifest(), false).await.unwrap();
    append(&store, opened.epoch, &all[..10]).await.unwrap();
    let catalog = |p: &Processes, replica: u64| p.cluster.dir().join(format!("replica-{replica}/catalog"));
    let old = tempfile::tempdir().unwrap();
    p.cluster.kill("replica-3").await.unwrap();
    Stores::copy(&catalog(&p, 3), old.path());
    p.cluster.start_component("replica-3").unwrap();
    // Replica 3 may have been the shard's leader, so this append may need to retry.
    append(&store, opened.epoch, &all[10..]).await.unwrap();
    store.seal(id, opened.epoch, 5000, all.last().unwrap().id(), false).await.unwrap();
    for replica in 1..=3 {
        p.cluster.kill(&format!("replica-{replica}")).await.unwrap();
    }
    std::fs::remove_dir_all(catalog(&p, 1)).unwrap();
    for entry in std::fs::read_dir(catalog(&p, 2)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            std::fs::write(path, b"garbage".repeat(100)).unwrap();
        }
    }
    std::fs::remove_dir_all(catalog(&p, 3)).unwrap();
    Stores::copy(old.path(), &catalog(&p, 3));
    for replica in 1..=3 {
        p.cluster.start_component(&format!("replica-{replica}")).unwrap();
    }
    for address in store.addresses() {
        let direct = heddle_store::StoreClient::new(vec![address.clone()]);
        let row = until("the recording", async || direct.get(id).await.ok()).await;
        assert_eq!((row.state.as_str(), row.committed_events), ("sealed", 5000), "{address}");
        assert_eq!(direct.read(id, 0, 0).await.unwrap(), all, "{address}");
    }
    p.cluster.stop().await;
}

/// Any replica can serve a range of icounts, and can stream a recording that is still being written.
#[tokio::test(flavor = "multi_thread")]
async fn reads_by_icount_and_follows_a_live_recording() {
    let p = Processes::start(0, 3_600_000).await;
    let store = p.client.store.clone();
    let id = new_id();
    let all = chunks(id, &events(0, 5000), 100);
    let epoch = store.open(id, b"one", &manifest(), false).await.unwrap().epoch;
    let followers: Vec<_> = store
        .addresses()
        .into_iter()
        .map(|address| {
            let direct = heddle_store::StoreClient::new(vec![address]);
            tokio::spawn(async move {
                let mut seen = vec![];
                direct
                    .follow(id, 0, |chunk| {
                        seen.push(chunk);
                        true
                    })
                    .await
                    .unwrap();
                seen
            })
        })
        .collect();
    for part in all.chunks(7) {
        append(&store, epoch, part).await.unwrap();
    }
    store.seal(id, epoch, 5000, all.last().unwrap().id(), false).await.unwrap();
    for follower in followers {
        assert!(follower.await.unwrap() == all);
    }
    // Event `i` has the icount `10 * i`.
    for (from, to, first, last) in
        [(12_345, 20_000, 1200, 2000), (0, 5, 0, 0), (49_990, 0, 4900, 4900), (990, 1000, 0, 100)]
    {
        let request = v1::ReadRequest {
            recording: id.to_vec().into(),
            by_icount: true,
            from_icount: from,
            to_icount: to,
            ..Default::default()
        };
        let address = store.addresses().pop().unwrap();
        let mut replies = store.at(&address).unwrap().read(request).await.unwrap().into_inner();
        let mut found = vec![];
        while let Some(reply) = replies.message().await.unwrap() {
            found.push(Chunk::parse(reply.chunk).unwrap().header.first_event);
        }
        assert_eq!((found.first(), found.last()), (Some(&first), Some(&last)), "{from}..{to}: {found:?}");
    }
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_nothing_is_acknowledged() {
    let mut p = Processes::start(0, 5000).await;
    let store = p.client.store.with_retry_timeout(Duration::from_millis(600));
    p.cluster.kill("replica-1").await.unwrap();
    p.cluster.kill("replica-2").await.unwrap();
    let refused = store.open(new_id(), b"x", &manifest(), false).await.unwrap_err();
    assert!(matches!(refused, StoreError::Unavailable(_)), "{refused}");
    let output = p.heddle(&["get", "replicas", "-o", "json"]).await.expect(0);
    let unreachable = output.json().as_array().unwrap().iter().filter(|r| r["role"] == "unreachable").count();
    assert_eq!(unreachable, 2);
    p.cluster.stop().await;
}

/// A replica whose directory was wiped has forgotten its votes, so its peers must refuse it.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_replica_does_not_vote_under_its_old_id() {
    let mut p = Processes::start(0, 5000).await;
    let leader = p.leader().await;
    let others: Vec<String> =
        (1..=3).map(|i| format!("replica-{i}")).filter(|name| *name != leader).collect();
    p.client.store.open(new_id(), b"before", &manifest(), false).await.unwrap();
    p.cluster.kill(&others[0]).await.unwrap();
    std::fs::remove_dir_all(p.cluster.dir().join(&others[0])).unwrap();
    p.cluster.start_component(&others[0]).unwrap();
    p.client.store.open(new_id(), b"two of three", &manifest(), false).await.unwrap();
    p.cluster.kill(&others[1]).await.unwrap();
    let store = p.client.store.with_retry_timeout(Duration::from_secs(2));
    let refused = store.open(new_id(), b"one and a wiped one", &manifest(), false).await.unwrap_err();
    assert!(matches!(refused, StoreError::Unavailable(_)), "{refused}");
    p.cluster.start_component(&others[1]).unwrap();
    until("a majority", async || store.open(new_id(), b"after", &manifest(), false).await.ok()).await;
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_component_serves_health_and_reflection() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let p = Processes::start(1, 5000).await;
    let nodes = p.client.coordinator.clone().nodes(v1::NodesRequest {}).await.unwrap().into_inner().nodes;
    let file = &p.client.file;
    let components = [
        (file.replicas[0].clone(), "heddle.v1.LogStore"),
        (file.coordinator.clone(), "heddle.v1.Coordinator"),
        (nodes[0].address.clone(), "heddle.v1.Node"),
    ];
    for (address, service) in components {
        let channel = heddle_link::channel::connect(&address).unwrap();
        let health = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await.unwrap();
        assert_eq!(health.into_inner().status, 1, "{service} is not serving");
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let mut answers = ServerReflectionClient::new(channel)
            .server_reflection_info(tokio_stream::iter([request]))
            .await
            .unwrap()
            .into_inner();
        let answer = answers.message().await.unwrap().unwrap().message_response;
        let Some(MessageResponse::ListServicesResponse(list)) = answer else { panic!("{answer:?}") };
        assert!(list.service.iter().any(|s| s.name == service), "reflection does not list {service}");
    }
    p.cluster.stop().await;
}
