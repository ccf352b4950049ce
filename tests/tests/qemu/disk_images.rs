//! Tests large sparse disk images on both emulators.

use bytes::Bytes;
use heddle_node::builtin::record::{RecordRequest, record};
use heddle_node::control::console::{Console, Watermarks};
use heddle_node::files::disk_image::DiskImage;
use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{AsyncEvent, Body, Event};
use heddle_replay_engine::io::{self, RecordSink};
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::{BaseImage, MachineVersion, ReadImage};
use heddle_replay_engine::{AsyncQueue, Emulator, RecordControls, Snapshot, guest};
use heddle_tests::{CommandOutput, Embedded, Processes, boot_sector, pages, run};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use tokio::sync::mpsc;

const IMAGE_BYTES: u64 = 20 << 30;
const DATA_AT: u64 = 9 << 30;
const DATA_BYTES: u64 = 16 << 20;
const QEMU: &str = "qemu-system-x86_64 -M pc -m 16 -no-reboot -display none -nic none -serial stdio \
                    -drive file=disk.img,format=raw";
const BUILTIN: &str = "record builtin --kernel loom.elf --memory 16M --drive disk.img --max-instructions";
const POSITIONS: Positions =
    Positions { check_every: 1_000_000, digest_every: 1_000_000, snapshot_every: 0, snapshots_at: vec![] };

/// A directory with a large `disk.img`, which is also the temporary directory of its commands.
struct Workspace(TempDir);

impl Workspace {
    fn for_qemu() -> Workspace {
        let dir = TempDir::new().unwrap();
        boot_sector::write(dir.path());
        Workspace::grow(dir)
    }

    fn for_builtin() -> Workspace {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("loom.elf"), guest::LOOM_ELF).unwrap();
        fs::write(dir.path().join("disk.img"), guest::disk()).unwrap();
        Workspace::grow(dir)
    }

    fn grow(dir: TempDir) -> Workspace {
        let workspace = Workspace(dir);
        let data: Vec<Bytes> =
            pages(1, DATA_BYTES as usize / 4096).into_iter().map(|(_, page)| page).collect();
        workspace.disk().write_all_at(&data.concat(), DATA_AT).unwrap();
        workspace.disk().set_len(IMAGE_BYTES).unwrap();
        workspace
    }

    fn disk(&self) -> File {
        File::options().write(true).open(self.0.path().join("disk.img")).unwrap()
    }

    fn run(&self, mut command: Command, line: &str) -> CommandOutput {
        let dir = self.0.path();
        command.current_dir(dir).env("TMPDIR", dir);
        run(command.args(line.split_whitespace()), b"")
    }

    /// Runs a command, and returns the number of bytes that it read from files.
    fn bytes_read(&self, heddle: &Command, line: &str) -> u64 {
        // The shell's counters include those of the children that it has waited for.
        let mut shell = Command::new("sh");
        shell.args(["-c", r#""$@" >&2; cat /proc/$$/io"#, "sh"]);
        shell.arg(heddle.get_program()).args(heddle.get_args());
        let counters = self.run(shell, line).expect(0).out;
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    }

    fn has_image_copies(&self) -> bool {
        let mut entries = fs::read_dir(self.0.path()).unwrap();
        entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with("heddle-image-"))
    }
}

#[test]
fn large_qemu_disk_is_replayed_rerun_hunted_and_exported() {
    let heddle = Embedded::default();
    let other = Embedded::default();
    let workspace = Workspace::for_qemu();
    let run = |line: &str| workspace.run(heddle.command(), line);
    let recorded = run(&format!("record qemu --name large -- {QEMU}")).expect(0);
    assert!(recorded.out.contains("disk: ok"), "{}", recorded.out);
    run("index large --snapshots 2").expect(0);
    run("replay large --spans 3").expect(0);
    run("export large --to exported").expect(0);
    let exported = fs::read_dir(workspace.0.path().join("exported")).unwrap().next().unwrap().unwrap().path();
    assert!(exported.metadata().unwrap().len() < DATA_BYTES, "the export holds more than the data");
    workspace.run(other.command(), &format!("import {}", exported.display())).expect(0);
    workspace.run(other.command(), "replay large").expect(0);

    let identical = run("hunt large --with drive0=disk.img").expect(2);
    assert!(identical.err.contains("is identical"), "{}", identical.err);
    // Change the text that the boot sector prints.
    let mut sector = [0; 512];
    File::open(workspace.0.path().join("disk.img")).unwrap().read_exact_at(&mut sector, 0).unwrap();
    let at = sector.windows(3).position(|text| text == b"ok\n").unwrap();
    workspace.disk().write_all_at(b"OK", at as u64).unwrap();
    let hunted = run("hunt large --with drive0=disk.img -o json").expect(3).json();
    assert_eq!(hunted["finding"]["inputs"][0], format!("disk.img: 2 bytes differ, from offset {at}"));
    run("rerun large --with drive0=disk.img --until OK").expect(0);
    let rerun = run("replay large --console").expect(0);
    assert!(rerun.out.contains("disk: OK"), "{}", rerun.out);
    assert!(!workspace.has_image_copies());
}

