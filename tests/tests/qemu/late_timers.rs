//! Tests guests that run past a timer's deadline, which QEMU 7.2 allows when `shift=auto` raises the shift.

use heddle_tests::{Embedded, multiboot, run};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use tempfile::TempDir;

const QEMU: &str = "qemu-system-x86_64";
const MACHINE: &str =
    "-M pc -m 16 -nographic -no-reboot -nic none -kernel k.elf -global apic-common.vapic=off";

/// A guest that starts the PIT at 1 kHz with interrupts disabled, takes 500 exceptions that are
/// about 1,000 instructions apart, and resets the machine.
const GUEST: &str = "
.long 0x1badb002,0,-0x1badb002
.globl _start
_start: mov $0x200000,%esp
    lgdt gdt_pointer
    ljmp $8,$1f
1:  mov $handler,%eax
    mov %ax,idt
    shr $16,%eax
    mov %ax,idt+6
    lidt idt_pointer
    mov $0x36,%al; out %al,$0x43
    mov $0xa9,%al; out %al,$0x40
    mov $0x04,%al; out %al,$0x40
    mov $500,%ebx
2:  mov $1000,%ecx
3:  loop 3b
    int $0
    dec %ebx
    jnz 2b
    mov $0xfe,%al; out %al,$0x64
4:  hlt
    jmp 4b
handler: iret
gdt: .quad 0,0x00cf9b000000ffff
gdt_pointer: .word 15
    .long gdt
idt: .word 0,8,0x8e00,0
idt_pointer: .word 7
    .long idt
";

/// A library that imitates an overloaded host. It follows the records that QEMU writes to the log. Twice in the
/// guest's loop, it delays the vCPU thread by a second just before that thread computes its budget. The main
/// loop then gets the replay lock first, finds that the guest's clock is behind, and raises the shift.
const SLOW_VCPU: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <unistd.h>
enum { INSTRUCTION = 0, EXCEPTION = 2, BH = 3, BH_ONESHOT = 4, CHAR_WRITE = 22, HOST_CLOCK = 28,
       RT_CLOCK = 29, WARP_ACCOUNT = 31, VIRTUAL_TIMER = 34 };
int putc(int byte, FILE *file) {
    static int (*next)(int, FILE *);
    static int payload, exceptions, has_fired, delays;
    if (!next) next = dlsym(RTLD_NEXT, "putc");
    if (payload) payload--;
    else switch (byte) {
    case INSTRUCTION: payload = 4; break;
    case BH: case BH_ONESHOT: case CHAR_WRITE: case HOST_CLOCK: case RT_CLOCK: payload = 8; break;
    case EXCEPTION: exceptions++; break;
    case VIRTUAL_TIMER: has_fired = 1; break;
    case WARP_ACCOUNT:
        if (has_fired && exceptions > 200 && delays++ < 2) usleep(1050000);
        has_fired = 0;
    }
    return next(byte, file);
}
"#;

/// Returns a directory with the guest, and with a script `slow-qemu` that records with [`SLOW_VCPU`].
fn files() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), GUEST);
    let library = dir.path().join("slow.so");
    let script = dir.path().join("slow-qemu");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-ldl", "-o"]).arg(&library);
    run(&mut compiler, SLOW_VCPU.as_bytes()).expect(0);
    let text = format!(
        "#!/bin/sh\ncase \"$*\" in *rr=record*) export LD_PRELOAD=\"{} $LD_PRELOAD\";; esac\nexec {QEMU} \"$@\"\n",
        library.display()
    );
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

/// Runs `command` with the arguments in `line`, and checks that it succeeds.
fn succeed(mut command: Command, dir: &TempDir, line: &str) {
    run(command.current_dir(dir.path()).args(line.split(' ')), b"").expect(0);
}

#[test]
fn recording_fires_timers_on_time_when_shift_rises() {
    let heddle = Embedded::default();
    let dir = files();
    let qemu = dir.path().join("slow-qemu").display().to_string();
    succeed(
        heddle.command(),
        &dir,
        &format!("record qemu --name slow --no-last-snapshot -- {qemu} {MACHINE}"),
    );
    succeed(heddle.command(), &dir, "export slow --qemu-log slow.log");
    // Plain QEMU hangs in a log that has a late timer.
    let replay = format!("-s KILL 60 {QEMU} {MACHINE} -icount shift=auto,rr=replay,rrfile=slow.log");
    succeed(Command::new("timeout"), &dir, &replay);
}
