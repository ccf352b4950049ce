//! Tests Heddle's behaviour on a shared host: its use of ports, files, CPU and memory, and its isolation from
//! other users.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_store::StoreClient;
use heddle_tests::clock::FakeClock;
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{
    Child, Embedded, Processes, count, new_id, page, program, run, skip, three_replicas, until,
};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Signal, geteuid};
use std::fs::File;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Returns a command that runs `program` as the user `nobody`.
fn as_nobody(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups", program]);
    command.env_remove("HEDDLE_CLUSTER").env("HOME", "/nonexistent").env("XDG_DATA_HOME", "/tmp");
    command
}

/// Returns the paths of all files and directories below `dir`.
fn files(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut all = vec![];
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        if entry.path().is_dir() {
            all.extend(files(&entry.path()));
        }
        all.push(entry.path());
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn other_local_users_are_refused() {
    if !geteuid().is_root() {
        return skip("switching to another user needs root");
    }
    let p = Processes::start(1, 10_000).await;
    p.heddle(&["record", "builtin", "--name", "mine", "--until", "round 1"]).await.expect(0);
    for path in files(p.cluster.dir()) {
        let mode = std::fs::metadata(&path).unwrap().mode();
        // The test harness writes the top-level files, which `heddle up` would otherwise write.
        let is_from_harness = path.parent() == Some(p.cluster.dir()) && path.is_file();
        assert!(is_from_harness || mode & 0o077 == 0, "{} has mode {mode:o}", path.display());
    }
    // Copy the binary, because other users may not be able to reach the build directory.
    let shared = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o755)).tempdir().unwrap();
    let copy = shared.path().join("heddle");
    std::fs::copy(program(), &copy).unwrap();
    let copy = copy.to_str().unwrap();
    let file = p.cluster.file();
    for arguments in [&["get", "recordings"][..], &["delete", "recording", "mine"], &["get", "nodes"]] {
        let mut command = as_nobody(copy);
        command.args(["--cluster", &file.coordinator]).args(arguments);
        let output = run(&mut command, b"");
        assert!(
            output.code != 0 && output.err.contains("--mtls"),
            "{arguments:?}: {} {}",
            output.out,
            output.err
        );
    }
    // The user who started the cluster (here root) is served at the same address.
    let output = run(Command::new(copy).args(["--cluster", &file.coordinator, "get", "recordings"]), b"");
    assert!(output.code == 0 && output.out.contains("mine"), "{}", output.err);
    p.cluster.stop().await;
}

