//! Records and replays Debian's Linux on the built-in machine, with typed input, a disk and a network.
//!
//! The tests are skipped if `tests/riscv-guest` has not built the guest's files.

use heddle_replay_engine::machine::Execution::{self, Interpreter, Jit};
use heddle_tests::lan::Neighbour;
use heddle_tests::{CommandOutput, Embedded, JIT_LOG, Processes, count, root, run, skip};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

/// The console input. Each line is typed at a shell prompt. Unmounting drops the page cache, so the later
/// read comes from the disk.
const TYPED: &str = "\
mount /dev/vda /mnt && cat /mnt/hello
seq 3000 > /mnt/woven && sync && umount /mnt
time sleep 2
mount /dev/vda /mnt && sha256sum /mnt/woven
";
/// The output of `seq 3000 | sha256sum`.
const WOVEN: &str = "2e57c67a8bbe706a08d6638ec67da02b67b3743ae7d35948cbcf8d1f45cae0a5  /mnt/woven";
const PROMPT: &str = "heddle# ";
const APPEND: &str = "console=ttyS0 quiet cryptomgr.notests";
const SNAPSHOT_EVERY: u64 = 100_000_000;

/// Adds the arguments that record the guest. Reports a skipped test and returns `false` if the guest's files
/// are missing. `initrd` is "initrd" or "initrd.gz", which has the same contents but makes the guest
/// decompress them.
fn boot(command: &mut Command, initrd: &str, append: &str, more: &[&str]) -> bool {
    let files = root().join("target/guests/riscv");
    if !files.join("stamp").exists() {
        skip(format_args!("{} is missing: run tests/riscv-guest", files.display()));
        return false;
    }
    command.args(["record", "builtin", "--name", "linux", "--memory", "256M", "--prompt", PROMPT]);
    command.args(["--append", append, "--snapshot-every", &SNAPSHOT_EVERY.to_string()]);
    let options =
        [("bios", "fw_dynamic.bin"), ("kernel", "Image"), ("initrd", initrd), ("drive", "disk.img")];
    for (option, file) in options {
        command.arg(format!("--{option}")).arg(files.join(file));
    }
    command.args(more);
    true
}

/// Runs a command with the given execution, and checks that it succeeded and really used that execution.
fn run_with(execution: Execution, command: &mut Command, input: &str) -> CommandOutput {
    command.env("RUST_LOG", JIT_LOG).env_remove("HEDDLE_INTERPRET");
    command.args((execution == Interpreter).then_some("--interpret"));
    let output = run(command, input.as_bytes()).expect(0);
    assert_eq!(output.has_used_jit(), execution == Jit && Execution::check_jit().is_ok(), "{}", output.err);
    assert!(!output.err.contains("a bug in the JIT"), "{}", output.err);
    output
}

fn expect_console(console: &str, ending: &str) {
    for text in ["OpenSBI v1.6", "heddle: ready", "warp and weft", WOVEN, ending] {
        assert!(console.contains(text), "{text:?} is not on the console:\n{console}");
    }
    let seconds = |line: &str| -> Option<f64> {
        line.trim().strip_prefix("real\t0m ")?.strip_suffix('s')?.parse().ok()
    };
    let slept = console.lines().find_map(seconds);
    assert!(slept.is_some_and(|seconds| seconds >= 2.0), "the guest slept for {slept:?} seconds:\n{console}");
}

fn expect_match(replayed: &Value, spans: usize) {
    assert_eq!(replayed["verdict"], "match", "{replayed}");
    assert_eq!(replayed["role_mismatches"], 0, "{replayed}");
    assert!(replayed["role_checked"].as_u64().unwrap() > 1000, "{replayed}");
    assert_eq!(replayed["spans"].as_array().unwrap().len(), spans, "{replayed}");
}

/// Returns a span count that makes every snapshot the start of a span. The planner spaces the boundaries
/// evenly and moves each to the nearest snapshot, so four boundaries per snapshot are enough to reach all of
/// them.
fn all_spans(recording: &Value) -> String {
    (4 * (recording["snapshots"].as_array().unwrap().len() + 1)).to_string()
}

