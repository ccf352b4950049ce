//! Tests `hunt --reproducer`. Each program is assembled from its source, and run on plain QEMU.

use crate::emulator_bugs::{PC, Site};
use crate::upgrades::{BLSI, CR2, RCR, qemu};
use heddle_tests::qemu_copy::{self, Bug};
use heddle_tests::{run, surface};
use std::path::Path;
use std::process::Command;

const ARM: &str =
    "mov x0, 0x330000; msr cpacr_el1, x0; isb; CODE; mov x0, 0x84000000; add x0, x0, 8; hvc 0; 1: b 1b";
const RISCV: &str =
    "li t0, 0x2200; csrs mstatus, t0; CODE; li t0, 0x100000; li t1, 0x5555; sw t1, 0(t0); 1: j 1b";
const WRONG_ATOMIC_ADD: Bug = Bug::Calls("tcg_gen_atomic_fetch_add_i64", "tcg_gen_atomic_fetch_xor_i64");

fn hunt(site: &Site, candidate: &Path, code: i32) -> String {
    site.heddle(&format!("hunt g --reproducer out/new --against {}", candidate.display())).expect(code).out
}

/// Hunts, and returns the lines that the reproducer prints only on the recording's QEMU, and only on `candidate`.
#[track_caller]
fn reproduce(site: &Site, arch: &str, candidate: impl AsRef<Path>) -> [String; 2] {
    let report = hunt(site, candidate.as_ref(), 3);
    assert!(report.contains("   program   out/new/reproducer.sh prints "), "{report}");
    let read = |name: &str| std::fs::read(site.dir.path().join(name)).unwrap();
    site.assemble(&format!("{arch}-linux-gnu-"), &String::from_utf8(read("out/new/reproducer.S")).unwrap());
    assert!(
        read("guest.bin") == read("out/new/reproducer.bin"),
        "the source differs from the image; run harness/build"
    );
    let [a, b] = [&site.qemu, candidate.as_ref()].map(|qemu| {
        run(Command::new(site.dir.path().join("out/new/reproducer.sh")).arg(qemu).current_dir(&site.dir), b"")
            .out
    });
    let text = String::from_utf8(read("out/new/reproducer.txt")).unwrap();
    assert!(a.lines().chain(b.lines()).all(|line| text.contains(line)), "{text}");
    assert!(a.lines().count() < 20, "unused registers are printed: {a}");
    [(&a, &b), (&b, &a)].map(|(own, other)| {
        Vec::from_iter(own.lines().filter(|line| !other.lines().any(|other| other == *line))).join(" ")
    })
}

fn pc(release: u32, code: &str) -> Site {
    let site = Site::new(qemu(release, "x86_64"));
    site.record_pc("g", &site.qemu, code);
    site
}

fn record(release: u32, arch: &str, options: &str, source: &str) -> Site {
    let site = Site::new(qemu(release, arch));
    site.assemble(&format!("{arch}-linux-gnu-"), source);
    site.heddle(&format!("record qemu --name g -- {} {options}", site.qemu.display())).expect(0);
    site
}

fn virt(release: u32, arch: &str, cpu: &str, code: &str) -> Site {
    let source = if arch == "aarch64" { ARM } else { RISCV }.replace("CODE", code);
    record(release, arch, &format!("-M virt -cpu {cpu} -m 16 -nographic -nic none -bios guest.bin"), &source)
}

#[test]
fn hunt_and_replay_on_a_later_release_keep_their_keys() {
    let site = pc(10, RCR);
    let against = format!("-o json --against {}", qemu(11, "x86_64").display());
    let hunt = site.heddle(&format!("hunt g --reproducer out {against}")).expect(3).json();
    let mut keys = surface::keys("hunt", &hunt);
    let batch = site.heddle(&format!("replay -l suite=s {against}")).expect(3).out;
    let (result, summary) = batch.split_once('\n').unwrap();
    for (name, line) in [("replay-batch", result), ("replay-batch-summary", summary)] {
        keys.extend(surface::keys(name, &serde_json::from_str(line).unwrap()));
    }
    // These keys count the kinds of events, which depend on the timing of the recording.
    keys.retain(|key| !key.contains(".checkpoints."));
    surface::assert_keys_kept("json-hunt.txt", &keys);
}