#[test]
fn ui_of_the_embedded_cluster_answers_only_its_own_user_and_host() {
    let heddle = Embedded::default();
    let mut ui = Child::spawn(heddle.command().args(["ui", "--port", "0"]).stdout(Stdio::piped()));
    let mut url = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(ui.stdout()), &mut url).unwrap();
    heddle.heddle(&["record", "builtin", "--name", "mine", "--until", "round 1"]).expect(0);
    let get = |mut curl: Command, header: &str| {
        run(curl.args(["-si", "-H", header, &format!("{}api/recordings", url.trim())]), b"").out
    };
    let own = get(Command::new("curl"), "accept: */*");
    assert!(
        own.contains(r#""name":"mine""#) && own.contains("content-security-policy: default-src 'none'"),
        "{own}"
    );
    let mut refused = vec![
        get(Command::new("curl"), "host: other.example"),
        get(Command::new("curl"), "origin: http://localhost:1"),
    ];
    refused.extend(geteuid().is_root().then(|| get(as_nobody("curl"), "accept: */*")));
    for reply in refused {
        assert!(reply.starts_with("HTTP/1.1 403") && !reply.contains(r#""mine""#), "{reply}");
    }
    ui.signal(rustix::process::Signal::INT);
    assert!(ui.wait().success());
}

async fn wait_until_listening(port: u16) {
    drop(
        until("the replica to listen", async || std::net::TcpStream::connect(("127.0.0.1", port)).ok()).await,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_fails_if_its_port_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let _first = Store::start(&dir.path().join("1"), 1, &[port], &[], &[]);
    wait_until_listening(port).await;
    let mut second = Store::start(&dir.path().join("2"), 1, &[port], &[], &[]);
    let status = second.ended().await;
    let output = second.stderr();
    assert!(
        !status.success() && output.contains("in use") && output.contains(&port.to_string()),
        "{status}: {output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_and_node_fail_if_their_port_is_in_use() {
    let p = Processes::start(0, 10_000).await;
    let file = p.cluster.file();
    let taken = file.coordinator.trim_start_matches("http://");
    for component in [&["coordinator"][..], &["node", "--name", "second", "--coordinator", &file.coordinator]]
    {
        let mut second = Command::new(program());
        second.arg("serve").args(component).args(["--listen", taken, "--replica", &file.replicas[0]]);
        let output = run(&mut second, b"");
        assert!(output.code != 0 && output.err.contains("in use"), "{component:?}: {}", output.err);
    }
    p.heddle(&["get", "jobs"]).await.expect(0);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_reports_and_survives_file_descriptor_exhaustion() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut store = Store::start(dir.path(), 1, &[port], &["prlimit", "--nofile=64:64"], &[]);
    let client = || StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
    client().open(new_id(), b"writer", b"{}", false).await.unwrap();
    let idle = Vec::from_iter((0..80).map(|_| std::net::TcpStream::connect(("127.0.0.1", port)).unwrap()));
    wait_until_idle(&[store.child.id()], 0.1).await;
    drop(idle);
    client().open(new_id(), b"writer", b"{}", false).await.unwrap();
    assert!(store.stop().await.success());
    let output = store.stderr();
    assert!(output.contains("Too many open files") && !output.contains("disk space"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_expire_when_the_clock_is_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return skip("libfaketime is not installed") };
    let kernel = dir.path().join("waits.elf");
    std::fs::write(&kernel, waiting_guest()).unwrap();
    let mut config = LocalConfig { nodes: 1, lease_ms: 1500, ..three_replicas(dir.path()) };
    config.environment.insert("coordinator".into(), clock.environment());
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let heddle = |arguments: &[&str]| {
        let mut command = Command::new(program());
        command.arg("--cluster").arg(dir.path()).args(arguments);
        command
    };
    let state =
        |kind| run(&mut heddle(&["get", kind, "-o", "json"]), b"").expect(0).json()[0]["state"].clone();
    let mut recorder =
        Child::spawn(heddle(&["record", "builtin", "--kernel"]).arg(kernel).stdin(Stdio::piped()));
    let are_alive = || [state("nodes") == "ready", state("recordings") == "recording"];
    until("the node and the recorder to be alive", async || (are_alive() == [true; 2]).then_some(())).await;
    recorder.kill();
    cluster.kill("node-1").await.unwrap();
    clock.set("-1h");
    until("the leases of the node and the recorder to expire", async || {
        (are_alive() == [false; 2]).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_raises_its_open_file_limit() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let store = Store::start(dir.path(), 1, &[port], &["prlimit", "--nofile=64:3000"], &[]);
    wait_until_listening(port).await;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", store.child.id())).unwrap();
    let files = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    assert_eq!(files.split_whitespace().nth(3), Some("3000"), "{files}");
}

#[test]
fn serve_rejects_invalid_arguments_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let storage = ["storage", "--id", "2", "--listen", "127.0.0.1:0", "--dir", dir, "--peer"];
    let coordinator = ["coordinator", "--listen", "127.0.0.1:0", "--replica"];
    for (arguments, last, expected) in [
        (&storage[..], "1=http://127.0.0.1:7401", "--peer 2=URL is missing"),
        (&storage[..], "2=127.0.0.1:7402", "invalid address"),
        (&coordinator[..], "127.0.0.1:7401", "invalid address"),
    ] {
        let output = run(Command::new(program()).arg("serve").args(arguments).arg(last), b"");
        assert!(output.code == 2 && output.err.contains(expected), "{arguments:?} {last}: {}", output.err);
    }
    assert!(std::fs::read_dir(dir).unwrap().next().is_none(), "a refused command must not create files");
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_logs_that_it_waits_for_the_store() {
    for more in [&[][..], &["--standby"]] {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let log = dir.path().join("log");
        let store = format!("http://127.0.0.1:{port}");
        let listen = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(program());
        command.args(["serve", "coordinator", "--listen", &listen, "--replica", &store]).args(more);
        let _coordinator = Child::spawn(command.stderr(File::create(&log).unwrap()));
        until("the coordinator to name the store", async || {
            let output = std::fs::read_to_string(&log).unwrap();
            output
                .lines()
                .any(|line| line.contains("waiting for a majority") && line.contains(&store))
                .then_some(())
        })
        .await;
        let _store = Store::start(&dir.path().join("1"), 1, &[port], &[], &[]);
        let ready = format!("http://{listen}/readyz");
        until("the coordinator to be ready", async || (page(&ready, None).await.0 == 200).then_some(()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_warns_that_the_shard_count_is_fixed() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    for (shards, is_warned) in [("2", false), ("5", true), ("2", false)] {
        let mut store = Store::start(dir.path(), 1, &[port], &[], &["--shards", shards]);
        StoreClient::new(vec![format!("http://127.0.0.1:{port}")]).list().await.unwrap();
        store.stop().await;
        assert_eq!(store.stderr().contains("keeps its 2 shards"), is_warned, "--shards {shards}");
    }
}

/// Returns an ELF file that waits for a timer interrupt which is almost a year away.
fn waiting_guest() -> Vec<u8> {
    const BASE: u64 = 0x8000_0000;
    let code: [u32; 8] = [
        0x0200_42b7, // lui t0, 0x2004: mtimecmp
        0xfff0_0313, // li t1, -1
        0x0103_5313, // srli t1, t1, 16
        0x0062_b023, // sd t1, 0(t0)
        0x0800_0393, // li t2, 0x80
        0x3043_9073, // csrw mie, t2
        0x1050_0073, // wfi
        0xffdf_f06f, // j -4
    ];
    let code: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    let mut elf = b"\x7fELF\x02\x01\x01".to_vec();
    elf.resize(16, 0);
    elf.extend([2u16, 243].map(u16::to_le_bytes).concat());
    elf.extend(1u32.to_le_bytes());
    elf.extend([BASE, 64, 0].map(u64::to_le_bytes).concat());
    elf.extend(0u32.to_le_bytes());
    elf.extend([64u16, 56, 1, 64, 0, 0].map(u16::to_le_bytes).concat());
    elf.extend([1u32, 7].map(u32::to_le_bytes).concat());
    let bytes = code.len() as u64;
    elf.extend([120, BASE, BASE, bytes, bytes, 8].map(u64::to_le_bytes).concat());
    elf.extend(code);
    elf
}

/// Returns the user and system CPU time that a process has used.
fn cpu(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<u64> = stat.rsplit(')').next().unwrap().split_whitespace().flat_map(str::parse).collect();
    // After the name and the state come ten numbers, and then the user and system time in clock ticks.
    Duration::from_secs_f64((fields[10] + fields[11]) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Waits for a second in which the processes together use less than the fraction `share` of a core.
async fn wait_until_idle(pids: &[u32], share: f64) {
    let all = || pids.iter().map(|pid| cpu(*pid)).sum::<Duration>();
    until("the processes to be idle for a second", async || {
        let before = all();
        let started = Instant::now();
        tokio::time::sleep(Duration::from_secs(1)).await;
        ((all() - before).as_secs_f64() < share * started.elapsed().as_secs_f64()).then_some(())
    })
    .await;
}

/// Returns the proportional set size of a process in MiB, which includes its share of shared memory.
fn memory_mib(pid: u32) -> u64 {
    let all = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    let line = all.lines().find_map(|line| line.strip_prefix("Pss:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}

/// Starts recording an idle guest, and waits until at least `open` recordings are open.
async fn record_idle_guest(heddle: &Embedded, dir: &Path, name: &str, open: usize) -> Child {
    let kernel = dir.join("waits.elf");
    std::fs::write(&kernel, waiting_guest()).unwrap();
    let mut command = heddle.command();
    command.args(["record", "builtin", "--name", name, "--kernel"]).arg(&kernel);
    let child = Child::spawn(command.stdin(Stdio::piped()).stderr(Stdio::null()));
    let outbox = heddle.path().join("outbox");
    until("the recording to be open", async || {
        (std::fs::read_dir(&outbox).ok()?.count() >= open).then_some(())
    })
    .await;
    child
}

#[tokio::test(flavor = "multi_thread")]
async fn command_exits_while_others_use_its_embedded_cluster() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let mut first = record_idle_guest(&heddle, dir.path(), "first", 1).await;
    let mut second = record_idle_guest(&heddle, dir.path(), "second", 2).await;
    let warning = heddle.heddle(&["replay", "missing", "--interpret"]).expect(4).err;
    assert!(warning.contains("another heddle process is serving the embedded cluster"), "{warning}");
    first.signal(Signal::INT);
    until("the first to end", async || first.try_wait()).await;
    assert_eq!(second.try_wait(), None);
    let replays =
        |name| heddle.heddle(&["replay", name, "-o", "json"]).expect(0).json()["verdict"] == "match";
    assert!(replays("first"));
    second.signal(Signal::INT);
    assert_eq!(second.wait().code(), Some(130));
    assert!(replays("second"));
    let lock = File::open(heddle.path().join("lock")).unwrap();
    until("the embedded cluster to stop", async || {
        flock(&lock, FlockOperation::NonBlockingLockExclusive).ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_ends_normally_after_the_server_of_the_embedded_cluster_is_killed() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let mut first = record_idle_guest(&heddle, dir.path(), "first", 1).await;
    let mut second = record_idle_guest(&heddle, dir.path(), "second", 2).await;
    first.kill();
    second.signal(Signal::INT);
    let status = until("the second recorder to end", async || second.try_wait()).await;
    assert_eq!(status.code(), Some(130));
    let recording = heddle.heddle(&["describe", "recording", "second", "-o", "json"]).expect(0).json();
    assert_eq!(recording["state"], "sealed", "{recording}");
    heddle.heddle(&["replay", "second"]).expect(0);
}

/// Each command that exits hands the embedded cluster over while the others are in the middle of their requests.
#[test]
fn concurrent_commands_succeed_while_the_embedded_cluster_changes_hands() {
    let heddle = &Embedded::default();
    heddle.heddle(&["record", "builtin", "--name", "warp", "--until", "round 1"]).expect(0);
    std::thread::scope(|scope| {
        for kind in ["recordings", "jobs", "batches", "nodes"] {
            scope.spawn(move || {
                for _ in 0..count(40, 400) {
                    let messages = heddle.heddle(&["get", kind, "-o", "json"]).expect(0).err;
                    assert!(!messages.contains("rebuilding"), "{messages}");
                }
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_guests_use_little_cpu_and_memory() {
    let heddle = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let count = count(10, 100);
    let mut children = vec![];
    for number in 1..=count as usize {
        children.push(record_idle_guest(&heddle, dir.path(), &format!("waits-{number}"), number).await);
    }
    let pids = Vec::from_iter(children.iter().map(Child::id));
    // All guests have reached their WFI once they use almost no CPU for a second. That never happens if a
    // guest's threads keep waking each other.
    wait_until_idle(&pids, 0.1 + 0.002 * count as f64).await;
    // Skip the first process, because it also runs the embedded store.
    let memory = pids[1..].iter().map(|pid| memory_mib(*pid)).sum::<u64>() / (count - 1);
    assert!(memory < 24, "{memory} MiB for each guest");
    for child in children.iter_mut().rev() {
        child.signal(Signal::INT);
        assert_eq!(child.wait().code(), Some(130));
    }
    let all = heddle.heddle(&["get", "recordings", "-o", "json"]).expect(0).json();
    let few = |row: &&serde_json::Value| row["committed_events"].as_u64().unwrap() < 20;
    assert_eq!(all.as_array().unwrap().iter().filter(few).count() as u64, count, "{all}");
    assert_eq!(heddle.heddle(&["replay", "waits-1", "-o", "json"]).expect(0).json()["verdict"], "match");
}
