//! Tests that no acknowledged data is lost when an operator stops, moves or removes replicas, or loses or
//! restores their directories.

use heddle_cli::local::DEFAULT_SHARDS;
use heddle_link::channel::connect;
use heddle_proto::wire::{DesiredState, ReplicaRole};
use heddle_proto::{Body, Event, Hash, Manifest, RecordingId, Role, v1};
use heddle_store::StoreClient;
use heddle_tests::delay::DelayingProxy;
use heddle_tests::stores::{Stores, free_port};
use heddle_tests::{Child, append, chunks, new_id, until};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, Instant};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// The number of shards in a new cluster, including shard 0, which holds the members and jobs.
const SHARDS: usize = DEFAULT_SHARDS as usize + 1;

/// Stores a sealed recording with `count` events.
async fn store(client: &StoreClient, name: &str, count: u64) -> RecordingId {
    let id = new_id();
    let labels = format!(r#"{{"night":"{count}","kind":"{name}"}}"#);
    let manifest = format!(r#"{{"name":"{name}","created_unix_ms":{count},"labels":{labels}}}"#);
    let epoch = client.open(id, b"writer", manifest.as_bytes(), false).await.unwrap().epoch;
    let event = |i| Event { icount: i * 10, role: Role::Vcpu, body: Body::Check { value: i, output: i } };
    let all = chunks(id, &(0..count).map(event).collect::<Vec<_>>(), 100);
    append(client, epoch, &all).await.unwrap();
    client.seal(id, epoch, count, all.last().unwrap().id(), false).await.unwrap();
    id
}

async fn has(client: &StoreClient, id: RecordingId, count: u64) -> bool {
    client.get(id).await.is_ok_and(|row| row.committed_events == count)
        && client.read(id, 0, 0).await.is_ok_and(|all| all.last().unwrap().header.end_event() == count)
}

/// Returns the replicas that lead a shard, or `None` if some shard has no leader.
async fn leaders(client: &StoreClient) -> Option<Vec<u64>> {
    let rows = client.replicas().await;
    let leads = |row: &v1::ReplicaRow| row.shards.iter().filter(|s| s.role == ReplicaRole::Leader).count();
    let count = rows.iter().map(|row| row.shards.len()).max().unwrap_or(0);
    let all: usize = rows.iter().map(leads).sum();
    (count > 0 && all == count).then(|| rows.iter().filter(|row| leads(row) > 0).map(|row| row.id).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_replica_transfers_its_leadership() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    for _ in 0..3 {
        let leading = until("leaders of all shards", async || leaders(&client).await).await;
        stores.stop(leading[0] as usize).await;
        // Every shard must have a new leader at once. The shards must not have to wait for an election, which
        // a follower would start only after half a second.
        let led = leaders(&client)
            .await
            .expect("every shard must have a leader as soon as the replica has stopped");
        assert!(!led.contains(&leading[0]));
        stores.start(leading[0] as usize, &[]);
    }
}

/// A replica that is restored from an older copy has forgotten its own later votes, so it must not rejoin.
#[tokio::test(flavor = "multi_thread")]
async fn older_copy_of_a_directory_is_refused_and_can_be_replaced() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let first = store(&client, "first", 500).await;
    stores.stop(1).await;
    let copy = stores.dir(4);
    Stores::copy(&stores.dir(1), &copy);
    stores.start(1, &[]);
    until("all replicas", async || {
        let rows = client.replicas().await;
        rows.iter().all(|row| row.role != ReplicaRole::Unreachable && row.shards.len() > 1).then_some(())
    })
    .await;
    // Replica 3 misses everything from here on.
    stores.stop(3).await;
    let second = store(&client, "second", 700).await;
    stores.stop(1).await;
    stores.stop(2).await;
    Stores::copy(&copy, &stores.dir(1));
    stores.start(1, &[]);
    stores.start(3, &[]);
    let status = stores.replica(1).ended().await;
    let log = stores.replica(1).stderr();
    assert!(!status.success() && log.contains("older copy") && log.contains("--replace"), "{log}");
    // Restart replica 2, the only one that has all the data.
    stores.start(2, &[]);
    for (id, count) in [(first, 500), (second, 700)] {
        until("the acknowledged data to be readable without replica 1", async || {
            has(&client, id, count).await.then_some(())
        })
        .await;
    }
    // Recover in the way that the error message recommends.
    std::fs::remove_dir_all(stores.dir(1)).unwrap();
    stores.start(1, &["--replace"]);
    let is_replacement = |row: &v1::ReplicaRow| row.id != 1 && heddle_store::replica_id::number(row.id) == 1;
    until("the new member to vote everywhere", async || {
        let rows = client.replicas().await;
        let id = rows.iter().find(|row| is_replacement(row))?.id;
        let led = rows.iter().flat_map(|row| &row.shards).filter(|shard| shard.role == ReplicaRole::Leader);
        let voters: Vec<&Vec<u64>> = led.map(|shard| &shard.voters).collect();
        (voters.len() == SHARDS && voters.iter().all(|v| v.len() == 3 && v.contains(&id))).then_some(())
    })
    .await;
    // The new member counts towards the majority, even after a restart that still passes `--replace`.
    stores.stop(1).await;
    stores.start(1, &["--replace"]);
    stores.kill(2);
    for (id, count) in [(first, 500), (second, 700)] {
        until("the acknowledged data to be readable with the new member", async || {
            has(&client, id, count).await.then_some(())
        })
        .await;
    }
    store(&client, "third", 10).await;
}

/// Tests two ways of restoring an old copy: overwriting the whole directory, and overwriting only the
/// journal. The second way does not change the file that holds the run id.
#[tokio::test(flavor = "multi_thread")]
async fn older_copy_is_refused_when_restored_in_place() {
    for subdir in [".", "journal"] {
        let mut stores = Stores::new(3);
        let client = stores.client();
        store(&client, "first", 500).await;
        // Move leadership to the other replicas, which then remember how much of the log replica 1 had.
        client.set_member(1, "", DesiredState::Drained).await.unwrap();
        until("others to lead", async || leaders(&client).await.filter(|all| !all.contains(&1))).await;
        let dir = stores.dir(1);
        let copy = stores.dir(4);
        let direct = StoreClient::new(vec![client.addresses()[0].clone()]);
        stores.stop(1).await;
        Stores::copy(&dir, &copy);
        stores.start(1, &[]);
        let second = store(&client, "second", 700).await;
        until("replica 1 to get ahead of the copy", async || has(&direct, second, 700).await.then_some(()))
            .await;
        stores.kill(1);
        let over =
            Child::spawn(Command::new("cp").arg("-aT").arg(copy.join(subdir)).arg(dir.join(subdir))).wait();
        assert!(over.success());
        stores.start(1, &[]);
        let status = stores.replica(1).ended().await;
        let log = stores.replica(1).stderr();
        assert!(!status.success() && log.contains("older copy") && log.contains("--replace"), "{log}");
        assert_eq!(log.contains("this directory is a copy"), subdir == ".", "{log}");
        assert!(has(&client, second, 700).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_cluster_can_be_restored_from_copies() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let id = store(&client, "kept", 500).await;
    for replica in 1..=3 {
        stores.stop(replica).await;
    }
    for replica in 1..=3 {
        Stores::copy(&stores.dir(replica), &stores.dir(10 + replica));
    }
    // The cluster keeps running after the copies are made. Restoring them discards that later data.
    (1..=3).for_each(|replica| stores.start(replica, &[]));
    let later = store(&client, "given up", 300).await;
    for replica in 1..=3 {
        stores.stop(replica).await;
        Stores::copy(&stores.dir(10 + replica), &stores.dir(replica));
    }
    (1..=3).for_each(|replica| stores.start(replica, &[]));
    until("the recording", async || has(&client, id, 500).await.then_some(())).await;
    assert!(client.get(later).await.is_err());
    store(&client, "new", 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_replica_is_found_and_removed_replica_exits() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let id = store(&client, "a", 100).await;
    stores.stop(3).await;
    // The other replicas are not given the new address.
    stores.ports[2] = free_port();
    stores.start(3, &[]);
    stores.kill(1);
    // A majority now needs the moved replica.
    let client = stores.client();
    until("a majority", async || has(&client, id, 100).await.then_some(())).await;
    store(&client, "b", 100).await;
    stores.start(1, &[]);
    let moved = format!("http://127.0.0.1:{}", stores.ports[2]);
    until("all replicas to be reachable", async || {
        let rows = client.replicas().await;
        let is_there = |id: u64, address: &str| {
            rows.iter()
                .any(|row| row.id == id && row.role != ReplicaRole::Unreachable && row.address == address)
        };
        (rows.len() == 3 && is_there(3, &moved)).then_some(())
    })
    .await;
    client.set_member(3, "", DesiredState::Removed).await.unwrap();
    assert!(stores.replica(3).ended().await.success());
    assert!(stores.replica(3).stderr().contains("removed from the cluster"));
    until("replica 3 to leave the member list", async || (client.replicas().await.len() == 2).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_replica_gets_entries_although_its_old_address_never_answers() {
    let mut stores = Stores::new(3);
    store(&stores.client(), "a", 100).await;
    stores.stop(3).await;
    // Replica 3 misses this write, so it cannot lead before it has received entries.
    let missed = store(&stores.client(), "b", 100).await;
    let _frozen = std::net::TcpListener::bind(("127.0.0.1", stores.ports[2])).unwrap();
    stores.ports[2] = free_port();
    stores.kill(1);
    stores.start(3, &[]);
    // This is half of the time in which the bulk stream's pings reveal a frozen peer.
    let client = stores.client().with_retry_timeout(Duration::from_secs(60));
    assert_eq!(client.get(missed).await.unwrap().committed_events, 100);
}

/// The catalog is derived from the journal, so a replica can rebuild it.
#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_the_catalog_loses_no_data() {
    let mut stores = Stores::new(1);
    let client = stores.client();
    let mut all = vec![];
    for i in 1..30 {
        all.push((store(&client, &format!("r{i}"), i * 50).await, i * 50));
    }
    stores.stop(1).await;
    let dir = stores.dir(1).join("catalog");
    let whole = stores.dir(9);
    Stores::copy(&dir, &whole);
    let files = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap());
    let files = files.map(|entry| (entry.path(), entry.metadata().unwrap()));
    let files: Vec<_> = files.filter(|(_, found)| found.is_file() && found.len() > 0).collect();
    for attempt in 0..10 {
        Stores::copy(&whole, &dir);
        let (path, found) = &files[attempt % files.len()];
        let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        let at = found.len() * attempt as u64 / 10;
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 4], at).unwrap();
        stores.start(1, &[]);
        for (id, count) in &all {
            until("the recording", async || has(&client, *id, *count).await.then_some(())).await;
        }
        stores.stop(1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_do_not_wait_for_a_frozen_replica() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let id = store(&client, "a", 100).await;
    let leading = until("leaders of all shards", async || leaders(&client).await).await;
    let pid = stores.replica(leading[0] as usize).child.id().to_string();
    let signal = |name: &str| assert!(Child::spawn(Command::new("kill").args([name, &pid])).wait().success());
    signal("-STOP");
    // A new client tries the first address in its list first, so test each order.
    let mut slowest = Duration::ZERO;
    for first in 0..3 {
        let mut addresses = client.addresses();
        addresses.rotate_left(first);
        let client = StoreClient::new(addresses);
        let started = Instant::now();
        assert!(has(&client, id, 100).await);
        store(&client, "b", 10).await;
        slowest = slowest.max(started.elapsed());
    }
    signal("-CONT");
    // The time limit allows for one election. It also allows each of about ten requests to try the frozen
    // replica first.
    assert!(slowest < Duration::from_secs(12), "{slowest:?}");
}

async fn is_ready(port: u16) -> Option<bool> {
    let channel = connect(&format!("http://127.0.0.1:{port}")).unwrap();
    let request = HealthCheckRequest { service: "heddle.v1.LogStore".into() };
    let reply = HealthClient::new(channel).check(request).await.ok()?;
    Some(reply.into_inner().status == 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_is_ready_only_with_a_majority() {
    let mut stores = Stores::new(3);
    let ports = stores.ports.clone();
    let all = async |expected: bool, ports: &[u16]| {
        for port in ports {
            until("the expected health status", async || {
                is_ready(*port).await.filter(|ready| *ready == expected)
            })
            .await;
        }
    };
    all(true, &ports).await;
    stores.kill(1);
    stores.kill(2);
    all(false, &ports[2..]).await;
    stores.start(2, &[]);
    all(true, &ports[1..]).await;
}

/// The replicas filter by name, label and state, and return only the matching recordings.
#[tokio::test(flavor = "multi_thread")]
async fn recordings_are_filtered_on_the_server() {
    let stores = Stores::new(1);
    let client = stores.client();
    let mut ids = vec![];
    for i in 1..=20 {
        ids.push(store(&client, if i % 2 == 0 { "even" } else { "odd" }, i).await);
    }
    let open = new_id();
    client.open(open, b"writer", br#"{"name":"even"}"#, false).await.unwrap();
    let find = async |wanted: v1::ListRequest| {
        let rows = client.find(wanted).await.unwrap();
        rows.iter().map(|row| RecordingId::from_slice(&row.recording).unwrap()).collect::<Vec<_>>()
    };
    let sorted = |mut ids: Vec<RecordingId>| {
        ids.sort_unstable();
        ids
    };
    let every_second = |from: usize| ids.iter().skip(from).step_by(2).copied();
    let named = |name: String| v1::ListRequest { name, ..Default::default() };
    assert_eq!(find(named("odd".into())).await, sorted(every_second(0).collect()));
    assert_eq!(find(named("even".into())).await, sorted(every_second(1).chain([open]).collect()));
    assert_eq!(find(named(ids[3].to_string()[..9].into())).await, [ids[3]]);
    assert_eq!(find(named("none".into())).await, []);
    let state = v1::ListRequest { state: "recording".into(), ..Default::default() };
    assert_eq!(find(state.clone()).await, [open]);
    let labels = [("night".to_string(), "7".to_string())].into();
    assert_eq!(find(v1::ListRequest { labels, ..Default::default() }).await, [ids[6]]);
    let newest = v1::ListRequest { newest: 3, ..Default::default() };
    assert_eq!(find(newest).await, sorted(ids[17..].to_vec()));
    let odd = |newest| v1::ListRequest {
        labels: [("kind".into(), "odd".into())].into(),
        newest,
        ..Default::default()
    };
    assert_eq!(find(odd(2)).await, sorted(vec![ids[16], ids[18]]));
    assert_eq!(client.list().await.unwrap().len(), 21);
    // The results reflect deletions and state changes.
    client.delete(ids[0]).await.unwrap();
    client.seal(open, 1, 0, heddle_proto::Hash::ZERO, false).await.unwrap();
    assert_eq!(find(named("odd".into())).await, sorted(every_second(0).skip(1).collect()));
    assert_eq!(find(odd(0)).await, sorted(every_second(0).skip(1).collect()));
    assert_eq!(find(state).await, []);
    // An unreadable recording may be the newest of any name.
    let unreadable = new_id();
    client.open(unreadable, b"writer", b"[]", false).await.unwrap();
    let newest_odd = v1::ListRequest { newest: 1, ..named("odd".into()) };
    assert_eq!(find(newest_odd).await, sorted(vec![ids[18], unreadable]));
}

/// One replica leads all the shards, so their heartbeats are due at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_of_a_thousand_shards_are_stable() {
    let stores = Stores::with(3, &["--shards", "1024"]);
    let client = stores.client();
    let terms = async || {
        let rows = client.replicas().await;
        leaders(&client).await?;
        Some(rows.iter().flat_map(|row| &row.shards).map(|shard| shard.term).sum::<u64>())
    };
    for id in [2, 3] {
        // The first 1,000 elections can take longer than the client's timeout.
        until("the store to accept the drain request", async || {
            client.set_member(id, "", DesiredState::Drained).await.ok()
        })
        .await;
    }
    until("replica 1 to lead all shards", async || leaders(&client).await.filter(|led| *led == [1])).await;
    let before = until("terms", terms).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(until("terms", terms).await, before, "a replica started an election");
}

/// A delayed first attempt of a write must have no effect. In this test, each first attempt reaches the store
/// after the client's retry, and after a later change that the attempt would undo.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_attempt_is_not_applied_after_its_retry() {
    let stores = Stores::new(1);
    let other = stores.client();
    let first = store(&other, "first", 10).await;
    let proxy = DelayingProxy::start(stores.ports[0]).await;
    let client = StoreClient::new(vec![proxy.url.clone()]);
    let row = |value: &'static str| vec![v1::MetaRow { key: "key".into(), value: value.into() }];

    proxy.hold_next();
    let epoch = client.meta_acquire("coordinator").await.unwrap();
    proxy.deliver().await;
    other.meta_write(epoch, row("first"), vec![]).await.expect("the coordinator is not fenced");

    proxy.hold_next();
    client.meta_write(epoch, row("old"), vec![]).await.unwrap();
    other.meta_write(epoch, row("new"), vec![]).await.unwrap();
    proxy.deliver().await;
    assert_eq!(other.meta_scan("key").await.unwrap(), row("new"));

    proxy.hold_next();
    client.set_member(1, "", DesiredState::Drained).await.unwrap();
    other.set_member(1, "", DesiredState::Member).await.unwrap();
    proxy.deliver().await;
    assert_eq!(other.replicas().await[0].wish, DesiredState::Member);

    proxy.hold_next();
    client.delete(first).await.unwrap();
    let manifest = format!(
        r#"{{"version":7,"id":"{first}","name":"again","labels":{{}},"created_unix_ms":1,"build":"builtin-0.4.0",
        "emulator":{{"builtin":{{"machine":{{"memory_bytes":16777216,"shift":3,"sleep":"on","bios":null,
        "kernel":null,"initrd":null,"append":"","drives":[]}},"positions":{{"check_every":1000000,
        "digest_every":10000000,"snapshot_every":0,"snapshots_at":[]}}}}}}}}"#
    );
    let epoch = other.open(first, b"importer", manifest.as_bytes(), false).await.unwrap().epoch;
    other.seal(first, epoch, 0, Hash::ZERO, false).await.unwrap();
    proxy.deliver().await;
    other.get(first).await.expect("the recording that was imported again is not deleted");

    let label = |value: &str| v1::LabelRequest {
        recording: first.to_vec().into(),
        set: [("state".into(), value.into())].into(),
        ..Default::default()
    };
    proxy.hold_next();
    client.label(label("old")).await.unwrap();
    other.label(label("new")).await.unwrap();
    proxy.deliver().await;
    let manifest = Manifest::decode(&other.get(first).await.unwrap().manifest).unwrap();
    assert_eq!(manifest.labels["state"], "new");

    let second = new_id();
    other.open(second, b"recorder", b"{}", false).await.unwrap();
    proxy.hold_next();
    client.open(second, b"older", b"", true).await.unwrap();
    let epoch = other.open(second, b"newer", b"", true).await.unwrap().epoch;
    proxy.deliver().await;
    other.seal(second, epoch, 0, Hash::ZERO, true).await.expect("the newer writer is not fenced");
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_discards_a_refused_directory_only_if_it_holds_no_data() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let id = store(&client, "kept", 500).await;
    let dir = stores.dir(2);
    let old = stores.dir(4);
    let direct = StoreClient::new(vec![client.addresses()[1].clone()]).with_retry_timeout(Duration::ZERO);
    let catches_up =
        async || until("replica 2 to catch up", async || has(&direct, id, 500).await.then_some(())).await;
    catches_up().await;
    stores.stop(2).await;
    std::fs::rename(&dir, &old).unwrap();

    // A supervisor restarts the replica with an empty directory before the operator has added `--replace`.
    stores.start(2, &[]);
    assert!(!stores.replica(2).ended().await.success());
    std::fs::write(dir.join("notes.txt"), "the operator's").unwrap();
    stores.start(2, &["--replace"]);
    catches_up().await;
    assert!(dir.join("notes.txt").exists());

    // The member with the old directory stays valid until its replacement has become a voter.
    until_removed(&client, 2).await;

    // The cluster now refuses the old directory. `--replace` must not discard that directory, because it
    // holds a recording.
    stores.stop(2).await;
    Stores::copy(&old, &dir);
    stores.start(2, &["--replace"]);
    stores.replica(2).ended().await;
    assert_eq!(
        std::fs::read(dir.join("identity.json")).unwrap(),
        std::fs::read(old.join("identity.json")).unwrap()
    );
    assert!(dir.join("journal/0000000000000001.seg").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_works_after_every_original_replica_was_replaced() {
    let mut stores = Stores::new(3);
    let client = stores.client();
    let id = store(&client, "kept", 500).await;
    for replica in 1..=3 {
        stores.kill(replica);
        std::fs::remove_dir_all(stores.dir(replica)).unwrap();
        stores.start(replica, &["--replace"]);
        until_removed(&client, replica as u64).await;
    }

    stores.kill(2);
    std::fs::remove_dir_all(stores.dir(2)).unwrap();
    stores.start(2, &[]);
    stores.replica(2).ended().await;
    assert!(stores.replica(2).stderr().contains("start it with --replace"));
    stores.start(2, &["--replace"]);
    until_removed(&client, heddle_store::replica_id::next(2)).await;
    let direct = StoreClient::new(vec![client.addresses()[1].clone()]);
    until("replica 2 to catch up", async || has(&direct, id, 500).await.then_some(())).await;
}

/// Waits until three replicas are the voters of every shard, and the member `id` is not among them.
async fn until_removed(client: &StoreClient, id: u64) {
    until("the old member to be removed from every shard", async || {
        let rows = client.replicas().await;
        let is_replaced = |row: &v1::ReplicaRow| {
            !row.shards.is_empty()
                && row.shards.iter().all(|shard| shard.voters.len() == 3 && !shard.voters.contains(&id))
        };
        (rows.len() == 3 && rows.iter().all(is_replaced)).then_some(())
    })
    .await;
}
