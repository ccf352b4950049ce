//! The data directories, archives and backups that releases wrote.

use super::{large, sample, unpack};
use heddle_tests::{Child, CommandOutput, Embedded, program, run, skip};
use serde_json::{Deserializer, Value};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The injected fault whose finding is accepted in the samples.
pub const ACCEPTED_FAULT: &str = "+flip:5000000:x2:20";

/// The releases that have a small sample.
const RELEASES: [&str; 4] = ["0.5.0", "0.6.0", "0.7.0", "0.8.0"];
/// The recordings in the small sample's archive. The first two are compacted.
const ARCHIVED: [&str; 3] = ["base", "compacted", "plain"];
/// All recordings of the small sample.
const ALL: [&str; 4] = ["base", "compacted", "plain", "local"];
/// The grace period of the small sample's policy, and of the recording in its trash.
const GRACE_SECONDS: u64 = 30 * 86_400;

/// An unpacked copy of the sample that `tests/released/make-cluster` wrote.
pub struct Sample(Embedded);

impl Sample {
    pub fn unpack(release: &str) -> Sample {
        let unpacked = Sample(Embedded::default());
        unpack(&sample(&format!("{release}/cluster.tar.zst")), &unpacked.dir());
        unpacked
    }

    /// Returns the directory that contains `heddle/`, `archive/` and `backup/`.
    pub fn dir(&self) -> PathBuf {
        self.0.path().parent().unwrap().into()
    }

    /// Returns `heddle` without arguments. The archive's URL is relative to the working directory.
    pub fn command(&self) -> Command {
        let mut command = self.0.command();
        command.current_dir(self.dir());
        command
    }

    /// Starts the sample's second cluster, which has a policy. `--cluster up` selects it.
    pub fn start_up(&self) -> SecondCluster {
        let mut command = self.command();
        command.args("up --data up --replicas 1 --shards 1 --nodes 1".split(' '));
        let mut process = Child::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()));
        // The command prints the cluster's addresses once it is ready.
        Deserializer::from_reader(process.stdout()).into_iter::<Value>().next().unwrap().unwrap();
        SecondCluster(process)
    }

    /// Runs `heddle` with the words of `line`.
    pub fn heddle(&self, line: &str) -> CommandOutput {
        run(self.command().args(line.split(' ')), b"")
    }
}

/// The `heddle up` of a sample. It runs in the sample's directory, because its archive's URL is relative too.
pub struct SecondCluster(Child);

impl SecondCluster {
    pub fn stop(mut self) {
        self.0.signal(rustix::process::Signal::TERM);
        assert_eq!(self.0.wait().code(), Some(0));
    }
}

/// Asserts that a cluster has exactly these recordings of the small sample, its legal hold, its accepted finding,
/// its symbol file, its sources and its trash.
fn assert_complete(cluster: &Sample, release: &str, names: &[&str]) {
    if release != "0.5.0" {
        // No replay has run yet, so the data directory answers this from the console index that the release wrote.
        let line = cluster.heddle("query base console late --limit 1 -o json").expect(0).json();
        assert_eq!(line["icount"], 9_662_365, "{line}");
        // Only the attached symbol file has this function.
        let state = cluster.heddle("state base --at loom -o json").expect(0).json();
        assert_eq!(state["function"], "loom", "{state}");
    }
    let listed = cluster.heddle("get recordings -o name").expect(0).out;
    assert_eq!(listed.lines().collect::<Vec<_>>(), names);
    let replayed = cluster.heddle("replay -l suite=nightly").expect(0).out;
    assert!(replayed.contains(&format!("{0} recordings, {0} match", names.len())), "{replayed}");
    // Replay from the snapshots, so that the memory pages are read. The pages are the part of the archive
    // that is compacted.
    cluster.heddle("replay compacted --spans 4").expect(0);
    cluster.heddle("replay plain --spans 4").expect(0);
    cluster.heddle(&format!("replay -l name=compacted --against {ACCEPTED_FAULT}")).expect(0);
    let held = cluster.heddle("get recordings -l legal-hold -o name").expect(0).out;
    assert_eq!(held.trim(), "base");
    if has_sources(release) {
        let attached = cluster.heddle("symbols base -o name").expect(0).out;
        assert!(attached.lines().any(|name| name == "sources/"), "{attached}");
    }
    if has_trash(release) {
        assert_eq!(cluster.heddle("get recordings --deleted -o name").expect(0).out, "trashed\n");
        let trash = cluster.heddle("get recordings --deleted -o json").expect(0).json();
        assert_eq!(trash[0]["deleted_by"], "archive apply");
        assert_eq!(trash[0]["grace_seconds"], GRACE_SECONDS);
        cluster.heddle("undelete trashed").expect(0);
        cluster.heddle("replay trashed --spans 4").expect(0);
    }
}

fn has_trash(release: &str) -> bool {
    !["0.5.0", "0.6.0"].contains(&release)
}

fn has_sources(release: &str) -> bool {
    !["0.5.0", "0.6.0", "0.7.0"].contains(&release)
}

#[test]
fn data_directory_opens_with_its_archive() {
    RELEASES.into_iter().for_each(check_data_directory);
}

