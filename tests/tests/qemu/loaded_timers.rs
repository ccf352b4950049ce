//! Tests devices whose timers are not the same after QEMU has paused the guest or loaded its state.

use crate::emulator_bugs::{self, FIRMWARE, PC, newer_qemu};
use heddle_tests::{CommandOutput, Embedded, is_full, multiboot, root, run};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

const QEMU: &str = "qemu-system-x86_64 -M pc,hpet=off -m 16 -nodefaults -display none -no-reboot -kernel k.elf \
                    -global apic-common.vapic=off";
const NET: &str = "-icount shift=5 -netdev user,id=n -device virtio-net-pci,netdev=n,addr=5,tx=timer,ioeventfd=off,romfile=";

/// A guest that puts the first port of the legacy virtio device in PCI slot 5 in `%ebp`, and runs `DRIVER`. It then resets
/// the device and the machine.
const GUEST: &str = "
.long 0x1badb002,0,-0x1badb002
.globl _start
_start:
    mov $0x80002804,%eax; mov $0xcf8,%dx; out %eax,%dx; mov $0xcfc,%dx; mov $7,%ax; out %ax,%dx
    mov $0x80002810,%eax; mov $0xcf8,%dx; out %eax,%dx; mov $0xcfc,%dx; in %dx,%eax; and $0xfffc,%eax; mov %eax,%ebp
    DRIVER
    lea 18(%ebp),%edx; mov $0,%al; out %al,%dx
    mov $0xfe,%al; out %al,$0x64
9:  hlt; jmp 9b
";

/// A driver that starts the device, and waits for 100 million instructions.
const IDLE_DRIVER: &str = "
    lea 8(%ebp),%edx; mov $0x200,%eax; out %eax,%dx
    lea 18(%ebp),%edx; mov $7,%al; out %al,%dx
    mov $100000000,%ecx; loop .";

/// A driver for virtio-net that accepts requests to announce its address. Its control queue is at 0x200000. It prints
/// ">", and runs `WAIT`. For the next 1.3 seconds, it prints an "A" for each request, and acknowledges it.
const NET_DRIVER: &str = "
    lea 4(%ebp),%edx; mov $0x230000,%eax; out %eax,%dx
    lea 14(%ebp),%edx; mov $2,%eax; out %ax,%dx; lea 8(%ebp),%edx; mov $0x200,%eax; out %eax,%dx
    lea 18(%ebp),%edx; mov $7,%al; out %al,%dx
    movl $0x220000,0x200000; movl $2,0x200008; movl $0x10001,0x20000c; movw $3,0x220000
    movl $0x220002,0x200010; movl $1,0x200018; movl $2,0x20001c
    mov $0x3f8,%dx; mov $'>',%al; out %al,%dx
    WAIT
    mov $4000,%edi
2:  mov $10000,%ecx; loop .
    lea 26(%ebp),%edx; in %dx,%al; test $2,%al; jz 3f
    incw 0x200402; lea 16(%ebp),%edx; mov $2,%eax; out %ax,%dx
    mov $0x3f8,%dx; mov $'A',%al; out %al,%dx
3:  dec %edi; jnz 2b";

/// A driver for virtio-net that sends 10,000 empty packets from the queue at 0x200000, and waits for each to leave.
const SENDING_DRIVER: &str = "
    lea 14(%ebp),%edx; mov $1,%eax; out %ax,%dx; lea 8(%ebp),%edx; mov $0x200,%eax; out %eax,%dx
    lea 18(%ebp),%edx; mov $7,%al; out %al,%dx
    movl $0x220000,0x200000; movl $70,0x200008
1:  mov $4000,%ecx; incw 0x201002; lea 16(%ebp),%edx; mov $1,%eax; out %ax,%dx; loop .; mov 0x201002,%ax
2:  cmp 0x202002,%ax; jne 2b
    cmp $10000,%ax; jne 1b";

const WAIT_FOR_REQUEST: &str =
    "1: mov $10000,%ecx; loop .; lea 26(%ebp),%edx; in %dx,%al; test $2,%al; jz 1b";

struct Site {
    embedded: Embedded,
    dir: TempDir,
    qemu: PathBuf,
}

impl Site {
    fn new(driver: &str) -> Site {
        let dir = TempDir::new().unwrap();
        multiboot(dir.path(), &GUEST.replace("DRIVER", driver));
        Site { embedded: Embedded::default(), dir, qemu: "qemu-system-x86_64".into() }
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(
            self.embedded.command_with_qemu(&self.qemu).current_dir(&self.dir).args(line.split_whitespace()),
            b"",
        )
        .expect(0)
    }

