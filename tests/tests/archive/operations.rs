//! Tests the output of the operator's commands on archives and backups: moves, takeovers, restores and
//! repairs. The `model` module tests that no sequence of these commands loses data.

mod mistakes;
mod recovery;
mod site;

use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_tests::objects::ObjectStore;
use heddle_tests::stores::Stores;
use heddle_tests::{Child, Embedded, program, three_replicas};
use serde_json::json;
use site::{Site, assert_prints, files};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use tempfile::TempDir;

#[test]
fn archive_moves_to_a_complete_copy_only() {
    let site = Site::archived(&["warp"]);
    site.heddle("archive compact --level 1").expect(0);
    assert_prints(site.heddle("archive set file://DIR//archive/"), 0, "already");
    assert_prints(site.heddle("backup DIR/archive/../archive"), 2, "the cluster's archive");
    assert_prints(site.heddle("archive set file:DIR/empty"), 2, "lacks data of 1 recording");

    Stores::copy(&site.path("archive"), &site.path("copy"));
    let (object, bytes) = files(&site.path("copy/dense")).pop_first().unwrap();
    fs::write(&object, &bytes[..bytes.len() - 1]).unwrap();
    assert_prints(site.heddle("archive set file:DIR/copy"), 2, "(warp)");
    fs::write(&object, bytes).unwrap();
    site.heddle("archive set file:DIR/copy").expect(0);
    fs::remove_dir_all(site.path("archive")).unwrap();
    site.heddle("replay warp").expect(0);

    // The archive may be moved to an empty location once the replicas have all the data again.
    site.heddle("archive pull warp").expect(0);
    site.heddle("archive set file:DIR/empty").expect(0);
    let other = Embedded::default();
    assert_prints(site.heddle_in(&other, "restore DIR/empty"), 0, "restored 1 of 1");
    site.heddle_in(&other, "replay warp").expect(0);
}

#[test]
fn drill_only_reads_and_a_takeover_can_be_reversed() {
    let site = Site::archived(&["warp", "weft"]);
    let drill = Embedded::default();
    let before = files(&site.path("archive"));
    assert_prints(site.heddle_in(&drill, "restore DIR/archive -l name=weft"), 0, "restored 1 of 1");
    site.heddle_in(&drill, "restore DIR/archive -l name=woof").expect(4);
    assert_eq!(site.heddle_in(&drill, "get recordings -o name").expect(0).out.trim(), "weft");
    assert!(files(&site.path("archive")) == before, "the drill changed the archive");
    assert_prints(
        site.heddle_in(&drill, "backup DIR/archive --take-over"),
        2,
        "is the archive of another cluster",
    );
    assert_eq!(site.state(), "ok");

    site.heddle("label warp suite=nightly").expect(0);
    site.heddle("archive push warp").expect(0);
    fs::rename(site.path("archive"), site.path("unmounted")).unwrap();
    assert_prints(site.heddle("label warp suite=release"), 0, "has not reached the archive");
    fs::rename(site.path("unmounted"), site.path("archive")).unwrap();

    // `drill` is a second cluster that rehearses a restore. Deleting a recording from it must not delete that
    // recording from the archive.
    site.heddle_in(&drill, "backup DIR/drill-backup").expect(0);
    site.heddle_in(&drill, "delete recording weft").expect(0);
    assert_prints(site.heddle_in(&drill, "archive take-over file:DIR/archive"), 0, "restored 2 of 2");
    site.heddle_in(&drill, "label warp legal-hold=case-7 team=kernel").expect(0);
    site.heddle_in(&drill, "archive sweep --older-than 0s").expect(0);
    assert_eq!(site.state(), "fenced");
    assert_prints(site.heddle("label weft legal-hold=case-8"), 1, "not in the archive");
    assert_prints(site.heddle("archive take-over file:DIR/archive"), 1, "--take-back");
    // The two clusters now have different values for the label "suite". The restore cannot tell which cluster
    // changed the label, because the sweep has removed the older archive entry.
    assert_prints(site.heddle("archive take-over file:DIR/archive --take-back"), 1, "set the right value");
    site.heddle("archive push warp").expect(0);
    site.heddle("archive take-over file:DIR/archive").expect(0);
    assert_eq!(site.state(), "ok");
    let labels = site.heddle("get recordings warp -o json").expect(0).json()["labels"].take();
    assert_eq!((&labels["legal-hold"], &labels["team"]), (&json!("case-7"), &json!("kernel")));
    assert_eq!(labels["suite"], "release", "the change that was not pushed must survive");
    site.heddle("replay -l name").expect(0);
}

