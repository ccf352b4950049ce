//! Tests what becomes of a guest and its recording when the recorder is cut off from the cluster.

use heddle_archive::backup::Backup;
use heddle_archive::backup::destination::{self, BackupMode};
use heddle_archive::{Bucket, Catalog};
use heddle_node::control::console::Watermarks;
use heddle_node::delivery::series::Series;
use heddle_node::delivery::writer::Truncation;
use heddle_node::delivery::{DeliveryOptions, OutagePolicy};
use heddle_proto::trash::TrashMark;
use heddle_proto::{Body, Event, Hash, Manifest, RecordingId, Role};
use heddle_store::{StoreClient, StoreError};
use heddle_tests::gated_guest::{GatedGuest, GatedRecorder};
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{Embedded, Processes, chunks, is_installed, new_id, until};
use rustix::process::Signal;
use serde_json::Value;

/// Starts a recorder, and freezes it until the coordinator has truncated its recording.
async fn cut_off(
    p: &Processes,
    guest: &GatedGuest,
    name: &str,
    more: &[&str],
) -> (GatedRecorder, RecordingId) {
    let mut command = p.command();
    command.args(["record", "builtin", "--name", name, "--snapshot-every", "20M", "-o", "json"]).args(more);
    let recorder = guest.record(command);
    p.committed(name, 30_000_000).await;
    recorder.signal(Signal::STOP);
    let row = until("the truncation", async || p.row(name).await.filter(|row| row.state == "cut")).await;
    (recorder, RecordingId::from_slice(&row.recording).unwrap())
}

async fn finish(recorder: GatedRecorder, code: i32) -> heddle_tests::CommandOutput {
    recorder.signal(Signal::CONT);
    recorder.release().await.expect(code)
}

