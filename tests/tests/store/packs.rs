//! Tests that recordings share packs of blocks, and that clients of release 0.4.0 can read blocks from packs.

use bytes::Bytes;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, Pack, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::pack;
use heddle_store::{Route, StoreClient, StoreError};
use heddle_tests::stores::{Store, Stores, free_port};
use heddle_tests::{new_id, pages, until};
use std::time::Duration;

/// Returns the number of journal bytes that are still referenced.
async fn live_bytes(store: &StoreClient) -> u64 {
    let mut client = store.leader(Route::Shard(0)).unwrap();
    client.replicas(v1::ReplicasRequest {}).await.unwrap().into_inner().me.unwrap().live_bytes
}

/// Waits until the store accepts packs, which it does once all replicas know each other's feature level.
async fn wait_for_pack_support(store: &StoreClient) {
    until("the store to accept packs", async || {
        let owner = new_id().to_vec().into();
        let request = v1::FindRequest { owner, hashes: vec![0; 32].into(), ..Default::default() };
        store.leader(Route::Shard(0)).unwrap().find_blocks(request).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn packs_are_shared_and_freed_with_their_last_recording() {
    let stores = Stores::new(3);
    let store = stores.client();
    wait_for_pack_support(&store).await;
    let before = live_bytes(&store).await;
    let all = pages(1, 3000);
    let hashes: Vec<Hash> = all.iter().map(|(hash, _)| *hash).collect();
    let mut ids: Vec<RecordingId> = vec![];
    let mut epochs = vec![];
    for _ in 0..3 {
        let id = new_id();
        epochs.push(store.open(id, b"writer", b"{}", false).await.unwrap().epoch);
        ids.push(id);
    }
    let (sent, bytes) = store.put_blocks(ids[0], all.clone()).await.unwrap();
    assert!(sent == 3000 && bytes > 3000 * 2048, "{sent} blocks, {bytes} bytes");
    assert_eq!(
        store.put_blocks(ids[0], all.clone()).await.unwrap(),
        (0, 0),
        "stored blocks must not be sent again"
    );
    // A new client, which has no cached state, stores the same pages in a different order.
    let other = stores.client();
    let more = pages(2, 10);
    let rotated = [&all[700..], &all[..700], &more].concat();
    assert_eq!(other.put_blocks(ids[1], rotated).await.unwrap().0, 10, "the existing packs must be reused");
    // A recording that needs only a tenth of each pack uploads its own copies instead of referencing the
    // packs.
    let tenth: Vec<(Hash, Bytes)> = all.iter().step_by(10).cloned().collect();
    assert_eq!(other.put_blocks(ids[2], tenth.clone()).await.unwrap().0, 300);
    for port in &stores.ports {
        let direct = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
        let found = direct.reading(ids[1]).get_blocks(&hashes).await.unwrap();
        assert!(found.iter().zip(&all).all(|(found, (_, page))| found == page));
        // A client of release 0.4.0 requests blocks by hash only, without naming the recording that they
        // belong to.
        let found = direct.get_blocks(&hashes).await.unwrap();
        assert!(found.iter().zip(&all).all(|(found, (_, page))| found == page));
    }
    for (at, (id, epoch)) in ids.iter().zip(epochs).enumerate() {
        store.seal(*id, epoch, 0, Hash::ZERO, false).await.unwrap();
        store.delete(*id).await.unwrap();
        let (left, wanted) = match at {
            0 => (ids[1], &all),
            _ => (ids[2], &tenth),
        };
        if at < 2 {
            let hashes: Vec<Hash> = wanted.iter().map(|(hash, _)| *hash).collect();
            let found = stores.client().reading(left).get_blocks(&hashes).await.unwrap();
            assert!(found.iter().zip(wanted).all(|(found, (_, page))| found == page));
        }
    }
    until("the packs to be freed", async || (live_bytes(&store).await <= before).then_some(())).await;
    let gone = stores.client().reading(ids[0]).get_blocks(&hashes[..1]).await;
    assert!(matches!(gone, Err(StoreError::NotFound(_))), "{:?}", gone.map(|blocks| blocks.len()));
}

/// Stores blocks individually, as a client of release 0.4.0 does.
#[tokio::test(flavor = "multi_thread")]
async fn individual_blocks_coexist_with_packs() {
    let stores = Stores::new(1);
    let store = stores.client();
    wait_for_pack_support(&store).await;
    let shards = store.shards().await.unwrap();
    let id = new_id();
    let old = pages(3, 40);
    let new = pages(4, 40);
    let epoch = store.open(id, b"writer", b"{}", false).await.unwrap().epoch;
    store.put_blocks(id, new.clone()).await.unwrap();
    let mut client = store.leader(Route::Shard(1)).unwrap();
    for (hash, bytes) in &old {
        let owner = Bytes::from(id.to_vec());
        let shard = block_shard(*hash, shards);
        let (hashes, lengths, data) = pack([(*hash, Block::from(bytes.clone()))].iter());
        let pin =
            v1::PinRequest { owner: owner.clone(), shard, hashes: hashes.clone(), ..Default::default() };
        let is_missing = async |client: &mut heddle_store::client::Client| {
            client.pin_blocks(pin.clone()).await.unwrap().into_inner().is_missing
        };
        assert_eq!(is_missing(&mut client).await, [true]);
        let put = v1::PutBlocksRequest { owner, shard, hashes, lengths, data };
        client.put_blocks(put).await.unwrap();
        assert_eq!(is_missing(&mut client).await, [false]);
    }
    let all = [&old[..], &new].concat();
    let hashes: Vec<Hash> = all.iter().map(|(hash, _)| *hash).collect();
    for store in [store.clone(), store.reading(id)] {
        let found = store.get_blocks(&hashes).await.unwrap();
        assert!(found.iter().zip(&all).all(|(found, (_, page))| found == page));
    }
    // A snapshot's root can be an individual block or a block in a pack.
    for (icount, (root, _)) in [(1, &old[0]), (2, &new[0])] {
        let root = root.to_vec().into();
        let row = v1::SnapshotRow { icount, event: 0, root, digest: vec![0; 32].into() };
        store.add_snapshot(id, epoch, row).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_packs() {
    let stores = Stores::new(1);
    let store = stores.client();
    wait_for_pack_support(&store).await;
    let shards = store.shards().await.unwrap();
    let owner = Bytes::from(new_id().to_vec());
    let pack_of = |blocks: &[(Hash, Block)]| Pack::of(blocks.iter(), &mut Slabs::default());
    let block = |bytes: &'static [u8]| Block::from(Bytes::from_static(bytes));
    let good = pack_of(&[(Hash::of(b"one"), block(b"one")), (Hash::of(b"two"), block(b"two"))]);
    let zeros = (0..9u8).map(|i| Bytes::from([&[i][..], &vec![0; (1 << 20) - 1]].concat()));
    let zeros: Vec<(Hash, Block)> = zeros.map(|bytes| (Hash::of(&bytes), bytes.into())).collect();
    let mut client = store.leader(Route::Shard(1)).unwrap();
    for (pack, shift, why) in [
        (good.clone(), 1, "does not belong to shard"),
        (good.slice(..good.len() - 1), 0, "invalid pack"),
        (pack_of(&[(Hash::of(b"one"), block(b"two"))]), 0, "does not match its hash"),
        (pack_of(&zeros), 0, "to more than 8388608 bytes"),
        (vec![0; (8 << 20) + 1].into(), 0, "the limit is 8388608"),
    ] {
        let shard = (block_shard(Hash::of(&pack), shards) - 1 + shift) % shards + 1;
        let request = v1::PutPackRequest { owner: owner.clone(), shard, pack };
        let status = client.put_pack(request).await.unwrap_err();
        assert!(status.message().contains(why), "{status}");
    }
    for hashes in [0, 31, 32 * (32 << 10) + 32] {
        let hashes = vec![0; hashes].into();
        let request = v1::FindRequest { owner: owner.clone(), hashes, ..Default::default() };
        let status = client.find_blocks(request).await.unwrap_err();
        assert!(status.message().contains("expected 1 to 32768 hashes of 32 bytes"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_waits_for_its_last_founder_and_then_stores_packs() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port(), free_port()];
    let start = |id: usize| Store::start(&dir.path().join(id.to_string()), id, &ports, &[], &[]);
    let _majority = [start(1), start(2)];
    let store = StoreClient::new(ports.map(|port| format!("http://127.0.0.1:{port}")).to_vec());
    store.shards().await.unwrap();
    let early = store.with_retry_timeout(Duration::from_secs(3)).meta_acquire("coordinator").await;
    assert!(matches!(early, Err(StoreError::Unavailable(_))), "{early:?}");
    let _last = start(3);
    let id = new_id();
    assert_eq!(store.put_blocks(id, pages(1, 100)).await.unwrap().0, 100);
    let (packs, has_blocks) = store.packs(id).await.unwrap();
    assert!(!packs.is_empty() && !has_blocks);
}
