//! Tests the skipping of idle time, with guests that would otherwise sleep for hours.

use heddle_tests::assembler::Assembler;
use heddle_tests::{CommandOutput, Embedded, is_full, qemu_copy, qemu_path, root, run};
use std::path::PathBuf;
use std::process::Command;

const QEMU: &str = "qemu-system-riscv64";
const MACHINE: &str = "-M virt -m 16 -bios none -nodefaults -display none -serial stdio -kernel guest.elf";
/// Zephyr's options.
const SLEEP_OFF: &str = "-icount shift=6,align=off,sleep=off -rtc clock=vm";

/// The code around each guest. `sleep` waits for an interrupt, but at most for `a0` ticks of 100 ns, and adds 1 to `s0` if that
/// time has passed. The guest prints `s0` at its end.
const FRAME: &str = "
    li s1, 0x10000000; li s2, 0x200bff8; li s3, 0x2004000; li s4, 0xc000000; li s5, 0xc200004; li s6, 36000000000
    li t0, 1; sw t0, 4 * 8(s4); sw t0, 4 * 10(s4); li t1, 0xc002000; li t0, 1 << 8 | 1 << 10; sw t0, (t1)
    li t0, 0x880; csrw mie, t0
    GUEST
    li t1, 60
1:  srl t0, s0, t1; andi t0, t0, 15; addi t0, t0, 'a'; sb t0, (s1); addi t1, t1, -4; bgez t1, 1b
    li t0, 10; sb t0, (s1)
    li t0, 0x100000; li t1, 0x5555; sw t1, (t0)
1:  j 1b
sleep:
    ld t0, (s2); add t0, t0, a0; sd t0, (s3)
    wfi
    csrr t0, mip; srli t0, t0, 7; andi t0, t0, 1; add s0, s0, t0
    ret";

/// Sleeps 300 times for up to an hour, and hashes the times at which it wakes up.
const SLEEPER: &str = "
    li s7, 300
1:  divu a0, s6, s7; divu a0, a0, s7; call sleep
    ld t0, (s2); li t1, 31; mul s0, s0, t1; add s0, s0, t0; addi s7, s7, -1; bnez s7, 1b";

/// Waits for its first byte, and then for up to an hour for each further one, until the line ends.
const READER: &str = "
    li t0, 1; sb t0, 1(s1)
1:  lbu t0, 5(s1); andi t0, t0, 1; beqz t0, 1b
2:  lw t1, (s5); lbu s7, (s1); sw t1, (s5); li t0, 10; beq s7, t0, 4f
3:  lbu t0, 5(s1); andi t0, t0, 1; bnez t0, 2b
    lw t1, (s5); sw t1, (s5); lbu t0, 5(s1); andi t0, t0, 1; bnez t0, 2b
    mv a0, s6; call sleep; j 3b
4:";

/// Reads 64 KiB from a virtio disk 100 times, and waits for up to an hour each time. It then sleeps for an hour.
const DISK_READER: &str = "
    li s8, 0x10008000; li s9, 0x80100000; li s10, 0x80101000
    li t0, 4096; sw t0, 0x28(s8); li t0, 2; sw t0, 0x38(s8); srli t0, s9, 12; sw t0, 0x40(s8); li t0, 7; sw t0, 0x70(s8)
    li t0, 0x80200000; sd t0, (s9); li t0, 0x1000100000010; sd t0, 8(s9)
    li t0, 0x80300000; sd t0, 16(s9); li t0, 0x200010001; sd t0, 24(s9)
1:  addi s7, s7, 1; sh s7, 34(s9); sw zero, 0x50(s8)
2:  mv a0, s6; call sleep; lhu t0, 2(s10); bne t0, s7, 2b
    li t0, 1; sw t0, 0x64(s8); lw t1, (s5); sw t1, (s5); li t0, 100; bne s7, t0, 1b
    li t0, 0x80; csrw mie, t0; mv a0, s6; call sleep";

/// Wakes up every second, and never prints.
const IDLER: &str = "1: li a0, 10000000; call sleep; j 1b";

struct Guest {
    embedded: Embedded,
    files: Assembler,
    qemu: PathBuf,
}

impl Guest {
    /// Builds the guest for the installed QEMU, and for QEMU 10 and 11.
    fn for_each_release(code: &str) -> Vec<Guest> {
        let later = [10, 11].map(|version| root().join(format!("target/qemu{version}/{QEMU}")));
        [QEMU.into()].into_iter().chain(later).filter_map(|qemu| Guest::new(code, qemu)).collect()
    }

    fn new(code: &str, qemu: PathBuf) -> Option<Guest> {
        let files = Assembler::new()?;
        files.elf("guest.elf", 0x8000_0000, &FRAME.replace("GUEST", code));
        Some(Guest { embedded: Embedded::default(), files, qemu })
    }

    fn heddle(&self, line: &str, input: &[u8]) -> CommandOutput {
        let mut command = self.embedded.command_with_qemu(&self.qemu);
        run(command.current_dir(self.files.file("")).args(line.split_whitespace()), input)
    }

    /// Records and verifies the guest, and returns its output.
    fn record(&self, options: &str, qemu_options: &str, input: &[u8]) -> String {
        let line = format!("record qemu --verify --timeout 2m {options} -- {QEMU} {MACHINE} {qemu_options}");
        self.heddle(&line, input).expect(0).out
    }

