//! `heddle demo`: records a guest, replays it and finds an injected fault on a real cluster, while killing
//! some of the cluster's processes.

mod story;
mod view;

use super::ui;
use crate::args::{Demo, Format};
use crate::catalog::recordings;
use crate::cluster::{Access, Cluster};
use crate::exit::{INTERRUPTED, OK};
use crate::local::{DEFAULT_SHARDS, LocalCluster, LocalConfig};
use crate::output;
use crate::output::divergence::{Details, debug_icount, report_text};
use crate::work::locate::{self, Point};
use anyhow::{Context, Result, bail, ensure};
use heddle_coordinator_client::{Entry, JobSpec, Request, Work, submit};
use heddle_link::temporary::Temporary;
use heddle_node::builtin::execution::disable_jit;
use heddle_proto::event::KIND_NAMES;
use heddle_proto::report::{DivergenceReport, ReplayReport};
use heddle_proto::v1;
use heddle_proto::verdict::Overrides;
use heddle_proto::wire::{JobOutcome, JobState, RecordingState, ReplicaRole, TaskState};
use heddle_replay_engine::{Build, Fault};
use heddle_store::log;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::{Duration, Instant};
use story::Story;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use view::{DemoView, Found, Injected, Kill, Recorded, Replayed};

/// The name of the demo's recording.
const NAME: &str = "demo";
const REPLICAS: u64 = 3;
const NODES: u64 = 2;
const SNAPSHOT_EVERY: &str = "20000000";
const SPANS: u32 = 8;
/// The lease duration. It is short so that a killed node's task is reassigned quickly.
const LEASE_MS: u64 = 1500;
/// The store's leader is killed once this many instructions of the recording are committed.
const KILL_AT_ICOUNT: u64 = 60_000_000;
/// The maximum number of attempts to kill a node while it is replaying a span.
const KILLS_MAX: u32 = 3;
/// The timeout of each step, far longer than any step normally takes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the demo. Stops every process that it started, even after Ctrl-C.
pub async fn run(command: Demo, format: Format) -> Result<u8> {
    // With the JIT, the guest and its replays could end before the demo has killed a process.
    disable_jit();
    let temporary = Temporary::new("heddle-shown-").context("cannot create a temporary directory")?;
    let dir = command.keep.clone().unwrap_or_else(|| temporary.path().to_path_buf());
    let is_json = matches!(format, Format::Json | Format::Yaml);
    let mut story = Story::new(is_json);
    let program = std::env::current_exe().context("cannot find the heddle executable")?;
    let config = LocalConfig {
        program,
        dir,
        replicas: REPLICAS,
        nodes: NODES,
        slots: 1,
        lease_ms: LEASE_MS,
        allows_fault_injection: true,
        emulators: None,
        qemu: vec![],
        shards: DEFAULT_SHARDS,
        tls: None,
        environment: BTreeMap::new(),
    };
    // One signal listener covers the whole demo, because a Ctrl-C that arrives while nothing listens is lost.
    let stop = crate::process::signals::shutdown_signal();
    tokio::pin!(stop);
    let mut demo = tokio::select! {
        started = LocalCluster::start(config) => Demonstration { cluster: started?, killed: vec![] },
        () = &mut stop => return Ok(INTERRUPTED),
    };
    // Dropping the cluster kills its processes, and dropping `temporary` removes the directory.
    let done = tokio::select! {
        done = demo.run(&mut story, command.seed) => done,
        () = &mut stop => {
            demo.cluster.stop().await;
            eprintln!("heddle: interrupted; stopped all processes of the demo");
            return Ok(INTERRUPTED);
        }
    };
    if let Err(error) = &done {
        let failure = demo.cluster.failed_component().map(|(_, failure)| failure).unwrap_or_default();
        eprintln!("heddle: the demo failed: {error:#} {failure}");
    }
    let shown = async {
        let (view, hunt) = done?;
        if is_json {
            output::value(format, &view)?;
        }
        if command.ui {
            tokio::select! {
                served = demo.serve_ui(&story, &hunt) => served?,
                () = &mut stop => {}
            }
        }
        story.end();
        Ok(OK)
    };
    let code = shown.await;
    demo.cluster.stop().await;
    code
}

/// The fields of `heddle record -o json` that the demo uses.
#[derive(Deserialize)]
struct RecorderOutput {
    instructions: u64,
    events: u64,
}

/// The demo's cluster, and the processes that were killed so far.
struct Demonstration {
    cluster: LocalCluster,
    killed: Vec<Kill>,
}

