//! Tests backups and restores, and the retention rules, repairs and audits of an archive.

use heddle_tests::{Child, Embedded, Processes, count, until};
use rustix::process::Signal;
use std::cell::Cell;

#[test]
fn backup_is_complete_and_incremental() {
    let one = Embedded::default();
    let other = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("copy");
    let to = to.to_str().unwrap();
    for name in ["warp", "weft"] {
        one.heddle(&["record", "builtin", "--name", name, "--snapshot-every", "50M"]).expect(0);
    }
    one.heddle(&["replay", "warp", "--spans", "2"]).expect(0);
    one.heddle(&["replay", "-l", "age<1d"]).expect(0);
    let backup = |cluster: &Embedded| cluster.heddle(&["backup", to, "-o", "json"]);
    let first = backup(&one).expect(0).json();
    assert_eq!((&first["recordings"], &first["new"]), (&2.into(), &2.into()), "{first}");
    let all = first["bytes_written"].as_u64().unwrap();
    assert!(all > 100_000, "{first}");

    // The backup already has the log and the blocks, so a label change copies no data.
    one.heddle(&["label", "weft", "suite=nightly"]).expect(0);
    let second = backup(&one).expect(0).json();
    assert_eq!((&second["recordings"], &second["bytes_written"]), (&2.into(), &0.into()), "{second}");

    let restored = other.heddle(&["restore", to, "-o", "json"]).expect(0).json();
    assert_eq!((&restored["recordings"], &restored["failed"]), (&2.into(), &0.into()), "{restored}");
    let listed = |cluster: &Embedded, kind: &str| cluster.heddle(&["get", kind, "-o", "name"]).expect(0).out;
    for kind in ["recordings", "jobs", "batches"] {
        assert!(!listed(&one, kind).is_empty());
        assert_eq!(listed(&one, kind), listed(&other, kind), "{kind}");
    }
    let weft = other.heddle(&["describe", "recording", "weft", "-o", "json"]).expect(0).json();
    assert_eq!(weft["labels"]["suite"], "nightly", "{weft}");
    // The restored cluster has its own copy of the data, and does not need the backup.
    std::fs::remove_dir_all(to).unwrap();
    other.heddle(&["replay", "weft", "--spans", "2"]).expect(0);
}

#[test]
fn backup_belongs_to_one_cluster() {
    let one = Embedded::default();
    let other = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().to_str().unwrap();
    for name in ["warp", "weft"] {
        one.heddle(&["record", "builtin", "--name", name]).expect(0);
    }
    one.heddle(&["backup", to]).expect(0);
    other.heddle(&["record", "builtin", "--name", "warp"]).expect(0);
    let refused = other.heddle(&["backup", to]).expect(2);
    assert!(refused.err.contains("another cluster"), "{}", refused.err);
    one.heddle(&["delete", "recording", "weft"]).expect(0);
    let later = one.heddle(&["backup", to, "-o", "json"]).expect(0).json();
    assert_eq!(later["recordings"], 1, "{later}");
    let third = Embedded::default();
    third.heddle(&["restore", to]).expect(0);
    assert_eq!(third.heddle(&["get", "recordings", "-o", "name"]).expect(0).out.trim(), "warp");
    // Simulate a new, empty disk at the same path.
    for entry in std::fs::read_dir(to).unwrap() {
        std::fs::remove_dir_all(entry.unwrap().path()).unwrap();
    }
    assert_eq!(one.heddle(&["backup", to, "-o", "json"]).expect(0).json()["new"], 1);
    let nothing = tempfile::tempdir().unwrap();
    third.heddle(&["restore", nothing.path().to_str().unwrap()]).expect(4);
    one.heddle(&["archive", "set", &format!("file:{}/archive", dir.path().display())]).expect(0);
    one.heddle(&["backup", &format!("file:{}/archive", dir.path().display())]).expect(2);
}

