//! Records real QEMU on a cluster, replays it in spans, and hunts divergences.
//!
//! The guests are Debian's Linux, which `tests/linux-guest` builds, and the self-test guests of `heddle
//! doctor`.

mod modified_recordings;
mod modules;
mod other_builds;
mod tap;

use heddle_proto::{Body, CheckpointKind, ClockKind, EmulatorSpec, Event, Manifest, QemuEvent, Role, v1};
use heddle_qemu::log::{Decoder, Dialect, HEADER_BYTES, Located, encode};
use heddle_qemu::roles::{infer_role, is_pinned};
use heddle_replay_engine::guest;
use heddle_tests::{
    Child, CommandOutput, Embedded, Processes, boot_options, copy, count, packaged, qemu_path, root, run,
    surface, until,
};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const X86: &str = "qemu-system-x86_64";
const RISCV: &str = "qemu-system-riscv64";

/// A directory with the guests' files.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("tick.elf"), guest::TICK_ELF).unwrap();
        std::fs::write(dir.path().join("tick-riscv.elf"), guest::TICK_RISCV_ELF).unwrap();
        std::fs::write(dir.path().join("disk.img"), vec![7u8; 4 << 20]).unwrap();
        Files(dir)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn tick(&self) -> Vec<String> {
        let line = format!("{X86} -M pc -m 16 -nographic -nic none -kernel {}", self.path("tick.elf"));
        line.split(' ').map(String::from).collect()
    }
}

fn linux(files: &Files, append: &str) -> Vec<String> {
    let guests = root().join("target/guests");
    assert!(guests.join("initrd").exists(), "the Linux guest is missing: run tests/linux-guest");
    let mut line: Vec<String> =
        [X86, "-M", "pc", "-m", "256", "-nographic", "-nic", "none"].map(String::from).into();
    let disk = format!("file={},if=virtio,format=raw", files.path("disk.img"));
    let kernel = guests.join("vmlinuz");
    let initrd = guests.join("initrd");
    for part in ["-kernel", kernel.to_str().unwrap(), "-initrd", initrd.to_str().unwrap(), "-drive", &disk] {
        line.push(part.into());
    }
    line.extend(["-append".into(), format!("console=ttyS0 panic=-1 {append}")]);
    line
}

/// Returns a `heddle record qemu` command.
fn recorder(p: &Processes, name: &str, options: &[&str], line: &[String]) -> Command {
    let mut command = p.command();
    command.args(["record", "qemu", "--name", name]).args(options).arg("--").args(line);
    command
}

async fn record(
    p: &Processes,
    name: &str,
    options: &[&str],
    line: &[String],
    typed: &'static [u8],
) -> CommandOutput {
    let mut command = recorder(p, name, options, line);
    tokio::task::spawn_blocking(move || run(&mut command, typed)).await.unwrap()
}

async fn replay(p: &Processes, name: &str, more: &[&str]) -> Value {
    let output = p.heddle(&[&["replay", name, "--timeout", "120", "-o", "json"], more].concat()).await;
    assert!([0, 3].contains(&output.code), "{} {}", output.out, output.err);
    output.json()
}

async fn events_of(p: &Processes, name: &str) -> Vec<Event> {
    let row = p.row(name).await.unwrap();
    let id = Manifest::decode(&row.manifest).unwrap().id;
    heddle_store::log::read_all(&p.client.store, id).await.unwrap()
}