    fn plain(&self, options: &str) -> String {
        let mut command = Command::new("timeout");
        command.current_dir(self.files.file("")).arg("120").arg(&self.qemu);
        run(command.args(MACHINE.split(' ')).args(options.split(' ')), b"").expect(0).out
    }
}

#[test]
fn guest_wakes_up_at_the_same_times_as_on_plain_qemu() {
    for guest in Guest::for_each_release(SLEEPER) {
        let expected = guest.plain(SLEEP_OFF);
        assert_eq!(guest.record("--strict", SLEEP_OFF, b"input that the guest never reads"), expected);
    }
}

#[test]
fn stand_ins_and_reruns_skip_idle_time_unless_sleep_is_on() {
    let Some(guest) = Guest::new(SLEEPER, QEMU.into()) else { return };
    let expected = guest.plain(SLEEP_OFF);
    let exec = |options: &str, seconds: u32| {
        guest.heddle(
            &format!("exec --strict {options} -- timeout {seconds} {QEMU} {MACHINE} {SLEEP_OFF}"),
            b"",
        )
    };
    assert_eq!(exec("", 120).expect(0).out, expected);
    assert_eq!(exec("--sleep on", 1).expect(124).out, "");
    assert_eq!(guest.record("--name fixed --sleep off", "-icount 6", b""), expected);
    guest.heddle("rerun fixed --fail-on-diff", b"").expect(0);
    guest.heddle("export fixed --qemu-log log", b"").expect(0);
    assert_eq!(guest.plain("-icount shift=6,rr=replay,rrfile=log"), expected);
}

#[test]
fn build_without_modules_skips_idle_time_unless_it_is_stripped() {
    let dir = tempfile::tempdir().unwrap();
    let unstripped =
        qemu_copy::unstripped_without_modules(qemu_path("riscv64"), dir.path().join("unstripped"));
    let Some(guest) = Guest::new("mv a0, s6; call sleep", unstripped) else { return };
    assert_eq!(guest.record("--strict", SLEEP_OFF, b""), "aaaaaaaaaaaaaaab\n");

    let stripped = qemu_copy::stripped(qemu_path("riscv64"), dir.path().join("stripped"));
    let Some(guest) = Guest::new("li a0, 1000; call sleep", stripped) else { return };
    let record =
        |options| guest.heddle(&format!("record qemu {options} -- {QEMU} {MACHINE} {SLEEP_OFF}"), b"");
    assert!(record("").expect(0).err.contains("idle time passes in real time"));
    assert!(record("--strict").expect(2).err.contains("sleep=off cannot be recorded"));
}

#[test]
fn skips_idle_time_with_an_adaptive_shift() {
    let Some(guest) = Guest::new("li a0, 3000000000; call sleep", QEMU.into()) else { return };
    assert_eq!(guest.record("--sleep off", "", b""), "aaaaaaaaaaaaaaab\n");
}

#[test]
fn no_timeout_expires_between_the_bytes_of_queued_input() {
    let line = format!("{}\n", "x".repeat(300));
    for guest in Guest::for_each_release(READER) {
        assert_eq!(guest.record("", SLEEP_OFF, line.as_bytes()), "aaaaaaaaaaaaaaaa\n");
    }
}

#[test]
fn unread_input_of_one_port_does_not_keep_the_guest_waiting() {
    let code = format!("{READER} mv a0, s6; call sleep");
    let Some(guest) = Guest::new(&code, QEMU.into()) else { return };
    std::fs::write(guest.files.file("unread"), "never read").unwrap();
    let port = "-chardev file,id=c,path=out,input-path=unread -device pci-serial,chardev=c";
    assert_eq!(guest.record("", &format!("{SLEEP_OFF} {port}"), b"x\n"), "aaaaaaaaaaaaaaab\n");
}

#[test]
fn timer_that_never_expires_is_not_reached() {
    let Some(guest) = Guest::new("li t0, -1; sd t0, (s3); wfi", QEMU.into()) else { return };
    let line = format!("record qemu --timeout 1s -- {QEMU} {MACHINE} {SLEEP_OFF}");
    assert_eq!(guest.heddle(&line, b"").expect(8).out, "");
}

#[test]
fn no_timeout_expires_during_a_disk_request() {
    let disk = "-drive file=disk,format=raw,if=none,id=d -device virtio-blk-device,drive=d";
    for guest in Guest::for_each_release(DISK_READER) {
        std::fs::write(guest.files.file("disk"), vec![7; 1 << 20]).unwrap();
        assert_eq!(guest.record("", &format!("{SLEEP_OFF} {disk}"), b""), "aaaaaaaaaaaaaaab\n");
    }
}

/// After 200,000 quiet periods, the guest gets at most 100 in a second.
#[test]
fn guest_that_idles_for_ever_slows_down() {
    let Some(guest) = is_full().then(|| Guest::new(IDLER, QEMU.into())).flatten() else { return };
    let line = format!("record qemu --timeout 40s --name idle -- {QEMU} {MACHINE} {SLEEP_OFF}");
    guest.heddle(&line, b"").expect(8);
    let events = guest.heddle("events idle --from end-100", b"").expect(0).out;
    let nanoseconds = events.rsplit("VirtualRt = ").next().unwrap().split(' ').next().unwrap();
    let periods = nanoseconds.parse::<u64>().unwrap() / 1_000_000_000;
    assert!((200_000..205_000).contains(&periods), "{periods}");
}