#[test]
fn lost_owner_object_blocks_neither_push_nor_restore() {
    let site = Site::archived(&["warp"]);
    fs::remove_dir_all(site.path("archive/owners")).unwrap();
    site.record("weft");
    site.heddle("archive push weft").expect(0);
    fs::remove_dir_all(site.path("archive/owners")).unwrap();
    assert_prints(
        site.heddle_in(&Embedded::default(), "archive take-over file:DIR/archive"),
        0,
        "restored 2 of 2",
    );
    assert_eq!(site.state(), "fenced");
    fs::remove_dir_all(site.path("archive")).unwrap();
    assert_eq!(site.state(), "unreachable");
    fs::create_dir(site.path("archive")).unwrap();
    assert_eq!(site.state(), "missing");
}

#[test]
fn unreferenced_recordings_are_removed_only_on_request() {
    let site = Site::archived(&["monday"]);
    Stores::copy(&site.cluster.path(), &site.path("copy"));
    ["tuesday", "evidence"].iter().for_each(|name| site.record(name));
    site.heddle("label evidence legal-hold=case-7").expect(0);
    site.heddle("archive push -l name").expect(0);
    Stores::copy(&site.path("copy"), &site.cluster.path());
    let kept = |flags: &str| {
        let swept = site.heddle(&format!("archive sweep --older-than 0s -o json{flags}")).expect(0).json();
        let names = swept["unreferenced_recordings"].as_array().unwrap().iter();
        let mut names: Vec<&str> = names.map(|kept| kept["name"].as_str().unwrap()).collect();
        names.sort_unstable();
        (names.join(" "), swept["entries"].as_u64().unwrap())
    };
    assert_eq!(kept(""), ("evidence tuesday".into(), 0));
    assert_prints(site.heddle("archive set file:DIR/empty"), 2, "lacks data");
    assert_eq!(kept(" --remove-unreferenced"), ("evidence".into(), 1));
    assert_prints(site.heddle("archive take-over file:DIR/archive"), 0, "restored 1 of 1");
    assert_eq!(kept(""), (String::new(), 1), "only the entry that the restore replaced must be removed");
    site.heddle("replay -l name").expect(0);
}

#[test]
fn sweep_frees_duplicate_objects_and_keeps_unexplained_ones() {
    let site = Site::archived(&["warp"]);
    let other = Site::archived(&["weft"]);
    for (number, bytes) in files(&site.path("archive/data")).into_values().enumerate() {
        fs::write(site.path(&format!("archive/data/{number:016x}")), bytes).unwrap();
    }
    fs::copy(other.log_object("archive", "weft"), site.path("archive/data/00000000000000aa")).unwrap();
    fs::write(site.path("archive/data/00000000000000bb"), "a user's file with an unlucky name").unwrap();
    let swept = site.heddle("archive sweep --older-than 0s -o json").expect(0).json();
    assert_eq!(swept["objects"], 2, "{swept}");
    assert_eq!(swept["unreferenced_objects"], json!(["data/00000000000000aa", "data/00000000000000bb"]));
    let swept = site.heddle("archive sweep --older-than 0s --remove-unreferenced -o json").expect(0).json();
    assert_eq!(swept["unreferenced_objects"], json!(["data/00000000000000bb"]));
    site.heddle("replay warp").expect(0);
}