/// Returns the ids of the QEMU processes whose parent has `cluster_dir` in its command line.
fn qemu_pids(cluster_dir: &str) -> Vec<u32> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return vec![] };
    let ids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    ids.filter(|id| {
        let line = std::fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        line.split('\0').next().is_some_and(|program| program.contains("qemu-system"))
    })
    .filter(|id| {
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        let parent = stat
            .rsplit(')')
            .next()
            .and_then(|rest| rest.split_whitespace().nth(1))
            .unwrap_or("0")
            .to_string();
        let line = std::fs::read(format!("/proc/{parent}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(cluster_dir)
    })
    .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn linux_with_typed_input_and_disk_replays_whole_and_in_spans() {
    let p = Processes::start(2, 10_000).await;
    let files = Files::new();
    let options = ["--snapshot-every", "100000000", "--prompt", "type a line"];
    let line = linux(&files, &format!("quiet {}", boot_options()));
    let output = record(&p, "linux", &options, &line, b"hello\n").await.expect(0);
    for part in ["guest: block 3", "guest: you typed hello", "guest: done"] {
        assert!(output.out.contains(part), "{part}: {}", output.out);
    }
    let row = p.row("linux").await.unwrap();
    assert!(row.state == "sealed" && row.snapshots.len() >= 4, "{} snapshots", row.snapshots.len());

    let whole = p.heddle(&["replay", "linux", "--console"]).await.expect(0);
    assert!(whole.out == output.out, "the replay printed different console output");

    let spans = replay(&p, "linux", &["--spans", "4"]).await;
    assert_eq!(spans["verdict"], "match", "{spans}");
    assert_eq!(spans["role_mismatches"], 0);
    assert!(spans["role_checked"].as_u64().unwrap() > 10_000, "{spans}");
    let span_rows = spans["spans"].as_array().unwrap();
    let nodes: BTreeSet<&str> = span_rows.iter().map(|span| span["node"].as_str().unwrap()).collect();
    assert!(span_rows.len() >= 3 && nodes.len() == 2, "{spans}");
    assert!(span_rows.iter().all(|span| span["digest"].is_string()), "{spans}");
    let roles = &spans["checkpoints"];
    assert!(
        roles["ClockWarpAccount"]["vcpu"].as_u64() > Some(0)
            && roles["ClockWarpAccount"]["iothread"].is_null()
    );

    if count(0, 1) == 1 {
        check_hunt_with_changed_initrd(&p, &files).await;
    }
    assert_eq!(qemu_pids(&p.cluster.dir().display().to_string()), Vec::<u32>::new());
}

/// Checks that a hunt with a modified initrd finds the first instruction that the change affects, and lists
/// the changed file. The hunt boots the guest many times.
async fn check_hunt_with_changed_initrd(p: &Processes, files: &Files) {
    let initrd = root().join("target/guests/initrd");
    let mut bytes = std::fs::read(&initrd).unwrap();
    let at = bytes.windows(9).position(|part| part == b"guest: up").unwrap();
    bytes[at + 7] = b'U';
    let changed = files.0.path().join("initrd");
    std::fs::write(&changed, bytes).unwrap();
    let with = format!("initrd={}", changed.display());
    let hunted = p.heddle(&["hunt", "linux", "--with", &with, "--timeout", "560", "-o", "json"]).await;
    let report = hunted.expect(3).json();
    let inputs = report["finding"]["inputs"].as_array().unwrap();
    assert!(inputs[0].as_str().unwrap().starts_with("initrd: 1 bytes differ"), "{report}");
    assert!(inputs.len() > 1, "the pages that hold the changed byte are listed: {report}");
    assert!(report["finding"]["icount"].as_u64() > Some(1_000_000), "{report}");
    assert!(!report["finding"]["instruction"].as_str().unwrap().is_empty(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_prefix_replays_after_qemu_or_recorder_is_killed() {
    let p = Processes::start(1, 1500).await;
    let files = Files::new();
    let dir = p.cluster.dir().display().to_string();
    // If QEMU is killed, the recorder stores the events that QEMU had logged.
    let mut child = recorder(&p, "killed", &[], &linux(&files, "quiet"));
    let mut child = Child::spawn(child.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()));
    p.committed("killed", 60_000_000).await;
    for id in qemu_pids(&dir) {
        assert!(Child::spawn(Command::new("kill").args(["-9", &id.to_string()])).wait().success());
    }
    let status = tokio::task::spawn_blocking(move || child.wait()).await.unwrap();
    assert_eq!(status.code(), Some(128 + 9));
    let row = p.row("killed").await.unwrap();
    assert_eq!(row.state, "cut");
    let value = replay(&p, "killed", &[]).await;
    assert_eq!(value["verdict"], "match", "{value}");
    assert_eq!(value["instructions"].as_u64(), Some(row.committed_icount));

    // If the recorder is killed, QEMU exits too, and the next recorder recovers the outbox.
    let mut child = recorder(&p, "left", &[], &linux(&files, "quiet"));
    let mut child = Child::spawn(child.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()));
    p.committed("left", 60_000_000).await;
    child.kill();
    until("QEMU to die with its node", async || qemu_pids(&dir).is_empty().then_some(())).await;
    let output = record(&p, "next", &[], &files.tick(), b"").await.expect(0);
    assert!(output.err.contains("sealed as truncated") || output.err.contains("is kept"), "{}", output.err);
    until("the recording to be truncated", async || p.row("left").await.filter(|row| row.state == "cut"))
        .await;
    let value = replay(&p, "left", &[]).await;
    assert_eq!(value["verdict"], "match", "{value}");
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_without_events_is_verified_by_instruction_count() {
    let p = Processes::start(1, 10_000).await;
    let files = Files::new();
    let source = files.path("still.S");
    let image = files.path("still.elf");
    let program = ".globl _start\n_start: li t0, 40000000\n1: addi t0, t0, -1\n bnez t0, 1b\n li t0, 0x100000\n li t1, 0x5555\n sw t1, 0(t0)\n2: j 2b\n";
    std::fs::write(&source, program).unwrap();
    let built = Child::spawn(Command::new("riscv64-unknown-elf-gcc").args([
        "-march=rv64i",
        "-mabi=lp64",
        "-nostdlib",
        "-static",
        "-Wl,-Ttext=0x80000000",
        "-o",
        &image,
        &source,
    ]))
    .wait();
    assert!(built.success());
    let line = format!("{RISCV} -M virt -m 16 -nographic -bios none -kernel {image}");
    let line: Vec<String> = line.split(' ').map(String::from).collect();
    let output = record(&p, "still", &["-o", "json"], &line, b"").await.expect(0).json();
    assert!(output["instructions"].as_u64() > Some(80_000_000), "{output}");
    let value = replay(&p, "still", &[]).await;
    assert_eq!(value["verdict"], "match", "{value}");
    // The replay executes everything except the final store, which makes QEMU exit.
    let all = output["instructions"].as_u64().unwrap();
    assert!((all - 2..=all).contains(&value["instructions"].as_u64().unwrap()), "{value} {output}");
    // A RISC-V guest that has events also replays to a match, with the same console output.
    let line =
        format!("{RISCV} -M virt -m 16 -nographic -bios none -kernel {}", files.path("tick-riscv.elf"));
    let line: Vec<String> = line.split(' ').map(String::from).collect();
    let output = record(&p, "rv", &[], &line, b"").await.expect(0);
    let value = replay(&p, "rv", &[]).await;
    assert_eq!(
        (value["verdict"].as_str(), value["role_mismatches"].as_u64()),
        (Some("match"), Some(0)),
        "{value}"
    );
    let again = p.heddle(&["replay", "rv", "--console"]).await.expect(0);
    assert!(again.out == output.out && output.out.contains("tick: done"), "{} {}", again.out, output.out);
}

#[tokio::test(flavor = "multi_thread")]
async fn u_boot_on_riscv64_with_typed_input_and_a_reset() {
    let p = Processes::start(1, 10_000).await;
    let line = format!(
        "{RISCV} -M virt -m 128 -nographic -nic none -bios {} -kernel {}",
        packaged("/usr/lib/riscv64-linux-gnu/opensbi/generic/fw_jump.elf"),
        packaged("/usr/lib/u-boot/qemu-riscv64_smode/u-boot.bin")
    );
    let line: Vec<String> = line.split(' ').map(String::from).collect();
    // This input is longer than a UART's FIFO.
    let typed = b"echo 0123456789abcdefghijklmnopqrstuvwxyz\nreset\nversion\npoweroff\n";
    for run in 0..count(1, 10) {
        let name = format!("uboot-{run}");
        let output = record(&p, &name, &["--prompt", "=> "], &line, typed).await.expect(0);
        assert!(output.out.contains("\n0123456789abcdefghijklmnopqrstuvwxyz"), "{}", output.out);
        assert!(
            output.out.matches("OpenSBI v").count() == 2 && output.out.contains("U-Boot 20"),
            "{}",
            output.out
        );
        let whole = p.heddle(&["replay", &name, "--console"]).await.expect(0);
        assert!(whole.out == output.out, "the replay printed different console output");
        let value = replay(&p, &name, &[]).await;
        assert_eq!((&value["verdict"], &value["role_mismatches"]), (&"match".into(), &0.into()), "{value}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_10_replays_whole_in_spans_and_indexed() {
    check_newer_qemu(10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_11_replays_whole_in_spans_and_indexed() {
    check_newer_qemu(11).await;
}

/// Tests a newer QEMU. `./test` unpacks it under `target/`, with a wrapper script that sets its
/// firmware directory.
async fn check_newer_qemu(version: u32) {
    heddle_tests::only_if_full!();
    let program = root().join(format!("target/qemu{version}")).join(X86);
    let p = Processes::with_qemu(2, 10_000, vec![program.clone()]).await;
    let files = Files::new();
    let mut line = linux(&files, "quiet");
    line[0] = program.display().to_string();
    let options = ["--snapshot-every", "150000000", "--prompt", "type a line"];
    let output = record(&p, "newer", &options, &line, b"hello\n").await.expect(0);
    let manifest = Manifest::decode(&p.row("newer").await.unwrap().manifest).unwrap();
    assert!(manifest.qemu().unwrap().version.starts_with(&format!("{version}.")), "{}", manifest.build);
    assert!(p.row("newer").await.unwrap().snapshots.len() >= 4);
    let whole = p.heddle(&["replay", "newer", "--console", "--qemu", &line[0]]).await.expect(0);
    assert!(whole.out == output.out, "the replay printed different console output");
    let value = replay(&p, "newer", &["--spans", "4"]).await;
    assert_eq!((&value["verdict"], &value["role_mismatches"]), (&"match".into(), &0.into()), "{value}");
    assert!(value["spans"].as_array().unwrap().iter().all(|span| span["digest"].is_string()), "{value}");
    // A span that diverges when replayed from its snapshot is replayed again from power-on, and its `from`
    // field is then 0.
    let is_split =
        |value: &Value| value["spans"].as_array().unwrap()[1..].iter().all(|span| span["from"] != 0);
    assert!(is_split(&value), "{value}");
    p.heddle(&["index", "newer", "--snapshots", "3"]).await.expect(0);
    let value = replay(&p, "newer", &["--spans", "8"]).await;
    assert!(is_split(&value), "{value}");
    assert_eq!((&value["verdict"], &value["role_mismatches"]), (&"match".into(), &0.into()), "{value}");
}

/// Uses a set-group-ID copy of QEMU. As with a static binary, the dynamic linker does not preload the tap
/// (the library that observes QEMU's threads) into it.
#[tokio::test(flavor = "multi_thread")]
async fn roles_can_be_inferred_without_the_tap() {
    use std::os::unix::fs::PermissionsExt;
    let files = Files::new();
    let program = files.0.path().join("qemu-system-riscv64");
    std::fs::copy(qemu_path("riscv64"), &program).unwrap();
    std::os::unix::fs::chown(&program, None, Some(1)).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o2755)).unwrap();
    let p = Processes::with_qemu(1, 10_000, vec![program.clone()]).await;
    let line = format!(
        "{} -M virt -m 16 -nographic -bios none -kernel {}",
        program.display(),
        files.path("tick-riscv.elf")
    );
    let line: Vec<String> = line.split(' ').map(String::from).collect();
    let refused = record(&p, "refused", &[], &line, b"").await.expect(6);
    assert!(refused.err.contains("--roles infer"), "{}", refused.err);
    // Stop the guest early, because its own exit makes QEMU quit before the final state can be captured.
    record(&p, "rule", &["--roles", "by-rule", "--until", "..."], &line, b"").await.expect(0);
    let value = replay(&p, "rule", &[]).await;
    assert_eq!((&value["verdict"], &value["role_checked"]), (&"match".into(), &0.into()), "{value}");
    assert!(value["spans"][0]["digest"].is_string(), "{value}");
    let early = record(&p, "early", &["--roles", "by-rule", "--snapshot-every", "1000000"], &line, b"").await;
    assert!(early.expect(1).err.contains("heddle index"));
    let events = events_of(&p, "rule").await;
    assert!(events.len() > 100, "{} events", events.len());
    for pair in events.windows(2) {
        assert_eq!(pair[1].role, infer_role(Some(&pair[0]), &pair[1].body), "{}", pair[1]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn index_debug_plot_and_doctor_work_on_qemu() {
    let p = Processes::start(2, 10_000).await;
    let files = Files::new();
    record(&p, "tick", &["--label", "suite=tick"], &files.tick(), b"").await.expect(0);
    let value = p.heddle(&["index", "tick", "--snapshots", "3", "-o", "json"]).await.expect(0).json();
    assert_eq!(value["snapshots"].as_array().unwrap().len(), 3, "{value}");
    let spans = replay(&p, "tick", &["--spans", "4"]).await;
    assert_eq!(
        (spans["verdict"].as_str(), spans["spans"].as_array().unwrap().len()),
        (Some("match"), 4),
        "{spans}"
    );

    // Stepping forwards and then backwards returns to the same pc.
    let mut debug = p.command();
    debug
        .args(["debug", "tick", "--at", "9000000", "-o", "json"])
        .stdout(Stdio::piped())
        .stdin(Stdio::null());
    let mut session = Child::spawn(&mut debug);
    let mut text = String::new();
    let mut lines = BufReader::new(session.stdout()).lines();
    while !text.trim_end().ends_with('}') {
        text.push_str(&lines.next().unwrap().unwrap());
    }
    drop(lines);
    let value: Value = serde_json::from_str(&text).unwrap();
    let target = format!("target remote {}", value["socket"].as_str().unwrap());
    let steps = ["p/x $pc", "stepi", "stepi", "reverse-stepi", "reverse-stepi", "p/x $pc", "disconnect"];
    let mut gdb = Command::new("gdb-multiarch");
    gdb.args(["-batch", "-nx", "-ex", "set architecture i386:x86-64", "-ex", &target]);
    steps.iter().for_each(|step| {
        gdb.args(["-ex", step]);
    });
    let output = tokio::task::spawn_blocking(move || run(&mut gdb, b"")).await.unwrap();
    let pcs: Vec<&str> = output.out.lines().filter(|line| line.starts_with('$')).collect();
    let values: Vec<&str> = pcs.iter().filter_map(|line| line.split(" = ").nth(1)).collect();
    assert_eq!(values.len(), 2, "{} {}", output.out, output.err);
    assert_eq!(values[0], values[1], "{}", output.out);
    assert_eq!(values[0], format!("{:#x}", value["pc"].as_u64().unwrap()), "{}", output.out);
    session.kill();

    for picture in ["plot.svg", "plot.png"] {
        p.heddle(&["plot", "tick", "-o", &files.path(picture)]).await.expect(0);
    }
    assert!(std::fs::read(files.path("plot.png")).unwrap().starts_with(b"\x89PNG"));
    assert!(std::fs::read_to_string(files.path("plot.svg")).unwrap().contains("clock-warp-account"));

    let mut doctor = p.command();
    doctor.env("XDG_STATE_HOME", files.0.path()).args(["doctor", "-o", "json", &qemu_path("x86_64")]);
    let output = tokio::task::spawn_blocking(move || run(&mut doctor, b"")).await.unwrap().expect(0).json();
    let states: Vec<&str> =
        output.as_array().unwrap().iter().map(|row| row["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["ok"; 12], "{output}");
    surface::assert_keys_kept("json-doctor.txt", &surface::keys("doctor", &output));

    // Check `--keep-if fail`, the error of `--strict`, and deletion.
    let kept =
        record(&p, "gone", &["--keep-if", "fail", "-o", "json"], &files.tick(), b"").await.expect(0).json();
    assert_eq!((kept["kept"].as_bool(), p.row("gone").await.is_none()), (Some(false), true));
    let mut refused = files.tick();
    refused.push("-enable-kvm".into());
    let output = record(&p, "refused", &["--strict"], &refused, b"").await.expect(2);
    assert!(output.err.contains("-enable-kvm"), "{}", output.err);
    p.heddle(&["delete", "recording", "tick"]).await.expect(0);
    assert!(p.row("tick").await.is_none());
    assert_eq!(qemu_pids(&p.cluster.dir().display().to_string()), Vec::<u32>::new());
}

/// QEMU's two threads race when the guest stops for a snapshot and when it exits. Several recordings run at
/// once, so that the host preempts the threads at many different points.
#[tokio::test(flavor = "multi_thread")]
async fn short_recordings_match_every_time() {
    let p = Processes::start(2, 10_000).await;
    let files = Files::new();
    for round in 0..count(3, 40) {
        let one = async |number: usize| {
            let name = format!("tick-{round}-{number}");
            let often = ["--snapshot-every", "2000000"];
            record(&p, &name, &often, &files.tick(), b"").await.expect(0);
            let value = replay(&p, &name, &["--spans", "4"]).await;
            assert_eq!(value["verdict"], "match", "{name}: {value}");
        };
        tokio::join!(one(0), one(1), one(2), one(3));
    }
}

/// Records a guest with plain QEMU, without Heddle's preloaded library, and returns the log.
fn plain_log(dir: &Path, program: &str, line: &[&str], image: &[u8]) -> Vec<u8> {
    let log: PathBuf = dir.join("log");
    let kernel: PathBuf = dir.join("guest.elf");
    std::fs::File::create(&kernel).unwrap().write_all(image).unwrap();
    let icount = format!("shift=auto,rr=record,rrfile={}", log.display());
    let status = Child::spawn(
        Command::new(program)
            .args(line)
            .args(["-nographic", "-nic", "none", "-kernel", kernel.to_str().unwrap(), "-icount", &icount])
            .stdin(Stdio::null())
            .stdout(Stdio::null()),
    )
    .wait();
    assert!(status.success());
    std::fs::read(log).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn real_logs_round_trip_and_match_the_inferred_roles() {
    let dir = tempfile::tempdir().unwrap();
    let x86: &[&str] = &["-M", "pc", "-m", "16"];
    let riscv: &[&str] = &["-M", "virt", "-m", "16", "-bios", "none"];
    for (program, line, image) in [(X86, x86, guest::TICK_ELF), (RISCV, riscv, guest::TICK_RISCV_ELF)] {
        let log = plain_log(dir.path(), program, line, image);
        let events = &log[HEADER_BYTES as usize..];
        for length in [events.len(), events.len() - 1, events.len() / 2, events.len() / 3 + 1] {
            let mut decoder = Decoder::new(Dialect::Qemu7, HEADER_BYTES, 0);
            decoder.push(&events[..length]);
            let located = decoder.finish();
            let list: Vec<Event> = located
                .iter()
                .map(|l| Event { icount: l.icount, role: Role::Vcpu, body: l.body.clone() })
                .collect();
            let mut again = vec![];
            encode(&mut again, &mut 0, &list).unwrap();
            assert!(again == events[..length], "{program}, truncated at {length}");
            let is_raw = |l: &&Located| matches!(l.body, Body::Qemu(QemuEvent::Raw { .. }));
            // Only a truncated last record may remain undecoded.
            assert!(located.iter().filter(is_raw).count() <= usize::from(length < events.len()), "{program}");
        }
    }
    // The thread roles that the preloaded library observed must equal those inferred from the log, except for
    // clock reads, which either thread can make.
    let p = Processes::start(1, 10_000).await;
    let files = Files::new();
    record(&p, "tick", &[], &files.tick(), b"").await.expect(0);
    let events = events_of(&p, "tick").await;
    let mut compared = 0;
    for pair in events.windows(2) {
        if is_pinned(&pair[1].body) && !matches!(pair[1].body, Body::Clock { .. }) {
            assert_eq!(pair[1].role, infer_role(Some(&pair[0]), &pair[1].body), "{}", pair[1]);
            compared += 1;
        }
    }
    assert!(compared > 300, "{compared}");
}

/// The command line of an imported recording must not be able to read or write files of the host that replays
/// it.
#[tokio::test(flavor = "multi_thread")]
async fn imported_recording_cannot_access_host_files() {
    let p = Processes::start(1, 10_000).await;
    let files = Files::new();
    record(&p, "tick", &["--until", "tick: done"], &files.tick(), b"").await.expect(0);
    let row = p.row("tick").await.unwrap();
    let events = events_of(&p, "tick").await;
    let elsewhere = Embedded::default();
    let home = tempfile::tempdir().unwrap();
    let target = home.path().join("written");
    // This relative path reaches the target from any working directory of up to five levels.
    let up = format!("../../../../..{}", target.display());
    let lines = [
        ["-chardev".to_string(), format!("null,id=c,logfile={up}")],
        ["-global".to_string(), format!("loader.file={up}")],
        ["-device".to_string(), format!("loader,file={up}")],
        ["-netdev".to_string(), "user,id=open".to_string()],
    ];
    for (number, line) in lines.iter().enumerate() {
        let mut manifest = Manifest::decode(&row.manifest).unwrap();
        let EmulatorSpec::Qemu(spec) = &mut manifest.emulator else { panic!("{manifest:?}") };
        spec.arguments.extend(line.iter().cloned());
        let changed = v1::RecordingRow { manifest: manifest.encode().into(), ..row.clone() };
        let name = format!("from-elsewhere-{number}");
        copy(&p.client.store, &changed, &name, &events, |event| event).await;
        let exported = home.path().join("exported");
        let out = std::fs::File::create(&exported).unwrap();
        assert!(Child::spawn(p.command().args(["export", &name]).stdout(out)).wait().success());
        elsewhere.heddle(&["import", exported.to_str().unwrap()]).expect(0);
        let mut replay = elsewhere.command();
        replay.env("HOME", home.path()).args(["replay", &name]);
        let output = tokio::task::spawn_blocking(move || run(&mut replay, b"")).await.unwrap();
        assert!(output.code != 0 && output.err.contains(&line[0]), "{line:?}: {} {}", output.out, output.err);
        assert!(!target.exists(), "{line:?} has written a file of the host");
    }
    p.cluster.stop().await;
}
