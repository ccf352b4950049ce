//! Tests that the bytes after a multiboot kernel, which QEMU takes from its heap, are the same in every run.

use heddle_tests::{Embedded, multiboot, run};

/// A PC guest that prints the 16 bytes after its own end, each added to the digit 0, and resets the machine.
const PRINT_SLACK: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $end,%esi\nmov $16,%ecx\n\
                           mov $0x3f8,%dx\n1: lodsb\nadd $0x30,%al\nout %al,%dx\nloop 1b\n\
                           mov $0xfe,%al\nout %al,$0x64\n2: hlt\njmp 2b\n";

#[test]
fn guest_reads_zeros_after_its_kernel() {
    let cluster = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    // With these sizes, glibc leaves 15 bytes of slack after the kernel.
    for bytes in [73, 345, 5001] {
        multiboot(dir.path(), &format!("{PRINT_SLACK}.org {bytes}\nend:\n"));
        // Link again without padding, so that QEMU loads only the code.
        let link = "-m elf_i386 -N -Ttext 0x100000 -e _start k.o -o k.elf";
        run(std::process::Command::new("ld").current_dir(dir.path()).args(link.split(' ')), b"").expect(0);
        let record = "record qemu --name slack -- qemu-system-x86_64 -M pc -m 16 -no-reboot -display none -nic none \
                      -serial stdio -kernel k.elf -icount shift=5";
        // Meson sets this variable for its tests.
        let mut command = cluster.command();
        command.env("MALLOC_PERTURB_", "77").current_dir(dir.path());
        let output = run(command.args(record.split_whitespace()), b"").expect(0);
        assert!(output.out.starts_with(&"0".repeat(16)), "{bytes} bytes: {}", output.out);
        cluster.heddle(&["replay", "slack"]).expect(0);
    }
}
