//! Tests that this version reads the data and keeps the interfaces of released versions. See
//! `tests/released/README.md`.

mod cluster;
mod interfaces;
mod json;

use heddle_cli::local::ClusterFile;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_tests::qemu_copy::{Bug, with_bug};
use heddle_tests::qemu_path;
use heddle_tests::{Child, Embedded, is_full, leave_out, page, root, run, skip};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of a sample such as `0.4.0/loom.heddle`.
fn sample(name: &str) -> PathBuf {
    root().join("tests/released").join(name)
}

/// Imports an exported recording and replays it. Then archives it, and replays it in a cluster restored from
/// that archive.
fn check_exported(file: &Path, name: &str, spans: u32) {
    let heddle = Embedded::default();
    let archive = tempfile::tempdir().unwrap();
    heddle.heddle(&["import", file.to_str().unwrap()]).expect(0);
    // The restored copy has the same snapshots, so only `--full` replays from them twice.
    replays(&heddle, name, &[1, if is_full() { spans } else { 1 }]);
    replays(&restored(|| heddle.command(), name, archive.path()), name, &[spans]);
}

/// Archives a recording with `heddle`, and returns a new cluster that has taken over the archive.
fn restored(heddle: impl Fn() -> Command, name: &str, archive: &Path) -> Embedded {
    let new = Embedded::default();
    let url = format!("file:{}", archive.display());
    for step in [&["set", &url][..], &["push", name]] {
        run(heddle().arg("archive").args(step), b"").expect(0);
    }
    new.heddle(&["archive", "restore", &url]).expect(0);
    new
}

fn replays(heddle: &Embedded, name: &str, spans: &[u32]) {
    for spans in BTreeSet::from_iter(spans) {
        assert!(checked_roles(heddle, name, *spans) > 100, "{name}");
    }
    println!("{name} replays to a match");
}

/// Replays a recording to a match, and returns the number of events whose thread role was checked.
fn checked_roles(heddle: &Embedded, name: &str, spans: u32) -> u64 {
    let output =
        heddle.heddle(&["replay", name, "--spans", &spans.to_string(), "-o", "json"]).expect(0).json();
    assert_eq!(
        (&output["verdict"], &output["role_mismatches"]),
        (&"match".into(), &0.into()),
        "{name}: {output}"
    );
    output["role_checked"].as_u64().unwrap()
}

#[test]
fn exported_recordings_replay_to_a_match() {
    for (name, file, spans) in [
        ("q1", "0.4.0/loom", 5),
        ("uboot", "0.4.0/uboot", 7),
        ("uboot-dtb", "0.4.0/uboot-dtb", 1),
        ("loom", "0.5.0/loom", 5),
        ("uboot", "0.5.0/uboot", 7),
        ("uboot", "0.6.0/uboot", 7),
    ] {
        check_exported(&sample(&format!("{file}.heddle")), name, spans);
    }
}

/// Unpacks an archive into `dir`.
fn unpack(archive: &Path, dir: &Path) {
    let tar = dir.join("unpacked.tar");
    let mut to = std::fs::File::create(&tar).unwrap();
    zstd::stream::copy_decode(std::fs::File::open(archive).unwrap(), &mut to).unwrap();
    assert!(Child::spawn(Command::new("tar").arg("-xf").arg(&tar).arg("-C").arg(dir)).wait().success());
    std::fs::remove_file(tar).unwrap();
}

/// Returns the path of a large sample, which is stored outside the repository. Reports a skipped test if it
/// is missing.
fn large(name: &str) -> Option<PathBuf> {
    let dir = std::env::var_os("HEDDLE_RELEASED").map(PathBuf::from);
    let file = dir.map(|dir| dir.join(name)).filter(|file| file.exists());
    if file.is_none() {
        leave_out(format_args!("{name} is not in the directory that HEDDLE_RELEASED names"));
    }
    file
}

