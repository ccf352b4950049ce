//! Tests membership changes and repair with real processes. The stored data must stay intact.

use heddle_proto::{Body, Chunk, Event, Hash, RecordingId, Role};
use heddle_store::StoreClient;
use heddle_tests::stores::free_port;
use heddle_tests::{Processes, append, chunks, new_id, program, run, until};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::process::Command;

fn events(count: u64) -> Vec<Event> {
    let body = |i: u64| Body::Check { value: i.wrapping_mul(0x9e37_79b9_7f4a_7c15), output: i };
    (0..count).map(|i| Event { icount: i * 10, role: Role::Vcpu, body: body(i) }).collect()
}

/// Stores `count` sealed recordings, each with unique blocks.
async fn fill(
    store: &StoreClient,
    count: usize,
) -> Vec<(RecordingId, Vec<Chunk>, Vec<(Hash, bytes::Bytes)>)> {
    let mut random = StdRng::seed_from_u64(count as u64);
    let mut all = vec![];
    for _ in 0..count {
        let id = new_id();
        let epoch = store.open(id, b"writer", b"{}", false).await.unwrap().epoch;
        let chunks = chunks(id, &events(3000), 150);
        append(store, epoch, &chunks).await.unwrap();
        let block = |_| {
            let mut bytes = vec![0; 4096];
            random.fill_bytes(&mut bytes);
            (Hash::of(&bytes), bytes::Bytes::from(bytes))
        };
        let blocks: Vec<_> = (0..40).map(block).collect();
        store.put_blocks(id, blocks.clone()).await.unwrap();
        store.seal(id, epoch, 3000, chunks.last().unwrap().id(), false).await.unwrap();
        all.push((id, chunks, blocks));
    }
    all
}

/// Checks that the replica at `address` on its own returns all the chunks and blocks.
async fn check(address: &str, all: &[(RecordingId, Vec<Chunk>, Vec<(Hash, bytes::Bytes)>)]) {
    let direct = StoreClient::new(vec![address.to_string()]);
    for (id, chunks, blocks) in all {
        let found = until("the replica to answer", async || direct.read(*id, 0, 0).await.ok()).await;
        assert!(found == *chunks, "{id} at {address}");
        let hashes: Vec<Hash> = blocks.iter().map(|(hash, _)| *hash).collect();
        let found = direct.get_blocks(&hashes).await.unwrap();
        assert!(found.iter().zip(blocks).all(|(found, (_, bytes))| found == bytes), "{id} at {address}");
    }
}

