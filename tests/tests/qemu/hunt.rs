//! Tests the reports of `heddle hunt` on both emulators, and the commands that they suggest.

use heddle_proto::{Body, Event, QemuEvent, RecordingId};
use heddle_tests::assembler::Assembler;
use heddle_tests::gdb::Session;
use heddle_tests::{CommandOutput, Embedded, Processes, copy, packaged, run};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

const RAM: u64 = 0x8000_0000;
const RISCV: &str = "qemu-system-riscv64";
const POWER_OFF: &str = "li t0, 0x100000\n li t1, 0x5555\n sw t1, 0(t0)\n 9: j 9b\n";

/// An embedded cluster with at most one QEMU on its `PATH`.
struct Site {
    cluster: Embedded,
    tools: Assembler,
}

impl Site {
    fn new(qemu: Option<&str>) -> Option<Site> {
        let tools = Assembler::new()?;
        if let Some(qemu) = qemu {
            std::os::unix::fs::symlink(packaged(format!("/usr/bin/{qemu}")), tools.file(qemu)).unwrap();
        }
        Some(Site { cluster: Embedded::default(), tools })
    }

    fn command(&self) -> Command {
        let mut command = self.cluster.command();
        command.env("PATH", self.tools.file("")).current_dir(self.tools.file(""));
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.command().args(line.split(' ')), b"")
    }

    /// Hunts, checks the suggested debug command, and returns the report.
    fn hunt(&self, arguments: &str) -> Value {
        let report = self.heddle(&format!("hunt {arguments} -o json")).expect(3).json();
        let paused = debug(self.command(), &report);
        for key in ["pc", "instruction"] {
            assert_eq!(paused[key], report["finding"][key], "{paused} {report}");
        }
        report
    }

    /// Builds a guest that counts down from `delay`, and then briefly holds `value` in a0. `unused` is the
    /// size of data that the guest never reads.
    fn reader(&self, name: &str, delay: u32, value: u32, unused: u32) -> PathBuf {
        let code = format!(
            "li t2, {delay}\n 1: addi t2, t2, -1\n bnez t2, 1b\n\
             read_value: la t0, value\n lw a0, 0(t0)\n li a0, 0\n\
             finish: {POWER_OFF} .data\n value: .word {value}\n .fill {unused}, 1, 0x5a"
        );
        self.tools.elf(name, RAM, &code)
    }
}

