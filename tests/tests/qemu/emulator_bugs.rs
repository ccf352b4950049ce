//! Tests replays and hunts against copies of Debian's QEMU builds that have a bug.

use heddle_tests::qemu_copy::Bug;
use heddle_tests::{CommandOutput, Embedded, qemu_path, root, run};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

pub const PC: &str = "-M pc,hpet=off -cpu max -m 16 -display none -vga none -nic none -serial stdio -no-reboot -icount shift=3 \
                  -bios guest.bin";
/// A PC's firmware. It enters 32-bit mode with AVX, runs `CODE`, and resets the machine after that or an exception.
pub const FIRMWARE: &str = r"
    .macro work; mov $5000, %ecx; 9: loop 9b; .endm
    .macro print; mov $0x3f8, %dx; out %al, %dx; .endm
    .code16; start: lgdtl %cs:gdt - start; lidtl %cs:idt - start; mov $1, %eax; mov %eax, %cr0
    ljmpl $8, $0xf0000 + wide - start
    gdt: .word 15; .long 0xf0000 + gdt - start; .word 0; .quad 0x00cf9b000000ffff
    idt: .word 14 * 8 - 1; .long 0xf0000 + gate - start; gate: .rept 14; .word end - start, 8, 0x8e00, 0xf; .endr
    .code32; wide: mov $0x8000, %esp; mov $0x40200, %eax; mov %eax, %cr4; xor %ecx, %ecx; xor %edx, %edx; mov $7, %eax; xsetbv
    work; CODE
    end: mov $0xfe, %al; out %al, $0x64; 9: hlt; jmp 9b
    .org 0xfff0; .code16; ljmp $0xf000, $0; .org 0x10000
";
pub const NO_BSWAP: Bug = Bug::Skips("tcg_gen_bswap32_i64");
const NO_OUTW: Bug = Bug::Skips("address_space_stw");
pub const WRONG_FSQRT: Bug = Bug::Calls("floatx80_sqrt", "floatx80_round_to_int");
pub const BSWAP: &str = "mov $0x41000042, %eax; bswap %eax";

pub struct Site {
    embedded: Embedded,
    pub dir: TempDir,
    pub qemu: PathBuf,
}

impl Site {
    pub fn new(qemu: impl Into<PathBuf>) -> Site {
        Site { embedded: Embedded::default(), dir: TempDir::new().unwrap(), qemu: qemu.into() }
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = self.embedded.command_with_qemu(&self.qemu);
        command.current_dir(&self.dir).env("XDG_CACHE_HOME", self.dir.path().join("cache"));
        command.args(line.split_whitespace());
        command
    }

    pub fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    /// Assembles `guest.bin` with the tools that have this prefix.
    pub fn assemble(&self, prefix: &str, source: &str) {
        let tool = |name: &str, arguments: &str, input: &str| {
            let mut command = Command::new(format!("{prefix}{name}"));
            run(command.args(arguments.split(' ')).current_dir(&self.dir), input.as_bytes()).expect(0);
        };
        tool("as", "-o guest.o -", &format!("{source}\n"));
        tool("objcopy", "-O binary -j .text guest.o guest.bin", "");
    }

    pub fn record_pc(&self, name: &str, qemu: &Path, code: &str) {
        self.assemble("", &FIRMWARE.replace("CODE", code));
        self.heddle(&format!("record qemu --name {name} --label suite=s -- {} {PC}", qemu.display()))
            .expect(0);
    }

    pub fn candidate(&self, bug: Bug) -> String {
        self.candidate_with(&[bug])
    }

    /// Records `code` on a PC, and returns the report of a hunt for `bug`.
    fn hunt_pc(&self, bug: Bug, code: &str) -> Value {
        self.record_pc("g", &self.qemu, code);
        self.heddle(&format!("hunt g -o json --against {}", self.candidate(bug))).expect(3).json()
    }
}

pub fn newer_qemu(release: u32, arch: &str) -> PathBuf {
    root().join(format!("target/qemu{release}/qemu-system-{arch}"))
}