/// Checks that no snapshot is missing, and that a matching span starts at power-on and at every snapshot.
/// `recording` is the output of `heddle describe`.
fn expect_spans(replayed: &Value, recording: &Value) {
    let column = |rows: &Value, key: &str| -> Vec<u64> {
        rows.as_array().unwrap().iter().map(|row| row[key].as_u64().unwrap()).collect()
    };
    let end = recording["committed_icount"].as_u64().unwrap();
    let mut boundaries: Vec<u64> = (0..end).step_by(SNAPSHOT_EVERY as usize).collect();
    assert_eq!(column(&recording["snapshots"], "icount"), boundaries[1..], "{recording}");
    assert_eq!(column(&replayed["spans"], "from"), boundaries, "{replayed}");
    expect_match(replayed, boundaries.len());
    boundaries.push(end);
    assert_eq!(column(&replayed["spans"], "to"), boundaries[1..], "{replayed}");
    let mut spans = replayed["spans"].as_array().unwrap().iter();
    assert!(spans.all(|span| span["verdict"] == "match" && span["digest"].is_string()), "{replayed}");
}

#[test]
fn linux_boots_takes_commands_writes_its_disk_and_replays() {
    let embedded = Embedded::default();
    let disk = root().join("target/guests/riscv/disk.img");
    let before = std::fs::read(&disk).ok();
    let mut record = embedded.command();
    if !boot(&mut record, "initrd.gz", APPEND, &["--label", "kind=linux"]) {
        return;
    }
    let recorded = run_with(Jit, &mut record, &format!("{TYPED}poweroff -f\n"));
    expect_console(&recorded.out, "reboot: Power down");
    assert!(std::fs::read(&disk).ok() == before, "the drive's file was written");

    let replayed = run_with(Interpreter, embedded.command().args(["replay", "linux", "--console"]), "");
    assert!(replayed.out == recorded.out, "the replay printed different console output:\n{}", replayed.out);
    let whole = run_with(Jit, embedded.command().args(["replay", "linux", "-o", "json"]), "").json();
    expect_match(&whole, 1);
    assert!(whole["instructions"].as_u64().unwrap() > 400_000_000, "{whole}");

    let events = |kind| {
        let output = embedded.heddle(&["events", "linux", "--kind", kind, "-o", "json"]).expect(0);
        output.json().as_array().unwrap().len()
    };
    assert!(events("char") >= 4, "the typed input must be recorded");
    assert!(events("block") >= 20, "the disk requests must be recorded");
}

/// Console input that makes all harts write to the disk at once. It is typed after `TYPED`, while the disk is
/// mounted. The console echoes the input, so the commands print text that does not occur in the input.
const TYPED_TO_FOUR: &str = "\
nproc && cat /sys/devices/system/cpu/online
for n in 1 2 3 4; do (i=0; while [ $i -lt 2000 ]; do i=$((i+1)); done; seq ${n}000 > /mnt/weft-$n; echo woven-$((n*11))) & done; wait
sync && umount /mnt && mount /dev/vda /mnt && cat /mnt/weft-? | sha256sum
echo processors-$(grep -c ^processor /proc/cpuinfo)
poweroff -f
";
/// The output of `for n in 1 2 3 4; do seq ${n}000; done | sha256sum`.
const WEFT: &str = "f2b053b6632d9734c8b0477706f646f1a719d1a65babe5c306181944be67115c  -";

#[test]
fn linux_writes_its_disk_from_four_harts_and_replays_whole_and_in_spans() {
    record_and_replay_four_harts(Jit, Interpreter);
    if count(0, 1) == 1 {
        record_and_replay_four_harts(Interpreter, Jit);
    }
}

/// Records with `recorder`, replays the whole recording with `replayer`, and replays its spans with the JIT.
fn record_and_replay_four_harts(recorder: Execution, replayer: Execution) {
    let embedded = Embedded::default();
    let mut record = embedded.command();
    if !boot(&mut record, "initrd", APPEND, &["--harts", "4"]) {
        return;
    }
    let recorded = run_with(recorder, &mut record, &format!("{TYPED}{TYPED_TO_FOUR}"));
    expect_console(&recorded.out, "reboot: Power down");
    let lines: BTreeSet<&str> = recorded.out.lines().map(str::trim).collect();
    for line in ["4", "0-3", "woven-11", "woven-22", "woven-33", "woven-44", WEFT, "processors-4"] {
        assert!(lines.contains(line), "{line:?} is not on the console:\n{}", recorded.out);
    }
    expect_match(
        &run_with(replayer, embedded.command().args(["replay", "linux", "-o", "json"]), "").json(),
        1,
    );
    let recording = embedded.heddle(&["describe", "recording", "linux", "-o", "json"]).expect(0).json();
    let spans = all_spans(&recording);
    let replayed =
        run_with(Jit, embedded.command().args(["replay", "linux", "--spans", &spans, "-o", "json"]), "")
            .json();
    expect_spans(&replayed, &recording);
}