/// Runs the `heddle debug` command that a report suggests, and returns where it pauses.
fn debug(heddle: Command, report: &Value) -> Value {
    let words: Vec<&str> = report["next"].as_str().unwrap().split(' ').collect();
    let ["heddle", "debug", id, "--at", icount] = words[..] else { panic!("{report}") };
    Session::start(heddle, id, icount.parse().unwrap(), &[]).startup.clone()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

#[test]
fn builtin_hunt_finds_the_first_effect_of_a_kernel() {
    let Some(site) = Site::new(None) else { return };
    site.reader("old.elf", 5000, 1, 0);
    site.reader("new.elf", 5000, 2, 9000);
    site.reader("unused.elf", 5000, 1, 9000);
    site.heddle("record builtin --name g --memory 8M --kernel old.elf").expect(0);
    run(Command::new("gzip").arg("-k").arg(site.tools.file("new.elf")), b"").expect(0);
    for with in ["kernel=new.elf", "old.elf=new.elf.gz"] {
        let report = site.hunt(&format!("g --with {with}"));
        assert_eq!(report["finding"]["instruction"], "lw a0, 0(t0)", "{report}");
        assert_eq!(report["finding"]["differs"], serde_json::json!(["a0 (0x1 / 0x2)"]), "{report}");
        assert_eq!(report["function"], "read_value", "{report}");
    }
    let unused = site.heddle("hunt g --with kernel=unused.elf").expect(0).out;
    assert!(unused.contains("no divergence") && unused.contains("input     old.elf: "), "{unused}");
    assert_eq!(site.hunt("g --against +flip:7007:x7:40")["finding"]["icount"], 7007);
    assert!(site.heddle("hunt g --against +flip:99999:x7:40").expect(0).err.contains("never injected"));
    let unknown = site.heddle("hunt g --with initrd=new.elf").expect(2).err;
    assert!(unknown.contains("its files are kernel (old.elf)"), "{unknown}");

    // After a rerun, the name means the recording that has the new kernel.
    site.heddle("rerun g --with kernel=new.elf").expect(0);
    let identical = site.heddle("hunt g --with kernel=new.elf").expect(2).err;
    assert!(identical.contains("new.elf is identical"), "{identical}");
    let (_, suggested) = identical.trim_end().split_once("run: heddle hunt ").unwrap();
    assert_eq!(site.hunt(suggested)["function"], "read_value");
}

#[test]
fn builtin_hunt_finds_reordered_instructions_but_not_useless_ones() {
    let Some(site) = Site::new(None) else { return };
    for (name, first, second) in [
        ("old.elf", "addi zero, zero, 0", "li a0, 1\n li a1, 2"),
        ("useless.elf", "addi a2, a2, 0", "li a0, 1\n li a1, 2"),
        ("swapped.elf", "addi zero, zero, 0", "li a1, 2\n li a0, 1"),
        ("both.elf", "addi a2, a2, 0", "li a1, 2\n li a0, 1"),
    ] {
        let code = format!(
            ".option norvc\n li t2, 5000\n 1: {first}\n addi t2, t2, -1\n bnez t2, 1b\n {second}\n {POWER_OFF}"
        );
        site.tools.elf(name, RAM, &code);
    }
    site.heddle("record builtin --name g --memory 8M --kernel old.elf").expect(0);
    site.heddle("hunt g --with kernel=useless.elf").expect(0);
    for with in ["swapped.elf", "both.elf"] {
        let differs = &site.hunt(&format!("g --with kernel={with}"))["finding"]["differs"];
        assert!(text(&differs[0]).starts_with("a0 (0x1 / "), "{with}: {differs}");
    }
}

#[test]
fn builtin_hunt_does_not_start_the_candidate_from_a_snapshot() {
    let Some(site) = Site::new(None) else { return };
    site.reader("old.elf", 5_010_000, 1, 0);
    site.reader("new.elf", 5_010_000, 2, 0);
    site.heddle("record builtin --name g --memory 8M --snapshot-every 10M --kernel old.elf").expect(0);
    assert_eq!(site.hunt("g --with kernel=new.elf")["finding"]["differs"][0], "a0 (0x1 / 0x2)");
}

#[test]
fn builtin_hunt_finds_a_changed_store_in_an_interrupt_handler() {
    let Some(site) = Site::new(None) else { return };
    for (name, offset) in [("old.elf", 0), ("new.elf", 4)] {
        // The store to the CLINT raises a software interrupt.
        let code = format!(
            "la t0, handler\n csrw mtvec, t0\n la a1, cell\n li a0, 1\n csrsi mie, 8\n csrsi mstatus, 8\n\
             li t0, 0x2000000\n sw a0, 0(t0)\n 1: j 1b\n\
             .align 2\n handler: sw a0, {offset}(a1)\n {POWER_OFF} .data\n cell: .quad 0"
        );
        site.tools.elf(name, RAM, &code);
    }
    site.heddle("record builtin --name g --memory 8M --kernel old.elf").expect(0);
    let report = site.hunt("g --with kernel=new.elf");
    assert_eq!(report["finding"]["instruction"], "sw a0, 0(a1)", "{report}");
    assert!(text(&report["finding"]["differs"][0]).starts_with("memory at 0x8"), "{report}");
}

/// A guest that reads sector 0 from the virtio disk at `DEVICE`, and then loads the sector's first byte.
const DISK_READER: &str = "
    li s0, DEVICE
    li t0, 3\n sw t0, 0x70(s0)
    li t0, 1\n sw t0, 0x24(s0)\n sw t0, 0x20(s0)
    li t0, 11\n sw t0, 0x70(s0)
    li t0, 4\n sw t0, 0x38(s0)
    lla t0, table\n sw t0, 0x80(s0)
    lla t0, available\n sw t0, 0x90(s0)
    lla t0, used\n sw t0, 0xa0(s0)
    li t0, 1\n sw t0, 0x44(s0)
    li t0, 15\n sw t0, 0x70(s0)
    sw zero, 0x50(s0)
    lla t0, used
1:  lhu t1, 2(t0)\n beqz t1, 1b
use_sector:
    lla t0, sector\n lbu a0, 0(t0)
    j finish
    .data
    .align 4
table:
    .quad header\n .word 16\n .half 1, 1
    .quad sector\n .word 512\n .half 3, 2
    .quad status\n .word 1\n .half 2, 0
available: .half 0, 1, 0, 0, 0, 0, 0, 0
used: .fill 48
header: .fill 16
sector: .fill 512
status: .byte 0
    .text
finish:
";

/// Writes `old.img`, `new.img` with another first byte, and `unused.img`, which differs only in unread bytes.
fn write_disk_guest(site: &Site, device: &str) {
    site.tools.elf("disk.elf", RAM, &format!("{}{POWER_OFF}", DISK_READER.replace("DEVICE", device)));
    for (name, first, bytes) in [("old.img", 1, 4096), ("new.img", 2, 8192), ("unused.img", 1, 8192)] {
        let mut image = vec![first];
        image.resize(bytes, if bytes == 4096 { 0 } else { 7 });
        std::fs::write(site.tools.file(name), image).unwrap();
    }
}

#[test]
fn builtin_hunt_finds_the_first_effect_of_a_disk() {
    let Some(site) = Site::new(None) else { return };
    write_disk_guest(&site, "0x10001000");
    site.heddle("record builtin --name g --memory 8M --kernel disk.elf --drive old.img").expect(0);
    let report = site.hunt("g --with drive0=new.img");
    assert_eq!(report["finding"]["instruction"], "lbu a0, 0(t0)", "{report}");
    site.heddle("hunt g --with drive0=unused.img").expect(0);
}

fn record_riscv(kernel: &str) -> String {
    format!("record qemu --name g -- {RISCV} -M virt -m 16 -bios none -nographic -nic none -kernel {kernel}")
}

#[test]
fn qemu_hunt_finds_the_first_effect_of_a_disk() {
    let Some(site) = Site::new(Some(RISCV)) else { return };
    write_disk_guest(&site, "0x10008000");
    let disk = "-global virtio-mmio.force-legacy=false -drive file=old.img,format=raw,if=none,id=d \
                -device virtio-blk-device,drive=d";
    site.heddle(&format!("{} {disk}", record_riscv("disk.elf"))).expect(0);
    let report = site.hunt("g --with drive0=new.img");
    assert_eq!(report["finding"]["instruction"], "lbu a0,0(t0)", "{report}");
}

#[test]
fn qemu_hunt_shows_the_instruction_and_only_real_differences() {
    let Some(site) = Site::new(Some(RISCV)) else { return };
    site.reader("old.elf", 40, 1, 0);
    site.reader("new.elf", 40, 2, 9000);
    site.reader("unused.elf", 40, 1, 9000);
    site.heddle(&record_riscv("old.elf")).expect(0);
    let report = site.hunt("g --with kernel=new.elf");
    assert_eq!(report["finding"]["instruction"], "lw a0,0(t0)", "{report}");
    assert_eq!(report["function"], "read_value", "{report}");
    let differs = report["finding"]["differs"].as_array().unwrap();
    let names: Vec<_> = differs.iter().map(|line| text(line).split(" 0").next().unwrap()).collect();
    assert_eq!(names, ["x10/a0", "cpu.0 env.gpr[10]"], "{report}");
    site.heddle("hunt g --with old.elf=unused.elf").expect(0);
}

#[test]
fn qemu_debug_shows_a_thumb_instruction() {
    let Some(site) = Site::new(Some("qemu-system-arm")) else { return };
    // The vector table, then: ldr r1, =UART0; movs r0, #'k'; str r0, [r1]; wfi; b to the wfi.
    let image = b"\0\x20\0\x20\x09\0\0\0\x02\x49\x6b\x20\x08\x60\x30\xbf\xfd\xe7\0\0\0\xc0\0\x40";
    std::fs::write(site.tools.file("m.bin"), image).unwrap();
    let qemu = "qemu-system-arm -machine lm3s6965evb -nographic -icount shift=6 -kernel m.bin";
    site.heddle(&format!("record qemu --name m --until k -- {qemu}")).expect(0);
    let paused = Session::start(site.command(), "m", 1, &[]).startup.clone();
    assert_eq!((paused["pc"].as_u64(), text(&paused["instruction"])), (Some(10), "movs r0, #0x6b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_hunt_without_a_candidate_finds_where_the_replay_stops() {
    let Some(site) = Site::new(Some(RISCV)) else { return };
    let code = format!(
        "li s0, 0x10000000\n li a0, 'x'\n li s1, 3\n\
         1: li t2, 500\n 2: addi t2, t2, -1\n bnez t2, 2b\n\
         print: sb a0, 0(s0)\n addi s1, s1, -1\n bnez s1, 1b\n finish: {POWER_OFF}"
    );
    let kernel = site.tools.elf("print.elf", RAM, &code);
    let p = Processes::with_qemu(1, 10_000, vec![site.tools.file(RISCV)]).await;
    p.heddle(&record_riscv(kernel.to_str().unwrap()).split(' ').collect::<Vec<_>>()).await.expect(0);
    let store = &p.client.store;
    let row = p.row("g").await.unwrap();
    let id = RecordingId::from_slice(&row.recording).unwrap();
    let events = heddle_store::log::read_all(store, id).await.unwrap();
    let is_write = |event: &Event| matches!(event.body, Body::Qemu(QemuEvent::CharWrite { .. }));
    let writes: Vec<usize> = (0..events.len()).filter(|at| is_write(&events[*at])).collect();

    // Without the second write in the log, QEMU exits when the guest prints.
    let mut edited = events.clone();
    edited.remove(writes[1]);
    copy(store, &row, "edited", &edited, |event| event - 1).await;
    let report = p.heddle(&["hunt", "edited", "-o", "json"]).await.expect(3).json();
    let range = &report["range"];
    assert!(report["finding"].is_null(), "{report}");
    assert_eq!(range["from"]["event"], writes[0], "{report}");
    assert_eq!(range["stop"]["icount"], events[writes[1]].icount - 1, "{report}");
    assert_eq!(range["stop"]["instruction"], "sb a0,0(s0)", "{report}");
    assert_eq!(report["function"], "print", "{report}");
    let heddle = || {
        let mut command = p.command();
        command.env("PATH", site.tools.file(""));
        command
    };
    assert_eq!(debug(heddle(), &report)["pc"], range["stop"]["pc"]);

    // A debugger that is sent past that point stops there too.
    let paused = Session::start(heddle(), "edited", events[writes[2]].icount, &[]).startup.clone();
    assert_eq!(paused["icount"], range["stop"]["icount"], "{paused}");
}
