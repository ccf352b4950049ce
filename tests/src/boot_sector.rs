//! A 512-byte PC guest that exercises its boot disk and then exits.

use crate::run;
use std::path::Path;
use std::process::Command;

/// A boot sector that reads and writes 32 sectors of its boot disk, prints the result, and resets the
/// machine.
const BOOT_SECTOR: &str = r#"
.code16
.globl _start
_start:
    xorw %ax, %ax
    movw %ax, %ds
    movw %ax, %es
    movw %ax, %ss
    movw $0x7c00, %sp
    movb %dl, drive
    movw $32, %cx
next:
    pushw %cx
    movb $0x42, %ah
    call disk
    jc fail
    movw $0x4300, %ax
    call disk
    jc fail
    incl packet + 8
    popw %cx
    loop next
    movw $good, %si
    jmp print
disk:
    movb drive, %dl
    movw $packet, %si
    int $0x13
    ret
fail:
    movw $bad, %si
print:
    lodsb
    testb %al, %al
    jz end
    movw $0x3f8, %dx
    outb %al, %dx
    jmp print
end:
    movb $0xfe, %al
    outb %al, $0x64
    hlt
    jmp end
packet: .byte 16, 0
    .word 1, 0x8000, 0
    .quad 8
drive: .byte 0
good: .asciz "disk: ok\n"
bad: .asciz "disk: failed\n"
.org 510
    .word 0xaa55
"#;

/// Writes `disk.img`, a disk image with the boot sector, to `dir`.
pub fn write(dir: &Path) {
    let object = dir.join("boot.o");
    let mut assembler = Command::new("as");
    assembler.args(["--32", "-o"]).arg(&object).arg("-");
    run(&mut assembler, BOOT_SECTOR.as_bytes()).expect(0);
    let mut linker = Command::new("ld");
    linker
        .args(["-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o"])
        .arg(dir.join("disk.img"));
    run(linker.arg(&object), b"").expect(0);
    std::fs::OpenOptions::new().write(true).open(dir.join("disk.img")).unwrap().set_len(1 << 20).unwrap();
}
