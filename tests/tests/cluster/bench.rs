//! Runs `heddle bench machine` at its smallest size, and checks that it reports every row without errors. The
//! Linux rows need the files that `tests/riscv-guest` builds.

use heddle_tests::assembler::Assembler;
use heddle_tests::{CommandOutput, is_installed, program, root, run, skip, surface};
use serde_json::Value;
use std::path::PathBuf;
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
    for name in [
        "compute guest, recorded, CPU",
        "compute guest, replayed",
        "compute guest, counting",
        "compute guest, watching",
        "snapshot of 4096",
        "idle guest, ",
    ] {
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
    let replayed = named("compute guest, replayed, CPU");
    let is_against_bare = |row: &&Value| row["peer"] == "without recording" && row["target"] == "<= 1.03";
    assert!(replayed.iter().any(is_against_bare), "{bench}");
    for name in ["Linux boot, recorded", "Linux boot, state"] {
        let found = named(name);
        assert!(!found.is_empty() && found.iter().all(|row| row["reason"].is_string()), "{name}: {bench}");
    }
    // QEMU may be missing. If it is installed, it must compute the same result as the built-in machine.
    let speed: Vec<&Value> = rows.iter().filter(|row| row["name"] == "compute guest").collect();
    assert_eq!((speed.len(), named("compute guest, with the JIT").len()), (2, 1), "{bench}");
    let reasons = speed.iter().filter_map(|row| row["reason"].as_str());
    assert_eq!(reasons.filter(|why| why.contains("error")).count(), 0, "{bench}");
}

#[test]
fn machine_benchmark_boots_linux_and_seeks() {
    heddle_tests::only_if_full!();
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

const RAM: u64 = 0x8000_0000;
const EXIT: &str = "li t0, 0x100000; li t1, 0x5555; sw t1, 0(t0); 9: j 9b";

fn bench_programs(files: &[PathBuf], timeout: &str) -> CommandOutput {
    let mut bench = Command::new(program());
    bench.args(["bench", "machine", "-o", "json", "--runs", "1", "--timeout", timeout, "--guest"]);
    run(bench.args(files), b"")
}

fn has_qemu() -> bool {
    let has_qemu = is_installed("qemu-system-riscv64");
    if !has_qemu {
        skip("qemu-system-riscv64 is not installed");
    }
    has_qemu
}

#[test]
fn machine_benchmark_compares_programs_with_qemu() {
    let Some(assembler) = Assembler::new().filter(|_| has_qemu()) else { return };
    let htif = "li t0, 1; la t1, tohost; sd t0, 0(t1); 9: j 9b\n.data; .balign 4096; .globl tohost, fromhost\n\
        tohost: .dword 0; .size tohost, 8; .balign 64; fromhost: .dword 0; .size fromhost, 8";
    let semihosting = ".option norvc; .balign 4; la a1, block; li a0, 0x18; slli x0, x0, 0x1f; ebreak\n\
        srai x0, x0, 7\n.data; .balign 8; block: .dword 0x20026, 0";
    let files = [("device", RAM, EXIT), ("htif", RAM, htif), ("semihosting", RAM + 0x20_0000, semihosting)]
        .map(|(name, at, exit)| {
            assembler.elf(name, at, &format!("li t0, 10000000; 1: addi t0, t0, -1; bnez t0, 1b\n{exit}"))
        });
    let output = bench_programs(&files, "2m").expect(0);
    assert!(output.err.contains("startup time"), "{}", output.err);
    let bench = output.json();
    let rows = bench["rows"].as_array().unwrap();
    let targets: Vec<&str> = rows.iter().map(|row| row["target"].as_str().unwrap()).collect();
    let each = ["<= 0.8", "<= 0.5", "for information"];
    assert_eq!(targets, [each.repeat(3), vec!["for information", "<= 0.6"]].concat(), "{bench}");
    for row in rows.iter().filter(|row| row["peer"] == "all instructions") {
        assert_eq!(row["peer_value"].as_f64().unwrap().round(), 20.0, "{row}");
        assert_eq!(row["ratio"].as_f64() > Some(0.9), cfg!(target_arch = "x86_64"), "{row}");
    }
}

#[test]
fn machine_benchmark_checks_the_builds_for_the_host() {
    let Some(assembler) = Assembler::new() else { return };
    let file = assembler.elf("exits.elf", RAM, EXIT);
    let bench = |native: &[&str]| {
        let mut bench = Command::new(program());
        bench.args(["bench", "machine", "-o", "json", "--runs", "1", "--guest"]).arg(&file);
        run(bench.arg("--native").args(native), b"")
    };
    assert!(bench(&["/bin/true", "/bin/true"]).expect(2).err.contains("one program for each"));
    assert!(bench(&["/bin/false"]).expect(1).err.contains("cannot run /bin/false"));
    let measured = bench(&["/bin/true"]).expect(0).json();
    assert_eq!(measured["rows"].as_array().unwrap().last().unwrap()["peer"], "the host's build");
}

#[test]
fn machine_benchmark_rejects_programs_that_do_not_succeed() {
    let Some(assembler) = Assembler::new() else { return };
    std::fs::write(assembler.file("text.elf"), "text").unwrap();
    let elf = |name: &str, code: &str| assembler.elf(name, RAM, code);
    for (file, code, expected) in [
        (assembler.file("missing.elf"), 2, "cannot read"),
        (assembler.file("text.elf"), 2, "not an ELF file"),
        (assembler.elf("low.elf", 0x1_0000, EXIT), 2, "does not fit"),
        (elf("fails.elf", &EXIT.replace("0x5555", "0x73333")), 1, "exited with code 7"),
        (elf("traps.elf", "unimp"), 1, "trap loop"),
        (elf("waits.elf", "1: wfi; j 1b"), 1, "no timer set"),
        (elf("spins.elf", "1: j 1b"), 1, "jumps to itself"),
        (elf("counts.elf", "1: addi t0, t0, 1; j 1b"), 8, "increase --timeout"),
    ] {
        let name = file.display().to_string();
        let error = bench_programs(&[file], "1s").expect(code).err;
        assert!(error.contains(expected) && error.contains(&name), "{error}");
    }
}