impl Demonstration {
    /// Runs all steps, and also returns the report of the hunt. Fails unless every replay matches and the hunt finds the
    /// injected fault.
    async fn run(&mut self, story: &mut Story, seed: u64) -> Result<(DemoView, DivergenceReport)> {
        let client = Cluster::in_dir(self.cluster.dir())?;
        story.step("cluster", "started 3 replicas, 1 coordinator and 2 nodes as six local processes");
        let recorded = self.record(story, &client).await?;
        let replayed = self.replays(story, &client).await?;
        self.kill_a_node(story, &client).await?;
        let (injected, found, hunt) = self.hunt(story, &client, recorded.instructions, seed).await?;
        let killed = std::mem::take(&mut self.killed);
        Ok((DemoView { replicas: REPLICAS, nodes: NODES, killed, recorded, replayed, injected, found }, hunt))
    }

    /// Prints the link to the hunt's finding, and serves the web UI forever. Also starts a batch for the overview to show.
    async fn serve_ui(&self, story: &Story, hunt: &DivergenceReport) -> Result<()> {
        let client = Cluster::in_dir(self.cluster.dir())?;
        let entry = Entry::new(&recordings::find(&client.store, NAME).await?, Some(&hunt.against));
        let plan = Work::new(JobSpec::Replay { spans: SPANS }).batch_plan(format!("name={NAME}"));
        submit(&client.coordinator, Request::Batch(plan, vec![entry])).await?;
        let listener = ui::listen(None).await?;
        let url = format!("http://{}/#/findings/{}", listener.local_addr()?, hunt.job);
        story.step("serving", &format!("the finding at {url} until you press Ctrl-C"));
        ui::serve(listener, &client, Access { cluster: self.cluster.dir().to_str(), tls: None }).await
    }

