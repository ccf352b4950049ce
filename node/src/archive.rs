//! What a node does with recordings and the archive.

pub mod restore;

use crate::backend::TaskContext;
use crate::blocks::BlockCache;
use crate::container::blocks_of;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::uploaded;
use anyhow::{Context, Result};
use heddle_archive::push::push;
use heddle_archive::verify::verify;
use heddle_archive::{Archive, Catalog};
use heddle_link::boxed;
use heddle_proto::archive::{ArchiveStep, Archived};
use heddle_proto::{Manifest, RecordingId, SnapshotPlace, v1};
use heddle_store::StoreClient;

/// Blocks that are read at a time.
const BLOCKS: usize = 1024;

/// Does one step with a recording.
#[boxed]
pub async fn run(context: &TaskContext, id: RecordingId, step: ArchiveStep) -> Result<Archived> {
    let (store, catalog) = (&context.store, &context.catalog());
    match step {
        ArchiveStep::Push { keeps_here } => {
            let archive = catalog.archive().await?;
            let row = store.get(id).await?;
            let manifest = Manifest::decode(&row.manifest)?;
            let lacks_emulator =
                !push_emulator(catalog, &context.installed_qemu().await, &archive, &manifest).await?;
            pack(store, &context.blocks, &row, manifest).await?;
            Ok(Archived { lacks_emulator, ..push(catalog, &archive, id, keeps_here).await? })
        }
        ArchiveStep::Pull => {
            store.shelve(id, true).await?;
            let v1::ArchivedRow { generation, bytes, .. } = store.get(id).await?.archived.unwrap_or_default();
            Ok(Archived { generation, bytes, moved_bytes: bytes, ..Archived::default() })
        }
        ArchiveStep::Verify => {
            verify(catalog, &catalog.archive().await?, &catalog.reachable_backups().await?, id).await
        }
    }
}

/// Archives the QEMU of a recording. False, if neither the store nor this node has it.
async fn push_emulator(
    catalog: &Catalog,
    builds: &[QemuBuild],
    archive: &Archive,
    manifest: &Manifest,
) -> Result<bool> {
    // The first tasks of a batch all find it missing.
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _alone = ONE_AT_A_TIME.lock().await;
    let ids = match keep_emulator(&catalog.store, builds, manifest).await {
        Ok(Some(ids)) => ids,
        Ok(None) => return Ok(true),
        Err(error) => {
            tracing::warn!(build = manifest.build, "the emulator is not archived: {error:#}");
            return Ok(false);
        }
    };
    for id in ids {
        // Another node may write the same entry first.
        if push(catalog, archive, id, true).await.is_err() {
            push(catalog, archive, id, true).await.context("archive its QEMU")?;
        }
    }
    Ok(true)
}

/// Puts blocks into packs that lie by themselves: 0.4.0 stored them so, and the archive has packs alone.
#[boxed]
pub async fn pack(
    store: &StoreClient,
    blocks: &BlockCache,
    row: &v1::RecordingRow,
    manifest: Manifest,
) -> Result<()> {
    let id = manifest.id;
    if row.archived.is_some() || !store.packs(id).await?.1 {
        return Ok(());
    }
    let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from).collect::<Result<Vec<_>, _>>()?;
    let mut source = blocks.reading(id);
    let named = tokio::task::spawn_blocking(move || blocks_of(&manifest, &snapshots, &mut source)).await??;
    let store = store.reading(id);
    for part in named.chunks(BLOCKS) {
        let blocks = part.iter().copied().zip(store.get_blocks(part).await?);
        store.put_blocks(id, blocks.collect::<Vec<_>>()).await?;
    }
    Ok(())
}

/// A recording of QEMU is of use only with the program that made it: that is stored, too, once a build.
#[boxed]
pub async fn keep_emulator(
    store: &StoreClient,
    builds: &[QemuBuild],
    manifest: &Manifest,
) -> Result<Option<Vec<RecordingId>>> {
    let is_emulator = manifest.labels.contains_key(uploaded::EMULATOR);
    if manifest.qemu().is_none() || is_emulator {
        return Ok(None);
    }
    uploaded::keep(store, builds, &manifest.build).await.map(Some)
}
