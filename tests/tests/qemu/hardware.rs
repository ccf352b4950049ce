//! Tests hardware that QEMU's own record/replay does not handle, each with a tiny guest.

use heddle_tests::{CommandOutput, Embedded, gdb, root, run};
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const BARE: &str = "-nodefaults -display none -serial stdio -kernel guest";

struct Site {
    embedded: Embedded,
    dir: TempDir,
    qemu: PathBuf,
}

impl Site {
    fn new(compiler: &str, source: &str) -> Site {
        let site = Site { embedded: Embedded::default(), dir: TempDir::new().unwrap(), qemu: PathBuf::new() };
        std::fs::write(site.dir.path().join("guest.s"), format!(".globl _start; {source}\n")).unwrap();
        site.shell(&format!("{compiler} -nostdlib -static -Wl,-n,--build-id=none guest.s -o guest"));
        site
    }

    /// Returns a PC that runs `code`, asks for power-off, and keeps writing to memory.
    fn pc(code: &str) -> Site {
        let end = "mov $0x604, %dx; mov $0x2000, %ax; out %ax, %dx; 9: incl 0x200000; jmp 9b";
        Site::new(
            "gcc -m32 -Ttext=0x100000",
            &format!(".long 0x1badb002, 0, -0x1badb002; _start: {code}; {end}"),
        )
    }

    /// Returns an aarch64 `virt` that runs `code`, prints the byte in w1, and powers off.
    fn aarch64(code: &str) -> Site {
        let end = "mov x0, 0x9000000; strb w1, [x0]; ldr x0, =0x84000008; hvc 0";
        Site::new(
            "aarch64-linux-gnu-gcc -march=armv8.5-a+memtag+rng -Ttext=0x40200000",
            &format!("_start: {code}; {end}"),
        )
    }

    fn shell(&self, script: &str) {
        run(Command::new("sh").current_dir(&self.dir).args(["-ec", script]), b"").expect(0);
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(
            self.embedded.command_with_qemu(&self.qemu).current_dir(&self.dir).args(line.split_whitespace()),
            b"",
        )
    }
}

#[test]
fn stand_in_records_the_cpus_of_a_board_and_gdb_reads_each() {
    // The first CPU starts the second, which also has floating-point registers. Both count down.
    let mut site = Site::new(
        "arm-linux-gnueabihf-gcc -Ttext=0x10000000",
        ".thumb; .word 0x20002000, _start; .thumb_func; _start: ldr r0, =0x50021118; mov r1, #0; str r1, [r0]
         ldr r0, =200000; 1: sub r0, #1; bne 1b; mov r0, #0x18; ldr r1, =0x20026; bkpt 0xab",
    );
    site.qemu = root().join("target/qemu11/qemu-system-arm");
    site.heddle(&format!("exec --strict --verify -- qemu-system-arm -M mps2-an521 -semihosting {BARE}"))
        .expect(0);
    let session = gdb::Session::start(site.embedded.command_with_qemu(&site.qemu), "guest", 250_000, &[]);
    let output = session.gdb_after(&[], &["thread 1", "p/x $msp_s", "thread 2", "p/x $msp_s"]);
    assert_eq!(gdb::values(&output), ["0x20002000"; 2], "{output}");
}

#[test]
fn board_takes_no_drive_of_heddle_for_its_fuses() {
    // Prints one bit of a fuse that has not been blown.
    let site = Site::new(
        "riscv64-linux-gnu-gcc -Ttext=0x80000000",
        "_start: bnez a0, 1f; li t0, 0x10070000; li t1, 1; sw t1, 12(t0); sw t1, 28(t0); sw t1, 52(t0); lw t1, 24(t0)
         srli t1, t1, 8; andi t1, t1, 1; addi t1, t1, '0'; li t0, 0x10010000; sw t1, (t0); 1: wfi; j 1b",
    );
    site.shell("truncate -s 32M flash");
    let qemu =
        format!("qemu-system-riscv64 -M sifive_u -drive if=mtd,format=raw,file=flash -m 8 -bios none {BARE}");
    site.heddle(&format!("record qemu --smp 2 --verify --until 1 --fail-on 0 -- {qemu}")).expect(0);
}

