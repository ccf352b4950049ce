//! Tests the snapshots of RISC-V guests, whose timers and floating-point flags QEMU does not save.

use heddle_tests::assembler::Assembler;
use heddle_tests::qemu_copy::{self, Bug};
use heddle_tests::{CommandOutput, Embedded, qemu_path, root, run};
use std::path::{Path, PathBuf};

/// Moves `mtime`, sets a floating-point flag, and enables the RTC's interrupt and, half-way, its alarm. It then takes 600 interrupts from the ACLINT and from
/// Sstc, and adds up the time, the flags and the pending interrupts in each.
const GUEST: &str = "
    li s1, 0x200bff8; li s2, 0x2004000; li s3, 600
    li t0, 123456789; sd t0, (s1)
    li t0, 1 << 13; csrs mstatus, t0; csrwi 0x001, 5
    li t0, 0x101000; li t1, 1; sw t1, 0x10(t0)
    li t0, 1 << 63; csrs 0x30a, t0
    la t0, tick; csrw mtvec, t0; li t0, 0xa0; csrw mie, t0; csrsi mstatus, 8
1:  addi s4, s4, 1; li t1, 300; bgt s3, t1, 1b
    li t0, 0x101000; li t1, 0x7fffffff; sw t1, 12(t0); sw zero, 8(t0)
1:  addi s4, s4, 1; bgtz s3, 1b
    li t0, 0x100000; li t1, 0x5555; sw t1, (t0)
1:  j 1b
.align 2
tick:
    ld t2, (s1); add s0, s0, t2; csrr t3, 0x001; add s0, s0, t3; li t3, 0xc001000; lw t3, (t3); add s0, s0, t3
    addi s3, s3, -1; csrr t3, mcause; andi t3, t3, 2; beqz t3, 1f
    addi t2, t2, 211; sd t2, (s2); mret
1:  addi t2, t2, 307; csrw 0x14d, t2; mret";

/// Divides 1 by 3 and drops the result. It prints the floating-point flags only at its end, after 30 dots.
const DIVIDER: &str = "
    .option arch, +d
    li t0, 1 << 13; csrs mstatus, t0; li s1, 0x10000000; li s2, 30
    li t0, 1; fcvt.d.w f1, t0; li t0, 3; fcvt.d.w f2, t0; fdiv.d f0, f1, f2; fmv.d.x f0, zero
1:  li t0, '.'; sb t0, (s1); li t0, 50000
2:  addi t0, t0, -1; bnez t0, 2b; addi s2, s2, -1; bnez s2, 1b
    frflags t0; addi t0, t0, '0'; sb t0, (s1)
    li t0, 0x100000; li t1, 0x5555; sw t1, (t0)
1:  j 1b";

/// Records `code`, adds two snapshots, and replays the three spans with `options`.
fn replay_in_spans(qemu: &Path, code: &str, options: &str) -> Option<CommandOutput> {
    let files = Assembler::new()?;
    files.elf("guest.elf", 0x8000_0000, code);
    let embedded = Embedded::default();
    let heddle = |line: &str| {
        run(embedded.command_with_qemu(qemu).current_dir(files.file("")).args(line.split_whitespace()), b"")
    };
    let machine =
        "-M virt -m 16 -bios none -nodefaults -display none -serial stdio -icount 3 -kernel guest.elf";
    heddle(&format!("record qemu --name run -- {} {machine}", qemu.display())).expect(0);
    heddle("index run --snapshots 2").expect(0);
    Some(heddle(&format!("replay run --spans 3 -o json {options}")))
}

#[test]
fn spans_match_from_their_snapshots() {
    let later = [10, 11].map(|version| root().join(format!("target/qemu{version}/qemu-system-riscv64")));
    for qemu in [qemu_path("riscv64").into()].iter().chain(&later) {
        let Some(output) = replay_in_spans(qemu, GUEST, "") else { return };
        let report = output.expect(0).json();
        assert_eq!(report["proof"], "spans", "{}: {report}", qemu.display());
        assert_eq!(report["spans"].as_array().unwrap().len(), 3, "{report}");
        let reason = report["reason"].to_string();
        assert!(!reason.contains("power-on") && !reason.contains("floating-point"), "{report}");
    }
}

#[test]
fn wrong_flag_is_found_although_the_next_span_starts_with_the_right_one() {
    let dir = tempfile::tempdir().unwrap();
    let qemu = PathBuf::from(qemu_path("riscv64"));
    let candidate =
        qemu_copy::with_bug(&qemu, dir.path().join("copy"), Bug::Calls("float64_div", "float64_mul"));
    let Some(output) = replay_in_spans(&qemu, DIVIDER, &format!("--against {}", candidate.display())) else {
        return;
    };
    let report = output.expect(3).json();
    assert!(report["divergence"].to_string().contains("fflags 0x1 / 0x0"), "{report}");
}

/// The snapshots of such a build lack the timers, as those of earlier releases of Heddle do.
#[test]
fn recording_of_a_stripped_build_is_not_split() {
    let dir = tempfile::tempdir().unwrap();
    let qemu = qemu_copy::stripped(qemu_path("riscv64"), dir.path().join("copy"));
    let Some(output) = replay_in_spans(&qemu, GUEST, "") else { return };
    assert_eq!(output.expect(0).json()["spans"].as_array().unwrap().len(), 1);
}