async fn assert_whole(p: &Processes, recorded: &Value) {
    let name = recorded["recording"].as_str().unwrap();
    let replay = p.heddle(&["replay", name, "--spans", "2", "-o", "json"]).await.expect(0).json();
    assert_eq!((&replay["digest"], &replay["events"]), (&recorded["digest"], &recorded["events"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_recording_is_whole_and_keeps_no_verdict_of_its_prefix() {
    let Some(guest) = GatedGuest::new() else { return };
    let p = Processes::start(1, 1000).await;
    let ((plain, id), (verifying, verified_id)) =
        tokio::join!(cut_off(&p, &guest, "plain", &[]), cut_off(&p, &guest, "verifying", &["--verify"]));
    let verified = async || p.heddle(&["get", "recordings", "-l", "verified=yes", "-o", "name"]).await.out;
    p.heddle(&["replay", "plain"]).await.expect(0);
    assert_eq!(verified().await, "plain\n");
    assert_eq!(p.client.store.resume(id, b"another writer").await, Err(StoreError::Sealed));
    let bucket = tempfile::tempdir().unwrap();
    let url = format!("file://{}", bucket.path().display());
    p.heddle(&["backup", &url]).await.expect(0);
    let other = Embedded::default();
    other.heddle(&["restore", &url]).expect(0);
    assert_eq!(other.heddle(&["get", "recordings", "-l", "verified=yes", "-o", "name"]).out, "plain\n");

    let recorded = finish(plain, 0).await.json();
    assert_eq!(recorded["id"], id.to_string());
    assert_eq!(finish(verifying, 0).await.json()["id"], verified_id.to_string());
    p.heddle(&["restore", &url]).await.expect(0);
    assert_eq!(verified().await, "verifying\n");
    p.heddle(&["backup", &url]).await.expect(0);
    other.heddle(&["restore", &url]).expect(0);
    assert_eq!(
        other.heddle(&["get", "recording", "plain", "-o", "json"]).expect(0).json()["state"],
        "sealed"
    );
    assert!(!other.heddle(&["get", "recordings", "-l", "verified=yes", "-o", "name"]).out.contains("plain"));
    assert_whole(&p, &recorded).await;

    // A writer must not take a truncated recording for one that it has sealed.
    let (store, id) = (&p.client.store, new_id());
    let epoch = store.open(id, b"writer", b"{}", false).await.unwrap().epoch;
    store.seal(id, epoch, 0, Hash::ZERO, true).await.unwrap();
    assert_eq!(store.seal(id, epoch, 0, Hash::ZERO, false).await, Err(StoreError::Sealed));
    store.list().await.unwrap();
    let catalog = Catalog::new(store.clone(), p.client.coordinator.clone());
    let copy = destination::open(&catalog, Bucket::open(&url).unwrap(), &url, BackupMode::Attended, |_| {})
        .await
        .unwrap();
    let backup = Backup::open(&catalog, &copy, false).await.unwrap();
    let listed = store.get(id).await.unwrap();
    store.resume(id, b"writer").await.unwrap();
    // A restore would take the copy of an open recording for a complete one.
    assert_eq!(backup.add(&listed).await.err().unwrap().to_string(), "its recorder has resumed it");
    until("a second truncation", async || store.get(id).await.ok().filter(|row| row.state == "cut")).await;
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_becomes_a_new_recording_if_its_own_cannot_be_resumed() {
    let Some(guest) = GatedGuest::new() else { return };
    let p = Processes::start(1, 1000).await;
    let store = &p.client.store;
    let bucket = tempfile::tempdir().unwrap();
    p.heddle(&["archive", "set", &format!("file://{}", bucket.path().display())]).await.expect(0);
    let start = |name| cut_off(&p, &guest, name, &[]);
    let (archived, trashed, deleted) = tokio::join!(start("archived"), start("trashed"), start("deleted"));
    p.heddle(&["archive", "push", "archived"]).await.expect(0);
    store
        .move_to_trash(trashed.1, &TrashMark::new("test", store.unix_ms().await.unwrap(), 3600))
        .await
        .unwrap();
    store.delete(deleted.1).await.unwrap();

    for (recorder, id) in [archived, trashed] {
        let before = store.get(id).await.unwrap();
        let recorded = finish(recorder, 0).await.json();
        assert_ne!(recorded["id"], id.to_string());
        let after = store.get(id).await.unwrap();
        assert_eq!((after.state, after.last_chunk), (before.state, before.last_chunk));
        store.delete(id).await.unwrap();
        assert_whole(&p, &recorded).await;
    }
    assert!(finish(deleted.0, 1).await.err.contains(".outbox.refused"));
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_ends_during_an_outage_and_leaves_the_rest_for_import() {
    let Some(guest) = GatedGuest::with_sleep(100) else { return };
    let mut p = Processes::start(1, 3000).await;
    let cases = [
        ("plain", "--keep=all", 0),
        ("strict", "--strict", 7),
        ("verify", "--verify", 7),
        ("passed", "--keep=fail", 0),
    ];
    let mut running = vec![];
    for (name, option, code) in cases {
        let mut command = p.command();
        // `env` stands for a harness, without which a guest that is quit has no outcome.
        command.args(["exec", option, "-o", "json", "env"]);
        running.push((guest.run_on_qemu(command, &["-name", name]), code));
    }
    until("all guests to run", async || {
        let rows = p.client.store.list().await.ok()?;
        (rows.iter().filter(|row| row.committed_events > 0).count() == cases.len()).then_some(())
    })
    .await;
    let replicas = ["replica-1", "replica-2", "replica-3"];
    for replica in replicas {
        p.cluster.kill(replica).await.unwrap();
    }
    let mut line = String::new();
    for (ending, code) in
        Vec::from_iter(running.into_iter().map(|(one, code)| (tokio::spawn(one.quit()), code)))
    {
        let output = ending.await.unwrap().expect(code);
        assert!(output.out.contains(r#""state": "pending""#), "{}", output.out);
        line = output.err.split_once("upload the rest with: heddle ").unwrap().1.trim().into();
    }
    replicas.iter().for_each(|replica| p.cluster.start_component(replica).unwrap());
    for _ in 0..2 {
        Embedded::default().heddle(&Vec::from_iter(line.split(' '))).expect(0);
    }
    let rows = p.client.store.list().await.unwrap();
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| (row.state.as_str(), row.snapshots.len()))),
        [("sealed", 1); 3]
    );
    let passed = p.heddle(&["get", "recordings", "-l", "outcome=passed", "-o", "name"]).await.expect(0).out;
    assert_eq!(passed.lines().count(), 3);
    p.heddle(&["replay", passed.lines().next().unwrap()]).await.expect(0);
    assert_eq!(std::fs::read_dir(p.cluster.dir().join("outbox")).unwrap().count(), 0);
    p.cluster.stop().await;
}

#[test]
fn only_plain_exec_starts_without_a_cluster() {
    let url = format!("http://127.0.0.1:{}", free_port());
    for (option, code) in [("--keep=all", 42), ("--strict", 7), ("--verify", 7)] {
        let output = Embedded::default().heddle(&["--cluster", &url, "exec", option, "sh", "-c", "exit 42"]);
        assert!(output.expect(code).err.contains("no coordinator answers"));
    }
}

#[test]
fn verify_fails_if_one_guest_loses_its_recording() {
    let qemu = "qemu-system-x86_64 -m 16 -display none -monitor stdio";
    let faults = [
        format!("trap '' XFSZ; ulimit -f 64; echo quit | {qemu}"),
        format!("trap '' XFSZ; ulimit -f 0; echo quit | {qemu}"),
        format!("cd $0; mkfifo in out; {qemu} <>in >out & {{ read -r banner; pkill -9 -P $!; wait; }} <out"),
    ];
    for fault in faults {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("echo quit | {qemu}; {fault}");
        let output = Embedded::default()
            .heddle(&["exec", "--verify", "sh", "-c", &script, dir.path().to_str().unwrap()])
            .expect(7);
        assert!(output.err.contains("recorded 1 of 2 guests"), "{}", output.err);
    }
}

#[tokio::test]
async fn append_fails_if_the_disk_of_a_live_leader_hangs() {
    if !is_installed("strace") {
        return;
    }
    let (dir, port, id) = (tempfile::tempdir().unwrap(), free_port(), new_id());
    let hang =
        "strace -D -f --seccomp-bpf -o /dev/null -e fdatasync -e inject=fdatasync:delay_enter=20s:when=100";
    let _replica = Store::start(dir.path(), 1, &[port], &Vec::from_iter(hang.split(' ')), &[]);
    let store = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
    let epoch = store.open(id, b"writer", b"{}", false).await.unwrap().epoch;
    let check = |icount| Event { icount, role: Role::Vcpu, body: Body::Check { value: 0, output: 0 } };
    for chunk in chunks(id, &Vec::from_iter((0..200).map(check)), 1) {
        let request = Box::pin(tokio_stream::once(heddle_store::append_request(&chunk, epoch)));
        if let Err(error) = store.append_stream(id, request, drop).await {
            return assert!(
                matches!(&error, StoreError::Unavailable(why) if why.contains("check its disk")),
                "{error}"
            );
        }
    }
    panic!("the append waited for the disk");
}

/// The test's runtime has one thread, so nothing is uploaded until the recording is sealed.
#[tokio::test]
async fn full_outbox_pauses_the_guest_or_truncates_the_recording() {
    let p = Processes::start(0, 60_000).await;
    p.heddle(&["record", "builtin", "--name", "model"]).await.expect(0);
    let model = Manifest::decode(&p.row("model").await.unwrap().manifest).unwrap();
    let check =
        |icount| Event { icount, role: Role::Vcpu, body: Body::Check { value: rand::random(), output: 0 } };
    for (on_outage, pauses, end) in
        [(OutagePolicy::Pause, true, ("sealed", 20_001)), (OutagePolicy::RunOn, false, ("cut", 20_000))]
    {
        let outbox_dir = p.cluster.dir().join("outbox");
        let options = DeliveryOptions {
            outbox_dir,
            outbox_bytes: 1024,
            on_outage,
            coordinator: None,
            list_blocks: |_, _| Ok(vec![]),
        };
        let manifest = Manifest { id: new_id(), ..model.clone() };
        let series = Series::open(&p.client.store, &manifest, options, &Watermarks::default()).await.unwrap();
        series.writer().events((0..20_000).map(check).collect());
        assert_eq!(series.writer().is_full(), pauses);
        series.writer().events(vec![check(20_000)]);
        let truncation = series.seal(false, || {}).await.unwrap().truncation;
        assert_eq!(truncation, (!pauses).then_some(Truncation::FullOutbox));
        let row = p.client.store.get(manifest.id).await.unwrap();
        assert_eq!((row.state.as_str(), row.committed_events), end);
    }
    p.cluster.stop().await;
}
