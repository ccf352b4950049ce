//! Tests `--max-disk` on replicas whose disks are small file systems.

use super::{Site, step};
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_store::StoreClient;
use heddle_tests::device::{Device, may_mount};
use heddle_tests::objects::ObjectStore;
use heddle_tests::{boot_sector, is_full, leave_out, skip, three_replicas, until};
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::block_in_place;

/// A guest that powers off.
const POWER_OFF: [u32; 4] = [0x0010_02b7, 0x0000_5337, 0x5553_0313, 0x0062_a023];

/// Mounts a disk for a replica of the cluster in `home`.
fn mount(dir: &Path, home: &Path, replica: u64, bytes: u64) -> Device {
    let name = format!("replica-{replica}");
    let device = Device::new(dir, &name, bytes);
    std::fs::create_dir_all(home).unwrap();
    std::fs::create_dir(device.path().join("data")).unwrap();
    std::os::unix::fs::symlink(device.path().join("data"), home.join(name)).unwrap();
    device
}

/// Writes firmware with random data that no other recording shares, and returns the command that records it. A replay
/// compares that data, because it is in the guest's RAM.
pub(crate) fn record_command(dir: &Path, number: u64, mebibytes: usize) -> String {
    let mut image = vec![0; mebibytes << 20];
    rand::rngs::StdRng::seed_from_u64(number).fill_bytes(&mut image);
    image[..16].copy_from_slice(POWER_OFF.map(u32::to_le_bytes).as_flattened());
    let path = dir.join("firmware");
    std::fs::write(&path, image).unwrap();
    format!("record builtin --memory 64M --name r{number} --bios {}", path.display())
}

async fn evicted(store: &StoreClient) -> Vec<String> {
    let rows = store.find(Default::default()).await.unwrap();
    let evicted = rows.iter().filter(|row| row.archived.as_ref().is_some_and(|archived| archived.shelved));
    let mut names =
        Vec::from_iter(evicted.map(|row| heddle_proto::Manifest::decode(&row.manifest).unwrap().name));
    names.sort();
    names
}

