//! Recordings in files: out of one cluster and into another, also where an import broke off.

use heddle_node::delivery::heartbeat::Heartbeat;
use heddle_node::delivery::outbox::Outbox;
use heddle_node::recovery::Recovery;
use heddle_proto::{Body, Event, Hash, RecordingId, Role};
use heddle_tests::{Processes, append, chunks, copy, count, new_id, until};

/// Who writes shows life, and is not cut for taking long; who falls silent is.
#[tokio::test(flavor = "multi_thread")]
async fn whose_writer_shows_life_is_not_cut() {
    let p = Processes::start(0, 2000).await;
    let store = &p.client.store;
    let open = async || {
        let id = new_id();
        (id, store.open(id, b"one", b"{}", false).await.unwrap().epoch)
    };
    let state = async |id| store.get(id).await.unwrap().state;
    let (id, epoch) = open().await;
    let life = Heartbeat::spawn(&p.client.coordinator, id, epoch, || {});
    // Others are opened after it and cut before it, again and again.
    for _ in 0..2 {
        let (silent, _) = open().await;
        until("a silent one to be cut", async || (state(silent).await == "cut").then_some(())).await;
    }
    assert_eq!(state(id).await, "recording");
    drop(life);
    until("it to be cut", async || (state(id).await == "cut").then_some(())).await;
    p.cluster.stop().await;
}

/// Delivering what one dead recorder left may take as long as it likes: the others are not cut.
#[tokio::test(flavor = "multi_thread")]
async fn who_waits_to_be_recovered_is_not_cut() {
    let p = Processes::start(0, 2000).await;
    let (store, coordinator) = (&p.client.store, &p.client.coordinator);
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
    let recovery = Recovery::start(store, coordinator, dir.path()).await;
    for _ in 0..2 {
        let silent = new_id();
        store.open(silent, b"silent", b"{}", false).await.unwrap();
        until("a silent one to be cut", async || (state(silent).await == "cut").then_some(())).await;
    }
    let said = recovery.finish(store).await;
    assert_eq!(said.len(), 2);
    for id in left {
        let row = store.get(id).await.unwrap();
        assert_eq!((row.state.as_str(), row.committed_events), ("cut", 1), "{said:?}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is refused: {said:?}");
    p.cluster.stop().await;
}

/// An import that broke off, and whose part was cut since, is begun anew.
#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_was_cut_is_begun_anew() {
    let p = Processes::start(1, 2000).await;
    let store = &p.client.store;
    p.heddle(&["record", "builtin", "--name", "loom"]).await.expect(0);
    let row = p.row("loom").await.unwrap();
    let loom = RecordingId::from_slice(&row.recording).unwrap();
    let mut log = vec![];
    for chunk in store.read(loom, 0, 0).await.unwrap() {
        log.extend(chunk.events().unwrap());
    }
    // A recording of several chunks, which nobody has put together yet.
    let id = copy(store, &row, "copy", &log, |event| event).await;
    let all = store.read(id, 0, 0).await.unwrap();
    assert!(all.len() > 1, "{} events", log.len());
    let whole = store.get(id).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("copy.heddle");
    let mut command = p.command();
    command.args(["export", "copy"]).stdout(std::fs::File::create(&path).unwrap());
    assert!(tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap().success());
    let name = path.to_str().unwrap();

    let check =
        |i: u64| Event { icount: i * 10, role: Role::Vcpu, body: Body::Check { value: i, output: i } };
    let other = chunks(id, &(0..100).map(check).collect::<Vec<_>>(), 100);
    // Also behind the last event, before it was sealed.
    let parts = [(&all[..1], true), (&all[..0], true), (&all[..], true), (&other[..1], false)];
    for (stored, is_taken) in parts {
        store.delete(id).await.unwrap();
        let opened = until("the deletion to be over", async || {
            store.open(id, b"broken off", &whole.manifest, false).await.ok()
        })
        .await;
        let life = Heartbeat::spawn(&p.client.coordinator, id, opened.epoch, || {});
        append(store, opened.epoch, stored).await.unwrap();
        drop(life);
        until("it to be cut", async || store.get(id).await.ok().filter(|row| row.state == "cut")).await;
        let said = p.heddle(&["import", name]).await;
        if is_taken {
            said.expect(0);
            let again = store.get(id).await.unwrap();
            assert_eq!((again.state.as_str(), again.last_chunk), ("sealed", whole.last_chunk.clone()));
            let value = p.heddle(&["replay", "copy", "-o", "json"]).await.expect(0).json();
            assert_eq!(value["verdict"], "match", "{value}");
        } else {
            assert!(said.expect(1).err.contains("a different recording with id"));
        }
    }
    p.cluster.stop().await;
}

/// A recording leaves one cluster in a file and replays in another that never saw it.
#[tokio::test(flavor = "multi_thread")]
async fn an_exported_recording_replays_elsewhere_and_a_changed_file_is_refused_whole() {
    let (from, to) = (Processes::start(0, 5000).await, Processes::start(2, 5000).await);
    from.heddle(&["record", "builtin", "--name", "loom"]).await.expect(0);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("loom.heddle");
    let mut command = from.command();
    command.args(["export", "loom"]).stdout(std::fs::File::create(&path).unwrap());
    assert!(tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap().success());
    let whole = std::fs::read(&path).unwrap();
    let name = path.to_str().unwrap();

    // One bit anywhere, or one byte less or more, and nothing of it is taken.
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
        let said = to.heddle(&["import", changed.to_str().unwrap()]).await.expect(5);
        assert!(said.err.contains("nothing was imported"), "change {i} at {at}: {}", said.err);
    }
    assert!(to.client.store.list().await.unwrap().is_empty(), "nothing was stored");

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
    let (a, b) = (same(&from).await, same(&to).await);
    assert_eq!((a.manifest, a.counts, a.snapshots), (b.manifest, b.counts, b.snapshots));
    // What was imported can be exported again.
    let mut command = to.command();
    command.args(["export", "loom"]).stdout(std::fs::File::create(&changed).unwrap());
    assert!(tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap().success());
    from.client.store.delete(RecordingId::from_slice(&a.recording).unwrap()).await.unwrap();
    from.heddle(&["import", changed.to_str().unwrap()]).await.expect(0);
    from.cluster.stop().await;
    to.cluster.stop().await;
}

/// Whose manifest is of another version, or has rotted, is listed as left out and can go.
#[tokio::test(flavor = "multi_thread")]
async fn a_recording_that_cannot_be_read_is_deleted_by_its_id() {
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
