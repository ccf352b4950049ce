//! Stores and fetches users' QEMU plugins. A plugin is native code, so it is stored, allowed and isolated like an
//! uploaded emulator.

use super::{EMULATOR, UploadedEmulators, pack_executable, remember, stored_copies, unpack};
use crate::delivery::store_empty;
use crate::error::Unsupported;
use crate::files::blocks::{BlockCache, put_image};
use crate::qemu::install::builds::{Package, QemuBuild};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::MANIFEST_VERSION;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_proto::{EmulatorSpec, Hash, Manifest, RecordingId};
use heddle_store::StoreClient;
use std::collections::BTreeMap;

/// The prefix of a plugin's name.
const PREFIX: &str = "plugin-";

/// Stores a plugin as a recording without events, unless the store has it with these labels. Returns that recording.
pub async fn store_plugin(
    store: &StoreClient,
    file_name: &str,
    library: &Bytes,
    mut labels: BTreeMap<String, String>,
) -> Result<RecordingId> {
    let hash = Hash::of(library);
    let name = format!("{PREFIX}{}", hash.short());
    let is_same = |copy: &Manifest| {
        copy.qemu().is_some_and(|spec| matches!(&spec.files[..], [file] if file.hash == hash))
            && labels.iter().all(|(key, value)| copy.labels.get(key) == Some(value))
    };
    if let Some(copy) = stored_copies(store, &name).await?.into_iter().find(is_same) {
        return Ok(copy.id);
    }
    let id = RecordingId(rand::random());
    let spec = QemuSpec {
        version: String::new(),
        program: String::new(),
        package: None,
        machine_type: String::new(),
        arguments: vec![],
        files: vec![put_image(store, id, file_name, library).await?],
        firmware: vec![],
        disks: vec![],
        state: None,
        icount: String::new(),
        roles: RoleSource::Tap,
        memory_bytes: 0,
    };
    labels.insert(EMULATOR.into(), name.clone());
    let manifest = Manifest {
        version: MANIFEST_VERSION,
        id,
        name: name.clone(),
        labels,
        created_unix_ms: unix_ms(),
        build: name,
        emulator: EmulatorSpec::Qemu(spec),
        is_tail: false,
    };
    store_empty(store, &manifest).await.map(|()| id)
}

impl UploadedEmulators {
    /// Sets whether the node runs every plugin. That is safe only if the node's users own its host.
    pub fn with_all_plugins(self, allows_all_plugins: bool) -> UploadedEmulators {
        UploadedEmulators { allows_all_plugins, ..self }
    }

    /// Returns the plugin that the recording `id` stores, if this node may run it.
    pub(crate) async fn plugin(
        &self,
        store: &StoreClient,
        blocks: &BlockCache,
        id: RecordingId,
    ) -> Result<Bytes> {
        let manifest = Manifest::decode(&store.get(id).await?.manifest)?;
        let is_plugin = manifest.labels.get(EMULATOR).is_some_and(|name| name.starts_with(PREFIX));
        let file = manifest.qemu().and_then(|spec| spec.files.first()).filter(|_| is_plugin);
        let file = file.with_context(|| format!("recording {} is not a stored plugin", id.short()))?;
        match &self.allowed {
            _ if self.allows_all_plugins => {}
            Some(allowed) if allowed.selects(|key| manifest.labels.get(key).cloned()) => {}
            Some(allowed) => bail!(Unsupported(format!(
                "the node runs only plugins whose labels match {allowed}; set them with --label"
            ))),
            None => {
                bail!(Unsupported("the node runs no plugins; start a node with --allow-emulators".into()))
            }
        }
        blocks.reading(id).image(file).await.context("cannot fetch the plugin")
    }

    /// Returns a copy of `build` that runs in the namespaces of an uploaded emulator.
    pub(crate) async fn isolated(&self, build: QemuBuild) -> Result<QemuBuild> {
        if build.is_uploaded {
            return Ok(build);
        }
        let installed = build.clone();
        let package = tokio::task::spawn_blocking(move || Package::of(&installed)).await??;
        let key = vec![RecordingId::from_slice(&Hash::of(package.name.as_bytes()).0[..16])?];
        let mut unpacked = self.unpacked.lock().await;
        if let Some(cached) = unpacked.get(&key) {
            return Ok(cached.build.clone());
        }
        let copy = tokio::task::spawn_blocking(move || {
            super::check_namespaces().map_err(|error| Unsupported(format!("{error:#}")))?;
            let packed = pack_executable(&build)?;
            let modules = Vec::from_iter(packed.modules.iter().cloned());
            unpack(&packed.build.name, &packed.spec(vec![]), &modules, &[&packed.tar])
        });
        Ok(remember(&mut unpacked, key, copy.await??))
    }
}