#[test]
fn large_builtin_disk_is_replayed_in_spans_and_hunted() {
    let heddle = Embedded::default();
    let workspace = Workspace::for_builtin();
    let run = |line: &str| workspace.run(heddle.command(), line);
    // The guest spins until the host completes its first read, so no icount is sure to follow its first write. It
    // prints "round" after that write.
    let record = format!("{BUILTIN} 1000G --until round --name large --snapshot-every 10M -o json");
    let recorded = run(&record).expect(0).json();
    let replayed = run("replay large --spans 2 -o json").expect(0).json();
    assert_eq!(replayed["digest"], recorded["digest"]);
    let state = run("state large --at end --leaves -o json").expect(0).json();
    assert_ne!(
        state["leaves"]["disk-0"]["hash"].as_str().unwrap(),
        "0".repeat(64),
        "the guest wrote its disk"
    );
    run(&format!("{BUILTIN} 100000 --name short")).expect(8);
    // The guest never reads this part of its disk.
    workspace.disk().write_all_at(b"new", 15 << 30).unwrap();
    let hunted = run("hunt short --with drive0=disk.img -o json").expect(0).out;
    assert!(hunted.contains(&format!("disk.img: 3 bytes differ, from offset {}", 15u64 << 30)), "{hunted}");
    assert!(!workspace.has_image_copies());
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_image_is_read_only_if_the_store_lacks_it() {
    let p = Processes::start(1, 3000).await;
    let workspace = Workspace::for_builtin();
    let record = |name: &str| workspace.bytes_read(&p.command(), &format!("{BUILTIN} 1M --name {name}"));
    assert!(record("first") > DATA_BYTES);
    let read = record("second");
    assert!(read < DATA_BYTES / 4, "the second recording read {read} bytes");
    // The second recording owns the blocks too.
    p.heddle(&["delete", "recording", "first"]).await.expect(0);
    p.heddle(&["replay", "second"]).await.expect(0);
    // Another cluster lacks the blocks that the cached description lists.
    let other = Embedded::default();
    workspace.run(other.command(), &format!("{BUILTIN} 1M --name third")).expect(8);
    workspace.run(other.command(), "replay third").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_guest_sees_the_stored_image_after_its_file_is_overwritten() {
    let p = Processes::start(1, 3000).await;
    let workspace = Workspace::for_builtin();
    let request = request(workspace.0.path());
    // The guest prints "round" after it has read its disk.
    let (stop_sender, stop) = mpsc::unbounded_channel();
    let mut printed = String::new();
    let output = move |bytes: &[u8]| {
        printed.push_str(&String::from_utf8_lossy(bytes));
        if printed.contains("round") {
            // The send fails only if the recording has already ended.
            let _ = stop_sender.send(0);
        }
    };
    let console = Console { input: mpsc::channel(1).1, output: Box::new(output), stop };
    let mut overwrite = |_| workspace.disk().write_all_at(&vec![7; 1 << 20], 0).unwrap();
    let recorded =
        record(&p.client.store, None, request, console, Watermarks::default(), &mut overwrite).await.unwrap();
    let chunks = p.client.store.read(recorded.id, 0, 0).await.unwrap();
    let mut events = chunks.iter().flat_map(|chunk| chunk.events().unwrap());
    let has_read_disk = events.any(|event| matches!(event.body, Body::Async(AsyncEvent::Block { .. })));
    assert!(has_read_disk, "the guest must have read its disk");
    p.heddle(&["replay", "overwritten"]).await.expect(0);
}

fn request(dir: &Path) -> RecordRequest {
    RecordRequest {
        name: Some("overwritten".into()),
        labels: Default::default(),
        harts: 1,
        memory_bytes: 16 << 20,
        shift: 3,
        sleep: Sleep::Off,
        bios: None,
        kernel: Some(("loom.elf".into(), Bytes::from_static(guest::LOOM_ELF))),
        initrd: None,
        dtb: None,
        seed: None,
        append: String::new(),
        drives: vec![("disk.img".into(), DiskImage::open(&dir.join("disk.img")).unwrap())],
        machine: MachineVersion::NEWEST,
        netdev: None,
        has_rng: false,
        has_virtio_console: false,
        positions: POSITIONS,
        is_preallocated: false,
        keep_last: None,
        controls: RecordControls::default(),
        outbox_dir: dir.into(),
        outbox_bytes: 1 << 20,
    }
}

struct Unreadable;

impl ReadImage for Unreadable {
    fn read_at(&self, _: u64, _: &mut [u8]) -> std::io::Result<()> {
        Err(std::io::Error::other("the medium is gone"))
    }
}

struct Events(std::sync::mpsc::Sender<Event>);

impl RecordSink for Events {
    fn events(&mut self, events: Vec<Event>) {
        events.into_iter().for_each(|event| self.0.send(event).unwrap());
    }

    fn snapshot(&mut self, _: Snapshot) {}

    fn console(&mut self, _: &[u8]) {}

    fn is_full(&self) -> bool {
        false
    }
}

#[test]
fn unreadable_image_ends_the_recording_with_an_error() {
    let images = Images { drives: vec![BaseImage::new(1 << 20, Unreadable)], ..guest::images() };
    let machine = loader::build(MachineVersion::NEWEST, &guest::spec(), &images).unwrap();
    let queue = AsyncQueue::default();
    let (sender, events) = std::sync::mpsc::channel();
    let emulator = Emulator::record(machine, POSITIONS, Sleep::Off, queue.clone());
    let error = io::record(emulator, queue, Box::new(Events(sender)), |_| {}).err();
    assert_eq!(error.as_deref(), Some("cannot read the image of disk 0: the medium is gone"));
    let last = events.try_iter().last().unwrap();
    assert!(matches!(last.body, Body::Async(_)), "the log must end with the failed request: {last:?}");
}
