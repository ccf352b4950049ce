//! Tests the snapshots of RISC-V guests, whose timers and floating-point flags QEMU does not save.

use heddle_tests::assembler::Assembler;
use heddle_tests::{Embedded, qemu_copy, qemu_path, root, run};
use serde_json::Value;
use std::path::Path;

/// Moves `mtime`, sets a floating-point flag, and enables the RTC's interrupt. It then takes 600 interrupts from the ACLINT and from
/// Sstc, and adds up the time, the flags and the pending interrupts in each.
const GUEST: &str = "
    li s1, 0x200bff8; li s2, 0x2004000; li s3, 600
    li t0, 123456789; sd t0, (s1)
    li t0, 1 << 13; csrs mstatus, t0; csrwi 0x001, 5
    li t0, 0x101000; li t1, 1; sw t1, 0x10(t0)
    li t0, 1 << 63; csrs 0x30a, t0
    la t0, tick; csrw mtvec, t0; li t0, 0xa0; csrw mie, t0; csrsi mstatus, 8
1:  addi s4, s4, 1; bgtz s3, 1b
    li t0, 0x100000; li t1, 0x5555; sw t1, (t0)
1:  j 1b
.align 2
tick:
    ld t2, (s1); add s0, s0, t2; csrr t3, 0x001; add s0, s0, t3; li t3, 0xc001000; lw t3, (t3); add s0, s0, t3
    addi s3, s3, -1; csrr t3, mcause; andi t3, t3, 2; beqz t3, 1f
    addi t2, t2, 211; sd t2, (s2); mret
1:  addi t2, t2, 307; csrw 0x14d, t2; mret";

/// Records the guest, adds two snapshots, and returns the report of a replay in three spans.
fn replay_in_spans(qemu: &Path) -> Option<Value> {
    let files = Assembler::new()?;
    files.elf("guest.elf", 0x8000_0000, GUEST);
    let embedded = Embedded::default();
    let heddle = |line: &str| {
        run(embedded.command_with_qemu(qemu).current_dir(files.file("")).args(line.split_whitespace()), b"")
            .expect(0)
    };
    heddle(&format!(
        "record qemu --name run -- {} -M virt -m 16 -bios none -nodefaults -display none -icount 3 -kernel guest.elf",
        qemu.display()
    ));
    heddle("index run --snapshots 2");
    Some(heddle("replay run --spans 3 -o json").json())
}

#[test]
fn spans_match_from_their_snapshots() {
    let later = [10, 11].map(|version| root().join(format!("target/qemu{version}/qemu-system-riscv64")));
    for qemu in [qemu_path("riscv64").into()].iter().chain(&later) {
        let Some(report) = replay_in_spans(qemu) else { return };
        assert_eq!(report["proof"], "spans", "{}: {report}", qemu.display());
        assert_eq!(report["spans"].as_array().unwrap().len(), 3, "{report}");
        assert!(!report["reason"].to_string().contains("power-on"), "{report}");
    }
}

/// The snapshots of such a build lack the timers, as those of earlier releases of Heddle do.
#[test]
fn recording_of_a_stripped_build_is_not_split() {
    let dir = tempfile::tempdir().unwrap();
    let qemu = qemu_copy::stripped(qemu_path("riscv64"), dir.path().join("copy"));
    let Some(report) = replay_in_spans(&qemu) else { return };
    assert_eq!(report["spans"].as_array().unwrap().len(), 1, "{report}");
}