    /// Records the bundled guest, sends it keyboard input, and kills the store's leader during the recording.
    async fn record(&mut self, story: &mut Story, client: &Cluster) -> Result<Recorded> {
        let started = Instant::now();
        let mut recorder = Command::new(std::env::current_exe()?)
            .args(["record", "builtin", "--name", NAME, "--snapshot-every", SNAPSHOT_EVERY, "-o", "json"])
            .args(["--interpret", "--cluster"])
            .arg(self.cluster.dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .context("cannot start the recorder")?;
        let mut keyboard = recorder.stdin.take().context("cannot open the recorder's standard input")?;
        keyboard.write_all(b"weave ").await?;
        wait_for_commit(client, 20_000_000).await?;
        keyboard.write_all(b"and unweave\n").await?;
        let at = wait_for_commit(client, KILL_AT_ICOUNT).await?;
        let leader = leader(client).await?;
        self.cluster.kill(&leader).await?;
        story.step(
            "killed",
            &format!(
                "{leader}, the store's leader, with kill -9 after {} recorded instructions",
                output::grouped(at)
            ),
        );
        let done = tokio::time::timeout(TIMEOUT, recorder.wait_with_output())
            .await
            .context("timed out waiting for the recorder to finish")??;
        drop(keyboard);
        ensure!(done.status.success(), "the recorder failed: {}", done.status);
        let recorded: RecorderOutput =
            serde_json::from_slice(&done.stdout).context("cannot parse the recorder's output")?;
        self.cluster.start_component(&leader)?;
        let recording = recordings::find(&client.store, NAME).await?;
        let row = &recording.row;
        ensure!(
            row.state == RecordingState::Sealed,
            "expected a sealed recording, but its state is {}",
            row.state
        );
        let events = log::read_all(&client.store, recording.id()).await?;
        self.killed.push(Kill::Recording { process: leader.clone() });
        story.step(
            "recorded",
            &format!(
                "{} instructions, {} events, {} in {:.1} s; the log takes {} in {} ({} uncompressed)",
                output::grouped(recorded.instructions),
                output::grouped(row.committed_events),
                output::counted(row.snapshots.len(), "snapshot"),
                started.elapsed().as_secs_f64(),
                output::bytes(row.bytes_stored),
                output::counted(row.chunks, "chunk"),
                output::bytes(row.bytes_raw),
            ),
        );
        story.step("committed", &format!(
            "{} of {} events, each stored on a majority of replicas before it was acknowledged; restarted {leader}",
            output::grouped(row.committed_events), output::grouped(recorded.events)
        ));
        Ok(Recorded {
            recording: recording.id(),
            instructions: recorded.instructions,
            events: row.committed_events,
            checkpoints: count_checkpoints(&events),
            chunks: row.chunks,
            bytes_raw: row.bytes_raw,
            bytes_stored: row.bytes_stored,
        })
    }

    /// Splits the recording into `spans` sections and replays them in parallel. Fails unless the replay
    /// matches.
    async fn replay(&self, client: &Cluster, spans: u32) -> Result<ReplayReport> {
        let recording = recordings::find(&client.store, NAME).await?;
        let request = Work::new(JobSpec::Replay { spans }).for_recording(&recording, None);
        let started = Instant::now();
        let job = client.run_job(request, Some(TIMEOUT.as_secs()), Format::Name).await?;
        let report = ReplayReport::from_job(&job, started.elapsed().as_secs_f64())?;
        let divergence = report.divergence.as_ref().map_or_else(String::new, ToString::to_string);
        ensure!(report.verdict == JobOutcome::Match, "the replay did not match: {divergence}");
        Ok(report)
    }

    /// Replays the recording serially on one node, and then in parallel spans on both nodes.
    async fn replays(&mut self, story: &mut Story, client: &Cluster) -> Result<Replayed> {
        let serial = self.replay(client, 1).await?;
        let roles = format!(
            "{} events ran in their recorded thread role, {} in a different role",
            output::grouped(serial.role_checked),
            serial.role_mismatches
        );
        story.step(
            "replayed",
            &format!("serially on {} in {:.2} s: match; {roles}", serial.spans[0].node, serial.seconds),
        );
        let parallel = self.replay(client, SPANS).await?;
        let mut spans_per_node: BTreeMap<&str, u32> = BTreeMap::new();
        parallel.spans.iter().for_each(|span| *spans_per_node.entry(&span.node).or_default() += 1);
        let spans_per_node: Vec<String> =
            spans_per_node.iter().map(|(node, count)| format!("{count} on {node}")).collect();
        ensure!(
            serial.digest == parallel.digest,
            "the serial and the parallel replay ended with different digests"
        );
        story.step(
            "replayed",
            &format!(
                "in {} spans ({}) in {:.2} s: match, in {:.2} of the serial time, with the same final digest {}",
                parallel.spans.len(),
                spans_per_node.join(", "),
                parallel.seconds,
                parallel.seconds / serial.seconds,
                parallel.digest.unwrap_or_default().short()
            ),
        );
        Ok(Replayed {
            spans: parallel.spans,
            verdict: parallel.verdict,
            replay_serial_s: serial.seconds,
            replay_parallel_s: parallel.seconds,
        })
    }

    /// Kills a node while it replays a span of the recording, to show that the other node takes that span
    /// over.
    async fn kill_a_node(&mut self, story: &mut Story, client: &Cluster) -> Result<()> {
        // A span takes only a few hundred milliseconds, so it may finish before its node is killed.
        for _ in 0..KILLS_MAX {
            if self.kill_a_node_within_a_span(story, client).await? {
                return Ok(());
            }
        }
        bail!("killed a node {KILLS_MAX} times, but never interrupted its part of the replay")
    }

    /// Starts a replay and kills a node that is working on it. Returns whether a span was retried as a
    /// result.
    async fn kill_a_node_within_a_span(&mut self, story: &mut Story, client: &Cluster) -> Result<bool> {
        let recording = recordings::find(&client.store, NAME).await?;
        let request = Work::new(JobSpec::Replay { spans: 2 }).for_recording(&recording, None);
        let id = request.id().to_string();
        let started = Instant::now();
        let waiting = client.run_job(request, Some(TIMEOUT.as_secs()), Format::Name);
        let killing = async {
            let node = wait_for_lease(client, &id).await?;
            self.cluster.kill(&node).await?;
            Ok::<String, anyhow::Error>(node)
        };
        let (job, node) = tokio::join!(waiting, killing);
        let job = job?;
        let node = node?;
        let retried = job.tasks.iter().position(|task| task.attempt > 1);
        ensure!(job.outcome == JobOutcome::Match, "the replay did not match after a node was killed");
        let Some(retried) = retried else {
            self.cluster.start_component(&node)?;
            crate::local::wait_ready(&self.cluster.file(), NODES as usize, TIMEOUT).await?;
            return Ok(false);
        };
        story.step("killed", &format!(
            "{node} in the middle of span {retried}; its lease expired and {} took over; match after {:.1} s; restarted {node}",
            job.tasks[retried].node, started.elapsed().as_secs_f64()
        ));
        let done_by = job.tasks[retried].node.clone();
        self.killed.push(Kill::Span { process: node.clone(), span: retried, done_by });
        self.cluster.start_component(&node)?;
        crate::local::wait_ready(&self.cluster.file(), NODES as usize, TIMEOUT).await?;
        Ok(true)
    }

    /// Replays on an emulator with an injected fault, and checks that `heddle hunt` finds the faulty
    /// instruction.
    async fn hunt(
        &mut self,
        story: &mut Story,
        client: &Cluster,
        instructions: u64,
        seed: u64,
    ) -> Result<(Injected, Found, DivergenceReport)> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let fault = Fault {
            icount: rng.random_range(1..=instructions),
            register: rng.random_range(1..=31),
            bit: rng.random_range(0..64),
        };
        let build = Build { fault: Some(fault), ..Build::default() };
        let name = heddle_replay_engine::machine::isa::disasm::register_name(usize::from(fault.register));
        let description = format!("bit {} of {name} flips", fault.bit);
        story.step(
            "injected",
            &format!(
                "a fault into emulator build {build}: {description} after {} instructions",
                output::grouped(fault.icount)
            ),
        );
        let recording = recordings::find(&client.store, NAME).await?;
        let work = Work::new(JobSpec::Hunt { overrides: Overrides::default() });
        let request = work.for_recording(&recording, Some(&build.to_string()));
        let started = Instant::now();
        let job = client.run_job(request, Some(TIMEOUT.as_secs()), Format::Name).await?;
        let card = DivergenceReport::new(&job, started.elapsed().as_secs_f64())?;
        let finding = card.hunted.finding.clone();
        let pc = finding.as_ref().map(|finding| finding.pc);
        let point = Point { id: recording.id(), pc, icount: debug_icount(&card.hunted) };
        let details = Details { source: locate::source(client, point, &[]).await, ..Details::default() };
        story.report(&report_text(&card, &details, NAME, ""));
        let finding = finding.context("the hunt did not find the injected fault")?;
        ensure!(
            finding.icount == fault.icount,
            "the fault was injected at icount {}, but the hunt reported icount {}",
            fault.icount,
            finding.icount
        );
        story.step(
            "found",
            &format!(
                "the fault at its exact instruction, icount {}, in {:.1} s, by comparing with {}",
                output::grouped(fault.icount),
                started.elapsed().as_secs_f64(),
                Build::default()
            ),
        );
        let found = Found { finding, replayed_instructions: card.hunted.replayed_instructions };
        Ok((Injected { icount: fault.icount, description }, found, card))
    }
}

