//! Runs archive tasks on a worker node: pushes, pulls and verifies recordings.

pub mod backup;
pub(crate) mod maintenance;
pub mod restore;
pub mod restore_all;
pub mod takeover;

use crate::backend::TaskContext;
use crate::files::blocks::BlockCache;
use crate::host::metrics::METRICS;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::uploaded;
use crate::qemu::shared_folder::blocks_in_log;
use crate::transfer::container::blocks_of;
use anyhow::{Context, Result};
use heddle_archive::push::push;
use heddle_archive::quota::QuotaExceeded;
use heddle_archive::verify::verify;
use heddle_archive::{Archive, Catalog};
use heddle_link::boxed;
use heddle_proto::archive::{ArchiveStep, Archived};
use heddle_proto::policy::Step;
use heddle_proto::{Manifest, RecordingId, SnapshotPlace, v1};
use heddle_store::StoreClient;

/// The number of blocks to read per request.
const BLOCKS_PER_REQUEST: usize = 1024;

/// The prefix of the ids of the jobs that policies start.
const POLICY_JOBS: &str = "policy_";
/// The prefix of the ids of the jobs that copy a change of labels to the archive.
pub const LABEL_JOBS: &str = "labels";

/// The prefix of the ids of the batches in which `heddle audit` replays its sample.
pub const AUDIT_JOBS: &str = "batch-audit";

/// Returns whether the replay job with this id is part of an audit.
pub(crate) fn is_audit(job: &str) -> bool {
    let batch = job.rsplit_once('.').map_or(job, |(batch, _)| batch);
    batch.starts_with(AUDIT_JOBS)
        || (batch.starts_with(POLICY_JOBS) && batch.ends_with(&format!("_{}", Step::Audit)))
}

/// Runs one archive step (push, pull or verify) of the job with the id `job`, for the recording `id`.
#[boxed]
pub async fn run(context: &TaskContext, job: &str, id: RecordingId, step: ArchiveStep) -> Result<Archived> {
    let store = &context.store;
    let is_for_policy = job.starts_with(POLICY_JOBS) || job.starts_with(LABEL_JOBS);
    let catalog = &Catalog { is_for_policy, ..context.catalog() };
    let done = match step {
        ArchiveStep::Push { keeps_here } => {
            let archive = catalog.archive().await?;
            let row = store.get(id).await?;
            let manifest = Manifest::decode(&row.manifest)?;
            let build = context.installed_qemu(&manifest.build).await;
            let lacks_emulator = match push_emulator(catalog, build.as_slice(), &archive, &manifest).await {
                // The quota must not keep a new label or legal hold from reaching an archived recording.
                Err(error) if error.is::<QuotaExceeded>() && row.archived.is_some() => true,
                pushed => !pushed?,
            };
            pack_loose_blocks(store, &context.blocks, &row, manifest).await?;
            Archived { lacks_emulator, ..push(catalog, &archive, id, keeps_here).await? }
        }
        ArchiveStep::Pull => {
            store.shelve(id, true).await?;
            let v1::ArchivedRow { generation, bytes, .. } = store.get(id).await?.archived.unwrap_or_default();
            Archived { generation, bytes, moved_bytes: bytes, ..Archived::default() }
        }
        ArchiveStep::Verify => {
            verify(catalog, &catalog.archive().await?, &catalog.reachable_backups().await?, id).await?
        }
    };
    METRICS.record_repairs("archive", u64::from(done.mended > 0));
    Ok(done)
}

/// Archives the QEMU binary that made a recording. Returns false if the binary cannot be stored, for example
/// because neither the store nor this node has it.
async fn push_emulator(
    catalog: &Catalog,
    builds: &[QemuBuild],
    archive: &Archive,
    manifest: &Manifest,
) -> Result<bool> {
    // Without this lock, the first tasks of a batch would all find the emulator missing and upload it
    // concurrently.
    static UPLOAD_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = UPLOAD_LOCK.lock().await;
    let ids = match store_emulator(&catalog.store, builds, manifest).await {
        Ok(Some(ids)) => ids,
        Ok(None) => return Ok(true),
        Err(error) => {
            tracing::warn!(build = manifest.build, "cannot archive the emulator: {error:#}");
            return Ok(false);
        }
    };
    for id in ids {
        // Retry once, because another node may write the same archive entry first.
        if push(catalog, archive, id, true).await.is_err() {
            push(catalog, archive, id, true).await.context("cannot archive the recording's QEMU")?;
        }
    }
    Ok(true)
}

/// Moves a recording's individually stored blocks into packs (groups of blocks that are stored together).
/// Release 0.4.0 stored blocks individually, but the archive accepts only packs.
#[boxed]
pub async fn pack_loose_blocks(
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
    let in_log = blocks_in_log(store, &manifest, row).await?;
    let hashes =
        tokio::task::spawn_blocking(move || blocks_of(&manifest, &snapshots, in_log, &mut source)).await??;
    let store = store.reading(id);
    for batch in hashes.chunks(BLOCKS_PER_REQUEST) {
        let blocks = batch.iter().copied().zip(store.get_blocks(batch).await?);
        store.put_blocks(id, blocks.collect::<Vec<_>>()).await?;
    }
    Ok(())
}

/// Ensures that the store has the QEMU binary that made a recording, because no other binary can replay that
/// recording. Each emulator version is uploaded only once.
///
/// The store keeps an emulator as one or more recordings without events. Returns their ids, or `None` if
/// `manifest` describes a run of the built-in machine or is itself a stored emulator.
#[boxed]
pub async fn store_emulator(
    store: &StoreClient,
    builds: &[QemuBuild],
    manifest: &Manifest,
) -> Result<Option<Vec<RecordingId>>> {
    if manifest.qemu().is_none() || manifest.is_stored_emulator() {
        return Ok(None);
    }
    uploaded::ensure_stored(store, builds, &manifest.build).await.map(Some)
}
