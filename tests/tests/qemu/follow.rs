//! Tests verifying a recording while it grows, on both emulators, and replays that the host disturbs.

use bytes::Bytes;
use heddle_node::backend::{Emulators, Recording, TaskContext};
use heddle_node::control::{Control, Replayed};
use heddle_node::error::Inconclusive;
use heddle_node::transfer::container::blocks_of;
use heddle_node::verify::follow;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{
    Body, Chunk, DivergenceKind, Event, Hash, Manifest, QemuEvent, RecordingId, SnapshotPlace, Verdict,
};
use heddle_store::log::read_all;
use heddle_tests::{Child, Processes, append, chunks, multiboot, new_id, run, until};
use rustix::process::{Pid, Signal, kill_process};
use std::error::Error;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a PC guest that prints `count` dots, with a delay loop before each, and then resets the machine.
fn dots(count: u32) -> String {
    format!(
        ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov ${count},%ebx\n\
         1: mov $100000,%ecx\n2: dec %ecx\njnz 2b\nmov $0x3f8,%dx\nmov $0x2e,%al\nout %al,%dx\n\
         dec %ebx\njnz 1b\nmov $0xfe,%al\nout %al,$0x64\n3: hlt\njmp 3b\n"
    )
}

/// Returns the command line that records `k.elf` with `memory_mib` of RAM.
fn record_qemu(memory_mib: u32) -> String {
    format!(
        "record qemu --name guest --snapshot-every 30M -- qemu-system-x86_64 -M pc -m {memory_mib} -no-reboot \
         -display none -nic none -serial stdio -kernel k.elf -icount shift=5"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn follows_a_running_builtin_guest() {
    let dir = tempfile::tempdir().unwrap();
    // This program increments a register forever.
    std::fs::write(dir.path().join("loop.bin"), hex::decode("130515006ff0dfff").unwrap()).unwrap();
    follow_running_guest(dir.path(), "record builtin --name guest --memory 16M --bios loop.bin").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follows_a_running_qemu_guest() {
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), &dots(u32::MAX));
    follow_running_guest(dir.path(), &record_qemu(16)).await;
}

/// Records an endless guest until the replay has passed a snapshot, and then stops the guest.
async fn follow_running_guest(dir: &Path, record: &str) {
    let processes = Processes::start(0, 60_000).await;
    let mut command = processes.command();
    command.current_dir(dir).args(record.split_whitespace()).stdin(Stdio::null()).stdout(Stdio::null());
    let mut recorder = Child::spawn(&mut command);
    let id = RecordingId::from_slice(&processes.committed("guest", 0).await.recording).unwrap();
    let follower = Follower::start(&processes, id).await;
    follower.wait_for_icount(60_000_000).await;
    assert_eq!(processes.client.store.get(id).await.unwrap().state, "recording");
    recorder.signal(Signal::TERM);

    let followed = follower.verdict().await;
    recorder.wait();
    assert!(followed.is_match() && followed.digest.is_some(), "{followed:?}");
    let recording = open(&processes, id).await;
    assert_same(followed, &verdict(recording.replay(None, Control::default()).await.unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn judges_growing_builtin_logs() {
    let dir = tempfile::tempdir().unwrap();
    let original = Original::record(dir.path(), "record builtin --name guest --snapshot-every 0").await;
    original.check_endings().await;

    // The divergence is reported although the recording is never sealed.
    let mut events = original.events.clone();
    let at = events.iter().rposition(|event| matches!(event.body, Body::Check { .. })).unwrap();
    let Body::Check { value, .. } = &mut events[at].body else { unreachable!() };
    *value ^= 1;
    let (copy, follower) = original.follow_first_half(&events).await;
    copy.append_second_half().await;
    let verdict = follower.verdict().await;
    let divergence = verdict.divergence().unwrap();
    assert_eq!((divergence.kind, divergence.position.event), (DivergenceKind::State, at as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn judges_growing_qemu_logs() {
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), &dots(300));
    let original = Original::record(dir.path(), &record_qemu(16)).await;
    original.check_endings().await;

    // The guest never accepts this interrupt, so QEMU stalls. The recording is never sealed.
    let mut events = original.events.clone();
    let is_dot = |at: &usize| matches!(events[*at].body, Body::Qemu(QemuEvent::CharWrite { .. }));
    let dot = (0..events.len()).rev().filter(is_dot).nth(50).unwrap();
    events.insert(dot + 1, Event { body: Body::Qemu(QemuEvent::Interrupt), ..events[dot].clone() });
    let (copy, follower) = original.follow_first_half(&events).await;
    copy.append_second_half().await;
    let verdict = follower.verdict().await;
    let divergence = verdict.divergence().unwrap();
    assert_eq!((divergence.kind, divergence.position.event), (DivergenceKind::Stall, dot as u64 + 1));
    assert_eq!(
        (divergence.last_good.icount, divergence.last_good.event),
        (events[dot].icount, dot as u64 + 1)
    );

    // The final digest is checked too.
    let (mut copy, follower) = original.follow_first_half(&original.events).await;
    let earlier = copy.snapshots[0].clone();
    let last = copy.snapshots.last_mut().unwrap();
    last.root = earlier.root;
    last.digest = earlier.digest;
    copy.append_second_half().await;
    copy.seal().await;
    assert_eq!(follower.verdict().await.divergence().unwrap().kind, DivergenceKind::State);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_or_killed_qemu_does_not_diverge() {
    // No other test uses this memory size, so it identifies the QEMU process.
    const MEMORY_MIB: u32 = 19;
    let dir = tempfile::tempdir().unwrap();
    multiboot(dir.path(), &dots(300));
    let original = Original::record(dir.path(), &record_qemu(MEMORY_MIB)).await;

    let (copy, follower) = original.follow_first_half(&original.events).await;
    let qemu = find_qemu(MEMORY_MIB);
    kill_process(qemu, Signal::STOP).unwrap();
    copy.append_second_half().await;
    copy.seal().await;
    // The length of the pause is the subject of this test.
    tokio::time::sleep(STALL_TIMEOUT * 2).await;
    assert!(!follower.task.is_finished());
    kill_process(qemu, Signal::CONT).unwrap();
    let verdict = follower.verdict().await;
    assert!(verdict.is_match(), "{verdict:?}");

    let (_copy, follower) = original.follow_first_half(&original.events).await;
    kill_process(find_qemu(MEMORY_MIB), Signal::KILL).unwrap();
    let error = follower.error().await;
    assert!(error.is::<Inconclusive>(), "{error}");
}

/// Returns the QEMU with this much RAM that this process has started.
fn find_qemu(memory_mib: u32) -> Pid {
    let mut pids = std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| {
        let read = |name| std::fs::read_to_string(entry.path().join(name)).ok();
        let is_child = read("status")?.contains(&format!("PPid:\t{}\n", std::process::id()));
        let is_wanted = is_child && read("cmdline")?.contains(&format!("\0-m\0{memory_mib}\0"));
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| is_wanted)
    });
    pids.next().unwrap()
}

async fn open(processes: &Processes, id: RecordingId) -> Recording {
    let client = &processes.client;
    let emulators = Emulators::Local { qemu_programs: vec![] };
    let address = client.file.coordinator.clone();
    let context = TaskContext::new(client.store.clone(), client.coordinator.clone(), address, emulators);
    Recording::open(&context, id).await.unwrap()
}

fn verdict(replayed: Replayed) -> Verdict {
    let TaskResult::Replay(verdict) = replayed.result else { panic!("the result is not a verdict") };
    verdict
}

/// Asserts that following gave the verdict of an ordinary replay. QEMU may have handled a few more events, which
/// are the clock reads of snapshots that were stored late.
fn assert_same(followed: Verdict, whole: &Verdict) {
    assert!(followed.events >= whole.events && followed.role_checked >= whole.role_checked, "{followed:?}");
    assert_eq!(&Verdict { events: whole.events, role_checked: whole.role_checked, ..followed }, whole);
}

/// A running call of [`follow`].
struct Follower {
    control: Control,
    task: JoinHandle<Result<Verdict, Box<dyn Error + Send + Sync>>>,
}

impl Follower {
    async fn start(processes: &Processes, id: RecordingId) -> Follower {
        let control = Control { stall_timeout: Some(STALL_TIMEOUT), ..Control::default() };
        let recording = open(processes, id).await;
        let own = control.clone();
        let task = tokio::spawn(async move {
            follow(&recording, own).await.map(verdict).map_err(|error| {
                match error.downcast::<Inconclusive>() {
                    Ok(inconclusive) => inconclusive.into(),
                    Err(error) => format!("{error:#}").into(),
                }
            })
        });
        Follower { control, task }
    }

    async fn wait_for_icount(&self, icount: u64) {
        let has_reached = || self.control.progress.load(Ordering::Relaxed) >= icount;
        until("the replay to advance", async || (has_reached() || self.task.is_finished()).then_some(()))
            .await;
    }

    async fn result(self) -> Result<Verdict, Box<dyn Error + Send + Sync>> {
        tokio::time::timeout(Duration::from_secs(120), self.task)
            .await
            .expect("the replay did not end")
            .unwrap()
    }

    async fn verdict(self) -> Verdict {
        self.result().await.unwrap()
    }

    async fn error(self) -> Box<dyn Error + Send + Sync> {
        self.result().await.unwrap_err()
    }
}

/// A sealed recording, from which the tests make copies that grow when they say so.
struct Original {
    processes: Processes,
    recording: Recording,
    events: Vec<Event>,
    /// The blocks of the guest's files and of the snapshots.
    blocks: Vec<(Hash, Bytes)>,
}

impl Original {
    async fn record(dir: &Path, record: &str) -> Original {
        let processes = Processes::start(0, 3_600_000).await;
        run(processes.command().current_dir(dir).args(record.split_whitespace()), b"").expect(0);
        let id = RecordingId::from_slice(&processes.row("guest").await.unwrap().recording).unwrap();
        let events = read_all(&processes.client.store, id).await.unwrap();
        let recording = open(&processes, id).await;
        let places: Vec<SnapshotPlace> =
            recording.row.snapshots.iter().map(|row| row.try_into().unwrap()).collect();
        let mut cache = recording.context.blocks.reading(id);
        let hashes = tokio::task::block_in_place(|| {
            blocks_of(&recording.manifest, &places, vec![], &mut cache).unwrap()
        });
        let blocks = processes.client.store.reading(id).get_blocks(&hashes).await.unwrap();
        Original { processes, recording, events, blocks: hashes.into_iter().zip(blocks).collect() }
    }

    /// Stores the first half of `events` as an open recording, and follows it until the replay has advanced.
    async fn follow_first_half(&self, events: &[Event]) -> (Growing<'_>, Follower) {
        let store = &self.processes.client.store;
        let id = new_id();
        let manifest = Manifest { id, name: "copy".into(), ..self.recording.manifest.clone() };
        let epoch = store.open(id, b"copy", &manifest.encode(), false).await.unwrap().epoch;
        store.put_blocks(id, self.blocks.clone()).await.unwrap();
        let mut first_half = chunks(id, events, events.len() / 50);
        let second_half = first_half.split_off(first_half.len() / 2);
        append(store, epoch, &first_half).await.unwrap();
        let follower = Follower::start(&self.processes, id).await;
        follower.wait_for_icount(1).await;
        assert!(!follower.task.is_finished(), "{:?}", follower.result().await);
        let snapshots = self.recording.row.snapshots.clone();
        (Growing { processes: &self.processes, id, epoch, second_half, snapshots }, follower)
    }

    /// Checks each way in which following an unmodified log can end.
    async fn check_endings(&self) {
        let whole = Follower::start(&self.processes, self.recording.manifest.id).await.verdict().await;
        assert!(whole.is_match(), "{whole:?}");

        // Waiting for the recorder is not a stall. All snapshots are stored after their events were replayed.
        let (copy, follower) = self.follow_first_half(&self.events).await;
        tokio::time::sleep(STALL_TIMEOUT * 3 / 2).await;
        copy.append_second_half().await;
        follower.wait_for_icount(whole.instructions / 10 * 9).await;
        copy.seal().await;
        assert_same(follower.verdict().await, &whole);

        let (copy, follower) = self.follow_first_half(&self.events).await;
        copy.truncate().await;
        let cut = follower.verdict().await;
        let row = self.processes.client.store.get(copy.id).await.unwrap();
        assert!(cut.is_match() && cut.to.event == row.committed_events, "{cut:?}");

        let (copy, follower) = self.follow_first_half(&self.events).await;
        follower.control.cancel.store(true, Ordering::Relaxed);
        assert_eq!(follower.error().await.to_string(), "the task was cancelled");

        let recording = open(&self.processes, copy.id).await;
        copy.truncate().await;
        self.processes.client.store.delete(copy.id).await.unwrap();
        let error = follow(&recording, Control::default()).await.err().unwrap();
        assert!(error.to_string().ends_with("it was deleted"), "{error:#}");
    }
}

/// An open recording that holds the first half of a log.
struct Growing<'a> {
    processes: &'a Processes,
    id: RecordingId,
    epoch: u64,
    second_half: Vec<Chunk>,
    snapshots: Vec<heddle_proto::v1::SnapshotRow>,
}

impl Growing<'_> {
    async fn append_second_half(&self) {
        append(&self.processes.client.store, self.epoch, &self.second_half).await.unwrap();
    }

    /// Adds the snapshots and seals the recording. The second half must have been appended.
    async fn seal(&self) {
        let store = &self.processes.client.store;
        let last = self.second_half.last().unwrap();
        for snapshot in &self.snapshots {
            store.add_snapshot(self.id, self.epoch, snapshot.clone()).await.unwrap();
        }
        store.seal(self.id, self.epoch, last.header.end_event(), last.id(), false).await.unwrap();
    }

    /// Seals the recording after its first half, as if the recorder had been lost.
    async fn truncate(&self) {
        let next = &self.second_half[0].header;
        self.processes
            .client
            .store
            .seal(self.id, self.epoch, next.first_event, next.previous, true)
            .await
            .unwrap();
    }
}
