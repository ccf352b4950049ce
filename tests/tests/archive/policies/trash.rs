//! Tests that the deletions of rules can be undone, and that commands announce them.

use super::rollback::restart_with_copy;
use super::{Site, step};
use heddle_tests::clock::FakeClock;
use heddle_tests::{Embedded, program, run, skip, until};
use serde_json::json;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const TRASH: &str = "recordings --deleted";

impl Site {
    fn each(&self, lines: &[&str]) {
        for line in lines {
            self.heddle(line).expect(0);
        }
    }

    /// Returns the number of recordings that have an entry in the archive or backup in this directory.
    fn entries(&self, dir: &str) -> usize {
        let recordings = std::fs::read_dir(self.dir.path().join(dir).join("recordings")).unwrap();
        recordings.filter(|dir| dir.as_ref().unwrap().path().read_dir().unwrap().next().is_some()).count()
    }

    fn export(&self, name: &str) -> Vec<u8> {
        self.heddle(&format!("export {name} --to exports")).expect(0);
        let file = std::fs::read_dir(self.dir.path().join("exports")).unwrap().next().unwrap().unwrap();
        std::fs::rename(file.path(), self.dir.path().join("export")).unwrap();
        std::fs::read(self.dir.path().join("export")).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trash_keeps_every_copy_until_it_is_purged() {
    let site = Site::start(3).await;
    site.each(&[
        "label -l name suite=a",
        "record builtin --until round --name guest --label suite=a",
        "archive set file:DIR/archive",
    ]);
    site.each(&["archive push -l name", "backup backup"]);
    let before = site.export("guest");
    site.each(&["policy set old -l name!=r3 --delete-after 1s", "policy pause old"]);
    until("the recordings to expire", async || {
        site.heddle("policy run old --wait").expect(0);
        (site.names("recordings") == "r3").then_some(())
    })
    .await;
    site.each(&["archive compact", "archive sweep --older-than 0s --remove-unreferenced"]);
    site.each(&["backup backup --remove-unreferenced"]);
    assert_eq!(
        (site.names(TRASH), site.entries("archive"), site.entries("backup")),
        ("r1 r2 guest".into(), 4, 4)
    );
    let view = site.heddle("get recordings guest --deleted -o json").expect(0).json();
    assert_eq!((&view["deleted_by"], &view["grace_seconds"]), (&json!("old"), &json!(14 * 86_400)));
    assert_eq!((&view["labels"], &view["archived"]["is_current"]), (&json!({"suite": "a"}), &json!(true)));
    site.prints("archive verify -l suite=a", 0, "4 of 4 recordings");
    site.prints("replay guest", 4, "heddle undelete guest");
    site.prints("delete recording r3 --deleted", 4, "no recording \"r3\" is in the trash");

    site.prints("undelete recording guest", 0, "will expire at once under policy old: guest");
    assert!(site.export("guest") == before, "the undeleted recording differs");
    site.each(&["replay guest", "label guest later=yes", "policy run old --wait", "import export"]);
    assert_eq!(site.names("recordings"), "r3 guest");

    // A restore keeps a recording in the trash, unless the user asks for it.
    let scratch = Embedded::default();
    let backup = site.dir.path().join("backup").display().to_string();
    assert!(scratch.heddle(&["restore", &backup]).expect(0).out.contains("3 of them to the trash"));
    assert_eq!(scratch.heddle(&["get", "recordings", "-o", "name"]).out, "r3\n");
    scratch.heddle(&["restore", &backup, "--include-deleted"]).expect(0);
    assert_eq!(scratch.heddle(&["get", "recordings", "-o", "name"]).out, "r1\nr2\nr3\nguest\n");

    site.each(&[
        "delete recordings --deleted -l deleted_by=old",
        "archive sweep --older-than 0s",
        "backup backup --grace 0s",
    ]);
    assert_eq!((site.names(TRASH), site.entries("archive"), site.entries("backup")), (String::new(), 2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn grace_period_passes_only_while_the_cluster_runs() {
    const GRACE: Duration = Duration::from_secs(6);
    let site = Site::start(3).await;
    site.each(&["archive set file:DIR/archive", "archive push -l name"]);
    site.each(&["archive apply -l name=r3 --delete-after 1d --grace 0s"]);
    let deleted = Instant::now();
    site.each(&["archive apply -l name --delete-after 1d --grace 6s"]);
    let Site { cluster, dir, .. } = site;
    cluster.stop().await;
    let ran = deleted.elapsed();
    tokio::time::sleep(GRACE).await;

    let restarted = Instant::now();
    let site = Site::open(dir, false).await;
    until("the trash to be purged", async || site.names(TRASH).is_empty().then_some(())).await;
    assert!(ran + restarted.elapsed() >= GRACE, "purged after {ran:?} and {:?}", restarted.elapsed());
    assert_eq!(site.names("recordings"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_spares_a_recording_whose_undeletion_a_rollback_lost() {
    let site = Site::start(4).await;
    site.each(&[
        "archive set file:DIR/archive",
        "archive push r1",
        "archive apply -l name --delete-after 1d",
        "backup backup",
    ]);
    let site = restart_with_copy(site, "cluster", "copy", false).await;
    // Only the backup learns of the undeletion of `r2` and `r3`.
    site.each(&["undelete r2 r3", "backup backup", "undelete r1", "label r1 keep=yes"]);
    let site = restart_with_copy(site, "copy", "cluster", false).await;
    // Shorten the grace periods only now, so that nothing is purged before the rollback.
    let mark = heddle_proto::trash::TrashMark::new("test", 1, 1);
    for number in [1, 2, 4] {
        site.client.store.move_to_trash(heddle_proto::RecordingId([number; 16]), &mark).await.unwrap();
    }
    until("r4 to be purged", async || (!site.names(TRASH).contains("r4")).then_some(())).await;
    until("r2 to be undeleted", async || (site.names("recordings") == "r2").then_some(())).await;
    assert_eq!(site.names(TRASH), "r1 r3");
    site.each(&["backup backup", "archive take-over file:DIR/archive"]);
    assert_eq!(
        (site.names("recordings"), site.names("recordings -l keep=yes")),
        ("r1 r2 r3".into(), "r1".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rule_deletes_what_another_keeps_or_has_stopped() {
    let site = Site::start(12).await;
    site.each(&["archive set file:DIR/archive", "label -l name!=r12 release=yes"]);
    site.prints(
        "archive apply -l name --delete-after 1d",
        1,
        "12 of the 12 selected recordings have expired",
    );
    site.each(&["policy set releases -l release --delete-after 200y"]);
    site.prints("archive apply -l name --delete-after 1d --dry-run", 0, "a longer age keep 11 recordings");
    site.each(&["policy set wide -l name!=r12 --delete-after 2d --max-delete 100%"]);
    site.idle("wide").await;

    for change in
        ["delete releases", "set releases -l release --verify", "set releases -l other --delete-after 9y"]
    {
        let warning = "11 recordings older than 2d would expire at once under policy wide: r1, r2,";
        site.prints(&format!("policy {change} --dry-run"), 0, warning);
    }
    site.prints("label r1 release- --dry-run", 0, "would expire at once under policy wide: r1");
    site.prints(
        "label r12 release=yes --dry-run",
        0,
        "would expire at the age of 200y under policy releases: r12",
    );

    site.each(&["policy set releases -l release --delete-after 1d"]);
    assert_eq!(site.idle("releases").await["result"], "stopped");
    let stopped = "the deletion limit of policy releases keeps 11";
    site.prints("policy run wide --dry-run", 0, stopped);
    site.prints("policy run wide --wait", 1, stopped);
    site.prints("archive apply -l name --delete-after 1d --max-delete 100%", 1, stopped);
    assert_eq!(site.names(TRASH), "r12");
    site.prints("delete policy releases --dry-run", 0, "11 recordings older than 2d would expire");
    let plan = site.heddle("policy run wide --confirm-delete 11 --dry-run -o json").expect(0).json();
    let run = site.heddle("policy run wide --confirm-delete 11 --wait -o json").expect(0).json();
    assert_eq!(
        (plan["delete"].as_array().unwrap().len(), &step(&run, "delete")["succeeded"]),
        (11, &json!(11))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_policies_survive_the_loss_of_the_cluster() {
    let lost = Site::start(3).await;
    let path = |name: &str| lost.dir.path().join(name).display().to_string();
    let file = "policies: [{name: old, selector: '!keep', deleteAfter: 1d, grace: 30d}]";
    lost.each(&["archive set file:DIR/archive", "archive push -l name", "label r1 keep=yes"]);
    // A gRPC client changes only the cluster's label. The policy copies it, although it does not select the recording.
    let set = [("keep".to_string(), "yes".to_string())].into();
    let request = heddle_proto::v1::LabelRequest { recording: vec![2; 16].into(), set, ..Default::default() };
    lost.client.store.label(request).await.unwrap();
    lost.each(&["delete recording r3", "archive sweep --older-than 0s"]);
    lost.with_input("policy apply -f -", file).expect(0);
    assert_eq!(lost.idle("old").await["result"], "ok");
    lost.each(&["backup backup"]);

    let site = Site::open(TempDir::new().unwrap(), false).await;
    site.each(&[&format!("archive take-over file:{}", path("archive"))]);
    assert_eq!(site.names("recordings -l keep=yes"), "r1 r2");
    site.prints(&format!("restore {}", path("backup")), 0, "restored paused");
    let restored = site.idle("old").await;
    assert_eq!((&restored["state"], &restored["grace_seconds"]), (&json!("paused"), &json!(30 * 86_400)));
    assert!(
        site.with_input("policy apply -f -", file).expect(0).err.contains("resumed the restored policy old")
    );
    assert_eq!(site.idle("old").await["result"], "ok");
    assert_eq!(site.names("recordings"), "r1 r2");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_of_a_client_does_not_age_a_recording() {
    let site = Site::start(0).await;
    let Some(clock) = FakeClock::new(site.dir.path()) else { return skip("libfaketime is not installed") };
    let with_clock = |offset: &str, line: &str| {
        clock.set(offset);
        let mut command = Command::new(program());
        command.current_dir(&site.dir).envs(clock.environment()).args(["--cluster", "cluster"]);
        run(command.args(line.split(' ')), b"")
    };
    for (offset, name) in [("-40d", "slow"), ("+40d", "fast")] {
        let before = heddle_link::clock::unix_ms();
        with_clock(offset, &format!("record builtin --until round --name {name}")).expect(0);
        let view = site.heddle(&format!("get recording {name} -o json")).expect(0).json();
        let created = view["created_unix_ms"].as_u64().unwrap();
        assert!((before..=heddle_link::clock::unix_ms()).contains(&created), "{offset}: {created}");
    }
    site.each(&["archive set file:DIR/archive"]);
    with_clock("+40d", "archive apply -l name --delete-after 30d --grace 0s").expect(0);
    assert_eq!(site.names("recordings"), "slow fast");

    site.each(&["policy set all -l name --delete-after 1s"]);
    let run_policy = async || {
        site.each(&["policy run all --wait"]);
        (site.names(TRASH) == "slow fast").then_some(())
    };
    until("both recordings to expire", run_policy).await;
    with_clock("+40d", "delete recordings --deleted -l age>30d").expect(4);
    assert_eq!(site.names(TRASH), "slow fast");
}