#[test]
fn pause_does_not_serve_an_unannounced_request_for_entropy() {
    // Puts a buffer into the queue, and announces it only after a loop that is long enough for snapshots.
    let site = Site::aarch64(
        "ldr x0, =0xa003e00; ldr x1, =0x40400000
         .macro set at, value; ldr w3, =\\value; str w3, [x0, \\at]; .endm
         set 0x28, 4096; set 0x38, 8; set 0x40, 0x40400; set 0x70, 7
         add x2, x1, 0x2000; ldr x3, =0x200000004; stp x2, x3, [x1]; mov w4, 1; strh w4, [x1, 130]
         ldr x4, =100000000; 1: subs x4, x4, 1; b.ne 1b
         ldrh w6, [x1, 4098]; set 0x50, 0; 2: ldrh w5, [x1, 4098]; cbz w5, 2b; add w1, w6, '0'",
    );
    let qemu = format!("qemu-system-aarch64 -M virt -cpu max -m 8 -device virtio-rng-device {BARE}");
    let recorded = site.heddle(&format!("record qemu --verify --snapshot-every 50M -- {qemu}")).expect(0);
    assert_eq!(recorded.out.trim(), "0");
}

#[test]
fn packet_waits_for_its_buffer_across_pauses_and_snapshots() {
    // Sends an ARP request, and offers a buffer for the reply only after a loop. Prints the number of received packets.
    let site = Site::aarch64(
        "ldr x0, =0xa003e00; ldr x1, =0x40400000; add x2, x1, 0x2000; mov w5, 1
         .macro set at, value; ldr w3, =\\value; str w3, [x0, \\at]; .endm
         set 0x28, 4096; set 0x38, 8; set 0x40, 0x40400; set 0x30, 1; set 0x38, 8; set 0x40, 0x40402; set 0x70, 7
         adr x4, arp; mov x3, 70; stp x4, x3, [x2]; strh w5, [x2, 130]; set 0x50, 1
         ldr x4, =100000000; 1: subs x4, x4, 1; b.ne 1b
         add x4, x1, 0x4000; ldr x3, =0x200000800; stp x4, x3, [x1]; strh w5, [x1, 130]; offer: set 0x50, 0
         ldrh w1, [x1, 4098]; counted: add w1, w1, '0'
         .data; arp: .zero 10; .fill 12, 1, 255; .byte 8, 6, 0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 0, 10, 0, 2, 15
         .zero 6; .byte 10, 0, 2, 2; .zero 18; .text",
    );
    let qemu = format!(
        "qemu-system-aarch64 -M virt -cpu max -m 8 -netdev user,id=n,restrict=on -device virtio-net-device,netdev=n {BARE}"
    );
    let recorded =
        site.heddle(&format!("record qemu --name guest --verify --snapshot-every 50M -- {qemu}")).expect(0);
    assert_eq!(recorded.out.trim(), "1");
    // The session starts from a snapshot, pauses before the packet is received, and goes back from after that.
    let session = gdb::Session::start(site.embedded.command_with_qemu(&site.qemu), "guest", 199_000_000, &[]);
    let count = ["continue", "p $w1"];
    let commands =
        [&["break *offer", "break *counted", "continue"][..], &count, &["reverse-continue"], &count].concat();
    let output = session.gdb_after(&[], &commands);
    assert_eq!(gdb::values(&output), ["1"; 2], "{output}");
}

