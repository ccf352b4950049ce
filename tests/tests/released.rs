//! What released versions stored and offered works in this one: `tests/released/README.md`.
#![allow(clippy::unwrap_used)]

use heddle_cli::cluster::ClusterFile;
use heddle_tests::{Embedded, leave_out, root, run, surface};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn sample(name: &str) -> PathBuf {
    root().join("tests/released/0.4.0").join(name)
}

/// Imports an exported recording and replays it; then again in a cluster that has it from the first one's archive.
fn is_kept(file: &Path, name: &str, spans: u32) {
    let (heddle, archive) = (Embedded::default(), tempfile::tempdir().unwrap());
    heddle.heddle(&["import", file.to_str().unwrap()]).expect(0);
    replays(&heddle, name, &[1, spans]);
    replays(&restored(|| heddle.command(), name, archive.path()), name, &[spans]);
}

/// A new cluster, which has taken over the archive that `heddle` has put a recording in.
fn restored(heddle: impl Fn() -> Command, name: &str, archive: &Path) -> Embedded {
    let (new, url) = (Embedded::default(), format!("file:{}", archive.display()));
    for step in [&["set", &url][..], &["push", name]] {
        run(heddle().arg("archive").args(step), b"").expect(0);
    }
    new.heddle(&["archive", "restore", &url]).expect(0);
    new
}

fn replays(heddle: &Embedded, name: &str, spans: &[u32]) {
    for spans in BTreeSet::from_iter(spans) {
        let spans = spans.to_string();
        let said = heddle.heddle(&["replay", name, "--spans", &spans, "-o", "json"]).expect(0).json();
        assert_eq!(
            (&said["verdict"], &said["role_mismatches"]),
            (&"match".into(), &0.into()),
            "{name}: {said}"
        );
        assert!(said["role_checked"].as_u64().unwrap() > 100, "{name}: {said}");
    }
    println!("{name} of 0.4.0 replays to a match");
}

#[test]
fn exported_recordings_replay_to_a_match() {
    for (name, file, spans) in [("q1", "loom", 5), ("uboot", "uboot", 7), ("uboot-dtb", "uboot-dtb", 1)] {
        is_kept(&sample(&format!("{file}.heddle")), name, spans);
    }
}

/// Unpacks an archive into `dir`.
fn unpack(archive: &Path, dir: &Path) {
    let tar = dir.join("unpacked.tar");
    let mut to = std::fs::File::create(&tar).unwrap();
    zstd::stream::copy_decode(std::fs::File::open(archive).unwrap(), &mut to).unwrap();
    assert!(Command::new("tar").arg("-xf").arg(&tar).arg("-C").arg(dir).status().unwrap().success());
    std::fs::remove_file(tar).unwrap();
}

/// Large samples lie outside of the repository.
fn large(name: &str) -> Option<PathBuf> {
    let dir = std::env::var_os("HEDDLE_RELEASED").map(PathBuf::from);
    let file = dir.map(|dir| dir.join("0.4.0").join(name)).filter(|file| file.exists());
    if file.is_none() {
        leave_out(format_args!("HEDDLE_RELEASED names no directory with 0.4.0/{name}"));
    }
    file
}

/// Looks at all recordings of the released data directory; their names.
fn all_are_whole(heddle: &Embedded) -> Vec<String> {
    let recordings = heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json();
    // The archive has put an emulator beside them.
    let is_one = |recording: &&Value| recording["labels"]["emulator"].is_null();
    let recordings: Vec<&Value> = recordings.as_array().unwrap().iter().filter(is_one).collect();
    assert_eq!(recordings.len(), 5);
    for recording in &recordings {
        let name = recording["name"].as_str().unwrap();
        if recording["build"].as_str().unwrap().starts_with("builtin-") {
            assert_eq!(heddle.heddle(&["replay", name, "-o", "json"]).expect(0).json()["verdict"], "match");
        }
        let events = heddle.heddle(&["events", name, "-o", "name"]).expect(0).out.lines().count() as u64;
        assert_eq!(Some(events), recording["committed_events"].as_u64(), "{name}");
    }
    recordings.iter().map(|recording| recording["name"].as_str().unwrap().into()).collect()
}