fn check_data_directory(release: &str) {
    let cluster = Sample::unpack(release);
    for objects in ["archive/data", "archive/dense"] {
        assert!(std::fs::read_dir(cluster.dir().join(objects)).unwrap().count() > 1, "{objects}");
    }
    let batches = if has_trash(release) { 7 } else { 5 };
    assert_eq!(cluster.heddle("get batches -o name").expect(0).out.lines().count(), batches);
    cluster.heddle("archive verify -l suite=nightly").expect(0);
    // This version continues to use the archive and the backup without losing anything.
    for line in [
        "archive push local",
        "archive compact --level 1",
        "archive sweep --older-than 0s",
        "backup file:/proc/self/cwd/backup",
    ] {
        cluster.heddle(line).expect(0);
    }
    assert_complete(&cluster, release, &ALL);
}

#[test]
fn archive_restores_into_a_new_cluster() {
    for release in RELEASES {
        let old = Sample::unpack(release);
        let new = Sample(Embedded::default());
        new.heddle(&format!("archive restore file:{}/archive", old.dir().display())).expect(0);
        assert_complete(&new, release, &ARCHIVED);
    }
}

#[test]
fn backup_restores_into_a_new_cluster() {
    for release in RELEASES {
        let old = Sample::unpack(release);
        let new = Sample(Embedded::default());
        new.heddle(&format!("restore {}/backup", old.dir().display())).expect(0);
        assert_complete(&new, release, &ALL);
    }
}

#[test]
fn policy_of_0_6_0_keeps_its_settings_and_runs_again() {
    check_policy("0.6.0");
}

#[test]
fn policy_of_0_7_0_keeps_its_settings_and_runs_again() {
    check_policy("0.7.0");
}

#[test]
fn policy_of_0_8_0_keeps_its_settings_and_runs_again() {
    check_policy("0.8.0");
}

fn check_policy(release: &str) {
    let sample = Sample::unpack(release);
    let cluster = sample.start_up();
    let describe = || sample.heddle("--cluster up describe policy nightly -o json").expect(0).json();
    let policy = describe();
    let settings = serde_json::json!({
        "selector": "suite=nightly",
        "state": "paused",
        "verify": true,
        "audit": "1%",
        "every_seconds": 7 * 86_400,
        "delete_after_seconds": 90 * 365 * 86_400_u64,
        "grace_seconds": has_trash(release).then_some(GRACE_SECONDS),
    });
    for (key, value) in settings.as_object().unwrap() {
        assert_eq!(&policy[key], value, "{key}");
    }
    assert_eq!(policy["runs"].as_array().unwrap().len(), 2);
    sample.heddle("--cluster up policy run nightly --wait").expect(0);
    assert_eq!(describe()["runs"].as_array().unwrap().len(), 3);
    sample.heddle("--cluster up replay kept").expect(0);
    cluster.stop();
}

#[test]
fn cluster_of_0_8_0_keeps_its_identity_and_its_disk_limit() {
    let sample = Sample::unpack("0.8.0");
    let identity = || {
        let file = std::fs::read(sample.dir().join("up/replica-1/identity.json")).unwrap();
        serde_json::from_slice::<Value>(&file).unwrap()["cluster_identity"].as_u64().unwrap()
    };
    let released = identity();
    let cluster = sample.start_up();
    let policy = sample.heddle("--cluster up describe policy disks -o json").expect(0).json();
    assert_eq!(policy["max_disk_percent"], 90, "{policy}");
    cluster.stop();
    assert_eq!(identity(), released);
}

/// Opens the large sample in a mount namespace, where its archive is at the URL that the cluster has stored. The
/// installed QEMU is hidden, so the nodes use the archived one.
const OPEN_LARGE_SAMPLE: &str = r#"
set -e
mount -t tmpfs none /srv
mkdir -p /srv/heddle/archive
mount --bind archive /srv/heddle/archive
while qemu=$(command -v qemu-system-x86_64) && [ -f "$qemu" ]; do mount --bind /dev/null "$qemu"; done
mkfifo started
"$HEDDLE" up --data cluster --offer-planted --emulators emulator > /dev/null 2> started &
trap 'kill %1; wait' EXIT
exec 3< started
grep -q "the cluster is up" <&3
heddle() { "$HEDDLE" --cluster cluster "$@"; }
heddle archive verify -l name >&2
heddle replay -l suite=nightly >&2
heddle replay -l size=small --against "$FAULT" >&2
heddle get recordings -o name
"#;

#[test]
fn cluster_of_three_replicas_opens_with_its_archived_qemu() {
    let Some(file) = large("0.5.0/cluster-and-archive.tar.zst") else { return };
    if !Path::new("/srv").is_dir() || run(Command::new("unshare").args(["-rm", "true"]), b"").code != 0 {
        return skip("this host cannot mount /srv in a namespace");
    }
    let dir = tempfile::tempdir().unwrap();
    unpack(&file, dir.path());
    let mut script = Command::new("unshare");
    script.args(["-rm", "bash", "-c", OPEN_LARGE_SAMPLE]).current_dir(dir.path());
    script.env("HEDDLE", program()).env("FAULT", ACCEPTED_FAULT).env("XDG_CACHE_HOME", dir.path());
    let listed = run(&mut script, b"").expect(0).out;
    let mut names: Vec<&str> = listed.lines().collect();
    names.sort_unstable();
    let expected = std::fs::read_to_string(sample("0.5.0/recordings.txt")).unwrap();
    assert_eq!(names, expected.lines().collect::<Vec<_>>());
}