#[test]
fn real_bugs_of_debians_builds_reproduce() {
    for (recorded, candidate, code, expected) in [
        (10, 11, RCR, ["rbx=00000000", "rbx=0000000a"]),
        (7, 10, BLSI, ["eflags=00000002", "eflags=00000003"]),
        (10, 11, CR2, ["cr2=8000000000000007", "cr2=0000000000000000"]),
    ] {
        assert_eq!(reproduce(&pc(recorded, code), "x86_64", qemu(candidate, "x86_64")), expected);
    }
}

#[test]
fn bug_of_the_optimizer_gets_the_earlier_instructions_of_its_block() {
    let site = pc(
        7,
        "mov $-1, %al; cmp $1, %al; nop; setl %bl; .rept 60; nop; .endr; work; lea 48(%ebx), %eax; print",
    );
    let candidate = site.candidate(Bug::Calls("tcg_gen_ext8s_i64", "tcg_gen_ext8u_i64"));
    assert_eq!(reproduce(&site, "x86_64", candidate), ["rbx=00000001", "rbx=00000000"]);
}

#[test]
fn x86_loads_vectors_and_the_floating_point_stack() {
    for release in [7, 10] {
        let code = "movl $0x40400000, 0x501c; vmovups 0x5000, %ymm1; vaddps 0x5000, %ymm1, %ymm2
            fld1; fildl 0x501c; movl $9, 0x5000; fildl 0x5000; fsqrt";
        let site = pc(release, code);
        let found = reproduce(&site, "x86_64", site.candidate(Bug::Calls("float32_add", "float32_sub")));
        assert_eq!(found, [format!("ymm2h=40c{:029}", 0), format!("ymm2h={:032}", 0)]);
        let found =
            reproduce(&site, "x86_64", site.candidate(Bug::Calls("floatx80_sqrt", "floatx80_round_to_int")));
        assert_eq!(found, ["st0=4000c000000000000000", "st0=40029000000000000000"]);
    }
}

#[test]
fn builds_without_symbols_get_their_flags_from_the_monitor() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [10, 11]
        .map(|release| qemu_copy::stripped(qemu(release, "x86_64"), dir.path().join(release.to_string())));
    let site = Site::new(old);
    site.record_pc("g", &site.qemu, RCR);
    assert_eq!(reproduce(&site, "x86_64", new), ["rbx=00000000", "rbx=0000000a"]);
}

#[test]
fn real_mode_keeps_its_segments_and_shows_a_wrong_store() {
    let source = ".code16; mov $0x700, %ax; mov %ax, %es; mov $0x10, %bx; mov $3, %ax; mov %ax, 0x7012; lock xadd %ax, %es:2(%bx)
        mov $0xfe, %al; out %al, $0x64; hlt; .org 0xfff0; ljmp $0xf000, $0; .org 0x10000";
    let site = record(7, "x86_64", PC, source);
    let found = reproduce(&site, "x86_64", site.candidate(WRONG_ATOMIC_ADD));
    assert_eq!(found, ["[0x7010]=ffffffff0006ffff", "[0x7010]=ffffffff0000ffff"]);
}

#[test]
fn bug_in_a_long_loop_and_on_a_32_bit_cpu_reproduces() {
    let code = "mov $9000, %ecx; 1: mov $-1, %al; cmp $1, %al; nop; nop; nop; setl %bl; loop 1b; lea 48(%ebx), %eax; print";
    let site = pc(7, code);
    let candidate = site.candidate(Bug::Calls("tcg_gen_ext8s_i64", "tcg_gen_ext8u_i64"));
    assert_eq!(reproduce(&site, "x86_64", candidate), ["rbx=00000001", "rbx=00000000"]);

    let source = ".code16; mov $0x1122, %eax; bswap %eax; mov $0xfe, %al; out %al, $0x64; hlt
        .org 0xfff0; ljmp $0xf000, $0; .org 0x10000";
    let site = record(7, "x86_64", &PC.replace("max", "pentium3"), source);
    let found = reproduce(&site, "x86_64", site.candidate(Bug::Skips("tcg_gen_bswap32_i64")));
    assert_eq!(found, ["rax=22110000", "rax=00001122"]);
}

#[test]
fn earlier_instructions_start_after_a_device_access() {
    let code = "mov $-1, %bl; mov $0x3fd, %dx; in %dx, %al; cmp $1, %bl; .rept 8; nop; .endr; setl %bl; work";
    let site = pc(7, code);
    let candidate = site.candidate(Bug::Calls("tcg_gen_ext8s_i64", "tcg_gen_ext8u_i64"));
    assert_eq!(reproduce(&site, "x86_64", candidate), ["rbx=00000001", "rbx=00000000"]);
}

