//! Tests that labels and legal holds survive rollbacks, undeleted objects and damage.

use super::site::{Site, assert_prints, files};
use heddle_tests::Embedded;
use heddle_tests::stores::Stores;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

impl Site {
    fn copy_cluster(&self) {
        Stores::copy(&self.cluster.path(), &self.path("copy"));
    }

    fn roll_back(&self) {
        Stores::copy(&self.path("copy"), &self.cluster.path());
    }

    /// Returns the newest entry in an archive or a backup that has one recording.
    fn newest_entry(&self, folder: &str) -> PathBuf {
        files(&self.path(folder).join("recordings")).into_keys().next_back().unwrap()
    }

    /// Returns the labels that a new cluster would restore for the recording "warp".
    fn restored_labels(&self) -> Value {
        let other = Embedded::default();
        self.heddle_in(&other, "restore DIR/archive").expect(0);
        self.heddle_in(&other, "get recordings warp -o json").expect(0).json()["labels"].take()
    }
}

#[test]
fn labels_and_holds_survive_a_rollback_to_before_the_push() {
    let site = Site::new(&["warp"]);
    site.heddle("archive set file:DIR/archive").expect(0);
    site.heddle("label warp suite=nightly").expect(0);
    site.copy_cluster();
    site.heddle("label warp suite=release").expect(0);
    site.heddle("archive push warp").expect(0);
    site.roll_back();
    assert_prints(site.heddle("archive apply -l suite=nightly --delete-after 0s"), 0, "warp is not deleted");
    assert_prints(
        site.heddle("archive take-over file:DIR/archive"),
        1,
        r#""nightly" in the cluster and "release" in"#,
    );
    assert_eq!(site.restored_labels()["suite"], "release");
    site.heddle("label warp suite=release").expect(0);
    site.heddle("archive take-over file:DIR/archive").expect(0);
    site.roll_back();
    fs::rename(site.path("archive"), site.path("unmounted")).unwrap();
    fs::create_dir(site.path("archive")).unwrap();
    assert_prints(site.heddle("label warp legal-hold=case-7"), 1, "is its disk mounted?");
    fs::rename(site.path("unmounted"), site.path("archive")).unwrap();
    site.heddle("label warp legal-hold=case-7").expect(0);
    assert_eq!(site.restored_labels()["legal-hold"], "case-7");
}

#[test]
fn undeleted_entries_do_not_hide_a_later_hold() {
    let site = Site::archived(&["warp"]);
    for command in
        ["label warp a=1", "archive push warp", "label warp a=2", "archive push warp", "backup DIR/backup"]
    {
        site.heddle(command).expect(0);
    }
    let mirror = files(&site.path("archive/recordings"));
    site.heddle("delete recording warp").expect(0);
    site.copy_cluster();
    for command in
        ["archive sweep --older-than 0s", "restore DIR/backup", "backup DIR/backup", "archive push warp"]
    {
        site.heddle(command).expect(0);
    }
    site.heddle("label warp legal-hold=case-7").expect(0);
    for (path, bytes) in mirror.into_iter().filter(|(path, _)| !path.exists()) {
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(site.restored_labels()["legal-hold"], "case-7");
    // Roll the cluster back to a time at which the recording had been deleted and not yet restored. The
    // backup must keep the recording, because a user restored it later.
    site.roll_back();
    assert_prints(site.heddle("backup DIR/backup"), 0, "kept 1 recording");
}

#[test]
fn corrupt_newest_entry_falls_back_to_older_entry() {
    let site = Site::archived(&["warp"]);
    for command in
        ["backup DIR/backup", "label warp legal-hold=case-7", "label warp a=1", "archive push warp"]
    {
        site.heddle(command).expect(0);
    }
    fs::write(site.newest_entry("archive"), "corrupt").unwrap();
    let new = Embedded::default();
    assert_prints(
        site.heddle_in(&new, "archive take-over file:DIR/archive"),
        1,
        "restored from an older entry",
    );
    assert_eq!(site.heddle_in(&new, "get recordings -l legal-hold -o name").expect(0).out.trim(), "warp");
    site.heddle_in(&new, "archive sweep --older-than 0s").expect(0);

    // A corrupt entry of a deleted recording blocks the cleanup of a backup until the operator passes
    // `--remove-unreferenced`.
    fs::write(site.newest_entry("backup"), "corrupt").unwrap();
    site.heddle("label warp legal-hold-").expect(1);
    site.heddle("delete recording warp").expect(0);
    assert_prints(
        site.heddle("backup DIR/backup"),
        1,
        "pass --remove-unreferenced if its recording was deleted",
    );
    site.heddle("backup DIR/backup --remove-unreferenced").expect(0);
    assert!(files(&site.path("backup/recordings")).is_empty());
}

#[test]
fn lost_archive_is_rebuilt_from_backup() {
    let site = Site::archived(&["warp"]);
    site.heddle("backup DIR/backup").expect(0);
    fs::remove_file(site.newest_entry("archive")).unwrap();
    assert_prints(site.heddle("archive sweep --older-than 0s"), 1, "its entry is missing");
    fs::remove_dir_all(site.path("archive")).unwrap();
    assert_prints(site.heddle("restore DIR/backup"), 0, "skipped 1 that the cluster already has");
    assert_prints(site.heddle("archive set file:DIR/archive"), 2, "If the old archive is lost");
    site.heddle("archive set file:DIR/archive --force").expect(0);
    site.heddle("replay warp").expect(0);
}

#[test]
fn corrupt_metadata_fails_a_restore() {
    let site = Site::archived(&["warp"]);
    for path in files(&site.path("archive/notes")).into_keys() {
        fs::write(path, "corrupt").unwrap();
    }
    assert_prints(
        site.heddle_in(&Embedded::default(), "restore DIR/archive"),
        1,
        "findings are not restored",
    );
}

#[test]
fn unknown_damaged_entry_is_treated_as_held() {
    let site = Site::archived(&["warp"]);
    site.copy_cluster();
    site.heddle("label warp legal-hold=case-7").expect(0);
    site.roll_back();
    fs::write(site.newest_entry("archive"), "corrupt").unwrap();
    assert_prints(site.heddle("archive apply -l name --delete-after 0s"), 0, "warp is not deleted");
    site.heddle("delete recording warp").expect(0);
    let swept = site.heddle("archive sweep --older-than 0s -o json").expect(1).json();
    assert_eq!((swept["entries"].as_u64(), swept["objects"].as_u64()), (Some(0), Some(0)));
}

#[test]
fn apply_checks_the_backups_and_that_the_archive_is_mounted() {
    let site = Site::new(&["warp"]);
    site.heddle("archive set file:DIR/archive").expect(0);
    site.heddle("backup DIR/backup").expect(0);
    site.copy_cluster();
    site.heddle("label warp legal-hold=case-7").expect(0);
    site.heddle("backup DIR/backup").expect(0);
    site.roll_back();
    let apply = "archive apply -l name --delete-after 0s --grace 0s";
    fs::rename(site.path("archive"), site.path("unmounted")).unwrap();
    fs::create_dir(site.path("archive")).unwrap();
    assert_prints(site.heddle(apply), 1, "contains no archive");
    fs::rename(site.path("unmounted"), site.path("archive")).unwrap();
    assert_prints(site.heddle(&format!("{apply} --dry-run")), 0, "has a legal hold for it");
    assert_prints(site.heddle(apply), 0, "which is now set in the cluster too");
    assert_prints(site.heddle("get recordings -l legal-hold -o name"), 0, "warp");
}