#[test]
fn a_data_directory_opens_whole() {
    let heddle = Embedded::default();
    unpack(&sample("embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let jobs = heddle.heddle(&["get", "jobs", "-o", "json"]).expect(0).json();
    assert_eq!(jobs.as_array().unwrap().len(), 4);
    all_are_whole(&heddle);
    // What it keeps is nobody else's business.
    use std::os::unix::fs::MetadataExt;
    let mode = std::fs::metadata(heddle.path()).unwrap().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}

#[test]
fn a_data_directory_can_be_archived_and_restored() {
    let (heddle, new) = (Embedded::default(), Embedded::default());
    unpack(&sample("embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file:{}", dir.path().display());
    heddle.heddle(&["archive", "set", &url]).expect(0);
    for name in all_are_whole(&heddle) {
        heddle.heddle(&["archive", "push", &name]).expect(0);
    }
    heddle.heddle(&["archive", "compact"]).expect(0);
    all_are_whole(&heddle);
    let copy = tempfile::tempdir().unwrap();
    heddle.heddle(&["backup", copy.path().to_str().unwrap()]).expect(0);
    new.heddle(&["archive", "restore", &url]).expect(0);
    all_are_whole(&new);
}

#[test]
fn a_linux_with_all_its_devices_replays_to_a_match() {
    let Some(file) = large("linux.heddle") else { return };
    is_kept(&file, "linux", 6);
}

/// The QEMU that made it comes along, and has firmware beside it that came later.
#[test]
fn a_qemu_recording_replays_whatever_firmware_has_come_since() {
    let Some(archive) = large("qemu-x86_64-7.2.22.tar.zst") else { return };
    let dir = tempfile::tempdir().unwrap();
    unpack(&archive, dir.path());
    std::fs::write(dir.path().join("usr/share/qemu/another-architecture.bin"), "firmware").unwrap();
    let heddle = Embedded::default();
    let links = dir.path().join("path");
    std::fs::create_dir(&links).unwrap();
    std::os::unix::fs::symlink(dir.path().join("qemu"), links.join("qemu-system-x86_64")).unwrap();
    heddle.heddle(&["import", sample("seabios.heddle").to_str().unwrap()]).expect(0);
    let with_qemu = |heddle: &Embedded| heddle.finding(&links.join("qemu-system-x86_64"));
    let replays = |heddle: &Embedded| {
        let said = run(with_qemu(heddle).args(["replay", "seabios", "-o", "json"]), b"").expect(0).json();
        assert_eq!(said["verdict"], "match", "{said}");
    };
    replays(&heddle);
    replays(&restored(|| with_qemu(&heddle), "seabios", &dir.path().join("archive")));
}

/// The lines of a released list that a new one lacks.
fn lacking(list: &str, now: &BTreeSet<String>) -> Vec<String> {
    let released = std::fs::read_to_string(sample(list)).unwrap();
    assert!(released.lines().count() > 5, "{list} is empty");
    released.lines().filter(|line| !now.contains(*line)).map(String::from).collect()
}

/// With `HEDDLE_LISTS=DIR` the lists of this version are written there, for a release's folder.
#[test]
fn the_lists_can_be_made_anew() {
    let lists = [
        ("commands.txt", surface::commands()),
        ("required.txt", surface::required()),
        ("grpc.txt", surface::grpc()),
    ];
    for (name, lines) in lists {
        assert!(lines.len() > 5, "{name} would be empty");
        if let Some(dir) = std::env::var_os("HEDDLE_LISTS") {
            let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
            std::fs::write(Path::new(&dir).join(name), text).unwrap();
        }
    }
}

#[test]
fn commands_and_flags_are_all_there() {
    assert_eq!(lacking("commands.txt", &surface::commands()), [] as [&str; 0]);
    let released = std::fs::read_to_string(sample("required.txt")).unwrap();
    let before: BTreeSet<&str> = released.lines().collect();
    let now = surface::required();
    // A command that came later may ask for what it likes.
    let commands = std::fs::read_to_string(sample("commands.txt")).unwrap();
    let commands: BTreeSet<&str> = commands.lines().collect();
    let was_there = |line: &str| line.rsplit_once(' ').is_some_and(|(command, _)| commands.contains(command));
    let new = now.iter().filter(|line| !before.contains(line.as_str()) && was_there(line));
    let new: Vec<&String> = new.collect();
    assert!(new.is_empty(), "a command that worked without them now needs {new:?}");
}

/// On what 0.4.0 stored: the commands by which its list was made, with the same answers.
#[test]
fn json_has_all_keys() {
    let heddle = Embedded::default();
    unpack(&sample("embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let jobs = heddle.heddle(&["get", "jobs", "-o", "json"]).expect(0).json();
    let job = |kind: &str| {
        let mut of_kind = jobs.as_array().unwrap().iter().filter(|job| job["kind"] == kind);
        of_kind.next().unwrap()["name"].as_str().unwrap().to_string()
    };
    let (hunt, replay, middle) = (job("hunt"), job("replay"), "114391441");
    let against = format!("builtin-0.4.0+flip:{middle}:x10:5");
    let asked: [(&str, i32, &[&str]); 23] = [
        ("get-recordings", 0, &["get", "recordings"]),
        ("get-jobs", 0, &["get", "jobs"]),
        ("get-nodes", 0, &["get", "nodes"]),
        ("get-replicas", 0, &["get", "replicas"]),
        ("get-shards", 0, &["get", "shards"]),
        ("describe-job-hunt", 0, &["describe", "job", &hunt]),
        ("describe-job-replay", 0, &["describe", "job", &replay]),
        ("describe-node", 0, &["describe", "node", "embedded"]),
        ("describe-shard", 0, &["describe", "shard", "0"]),
        ("describe-recording-builtin", 0, &["describe", "recording", "q1"]),
        ("describe-recording-builtin", 0, &["describe", "recording", "uboot"]),
        ("describe-recording-qemu", 0, &["describe", "recording", "seabios"]),
        ("replay", 0, &["replay", "q1"]),
        ("replay-range", 0, &["replay", "q1", "--from", "0", "--to", middle]),
        ("events", 0, &["events", "q1"]),
        ("state", 0, &["state", "q1", "--at", middle]),
        ("state-leaves", 0, &["state", "q1", "--at", middle, "--leaves", "--memory", "0x80000000:16"]),
        ("hunt", 3, &["hunt", "q1", "--against", &against]),
        ("diff", 0, &["diff", "q1", "q1"]),
        ("diff-other", 3, &["diff", "q1", "uboot"]),
        ("index", 0, &["index", "q1", "--snapshots", "2"]),
        ("record-builtin", 0, &["record", "builtin", "--name", "zz", "--until", "round 1"]),
        ("scrub", 0, &["scrub"]),
    ];
    let mut now = BTreeSet::new();
    for (name, code, arguments) in asked {
        now.extend(surface::keys(
            name,
            &heddle.heddle(&[arguments, &["-o", "json"]].concat()).expect(code).json(),
        ));
    }
    // What may be null may be anything, and what was something may be null another time.
    let is_there = |line: &String| {
        let (path, kind) = line.rsplit_once(' ').unwrap();
        let mut kinds = now.iter().filter_map(|now| now.strip_prefix(path)?.strip_prefix(' '));
        kinds.any(|now| now == kind || kind == "null" || now == "null")
    };
    let gone: Vec<String> = lacking("json.txt", &now).into_iter().filter(|line| !is_there(line)).collect();
    assert_eq!(gone, [] as [&str; 0]);
}

#[test]
fn grpc_has_all_methods_and_fields() {
    assert_eq!(lacking("grpc.txt", &surface::grpc()), [] as [&str; 0]);
}

#[test]
fn exit_codes_mean_what_they_meant() {
    use heddle_cli::exit::*;
    let codes = [OK, UNEXPECTED, USAGE, DIVERGED, NOTHING, CORRUPT, INCOMPATIBLE, NO_QUORUM, TIMEOUT];
    assert_eq!(codes, [0, 1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn a_clusters_file_is_read_by_old_and_new() {
    let before = r#"{"replicas": ["http://127.0.0.1:1"], "coordinator": "http://127.0.0.1:2"}"#;
    let read: ClusterFile = serde_json::from_str(before).unwrap();
    let written = serde_json::to_value(&read).unwrap();
    let before: Value = serde_json::from_str(before).unwrap();
    for (key, value) in before.as_object().unwrap() {
        assert_eq!(&written[key], value);
    }
}