#[test]
fn retention_rules_apply_by_age_and_respect_legal_holds() {
    let one = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    for name in ["warp", "weft", "selvedge"] {
        one.heddle(&["record", "builtin", "--name", name, "--label", "suite=nightly"]).expect(0);
    }
    one.heddle(&["label", "selvedge", "legal-hold=case-7"]).expect(0);
    let apply = |rules: &[&str]| one.heddle(&[&["archive", "apply", "-l", "suite=nightly"], rules].concat());
    apply(&["--after", "0s"]).expect(2);
    let url = format!("file:{}", dir.path().display());
    let set = one.heddle(&["archive", "set", &url, "--limit", "1G", "--quota", "2G"]).expect(0).err;
    assert!(set.contains("a quota of 2,147,483,648 bytes and a rate limit of 1,073,741,824"), "{set}");
    let table = one.heddle(&["get", "archives", "-o", "wide"]).expect(0).out;
    assert!(table.contains("QUOTA") && table.contains("2,147,483,648"), "{table}");
    let archives = one.heddle(&["get", "archives", "-o", "json"]).expect(0).json();
    assert_eq!(archives[0]["bytes_per_second"], 1 << 30, "{archives}");
    let dry_run =
        apply(&["--after", "0s", "--delete-after", "1d", "--dry-run", "-o", "json"]).expect(0).json();
    assert_eq!(
        (dry_run["archive"].as_array().unwrap().len(), &dry_run["delete"]),
        (3, &serde_json::json!([]))
    );
    apply(&["--after", "0s", "--delete-after", "1d"]).expect(0);
    let listed = || one.heddle(&["get", "recordings", "-o", "json"]).expect(0).json();
    assert!(
        listed().as_array().unwrap().iter().all(|row| row["archived"]["is_here"] == false),
        "{}",
        listed()
    );
    // All recordings are archived now, so the rule selects none.
    let dry_run = apply(&["--after", "0s", "--dry-run", "-o", "json"]).expect(0).json();
    assert_eq!(dry_run["archive"], serde_json::json!([]), "{dry_run}");

    let refused = one.heddle(&["delete", "recording", "selvedge"]);
    assert!(refused.code != 0 && refused.err.contains("legal-hold"), "{} {}", refused.code, refused.err);
    apply(&["--delete-after", "0s"]).expect(0);
    let left = listed();
    assert_eq!((left.as_array().unwrap().len(), &left[0]["name"]), (1, &"selvedge".into()), "{left}");
    one.heddle(&["replay", "selvedge"]).expect(0);
    one.heddle(&["label", "selvedge", "legal-hold-", "legal_hold=case-7"]).expect(0);
    // A misspelled hold stops rules and selectors, but not a deletion by name.
    for skipped in
        [apply(&["--delete-after", "0s"]), one.heddle(&["delete", "recordings", "-l", "suite=nightly"])]
    {
        assert!(skipped.code == 0 && skipped.err.contains("misspelling of legal-hold"), "{}", skipped.err);
    }
    one.heddle(&["delete", "recording", "selvedge"]).expect(0);
}

/// Creates a cluster with these recordings and an empty archive. Returns the cluster, a temporary directory
/// that contains the archive, and the archive's URL.
fn with_archive(names: &[&str]) -> (Embedded, tempfile::TempDir, String) {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    for name in names {
        heddle.heddle(&["record", "builtin", "--name", name, "--snapshot-every", "50M"]).expect(0);
    }
    let url = format!("file:{}/archive", dir.path().display());
    heddle.heddle(&["archive", "set", &url]).expect(0);
    (heddle, dir, url)
}

/// Changes a byte of every file below a directory.
fn corrupt_files(dir: &std::path::Path) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let Ok(mut bytes) = std::fs::read(&path) else {
            corrupt_files(&path);
            continue;
        };
        let middle = bytes.len() / 2;
        bytes[middle] = bytes[middle].wrapping_add(1);
        std::fs::write(path, bytes).unwrap();
    }
}

#[test]
fn damage_is_repaired_from_replicas_or_backup_or_reported() {
    let (heddle, dir, url) = with_archive(&["warp"]);
    let archive = dir.path().join("archive");
    let backup = dir.path().join("backup");
    let repairs = |command: &[&str]| heddle.heddle(command).expect(0).out.contains("; repaired ");
    heddle.heddle(&["archive", "push", "warp", "--keep-here"]).expect(0);
    // A push must repair a corrupt archived copy before the replicas evict their own copy.
    corrupt_files(&archive.join("data"));
    assert!(repairs(&["archive", "push", "warp"]));
    heddle.heddle(&["archive", "compact"]).expect(0);
    heddle.heddle(&["backup", backup.to_str().unwrap()]).expect(0);
    // A backup rewrites its corrupt and missing objects.
    corrupt_files(&backup.join("recordings"));
    heddle.heddle(&["backup", backup.to_str().unwrap()]).expect(0);
    std::fs::remove_dir_all(backup.join("data")).unwrap();
    heddle.heddle(&["backup", backup.to_str().unwrap()]).expect(0);
    for folder in ["dense", "recordings", "data"] {
        corrupt_files(&archive.join(folder));
        if folder == "data" {
            heddle.heddle(&["archive", "pull", "warp"]).expect(1);
        }
        assert!(repairs(&["audit", "-l", "name=warp"]), "{folder}");
        heddle.heddle(&["archive", "sweep", "--older-than", "0s"]).expect(0);
        assert!(!repairs(&["archive", "verify", "warp"]), "{folder}");
    }
    let other = Embedded::default();
    other.heddle(&["restore", &url]).expect(0);
    other.heddle(&["replay", "warp", "--spans", "2"]).expect(0);
    heddle.heddle(&["archive", "push", "warp"]).expect(0);
    std::fs::remove_dir_all(&backup).unwrap();
    corrupt_files(&archive.join("data"));
    let lost = heddle.heddle(&["archive", "verify", "warp"]).expect(1).out;
    assert!(lost.contains("warp") && lost.contains("cannot be repaired"), "{lost}");
    heddle.heddle(&["replay", "warp", "--console"]).expect(5);
}

