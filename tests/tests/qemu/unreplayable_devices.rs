//! Tests what `heddle record qemu` does with a second CPU, and with a device that is known not to replay.

use heddle_tests::{CommandOutput, Embedded, multiboot, run};

/// A guest that resets the machine at once.
const RESET: &str =
    ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $0xfe,%al\nout %al,$0x64\n1: hlt\njmp 1b\n";

fn record(heddle: &Embedded, options: &str, devices: &str) -> CommandOutput {
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), RESET);
    let line = format!(
        "record qemu {options} -- qemu-system-x86_64 -m 16 -nographic -no-reboot -nic none -kernel k.elf {devices}"
    );
    run(heddle.command().current_dir(dir.path()).args(line.split(' ')), b"")
}

#[test]
fn guest_with_cpu_device_runs_on_one_cpu_only_on_request() {
    const CPU: &str =
        "-M pc,smp.cpus=1,smp.maxcpus=2 -device qemu64-x86_64-cpu,socket-id=0,core-id=1,thread-id=0";
    let heddle = Embedded::default();
    for (options, code) in [("--name two", 2), ("--name one --smp=1", 0)] {
        let output = record(&heddle, options, CPU).expect(code);
        assert!(output.err.contains("--smp="), "{}", output.err);
    }
    heddle.heddle(&["replay", "one"]).expect(0);
}

#[test]
fn unreplayable_device_warns_even_with_json_output() {
    let heddle = Embedded::default();
    for (options, code) in [("--strict", 2), ("-o json", 0)] {
        let output = record(&heddle, options, "-M q35 -usb").expect(code);
        assert!(output.err.contains("use -device qemu-xhci instead"), "{}", output.err);
    }
}
