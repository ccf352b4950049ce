//! Runs each earlier release beside this one, as during a rolling upgrade. `./test --full` builds those releases.

use bytes::Bytes;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_proto::{Body, Chunk, Event, Hash, RecordingId, Role, v1};
use heddle_storage::state::levels::{LEVEL, PACKS, RESUME};
use heddle_store::wire::TrashScope;
use heddle_store::{Route, StoreClient};
use heddle_tests::stores::{Stores, free_port};
use heddle_tests::{Child, append, chunks, new_id, old_release, program, root, run, three_replicas, until};
use std::path::Path;
use std::process::{Command, Stdio};

/// An earlier release, and which of the current version's data it can read.
struct Release {
    version: &'static str,
    /// The highest feature level of the store that it supports.
    level: u32,
    /// The newest machine version that it replays, or `None` if it cannot read this version's recordings at all.
    machine: Option<&'static str>,
}

const V0_4_0: Release = Release { version: "0.4.0", level: 0, machine: None };
const V0_5_0: Release = Release { version: "0.5.0", level: 2, machine: Some("2") };
const V0_6_0: Release = Release { version: "0.6.0", level: 2, machine: Some("3") };
const V0_7_0: Release = Release { version: "0.7.0", level: 2, machine: Some("3") };
const V0_8_0: Release = Release { version: "0.8.0", level: 4, machine: Some("3") };

struct Stored {
    id: RecordingId,
    chunks: Vec<Chunk>,
    pages: Vec<(Hash, Bytes)>,
}

/// Stores a sealed recording with unique pages.
async fn store(client: &StoreClient, number: u8) -> Stored {
    let id = new_id();
    let epoch = client.open(id, b"writer", b"{}", false).await.unwrap().epoch;
    let event = |i| Event { icount: i * 10, role: Role::Vcpu, body: Body::Check { value: i, output: i } };
    let chunks = chunks(id, &(0..500).map(event).collect::<Vec<_>>(), 100);
    append(client, epoch, &chunks).await.unwrap();
    let page = |i: u8| Bytes::from([number, i].repeat(2048));
    let pages: Vec<(Hash, Bytes)> = (0..100).map(|i| (Hash::of(&page(i)), page(i))).collect();
    client.put_blocks(id, pages.clone()).await.unwrap();
    client.seal(id, epoch, 500, chunks.last().unwrap().id(), false).await.unwrap();
    Stored { id, chunks, pages }
}

/// Checks that each replica on its own returns all the recordings and pages.
async fn check(stores: &Stores, all: &[Stored]) {
    for port in &stores.ports {
        let direct = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
        for Stored { id, chunks, pages } in all {
            let found = until("the recording", async || direct.read(*id, 0, 0).await.ok()).await;
            assert!(found == *chunks);
            let hashes: Vec<Hash> = pages.iter().map(|(hash, _)| *hash).collect();
            let found = direct.reading(*id).get_blocks(&hashes).await.unwrap();
            assert!(found.iter().zip(pages).all(|(found, (_, page))| found == page));
        }
    }
}

