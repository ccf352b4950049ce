//! Tests recordings of one release of QEMU on another: `replay`, `hunt` and `rerun` with `--against`.

use crate::emulator_bugs::{FIRMWARE, PC, Site, assert_blames, newer_qemu};
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_node::qemu::install::uploaded::check_namespaces;
use heddle_tests::qemu_copy::{self, Bug};
use heddle_tests::{QUICK_BOOT, program, qemu_path, root, run, skip, three_replicas};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Cortex-M firmware that sleeps until SysTick, stores that timer's values, and prints a digit, eight times.
const CORTEX_M: &str = "
    .syntax unified; .cpu cortex-m3; .thumb; 0: .word 0x20008000; .rept 14; .word start - 0b + 1; .endr; .word tick - 0b + 1
    tick: bx lr
    start: ldr r0, =0xe000e010; ldr r1, =25000; str r1, [r0, 4]; movs r1, 7; str r1, [r0]
    ldr r4, =0x40004000; movs r1, 16; str r1, [r4, 16]; movs r1, 1; str r1, [r4, 8]; movs r5, 8
    1: wfi; ldr r1, =5000; ldr r3, =0x20000000; 2: ldr r2, [r0, 8]; add r6, r2; str r6, [r3], 4; subs r1, 1; bne 2b
    add r1, r5, 48; str r1, [r4]; subs r5, 1; bne 1b
    ldr r0, =0xe000ed0c; ldr r1, =0x05fa0004; str r1, [r0]; 3: b 3b
";
pub const RCR: &str = "mov $10, %ebx; clc; rcr $9, %bl; work; lea 48(%ebx), %eax; print";
pub const BLSI: &str =
    "mov $12, %eax; xor %ebx, %ebx; blsi %eax, %eax; setc %bl; work; lea 48(%ebx), %eax; print";
/// Turns on long mode, and reads from an address that is not canonical. The handler of that #GP prints CR2.
pub const CR2: &str = "movl $0x2003, 0x1000; movl $0x3003, 0x2000; movl $0x83, 0x3000; mov $0x1000, %eax; mov %eax, %cr3
    mov $0x20, %eax; mov %eax, %cr4; mov $0xc0000080, %ecx; mov $0x100, %eax; wrmsr; mov $0x80000001, %eax; mov %eax, %cr0
    lgdt 0xf0000 + gdt64 - start; lidt 0xf0000 + idt64 - start; ljmp $8, $0xf0000 + long - start
    gdt64: .word 15; .long 0xf0000 + gdt64 - start; .word 0; .quad 0x00af9b000000ffff
    idt64: .word 14 * 16 - 1; .long 0xf0000 + gate64 - 13 * 16 - start; gate64: .word fault - start, 8, 0x8e00, 0xf; .quad 0
    .code64; long: mov $0x8000000000000007, %rbx; mov (%rbx), %rax; fault: mov %cr2, %rax; add $48, %al; print";

pub fn qemu(release: u32, arch: &str) -> PathBuf {
    if release == 7 { qemu_path(arch).into() } else { newer_qemu(release, arch) }
}

fn record(site: &Site, line: &str) {
    site.heddle(&format!("record qemu --name g --label suite=s -- {} {line}", site.qemu.display())).expect(0);
}

fn record_tick(release: u32, arch: &str, board: &str, file: &str) -> Site {
    let site = Site::new(qemu(release, arch));
    let kernel = root().join("replay-engine/guest").join(file);
    record(&site, &format!("-m 16 -nographic -nic none {board} -kernel {}", kernel.display()));
    site
}

/// Replays the suite on `candidate`, and returns the batch's summary.
fn replay_suite(site: &Site, candidate: &Path, code: i32) -> Value {
    site.replay_suite(&format!("--against {}", candidate.display()), code)
}

fn names(summary: &Value, instruction: &str) -> bool {
    let mut findings = summary["findings"].as_array().unwrap().iter();
    findings.any(|finding| finding["instruction"].as_str().is_some_and(|text| text.starts_with(instruction)))
}

#[track_caller]
fn assert_matches_from_snapshots(site: &Site, candidate: &Path) -> Value {
    let report = site.heddle(&format!("replay g -o json --against {}", candidate.display())).expect(0).json();
    let spans = report["spans"].as_array().unwrap();
    assert!(spans.len() > 2 && spans.windows(2).all(|pair| pair[0]["to"] == pair[1]["from"]), "{report}");
    report
}

#[test]
fn firmware_replays_across_all_pairs_of_releases() {
    for (recorded, candidates) in [(7, &[10, 11][..]), (10, &[11])] {
        let site = Site::new(qemu(recorded, "arm"));
        site.assemble("arm-linux-gnueabihf-", CORTEX_M);
        record(&site, "-M mps2-an385 -nographic -no-reboot -icount shift=3 -kernel guest.bin");
        for candidate in candidates {
            let report = assert_matches_from_snapshots(&site, &qemu(*candidate, "arm"));
            // Only QEMU 7.2 starts the board's watchdog at reset.
            assert_eq!(report["not_compared"].to_string().contains("watchdog"), recorded == 7, "{report}");
        }
    }
}

