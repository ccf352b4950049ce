//! Tests that archived recordings replay from the object store and outlive their cluster.

use heddle_archive::Bucket;
use heddle_tests::http::{FaultMode, Hang};
use heddle_tests::objects::ObjectStore;
use heddle_tests::{Embedded, Processes, boot_sector, count, is_installed, leave_out, root, run, skip};
use serde_json::Value;
use std::process::Command;

/// Starts a cluster that has the object store's credentials, and records one guest in it.
async fn with_recording(objects: &ObjectStore, name: &str) -> Processes {
    let p = Processes::with_environment(1, &objects.environment).await;
    p.heddle(&["record", "builtin", "--name", name, "--snapshot-every", "20M"]).await.expect(0);
    p
}

async fn archive(p: &Processes, objects: &ObjectStore, arguments: &[&str]) -> heddle_tests::CommandOutput {
    let arguments = [&["archive"], arguments].concat();
    tokio::task::block_in_place(|| objects.heddle(p.cluster.dir(), &arguments))
}

async fn archive_status(p: &Processes, name: &str) -> Value {
    p.heddle(&["describe", "recording", name, "-o", "json"]).await.expect(0).json()["archived"].clone()
}

/// Pushes, compacts, restores, pulls and deletes a recording, and checks that a sweep then empties the
/// archive.
async fn check_round_trip(objects: ObjectStore) {
    let p = with_recording(&objects, "loom").await;
    let replay = async || {
        let output = p.heddle(&["replay", "loom", "--spans", "3", "-o", "json"]).await.expect(0).json();
        assert_eq!(
            (&output["verdict"], &output["role_mismatches"]),
            (&"match".into(), &0.into()),
            "{output}"
        );
    };
    archive(&p, &objects, &["push", "loom"]).await.expect(2);
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    archive(&p, &objects, &["push", "loom"]).await.expect(0);
    let first = archive_status(&p, "loom").await;
    assert_eq!((&first["is_here"], &first["is_current"]), (&false.into(), &true.into()), "{first}");
    replay().await;
    let compacted = archive(&p, &objects, &["compact", "-o", "json"]).await.expect(0).json();
    assert!(compacted["bytes_after"].as_u64() < compacted["bytes_before"].as_u64(), "{compacted}");
    archive(&p, &objects, &["verify", "loom"]).await.expect(0);

    let other = Embedded::default();
    let mut restore = other.command();
    restore.args(["restore", &objects.url, "-o", "json"]).envs(objects.environment.iter().cloned());
    assert_eq!(tokio::task::block_in_place(|| run(&mut restore, b"")).expect(0).json()["recordings"], 1);

    // A label change writes a new version of the recording's archive entry, so the next push has nothing to do.
    p.heddle(&["label", "loom", "suite=nightly"]).await.expect(0);
    assert_eq!(archive_status(&p, "loom").await["is_current"], true);
    let again = archive(&p, &objects, &["push", "-l", "suite=nightly", "-o", "json"]).await.expect(0).out;
    let again: Value = serde_json::from_str(again.lines().next().unwrap()).unwrap();
    assert_eq!((&again["generation"], &again["moved_bytes"]), (&2.into(), &0.into()), "{again}");

    archive(&p, &objects, &["pull", "loom"]).await.expect(0);
    let back = archive_status(&p, "loom").await;
    assert_eq!((&back["is_here"], &back["is_current"]), (&true.into(), &true.into()), "{back}");
    replay().await;

    // After the deletion, a sweep removes the recording's objects once the grace period is over. The objects
    // that name the archive's owner stay.
    p.heddle(&["delete", "recording", "loom"]).await.expect(0);
    let within_grace_period = archive(&p, &objects, &["sweep", "-o", "json"]).await.expect(0).json();
    assert_eq!(within_grace_period["objects"], 0, "{within_grace_period}");
    archive(&p, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    let left =
        tokio::task::block_in_place(|| objects.heddle(p.cluster.dir(), &["get", "archives", "-o", "json"]));
    let left = left.expect(0).json();
    assert_eq!((&left[0]["recordings"], &left[0]["bytes"]), (&0.into(), &0.into()), "{left}");
    if objects.environment.is_empty() {
        let bucket = Bucket::open(&objects.url).unwrap();
        for folder in ["data", "dense", "recordings", "rounds"] {
            assert_eq!(bucket.list(folder).await.unwrap(), [], "{folder} is not empty");
        }
    }
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn round_trip_through_directory() {
    check_round_trip(ObjectStore::directory()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn round_trip_through_s3() {
    match ObjectStore::s3().await {
        // The client percent-encodes these characters in keys.
        Some(mut objects) => {
            objects.url += "/équipe ~ 100% #1 [a]*";
            check_round_trip(objects).await
        }
        None => skip("SeaweedFS is not installed"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn round_trip_through_azure() {
    match ObjectStore::azure().await {
        Some(objects) => check_round_trip(objects).await,
        None => skip("Azurite is not installed"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn round_trip_through_google_cloud_storage() {
    check_round_trip(ObjectStore::google().0).await;
}

/// The client must retry transient errors and lost, truncated or corrupt responses, and must never use
/// corrupt data.
#[tokio::test(flavor = "multi_thread")]
async fn object_store_faults_do_not_damage_recordings() {
    let Some((objects, proxy)) = ObjectStore::s3_with_proxy(heddle_tests::seed()).await else {
        return skip("SeaweedFS is not installed");
    };
    let p = with_recording(&objects, "loom").await;
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    proxy.set(FaultMode::Flaky);
    archive(&p, &objects, &["push", "loom"]).await.expect(0);
    archive(&p, &objects, &["compact"]).await.expect(0);
    for _ in 0..3 {
        p.heddle(&["replay", "loom", "--spans", "3"]).await.expect(0);
        archive(&p, &objects, &["pull", "loom"]).await.expect(0);
        archive(&p, &objects, &["push", "loom"]).await.expect(0);
    }
    let faults = proxy.set(FaultMode::Healthy);
    assert!(faults > 5, "only {faults} faults were injected");
    archive(&p, &objects, &["verify", "loom"]).await.expect(0);

    // A permanent error is reported, and the recording stays readable.
    p.heddle(&["record", "builtin", "--name", "weft"]).await.expect(0);
    for (status, code) in [
        ("403 Forbidden", "ExpiredToken"),
        ("404 Not Found", "NoSuchBucket"),
        ("403 Forbidden", "QuotaExceeded"),
    ] {
        proxy.set(FaultMode::Refusing(status, code));
        let refused = archive(&p, &objects, &["push", "weft"]).await;
        let output = format!("{} {}", refused.out, refused.err);
        assert!(refused.code != 0 && output.contains(code), "{code}: exit {}: {output}", refused.code);
        assert!(
            output.lines().all(|line| line.matches(code).count() <= 1),
            "the error code is repeated: {output}"
        );
        p.heddle(&["replay", "weft"]).await.expect(0);
    }

    // A push must succeed even if no upload ever gets a response. This can really happen: a server rejects
    // the upload of an existing object without reading the body, and the resulting connection reset can
    // destroy the response on every retry.
    let faults = proxy.set(FaultMode::DropUploadResponses);
    archive(&p, &objects, &["push", "weft"]).await.expect(0);
    assert!(proxy.set(FaultMode::Healthy) > faults);
    p.heddle(&["replay", "weft"]).await.expect(0);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_request_is_retried() {
    let Some((mut objects, proxy)) = ObjectStore::s3_with_proxy(0).await else {
        return skip("SeaweedFS is not installed");
    };
    // The client retries failed requests only for a limited period. With a request timeout of 3 s, that
    // period is already over when the hung upload times out.
    objects.environment.push(("HEDDLE_ARCHIVE_TIMEOUT".into(), count(1, 3).to_string()));
    let p = with_recording(&objects, "loom").await;
    // Set up the archive with the default timeout, because SeaweedFS delays every write but the first for
    // about 20 s after it starts.
    let timeout = objects.environment.pop();
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    objects.environment.extend(timeout);
    let steps = [
        ("PUT", Hang::AtOnce, "archive push loom"),
        ("GET", Hang::AtOnce, "replay loom"),
        ("GET", Hang::Halfway, "archive verify loom"),
    ];
    for (hangs, (method, hang, line)) in (1..).zip(steps) {
        proxy.set(FaultMode::Hanging(method, hang));
        let arguments: Vec<&str> = line.split(' ').collect();
        tokio::task::block_in_place(|| objects.heddle(p.cluster.dir(), &arguments)).expect(0);
        assert_eq!(proxy.set(FaultMode::Healthy), hangs, "{line}");
    }
    p.cluster.stop().await;
}

/// After a new cluster has taken over an archive, the old cluster may come back. It must then not change the
/// archive.
#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_takes_over_archive() {
    let objects = ObjectStore::directory();
    let old = with_recording(&objects, "loom").await;
    old.heddle(&["replay", "-l", "name=loom"]).await.expect(0);
    old.heddle(&["label", "loom", "suite=nightly"]).await.expect(0);
    archive(&old, &objects, &["set", &objects.url]).await.expect(0);
    archive(&old, &objects, &["push", "loom"]).await.expect(0);
    archive(&old, &objects, &["compact"]).await.expect(0);

    let new = Processes::start(1, 3000).await;
    archive(&new, &objects, &["set", &objects.url]).await.expect(2);
    // A restore that cannot find the log fails, and must not leave a partial recording.
    let data = objects.dir.path().join("archive/data");
    let hidden = objects.dir.path().join("away");
    std::fs::rename(&data, &hidden).unwrap();
    archive(&new, &objects, &["restore", &objects.url]).await.expect(1);
    std::fs::rename(&hidden, &data).unwrap();
    assert!(new.row("loom").await.is_none());
    // A restore that is killed leaves a partial recording in the cluster. Pushing that recording must not
    // overwrite the complete one in the archive.
    let row = old.row("loom").await.unwrap();
    let store = &new.client.store;
    let id = heddle_proto::RecordingId::from_slice(&row.recording).unwrap();
    let epoch = store.open(id, b"killed", &row.manifest, false).await.unwrap().epoch;
    store.seal(id, epoch, 0, heddle_proto::Hash::ZERO, true).await.unwrap();
    assert!(archive(&new, &objects, &["push", "loom"]).await.expect(1).out.contains("only part of it"));
    archive(&new, &objects, &["restore", &objects.url]).await.expect(0);
    let row = new.heddle(&["get", "recordings", "loom", "-o", "json"]).await.expect(0).json();
    assert_eq!((&row["labels"]["suite"], &row["result"]), (&"nightly".into(), &"match".into()), "{row}");
    assert_eq!(row["archived"]["is_here"], false, "{row}");
    new.heddle(&["replay", "loom", "--spans", "3"]).await.expect(0);

    // The old cluster can still read from the archive.
    old.heddle(&["replay", "loom"]).await.expect(0);
    old.heddle(&["label", "loom", "suite=old"]).await.expect(0);
    let refused = archive(&old, &objects, &["push", "loom"]).await;
    assert!(
        refused.code != 0 && refused.out.contains("taken the archive"),
        "{} {}",
        refused.out,
        refused.err
    );
    archive(&old, &objects, &["sweep", "--older-than", "0s"]).await.expect(1);
    archive(&old, &objects, &["compact"]).await.expect(1);
    archive(&old, &objects, &["restore", &objects.url]).await.expect(1);
    // Restoring again must work, because `up --restore` does so on every start.
    archive(&new, &objects, &["restore", &objects.url]).await.expect(0);
    archive(&new, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    archive(&new, &objects, &["verify", "loom"]).await.expect(0);
    new.heddle(&["replay", "loom"]).await.expect(0);

    // A restore does not bring back a deleted recording, and a sweep removes the objects that either cluster
    // wrote for it.
    new.heddle(&["delete", "recording", "loom"]).await.expect(0);
    archive(&new, &objects, &["restore", &objects.url]).await.expect(0);
    assert!(new.row("loom").await.is_none());
    archive(&new, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    for folder in ["data", "dense", "recordings"] {
        assert_eq!(Bucket::open(&objects.url).unwrap().list(folder).await.unwrap(), [], "{folder}");
    }
    old.cluster.stop().await;
    new.cluster.stop().await;
}

/// Packs that several recordings share are archived once, and are kept while any of those recordings exists.
#[tokio::test(flavor = "multi_thread")]
async fn shared_packs_are_archived_once() {
    let objects = ObjectStore::directory();
    let p = with_recording(&objects, "first").await;
    p.heddle(&["record", "builtin", "--name", "second", "--snapshot-every", "20M"]).await.expect(0);
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    archive(&p, &objects, &["push", "first"]).await.expect(0);
    // The second recording is not archived yet, and still needs the packs that it shares with the first.
    p.heddle(&["replay", "second"]).await.expect(0);
    let output = archive(&p, &objects, &["push", "second", "-o", "json"]).await.expect(0).out;
    let second: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    let moved = second["moved_bytes"].as_u64().unwrap();
    assert!(moved < second["bytes"].as_u64().unwrap(), "nothing was shared: {second}");
    archive(&p, &objects, &["compact"]).await.expect(0);
    p.heddle(&["delete", "recording", "first"]).await.expect(0);
    archive(&p, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    archive(&p, &objects, &["verify", "second"]).await.expect(0);
    p.heddle(&["replay", "second", "--spans", "3"]).await.expect(0);
    p.cluster.stop().await;
}

/// The directory with Debian 13's QEMU and its libraries.
const NEWER: &str = "target/qemu11";

/// A script that hides QEMU, its firmware and its libraries, and then restores and replays a recording.
const REPLAY_WITHOUT_QEMU: &str = r#"
set -e
mount --make-rprivate /
for file in /usr/bin/qemu-* /usr/lib/*/libcapstone* /usr/lib/*/libfdt* /usr/lib/*/libslirp*; do
    if [ -e "$file" ]; then mount --bind /dev/null "$file"; fi
done
for dir in /usr/share/qemu /usr/share/seabios /usr/lib/*/qemu "$UNPACKED" "$NEWER"; do
    if [ -d "$dir" ]; then mount -t tmpfs none "$dir"; fi
done
"$1" up --data "$2/cluster" --restore "$3" --emulators emulator > "$2/up.log" 2>&1 &
for _ in $(seq 300); do
    if grep -q "^restored" "$2/up.log"; then break; fi
    sleep 0.2
done
"$1" --cluster "$2/cluster" replay guest --timeout 100 -o json
kill %1
"#;

#[test]
fn host_without_qemu_replays_with_archived_qemu() {
    if !is_installed("qemu-system-x86_64") {
        return skip("qemu-system-x86_64 is not installed");
    }
    check_replay_without_installed_qemu("qemu-system-x86_64");
}

#[test]
fn archived_qemu_of_another_debian_release_replays() {
    match count(0, 1) {
        0 => leave_out("HEDDLE_FULL is not set"),
        _ => check_replay_without_installed_qemu(
            root().join(NEWER).join("qemu-system-x86_64").to_str().unwrap(),
        ),
    }
}

fn check_replay_without_installed_qemu(qemu: &str) {
    let unshared = run(Command::new("unshare").args(["-m", "mount", "--make-rprivate", "/"]), b"");
    if unshared.code != 0 {
        return skip("this host does not allow mount namespaces");
    }
    let dir = tempfile::tempdir().unwrap();
    let old = Embedded::default();
    boot_sector::write(dir.path());
    let guests = root().join("target/guests");
    let linux = format!(
        "-m 256 -kernel {0}/vmlinuz -initrd {0}/initrd -append console=ttyS0,noline",
        guests.display()
    );
    let guest = if count(0, 1) == 1 { linux } else { "-m 64 -drive file=disk.img,format=raw".into() };
    let line = format!(
        "record qemu --name guest -- {qemu} -nographic -no-reboot -nic none -device virtio-gpu-pci {guest}"
    );
    let mut record = old.command();
    run(record.current_dir(dir.path()).args(line.split_whitespace()), b"").expect(0);
    let url = format!("file:{}", dir.path().join("archive").display());
    old.heddle(&["archive", "set", &url]).expect(0);
    run(old.command_with_qemu(qemu.as_ref()).args(["archive", "push", "guest"]), b"").expect(0);
    old.heddle(&["archive", "compact", "--level", "1"]).expect(0);
    drop(old);
    let mut bare = Command::new("unshare");
    bare.env("UNPACKED", root().join("target/unpacked"))
        .env("NEWER", root().join(NEWER))
        .args(["-m", "bash", "-c", REPLAY_WITHOUT_QEMU, "bash"])
        .arg(heddle_tests::program())
        .arg(dir.path())
        .arg(&url);
    let output = run(&mut bare, b"").expect(0).json();
    assert_eq!((&output["verdict"], &output["role_mismatches"]), (&"match".into(), &0.into()), "{output}");
}