#[test]
fn backup_continues_past_a_damaged_recording_and_keeps_its_copy() {
    let site = Site::archived(&["saved"]);
    site.heddle("backup DIR/backup").expect(0);
    site.record("lost");
    site.heddle("archive push lost").expect(0);
    ["saved", "lost"].iter().for_each(|name| fs::remove_file(site.log_object("archive", name)).unwrap());
    site.heddle("label saved suite=nightly").expect(0);
    site.record("healthy");
    let output = site.heddle("backup DIR/backup -o json").expect(1);
    assert_eq!((&output.json()["recordings"], &output.json()["failed"]), (&json!(2), &json!(1)));
    assert!(output.err.contains("lost (") && output.err.contains("is not backed up"), "{}", output.err);
    let other = Embedded::default();
    assert_prints(site.heddle_in(&other, "restore DIR/backup"), 0, "restored 2 of 2");
    site.heddle_in(&other, "replay -l name").expect(0);

    // An audit does not select the same recording again after failing to verify it.
    site.heddle("replay healthy").expect(0);
    let next = || site.heddle("audit -l name!=saved --sample 1 --dry-run -o name").expect(0).out;
    assert_eq!(next().trim(), "lost");
    assert_ne!(site.heddle("audit -l name!=saved --sample 1").code, 0);
    assert_eq!(next().trim(), "healthy");
}

#[test]
fn backup_verify_finds_and_repairs_corrupt_data() {
    let site = Site::new(&["warp"]);
    site.heddle("backup DIR/backup").expect(0);
    for (path, mut bytes) in files(&site.path("backup/data")) {
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, bytes).unwrap();
    }
    let repaired = |flags: &str| {
        let output = site.heddle(&format!("backup DIR/backup -o json{flags}")).expect(0);
        let has_warning = output.err.contains("repaired damage in the backup");
        (output.json()["repaired"].as_u64().unwrap(), has_warning)
    };
    assert_eq!(
        [repaired(""), repaired(" --verify"), repaired(" --verify")],
        [(0, false), (1, true), (0, false)]
    );
    let other = Embedded::default();
    site.heddle_in(&other, "restore DIR/backup").expect(0);
    site.heddle_in(&other, "replay warp").expect(0);
}

#[test]
fn backup_disks_rotate_at_one_mount_point() {
    let site = Site::new(&["warp"]);
    fs::create_dir_all(site.path("mnt/notes/2024")).unwrap();
    fs::write(site.path("mnt/notes/2024/thesis.txt"), "mine").unwrap();
    fs::create_dir_all(site.path("mnt/turns")).unwrap();
    fs::write(site.path("mnt/turns/20240101"), "the rota for January").unwrap();
    site.heddle("backup DIR/mnt").expect(0);
    fs::rename(site.path("mnt"), site.path("first")).unwrap();
    assert_eq!(site.heddle("backup DIR/mnt -o json").expect(0).json()["new"], 1);
    fs::rename(site.path("mnt"), site.path("second")).unwrap();
    fs::rename(site.path("first"), site.path("mnt")).unwrap();
    for folder in ["mnt", "second"] {
        assert_eq!(site.heddle(&format!("backup DIR/{folder} -o json")).expect(0).json()["new"], 0);
    }
    assert_eq!(fs::read(site.path("mnt/notes/2024/thesis.txt")).unwrap(), b"mine");
    assert!(site.path("mnt/turns/20240101").exists());

    let other = Embedded::default();
    assert_prints(site.heddle_in(&other, "backup DIR/mnt"), 2, "--take-over");
    assert_prints(
        site.heddle_in(&other, "backup DIR/mnt --take-over --remove-unreferenced"),
        0,
        "kept 1 recording",
    );
    assert_prints(site.heddle("backup DIR/mnt"), 1, "another cluster");
    assert_prints(site.heddle_in(&other, "restore DIR/mnt"), 0, "restored 1 of 1");
}

