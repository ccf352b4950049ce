//! Tests the options of common harnesses that name files, and relative paths in monitor commands.

use heddle_tests::{Child, Embedded, multiboot, run};
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::process::Stdio;

const PC: &str = "qemu-system-x86_64 -m 16 -display none -serial stdio -nic none -no-reboot -kernel k.elf";
const HEADER: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start:\n";

/// Prints the first module's command line and the second module's text, and resets the machine.
const PRINT_MODULES: &str = "mov 24(%ebx),%ebx\nmov $0x3f8,%dx\nmov 8(%ebx),%esi\n\
    1: lodsb\ntest %al,%al\njz 2f\nout %al,%dx\njmp 1b\n\
    2: mov 16(%ebx),%esi\nmov 20(%ebx),%ecx\nsub %esi,%ecx\nrep outsb\n\
    mov $0xfe,%al\nout %al,$0x64\n3: hlt\njmp 3b\n";

#[test]
fn modules_and_firmware_tables_are_stored() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), &format!("{HEADER}{PRINT_MODULES}"));
    for (name, text) in [("first", "1"), ("second", "|second module\n"), ("oem", "text")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let line = format!(
        "record qemu --name o -- {PC} -smbios type=11,path=oem -acpitable sig=OEMX,data=oem:first \
         -object rng-random,filename=/dev/urandom,id=r -device virtio-rng-pci,rng=r \
         -object memory-backend-memfd,id=m,size=16M,share=on -numa node,memdev=m -initrd"
    );
    let mut record = heddle.command();
    record.current_dir(&dir).args(line.split_whitespace()).arg("first a=1,,2,second");
    let recorded = run(&mut record, b"").expect(0);
    assert!(recorded.err.contains("rng-builtin"), "{}", recorded.err);
    assert!(recorded.err.contains("instead of its modules' paths"), "{}", recorded.err);
    drop(dir);
    for output in [recorded, heddle.heddle(&["replay", "o", "--console"]).expect(0)] {
        assert!(output.out.contains(" a=1,2|second module\n"), "{}", output.out);
    }
}

#[test]
fn monitor_commands_use_the_working_directory() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), &format!("{HEADER}1: hlt\njmp 1b\n"));
    let listener = UnixListener::bind(dir.path().join("monitor")).unwrap();
    let monitor = std::thread::spawn(move || {
        let (mut monitor, _) = listener.accept().unwrap();
        monitor.write_all(b"pmemsave 0 16 dump\nquit\n").unwrap();
        let _ = monitor.read_to_end(&mut vec![]);
    });
    let line = format!("record qemu -- {PC} -monitor unix:monitor");
    let status =
        Child::spawn(heddle.command().current_dir(&dir).args(line.split(' ')).stdin(Stdio::null())).wait();
    assert!(status.success());
    monitor.join().unwrap();
    assert_eq!(std::fs::metadata(dir.path().join("dump")).unwrap().len(), 16);
}
