//! Runs `heddle bench machine` at its smallest size, and checks that it reports every row without errors. The
//! Linux rows need the files that `tests/riscv-guest` builds.

use heddle_tests::{program, root, run, skip, surface};
use serde_json::Value;
use std::process::Command;

#[test]
fn machine_benchmark_reports_every_row() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Command::new(program());
    bench.args([
        "bench",
        "machine",
        "-o",
        "json",
        "--iterations",
        "300",
        "--runs",
        "1",
        "--idle-seconds",
        "1",
    ]);
    // The guest directory is empty, so the benchmark skips the Linux rows.
    bench.arg("--guest").arg(dir.path());
    let output = run(&mut bench, b"").expect(0);
    assert!(output.err.contains("tests/riscv-guest makes it"), "{}", output.err);
    let bench = output.json();
    surface::assert_keys_kept("json-bench.txt", &surface::keys("bench", &bench));
    let rows = bench["rows"].as_array().unwrap();
    let named = |name: &str| -> Vec<&Value> {
        rows.iter().filter(|row| row["name"].as_str().is_some_and(|found| found.starts_with(name))).collect()
    };
    for name in
        ["compute guest, recorded, CPU", "compute guest, replayed", "snapshot of 4096", "idle guest, "]
    {
        let found = named(name);
        assert!(
            !found.is_empty() && found.iter().all(|row| row["ours"].as_f64() > Some(0.0)),
            "{name}: {bench}"
        );
    }
    // These rows have a target. The test does not require it to be met, because that needs an idle host.
    for name in ["idle guest, --sleep off, replayed", "idle guest, --sleep on, replayed"] {
        let found = named(name);
        assert!(found.len() == 1 && found[0]["target"] == "<= 0.05", "{name}: {bench}");
        assert!(found[0]["holds"].is_boolean(), "{name}: {bench}");
    }
    for name in ["Linux boot, recorded", "Linux boot, state"] {
        let found = named(name);
        assert!(!found.is_empty() && found.iter().all(|row| row["reason"].is_string()), "{name}: {bench}");
    }
    // QEMU may be missing. If it is installed, it must compute the same result as the built-in machine.
    let speed: Vec<&Value> = rows.iter().filter(|row| row["name"] == "compute guest").collect();
    assert_eq!(speed.len(), 3, "{bench}");
    let reasons = speed.iter().filter_map(|row| row["reason"].as_str());
    assert_eq!(reasons.filter(|why| why.contains("error")).count(), 0, "{bench}");
}

#[test]
fn machine_benchmark_boots_linux_and_seeks() {
    let files = root().join("target/guests/riscv");
    if !files.join("stamp").exists() {
        return skip(format_args!("{} is missing: run tests/riscv-guest", files.display()));
    }
    let mut bench = Command::new(program());
    bench.args(["bench", "machine", "-o", "json", "--runs", "1", "--part", "boot", "--part", "seek"]);
    bench.arg("--guest").arg(files);
    let bench = run(&mut bench, b"").expect(0).json();
    for name in ["Linux boot, recorded, its files stored", "Linux boot, state at a random icount"] {
        let row = bench["rows"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap();
        // Without QEMU, the first row has no baseline and gives a reason instead.
        let is_reported = row["ours"].as_f64() > Some(0.0) || row["reason"].is_string();
        assert!(is_reported && !row["reason"].as_str().unwrap_or_default().contains("error"), "{row}");
    }
}
