//! Stores the files of a QEMU guest, and builds the manifest of its recording.

use crate::delivery::store_empty;
use crate::files::blocks::put_image;
use crate::files::disk_image::DiskImage;
use crate::files::input_file;
use crate::qemu::install::builds::Package;
use crate::qemu::install::firmware;
use crate::qemu::install::wrapper::with_wrapper_mark;
use crate::qemu::process::device_log::with_mark_for;
use crate::qemu::process::heap::with_zeroed_slack;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::record::{Planned, QemuRequest};
use crate::qemu::snapshot::qcow2::{Qcow2, is_qcow2};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::{Image, MANIFEST_VERSION};
use heddle_proto::qemu::{QemuDisk, QemuSpec};
use heddle_proto::run::TEMPLATE;
use heddle_proto::{EmulatorSpec, Manifest, RecordingId};
use heddle_qemu::allowlist;
use heddle_qemu::command::{Plan, StateSource, chardevs_to_register};
use heddle_store::StoreClient;
use std::collections::BTreeMap;
use std::path::Path;

/// The error for a guest with a shared folder that a worker node is asked to run.
pub const NO_SHARED_FOLDERS: &str = "a worker node cannot run a guest that has a shared folder, because the folder is not \
                                     stored; run the guest again with `heddle record qemu --repeat N` or `heddle exec`";

/// Uploads the files that the command line refers to, and returns the recording's manifest.
pub(crate) async fn prepare(
    store: &StoreClient,
    planned: &Planned,
    name: Option<String>,
    labels: BTreeMap<String, String>,
) -> Result<Manifest> {
    let Planned { build, plan, .. } = planned;
    let id = RecordingId(rand::random());
    let files = try_join_all(plan.files.iter().map(|path| store_file(store, id, path))).await?;
    let mut disks = vec![];
    for disk in &plan.disks {
        let contents = DiskImage::open(&disk.path)?;
        let is_qcow2 = is_qcow2(&contents.head()?);
        let format = disk.format.clone().unwrap_or_else(|| if is_qcow2 { "qcow2" } else { "raw" }.into());
        let guest_bytes = match format.as_str() {
            // QEMU pads a partial last sector with zeros.
            "raw" => contents.bytes().next_multiple_of(512),
            "qcow2" => {
                let file = std::fs::File::open(&disk.path)?;
                let image =
                    Qcow2::open(&file).with_context(|| format!("cannot read {}", disk.path.display()))?;
                ensure!(
                    !image.has_backing,
                    "disk {} has a backing file; flatten it with `qemu-img convert`",
                    disk.path.display()
                );
                image.guest_bytes
            }
            other => {
                bail!("disk {} has the unsupported format {other}; use raw or qcow2", disk.path.display())
            }
        };
        let image =
            contents.store(store, id, &disk.path.file_name().unwrap_or_default().to_string_lossy()).await?;
        disks.push(QemuDisk { image, format, guest_bytes });
    }
    let state = match &plan.start_state {
        Some(StateSource::File(path)) => Some(Box::new(store_file(store, id, path).await?)),
        _ => None,
    };
    // An uploaded build is not probed, so a rerun keeps the original's setting.
    let icount = match build.is_uploaded {
        true => plan.icount.clone(),
        false => {
            let has_chardevs = !chardevs_to_register(&plan.arguments).is_empty();
            with_mark_for(build.capabilities(), build.has_symbols, &plan.icount, has_chardevs)
        }
    };
    let installed = Some(build.clone()).filter(|build| !build.is_uploaded);
    let package = tokio::task::spawn_blocking(move || Package::of(&installed?).ok()).await?;
    let mut spec = QemuSpec {
        version: build.recorded_version(),
        program: build.recorded_program(),
        package: package.map(|package| package.name),
        machine_type: build.machine_type(&plan.machine)?,
        arguments: plan.arguments.clone(),
        files,
        firmware: vec![],
        disks,
        state,
        icount: with_wrapper_mark(with_zeroed_slack(&icount)),
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    // Apply the same allowlist as a replay does, so that any node can replay the recording.
    allowlist::check(&spec.arguments)?;
    let probe_build = build.clone();
    let probe_plan = plan.clone();
    let probe_spec = spec.clone();
    let find_firmware = move || {
        firmware::find_loaded(&probe_build, &probe_spec, &probe_plan, || {
            create_scratch(&probe_spec, &probe_plan)
        })
    };
    let firmware = tokio::task::spawn_blocking(find_firmware).await??;
    spec.firmware =
        try_join_all(firmware.iter().map(|(name, bytes)| put_image(store, id, name, bytes))).await?;
    let manifest = Manifest {
        version: MANIFEST_VERSION,
        id,
        name: name.unwrap_or_else(|| format!("qemu-{}", id.short())),
        labels,
        created_unix_ms: unix_ms(),
        build: build.recorded_name().into(),
        emulator: EmulatorSpec::Qemu(spec),
        is_tail: false,
    };
    Ok(Manifest::decode(&manifest.encode())?)
}

pub(super) async fn prepare_request(store: &StoreClient, request: &QemuRequest) -> Result<Manifest> {
    prepare(store, &request.planned, request.name.clone(), request.labels.clone()).await
}

/// Stores a guest's command line and files as a template, which is a recording without events. A worker node
/// can then record the guest from it.
#[boxed]
pub async fn store_guest(store: &StoreClient, request: &QemuRequest) -> Result<RecordingId> {
    let mut manifest = prepare_request(store, request).await?;
    manifest.labels.insert(TEMPLATE.into(), "true".into());
    store_empty(store, &manifest).await?;
    Ok(manifest.id)
}

/// Creates a scratch directory that links to the user's files.
pub(super) fn create_scratch(spec: &QemuSpec, plan: &Plan) -> Result<Scratch> {
    let bases = plan.disks.iter().map(|disk| std::path::absolute(&disk.path));
    let files = plan.files.iter().map(std::path::absolute);
    let bases =
        bases.collect::<Result<Vec<_>, _>>().context("cannot determine the absolute path of a disk")?;
    let files =
        files.collect::<Result<Vec<_>, _>>().context("cannot determine the absolute path of a guest file")?;
    let state = match &plan.start_state {
        Some(StateSource::File(path)) => {
            Some(std::fs::read(path).context("cannot read the initial VM state")?)
        }
        _ => None,
    };
    Scratch::for_recording(spec, files, bases, state.as_deref())
}

async fn store_file(store: &StoreClient, id: RecordingId, path: &Path) -> Result<Image> {
    let owned_path = path.to_path_buf();
    let bytes = Bytes::from(tokio::task::spawn_blocking(move || input_file::read(&owned_path)).await??);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    put_image(store, id, &name, &bytes).await
}
