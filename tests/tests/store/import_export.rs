//! Tests exporting and importing recordings, and the truncation of recordings whose writers have stopped.

use heddle_node::delivery::heartbeat::Heartbeat;
use heddle_node::delivery::outbox::Outbox;
use heddle_node::transfer::recovery::Recovery;
use heddle_proto::{Body, Event, Hash, RecordingId, Role};
use heddle_tests::{Child, Processes, append, chunks, copy, count, new_id, until};

/// A recording stays open for as long as its writer sends heartbeats, and is truncated when they stop.
#[tokio::test(flavor = "multi_thread")]
async fn recording_with_heartbeats_is_not_truncated() {
    let p = Processes::start(0, 2000).await;
    let store = &p.client.store;
    let open = async || {
        let id = new_id();
        (id, store.open(id, b"one", b"{}", false).await.unwrap().epoch)
    };
    let state = async |id| store.get(id).await.unwrap().state;
    let (id, epoch) = open().await;
    let heartbeat = Heartbeat::spawn(&p.client.coordinator, id, epoch);
    // Wait for two heartbeat timeouts. To measure each, open another recording that gets no heartbeats, and
    // wait until it is truncated.
    for _ in 0..2 {
        let (silent, _) = open().await;
        until("a recording without heartbeats to be truncated", async || {
            (state(silent).await == "cut").then_some(())
        })
        .await;
    }
    assert_eq!(state(id).await, "recording");
    drop(heartbeat);
    until("the recording to be truncated", async || (state(id).await == "cut").then_some(())).await;
    p.cluster.stop().await;
}

/// Uploading the outbox (the buffered events) of one crashed recorder may take a long time. The recordings of
/// the other outboxes must stay open meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn recording_awaiting_recovery_is_not_truncated() {
    let p = Processes::start(0, 2000).await;
    let store = &p.client.store;
    let coordinator = &p.client.coordinator;
    let dir = tempfile::tempdir().unwrap();
    let state = async |id| store.get(id).await.unwrap().state;
    let event = Event { icount: 10, role: Role::Vcpu, body: Body::Check { value: 1, output: 1 } };
    let mut left = vec![];
    for token in [[1; 16], [2; 16]] {
        let id = new_id();
        let mut outbox = Outbox::create(dir.path(), id, token, 1 << 20).unwrap();
        outbox.push(chunks(id, std::slice::from_ref(&event), 1).remove(0));
        store.open(id, &token, b"{}", false).await.unwrap();
        left.push(id);
    }
    let recovery = Recovery::start(coordinator, dir.path());
    for _ in 0..2 {
        let silent = new_id();
        store.open(silent, b"silent", b"{}", false).await.unwrap();
        until("a recording without heartbeats to be truncated", async || {
            (state(silent).await == "cut").then_some(())
        })
        .await;
    }
    let messages = recovery.finish(store).await;
    assert_eq!(messages.len(), 2);
    for id in left {
        let row = store.get(id).await.unwrap();
        assert_eq!((row.state.as_str(), row.committed_events), ("cut", 1), "{messages:?}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no outbox may remain: {messages:?}");
    p.cluster.stop().await;
}

/// An interrupted import leaves a truncated recording, which a new import replaces.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_import_can_be_restarted() {
    let p = Processes::start(1, 2000).await;
    let store = &p.client.store;
    p.heddle(&["record", "builtin", "--name", "loom"]).await.expect(0);
    let row = p.row("loom").await.unwrap();
    let loom = RecordingId::from_slice(&row.recording).unwrap();
    let mut log = vec![];
    for chunk in store.read(loom, 0, 0).await.unwrap() {
        log.extend(chunk.events().unwrap());
    }
    // Make a copy with several chunks, which has not been rewritten into larger ones.
    let id = copy(store, &row, "copy", &log, |event| event).await;
    let all = store.read(id, 0, 0).await.unwrap();
    assert!(all.len() > 1, "{} events", log.len());
    let whole = store.get(id).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("copy.heddle");
    let mut command = p.command();
    command.args(["export", "copy"]).stdout(std::fs::File::create(&path).unwrap());
    assert!(tokio::task::spawn_blocking(move || Child::spawn(&mut command).wait()).await.unwrap().success());
    let name = path.to_str().unwrap();

    let check =
        |i: u64| Event { icount: i * 10, role: Role::Vcpu, body: Body::Check { value: i, output: i } };
    let other = chunks(id, &(0..100).map(check).collect::<Vec<_>>(), 100);
    // The third case is an import that stopped after the last event, before sealing.
    let parts = [(&all[..1], true), (&all[..0], true), (&all[..], true), (&other[..1], false)];
    for (stored, is_accepted) in parts {
        store.delete(id).await.unwrap();
        let opened = until("the deletion to finish", async || {
            store.open(id, b"broken off", &whole.manifest, false).await.ok()
        })
        .await;
        let heartbeat = Heartbeat::spawn(&p.client.coordinator, id, opened.epoch);
        append(store, opened.epoch, stored).await.unwrap();
        drop(heartbeat);
        until("the recording to be truncated", async || {
            store.get(id).await.ok().filter(|row| row.state == "cut")
        })
        .await;
        let output = p.heddle(&["import", name]).await;
        if is_accepted {
            output.expect(0);
            let again = store.get(id).await.unwrap();
            assert_eq!((again.state.as_str(), again.last_chunk), ("sealed", whole.last_chunk.clone()));
            let value = p.heddle(&["replay", "copy", "-o", "json"]).await.expect(0).json();
            assert_eq!(value["verdict"], "match", "{value}");
        } else {
            assert!(output.expect(1).err.contains("a different recording with id"));
        }
    }
    p.cluster.stop().await;
}

