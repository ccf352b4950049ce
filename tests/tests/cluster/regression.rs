//! Tests the regression-testing workflows: catching a rare failure, running a batch while components are
//! killed, locating injected faults, and verifying a patched emulator. `./test --full` uses larger counts.

mod findings;

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_coordinator::{Coordinator, CoordinatorConfig, Retention};
use heddle_link::channel::connect;
use heddle_proto::finding::ReplayOptions;
use heddle_proto::report::JobResult;
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::JobKind;
use heddle_proto::{Manifest, RecordingId};
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{
    Child, CommandOutput, Processes, count, is_installed, qemu_prefix, root, run, skip, three_replicas, until,
};
use rand::rngs::ChaCha8Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// Returns a guest that runs a two-instruction loop `steps` × 4,096 times and then powers off.
fn countdown(steps: u32) -> Vec<u8> {
    let code = [
        steps << 12 | 0x2b7, // lui t0, steps
        0xfff2_8293,         // addi t0, t0, -1
        0xfe02_9ee3,         // bnez t0, -4
        0x0010_0337,         // lui t1, 0x100
        0x0000_53b7,         // lui t2, 0x5
        0x5553_8393,         // addi t2, t2, 0x555
        0x0073_2023,         // sw t2, 0(t1)
        0x0000_006f,         // j .
    ];
    code.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn lines(output: &CommandOutput) -> Vec<Value> {
    output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the ids of the runs that passed and were kept.
fn kept_passes(runs: &[Value]) -> Vec<String> {
    let kept = runs.iter().filter(|run| run["failure"].is_null() && run["is_kept"] == true);
    kept.filter_map(|run| run["id"].as_str().map(String::from)).collect()
}

async fn heddle(cluster: &Path, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(heddle_tests::program());
    command.arg("--cluster").arg(cluster).args(args);
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn rare_race_is_caught_and_identified() {
    let gcc = "riscv64-unknown-elf-gcc";
    if !is_installed(gcc) {
        return skip(format_args!("{gcc} is missing"));
    }
    let processes = Processes::start(2, 10_000).await;
    let guest = processes.cluster.dir().join("race.elf");
    let mut compile = Command::new(gcc);
    compile.args(["-march=rv64imac_zicsr", "-mabi=lp64", "-nostdlib", "-static", "-Wl,--build-id=none"]);
    compile
        .args(["-Wl,-Ttext=0x80000000,-Tdata=0x80001000", "-o"])
        .arg(&guest)
        .arg(root().join("docs/tutorial/race.S"));
    run(&mut compile, b"").expect(0);
    let guest = guest.display().to_string();
    let record = ["record", "builtin", "--bios", &guest, "--memory", "4M", "--sleep", "off", "--on-cluster"];
    // The guest's race condition makes one boot in 300 fail, so the chance that 6,000 boots all pass is below
    // one in 100 million.
    let repeat = ["--name", "race", "--repeat", "6000", "--until-fail", "-o", "json"];
    let output = processes.heddle(&[&record[..], &repeat].concat()).await.expect(3);
    let runs = lines(&output);
    let bad = runs.iter().find(|run| run["failure"].is_string()).unwrap();
    assert!(bad["failure"].as_str().unwrap().contains("BUG: "), "{bad}");
    println!("it failed in run {}", bad["recording"].as_str().unwrap());
    let mut good = kept_passes(&runs);
    // The guest can fail before two runs have passed.
    if good.len() < 2 {
        assert!(runs.iter().all(|run| run["is_kept"] != false), "a passing run was not kept: {runs:?}");
        let repeat = ["--name", "more", "--repeat", "20", "-o", "json"];
        good = kept_passes(&lines(&processes.heddle(&[&record[..], &repeat].concat()).await));
    }
    let good = Vec::from_iter(good.iter().map(String::as_str));
    let diff = processes.heddle(&["diff", good[0], good[1], bad["id"].as_str().unwrap(), "-o", "json"]).await;
    let diff = diff.expect(3).json();
    assert_eq!(diff["only_bad"]["text"], "BUG: an update was lost", "{diff}");
    assert_eq!(diff["functions"], serde_json::json!(["report_lost"]), "{diff}");
    processes.heddle(&["diff", good[0], good[1], good[1]]).await.expect(0);
    // The template recording, which held only the guest's files, was deleted when the batch ended.
    let left = processes.heddle(&["get", "recordings", "-o", "json"]).await.json();
    assert!(left.as_array().unwrap().iter().all(|row| row["committed_events"] != 0), "{left}");
    processes.cluster.stop().await;
}

/// Returns the id, manifest and instruction count of each recording that has events.
async fn recorded(processes: &Processes) -> Vec<(RecordingId, Manifest, u64)> {
    let rows = processes.client.store.list().await.unwrap();
    let rows = rows.iter().filter(|row| row.committed_events > 0);
    let summarize = |row: &v1::RecordingRow| {
        let manifest = Manifest::decode(&row.manifest).unwrap();
        (manifest.id, manifest, row.committed_icount)
    };
    rows.map(summarize).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_results_are_correct_when_components_are_killed() {
    let total = count(60, 300) as usize;
    let faults = count(10, 30) as usize;
    let mut processes = Processes::interpreting(2, 2000).await;
    let guest = processes.cluster.dir().join("guest");
    std::fs::write(&guest, countdown(0x4c5)).unwrap();
    let guest = guest.display().to_string();
    let repeat = total.to_string();
    let record =
        ["record", "builtin", "--bios", &guest, "--memory", "4M", "--sleep", "off", "--label", "suite=s"];
    processes
        .heddle(&[&record[..], &["--on-cluster", "--keep", "all", "--repeat", &repeat]].concat())
        .await
        .expect(0);
    let tick = root().join("replay-engine/guest/tick.elf").display().to_string();
    if is_installed("qemu-system-x86_64") {
        let qemu =
            ["record", "qemu", "--label", "suite=s", "--", "qemu-system-x86_64", "-M", "pc", "-m", "16"];
        processes
            .heddle(&[&qemu[..], &["-nographic", "-nic", "none", "-kernel", &tick]].concat())
            .await
            .expect(0);
    }
    // Define five distinct faults. Each names an instruction of the guest's loop, and the register to change
    // there.
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let causes = [(0, "x5"), (1, "x5"), (0, "x10"), (1, "x10"), (0, "x11")];
    let mut recordings = recorded(&processes).await;
    recordings.shuffle(&mut rng);
    recordings.sort_by_key(|(_, manifest, _)| manifest.qemu().is_some());
    let mut builds: Vec<String> = vec![];
    let mut injected = vec![];
    let entries = recordings.iter().enumerate().map(|(number, (id, manifest, instructions))| {
        let mut build = |name: String| {
            let at = builds.iter().position(|known| *known == name).unwrap_or(builds.len());
            if at == builds.len() {
                builds.push(name);
            }
            at as u32
        };
        let against = match number < faults {
            false => manifest.build.clone(),
            true => {
                let (odd, register) = causes[number % causes.len()];
                let icount = rng.random_range(500_000..4_500_000) * 2 + odd;
                injected.push((*id, icount));
                format!("{}+flip:{icount}:{register}:7", manifest.build)
            }
        };
        v1::BatchEntry {
            recording: id.to_vec().into(),
            build: build(manifest.build.clone()),
            against: build(against),
            instructions: *instructions,
            can_split: false,
            files: 0,
        }
    });
    let entries: Vec<v1::BatchEntry> = entries.collect();
    let mut plan = v1::BatchPlan { id: "chaos".into(), kind: JobKind::Replay.into(), ..Default::default() };
    ReplayOptions { hunts: faults, ..ReplayOptions::default() }.write_to(&mut plan);
    let request = v1::BatchRequest { plan: Some(plan), builds, entries };
    let url = processes.cluster.file().coordinator.clone();
    let mut coordinator = CoordinatorClient::new(connect(&url).unwrap());
    coordinator.submit_batch(tokio_stream::iter([request])).await.unwrap();
    let dir = processes.cluster.dir().to_path_buf();
    let junit = dir.join("report.xml").display().to_string();
    let waiting =
        tokio::spawn(async move { heddle(&dir, &["wait", "chaos", "--junit", &junit, "-o", "json"]).await });
    let components = ["node-1", "node-2", "replica-1", "replica-2", "replica-3", "coordinator"];
    // Kill one component of each kind as soon as the batch has a result. With only the randomly timed kills,
    // a fast host could finish the batch first.
    let verified = until("a first result", async || {
        let reply = coordinator.batches(v1::BatchesRequest { id: "chaos".into() }).await.unwrap();
        reply.get_ref().batches.first().map(|row| row.matched + row.diverged).filter(|verified| *verified > 0)
    })
    .await;
    let first = ["coordinator", "node-1", "replica-1"];
    for component in first {
        processes.cluster.kill(component).await.unwrap();
    }
    assert!(
        (verified as usize) < total && !waiting.is_finished(),
        "the batch ended before anything was killed"
    );
    for component in first {
        processes.cluster.start_component(component).unwrap();
    }
    let mut killed = first.len();
    while !waiting.is_finished() {
        let component = components.choose(&mut rng).unwrap();
        processes.cluster.kill(component).await.unwrap();
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..800))).await;
        processes.cluster.start_component(component).unwrap();
        killed += 1;
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..3000))).await;
    }
    let output = waiting.await.unwrap().expect(3);
    let mut results = lines(&output);
    let all = results.pop().unwrap();
    println!("{killed} killed: {} recordings, {} diverged", all["recordings"], all["diverged"]);
    assert_eq!(results.len(), recordings.len(), "each recording must have one result: {all}");
    let mut ids: Vec<&str> = results.iter().map(|result| result["id"].as_str().unwrap()).collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), recordings.len(), "a recording has several results");
    for result in &results {
        let id = result["id"].as_str().unwrap();
        let has_fault = injected.iter().any(|(injected, _)| injected.to_string() == id);
        assert_eq!(result["verdict"], if has_fault { "diverged" } else { "match" }, "{result}");
    }
    let findings = all["findings"].as_array().unwrap();
    assert_eq!(findings.len(), causes.len(), "{}", all["findings"]);
    let report = std::fs::read_to_string(processes.cluster.dir().join("report.xml")).unwrap();
    assert!(
        report.contains(&format!("tests=\"{}\" failures=\"{faults}\" errors=\"0\"", recordings.len())),
        "{report}"
    );
    // Each hunt must find its fault at the exact instruction.
    let hunted = coordinator.jobs(v1::JobsRequest::default()).await.unwrap().into_inner().jobs;
    for (id, icount) in &injected {
        let job =
            hunted.iter().find(|job| job.kind == JobKind::Hunt && job.recording == id.to_vec()).unwrap();
        let JobResult::Hunt { hunted, .. } = serde_json::from_slice(&job.result).unwrap() else {
            panic!("{job:?}")
        };
        assert_eq!(hunted.finding.unwrap().icount, *icount, "{id}");
    }
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_results_are_deleted_beyond_the_retention_limit() {
    let mut processes = Processes::start(1, 10_000).await;
    processes.heddle(&["record", "builtin", "--name", "a", "--label", "suite=s"]).await.expect(0);
    for _ in 0..2 {
        processes.heddle(&["replay", "-l", "suite=s"]).await.expect(0);
        processes.heddle(&["replay", "a"]).await.expect(0);
    }
    processes.cluster.kill("coordinator").await.unwrap();
    let config = CoordinatorConfig {
        name: "test".into(),
        replicas: processes.cluster.file().replicas,
        lease_ms: 10_000,
        address: None,
        retention: Retention::default(),
        node_tls_name: None,
        node_wait: Duration::ZERO,
    };
    let coordinator = Coordinator::start(config).await.unwrap();
    let kept = async || {
        let mut rows = vec![];
        for prefix in ["batch", "job/", "note/proved/"] {
            rows.push(processes.client.store.meta_scan(prefix).await.unwrap().len());
        }
        rows
    };
    // Each batch has three rows: the batch itself, its entries and its results.
    assert_eq!(kept().await, [6, 2, 1]);
    coordinator.sweep_once(Retention::default()).await.unwrap();
    assert_eq!(kept().await, [6, 2, 1]);
    coordinator.sweep_once(Retention { results: 2, ..Retention::default() }).await.unwrap();
    assert_eq!(kept().await, [3, 1, 1], "the newest two results must be kept");
    tokio::time::sleep(Duration::from_millis(5)).await;
    coordinator.sweep_once(Retention { days: 0, ..Retention::default() }).await.unwrap();
    assert_eq!(kept().await, [0, 0, 1], "a recording must keep its last verification time");
    let id = heddle_proto::RecordingId::from_slice(&processes.row("a").await.unwrap().recording).unwrap();
    processes.client.store.delete(id).await.unwrap();
    coordinator.sweep_once(Retention { days: 0, ..Retention::default() }).await.unwrap();
    assert_eq!(kept().await, [0, 0, 0]);
    processes.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hunts_locate_faults_in_little_more_than_one_pass() {
    // The recording has a billion instructions with `--full`, and 200 million otherwise.
    // Its spans are so short that the limit holds even if all of them finish before the later ones can be dropped.
    let (steps, faults, span) =
        if count(0, 1) == 1 { (0x1dcd6, 100, 20_000_000) } else { (0x5f5e, 4, 10_000_000u64) };
    let processes = Processes::start(2, 10_000).await;
    let guest = processes.cluster.dir().join("guest");
    std::fs::write(&guest, countdown(steps)).unwrap();
    let guest = guest.display().to_string();
    let record =
        ["record", "builtin", "--bios", &guest, "--memory", "4M", "--sleep", "off", "--name", "long"];
    processes.heddle(&[&record[..], &["--snapshot-every", &span.to_string()]].concat()).await.expect(0);
    let instructions = processes.row("long").await.unwrap().committed_icount;
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut passes = 0.0;
    let mut max_passes = 0.0f64;
    for _ in 0..faults {
        let icount = rng.random_range(1_000..instructions - 1_000);
        let against = format!("+flip:{icount}:x{}:{}", rng.random_range(5..32), rng.random_range(0..32));
        let report =
            processes.heddle(&["hunt", "long", "--against", &against, "-o", "json"]).await.expect(3).json();
        assert_eq!(report["finding"]["icount"], icount, "{against}: {report}");
        // Both sides replay the span at most three times.
        assert!(
            report["finding"]["replayed_instructions"].as_u64().unwrap() <= 6 * span,
            "{against}: {report}"
        );
        let replayed = report["replayed_instructions"].as_f64().unwrap() / instructions as f64;
        passes += replayed / f64::from(faults);
        max_passes = max_passes.max(replayed);
    }
    println!(
        "{faults} faults in {instructions} instructions: {passes:.2} passes each, {max_passes:.2} at most"
    );
    assert!(passes < 1.3, "{passes}");
    processes.cluster.stop().await;
}

/// Returns whether a process is running a guest on the built-in machine.
fn has_vcpu_thread(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut names =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.any(|name| name.trim_end() == "vcpu")
}

/// A node that is asked to stop reports the progress of its replay, and another node resumes from there.
#[tokio::test(flavor = "multi_thread")]
async fn replay_resumes_on_another_node() {
    let dir = TempDir::new().unwrap();
    let config = LocalConfig { nodes: 0, lease_ms: 10_000, ..three_replicas(&dir.path().join("cluster")) };
    let cluster = LocalCluster::start(config).await.unwrap();
    let at = cluster.dir().to_path_buf();
    let file = cluster.file();
    let node = |name: &str| {
        let mut command = Command::new(heddle_tests::program());
        let address = format!("127.0.0.1:{}", free_port());
        command.args(["serve", "node", "--slots", "1", "--name", name, "--listen", &address]);
        // With the JIT, the replay could end before the node is stopped.
        command.args(["--interpret", "--coordinator", &file.coordinator]);
        file.replicas.iter().for_each(|replica| _ = command.args(["--replica", replica]));
        Store { child: Child::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped())) }
    };
    let guest = dir.path().join("guest");
    std::fs::write(&guest, countdown(0x2_ffff)).unwrap();
    let guest = guest.display().to_string();
    let record =
        ["record", "builtin", "--bios", &guest, "--memory", "4M", "--sleep", "off", "--name", "long"];
    heddle(&at, &[&record[..], &["--snapshot-every", "0"]].concat()).await.expect(0);
    let mut first = node("first");
    until("the first node", async || {
        heddle(&at, &["get", "nodes"]).await.out.contains("ready").then_some(())
    })
    .await;
    let replay = async || heddle(&at, &["replay", "long", "--timeout", "100", "-o", "json"]).await;
    let (output, _second) = tokio::join!(replay(), async {
        until("the first node to be busy", async || {
            let nodes = heddle(&at, &["get", "nodes", "-o", "json"]).await.json();
            nodes.as_array().unwrap().iter().any(|node| node["busy"] == 1).then_some(())
        })
        .await;
        // A replay that has started runs at least to its next check event before it is handed off.
        let pid = first.child.id();
        until("the replay to start", async || has_vcpu_thread(pid).then_some(())).await;
        first.stop().await;
        node("second")
    });
    let output = output.expect(0).json();
    let span = &output["spans"][0];
    assert_eq!(
        (&span["node"], &span["attempt"], &span["from"]),
        (&"second".into(), &2.into(), &0.into()),
        "{output}"
    );
    assert!(output["proof"] == "spans" && output["instructions"] == span["to"], "{output}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn patched_emulator_diverges_on_affected_recordings() {
    let prefix = qemu_prefix();
    let original = &Path::new(&prefix).join("bin/qemu-system-x86_64");
    let modules = &Path::new(&prefix).join("lib/x86_64-linux-gnu/qemu");
    let Ok(mut program) = std::fs::read(original) else {
        return skip(format_args!("{} is missing", original.display()));
    };
    if let Err(error) = heddle_node::qemu::install::uploaded::check_namespaces() {
        return skip(format_args!("{error:#}"));
    }
    // Find QEMU's lookup table for the x86 parity flag, and make its entry for zero wrong.
    let parity: Vec<u8> = (0..=255u8).map(|byte| if byte.count_ones() % 2 == 0 { 4 } else { 0 }).collect();
    let Some(at) = program.windows(parity.len()).position(|window| window == parity) else {
        return skip(format_args!("cannot find the parity table in {}", original.display()));
    };
    program[at] = 0;
    let dir = TempDir::new().unwrap();
    let config = LocalConfig {
        nodes: 2,
        lease_ms: 10_000,
        emulators: Some("team=compiler".into()),
        ..three_replicas(&dir.path().join("cluster"))
    };
    std::fs::create_dir(&config.dir).unwrap();
    let cluster = LocalCluster::start(config).await.unwrap();
    let heddle = async |args: &[&str]| heddle(&dir.path().join("cluster"), args).await;
    let tick = root().join("replay-engine/guest/tick.elf").display().to_string();
    let record =
        ["record", "qemu", "--name", "tick", "--label", "suite=q", "--", "qemu-system-x86_64", "-M", "pc"];
    heddle(&[&record[..], &["-m", "16", "-nographic", "-nic", "none", "-kernel", &tick]].concat())
        .await
        .expect(0);
    // Lay out the files like an unpacked QEMU package.
    let bin = dir.path().join("bin");
    let lib = dir.path().join("lib/x86_64-linux-gnu/qemu");
    std::fs::create_dir_all(&bin).unwrap();
    std::fs::create_dir_all(&lib).unwrap();
    // Debian's QEMU has its TCG accelerator in a module.
    let translator = "accel-tcg-x86_64.so";
    if modules.join(translator).exists() {
        std::fs::copy(modules.join(translator), lib.join(translator)).unwrap();
    }
    let patched = bin.join("qemu-system-x86_64");
    std::fs::copy(original, &patched).unwrap();
    std::fs::write(&patched, program).unwrap();
    let patched = patched.display().to_string();
    let original = original.display().to_string();
    let refused = heddle(&["replay", "tick", "--against", &original]).await.expect(1);
    assert!(refused.err.contains("team=compiler"), "{}", refused.err);
    let team_flags = ["--label", "team=compiler", "-o", "json"];
    let output = heddle(&[&["replay", "-l", "suite=q", "--against", &patched][..], &team_flags].concat())
        .await
        .expect(3);
    let all = lines(&output).pop().unwrap();
    let finding = &all["findings"][0];
    assert_eq!(finding["recordings"], serde_json::json!(["tick"]), "{all}");
    assert!(finding["instruction"].as_str().is_some_and(|text| !text.is_empty()), "{all}");
    assert!(finding["differs"].as_array().unwrap().iter().any(|register| register == "EFL"), "{all}");
    // The fault recurs all the time, so most of the recording stays uncompared after it has been accepted.
    let batch = all["batch"].as_str().unwrap();
    heddle(&["accept", "batch", batch]).await.expect(0);
    let again = ["replay", "-l", "suite=q", "--against", &patched, "--max-restarts", "0"];
    heddle(&[&again[..], &team_flags].concat()).await.expect(8);
    heddle(&["accept", "batch", batch, "--undo"]).await.expect(0);
    heddle(&["diff", "batch", batch, batch]).await.expect(0);
    cluster.stop().await;
}
