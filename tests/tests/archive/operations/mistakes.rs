//! Tests that a forgotten option or a late legal hold loses no recording.

use super::site::{Site, assert_prints, files};
use heddle_tests::{Child, Embedded, program};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

impl Site {
    /// Returns the sorted names of the recordings that a new cluster restores from the backup.
    fn restored(&self, options: &str) -> String {
        let other = Embedded::default();
        self.heddle_in(&other, &format!("restore DIR/backup{options}")).expect(0);
        let listed = self.heddle_in(&other, "get recordings -o name").out;
        let mut names = Vec::from_iter(listed.lines());
        names.sort_unstable();
        names.join(" ")
    }

    fn back_up_after_days(&self, days: u64) {
        for path in files(&self.path("backup")).keys() {
            File::open(path)
                .unwrap()
                .set_modified(SystemTime::now() - Duration::from_secs(days * 86_400))
                .unwrap();
        }
        self.heddle("backup DIR/backup").expect(0);
    }
}

#[test]
fn backup_keeps_deleted_recordings_for_14_days_unless_they_are_erased() {
    let site = Site::new(&["back", "gone", "secret"]);
    site.heddle("backup DIR/backup").expect(0);
    let [gone, secret] = ["gone", "secret"].map(|name| site.log_object("backup", name));
    assert_prints(site.heddle("backup DIR/backup --erase secret"), 4, "was not erased");
    site.heddle("delete recordings -l name").expect(0);
    assert_prints(site.heddle("backup DIR/backup --erase secret"), 0, "keeps 2 deleted recordings");
    assert!(!secret.exists());
    site.back_up_after_days(13);
    assert_eq!(site.restored(""), "");
    assert_eq!(site.restored(" --include-deleted"), "back gone");
    site.heddle("restore DIR/backup --include-deleted -l name=back").expect(0);
    site.back_up_after_days(14);
    assert!(!gone.exists());
    assert_eq!(site.restored(""), "back");
    site.heddle("replay back").expect(0);
}

#[test]
fn legal_hold_reaches_the_trash_and_emptying_it_needs_the_option() {
    let site = Site::archived(&["live", "named", "purged", "selected"]);
    site.heddle("archive apply -l name!=live --delete-after 0s").expect(0);
    assert_prints(site.heddle("label named legal-hold=case-7"), 0, "takes 1 recording out of the trash");
    site.heddle("delete recordings -l deleted_by").expect(4);
    assert_prints(
        site.heddle("label -l name!=purged legal-hold=case-7"),
        0,
        "set a legal hold on 3 recordings",
    );
    assert_prints(site.heddle("delete recordings --deleted -l deleted_by"), 0, "deleted purged");
    assert_eq!(site.heddle("get recordings -l legal-hold -o name").out.lines().count(), 3);
}

#[test]
fn large_deletion_on_a_terminal_can_be_cancelled() {
    let site = Site::new(&["warp"; 11]);
    let mut command = Command::new("script");
    command
        .args(["-qec", "exec \"$HEDDLE\" delete recordings -l name", "/dev/null"])
        .env("HEDDLE", program());
    command.envs(site.cluster.command().get_envs().filter_map(|(name, value)| Some((name, value?))));
    let (keyboard, mut keys) = std::io::pipe().unwrap();
    let mut delete =
        Child::spawn(command.env_remove("HEDDLE_CLUSTER").stdin(keyboard).stdout(Stdio::piped()));
    assert!(
        BufReader::new(delete.stdout())
            .lines()
            .any(|line| line.unwrap().contains("deleting 11 live recordings"))
    );
    keys.write_all(b"\x03").unwrap();
    assert_eq!(delete.wait().code(), Some(130));
    let unattended = site.heddle("delete recordings -l name -o name").expect(0);
    assert_eq!((unattended.out.lines().count(), unattended.err.contains("Ctrl-C")), (11, false));
}