#[track_caller]
pub fn assert_blames(report: &Value, instruction: &str, is_first: bool) {
    assert!(report["finding"]["instruction"].as_str().unwrap().starts_with(instruction), "{report}");
    assert_eq!(report["explanation"]["is_first"], is_first, "{report}");
}

#[test]
fn hunt_finds_a_bug_that_needs_two_instructions_in_one_block() {
    let bug = Bug::Calls("tcg_gen_ext8s_i64", "tcg_gen_ext8u_i64");
    let code = "mov $-1, %al; cmp $1, %al; setl %bl; .rept 60; nop; .endr; work; lea 48(%ebx), %eax; print";
    let report = Site::new(qemu_path("x86_64")).hunt_pc(bug, code);
    assert_blames(&report, "setl", true);
    assert_eq!(report["finding"]["differs"], json!(["rbx 0x1 / 0x0"]));
    assert_eq!(report["explanation"]["bytes"], "0f9cc3");
    // The comparison has left the sign flag set.
    assert_eq!(report["explanation"]["operands"], json!(["rbx=0x0", "eflags=0x82"]));
}

#[test]
fn hunt_finds_a_stored_result_after_one_without_effect() {
    let code =
        format!("{BSWAP}; xor %eax, %eax; mov $1, %ebx; bswap %ebx; mov %ebx, 0x5000; xor %ebx, %ebx; work");
    let report = Site::new(qemu_path("x86_64")).hunt_pc(NO_BSWAP, &code);
    assert_blames(&report, "bswapl %ebx", false);
    let note = report["explanation"]["notes"][0].as_str().unwrap();
    assert!(note.contains("rax 0x42000041 / 0x41000042"), "{report}");
}

#[test]
fn hunt_finds_an_overwritten_result_within_its_budget() {
    let site = Site::new(qemu_path("x86_64"));
    let report = site.hunt_pc(NO_BSWAP, &format!("{BSWAP}; nop; xor %eax, %eax; work"));
    assert_blames(&report, "bswap", true);
    let icount = report["finding"]["icount"].as_u64().unwrap();
    assert_eq!(report["finding"]["masked"], json!({ "from": icount, "to": icount + 2 }));
    let limited =
        site.heddle(&format!("hunt g --budget 4000 --against {}", site.candidate(NO_BSWAP))).expect(0).out;
    assert!(limited.contains("registers only for the first 4,000 instructions;"), "{limited}");
}

#[test]
fn hunt_finds_a_stored_result_beyond_its_budget() {
    for qemu in [qemu_path("x86_64").into(), newer_qemu(10, "x86_64")] {
        let site = Site::new(qemu);
        let code = "mov $1500000, %ecx; 1: loop 1b; fldpi; fsqrt; fstpl 0x5000; fldz; fstp %st; movl $0, 0x5000; movl $0, 0x5004";
        site.record_pc("g", &site.qemu, code);
        let line = format!("hunt g -o json --budget 10 --against {}", site.candidate(WRONG_FSQRT));
        assert_blames(&site.heddle(&line).expect(3).json(), "fsqrt", false);
    }
}

#[test]
fn hunt_adds_snapshots_to_a_long_recording() {
    let code = format!("mov $200000000, %ecx; 1: loop 1b; {BSWAP}; mov %eax, 0x5000");
    let report = Site::new(qemu_path("x86_64")).hunt_pc(NO_BSWAP, &code);
    assert_blames(&report, "bswap", false);
    assert!(report["last_good_snapshot"].as_u64().unwrap() > 0, "{report}");
}

#[test]
fn hunt_compares_the_values_written_to_a_device_on_qemu_10() {
    // The wrong value goes straight to the I/O APIC's index register.
    let code = "mov $3, %eax; mov %eax, 0xfec00000; lock xadd %eax, 0xfec00000; movl $0, 0xfec00000; work";
    let bug = Bug::Calls("tcg_gen_atomic_fetch_add_i64_chk", "tcg_gen_atomic_fetch_xor_i64_chk");
    let report = Site::new(newer_qemu(10, "x86_64")).hunt_pc(bug, code);
    assert_blames(&report, "lock xadd", true);
}