#[test]
fn oldest_recordings_are_evicted_within_the_archive_quota() {
    let (heddle, _dir, url) = with_archive(&["old", "new"]);
    let described = |name| heddle.heddle(&["describe", "recording", name, "-o", "json"]).expect(0).json();
    let capacity = described("new")["bytes_here"].to_string();
    let apply = || heddle.heddle(&["archive", "apply", "-l", "name", "--room", &capacity, "--compact"]);
    heddle.heddle(&["archive", "set", &url, "--quota", "1K"]).expect(0);
    assert!(apply().expect(1).err.contains("quota"));
    assert!(described("old")["archived"].is_null());
    heddle.heddle(&["archive", "set", &url, "--quota", "1G"]).expect(0);
    apply().expect(0);
    assert!(described("old")["bytes_in_archive_alone"].as_u64() > Some(0));
    assert!(described("new")["archived"].is_null());
}

#[test]
fn shared_packs_are_repaired_before_eviction() {
    let (heddle, dir, _) = with_archive(&["warp", "weft"]);
    heddle.heddle(&["archive", "push", "warp"]).expect(0);
    for object in std::fs::read_dir(dir.path().join("archive/data")).unwrap().map(Result::unwrap) {
        std::fs::write(object.path(), vec![0; object.metadata().unwrap().len() as usize]).unwrap();
    }
    assert!(heddle.heddle(&["archive", "push", "weft"]).expect(0).out.contains("; repaired "));
    heddle.heddle(&["replay", "weft", "--spans", "2"]).expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn audits_reach_every_recording() {
    let (heddle, _dir, _) = with_archive(&["warp", "weft"]);
    heddle.heddle(&["archive", "push", "-l", "age<1d"]).expect(0);
    heddle.heddle(&["audit", "-l", "name=warp"]).expect(0);
    let stalest = || {
        heddle.heddle(&["get", "recordings", "--sort", "last-proved", "-o", "json"]).expect(0).json()[0]
            .take()
    };
    assert_eq!(stalest()["name"], "weft");
    let mut audits =
        Child::spawn(heddle.command().args(["audit", "-l", "age<1d", "--sample", "1", "--every", "1s"]));
    let weft = until("both recordings to be audited", async || {
        Some(stalest()).filter(|row| row["name"] == "weft" && row["proved_by"].is_string())
    })
    .await;
    assert_eq!(weft["proved_by"], weft["build"]);
    audits.signal(Signal::INT);
    assert_eq!(audits.wait().code(), Some(130));
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_consistent_during_recording_and_deletion() {
    let p = Processes::start(0, 10_000).await;
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().to_str().unwrap();
    let is_done = Cell::new(false);
    let record = async |name: &str| {
        p.heddle(&["record", "builtin", "--name", name, "--until", "round 1"]).await.expect(0)
    };
    record("r0").await;
    let users = async {
        for number in (0..).take_while(|_| !is_done.get()) {
            record(&format!("r{}", number + 1)).await;
            p.heddle(&["delete", "recording", &format!("r{number}")]).await.expect(0);
        }
    };
    record("stays").await;
    let backups = async {
        for _ in 0..count(2, 20) {
            p.heddle(&["backup", to]).await.expect(0);
            let from = to.to_string();
            let restore = move || {
                let other = Embedded::default();
                other.heddle(&["restore", &from]).expect(0);
                other.heddle(&["replay", "-l", "age<1d"]).expect(0);
            };
            tokio::task::spawn_blocking(restore).await.unwrap();
        }
        is_done.set(true);
    };
    tokio::join!(users, backups);
    p.cluster.stop().await;
}
