//! The archive: recordings that lie in an object store alone, replay from there, and survive their cluster.

use heddle_archive::Bucket;
use heddle_tests::http::{Hang, Weather};
use heddle_tests::objects::ObjectStore;
use heddle_tests::{Embedded, Processes, boot_sector, count, leave_out, root, run, skip};
use serde_json::Value;
use std::process::Command;

/// A cluster whose parts have the service's credentials, and a recording in it.
async fn with_recording(objects: &ObjectStore, name: &str) -> Processes {
    let p = Processes::with_environment(1, &objects.environment).await;
    p.heddle(&["record", "builtin", "--name", name, "--snapshot-every", "20M"]).await.expect(0);
    p
}

async fn archive(p: &Processes, objects: &ObjectStore, arguments: &[&str]) -> heddle_tests::Said {
    let arguments = [&["archive"], arguments].concat();
    tokio::task::block_in_place(|| objects.heddle(p.cluster.dir(), &arguments))
}

async fn described(p: &Processes, name: &str) -> Value {
    p.heddle(&["describe", "recording", name, "-o", "json"]).await.expect(0).json()["archived"].clone()
}

/// From its beginning to what a sweep leaves.
async fn goes_there_and_back(objects: ObjectStore) {
    let p = with_recording(&objects, "loom").await;
    let replay = async || {
        let said = p.heddle(&["replay", "loom", "--spans", "3", "-o", "json"]).await.expect(0).json();
        assert_eq!((&said["verdict"], &said["role_mismatches"]), (&"match".into(), &0.into()), "{said}");
    };
    archive(&p, &objects, &["push", "loom"]).await.expect(2);
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    archive(&p, &objects, &["push", "loom"]).await.expect(0);
    let first = described(&p, "loom").await;
    assert_eq!((&first["is_here"], &first["is_current"]), (&false.into(), &true.into()), "{first}");
    replay().await;
    let compacted = archive(&p, &objects, &["compact", "-o", "json"]).await.expect(0).json();
    assert!(compacted["bytes_after"].as_u64() < compacted["bytes_before"].as_u64(), "{compacted}");
    archive(&p, &objects, &["verify", "loom"]).await.expect(0);

    let other = Embedded::default();
    let mut restore = other.command();
    restore.args(["restore", &objects.url, "-o", "json"]).envs(objects.environment.iter().cloned());
    assert_eq!(tokio::task::block_in_place(|| run(&mut restore, b"")).expect(0).json()["recordings"], 1);

    // Another revision: the labels alone are new.
    p.heddle(&["label", "loom", "suite=nightly"]).await.expect(0);
    assert_eq!(described(&p, "loom").await["is_current"], false);
    let again = archive(&p, &objects, &["push", "-l", "suite=nightly", "-o", "json"]).await.expect(0).out;
    let again: Value = serde_json::from_str(again.lines().next().unwrap()).unwrap();
    assert_eq!((&again["generation"], &again["moved_bytes"]), (&2.into(), &0.into()), "{again}");

    archive(&p, &objects, &["pull", "loom"]).await.expect(0);
    let back = described(&p, "loom").await;
    assert_eq!((&back["is_here"], &back["is_current"]), (&true.into(), &true.into()), "{back}");
    replay().await;

    // What was deleted is needed by nobody; who had the archive stays known.
    p.heddle(&["delete", "recording", "loom"]).await.expect(0);
    let young = archive(&p, &objects, &["sweep", "-o", "json"]).await.expect(0).json();
    assert_eq!(young["objects"], 0, "{young}");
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
async fn a_recording_goes_to_a_directory_and_back() {
    goes_there_and_back(ObjectStore::directory()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_goes_to_s3_and_back() {
    match ObjectStore::s3().await {
        // The client percent-encodes these characters in keys.
        Some(mut objects) => {
            objects.url += "/équipe ~ 100% #1 [a]*";
            goes_there_and_back(objects).await
        }
        None => skip("SeaweedFS is not installed"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_goes_to_azure_and_back() {
    match ObjectStore::azure().await {
        Some(objects) => goes_there_and_back(objects).await,
        None => skip("Azurite is not installed"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_goes_to_google_and_back() {
    goes_there_and_back(ObjectStore::google().0).await;
}

/// Errors that pass, answers that are lost, cut or wrong: each is tried again, and none is believed.
#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_faults_keeps_recordings_whole() {
    let Some((objects, between)) = ObjectStore::s3_behind(heddle_tests::seed()).await else {
        return skip("SeaweedFS is not installed");
    };
    let p = with_recording(&objects, "loom").await;
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    between.set(Weather::Rough);
    archive(&p, &objects, &["push", "loom"]).await.expect(0);
    archive(&p, &objects, &["compact"]).await.expect(0);
    for _ in 0..3 {
        p.heddle(&["replay", "loom", "--spans", "3"]).await.expect(0);
        archive(&p, &objects, &["pull", "loom"]).await.expect(0);
        archive(&p, &objects, &["push", "loom"]).await.expect(0);
    }
    let faults = between.set(Weather::Fine);
    assert!(faults > 5, "{faults} faults");
    archive(&p, &objects, &["verify", "loom"]).await.expect(0);

    // What does not pass is said, and loses nothing.
    p.heddle(&["record", "builtin", "--name", "weft"]).await.expect(0);
    for (status, code) in [
        ("403 Forbidden", "ExpiredToken"),
        ("404 Not Found", "NoSuchBucket"),
        ("403 Forbidden", "QuotaExceeded"),
    ] {
        between.set(Weather::Refusing(status, code));
        let refused = archive(&p, &objects, &["push", "weft"]).await;
        let said = format!("{} {}", refused.out, refused.err);
        assert!(refused.code != 0 && said.contains(code), "{code}: exit {}: {said}", refused.code);
        assert!(said.lines().all(|line| line.matches(code).count() <= 1), "said twice: {said}");
        p.heddle(&["replay", "weft"]).await.expect(0);
    }

    // An object that is there is refused before its bytes are read, and the reset can take each answer away.
    let faults = between.set(Weather::Mute);
    archive(&p, &objects, &["push", "weft"]).await.expect(0);
    assert!(between.set(Weather::Fine) > faults);
    p.heddle(&["replay", "weft"]).await.expect(0);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_hangs_is_made_again() {
    let Some((mut objects, between)) = ObjectStore::s3_behind(0).await else {
        return skip("SeaweedFS is not installed");
    };
    // With 3, an upload hangs for longer than refusals are borne.
    objects.environment.push(("HEDDLE_ARCHIVE_TIMEOUT".into(), count(1, 3).to_string()));
    let p = with_recording(&objects, "loom").await;
    // For about 20 s after its start, SeaweedFS delays every write but the first. The setup needs the default timeout.
    let timeout = objects.environment.pop();
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    objects.environment.extend(timeout);
    let steps = [
        ("PUT", Hang::AtOnce, "archive push loom"),
        ("GET", Hang::AtOnce, "replay loom"),
        ("GET", Hang::Halfway, "archive verify loom"),
    ];
    for (hangs, (method, hang, line)) in (1..).zip(steps) {
        between.set(Weather::Hanging(method, hang));
        let arguments: Vec<&str> = line.split(' ').collect();
        tokio::task::block_in_place(|| objects.heddle(p.cluster.dir(), &arguments)).expect(0);
        assert_eq!(between.set(Weather::Fine), hangs, "{line}");
    }
    p.cluster.stop().await;
}

/// The old cluster may come back, and must not harm what the new one has.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_takes_an_archive_over() {
    let objects = ObjectStore::directory();
    let old = with_recording(&objects, "loom").await;
    old.heddle(&["replay", "-l", "name=loom"]).await.expect(0);
    old.heddle(&["label", "loom", "suite=nightly"]).await.expect(0);
    archive(&old, &objects, &["set", &objects.url]).await.expect(0);
    archive(&old, &objects, &["push", "loom"]).await.expect(0);
    archive(&old, &objects, &["compact"]).await.expect(0);

    let new = Processes::start(1, 3000).await;
    archive(&new, &objects, &["set", &objects.url]).await.expect(2);
    // A first try finds no log, and leaves nothing behind that could pass for the recording.
    let (data, away) = (objects.dir.path().join("archive/data"), objects.dir.path().join("away"));
    std::fs::rename(&data, &away).unwrap();
    archive(&new, &objects, &["restore", &objects.url]).await.expect(1);
    std::fs::rename(&away, &data).unwrap();
    assert!(new.row("loom").await.is_none());
    // A restore that is killed does leave a remainder. It must not take the recording's place in the archive.
    let (row, store) = (old.row("loom").await.unwrap(), &new.client.store);
    let id = heddle_proto::RecordingId::from_slice(&row.recording).unwrap();
    let epoch = store.open(id, b"killed", &row.manifest, false).await.unwrap().epoch;
    store.seal(id, epoch, 0, heddle_proto::Hash::ZERO, true).await.unwrap();
    assert!(archive(&new, &objects, &["push", "loom"]).await.expect(1).out.contains("only part of it"));
    archive(&new, &objects, &["restore", &objects.url]).await.expect(0);
    let row = new.heddle(&["get", "recordings", "loom", "-o", "json"]).await.expect(0).json();
    assert_eq!((&row["labels"]["suite"], &row["result"]), (&"nightly".into(), &"match".into()), "{row}");
    assert_eq!(row["archived"]["is_here"], false, "{row}");
    new.heddle(&["replay", "loom", "--spans", "3"]).await.expect(0);

    // It still reads there.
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
    // As each start by `up --restore` does.
    archive(&new, &objects, &["restore", &objects.url]).await.expect(0);
    archive(&new, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    archive(&new, &objects, &["verify", "loom"]).await.expect(0);
    new.heddle(&["replay", "loom"]).await.expect(0);

    // What is deleted does not come back, and leaves nothing of either cluster's.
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

/// Parts that several recordings have are there once, and stay until the last of them goes.
#[tokio::test(flavor = "multi_thread")]
async fn what_recordings_share_is_archived_once() {
    let objects = ObjectStore::directory();
    let p = with_recording(&objects, "first").await;
    p.heddle(&["record", "builtin", "--name", "second", "--snapshot-every", "20M"]).await.expect(0);
    archive(&p, &objects, &["set", &objects.url]).await.expect(0);
    archive(&p, &objects, &["push", "first"]).await.expect(0);
    // The second one still needs the packs here that the first has, too.
    p.heddle(&["replay", "second"]).await.expect(0);
    let said = archive(&p, &objects, &["push", "second", "-o", "json"]).await.expect(0).out;
    let second: Value = serde_json::from_str(said.lines().next().unwrap()).unwrap();
    let moved = second["moved_bytes"].as_u64().unwrap();
    assert!(moved < second["bytes"].as_u64().unwrap(), "nothing was shared: {second}");
    archive(&p, &objects, &["compact"]).await.expect(0);
    p.heddle(&["delete", "recording", "first"]).await.expect(0);
    archive(&p, &objects, &["sweep", "--older-than", "0s"]).await.expect(0);
    archive(&p, &objects, &["verify", "second"]).await.expect(0);
    p.heddle(&["replay", "second", "--spans", "3"]).await.expect(0);
    p.cluster.stop().await;
}

/// Debian 13's QEMU and libraries.
const NEWER: &str = "target/qemu11";

/// What a machine does on which QEMU, its firmware and the libraries that only it needs were never installed.
const BARE_MACHINE: &str = r#"
set -e
mount --make-rprivate /
for file in /usr/bin/qemu-* /usr/lib/*/libcapstone* /usr/lib/*/libfdt* /usr/lib/*/libslirp*; do
    if [ -e "$file" ]; then mount --bind /dev/null "$file"; fi
done
for dir in /usr/share/qemu /usr/share/seabios /usr/lib/*/qemu "$NEWER"; do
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
fn a_machine_without_qemu_replays_what_qemu_recorded() {
    if Command::new("qemu-system-x86_64").arg("--version").output().is_err() {
        return skip("qemu-system-x86_64 is not installed");
    }
    a_bare_machine_replays("qemu-system-x86_64");
}

#[test]
fn a_machine_with_another_releases_libraries_replays_it_too() {
    match count(0, 1) {
        0 => leave_out("HEDDLE_FULL is not set"),
        _ => a_bare_machine_replays(root().join(NEWER).join("qemu-system-x86_64").to_str().unwrap()),
    }
}

fn a_bare_machine_replays(qemu: &str) {
    let unshared = run(Command::new("unshare").args(["-m", "mount", "--make-rprivate", "/"]), b"");
    if unshared.code != 0 {
        return leave_out("this machine gives no mount namespace");
    }
    let (dir, old) = (tempfile::tempdir().unwrap(), Embedded::default());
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
    run(old.finding(qemu.as_ref()).args(["archive", "push", "guest"]), b"").expect(0);
    old.heddle(&["archive", "compact", "--level", "1"]).expect(0);
    drop(old);
    let mut bare = Command::new("unshare");
    bare.env("NEWER", root().join(NEWER))
        .args(["-m", "bash", "-c", BARE_MACHINE, "bash"])
        .arg(heddle_tests::program())
        .arg(dir.path())
        .arg(&url);
    let said = run(&mut bare, b"").expect(0).json();
    assert_eq!((&said["verdict"], &said["role_mismatches"]), (&"match".into(), &0.into()), "{said}");
}
