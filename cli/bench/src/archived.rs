//! Compares a cluster that has archived many recordings with the same cluster at a tenth of that size.
//!
//! The recordings are generated. Each has its own manifest, log and entry, and shares the packs of one real recording.

use super::Rows;
use super::cost::{becomes_idle, median, peak_resident, resident};
use super::growth::{command, reopen};
use anyhow::{Context, Result, ensure};
use heddle_archive::format::{Entry, LogPart, object_name, revision_of};
use heddle_archive::names::{EntryName, Name};
use heddle_archive::{Archive, entries};
use heddle_cli::args::BenchStore;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::LocalCluster;
use heddle_link::clock::unix_ms;
use heddle_proto::policy::RunResult;
use heddle_proto::{Body, Chunk, Event, Hash, Manifest, RecordingId, Role, v1};
use heddle_store::StoreClient;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of recordings to create concurrently.
const CONCURRENCY: usize = 512;
/// The number of values of the label `suite`.
const SUITES: u64 = 50;
/// The number of times that each short operation is timed. The median is reported.
const REPETITIONS: usize = 9;
/// The time for which a cluster must be idle before it is measured.
const IDLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The memory limits of the Helm chart, in MB.
const LIMITS: [(&str, f64); 3] = [("replica-1", 4295.0), ("coordinator", 1074.0), ("node-1", 8590.0)];
const POLICY: &str = "policy set all -l kind=bench --archive-after 1d --delete-after 10y";