#[test]
fn crash_and_missing_exception_reproduce() {
    let site = pc(10, "xor %ebx, %ebx; div %ebx; work");
    let [recorded, candidate] = reproduce(&site, "x86_64", site.candidate(Bug::Skips("helper_divl_EAX")));
    assert!(recorded.ends_with("trap=00") && candidate.ends_with("trap=03"), "{recorded} / {candidate}");
    let crashing = site.candidate(Bug::Crashes("helper_divl_EAX"));
    assert_eq!(reproduce(&site, "x86_64", &crashing)[1], "");
    let report = hunt(&site, crashing.as_ref(), 3);
    assert!(
        report.contains("  divl %ebx\n") && report.contains("the result / (QEMU exits with code 132)"),
        "{report}"
    );
}

#[test]
fn arm_and_riscv_load_floats_and_vectors() {
    let double = |name: &str, prefix: &str| [4, 0].map(|digit| format!("{name}={prefix}{digit}{:015}", 0));
    let roots = |name: &str, count| {
        ["4000000000000000", "0000000000000000"].map(|root| format!("{name}={}", root.repeat(count)))
    };
    let sve = ".arch armv8.2-a+sve; mov x0, 2; msr zcr_el1, x0; isb; ptrue p3.d; fmov z17.d, 4.0; fsqrt z30.d, p3/m, z17.d";
    let rvv = ".option arch, +v; li t0, 4; vsetvli t1, zero, e64, m1, tu, mu; vmv.v.x v9, t0; vfcvt.f.x.v v9, v9; vfsqrt.v v27, v9";
    for release in [7, 10] {
        for (arch, cpu, code, expected) in [
            ("aarch64", "cortex-a57", "fmov d1, 4.0; fsqrt d2, d1", double("v2", &"0".repeat(16))),
            ("aarch64", "max", sve, roots("z30", 6)),
            ("riscv64", "rv64", "li t0, 4; fcvt.d.l fa1, t0; fsqrt.d fs11, fa1", double("fs11", "")),
            ("riscv64", "rv64,v=true", rvv, roots("v27", 2)),
        ] {
            let site = virt(release, arch, cpu, code);
            assert_eq!(reproduce(&site, arch, site.candidate(Bug::Skips("float64_sqrt"))), expected);
        }
    }
}

#[test]
fn arm_and_riscv_load_memory_and_show_a_wrong_store() {
    for (arch, cpu, code, address) in [
        (
            "aarch64",
            "max",
            ".arch armv8.1-a; mov x1, 0x40800000; mov x2, 3; str x2, [x1]; ldadd x2, x3, [x1]",
            "0x40800000",
        ),
        ("riscv64", "rv64", "li a1, 0x80800000; li a2, 3; sd a2, (a1); amoadd.d a3, a2, (a1)", "0x80800000"),
    ] {
        let site = virt(7, arch, cpu, code);
        let found = reproduce(&site, arch, site.candidate(WRONG_ATOMIC_ADD));
        assert_eq!(found, [6, 0].map(|value| format!("[{address}]={value:016x}")));
        let report = hunt(&site, site.candidate(WRONG_ATOMIC_ADD).as_ref(), 3);
        assert!(report.contains(&format!("it stores: memory at {address} 0x6 / 0x0")), "{report}");
    }
}

#[test]
fn refuses_devices_system_state_and_ordinary_mistakes() {
    let site = pc(
        10,
        "mov $0x3fd, %dx; in %dx, %al; mov $7, %eax; mov %eax, %dr0; xor %eax, %eax; .rept 64; nop; .endr; mov %dr0, %eax",
    );
    for (bug, code, reason) in [
        (Bug::Skips("address_space_ldub"), 3, "the instruction accesses a device: serial at offset 0x5"),
        (
            Bug::Skips("helper_get_dr"),
            3,
            "a bare-metal program does not get the recorded result (rax=00000007)",
        ),
        (Bug::Skips("floatx80_sqrt"), 0, "the hunt has found no instruction"),
    ] {
        let report = hunt(&site, site.candidate(bug).as_ref(), code);
        assert!(report.contains(&format!("   program   none: {reason}")), "{report}");
    }
    assert!(!site.dir.path().join("out").exists());
    std::fs::write(site.dir.path().join("out"), "").unwrap();
    let error =
        site.heddle(&format!("hunt g --reproducer out/new --against {}", site.qemu.display())).expect(2).err;
    assert!(error.contains("cannot write a reproducer to out/new: Not a directory"), "{error}");
}
