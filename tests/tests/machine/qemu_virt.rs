//! Tests that the same images print the same console output on the built-in machine and on QEMU's `virt`
//! board.
//!
//! [`DIFFERS`] lists the expected differences. The test is skipped if QEMU is missing or `tests/riscv-guest`
//! has not built the images.

use heddle_tests::{Embedded, is_installed, root, run, skip};
use std::process::Command;

/// A kernel command line that runs the initramfs's script without its interactive shell.
const APPEND: &str = "console=ttyS0 cryptomgr.notests rdinit=/bin/busybox -- sh -c \
\"/bin/busybox sed /cttyhack/d /init > /run.sh; exec /bin/busybox sh /run.sh\"";
const IMAGES: [(&str, &str); 3] = [("bios", "fw_dynamic.bin"), ("kernel", "Image"), ("initrd", "initrd")];
/// The minimum number of lines to compare. OpenSBI, the kernel and the script together print more than this.
const LINES_MIN: usize = 200;

/// The prefixes of lines that may differ or be missing, each with the reason.
const DIFFERS: [(&str, &str); 18] = [
    ("Experimental SBI Extensions", "QEMU's hart has debug triggers"),
    ("Boot HART Base ISA", "QEMU's default hart has the hypervisor extension"),
    ("Boot HART ISA Extensions", "QEMU's hart has more extensions"),
    ("Boot HART MHPM Info", "QEMU's hart has event counters"),
    ("Boot HART Debug Triggers", "QEMU's hart has debug triggers"),
    ("Boot HART MIDELEG", "the hypervisor extension adds interrupts"),
    ("Boot HART MEDELEG", "the hypervisor extension adds exceptions"),
    ("random: crng init done", "QEMU's device tree has a seed from its host"),
    ("NODE_DATA(0)", "the device trees have different sizes"),
    ("Memory: ", "the device trees have different sizes"),
    ("Falling back to deprecated", "QEMU 7.2's device tree has no riscv,isa-extensions"),
    ("riscv: base ISA extensions", "the hypervisor extension"),
    ("node 0 deferred pages", "the line contains a time"),
    ("audit: type=2000", "the line contains a time"),
    ("riscv-plic:", "QEMU 7.2 counts source 0"),
    ("pci", "there is no PCI host bridge"),
    ("goldfish_rtc", "the line contains a time"),
    ("riscv-pmu-sbi", "QEMU's hart has event counters"),
];

/// Returns the console's lines without timestamps, omitting the lines that may differ.
fn comparable(console: &str) -> Vec<String> {
    let text = |line: &str| {
        let line = line.trim_end();
        let after_time = line.strip_prefix('[').and_then(|rest| rest.split_once("] "));
        match after_time {
            Some((time, text)) if time.trim().parse::<f64>().is_ok() => text.to_string(),
            _ => line.to_string(),
        }
    };
    let may_differ = |line: &String| DIFFERS.iter().any(|(begin, _)| line.starts_with(begin));
    console.lines().map(text).filter(|line| !may_differ(line)).collect()
}

#[test]
fn console_output_matches_qemu() {
    let files = root().join("target/guests/riscv");
    let has_qemu = is_installed("qemu-system-riscv64");
    if !files.join("stamp").exists() || !has_qemu {
        return skip(format_args!("qemu-system-riscv64 or {} is missing", files.display()));
    }
    let mut qemu = Command::new("qemu-system-riscv64");
    qemu.args(["-M", "virt", "-m", "256M", "-icount", "shift=3,sleep=off", "-no-reboot"]);
    qemu.args(["-display", "none", "-monitor", "none", "-serial", "stdio", "-append", APPEND]);
    let embedded = Embedded::default();
    let mut ours = embedded.command();
    ours.args(["record", "builtin", "--name", "linux", "--memory", "256M", "--append", APPEND]);
    for (option, file) in IMAGES {
        qemu.arg(format!("-{option}")).arg(files.join(file));
        ours.arg(format!("--{option}")).arg(files.join(file));
    }
    let theirs = run(&mut qemu, b"").expect(0).out;
    let ours = run(&mut ours, b"").expect(0).out;
    let theirs = comparable(&theirs);
    let ours = comparable(&ours);
    let only = |console: &[String], other: &[String]| {
        let lines = console.iter().filter(|line| !other.contains(line)).cloned();
        lines.collect::<Vec<_>>().join("\n")
    };
    assert!(
        ours == theirs,
        "only on the built-in machine:\n{}\n\nonly on QEMU:\n{}\n(if both are empty, the order differs)",
        only(&ours, &theirs),
        only(&theirs, &ours)
    );
    assert!(ours.len() >= LINES_MIN && ours.iter().any(|line| line == "reboot: Power down"), "{ours:?}");
}
