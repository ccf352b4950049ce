//! Finds the place of a result in the [cache](crate::cache).
//!
//! A key covers everything on which a result depends, so entries are never invalidated. The cache checks no
//! permissions: only a caller that may read a recording can get the [`Recording`] that a key needs.

use crate::backend::Recording;
use crate::builtin::execution::is_jit_disabled;
use crate::cache::Group;
use crate::control::Control;
use anyhow::Result;
use heddle_proto::Hash;
use heddle_proto::query::SymbolFile;
use heddle_proto::wire::RecordingState;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use tokio::task::spawn_blocking;

/// Identifies this program, because another build of Heddle may correct an answer.
static PROGRAM: LazyLock<Option<String>> = LazyLock::new(|| {
    let file = std::fs::metadata("/proc/self/exe").ok()?;
    Some(format!("{} {} {} {}", env!("CARGO_PKG_VERSION"), file.len(), file.mtime(), file.mtime_nsec()))
});

/// Returns the group for results that depend only on the recorded execution and on `purpose`. Returns `None` if there
/// is no cache, or if the recording can still grow.
pub(super) fn group_of_execution(recording: &Recording, purpose: impl Debug) -> Option<Group> {
    let Recording { context, row, manifest } = recording;
    let cache = context.cache.as_ref().filter(|_| row.state != RecordingState::Recording)?;
    // An id alone proves nothing, because an imported file can have any.
    let contents = (&manifest.build, &manifest.emulator, &row.last_chunk, row.committed_events, &row.state);
    // The symbols of a kernel come from the last snapshot.
    let last_snapshot = row.snapshots.iter().max_by_key(|snapshot| snapshot.icount).map(|last| &last.root);
    let key =
        (PROGRAM.as_ref()?, is_jit_disabled(), contents, recording.first_icount(), last_snapshot, purpose);
    Some(cache.group(manifest.id, Hash::of(format!("{key:?}").as_bytes())))
}

/// Like [`group_of_execution`], for results that also depend on the symbol files and the QEMU build in use.
pub(super) async fn group(recording: &Recording, purpose: &str) -> Option<Group> {
    recording.context.cache.as_ref()?;
    let attached = recording.manifest.labels.get(SymbolFile::LABEL);
    let local = recording.context.symbol_files.iter().map(|file| (&file.name, file.hash, file.address));
    group_of_execution(recording, (purpose, attached, Vec::from_iter(local), recording.emulator_name().await))
}

/// The place of one result. It stores nothing if the result cannot be cached.
pub(super) struct Entry {
    group: Option<Group>,
    name: String,
}

impl Entry {
    /// Returns the place of the answer to `question` in `group`.
    pub(super) fn new(group: Option<Group>, question: impl Debug) -> Entry {
        Entry { group, name: Hash::of(format!("{question:?}").as_bytes()).to_string() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.group.is_some()
    }

    /// Returns the stored value, if `decode` accepts it.
    pub(super) async fn get<T: Send + 'static>(&self, decode: fn(&[u8]) -> Option<T>) -> Option<T> {
        let group = self.group.clone()?;
        let name = self.name.clone();
        spawn_blocking(move || decode(&group.get(&name)?)).await.ok()?
    }

    /// Stores a value, unless the task of `control` has left out a part of its result.
    pub(super) async fn put(self, value: Vec<u8>, control: &Control) {
        if let Some(group) = self.group.filter(|_| control.is_complete()) {
            let _only_slower = spawn_blocking(move || group.put(&self.name, &value)).await;
        }
    }
}

/// Returns the cached answer to `question`, or else awaits `compute`, which must use `control`, and caches its result.
pub async fn cached<T: Serialize + DeserializeOwned + Send + 'static>(
    recording: &Recording,
    question: impl Debug,
    control: &Control,
    compute: impl Future<Output = Result<T>>,
) -> Result<T> {
    let entry = Entry::new(group(recording, "answers").await, question);
    if let Some(known) = entry.get(|json| serde_json::from_slice(json).ok()).await {
        return Ok(known);
    }
    let computed = compute.await?;
    if entry.is_enabled() {
        entry.put(serde_json::to_vec(&computed)?, control).await;
    }
    Ok(computed)
}