#[test]
fn arm_keeps_its_system_registers_and_device_tree() {
    let site = record_tick(7, "aarch64", "-M virt -cpu cortex-a57", "tick-arm64.elf");
    site.heddle("index g --snapshots 2").expect(0);
    for candidate in [10, 11] {
        let report = assert_matches_from_snapshots(&site, &qemu(candidate, "aarch64"));
        assert!(report["not_compared"].to_string().contains("device tree"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uploaded_release_gets_the_recorded_device_tree() {
    if let Err(error) = check_namespaces() {
        return skip(format_args!("{error:#}"));
    }
    let dir = tempfile::tempdir().unwrap();
    let old = qemu(10, "aarch64");
    let config = LocalConfig {
        replicas: 1,
        nodes: 1,
        qemu: vec![old.clone()],
        emulators: Some("emulator".into()),
        ..three_replicas(dir.path())
    };
    let cluster = LocalCluster::start(config).await.unwrap();
    let heddle = |line: String| {
        let mut command = Command::new(program());
        run(command.arg("--cluster").arg(dir.path()).args(line.split(' ')).current_dir(root()), b"").expect(0)
    };
    let board =
        "-M virt -cpu cortex-a57 -m 16 -nographic -nic none -kernel replay-engine/guest/tick-arm64.elf";
    heddle(format!("record qemu --name g -- {} {board}", old.display()));
    let out =
        heddle("replay g --spans 1 --against target/qemu11/root/usr/bin/qemu-system-aarch64".into()).out;
    assert!(out.contains("the generated device tree"), "{out}");
    cluster.stop().await;
}

#[test]
fn wrapper_of_the_candidate_does_not_replace_the_recorded_firmware() {
    let site = Site::new(qemu(7, "x86_64"));
    site.assemble("", &FIRMWARE.replace("CODE", "print"));
    std::fs::rename(site.dir.path().join("guest.bin"), site.dir.path().join("bios-256k.bin")).unwrap();
    record(&site, &PC.replace("-bios guest.bin", "-L ."));
    // This script names the directory of its own SeaBIOS first.
    site.heddle(&format!("replay g --spans 1 --against {}", qemu(10, "x86_64").display())).expect(0);
}

#[test]
fn hunts_find_real_bugs_between_debian_builds() {
    for (recorded, candidate, code, instruction) in
        [(7, 10, RCR, "rcrb"), (10, 11, RCR, "rcrb"), (7, 11, BLSI, "blsi"), (7, 10, CR2, "movq (%rbx)")]
    {
        let site = Site::new(qemu(recorded, "x86_64"));
        let candidate = qemu(candidate, "x86_64");
        site.record_pc("g", &site.qemu, code);
        let plain = |qemu| {
            run(Command::new(qemu).args(PC.split_whitespace()).current_dir(&site.dir), b"").expect(0).out
        };
        assert_ne!(plain(&site.qemu), plain(&candidate), "the bug in {instruction} is gone");
        let report =
            site.heddle(&format!("hunt g -o json --against {}", candidate.display())).expect(3).json();
        assert_blames(&report, instruction, true);
    }
}

#[test]
fn hunt_does_not_blame_the_resume_flag_of_a_string_instruction() {
    let site = Site::new(qemu(7, "x86_64"));
    // The hunt pauses both replays at intervals, and so mostly within `rep`.
    let fill = "mov $0x100000, %edi; mov $3000000, %ecx; rep stosb";
    site.record_pc("g", &site.qemu, &format!("{fill}; {BLSI}"));
    let report = site.heddle(&format!("hunt g -o json --against {}", qemu(11, "x86_64").display()));
    assert_blames(&report.expect(3).json(), "blsi", false);
}

#[test]
fn final_registers_match_although_their_dump_has_changed() {
    let site = Site::new(qemu(10, "aarch64"));
    let exit = "mov x0, 0x18; adr x1, 1f; hlt 0xf000; .balign 8; 1: .quad 0x20026, 0";
    site.assemble("aarch64-linux-gnu-", exit);
    record(&site, "-M virt -cpu cortex-a57 -m 16 -nographic -nic none -semihosting -kernel guest.bin");
    site.heddle(&format!("replay g --against {}", qemu(11, "aarch64").display())).expect(0);
}

#[test]
fn one_change_does_not_hide_a_later_one_and_both_can_be_accepted() {
    let site = Site::new(qemu(7, "x86_64"));
    site.record_pc("g", &site.qemu, &format!("{RCR}; print; work; print; work; {BLSI}; work; print"));
    let candidate = qemu(10, "x86_64");
    let first = replay_suite(&site, &candidate, 3);
    assert!(names(&first, "rcrb") && names(&first, "blsi"), "{first}");
    assert!(first["compared_instructions"].as_u64() < first["instructions"].as_u64(), "{first}");
    site.accept(&first);
    assert_eq!(replay_suite(&site, &candidate, 0)["known"], 1);
    for finding in first["findings"].as_array().unwrap() {
        let next = finding["next"].as_str().unwrap().strip_prefix("heddle ").unwrap();
        let report = site.heddle(&format!("{next} -o json")).expect(3).json();
        assert_eq!(report["finding"]["instruction"], finding["instruction"], "{next}");
    }
    let later = site.heddle(&format!("hunt g --from end-16000 -o json --against {}", candidate.display()));
    assert_blames(&later.expect(3).json(), "blsi", false);
}

#[test]
fn new_exception_or_crash_of_another_release_has_diverged() {
    let site = Site::new(qemu(7, "x86_64"));
    site.record_pc(
        "g",
        &site.qemu,
        "print; work; print; work; mov $1, %ebx; xor %edx, %edx; div %ebx; work; fsqrt; work; print",
    );
    for bug in [Bug::Calls("helper_divl_EAX", "helper_single_step"), Bug::Crashes("helper_fsqrt")] {
        let candidate = qemu_copy::with_bug(qemu(10, "x86_64"), site.dir.path().join("new"), bug);
        let report =
            site.heddle(&format!("replay g -o json --against {}", candidate.display())).expect(3).json();
        assert!(!report["reason"].to_string().contains("cannot adapt"), "{report}");
    }
}

#[test]
fn span_that_cannot_be_adapted_is_inconclusive_but_its_guest_can_run_again() {
    // Before QEMU 11, RISC-V's `wfi` also counts the rest of its block.
    let site = record_tick(7, "riscv64", "-M virt -bios none", "tick-riscv.elf");
    site.heddle(&format!("replay g --against {}", qemu(10, "riscv64").display())).expect(0);
    let candidate = qemu(11, "riscv64");
    let summary = replay_suite(&site, &candidate, 6);
    assert_eq!(
        (&summary["inconclusive"], &summary["compared_instructions"]),
        (&1.into(), &0.into()),
        "{summary}"
    );
    // The guest prints a checksum of the host's clock, so its console cannot define success.
    site.heddle(&format!("rerun g --until done --against {}", candidate.display())).expect(0);
    let build = &site.heddle("describe recording g -o json").expect(0).out;
    assert!(build.contains("qemu-riscv64-11."), "{build}");
}

#[test]
fn rerun_reports_the_changed_output_of_the_recorded_machine_type() {
    let site = Site::new(qemu(7, "x86_64"));
    let line_end = "mov $10, %al; print";
    site.assemble(
        "",
        &FIRMWARE.replace("CODE", &format!("{BLSI}; {line_end}; mov $'z', %al; print; {line_end}")),
    );
    record(&site, PC);
    let rerun = format!("rerun g --until z --fail-on-diff --against {}", qemu(11, "x86_64").display());
    let out = site.heddle(&rerun).expect(3).out;
    assert!(out.contains("the console output has changed"), "{out}");
    let described = site.heddle("describe recording g -o json").expect(0).out;
    assert!(
        described.contains("qemu-x86_64-11.") && described.matches("pc-i440fx-7.2").count() > 1,
        "{described}"
    );
    site.heddle("replay g").expect(0);
}

#[test]
fn linux_with_a_disk_replays_on_the_next_release() {
    heddle_tests::only_if_full!();
    let site = Site::new(qemu(10, "x86_64"));
    std::fs::write(site.dir.path().join("disk.img"), vec![1; 8 << 20]).unwrap();
    let line = format!(
        "record qemu --name g --label suite=s -- {} -m 256 -nographic -nic none -no-reboot -drive file=disk.img,if=virtio,format=raw \
         -kernel {1}/vmlinuz -initrd {1}/initrd -append",
        site.qemu.display(),
        root().join("target/guests").display()
    );
    run(site.command(&line).arg(format!("console=ttyS0 noline {QUICK_BOOT}")), b"").expect(0);
    let candidate = qemu(11, "x86_64");
    let first = replay_suite(&site, &candidate, 3);
    let [compared, all] = ["compared_instructions", "instructions"].map(|key| first[key].as_f64().unwrap());
    assert!(compared >= 0.8 * all && names(&first, "fxsave"), "{first}");
    site.accept(&first);
    // Without restarts, the rest of each diverging span stays uncompared.
    site.replay_suite(&format!("--against {} --max-restarts 0", candidate.display()), 8);
}