/// Counts the checkpoint events by kind and by the emulator thread that logged them.
fn count_checkpoints(events: &[heddle_proto::Event]) -> BTreeMap<&'static str, BTreeMap<String, u64>> {
    let mut counts: BTreeMap<&str, BTreeMap<String, u64>> = BTreeMap::new();
    for event in events.iter().filter(|e| matches!(e.body, heddle_proto::Body::Checkpoint(_))) {
        let kind = KIND_NAMES[usize::from(event.body.code())];
        *counts.entry(kind).or_default().entry(event.role.to_string()).or_default() += 1;
    }
    counts
}

/// Waits until at least `icount` instructions of the recording are committed, and returns the committed
/// count.
async fn wait_for_commit(client: &Cluster, icount: u64) -> Result<u64> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Ok(recording) = recordings::find(&client.store, NAME).await {
            let row = &recording.row;
            ensure!(row.state == RecordingState::Recording, "the guest ended before {icount} instructions");
            if row.committed_icount >= icount {
                return Ok(row.committed_icount);
            }
        }
        ensure!(Instant::now() < deadline, "timed out waiting for {icount} instructions to be committed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the store has a leader, and returns the leader's name.
async fn leader(client: &Cluster) -> Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(leader) =
            client.store.replicas().await.iter().find(|replica| replica.role == ReplicaRole::Leader)
        {
            return Ok(format!("replica-{}", leader.id));
        }
        ensure!(Instant::now() < deadline, "the store has no leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until a node has started a span of `job`, and returns the node's name.
async fn wait_for_lease(client: &Cluster, job: &str) -> Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request = v1::JobsRequest { id: job.into(), ..Default::default() };
        if let Ok(reply) = client.coordinator.clone().jobs(request).await
            && let Some(job) = reply.into_inner().jobs.first()
        {
            let is_started =
                |task: &&v1::TaskRow| task.state == TaskState::Leased || job.state != JobState::Running;
            if let Some(task) = job.tasks.iter().find(is_started) {
                // Wait until the node is partway through its span. Replaying a span takes a few hundred
                // milliseconds.
                tokio::time::sleep(Duration::from_millis(60)).await;
                return Ok(task.node.clone());
            }
        }
        ensure!(Instant::now() < deadline, "timed out waiting for a node to start a span");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
