//! Compares the built-in machine with QEMU's `virt` board, instruction for instruction.
//!
//! QEMU records a Linux boot, and its log gives the icount of each printed byte and of the poweroff. The
//! built-in machine runs the same files with the same device tree, seed and clock rules. It must do the same
//! at the same icounts, over half a billion instructions with their page faults, timer interrupts and UART
//! interrupts.
//!
//! This file counts instructions as QEMU does: it excludes those that faulted (see `Machine::faults`), and
//! includes those that QEMU counts without executing them. `tests/riscv-guest` builds the kernel and the
//! initramfs.

use bytes::Bytes;
use heddle_proto::manifest::{MachineSpec, Sleep};
use heddle_proto::{Body, CheckpointKind, QemuEvent};
use heddle_qemu::log::{Decoder, Dialect, HEADER_BYTES, Located};
use heddle_replay_engine::guest;
use heddle_replay_engine::machine::MachineVersion;
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::standalone::Standalone;
use heddle_tests::{Embedded, is_installed, root, run, skip};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A kernel command line that runs programs which cause page faults, sleep, and print using UART interrupts.
const APPEND: &str = "console=ttyS0 cryptomgr.notests rdinit=/bin/busybox -- sh -c \
\"B=/bin/busybox; $B mkdir -p /proc; $B mount -t proc proc /proc; $B cat /proc/cpuinfo /proc/interrupts; \
$B seq 1 2000 | $B sha256sum; $B sleep 1; $B poweroff -f\"";
/// QEMU's CPU options, which disable the features that the built-in hart lacks. Ssaia makes QEMU take pending
/// interrupts in the specification's priority order, instead of lowest number first.
const CPU: &str = "rv64,h=off,v=off,zbc=on,zba=on,zbb=on,zbs=on,sstc=on,debug=off,pmu-num=0,\
x-ssaia=on,Zfh=off,Zfhmin=off,Zihintpause=on,svinval=off,svnapot=off,svpbmt=off,marchid=0,mimpid=0";
/// The wall-clock time of both machines at power-on, 2026-01-01.
const EPOCH_NS: i64 = 1_767_225_600_000_000_000;
const MEMORY: u64 = 256 << 20;
/// The memory size in the device tree. The firmware uses the memory above it.
const MEMORY_OF_LINUX: &str = "248M";
/// The maximum difference between QEMU's icount and the executed instructions. QEMU counts a whole
/// translation block on entry, even if execution stops in the middle of it.
const BLOCK_OVERCOUNT_MAX: u64 = 8;

struct Files {
    dir: TempDir,
    firmware: PathBuf,
    kernel: PathBuf,
    initrd: PathBuf,
}

impl Files {
    fn new() -> Option<Files> {
        let guest = root().join("target/guests/riscv");
        let gcc = "riscv64-unknown-elf-gcc";
        let qemu = "qemu-system-riscv64";
        if !guest.join("stamp").exists() || !is_installed(gcc) || !is_installed(qemu) {
            skip(format_args!("{gcc}, {qemu} or {} is missing", guest.display()));
            return None;
        }
        let dir = TempDir::new().unwrap();
        let firmware = dir.path().join("sbi.elf");
        let mut gcc = Command::new(gcc);
        gcc.args(["-march=rv64imac_zicsr", "-mabi=lp64", "-nostdlib", "-static", "-Wl,--build-id=none"]);
        gcc.arg("-Wl,-Ttext=0x80000000,--nmagic")
            .arg("-o")
            .arg(&firmware)
            .arg(root().join("tests/guests/sbi.S"));
        run(&mut gcc, b"").expect(0);
        Some(Files { dir, firmware, kernel: guest.join("Image"), initrd: guest.join("initrd") })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a QEMU command that uses the built-in machine's device tree.
    fn qemu(&self, machine: &str) -> Command {
        let mut qemu = Command::new("qemu-system-riscv64");
        qemu.args(["-M", machine, "-cpu", CPU, "-m", "256M", "-seed", "7", "-append", APPEND]);
        qemu.args(["-display", "none", "-nodefaults", "-no-reboot"]);
        self.images(&mut qemu, "-");
        qemu.arg("-dtb").arg(self.path("ours.dtb"));
        qemu
    }

    fn images(&self, command: &mut Command, dashes: &str) {
        for (name, file) in [("bios", &self.firmware), ("kernel", &self.kernel), ("initrd", &self.initrd)] {
            command.arg(format!("{dashes}{name}")).arg(file);
        }
    }

    /// Records the boot on QEMU and returns the log's events. Writes the device tree that the guest received
    /// to `theirs.dtb`.
    fn record(&self, shift: u32) -> Vec<Located> {
        let mut dump = Embedded::default().command();
        dump.args(["record", "builtin", "--memory", MEMORY_OF_LINUX, "--append", APPEND]);
        self.images(&mut dump, "--");
        run(dump.arg("--dump-dtb").arg(self.path("ours.dtb")), b"").expect(0);
        let dtb = self.path("theirs.dtb");
        run(&mut self.qemu(&format!("virt,dumpdtb={}", dtb.display())), b"").expect(0);

        let log = self.path("log");
        let console = self.path("console");
        let mut qemu = self.qemu("virt");
        qemu.args(["-rtc", "base=2026-01-01T00:00:00,clock=vm"]);
        qemu.arg("-serial").arg(format!("file:{}", console.display()));
        let rr = format!("shift={shift},sleep=off,rr=record,rrfile={}", log.display());
        run(qemu.args(["-icount", &rr]), b"").expect(0);
        let events = events(&log);
        // The log has two random seeds, because QEMU generates a new one at reset. The dumped device tree has
        // the first, but the guest sees only the second, so replace the first with the second.
        let random_bytes = |event: &Located| match &event.body {
            Body::Qemu(QemuEvent::Random { data, .. }) => Some(data.clone()),
            _ => None,
        };
        let seeds: Vec<Vec<u8>> = events.iter().filter_map(random_bytes).collect();
        let mut tree = std::fs::read(&dtb).unwrap();
        let at = tree.windows(32).position(|bytes| bytes == seeds[0]).expect("the tree has a seed");
        tree[at..at + 32].copy_from_slice(&seeds[1]);
        std::fs::write(&dtb, tree).unwrap();
        events
    }

    fn machine(&self, shift: u32) -> Standalone {
        let read = |file: &Path| -> Option<Bytes> { Some(Bytes::from(std::fs::read(file).unwrap())) };
        let images = Images {
            bios: read(&self.firmware),
            kernel: read(&self.kernel),
            initrd: read(&self.initrd),
            dtb: read(&self.path("theirs.dtb")),
            drives: vec![],
        };
        let spec =
            MachineSpec { memory_bytes: MEMORY, shift, sleep: Sleep::Off, drives: vec![], ..guest::spec() };
        Standalone::new(loader::build(MachineVersion::NEWEST, &spec, &images).unwrap(), EPOCH_NS)
    }
}

fn events(log: &Path) -> Vec<Located> {
    let mut decoder = Decoder::new(Dialect::Qemu7, HEADER_BYTES, 0);
    decoder.push(&std::fs::read(log).unwrap()[HEADER_BYTES as usize..]);
    let mut events: Vec<Located> = std::iter::from_fn(|| decoder.next_event()).collect();
    events.extend(decoder.finish());
    events
}

/// A guest on the built-in machine whose instructions are counted as QEMU counts them.
struct Twin {
    guest: Standalone,
    /// The number of instructions that QEMU counted but did not execute. When a WFI sleeps, execution leaves
    /// a translation block that QEMU has already counted in full. These instructions add no virtual time,
    /// because the sleep ends at a fixed deadline.
    skipped: u64,
}

impl Twin {
    fn icount(&self) -> u64 {
        self.guest.machine().icount() - self.guest.machine().faults() + self.skipped
    }