#[test]
fn hunt_finds_overwritten_flags_and_upper_halves_on_each_release() {
    for qemu in [qemu_path("x86_64").into(), newer_qemu(10, "x86_64"), newer_qemu(11, "x86_64")] {
        let site = Site::new(qemu);
        let code = "fld1; fldz; or $1, %eax; fcomi %st(1), %st; nop; xor %eax, %eax
            cvtsi2ss %esp, %xmm0; vinsertf128 $1, %xmm0, %ymm1, %ymm1; vaddps %ymm1, %ymm1, %ymm2; nop; vzeroall; work";
        let flags = site.hunt_pc(Bug::Skips("floatx80_compare"), code);
        assert_blames(&flags, "fcomi", true);
        let subtracting = site.candidate(Bug::Calls("float32_add", "float32_sub"));
        let vector = site.heddle(&format!("hunt g -o json --against {subtracting}")).expect(3).json();
        assert_blames(&vector, "vaddps", true);
    }
}

#[test]
fn hunt_finds_a_missing_exception() {
    let report = Site::new(newer_qemu(10, "x86_64"))
        .hunt_pc(Bug::Skips("helper_divl_EAX"), "xor %ebx, %ebx; div %ebx; work");
    assert_blames(&report, "divl %ebx", true);
    assert_eq!(report["explanation"]["bytes"], "f7f3");
    assert!(report["explanation"]["notes"][0].as_str().unwrap().contains("raises an exception"), "{report}");
}

#[test]
fn hunt_finds_a_wrong_error_code() {
    let bug = Bug::Calls("raise_exception_err_ra", "raise_exception_ra");
    let report = Site::new(qemu_path("x86_64")).hunt_pc(bug, "mov $0x1230, %eax; mov %eax, %ds");
    assert_blames(&report, "mov", true);
    assert_eq!(report["explanation"]["bytes"], "8ed8");
    assert_eq!(report["finding"]["differs"], json!(["top_of_stack 0x1230 / 0x0"]));
}

#[test]
fn hunt_names_the_device_of_a_wrong_read_or_a_lost_write() {
    let site = Site::new(qemu_path("x86_64"));
    // The upper byte goes to the scratch register of the serial port.
    let code = "mov $0x3fe, %dx; mov $0x4100, %ax; out %ax, %dx; work; inc %dx; in %dx, %al; print";
    let read = site.hunt_pc(Bug::Skips("address_space_ldub"), code);
    assert_blames(&read, "inb", true);
    assert_eq!(read["explanation"]["device"], "serial at offset 0x7");

    let write = site.heddle(&format!("hunt g -o json --against {}", site.candidate(NO_OUTW)));
    let write = write.expect(3).json();
    assert_blames(&write, "outw", false);
    assert_eq!(write["explanation"]["device"], "serial at offset 0x6");
    assert!(write["explanation"]["notes"][0].as_str().unwrap().contains("serial at offset 0x7"), "{write}");
}