async fn shards(p: &Processes) -> Vec<Value> {
    p.heddle(&["get", "shards", "-o", "json"]).await.expect(0).json().as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_replica_keeps_all_data() {
    let mut p = Processes::start(0, 3_600_000).await;
    let store = p.client.store.clone();
    let mut all = fill(&store, 6).await;
    // Replica 2 loses its disk, and a replica with a new id replaces it.
    p.cluster.kill("replica-2").await.unwrap();
    std::fs::remove_dir_all(p.cluster.dir().join("replica-2")).unwrap();
    let (id, url) = p.cluster.add_replica(1).unwrap();
    assert_eq!(id, 4);
    p.heddle(&["replica", "add", &format!("4={url}")]).await.expect(0);
    p.heddle(&["replica", "remove", "2"]).await.expect(0);
    for shard in shards(&p).await {
        let mut voters: Vec<u64> =
            shard["voters"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect();
        voters.sort_unstable();
        assert_eq!(voters, [1, 3, 4], "{shard}");
    }
    check(&url, &all).await;
    // The new replica votes, so it forms a majority with one of the old replicas.
    p.cluster.kill("replica-1").await.unwrap();
    all.extend(fill(&store, 1).await);
    // The new replica can restart while the replica through which it joined is down.
    p.cluster.kill("replica-4").await.unwrap();
    p.cluster.start_component("replica-4").unwrap();
    check(&url, &all).await;
    p.cluster.start_component("replica-1").unwrap();
    check(&url, &all).await;
    // The id of a removed replica cannot be reused.
    let back = p.heddle(&["replica", "add", "2=http://127.0.0.1:1"]).await.expect(1);
    assert!(back.err.contains("a new replica needs a new id"), "{}", back.err);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_replica_does_not_become_a_voter() {
    let mut p = Processes::start(0, 3_600_000).await;
    let add = async |p: &Processes, replica: String| {
        let output = p.heddle(&["replica", "add", &replica, "--timeout", "4"]).await;
        output.expect(heddle_cli::exit::TIMEOUT.into()).err
    };
    let nowhere = || format!("http://127.0.0.1:{}", free_port());
    add(&p, format!("4={}", nowhere())).await;
    for shard in shards(&p).await {
        assert_eq!(shard["voters"].as_array().unwrap().len(), 3, "{shard}");
    }
    // The unreachable replica 4 was not added as a voter, so replicas 1 and 2 still form a majority.
    p.cluster.kill("replica-3").await.unwrap();
    fill(&p.client.store, 3).await;
    let output = add(&p, format!("3={}", nowhere())).await;
    assert!(output.contains("does not answer at"), "{output}");
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_spread_and_leave_a_drained_replica() {
    let p = Processes::start(0, 3_600_000).await;
    // Draining must work right after startup, before the store has a membership row for the replica.
    p.heddle(&["replica", "drain", "3"]).await.expect(0);
    p.heddle(&["replica", "undrain", "3"]).await.expect(0);
    let leaders = async || {
        let shards = shards(&p).await;
        shards.iter().map(|shard| shard["leader"].as_u64()).collect::<Option<Vec<u64>>>()
    };
    until("leaders on all replicas", async || {
        leaders().await.filter(|led| (1..=3).all(|id| led.contains(&id)))
    })
    .await;
    p.heddle(&["replica", "drain", "3"]).await.expect(0);
    assert!(leaders().await.is_none_or(|led| !led.contains(&3)));
    p.heddle(&["replica", "undrain", "3"]).await.expect(0);
    until("replica 3 to lead a shard again", async || leaders().await.filter(|led| led.contains(&3))).await;
    p.cluster.stop().await;
}

/// After bit flips on one replica's disk, reads still return the written data, and a scrub repairs the rest.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_bytes_are_repaired_from_another_replica() {
    let p = Processes::start(0, 3_600_000).await;
    let store = p.client.store.clone();
    let all = fill(&store, 3).await;
    let dir = p.cluster.dir().join("replica-1/journal");
    let segment = dir.join("0000000000000001.seg");
    let file = std::fs::OpenOptions::new().read(true).write(true).open(&segment).unwrap();
    let mut corrupted = 0;
    for (_, chunks, _) in &all {
        let chunk = &chunks[3].bytes[..];
        // Wait for this replica to store the chunk, because the other two replicas may have acknowledged it
        // first.
        let at = until("the replica to store the chunk", async || {
            let content = std::fs::read(&segment).unwrap();
            content.windows(chunk.len()).position(|window| window == chunk)
        })
        .await;
        let at = at + chunk.len() - 5;
        file.write_all_at(&[chunk[chunk.len() - 5] ^ 0x20], at as u64).unwrap();
        corrupted += 1;
    }
    // Reading the first recording repairs its chunk.
    let address = store.addresses()[0].clone();
    check(&address, &all[..1]).await;
    let output = p.heddle(&["scrub", "--rate", "0", "-o", "json"]).await.expect(0).json();
    let row = &output[0];
    assert_eq!(row["damaged"], row["mended"], "{output}");
    assert!(row["damaged"].as_u64().unwrap() >= corrupted - 1, "{output}");
    check(&address, &all).await;
    let again = p.heddle(&["scrub", "--rate", "0", "-o", "json"]).await.expect(0).json();
    assert!(again.as_array().unwrap().iter().all(|row| row["damaged"] == 0), "{again}");
    p.cluster.stop().await;
}

#[test]
fn new_cluster_or_replica_does_not_overwrite_user_files() {
    let port = free_port();
    let up = "up --mtls --data";
    let serve =
        format!("serve storage --id 1 --listen 127.0.0.1:{port} --peer 1=http://127.0.0.1:{port} --dir");
    let cases = [
        (up, "cluster.json", 2),
        (up, "coordinator.log", 2),
        (up, "tls/key.pem", 2),
        (&serve, "catalog/conf", 1),
    ];
    for (line, file, code) in cases {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "the user's").unwrap();
        let output = run(Command::new(program()).args(line.split(' ')).arg(dir.path()), b"").expect(code);
        assert!(output.err.contains("would overwrite"), "{}", output.err);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "the user's");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_process_on_a_directory_is_refused() {
    let p = Processes::start(0, 5000).await;
    let output = p
        .heddle(&[
            "serve",
            "storage",
            "--id",
            "1",
            "--listen",
            "127.0.0.1:0",
            "--peer",
            "1=http://127.0.0.1:1",
            "--dir",
            p.cluster.dir().join("replica-1").to_str().unwrap(),
        ])
        .await
        .expect(1);
    assert!(output.err.contains("another process serves this directory"), "{}", output.err);
    p.cluster.stop().await;
}