/// A recording that is exported from one cluster replays in another.
#[tokio::test(flavor = "multi_thread")]
async fn exported_recording_replays_elsewhere_and_corrupt_file_is_rejected() {
    let from = Processes::start(0, 5000).await;
    let to = Processes::start(2, 5000).await;
    from.heddle(&["record", "builtin", "--name", "loom"]).await.expect(0);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("loom.heddle");
    let mut command = from.command();
    command.args(["export", "loom"]).stdout(std::fs::File::create(&path).unwrap());
    assert!(tokio::task::spawn_blocking(move || Child::spawn(&mut command).wait()).await.unwrap().success());
    let whole = std::fs::read(&path).unwrap();
    let name = path.to_str().unwrap();

    // A flipped bit, a truncation or an extra byte makes the import fail without storing anything.
    let changed = dir.path().join("changed");
    let seed = u64::from_le_bytes(whole[whole.len() - 8..].try_into().unwrap());
    eprintln!("seed {seed}");
    for i in 0..count(12, 200) {
        let at = (seed.wrapping_mul(2 * i + 1) % whole.len() as u64) as usize;
        let mut bytes = whole.clone();
        match i % 4 {
            0 => bytes.truncate(at),
            1 if i == 1 => bytes.push(0),
            _ => bytes[at] ^= 1 << (i % 8),
        }
        std::fs::write(&changed, bytes).unwrap();
        let output = to.heddle(&["import", changed.to_str().unwrap()]).await.expect(5);
        assert!(output.err.contains("nothing was imported"), "change {i} at {at}: {}", output.err);
    }
    assert!(to.client.store.list().await.unwrap().is_empty(), "a rejected import must store nothing");

    to.heddle(&["import", name]).await.expect(0);
    let again = to.heddle(&["import", name]).await.expect(0);
    assert!(again.err.contains("already in the store"), "{}", again.err);
    for spans in ["1", "4"] {
        let value = to.heddle(&["replay", "loom", "--spans", spans, "-o", "json"]).await.expect(0).json();
        assert_eq!(value["verdict"], "match", "{value}");
    }
    let same = |p: &Processes| {
        let store = p.client.store.clone();
        async move { store.list().await.unwrap().remove(0) }
    };
    let a = same(&from).await;
    let b = same(&to).await;
    assert_eq!((a.manifest, a.counts, a.snapshots), (b.manifest, b.counts, b.snapshots));
    // An imported recording can be exported again.
    let mut command = to.command();
    command.args(["export", "loom"]).stdout(std::fs::File::create(&changed).unwrap());
    assert!(tokio::task::spawn_blocking(move || Child::spawn(&mut command).wait()).await.unwrap().success());
    from.client.store.delete(RecordingId::from_slice(&a.recording).unwrap()).await.unwrap();
    from.heddle(&["import", changed.to_str().unwrap()]).await.expect(0);
    from.cluster.stop().await;
    to.cluster.stop().await;
}

/// A recording whose manifest is corrupt or has an unknown version is reported by `get`, and can be deleted
/// by id.
#[tokio::test(flavor = "multi_thread")]
async fn unreadable_recording_can_be_deleted_by_id() {
    let p = Processes::start(0, 3_600_000).await;
    let store = &p.client.store;
    let id = new_id();
    let opened = store.open(id, b"other", b"{}", false).await.unwrap();
    store.seal(id, opened.epoch, 0, Hash::ZERO, true).await.unwrap();
    p.heddle(&["record", "builtin", "--name", "loom"]).await.expect(0);
    let listed = p.heddle(&["get", "recordings"]).await.expect(0);
    assert!(listed.err.contains(&id.short()), "{}", listed.err);
    let by_name = p.heddle(&["delete", "recording", "loom"]).await.expect(5);
    assert!(by_name.err.contains("give its id"), "{}", by_name.err);
    p.heddle(&["delete", "recording", &id.short()]).await.expect(0);
    p.heddle(&["delete", "recording", "loom"]).await.expect(0);
    assert!(store.list().await.unwrap().is_empty());
    p.cluster.stop().await;
}