/// Checks every recording of the released data directory, and returns their names.
fn check_all_recordings(heddle: &Embedded) -> Vec<String> {
    let recordings = heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json();
    // Archiving adds a stored emulator, which is listed like a recording.
    let is_guest = |recording: &&Value| recording["labels"]["emulator"].is_null();
    let recordings: Vec<&Value> = recordings.as_array().unwrap().iter().filter(is_guest).collect();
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
fn data_directory_of_0_4_0_opens() {
    let heddle = Embedded::default();
    unpack(&sample("0.4.0/embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let jobs = heddle.heddle(&["get", "jobs", "-o", "json"]).expect(0).json();
    assert_eq!(jobs.as_array().unwrap().len(), 4);
    check_all_recordings(&heddle);
    // Opening the directory makes it private to its owner.
    use std::os::unix::fs::MetadataExt;
    let mode = std::fs::metadata(heddle.path()).unwrap().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}

#[test]
fn data_directory_of_0_4_0_can_be_archived_and_restored() {
    let heddle = Embedded::default();
    let new = Embedded::default();
    unpack(&sample("0.4.0/embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file:{}", dir.path().display());
    heddle.heddle(&["archive", "set", &url]).expect(0);
    for name in check_all_recordings(&heddle) {
        heddle.heddle(&["archive", "push", &name]).expect(0);
    }
    heddle.heddle(&["archive", "compact"]).expect(0);
    check_all_recordings(&heddle);
    let copy = tempfile::tempdir().unwrap();
    heddle.heddle(&["backup", copy.path().to_str().unwrap()]).expect(0);
    new.heddle(&["archive", "restore", &url]).expect(0);
    check_all_recordings(&new);
}

#[test]
fn linux_recording_of_0_4_0_replays() {
    let Some(file) = large("0.4.0/linux.heddle") else { return };
    check_exported(&file, "linux", 6);
}

/// Replays a recording on the QEMU that made it. The test first adds a firmware file that this QEMU did not
/// have at the time of recording.
#[test]
fn qemu_recording_of_0_4_0_replays_with_added_firmware() {
    let Some(archive) = large("0.4.0/qemu-x86_64-7.2.22.tar.zst") else { return };
    let dir = tempfile::tempdir().unwrap();
    unpack(&archive, dir.path());
    std::fs::write(dir.path().join("usr/share/qemu/another-architecture.bin"), "firmware").unwrap();
    let heddle = Embedded::default();
    let links = dir.path().join("path");
    std::fs::create_dir(&links).unwrap();
    std::os::unix::fs::symlink(dir.path().join("qemu"), links.join("qemu-system-x86_64")).unwrap();
    heddle.heddle(&["import", sample("0.4.0/seabios.heddle").to_str().unwrap()]).expect(0);
    let with_qemu = |heddle: &Embedded| heddle.command_with_qemu(&links.join("qemu-system-x86_64"));
    let replays = |heddle: &Embedded| {
        let output = run(with_qemu(heddle).args(["replay", "seabios", "-o", "json"]), b"").expect(0).json();
        assert_eq!(output["verdict"], "match", "{output}");
    };
    replays(&heddle);
    replays(&restored(|| with_qemu(&heddle), "seabios", &dir.path().join("archive")));
}

/// Imports a QEMU recording and reads its events. Returns the cluster only if the installed QEMU is of the recording's
/// series, and reports a skipped test otherwise. After an update of the package, Heddle uses it as a substitute.
fn import_for_installed_qemu(release: &str, name: &str, events: usize, program: &str) -> Option<Embedded> {
    let heddle = Embedded::default();
    heddle.heddle(&["import", sample(&format!("{release}/{name}.heddle")).to_str().unwrap()]).expect(0);
    assert_eq!(heddle.heddle(&["events", name, "-o", "name"]).expect(0).out.lines().count(), events);
    let recordings = heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json();
    let needed = recordings[0]["build"].as_str().unwrap();
    let (series, _) = needed.rsplit_once('.').unwrap();
    if !QemuBuild::probe(Path::new(program)).is_ok_and(|build| build.name.starts_with(&format!("{series}.")))
    {
        skip(format_args!("{series} is not installed"));
        return None;
    }
    Some(heddle)
}

/// On hosts with another QEMU, the test of the large cluster sample covers this case, using the QEMU from that
/// sample's archive.
#[test]
fn qemu_recording_of_0_5_0_replays_on_the_installed_qemu() {
    let Some(heddle) = import_for_installed_qemu("0.5.0", "seabios-1", 19_962, "qemu-system-x86_64") else {
        return;
    };
    replays(&heddle, "seabios-1", &[4]);
}

#[test]
fn qemu_recording_of_0_6_0_replays_with_its_disk() {
    let Some(heddle) = import_for_installed_qemu("0.6.0", "disk", 1226, "qemu-system-x86_64") else { return };
    replays(&heddle, "disk", &[1]);
}

#[test]
fn qemu_recording_of_0_6_0_replays_with_semihosting() {
    let Some(heddle) = import_for_installed_qemu("0.6.0", "cortex-m", 23, "qemu-system-arm") else { return };
    assert_eq!(checked_roles(&heddle, "cortex-m", 1), 19);
}

#[test]
fn firmware_of_0_6_0_replays_and_keeps_its_symbols() {
    let heddle = Embedded::default();
    heddle.heddle(&["import", sample("0.6.0/firmware.heddle").to_str().unwrap()]).expect(0);
    assert_eq!(checked_roles(&heddle, "firmware", 1), 7);
    let hit =
        heddle.heddle(&["query", "firmware", "calls", "print", "--last", "-o", "json"]).expect(0).json();
    assert_eq!((&hit["icount"], &hit["line"]), (&2_006_354.into(), &29.into()), "{hit}");
}

#[test]
fn qemu_recordings_of_0_7_0_replay() {
    for (name, program, events, roles) in [
        ("chaos-m3", "qemu-system-arm", 268, 264),
        ("monitor-reset", "qemu-system-arm", 1269, 1239),
        ("nvme", "qemu-system-x86_64", 28_013, 28_009),
        ("reboots", "qemu-system-x86_64", 43_572, 43_515),
        ("two-cpus", "qemu-system-x86_64", 28_589, 28_544),
    ] {
        let Some(heddle) = import_for_installed_qemu("0.7.0", name, events, program) else { continue };
        assert_eq!(checked_roles(&heddle, name, 1), roles, "{name}");
    }
}

/// The guest reads four pages of a file, and copies page 0 to page 6. After the snapshots, it reads the other four.
#[test]
fn qemu_recording_of_0_7_0_replays_without_its_shared_folder() {
    let name = "shared-folder";
    let Some(heddle) = import_for_installed_qemu("0.7.0", name, 1922, "qemu-system-x86_64") else { return };
    replays(&heddle, name, &[1, 3]);
    let expected = [1, 5, 0].map(|page| format!("page {page} of the shared file\n")).concat();
    assert_eq!(heddle.heddle(&["replay", name, "--console"]).expect(0).out, expected);
}

#[test]
fn export_of_0_7_0_keeps_its_sources() {
    let heddle = Embedded::default();
    let cache = tempfile::tempdir().unwrap();
    let mut import = heddle.command();
    import.env("XDG_CACHE_HOME", cache.path()).arg("import").arg(sample("0.7.0/chaos-m3.heddle"));
    run(&mut import, b"").expect(0);
    let sources = cache.path().join("heddle/sources/82d517286b2af62acea228322c65038c/srv/heddle-0.7/src");
    for (name, start, bytes) in [("ring.c", "/* Ring buffer index", 798), ("rt.h", "/* A tiny runtime", 2664)]
    {
        let text = std::fs::read_to_string(sources.join(name)).unwrap();
        assert!(text.starts_with(start), "{text}");
        assert_eq!(text.len(), bytes, "{name}");
    }
}

#[test]
fn builtin_recordings_of_0_7_0_replay_and_keep_their_outcome() {
    let heddle = Embedded::default();
    for (name, roles) in [("tasks", 12), ("races", 43)] {
        heddle.heddle(&["import", sample(&format!("0.7.0/{name}.heddle")).to_str().unwrap()]).expect(0);
        assert_eq!(checked_roles(&heddle, name, 1), roles, "{name}");
    }
    let passed = heddle.heddle(&["get", "recordings", "-l", "outcome=passed", "-o", "name"]).expect(0).out;
    assert_eq!(passed, "tasks\nraces\n");
}

#[test]
fn qemu_recordings_of_0_8_0_replay_from_their_snapshots() {
    for (name, program, events) in
        [("riscv", "qemu-system-riscv64", 4413), ("aarch64", "qemu-system-aarch64", 1012)]
    {
        let Some(heddle) = import_for_installed_qemu("0.8.0", name, events, program) else { continue };
        replays(&heddle, name, &[5]);
    }
}

#[test]
fn qemu_recording_of_0_8_0_replays_with_semihosting() {
    let Some(heddle) = import_for_installed_qemu("0.8.0", "cortex-m", 14, "qemu-system-arm") else { return };
    assert_eq!(checked_roles(&heddle, "cortex-m", 1), 8);
}

/// In each round, the guest sends an ARP request, writes the reply to its disk, and prints a line.
#[test]
fn qemu_recording_of_0_8_0_replays_with_its_disk_and_network() {
    let name = "disk-and-network";
    let Some(heddle) = import_for_installed_qemu("0.8.0", name, 1673, "qemu-system-x86_64") else { return };
    replays(&heddle, name, &[1, 4]);
    let expected: String = (0..8).map(|round| format!("round {round}\n")).collect();
    assert_eq!(heddle.heddle(&["replay", name, "--console"]).expect(0).out, expected);

    // The recording has no packets, so they come from its own QEMU, which cannot also be the candidate.
    let own = qemu_path("x86_64");
    if QemuBuild::probe(Path::new(&own)).unwrap().name != "qemu-x86_64-7.2.22-70defc5b0745" {
        return leave_out("the candidates need the very build that made the recording");
    }
    let dir = tempfile::tempdir().unwrap();
    let candidate = |name, bug| with_bug(&own, dir.path().join(name), bug).display().to_string();
    for (candidate, code, text) in [
        (candidate("harmless", Bug::Renames(".gnu_debuglink", ".gnu_debuglinc")), 0, "match"),
        (candidate("dead", Bug::Skips("qemu_sendv_packet_async")), 3, "no packet to network"),
        (
            candidate("cardless", Bug::Renames("x-txtimer", "x-txtimes")),
            6,
            "cannot start the recorded machine",
        ),
        (own.clone(), 6, "--waive packets,disks"),
    ] {
        let output = heddle.heddle(&["replay", name, "--spans", "1", "--against", &candidate]).expect(code);
        assert!(output.out.contains(text) || output.err.contains(text), "{}{}", output.out, output.err);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_of_0_8_0_replays_and_keeps_its_attached_sources() {
    let heddle = Embedded::default();
    heddle.heddle(&["import", sample("0.8.0/waits.heddle").to_str().unwrap()]).expect(0);
    assert_eq!(checked_roles(&heddle, "waits", 1), 163);
    let recording = heddle.heddle(&["get", "recording", "waits", "-o", "json"]).expect(0).json();
    let id = recording["id"].as_str().unwrap();

    let mut ui = Child::spawn_undrained(heddle.command().args(["ui", "--no-open", "--port", "0"]));
    let mut url = String::new();
    BufReader::new(ui.stdout()).read_line(&mut url).unwrap();
    let url = format!("{}api/recordings/{id}/text?file=/srv/heddle-0.8/src/waits.c", url.trim());
    let (_, body) = page(&url, None).await;
    assert!(body.contains("// Tasks that hang in a small kernel"), "{body}");
}

#[test]
fn exit_codes_are_unchanged() {
    use heddle_cli::exit::*;
    let codes = [OK, UNEXPECTED, USAGE, DIVERGED, NOTHING, CORRUPT, INCOMPATIBLE, NO_QUORUM, TIMEOUT];
    assert_eq!(codes, [0, 1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn cluster_file_keeps_its_format() {
    let before = r#"{"replicas": ["http://127.0.0.1:1"], "coordinator": "http://127.0.0.1:2"}"#;
    let read: ClusterFile = serde_json::from_str(before).unwrap();
    let written = serde_json::to_value(&read).unwrap();
    let before: Value = serde_json::from_str(before).unwrap();
    for (key, value) in before.as_object().unwrap() {
        assert_eq!(&written[key], value);
    }
}
