//! Measures the size of an evicted recording's manifest and uncompressed rows on a replica.

use super::{BATCH_BOOTS, POLL, boot, run_heddle};
use crate::{Rows, start_cluster};
use anyhow::{Result, ensure};
use heddle_cli::args::BenchArchive;
use heddle_cli::cluster::Cluster;
use heddle_link::backoff::Backoff;
use heddle_proto::RecordingId;
use heddle_storage::state::maintenance::visit;
use heddle_storage::state::renewal::RenewableRows;
use heddle_storage::state::schema::Key;
use std::path::Path;
use std::time::Duration;

/// A guest that powers off.
const POWER_OFF: [u32; 4] = [0x0010_02b7, 0x0000_5337, 0x5553_0313, 0x0062_a023];
/// The time in which a replica writes its changed rows to disk.
const FLUSH_TIME: Duration = Duration::from_secs(5);

/// The bytes that evicted recordings leave on a replica.
#[derive(Clone, Copy)]
struct Footprint {
    rows: usize,
    manifests: usize,
}

/// Compares Linux boots with tiny guests, in a cluster of their own in `dir`.
pub(super) async fn run(rows: &mut Rows, dir: &Path, command: &BenchArchive) -> Result<()> {
    let home = dir.join("cluster");
    let count = command.boots.min(BATCH_BOOTS);
    // The first boot also stores QEMU.
    let first = evict(&home, || {
        run_heddle(&home, &["archive", "set", &format!("file:{}", dir.join("archive").display())])?;
        boot(&home, command, 0)
    })
    .await?;
    let with_boots = evict(&home, || (1..=count).try_for_each(|number| boot(&home, command, number))).await?;
    let guest = dir.join("guest");
    std::fs::write(&guest, POWER_OFF.map(u32::to_le_bytes).concat())?;
    let record =
        ["record", "builtin", "--memory", "4M", "--label", "suite=bench", "--bios", &guest.to_string_lossy()];
    let with_all = evict(&home, || (0..count).try_for_each(|_| run_heddle(&home, &record).map(drop))).await?;
    let mut compare = |name, bytes: fn(Footprint) -> usize| {
        let each = |after, before| (bytes(after) as f64 - bytes(before) as f64) / f64::from(count);
        rows.row(
            name,
            each(with_boots, first),
            "of a tiny guest",
            each(with_all, with_boots),
            "bytes",
            "<= 2",
        );
    };
    compare("catalog rows of an evicted Linux boot", |footprint| footprint.rows);
    compare("the same, with its manifest", |footprint| footprint.rows + footprint.manifests);
    Ok(())
}

/// Starts the cluster, calls `record`, and evicts all recordings.
async fn evict(home: &Path, record: impl FnOnce() -> Result<()>) -> Result<Footprint> {
    let cluster = start_cluster(home, 1).await?;
    record()?;
    // The first push may store QEMU, which only the second evicts.
    for _ in 0..2 {
        run_heddle(home, &["archive", "push", "-l", "name"])?;
    }
    let store = Cluster::in_dir(home)?.store;
    let mut footprint = Footprint { rows: 0, manifests: 0 };
    let mut backoff = Backoff::new(POLL, POLL).with_timeout(Duration::from_secs(120));
    for row in store.list().await? {
        footprint.manifests += row.manifest.len();
        let id = RecordingId::from_slice(&row.recording)?;
        while !store.locate(id).await.is_ok_and(|found| found.detached && found.packs.is_empty()) {
            ensure!(backoff.wait().await, "recording {id} keeps the rows of its packs");
        }
    }
    tokio::time::sleep(FLUSH_TIME).await;
    cluster.stop().await;
    let catalog = RenewableRows::open(&home.join("replica-1/catalog"))?;
    visit(&catalog, (vec![], vec![0xff; 8]), |key, value| {
        // The coordinator's rows hold the results of the pushes, which expire.
        let is_metadata = Key::group_of(&key) == 0 && key.get(2) == Some(&b'm');
        footprint.rows += if is_metadata { 0 } else { key.len() + value.len() };
        Ok(())
    })?;
    Ok(footprint)
}