/// Input for a shell on the virtio console.
const TYPED_AT_HVC0: &str = "\
tty
ip link set eth0 up && ip addr add 10.0.0.2/24 dev eth0
ping -c 3 -i 0.1 10.0.0.1
head -c 16 /dev/hwrng | hexdump -C
poweroff -f
";

#[test]
fn linux_replays_network_entropy_and_virtio_console() {
    let embedded = Embedded::default();
    let nic_socket = embedded.path().with_extension("card");
    let peer = embedded.path().with_extension("peer");
    let netdev = format!("unix:{},peer={}", nic_socket.display(), peer.display());
    let devices = ["--netdev", &netdev, "--rng", "--virtio-console"];
    let mut record = embedded.command();
    // The shell runs on the last console of the kernel command line.
    if !boot(&mut record, "initrd.gz", &format!("{APPEND} console=hvc0"), &devices) {
        return;
    }
    let neighbour = Neighbour::new(peer);
    let recorded = run_with(Interpreter, &mut record, TYPED_AT_HVC0);
    let frames = neighbour.stop();
    assert!(!nic_socket.exists(), "the NIC's socket must be removed when recording ends");
    for text in ["/dev/hvc0", "3 packets received", "reboot: Power down"] {
        assert!(recorded.out.contains(text), "{text:?} is not on the console:\n{}", recorded.out);
    }

    let recording = embedded.heddle(&["describe", "recording", "linux", "-o", "json"]).expect(0).json();
    let spans = all_spans(&recording);
    let replayed =
        run_with(Jit, embedded.command().args(["replay", "linux", "--spans", &spans, "-o", "json"]), "")
            .json();
    expect_spans(&replayed, &recording);

    let logged = |kind: &str, body: &str| -> Vec<Vec<u8>> {
        let output = embedded.heddle(&["events", "linux", "--kind", kind, "-o", "json"]).expect(0).json();
        let data = |event: &Value| serde_json::from_value(event["body"]["Qemu"][body]["data"].clone());
        output.as_array().unwrap().iter().map(|event| data(event).unwrap()).collect()
    };
    assert!(frames.len() >= 4, "expected one ARP reply and three ping replies: {frames:?}");
    assert_eq!(logged("net", "Net"), frames);
    assert_eq!(String::from_utf8(logged("char-read", "CharRead").concat()).unwrap(), TYPED_AT_HVC0);
    let dumped = recorded.out.lines().find_map(|line| line.strip_prefix("00000000  ")).unwrap();
    let digits = dumped.split_whitespace().take(16);
    let entropy: Vec<u8> = digits.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    let is_logged =
        logged("random", "Random").iter().any(|given| given.windows(16).any(|part| part == entropy));
    assert!(is_logged, "the random bytes that the guest read are not in the log: {dumped}");
}

#[tokio::test(flavor = "multi_thread")]
async fn linux_recorded_until_a_text_replays_in_spans_on_two_nodes() {
    let p = Processes::start(2, 20_000).await;
    let mut record = p.command();
    // Stop when the guest prints the checksum. Text from the typed commands would match too early, because
    // the console echoes it. `--sleep off` skips the guest's sleep.
    if !boot(&mut record, "initrd", APPEND, &["--sleep", "off", "--until", WOVEN]) {
        return p.cluster.stop().await;
    }
    let recorded =
        tokio::task::spawn_blocking(move || run(&mut record, TYPED.as_bytes())).await.unwrap().expect(0);
    expect_console(&recorded.out, PROMPT);
    assert!(
        !recorded.out.contains("Power down"),
        "the guest continued after the --until text:\n{}",
        recorded.out
    );
    let recording = p.heddle(&["describe", "recording", "linux", "-o", "json"]).await.expect(0).json();
    assert_eq!(recording["state"], "sealed");

    let spans = all_spans(&recording);
    let replayed = p.heddle(&["replay", "linux", "--spans", &spans, "-o", "json"]).await.expect(0).json();
    expect_spans(&replayed, &recording);
    let spans = replayed["spans"].as_array().unwrap();
    let nodes: BTreeSet<&str> = spans.iter().map(|span| span["node"].as_str().unwrap()).collect();
    assert_eq!(nodes.len(), 2, "{replayed}");
    p.cluster.stop().await;
}
