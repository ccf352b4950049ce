//! Runs generated cases on plain QEMU and under a stand-in, and checks that a user cannot tell the results apart.
//!
//! Each case prints its seed. `HEDDLE_SEED` makes that case the first one of `first_half`.

mod case;
mod harness;
mod scripted;

use case::Case;
use heddle_tests::{Embedded, count, packaged, run, seed};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const BUILD: &str = "gcc -m32 -O1 -ffreestanding -fno-pic -fno-stack-protector -fno-toplevel-reorder -mgeneral-regs-only \
                     -c guest.c && ld -N -m elf_i386 -Ttext 0x100000 -z max-page-size=0x1000 guest.o -o guest.elf";

/// Runs a shell script that must succeed, and returns its output.
fn shell(dir: &Path, script: &str) -> String {
    run(Command::new("sh").current_dir(dir).args(["-ec", script]), b"").expect(0).out
}

fn file_names(dir: &Path) -> BTreeSet<String> {
    dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns what a user of the qcow2 image `name` relies on: its size, backing file, bitmaps, contents and snapshots.
fn describe_qcow2(dir: &Path, name: &str) -> Vec<String> {
    let info: Value =
        serde_json::from_str(&shell(dir, &format!("qemu-img info --output=json {name}"))).unwrap();
    let details = &info["format-specific"]["data"];
    let facts = [
        &info["virtual-size"],
        &info["backing-filename"],
        &details["compat"],
        &details["bitmaps"][0]["name"],
    ];
    let snapshots = info["snapshots"].as_array().into_iter().flatten();
    let sources = snapshots.map(|snapshot| format!("-l {}", snapshot["name"])).chain([String::new()]);
    let hash = |source| shell(dir, &format!("qemu-img convert {source} {name} ../flat; md5sum <../flat"));
    facts.map(Value::to_string).into_iter().chain(sources.map(hash)).collect()
}

/// Compares the directory that a stand-in has left with that of plain QEMU.
fn compare_files(case: &Case, original: &Path, plain: &Path, ours: &Path) {
    assert_eq!(file_names(ours), file_names(plain));
    for name in file_names(original) {
        // The disk of a raw image that ends in a partial sector is padded with zeros, whether or not the file is.
        let read = |dir: &Path| {
            let mut bytes = std::fs::read(dir.join(&name)).unwrap();
            bytes.resize(bytes.len().next_multiple_of(512), 0);
            bytes
        };
        if read(ours) == read(plain) {
            continue;
        }
        assert!(
            read(plain) != read(original) || case.writes_zeros(),
            "{name} has changed, but plain QEMU leaves it alone"
        );
        // These formats have many layouts for the same contents.
        if read(original).starts_with(b"KDMV") {
            shell(ours, &format!("qemu-img compare {name} {}", plain.join(&name).display()));
            continue;
        }
        assert!(read(original).starts_with(b"QFI\xfb"), "the raw image {name} differs");
        assert_eq!(describe_qcow2(ours, &name), describe_qcow2(plain, &name), "{name}");
        // After an abrupt ending, plain QEMU may leave an image that needs repair. A stand-in never does.
        shell(ours, &format!("qemu-img check {name}"));
    }
}

fn check(case: &Case, guest: &Path) {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let heddle = Embedded::default();
    shell(dir, &format!("mkdir original tmp; cd original; {}", case.setup.join("; ")));
    // Both runs use the same directory, because QEMU's messages can contain paths.
    let run_as = |side: &str, sh: Command| {
        shell(dir, &format!("cp -r {} run; cp -r original run/images", guest.display()));
        let results = harness::run(case, &dir.join("run"), sh);
        std::fs::rename(dir.join("run"), dir.join(side)).unwrap();
        results
    };
    let (expected, _) = run_as("plain", Command::new("sh"));
    let mut exec = heddle.command();
    exec.env("TMPDIR", dir.join("tmp")).args(["exec", "-o", "json"]);
    exec.args(case.replays.then_some("--verify")).args(["--", "sh"]);
    let (observed, output) = run_as("ours", exec);
    let summary = String::from_utf8(output.stdout).unwrap();
    println!("{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(observed, expected);
    compare_files(case, &dir.join("original"), &dir.join("plain/result"), &dir.join("ours/result"));

    assert!(output.status.success(), "{summary}");
    let guest = &serde_json::from_str::<Value>(&summary).unwrap()["guests"][0];
    assert_eq!(guest["state"], if case.is_recorded { "recorded" } else { "unrecorded" });
    assert!(case.is_recorded || guest["problems"][0].is_string(), "an unrecorded guest has a reason");
    assert!(!summary.contains("may lack writes"));
    assert!(!file_names(&dir.join("tmp")).iter().any(|name| name.starts_with("heddle-overlay")));
}

/// Returns a new directory with `guest.elf`.
fn build_guest() -> TempDir {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("guest.c"), include_str!("differential/guest.c")).unwrap();
    shell(dir.path(), BUILD);
    std::fs::copy(packaged("/usr/share/seabios/bios-256k.bin"), dir.path().join("firmware")).unwrap();
    dir
}

/// Checks every second case.
fn check_cases(first: u64) {
    let guest = build_guest();
    let start = seed();
    for seed in (first..count(24, 500)).step_by(2).map(|number| start.wrapping_add(number)) {
        let case = Case::generate(seed);
        println!("HEDDLE_SEED={seed}: {case:?}");
        check(&case, guest.path());
    }
}

#[test]
fn first_half() {
    check_cases(0);
}

#[test]
fn second_half() {
    check_cases(1);
}