#[test]
fn locked_bucket_takes_pushes_and_keeps_deleted_recordings() {
    let (objects, google) = ObjectStore::google();
    let site = Site { environment: objects.environment.clone(), ..Site::new(&["warp", "weft"]) };
    google.state().refuses_deletes = true;
    assert_prints(site.heddle("archive set gs://heddle/archive"), 0, "refuses to delete");
    site.heddle("archive push warp").expect(0);
    assert_prints(site.heddle("archive compact --level 1"), 1, "permission to delete");
    site.heddle("archive push weft").expect(0);
    site.heddle("delete recording warp").expect(0);
    assert_prints(site.heddle("archive sweep --older-than 0s"), 1, "deleting was refused");
    let other = Embedded::default();
    assert_prints(site.heddle_in(&other, "restore gs://heddle/archive"), 0, "restored 1 of 1");
    assert_prints(
        site.heddle_in(&other, "restore gs://heddle/archive --include-deleted"),
        0,
        "restored 1 of 1",
    );

    google.state().refuses_deletes = false;
    site.heddle("delete recording weft").expect(0);
    site.heddle("archive sweep --older-than 0s").expect(0);
    let state = google.state();
    let folders: Vec<&str> = state.objects.keys().map(|key| key.split('/').nth(1).unwrap()).collect();
    assert!(
        folders.iter().all(|folder| ["notes", "owners", "probes", "turns"].contains(folder)),
        "{folders:?}"
    );
}

#[test]
fn offline_object_is_reported_and_not_repaired() {
    let (objects, google) = ObjectStore::google();
    let site = Site { environment: objects.environment.clone(), ..Site::new(&["warp"]) };
    site.heddle("archive set gs://heddle/archive").expect(0);
    site.heddle("archive push warp --keep-here").expect(0);
    let data = || Vec::from_iter(google.state().objects.keys().filter(|key| key.contains("/data/")).cloned());
    let before = data();
    google.state().offline.extend(before.clone());
    let output = site.heddle("archive verify warp").expect(1);
    assert!(
        output.out.contains("storage class GLACIER") && !output.out.contains("damaged"),
        "{}",
        output.out
    );
    assert_prints(site.heddle("archive compact"), 0, "skipped 1 offline object");
    assert_eq!(data(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn push_evicts_nothing_unless_every_replica_can_read_the_archive() {
    // The third replica's credentials lead to another, empty bucket.
    let (objects, _) = ObjectStore::google();
    let (elsewhere, _) = ObjectStore::google();
    let dir = TempDir::new().unwrap();
    let with = |name: &str, objects: &ObjectStore| (name.to_string(), objects.environment.clone());
    let mut environment: BTreeMap<_, _> =
        ["node-1", "replica-1", "replica-2"].map(|name| with(name, &objects)).into();
    environment.extend([with("replica-3", &elsewhere)]);
    let mut cluster =
        LocalCluster::start(LocalConfig { nodes: 1, environment, ..three_replicas(dir.path()) })
            .await
            .unwrap();
    let heddle = |arguments: &[&str]| tokio::task::block_in_place(|| objects.heddle(dir.path(), arguments));
    let store = Cluster::in_dir(dir.path()).unwrap().store;
    heddle(&["record", "builtin", "--name", "warp", "--until", "round 0"]).expect(0);
    let is_up = async || store.replicas().await.iter().all(|row| row.role != "unreachable").then_some(());
    heddle_tests::until("all replicas to be up", is_up).await;
    assert_prints(heddle(&["archive", "set", &objects.url]), 0, "cannot read the archive");
    assert_prints(heddle(&["archive", "push", "warp"]), 1, "stays on the replicas' disks");
    let is_evicted = async || store.list().await.unwrap()[0].archived.as_ref().unwrap().shelved;
    assert!(!is_evicted().await);
    cluster.kill("replica-3").await.unwrap();
    heddle(&["archive", "push", "warp"]).expect(0);
    assert!(is_evicted().await);
    cluster.stop().await;
}

#[test]
fn up_reports_the_cluster_after_the_restore() {
    let site = Site::archived(&["warp"]);
    let mut command = Command::new(program());
    command.args(["up", "--replicas", "1", "--nodes", "0", "--data"]).arg(site.path("new"));
    command.arg("--restore").arg(format!("file:{}", site.path("archive").display()));
    let mut up = Child::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()));
    let lines = BufReader::new(up.stderr()).lines().map(Result::unwrap);
    let before: Vec<String> = lines.take_while(|line| !line.contains("the cluster is up")).collect();
    up.kill();
    assert!(before.iter().any(|line| line.starts_with("restored 1 of 1")), "{before:?}");
}