#[test]
fn hunt_finds_an_overwritten_float_on_arm_and_riscv() {
    let riscv =
        "li t0, 0x2000; csrs mstatus, t0; li t0, 4; fcvt.d.l fa1, t0; fsqrt.d fa0, fa1; nop; fmv.d fa0, fa1
        li t0, 0x100000; li t1, 0x5555; sw t1, 0(t0); 1: j 1b";
    let arm = "mov x0, 0x300000; msr cpacr_el1, x0; isb; fmov d1, 4.0; fsqrt d0, d1; nop; fmov d0, d1
        mov x0, 0x84000000; add x0, x0, 8; hvc 0; 1: b 1b";
    for (arch, board, code, operand) in [
        ("riscv64", "-M virt", riscv, "fa1=0x4010000000000000"),
        ("aarch64", "-M virt -cpu cortex-a57", arm, "v1=0x4010000000000000"),
    ] {
        for qemu in [qemu_path(arch).into(), newer_qemu(10, arch)] {
            let site = Site::new(&qemu);
            site.assemble(&format!("{arch}-linux-gnu-"), code);
            let line = format!(
                "record qemu --name g -- {} {board} -m 16 -nographic -nic none -bios guest.bin",
                qemu.display()
            );
            site.heddle(&line).expect(0);
            let report = site
                .heddle(&format!("hunt g -o json --against {}", site.candidate(Bug::Skips("float64_sqrt"))));
            let report = report.expect(3).json();
            assert_blames(&report, "fsqrt", true);
            assert!(
                report["explanation"]["operands"].as_array().unwrap().contains(&json!(operand)),
                "{report}"
            );
        }
    }
}

#[test]
fn crash_of_a_candidate_is_a_divergence_at_its_instruction() {
    let site = Site::new(qemu_path("x86_64"));
    let report = site.hunt_pc(Bug::Crashes("tcg_gen_bswap32_i64"), &format!("nop; nop; {BSWAP}; print"));
    assert_blames(&report, "bswap", false);
    let replayed = site.heddle("replay g --bisect --against new/bin/qemu-system-x86_64").expect(3).out;
    assert!(replayed.contains("a crash"), "{replayed}");
}

#[test]
fn build_that_is_rebuilt_in_place_keeps_its_baseline() {
    let site = Site::new(qemu_path("x86_64"));
    let own = site.candidate(WRONG_FSQRT);
    site.record_pc("g", own.as_ref(), &format!("{BSWAP}; print"));
    site.candidate(NO_BSWAP);
    let replayed = site.heddle(&format!("replay g --bisect --against {own}")).expect(3);
    assert!(!(replayed.out + &replayed.err).contains("in its place"));
    assert_blames(&site.heddle(&format!("hunt g -o json --against {own}")).expect(3).json(), "bswap", true);
}

#[test]
fn renamed_field_is_a_note_but_a_missing_subsection_diverges() {
    let site = Site::new(qemu_path("x86_64"));
    // QEMU saves the serial port's timeout and its FIFO only while they are in use. The guest sends itself a byte.
    let code = "mov $0x3fa, %dx; mov $0xc1, %al; out %al, %dx; mov $0x3fc, %dx; mov $0x10, %al; out %al, %dx
        mov $0x3f8, %dx; mov $0, %ax; out %ax, %dx";
    site.record_pc("g", &site.qemu, code);
    let renamed = site.candidate(Bug::Renames("fcr_vmstate", "fcr_renamed"));
    let matched = site.heddle(&format!("replay g --against {renamed}")).expect(0).out;
    assert!(matched.contains("only one build has (serial.0 state/fcr_renamed + "), "{matched}");
    assert!(site.heddle(&format!("hunt g --against {renamed}")).expect(0).out.contains("no divergence"));
    let diverged = site.heddle(&format!("replay g --against {}", site.candidate(NO_OUTW)));
    let diverged = diverged.expect(3).out;
    assert!(diverged.contains("/ none"), "{diverged}");
}

#[test]
fn findings_of_one_operation_form_a_group_but_are_accepted_separately() {
    let site = Site::new(qemu_path("x86_64"));
    let record =
        |register| site.record_pc(register, &site.qemu, &format!("mov $1, %{register}; bswap %{register}"));
    let against = format!("--against {}", site.candidate(NO_BSWAP));
    record("esi");
    site.accept(&site.replay_suite(&against, 3));
    record("edi");
    let text = site.heddle(&format!("replay -l suite=s {against}")).expect(3).out;
    for line in [
        " bswapl: 2 findings in 2 recordings\n",
        "(known): bswapl %esi",
        "diverged: bswapl %edi, differs in EDI, cpu.0 env.regs[7]\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
}
