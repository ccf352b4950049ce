//! What released versions stored and offered works in this one: `tests/released/README.md`.

mod cluster;
mod interfaces;
mod json;

use heddle_cli::cluster::ClusterFile;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_tests::{Embedded, leave_out, root, run};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The build that made the QEMU recordings of release 0.5.0.
const QEMU_0_5_0: &str = "qemu-x86_64-7.2.22-70defc5b0745";

/// Returns the path of a sample such as `0.4.0/loom.heddle`.
fn sample(name: &str) -> PathBuf {
    root().join("tests/released").join(name)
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
    println!("{name} replays to a match");
}

#[test]
fn exported_recordings_replay_to_a_match() {
    for (name, file, spans) in [
        ("q1", "0.4.0/loom", 5),
        ("uboot", "0.4.0/uboot", 7),
        ("uboot-dtb", "0.4.0/uboot-dtb", 1),
        ("loom", "0.5.0/loom", 5),
        ("uboot", "0.5.0/uboot", 7),
    ] {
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
    let file = dir.map(|dir| dir.join(name)).filter(|file| file.exists());
    if file.is_none() {
        leave_out(format_args!("HEDDLE_RELEASED names no directory with {name}"));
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
    unpack(&sample("0.4.0/embedded-store.tar.zst"), heddle.path().parent().unwrap());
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
    unpack(&sample("0.4.0/embedded-store.tar.zst"), heddle.path().parent().unwrap());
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
    let Some(file) = large("0.4.0/linux.heddle") else { return };
    is_kept(&file, "linux", 6);
}

/// The QEMU that made it comes along, and has firmware beside it that came later.
#[test]
fn a_qemu_recording_replays_whatever_firmware_has_come_since() {
    let Some(archive) = large("0.4.0/qemu-x86_64-7.2.22.tar.zst") else { return };
    let dir = tempfile::tempdir().unwrap();
    unpack(&archive, dir.path());
    std::fs::write(dir.path().join("usr/share/qemu/another-architecture.bin"), "firmware").unwrap();
    let heddle = Embedded::default();
    let links = dir.path().join("path");
    std::fs::create_dir(&links).unwrap();
    std::os::unix::fs::symlink(dir.path().join("qemu"), links.join("qemu-system-x86_64")).unwrap();
    heddle.heddle(&["import", sample("0.4.0/seabios.heddle").to_str().unwrap()]).expect(0);
    let with_qemu = |heddle: &Embedded| heddle.finding(&links.join("qemu-system-x86_64"));
    let replays = |heddle: &Embedded| {
        let said = run(with_qemu(heddle).args(["replay", "seabios", "-o", "json"]), b"").expect(0).json();
        assert_eq!(said["verdict"], "match", "{said}");
    };
    replays(&heddle);
    replays(&restored(|| with_qemu(&heddle), "seabios", &dir.path().join("archive")));
}

/// Needs the QEMU build that made the recording. The large cluster sample tests it with the archived QEMU.
#[test]
fn qemu_recording_of_0_5_0_replays_on_the_installed_qemu() {
    let heddle = Embedded::default();
    heddle.heddle(&["import", sample("0.5.0/seabios-1.heddle").to_str().unwrap()]).expect(0);
    assert_eq!(heddle.heddle(&["events", "seabios-1", "-o", "name"]).expect(0).out.lines().count(), 19_962);
    let installed = QemuBuild::probe(Path::new("qemu-system-x86_64"));
    if !installed.is_ok_and(|build| build.name == QEMU_0_5_0) {
        return leave_out(format_args!("{QEMU_0_5_0} is not installed"));
    }
    replays(&heddle, "seabios-1", &[4]);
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
