//! Tests copying a guest's writes to the user's images, and spans of guests with flash or unloadable snapshots.

use heddle_node::qemu::record::{self, SourceLocks, WriteBack};
use heddle_qemu::command::{Disk, Plan, PlanMode, WritableImage};
use heddle_tests::gdb::Session;
use heddle_tests::{Child, CommandOutput, Embedded, boot_sector, multiboot, packaged, qemu_copy, root, run};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const PC: &str = "qemu-system-x86_64 -m 16 -nic none -display none -serial stdio -kernel k.elf \
                  -device isa-debug-exit,iobase=0xf4,iosize=4";
const VIRTIO: &str = "-device virtio-blk-pci,drive=d,addr=5,queue-size=256 -drive if=none,id=d,discard=unmap";
const CLUSTER: usize = 64 << 10;

/// Returns the options for a BIOS in flash, and for the writable flash `variables`.
fn flash() -> String {
    let bios = packaged("/usr/share/seabios/bios-256k.bin");
    format!("-drive if=pflash,format=raw,readonly=on,file={bios} -drive if=pflash,format=raw,file=variables")
}
/// The exit code of [`GUEST`].
const EXITED: i32 = 33;

/// A guest that sends four requests to a legacy virtio disk in slot 5, and never flushes. It fills sector 1 and the
/// first sector of the second MiB with `W`, discards cluster 1 and zeroes cluster 2. It then writes `F` to the start of
/// its flash, prints "ready", waits for a byte of input, and makes QEMU call `exit`.
const GUEST: &str = r#"
.long 0x1badb002,0,-0x1badb002
.macro put port,value,register
lea \port(%ebx),%edx; mov $\value,%eax; out \register,%dx
.endm
.macro request kind,sector,data,bytes
movl $\kind,header; movl $\sector,header+8; movl $\data,ring+16; movl $\bytes,ring+24
incw ring+4098; put 16,0,%ax
1: mov ring+4098,%ax; cmp ring+8194,%ax; jne 1b
.endm
.globl _start
_start: xor %ebx,%ebx
put 0xcf8,0x80002804,%eax; put 0xcfc,7,%ax; put 0xcf8,0x80002810,%eax
mov $0xcfc,%dx; in %dx,%eax; and $0xfffc,%eax; mov %eax,%ebx
put 18,0,%al; put 18,3,%al; put 4,0x6200,%eax
lea 8(%ebx),%edx; mov $ring,%eax; shr $12,%eax; out %eax,%dx; put 18,7,%al
request 1,1,letters,512; request 1,2048,letters,512; request 11,0,first,16; request 13,0,second,16
.irp byte,0x10,'F',0xff
movb $\byte,0xfffb0000
.endr
xor %ebx,%ebx
.irp byte,'r','e','a','d','y'
put 0x3f8,\byte,%al
.endr
2: mov $0x3fd,%dx; in %dx,%al; test $1,%al; jz 2b
put 0xf4,16,%al
letters: .fill 512,1,'W'
first: .long 128,0,128,0
second: .long 256,0,128,0
header: .fill 17
.balign 4096
ring: .long header,0,16,0x10001, 0,0,0,0x20001, header+16,0,1,2
.fill 12288
"#;

struct Site {
    dir: TempDir,
    heddle: Embedded,
}