    /// Indexing pauses the guest at moments at which the recording did not, and ends early if the replay then stalls.
    fn assert_indexes(&self, name: &str) {
        let indexed = self.heddle(&format!("index {name} --snapshots 4 -o json")).json();
        assert_eq!(indexed["snapshots"].as_array().map(Vec::len), Some(4), "{indexed}");
    }

    fn shell(&self, script: &str) -> String {
        run(Command::new("sh").current_dir(&self.dir).args(["-ec", script]), b"").expect(0).out
    }
}

/// Checks the installed QEMU, and with `--full` also the later versions, which handle overdue timers differently.
fn assert_replays_from_snapshots(driver: &str, options: &str) {
    let mut programs = vec![PathBuf::from("qemu-system-x86_64")];
    if is_full() {
        programs.extend(
            ["qemu10", "qemu11"].map(|name| root().join(format!("target/{name}/qemu-system-x86_64"))),
        );
    }
    for qemu in programs {
        let site = Site { qemu, ..Site::new(driver) };
        site.heddle(&format!(
            "record qemu --name guest --snapshot-every 15M -- {QEMU} {options} -serial stdio"
        ));
        let report = site.heddle("replay guest --spans 3 -o json").json();
        let spans = report["spans"].as_array().unwrap();
        assert!(
            spans.len() > 1 && spans[1..].iter().all(|span| span["from"] != 0),
            "{:?}: {report}",
            site.qemu
        );
    }
}

#[test]
fn virtio_serial_with_a_driver_replays_from_snapshots() {
    let device = "-device virtio-serial-pci,addr=5 -chardev null,id=c -device virtconsole,chardev=c";
    assert_replays_from_snapshots(IDLE_DRIVER, &format!("-icount shift=5 {device}"));
}

#[test]
fn virtio_net_with_a_driver_replays_from_snapshots() {
    assert_replays_from_snapshots(&NET_DRIVER.replace("WAIT", ""), NET);
}

/// The guest runs for 100 seconds, and so for longer than the default period of the device's rate limit.
#[test]
fn virtio_rng_with_a_driver_replays_from_snapshots() {
    assert_replays_from_snapshots(IDLE_DRIVER, "-icount shift=10 -device virtio-rng-pci,addr=5");
}

/// Heddle sets the clock back while QEMU 11 loads a snapshot, and the guest here has run for less time than that.
#[test]
fn rtl8139_replays_from_the_first_milliseconds() {
    let site = emulator_bugs::Site::new(newer_qemu(11, "x86_64"));
    // This firmware never sleeps, so it ends after 8 ms whatever the host's load.
    let code = "mov $200, %ebx; 1: work; mov $46, %al; print; dec %ebx; jnz 1b";
    site.assemble("", &FIRMWARE.replace("CODE", code));
    let line = PC.replace("-nic none", "-nic user,model=rtl8139");
    site.heddle(&format!("record qemu --name guest -- {} {line}", site.qemu.display())).expect(0);
    site.heddle("index guest --snapshots 4").expect(0);
    let report = site.heddle("replay guest --spans 5 --timeout 60s -o json").expect(0).json();
    let starts = Vec::from_iter(report["spans"].as_array().unwrap().iter().map(|span| &span["from"]));
    assert!(starts.len() > 1 && starts[1..].iter().all(|from| **from != 0), "{report}");
}

#[test]
fn virtio_net_replays_after_pauses_while_it_sends() {
    let site = Site::new(SENDING_DRIVER);
    let net = NET.replace("tx=timer,", "");
    site.heddle(&format!("record qemu --name net -- {QEMU} {net}"));
    site.assert_indexes("net");
}

#[test]
fn recording_that_starts_from_a_saved_state_keeps_the_announcements() {
    let site = Site::new(&NET_DRIVER.replace("WAIT", WAIT_FOR_REQUEST));
    let qemu = format!("{QEMU} -drive file=state.qcow2,if=none {NET}");
    site.shell(&format!(
        "qemu-img create -q -f qcow2 state.qcow2 1M
        {{ until [ -s log ]; do sleep 0.02; done; echo savevm ready; echo quit; }} | {qemu} -serial file:log -monitor stdio"
    ));
    let plain = site.shell(&format!("{qemu} -serial stdio -loadvm ready"));
    assert_eq!(plain, "AAAAA");
    assert_eq!(
        site.heddle(&format!("record qemu --name net -- {qemu} -serial stdio -loadvm ready")).out,
        plain
    );
    site.assert_indexes("net");
    assert!(site.heddle("replay net --console").out.starts_with(&plain));
}