/// Waits until the disk is at most `percent` full after a disk run, and returns the policy.
async fn relieved(site: &Site, percent: u64) -> Value {
    until("the policy to free the disk", async || {
        let policy = site.heddle("describe policy disks -o json").expect(0).json();
        let last = policy["disk_runs"].as_array().unwrap().last()?;
        (last["result"] == "ok" && policy["disk_used_percent"].as_u64()? <= percent).then(|| policy.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_recordings_leave_a_disk_that_passes_the_threshold() {
    if !may_mount() {
        return;
    }
    let mounts = TempDir::new().unwrap();
    let dir = TempDir::new().unwrap();
    let _device = mount(mounts.path(), &dir.path().join("cluster"), 1, 1 << 30);
    let site = Site::open(dir, false).await;
    site.prints("policy set disks --max-disk 10%", 2, "has no archive");
    site.heddle("archive set file:DIR/archive").expect(0);
    site.prints("policy set disks --max-disk 95%", 2, "from 1% to 90%");
    site.prints("policy set disks --max-disk 70", 2, "from 1% to 90%");
    for number in 1..=8 {
        site.heddle(&record_command(site.dir.path(), number, 24)).expect(0);
    }
    site.heddle("label r1 keep=yes").expect(0);
    // Wait for the recording's age to pass one second.
    until("r2 to be in the trash", async || {
        site.heddle("archive apply -l name=r2 --delete-after 1s").expect(0);
        (site.names("recordings --deleted") == "r2").then_some(())
    })
    .await;
    let settings = "policy set disks -l !keep --max-disk 15%";
    let plan = site.heddle(&format!("{settings} --dry-run -o json")).expect(0).json();
    assert_eq!(plan["archive"].as_array().unwrap()[..2], ["r2", "r3"]);
    assert!(evicted(&site.client.store).await.is_empty());

    site.prints(settings, 0, "--max-disk 15%");
    let policy = relieved(&site, 15).await;
    assert!(step(&policy["disk_runs"][0], "archive")["succeeded"].as_u64().unwrap() >= 2);
    site.prints("describe policy disks", 0, "% in use on the fullest replica");
    site.heddle("undelete r2").expect(0);
    let moved = evicted(&site.client.store).await;
    assert!(moved.len() < 7, "{moved:?}");
    assert_eq!(moved, Vec::from_iter((2..2 + moved.len()).map(|number| format!("r{number}"))));

    // The policy's next regular run is an hour away.
    for number in 9..=12 {
        site.heddle(&record_command(site.dir.path(), number, 24)).expect(0);
    }
    until("r8 to be evicted", async || {
        evicted(&site.client.store).await.contains(&"r8".into()).then_some(())
    })
    .await;
    relieved(&site, 15).await;
    assert_eq!(site.names("recordings").split(' ').count(), 12);
    site.heddle("replay -l name").expect(0);

    site.heddle("policy set disks -l name=none --max-disk 1%").expect(0);
    until("the policy to report that it cannot free the disk", async || {
        site.heddle("describe policy disks")
            .expect(0)
            .out
            .contains("nothing is left to archive")
            .then_some(())
    })
    .await;
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_frees_a_full_store_and_reports_the_qemu_that_did_not_fit() {
    if !may_mount() {
        return;
    }
    let mounts = TempDir::new().unwrap();
    let dir = TempDir::new().unwrap();
    let home = dir.path().join("cluster");
    let device = mount(mounts.path(), &home, 1, 1 << 30);
    let config = LocalConfig { replicas: 1, nodes: 1, slots: 1, shards: 1, ..three_replicas(&home) };
    let cluster = LocalCluster::start(config).await.unwrap();
    let site = Site { cluster, client: Cluster::in_dir(&home).unwrap(), dir };
    site.heddle("archive set file:DIR/archive").expect(0);
    boot_sector::write(site.dir.path());
    let qemu = "qemu-system-x86_64 -m 16 -no-reboot -display none -nic none -drive file=disk.img,format=raw";
    site.heddle(&format!("record qemu --name q -- {qemu}")).expect(0);
    device.fill(device.free_bytes() - (256 << 20));
    let refused = (1..20).find(|number| site.heddle(&record_command(site.dir.path(), *number, 24)).code != 0);
    assert!(refused.is_some() && site.client.store.replicas().await[0].full);

    site.heddle("policy set disks --max-disk 70%").expect(0);
    let run = until("the first disk run to end", async || {
        let run = site.heddle("describe policy disks -o json").expect(0).json()["disk_runs"][0].clone();
        run["result"].is_string().then_some(run)
    })
    .await;
    let error = step(&run, "archive")["error"].as_str().unwrap_or_default();
    assert!(error.starts_with("q (") && error.contains("but its QEMU is not"), "{run}");
    assert_eq!(step(&run, "archive")["failed"], 0, "the recording itself is archived: {run}");
    until("the disk to have room", async || (!site.client.store.replicas().await[0].full).then_some(()))
        .await;
    // That room may not suffice for QEMU.
    device.release();
    assert!(!site.heddle("archive push q").expect(0).out.contains("not archived"));
    site.heddle("replay q").expect(0);
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_disks_take_five_times_their_size_through_outages() {
    const MEBIBYTES: usize = 32;
    const RECORDINGS: u64 = (10 << 10) / MEBIBYTES as u64;
    // At this rate, the free space lasts for about a minute and a half.
    const INTERVAL: Duration = Duration::from_millis(2500);
    const OUTAGE_RECORDINGS: u64 = 24;
    if !is_full() {
        return leave_out("HEDDLE_FULL is not set");
    }
    if !may_mount() {
        return;
    }
    let Some(mut objects) = ObjectStore::s3().await else { return skip("SeaweedFS is not installed") };
    let dir = TempDir::new().unwrap();
    let home = dir.path().join("cluster");
    let _devices = [1, 2, 3].map(|replica| mount(dir.path(), &home, replica, 2 << 30));
    let components = ["replica-1", "replica-2", "replica-3", "node-1"];
    let environment = components.map(|name| (name.into(), objects.environment.clone())).into();
    let qemu = vec!["/bin/false".into()];
    let config =
        LocalConfig { nodes: 1, slots: 4, lease_ms: 10_000, qemu, environment, ..three_replicas(&home) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let heddle = |objects: &ObjectStore, line: &str| {
        block_in_place(|| objects.heddle(&home, &Vec::from_iter(line.split(' ')))).expect(0)
    };
    heddle(&objects, &format!("archive set {}", objects.url));
    heddle(&objects, "policy set disks --max-disk 30%");

    let mut pace = tokio::time::interval(INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for number in 0..RECORDINGS {
        pace.tick().await;
        match number {
            60 => cluster.kill("replica-2").await.unwrap(),
            100 => objects.kill(),
            _ if number == 100 + OUTAGE_RECORDINGS => objects.restart(),
            200 => cluster.start_component("replica-2").unwrap(),
            _ => {}
        }
        heddle(&objects, &record_command(dir.path(), number, MEBIBYTES));
        let replicas = store.replicas().await;
        eprintln!("r{number}: {:?} MiB", Vec::from_iter(replicas.iter().map(|row| row.journal_bytes >> 20)));
        assert!(replicas.iter().all(|row| !row.full), "a disk is full after r{number}: {replicas:?}");
    }
    assert_eq!(store.disk_usage().await.len(), 3);
    let results = heddle(&objects, "replay -l name -o json").out;
    let matched =
        results.lines().filter(|line| serde_json::from_str::<Value>(line).unwrap()["verdict"] == "match");
    assert_eq!(matched.count() as u64, RECORDINGS);
    cluster.stop().await;
}