impl Site {
    /// Creates the guest, erased flash, and the sparse `disk.img`, whose first four clusters are filled with `o`.
    fn new() -> Site {
        let site = Site { dir: TempDir::new().unwrap(), heddle: Embedded::default() };
        multiboot(site.dir.path(), GUEST);
        std::fs::write(site.path("variables"), vec![0xff; CLUSTER]).unwrap();
        std::fs::write(site.path("disk.img"), vec![b'o'; 4 * CLUSTER]).unwrap();
        site.open("disk.img").set_len(2 << 20).unwrap();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn open(&self, name: &str) -> std::fs::File {
        std::fs::File::options().write(true).open(self.path(name)).unwrap()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).unwrap()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.heddle.command();
        command.current_dir(self.dir.path()).args(line.split_whitespace());
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    fn shell(&self, line: &str) -> CommandOutput {
        run(Command::new("sh").current_dir(self.dir.path()).args(["-c", line]), b"")
    }

    /// Starts to record the guest, and returns when the guest has written to its disks.
    fn start(&self, options: &str, drives: &str) -> Child {
        let mut command = self.command(&format!("record qemu {options} -- {PC} {drives}"));
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut recorder = Child::spawn(command);
        if recorder.stdout().read_exact(&mut [0; 5]).is_err() {
            panic!("the guest did not start: {:?}", recorder.wait_with_output());
        }
        recorder
    }

    /// Records the guest until it exits, and returns the recorder's standard error.
    fn record(&self, options: &str, drives: &str) -> String {
        finish(self.start(options, drives), EXITED)
    }

    /// Copies the writes in `overlay.qcow2` to `image`, without running a guest.
    fn write_back(&self, image: &str, start_snapshot: Option<&str>) {
        let path = self.path(image);
        let disks = vec![Disk { path: path.clone(), format: None }];
        let start_snapshot = start_snapshot.map(String::from);
        let image = WritableImage { disk: 0, path, format: None, uses_locks: true, start_snapshot };
        let mut plan = Plan { disks, writable_images: vec![image], ..Plan::default() };
        let write_back = WriteBack::lock(&mut plan).unwrap();
        let failures =
            write_back.apply(&[self.path("overlay.qcow2")], &mut SourceLocks::default(), Vec::new).failures;
        assert!(failures.is_empty(), "{failures:?}");
    }
}

/// Lets the guest exit, checks the recorder's exit code, and returns its standard error.
fn finish(mut recorder: Child, code: i32) -> String {
    recorder.write_input(b"x").unwrap();
    let output = recorder.wait_with_output();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{err}");
    err
}

/// Returns the contents of `disk.img` after the guest has run.
fn written_disk() -> Vec<u8> {
    let mut disk = vec![0; 2 << 20];
    disk[..CLUSTER].fill(b'o');
    disk[3 * CLUSTER..4 * CLUSTER].fill(b'o');
    disk[512..1024].fill(b'W');
    disk[1 << 20..][..512].fill(b'W');
    disk
}

#[test]
fn raw_image_and_flash_change_only_with_write_back() {
    let site = Site::new();
    let drives = format!("{VIRTIO},file=disk.img,format=raw {}", flash());
    let original = site.read("disk.img");
    let err = site.record("", &drives);
    assert!(err.contains("wrote to disk.img, but") && err.contains("wrote to variables, but"), "{err}");
    site.record("--write-back", &format!("{drives} -snapshot"));
    site.heddle(&format!("record qemu --write-back --repeat 2 -- {PC} {drives}")).expect(2);
    assert!(site.read("disk.img") == original && site.read("variables") == [0xff; CLUSTER]);

    let err = site.record("--write-back --name w", &drives);
    assert!(!err.contains("disk.img") && !err.contains("variables"), "{err}");
    assert!(site.read("disk.img") == written_disk());
    assert_eq!(site.read("variables")[..2], [b'F', 0xff]);
    let allocated = site.path("disk.img").metadata().unwrap().blocks() * 512;
    assert!(allocated < 3 * CLUSTER as u64, "the image takes {allocated} bytes");

    std::fs::write(site.path("disk.img"), &original).unwrap();
    site.heddle("replay w").expect(0);
    assert!(site.read("disk.img") == original);
}

#[test]
fn build_with_local_symbols_keeps_unflushed_writes() {
    let site = Site::new();
    let qemu =
        qemu_copy::with_local_symbols(root().join("target/qemu10/qemu-system-x86_64"), site.path("lto"));
    let line = format!("record qemu --write-back --prompt ready -- {PC} {VIRTIO},file=disk.img,format=raw");
    let mut command = site.heddle.command_with_qemu(&qemu);
    run(command.current_dir(&site.dir).args(line.split_whitespace()), b"x").expect(EXITED);
    assert!(site.read("disk.img") == written_disk());
}

#[test]
fn qcow2_image_keeps_its_backing_file_and_snapshots() {
    let site = Site::new();
    let original = site.read("disk.img");
    site.shell("qemu-img create -f qcow2 -F raw -b disk.img a,b.qcow2 && qemu-img snapshot -c old a,b.qcow2")
        .expect(0);
    site.record("--write-back", &format!("{VIRTIO},file=a,,b.qcow2"));
    let convert = "qemu-img convert a,b.qcow2 new.img && qemu-img convert -l old a,b.qcow2 old.img";
    site.shell(&format!("qemu-img check a,b.qcow2 && {convert}")).expect(0);
    assert!(site.read("new.img") == written_disk());
    assert!(site.read("old.img") == original && site.read("disk.img") == original);
}

#[test]
fn snapshot_name_is_not_taken_for_the_id_of_another_snapshot() {
    let site = Site::new();
    let steps = [
        "qemu-img convert -O qcow2 disk.img d.qcow2",
        "qemu-img snapshot -c 2 d.qcow2",
        "qemu-io -c 'write 0 512' d.qcow2",
        "qemu-img snapshot -c second d.qcow2",
        "qemu-img create -f qcow2 -F raw -b disk.img overlay.qcow2",
    ];
    site.shell(&steps.join(" && ")).expect(0);
    site.write_back("d.qcow2", Some("2"));
    site.shell("qemu-img compare -U d.qcow2 disk.img").expect(0);
}

#[test]
fn another_format_is_not_taken_for_raw() {
    let site = Site::new();
    let plan = |properties: &str, mode| {
        let drive = format!("file={},{properties}", site.path("other").display());
        let line = ["qemu-system-x86_64", "-display", "none", "-drive", drive.as_str()].map(String::from);
        record::plan(&line, record::PlanOptions { mode, ..Default::default() }).map(drop)
    };
    for format in ["vmdk", "vdi", "vpc", "qed"] {
        site.shell(&format!("qemu-img create -f {format} other 1M")).expect(0);
        for mode in [PlanMode::StandIn, PlanMode::Adaptive, PlanMode::Strict, PlanMode::ExistingLog] {
            let error = plan("if=virtio", mode).unwrap_err().to_string();
            assert!(error.contains("neither raw nor qcow2"), "{format}: {error}");
        }
    }
    plan("snapshot=on,format=raw", PlanMode::StandIn).unwrap();
}

#[test]
fn guest_can_write_to_a_partial_last_sector() {
    let site = Site::new();
    site.open("disk.img").set_len((1 << 20) + 100).unwrap();
    site.record("--write-back --name p", &format!("{VIRTIO},file=disk.img,format=raw"));
    assert!(site.read("disk.img") == written_disk()[..(1 << 20) + 512]);
    site.heddle("replay p").expect(0);
}

#[test]
fn image_is_locked_and_a_changed_image_is_left_alone() {
    let site = Site::new();
    let drives = format!("{VIRTIO},file=disk.img,format=raw");
    let recorder = site.start("--write-back --success-code 33 --name w", &drives);
    for other in ["qemu-img convert disk.img copy.img", &format!("echo quit | {PC} -serial none -S {drives}")]
    {
        let other = other.replace("-serial stdio", "-monitor stdio");
        assert!(site.shell(&other).expect(1).err.contains("lock"), "{other}");
    }
    let second = site.heddle(&format!("record qemu --write-back -- {PC} {drives}")).expect(1);
    assert!(second.err.contains("another process is using the image"), "{}", second.err);

    site.open("disk.img").write_all_at(b"changed", 3 * CLUSTER as u64).unwrap();
    site.open("disk.img").set_len(3 << 20).unwrap();
    let changed = site.read("disk.img");
    let err = finish(recorder, 1);
    assert!(site.read("disk.img") == changed);
    site.heddle("describe recording w").expect(0);
    let commands = err.lines().find_map(|line| line.split_once("to apply them, run: ")).expect(&err).1;
    site.shell(&format!("{commands} && rm {}", commands.rsplit(' ').next().unwrap())).expect(0);
    let mut expected = written_disk();
    expected.resize(3 << 20, 0);
    expected[3 * CLUSTER..][..7].copy_from_slice(b"changed");
    assert!(site.read("disk.img") == expected);
}

#[test]
fn killed_qemu_is_reported_to_have_lost_writes() {
    let site = Site::new();
    let recorder =
        site.start("--write-back", &format!("{VIRTIO},file=disk.img,format=raw {} -pidfile pid", flash()));
    site.shell("kill -KILL $(cat pid)").expect(0);
    let err = String::from_utf8(recorder.wait_with_output().stderr).unwrap();
    assert!(err.contains("disk.img may lack writes"), "{err}");
    assert_eq!(site.read("variables")[0], b'F');
}

#[test]
fn spans_of_a_guest_with_writable_flash_replay_from_their_snapshots() {
    let site = Site::new();
    let line =
        format!("record qemu --name f --until ready -- {PC} {VIRTIO},file=disk.img,format=raw {}", flash());
    let recorded = site.heddle(&format!("-o json {line}")).expect(0);
    site.heddle("index f --snapshots 1").expect(0);
    let replayed = site.heddle("replay f --spans 2 -o json").expect(0);
    assert_ne!(replayed.json()["spans"][1]["from"].as_u64().unwrap(), 0, "{}", replayed.err);
    let digest = replayed.json()["digest"].as_str().unwrap().to_string();
    assert!(recorded.out.contains(&digest) || recorded.err.contains(&digest), "{digest}");
}

/// QEMU 7.2 fails an assertion when it loads the state of this board's SD card.
#[test]
fn snapshot_that_qemu_cannot_load_is_replaced_by_power_on() {
    let site = Site::new();
    // The vector table, and a program that counts down from 100,000, prints "k" and waits.
    let image = b"\0\x20\0\x20\x09\0\0\0\x03\x48\x01\x38\xfd\xd1\x03\x49\x6b\x20\x08\x60\x30\xbf\xfd\xe7\xa0\x86\x01\0\0\xc0\0\x40";
    std::fs::write(site.path("m.bin"), image).unwrap();
    let qemu = "qemu-system-arm -machine lm3s6965evb -nographic -icount shift=6 -kernel m.bin";
    site.heddle(&format!("record qemu --name m --until k -- {qemu}")).expect(0);
    site.heddle("index m --snapshots 1").expect(0);
    let replayed = site.heddle("replay m --spans 2 -o json").expect(0);
    assert_eq!(replayed.json()["spans"][1]["from"] == 0, replayed.err.contains("again from power-on"));
    site.heddle("hunt m").expect(0);
    assert_eq!(Session::start(site.heddle.command(), "m", 200_000, &[]).startup["icount"], 200_000);
}

#[test]
fn backing_chain_is_shared_with_readers_and_locked_against_writers() {
    let site = Site::new();
    let steps = [
        "mkdir sub",
        "qemu-img create -f qcow2 -F raw -b ../disk.img sub/middle.qcow2",
        "qemu-img create -f qcow2 -F qcow2 -b sub/middle.qcow2 a.qcow2",
        "cp a.qcow2 b.qcow2",
    ];
    site.shell(&steps.join(" && ")).expect(0);
    let writes = ["-f raw disk.img", "sub/middle.qcow2", "a.qcow2", "b.qcow2"];
    let writes = writes.map(|image| format!("qemu-io -c 'write 1536k 512' {image}"));
    let assert_locked = |write: &String| assert!(site.shell(write).expect(1).err.contains("lock"), "{write}");

    let first = site.start("--write-back", &format!("{VIRTIO},file=a.qcow2"));
    writes[..3].iter().for_each(assert_locked);
    let second = site.start("", &format!("{VIRTIO},file=b.qcow2,snapshot=on"));
    finish(first, EXITED);
    site.shell("qemu-img convert a.qcow2 a.img && qemu-img convert b.qcow2 b.img").expect(0);
    assert!(site.read("a.img") == written_disk());
    [&writes[0], &writes[1], &writes[3]].into_iter().for_each(assert_locked);
    finish(second, EXITED);
    site.shell(&writes.join(" && ")).expect(0);

    let writer = site.start("--write-back", &format!("{VIRTIO},file=disk.img,format=raw"));
    let refused = site.heddle(&format!("record qemu -- {PC} {VIRTIO},file=a.qcow2"));
    assert!(refused.code != 0 && refused.err.contains("disk.img: another process has"), "{}", refused.err);
    finish(writer, EXITED);
}

#[test]
fn image_of_a_killed_stand_in_stays_locked_until_it_has_the_writes() {
    let site = Site::new();
    let harness = format!(
        "mkfifo console
        {PC} {VIRTIO},file=disk.img,format=raw > console &
        head -c 5 console && kill -KILL $!
        wait
        until qemu-img convert -f raw disk.img copy.img 2> error; do grep -q lock error || exit 1; done"
    );
    run(site.command("exec -- timeout 60 sh -c").arg(harness), b"").expect(0);
    assert!(site.read("copy.img") == written_disk());
}

#[test]
fn recovery_commands_do_not_corrupt_a_dirty_image() {
    let site = Site::new();
    let make = "qemu-img create -f qcow2 -o lazy_refcounts=on d.qcow2 4M
        qemu-io -c 'write -P 7 3M 1M' -c flush -c 'sigraise 9' d.qcow2; true";
    site.shell(make).expect(0);
    let recorder = site.start("--write-back --success-code 33", &format!("{VIRTIO},file=d.qcow2"));
    site.shell("touch d.qcow2").expect(0);
    let err = finish(recorder, 1);
    let commands = err.lines().find_map(|line| line.split_once("to apply them, run: ")).expect(&err).1;
    site.shell(&format!("{commands} && rm {}", commands.rsplit(' ').next().unwrap())).expect(0);
    site.shell("qemu-img check d.qcow2 && qemu-io -c 'read -P 7 3M 1M' -c 'read -P 87 512 512' d.qcow2")
        .expect(0);
}

#[test]
fn killing_a_guest_by_its_command_line_spares_its_writes() {
    let site = Site::new();
    for options in ["", "-daemonize"] {
        let name = format!("{:x}.img", rand::random::<u64>());
        let qemu = PC.replace("stdio", &format!("file:{name}.log"));
        let harness = format!(
            "cp disk.img {name}
            {qemu} {VIRTIO},file={name},format=raw {options} &
            until grep -qs ready {name}.log; do sleep 0.01; done
            pkill -9 -f file={name}"
        );
        run(&mut site.command("exec --strict -- sh"), harness.as_bytes()).expect(0);
        assert!(site.read(&name) == written_disk(), "{options}");
    }
}

/// Heddle does not see which device uses a drive that `-global` assigns.
#[test]
fn unknown_synchronous_device_does_not_hang() {
    let site = Site::new();
    boot_sector::write(site.dir.path());
    let line = "record qemu --timeout 60 -- qemu-system-x86_64 -nographic -no-reboot -nic none -device sdhci-pci \
                -device sd-card -global sd-card.drive=d -drive file=disk.img,format=raw,if=none,id=d";
    let output = site.heddle(line).expect(0);
    assert!(output.out.contains("disk: ok") && output.err.contains("may not replay"), "{}", output.err);
}

#[test]
fn guest_with_floppy_disks_replays_from_snapshots() {
    let site = Site::new();
    boot_sector::write(site.dir.path());
    site.shell("truncate -s 1440K a b").expect(0);
    let line = "record qemu --name c -- qemu-system-x86_64 -nographic -no-reboot -nic none -hda disk.img \
                -fda a -drive file=b,if=floppy,index=1,readonly=on";
    assert!(site.heddle(line).expect(0).out.contains("disk: ok"));
    site.heddle("index c --snapshots 1").expect(0);
    let replayed = site.heddle("replay c --spans 2 -o json").expect(0);
    assert_ne!(replayed.json()["spans"][1]["from"].as_u64().unwrap(), 0, "{}", replayed.err);
    assert!(replayed.json()["digest"].is_string());
}

#[test]
fn temporary_directory_may_have_a_space_and_a_comma() {
    let site = Site::new();
    std::fs::create_dir(site.path("a b,c")).unwrap();
    let mut command = site.command("exec --strict --verify -- sh -c");
    command
        .env("TMPDIR", site.path("a b,c"))
        .arg(format!("{PC} {VIRTIO},file=disk.img,format=raw; [ $? = {EXITED} ]"));
    run(&mut command, b"x").expect(0);
    assert!(site.read("disk.img") == written_disk());
}