    /// Runs until the icount, as QEMU counts it, reaches `to`.
    fn run_to(&mut self, to: u64) {
        while self.icount() < to && self.advance(to) {}
    }

    fn advance(&mut self, to: u64) -> bool {
        self.guest.advance(to + self.guest.machine().faults() - self.skipped).is_none()
    }

    /// Runs until the guest waits in a WFI, and checks that this matches QEMU, which sleeps at icount `at`.
    fn sleep_at(&mut self, at: u64) {
        while !self.guest.machine().is_idle() && self.icount() < at && self.advance(at) {}
        let here = self.icount();
        let is_asleep = self.guest.machine().is_idle() && (here..=here + BLOCK_OVERCOUNT_MAX).contains(&at);
        assert!(is_asleep, "QEMU sleeps at {at}, but the built-in machine is at {}", self.position());
        self.skipped += at - here;
        // Skip the idle time, and then process the timers that are due.
        self.advance(at + 1);
        self.advance(at);
    }

    fn position(&self) -> String {
        format!("{}, pc {:#x}", self.icount(), self.guest.machine().hart().pc)
    }
}

fn boots_as_on_qemu(files: &Files, shift: u32) {
    let events = files.record(shift);
    let mut twin = Twin { guest: files.machine(shift), skipped: 0 };
    let mut printed = vec![];
    let mut sleeps = 0;
    let mut end = None;
    let mut asleep_at = None;
    for Located { icount, body, .. } in &events {
        match body {
            Body::Qemu(QemuEvent::CharWrite { .. }) => {
                twin.run_to(icount - 1);
                let early = twin.guest.machine_mut().take_console();
                twin.run_to(*icount);
                let now = twin.guest.machine_mut().take_console();
                assert!(
                    early.is_empty() && now.len() == 1,
                    "byte {} is printed at {icount} on QEMU; here {early:?} before and {now:?} then, at {}, \
                     after:\n{}",
                    printed.len(),
                    twin.position(),
                    String::from_utf8_lossy(&printed)
                );
                printed.extend(now);
            }
            // QEMU's main loop may log the same sleep twice.
            Body::Checkpoint(CheckpointKind::ClockWarpStart) if asleep_at != Some(*icount) => {
                asleep_at = Some(*icount);
                twin.sleep_at(*icount);
                sleeps += 1;
            }
            Body::Qemu(QemuEvent::Shutdown { .. }) => end = Some(*icount),
            _ => {}
        }
    }
    let end = end.expect("QEMU's log has no shutdown event");
    twin.run_to(end);
    let here = twin.icount();
    assert_eq!(twin.guest.machine().shutdown(), Some(0), "{}", twin.position());
    // QEMU's count includes the rest of the block that powered the machine off.
    assert!(
        (here..=here + BLOCK_OVERCOUNT_MAX).contains(&end),
        "powered off at {here}, but on QEMU at {end}"
    );
    assert_eq!(printed, std::fs::read(files.path("console")).unwrap());
    let text = String::from_utf8_lossy(&printed);
    assert!(text.contains("reboot: Power down") && sleeps > 0, "{sleeps} sleeps:\n{text}");
    println!(
        "shift {shift}: {} bytes at QEMU's icounts, off at {here} (QEMU {end}); {} faults here, {} \
         skipped there in {sleeps} sleeps",
        printed.len(),
        twin.guest.machine().faults(),
        twin.skipped
    );
}

#[test]
fn linux_boot_matches_qemu_instruction_counts() {
    let Some(files) = Files::new() else { return };
    boots_as_on_qemu(&files, 0);
    boots_as_on_qemu(&files, 3);
}