#[test]
fn steady_traffic_prevents_neither_snapshots_nor_the_end() {
    let site = Site::pc("1: jmp 1b");
    let guest = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let line = format!(
        "record qemu -o json --verify --snapshot-every 20M --max-instructions 200M -- qemu-system-x86_64 -m 8 \
         -nic user,model=virtio-net-pci,hostfwd=udp:{guest}-:9 {BARE}"
    );
    let recorded = std::thread::scope(|scope| {
        let recorder = scope.spawn(|| site.heddle(&line));
        let host = UdpSocket::bind("127.0.0.1:0").unwrap();
        while !recorder.is_finished() {
            host.send_to(b"x", guest).unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
        recorder.join().unwrap().expect(8).json()
    });
    assert!(recorded["snapshots"].as_u64() >= Some(2), "{recorded}");
    assert!(recorded["conclusion"] == "match" && recorded["verify_reason"].is_null(), "{recorded}");
}

#[test]
fn riscv32_powers_off_on_qemu_11() {
    let site = Site {
        qemu: root().join("target/qemu11/qemu-system-riscv32"),
        ..Site::new(
            "riscv64-linux-gnu-gcc -march=rv32i -mabi=ilp32 -Ttext=0x80000000",
            "_start: li t0, 0x100000; li t1, 0x5555; sw t1, (t0); 1: j 1b",
        )
    };
    site.heddle(&format!("record qemu --verify -- qemu-system-riscv32 -M virt -m 8 -bios none {BARE}"))
        .expect(0);
}

#[test]
fn strict_keeps_the_hpet() {
    let site = Site {
        qemu: root().join("target/qemu10/qemu-system-x86_64"),
        ..Site::pc("movl $1, 0xfed00010; 1: cmpl $100000, 0xfed000f0; jb 1b")
    };
    site.heddle(&format!(
        "record qemu --strict --verify --max-instructions 1G -- qemu-system-x86_64 -m 8 {BARE}"
    ))
    .expect(0);
}

#[test]
fn memory_tags_need_no_seed() {
    // Other random numbers must stay random.
    let site = Site::aarch64(
        "mrs x0, sctlr_el1; orr x0, x0, 1 << 43; msr sctlr_el1, x0; mov x0, 1 << 16; msr gcr_el1, x0; isb; irg x1, x0
         mrs x2, rndr; mrs x3, rndr; mrs x4, rgsr_el1; cmp x2, x3; ccmp x4, 0, 4, ne; cset w1, ne; add w1, w1, '0'",
    );
    let line = format!("record qemu --verify -- qemu-system-aarch64 -M virt,mte=on -cpu max -m 8 {BARE}");
    assert_eq!(site.heddle(&line).expect(0).out.trim(), "1");
}

#[test]
fn guest_reads_read_only_qcow2_flash() {
    let site = Site::aarch64("mov x0, 0x4000000; ldrb w1, [x0]");
    site.shell("echo flash >raw; truncate -s 64M raw; qemu-img convert -O qcow2 raw image");
    let flash = "-drive if=pflash,index=1,readonly=on,file=image";
    let line = format!(
        "record qemu --verify --no-last-snapshot -- qemu-system-aarch64 -M virt -cpu max -m 8 {flash} {BARE}"
    );
    assert_eq!(site.heddle(&line).expect(0).out.trim(), "f");
}

#[test]
fn image_of_two_drives_gets_no_write_back() {
    let site = Site::pc("nop");
    site.shell("truncate -s 1M one; ln one two");
    let drives =
        ["one", "two"].map(|name| format!("-drive file={name},format=raw,file.locking=off")).join(" ");
    let summary = site.heddle(&format!("exec -- qemu-system-x86_64 -m 8 {drives} {BARE}")).expect(0).err;
    assert!(summary.contains("left to plain QEMU") && summary.contains("two drives"), "{summary}");
}

#[test]
fn suspended_guest_gets_a_warning() {
    let site = Site::pc("mov $0x604, %dx; mov $0x2400, %ax; out %ax, %dx; 1: hlt; jmp 1b");
    let script = "(until grep -qs suspended log; do echo info status; sleep 0.05; done; echo quit) |
         qemu-system-x86_64 -m 8 -nodefaults -display none -kernel guest -monitor stdio >log";
    std::fs::write(site.dir.path().join("harness"), script).unwrap();
    let summary = site.heddle("exec --strict -- sh harness").expect(0).err;
    assert!(summary.contains("the guest suspended itself"), "{summary}");
}

#[test]
fn chaos_leaves_power_off_alone() {
    let site = Site::pc(
        "mov $0x34, %al; out %al, $0x43; out %al, $0x40; mov $0, %al; out %al, $0x40; mov $50000, %ecx; 1: loop 1b",
    );
    for seed in 1..=3 {
        // On one core and with batch scheduling, QEMU's main loop is slow to wake up.
        site.shell(&format!(
            "taskset -c $(taskset -cp $$ | grep -oE '[0-9]+$') chrt -b 0 env -u HEDDLE_CLUSTER XDG_DATA_HOME=\"$PWD\" '{}' \
             record qemu --verify --chaos={seed} -- qemu-system-x86_64 -m 8 {BARE}",
            heddle_tests::program().display()
        ));
    }
}