async fn accepts_packs(client: &StoreClient) -> bool {
    let owner = new_id().to_vec().into();
    let request = v1::FindRequest { owner, hashes: vec![0; 32].into(), ..Default::default() };
    client.leader(Route::Shard(0)).unwrap().find_blocks(request).await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_upgrade_one_by_one_from_0_4_0() {
    upgrade_replicas(&V0_4_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_upgrade_one_by_one_from_0_5_0() {
    upgrade_replicas(&V0_5_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_upgrade_one_by_one_from_0_6_0() {
    upgrade_replicas(&V0_6_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_upgrade_one_by_one_from_0_7_0() {
    upgrade_replicas(&V0_7_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_upgrade_one_by_one_from_0_8_0() {
    upgrade_replicas(&V0_8_0).await;
}

/// Upgrades three replicas in turn. Each replica can still be downgraded until the cluster raises its feature
/// level.
async fn upgrade_replicas(release: &Release) {
    let Some(old) = old_release(release.version) else { return };
    let mut stores = Stores::with_program(&old, 3, &[]);
    let client = stores.client();
    let mut all = vec![store(&client, 1).await];
    // Upgrade replicas 1 and 2, then downgrade replica 1 and upgrade it again.
    for (number, (id, program)) in
        [(1, program()), (2, program()), (1, old.clone()), (1, program())].into_iter().enumerate()
    {
        stores.stop(id).await;
        stores.start_with_program(&program, id, &[]);
        all.push(store(&client, 2 + number as u8).await);
        check(&stores, &all).await;
        assert_eq!(
            accepts_packs(&client).await,
            release.level >= PACKS,
            "replica 3 limits the feature level"
        );
    }
    stores.stop(3).await;
    // The cluster's identity came with the same level as resumed recordings.
    if release.level < RESUME {
        assert_eq!(stores.identity(1), None, "the cluster is named only after all replicas are upgraded");
    }
    stores.start(3, &[]);
    let identity = until("an identity", async || stores.identity(3)).await;
    until("one identity", async || (1..=2).all(|id| stores.identity(id) == Some(identity)).then_some(()))
        .await;
    until("the store to accept packs", async || accepts_packs(&client).await.then_some(())).await;
    all.push(store(&client, 9).await);
    check(&stores, &all).await;
    until("the new feature level", async || {
        let identity = std::fs::read(stores.dir(2).join("identity.json")).ok()?;
        (serde_json::from_slice::<serde_json::Value>(&identity).ok()?["version"] == 6).then_some(())
    })
    .await;
    stores.stop(2).await;
    stores.start_with_program(&old, 2, &[]);
    if release.level == LEVEL {
        // The upgrade has not raised the level, so the replica can still be downgraded.
        all.push(store(&client, 10).await);
        return check(&stores, &all).await;
    }
    // The old release refuses a directory that it cannot read, and the other replicas continue.
    let ended = stores.replica(2).ended().await;
    let output = stores.replica(2).stderr();
    assert!(!ended.success() && output.contains("has version"), "{ended}: {output}");
    all.push(store(&client, 10).await);
    stores.start(2, &[]);
    check(&stores, &all).await;
}

/// The leaders index the old recordings in the background, while replicas are killed.
#[tokio::test(flavor = "multi_thread")]
async fn listings_are_complete_during_an_interrupted_migration() {
    const COUNT: usize = 3000;
    let Some(old) = old_release(V0_7_0.version) else { return };
    let mut stores = Stores::with_program(&old, 3, &[]);
    let client = stores.client();
    let mut opening = tokio::task::JoinSet::new();
    for number in 0..COUNT {
        let client = client.clone();
        let manifest = format!(r#"{{"name":"r{}"}}"#, number % 10);
        opening.spawn(
            async move { client.open(new_id(), b"writer", manifest.as_bytes(), false).await.unwrap() },
        );
        if opening.len() == 64 {
            opening.join_next().await.unwrap().unwrap();
        }
    }
    opening.join_all().await;
    for id in 1..=3 {
        stores.stop(id).await;
        stores.start(id, &[]);
    }
    let count =
        async |search| client.pages_by_age(search, TrashScope::Excluded).collect().await.unwrap().len();
    let mut kills = 0;
    // Without the index, the store cannot tell that these recordings are not archived.
    while count(v1::SearchRequest { staged: true, ..Default::default() }).await > 0 {
        assert_eq!(count(v1::SearchRequest { name: "r3".into(), ..Default::default() }).await, COUNT / 10);
        kills += 1;
        assert!(kills < 60, "the migration makes no progress");
        stores.kill(kills % 3 + 1);
        stores.start(kills % 3 + 1, &[]);
    }
    assert!(kills > 0);
    assert_eq!(count(v1::SearchRequest { name: "r3".into(), ..Default::default() }).await, COUNT / 10);
    assert_eq!(client.list().await.unwrap().len(), COUNT);
}

fn start_component(program: &Path, arguments: &[&str]) -> Child {
    Child::spawn(Command::new(program).args(arguments).stdin(Stdio::null()))
}

#[tokio::test(flavor = "multi_thread")]
async fn components_work_with_those_of_0_4_0() {
    mix_components(&V0_4_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn components_work_with_those_of_0_5_0() {
    mix_components(&V0_5_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn components_work_with_those_of_0_6_0() {
    mix_components(&V0_6_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn components_work_with_those_of_0_7_0() {
    mix_components(&V0_7_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn components_work_with_those_of_0_8_0() {
    mix_components(&V0_8_0).await;
}

/// Records and replays with each combination of old and new components that occurs during an upgrade.
async fn mix_components(release: &Release) {
    let Some(old) = old_release(release.version) else { return };
    let new = program();
    for (storage, coordinator, node) in [(&new, &old, &old), (&old, &new, &new), (&new, &new, &old)] {
        let stores = Stores::with_program(storage, 1, &[]);
        let replica = format!("http://127.0.0.1:{}", stores.ports[0]);
        let address = format!("127.0.0.1:{}", free_port());
        let cluster = format!("http://{address}");
        let listen = ["serve", "coordinator", "--listen", &address, "--replica", &replica];
        let _coordinator = start_component(coordinator, &listen);
        let address = format!("127.0.0.1:{}", free_port());
        let mut work = vec!["serve", "node", "--name", "a", "--listen", &address, "--replica", &replica];
        work.extend(["--coordinator", &cluster]);
        let _node = start_component(node, &work);
        let heddle = |program: &Path, arguments: &[&str]| {
            let mut command = Command::new(program);
            run(command.args(["--cluster", &cluster]).args(arguments), b"")
        };
        until("the cluster", async || {
            let nodes = heddle(&old, &["get", "nodes", "-o", "name"]);
            (nodes.code == 0 && nodes.out.trim() == "a").then_some(())
        })
        .await;
        for (recorder, name) in [(&old, "old"), (&new, "new")] {
            let mut record = vec!["record", "builtin", "--name", name];
            // An old node has no newer machine than the one that it was released with.
            if *recorder == new
                && let Some(machine) = release.machine
            {
                record.extend(["--machine", machine]);
            }
            heddle(recorder, &record).expect(0);
            for replayer in [&old, &new] {
                // If the old release cannot read new recordings, recorders are upgraded last.
                if release.machine.is_none() && *recorder == new && (*replayer == old || *node == old) {
                    continue;
                }
                let output =
                    heddle(replayer, &["replay", name, "--spans", "3", "-o", "json"]).expect(0).json();
                assert_eq!(output["verdict"], "match", "{output}");
            }
            // These two releases have no profiles.
            if ![V0_4_0.version, V0_5_0.version].contains(&release.version) {
                let [serial, parallel] = [(&old, "1"), (&new, "3")].map(|(client, spans)| {
                    let profile =
                        heddle(client, &["profile", name, "--spans", spans, "-o", "json"]).expect(0).json();
                    profile["instructions"].as_u64().unwrap()
                });
                assert!(serial > 0 && serial == parallel, "{serial}, {parallel}");
            }
        }
    }
}

/// Release 0.5.0 archived a QEMU binary without its loadable device modules. A push by this version must add
/// them to the archive.
#[test]
fn push_completes_a_qemu_that_0_5_0_archived() {
    let Some(old) = old_release(V0_5_0.version) else { return };
    let dir = tempfile::tempdir().unwrap();
    let heddle = |program: &Path, line: &str| {
        let mut command = Command::new(program);
        command.env("XDG_DATA_HOME", dir.path()).env_remove("HEDDLE_CLUSTER");
        run(command.current_dir(root()).args(line.split(' ')), b"").expect(0).out
    };
    let qemu = "qemu-system-x86_64 -M pc -m 16 -nographic -nic none -kernel replay-engine/guest/tick.elf";
    let url = format!("file:{}/archive", dir.path().display());
    heddle(&old, &format!("record qemu --name gpu -- {qemu} -device virtio-gpu-pci"));
    heddle(&old, &format!("archive set {url}"));
    heddle(&old, "archive push gpu");
    for _ in 0..2 {
        heddle(&program(), "archive push gpu");
        assert_eq!(heddle(&program(), "get recordings -o name").lines().count(), 3);
    }

    // The node has a different QEMU installed, so it has to use the QEMU from the archive.
    let config = LocalConfig {
        replicas: 1,
        nodes: 1,
        qemu: vec!["qemu-system-riscv64".into()],
        emulators: Some("emulator".into()),
        ..three_replicas(&dir.path().join("restored"))
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(LocalCluster::start(config)).unwrap();
    for line in [&format!("archive restore {url}"), "replay gpu"] {
        heddle(&program(), &format!("--cluster {} {line}", cluster.dir().display()));
    }
    runtime.block_on(cluster.stop());
}