pub async fn run(rows: &mut Rows, dir: &Path, options: &BenchStore) -> Result<()> {
    let home = dir.join("cluster");
    let mut cluster = crate::start_cluster(&home, 1).await?;
    let url = options.url.clone().unwrap_or_else(|| format!("file:{}", dir.join("archive").display()));
    let generator = Arc::new(Generator::new(&home, &url).await?);
    let many = options.archived_recordings;
    let few = many / 10;
    generator.fill(1..few).await?;
    heddle(&home, POLICY).await?;
    let small = measure(&mut cluster, &generator.store).await?;
    let small_bytes = live_bytes(&generator.store).await;
    generator.fill(few..many).await?;
    let large = measure(&mut cluster, &generator.store).await?;
    let each = (live_bytes(&generator.store).await - small_bytes) / (many - few) as f64;
    let manifest = generator.template.manifest.len() as f64;
    rows.row(
        "journal for each archived recording",
        each,
        "its manifest",
        manifest,
        "bytes",
        "for information",
    );
    for ((metric, unit, ours), (_, _, theirs)) in large.into_iter().zip(small) {
        rows.row(&format!("{metric}, {many} archived"), ours, &format!("of {few}"), theirs, unit, "<= 1.5");
    }

    let sweep = heddle(&home, "archive sweep").await?;
    let (id, address) = cluster.add_replica(1)?;
    let addition = heddle(&home, &format!("replica add {id}={address}")).await?;
    let replacement = addition + heddle(&home, "replica remove 3").await?;
    eprintln!("  sweep {:.0} s, replacement {:.0} s", sweep / 1e3, replacement / 1e3);
    // A first backup takes longer than everything else, so it comes last.
    let backup = command(&home, &["backup", &dir.join("backup").to_string_lossy()]).await?;
    eprintln!("  backup {:.0} s", backup / 1e3);
    for (name, limit) in LIMITS.into_iter().chain([("replica-4", LIMITS[0].1)]) {
        let peak = peak_resident(cluster.pid(name)) / 1e6;
        rows.row(
            &format!("peak memory of {name}, {many} archived"),
            peak,
            "the chart's limit",
            limit,
            "MB",
            "<= 1",
        );
    }
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

async fn heddle(cluster: &Path, line: &str) -> Result<f64> {
    command(cluster, &Vec::from_iter(line.split(' '))).await
}

async fn live_bytes(store: &StoreClient) -> f64 {
    store.replicas().await.iter().map(|row| row.live_bytes).max().unwrap_or(0) as f64
}

/// Returns the name, the unit and the value of each figure.
async fn measure(
    cluster: &mut LocalCluster,
    store: &StoreClient,
) -> Result<Vec<(&'static str, &'static str, f64)>> {
    // The replicas still detach and merge the rows of the new recordings.
    ensure!(becomes_idle(IDLE_TIME, IDLE_TIMEOUT).await, "the cluster is still busy after {IDLE_TIMEOUT:?}");
    let home = cluster.dir().to_owned();
    let policies = Cluster::in_dir(&home)?.policies()?;
    let mut runs = vec![];
    let mut searches = vec![];
    for _ in 0..REPETITIONS {
        let run = policies.wait(&policies.request_run("all", 0).await?, |_| ()).await?;
        ensure!(run.result == Some(RunResult::Ok), "the policy has failed: {run:?}");
        runs.push(run.ended_unix_ms.unwrap_or(0).saturating_sub(run.started_unix_ms) as f64);
        searches.push(heddle(&home, "get recordings -l suite=7 --limit 50").await?);
    }
    // These two components have run since the cluster was empty.
    let replica = resident(cluster.pid("replica-1")) / 1e6;
    let coordinator = resident(cluster.pid("coordinator")) / 1e6;
    let mut restarts = vec![];
    for _ in 0..REPETITIONS {
        restarts.push(reopen(cluster, store).await?);
    }
    Ok(vec![
        ("memory of a replica", "MB", replica),
        ("memory of the coordinator", "MB", coordinator),
        ("start of a replica after kill -9", "s", median(restarts.iter().map(|one| one.seconds).collect())),
        ("memory after it", "MB", median(restarts.iter().map(|one| one.memory_mb).collect())),
        ("idle policy run", "ms", median(runs)),
        ("first page of a search", "ms", median(searches)),
    ])
}

/// Creates evicted recordings. It writes their objects itself, which takes fewer requests than a push.
struct Generator {
    store: StoreClient,
    archive: Archive,
    /// The entry of the real recording.
    template: Entry,
}

impl Generator {
    async fn new(home: &Path, url: &str) -> Result<Generator> {
        command(home, &["record", "builtin", "--name", "one", "--until", "round 1"]).await?;
        command(home, &["archive", "set", url]).await?;
        heddle(home, "archive push one").await?;
        let client = Cluster::in_dir(home)?;
        let archive = client.catalog().archive().await?;
        let name = entries::newest(&archive.bucket).await?.pop().context("the archive is empty")?;
        let template = entries::read_one(&archive.bucket, &name).await?;
        Ok(Generator { store: client.store.with_retry_timeout(Duration::from_secs(120)), archive, template })
    }

    async fn fill(self: &Arc<Self>, numbers: Range<u64>) -> Result<()> {
        let started_at = Instant::now();
        let mut running = JoinSet::new();
        for number in numbers {
            if running.len() >= CONCURRENCY {
                running.join_next().await.context("no task is running")???;
            }
            let generator = self.clone();
            running.spawn(async move { generator.add(number).await });
            if number % 50_000 == 0 {
                eprintln!("  {number} recordings after {:.0} s", started_at.elapsed().as_secs_f64());
            }
        }
        running.join_all().await.into_iter().collect()
    }

    async fn add(&self, number: u64) -> Result<()> {
        let Generator { store, archive, template } = self;
        let id = RecordingId(rand::random());
        let labels =
            [("kind".into(), "bench".into()), ("suite".into(), (number % SUITES).to_string())].into();
        let manifest = Manifest {
            id,
            name: format!("test-{}", number % 10_000),
            labels,
            created_unix_ms: unix_ms(),
            ..Manifest::decode(template.manifest.as_bytes())?
        };
        let event = Event { icount: 1, role: Role::Vcpu, body: Body::Check { value: number, output: 0 } };
        let chunk = Chunk::encode(id, 0, Hash::ZERO, &[event]);
        let epoch = store.open(id, b"bench", &manifest.encode(), false).await?.epoch;
        store.append(id, epoch, std::slice::from_ref(&chunk)).await?;
        store.seal(id, epoch, 1, chunk.id(), false).await?;

        let row = store.get(id).await?;
        let object = number;
        let entry = Entry {
            recording: id,
            revision: revision_of(&row),
            archived_unix_ms: unix_ms(),
            events: 1,
            icount: 1,
            last_chunk: chunk.id(),
            anchor: Hash::ZERO,
            manifest: String::from_utf8(row.manifest.to_vec())?,
            snapshots: vec![],
            log: vec![LogPart {
                object: object_name(object),
                from: 0,
                bytes: chunk.bytes.len() as u32,
                chunks: 1,
            }],
            ..template.clone()
        };
        archive.bucket.create(&Name::Data(object), chunk.bytes).await?;
        let name = EntryName { recording: id, generation: 1, owner: archive.settings.owner.clone() };
        archive.bucket.create_sealed(&name.into(), &entry.encode()).await?;
        let archived = v1::ArchivedRow {
            generation: 1,
            revision: entry.revision.to_vec().into(),
            unix_ms: entry.archived_unix_ms,
            bytes: entry.bytes(),
            shelved: false,
        };
        let request = v1::SetArchivedRequest {
            archived: Some(archived),
            last_chunk: row.last_chunk,
            log: vec![v1::LogPlace { object, from: 0, chunks: 1 }],
            ..Default::default()
        };
        store.set_recording_archived(id, request).await?;
        Ok(store.shelve_in(store.place(id).await?, id, false).await?)
    }
}
