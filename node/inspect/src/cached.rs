//! Finds the place of a result in the [cache](crate::cache).
//!
//! A key covers everything on which a result depends, so entries are never invalidated. The cache checks no
//! permissions: only a caller that may read a recording can get the [`Execution`] that a key needs.

use crate::cache::Group;
use crate::execution::Execution;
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
pub(crate) fn group_of_execution(execution: &Execution, purpose: impl Debug) -> Option<Group> {
    let Execution { row, manifest, .. } = execution;
    let cache = execution.cache.as_ref().filter(|_| row.state != RecordingState::Recording)?;
    // An id alone proves nothing, because an imported file can have any.
    let contents = (&manifest.build, &manifest.emulator, &row.last_chunk, row.committed_events, &row.state);
    // The symbols of a kernel come from the last snapshot.
    let last_snapshot = row.snapshots.iter().max_by_key(|snapshot| snapshot.icount).map(|last| &last.root);
    let key = (
        PROGRAM.as_ref()?,
        execution.replayer.settings(),
        contents,
        execution.first_icount(),
        last_snapshot,
        purpose,
    );
    Some(cache.group(manifest.id, Hash::of(format!("{key:?}").as_bytes())))
}

/// Like [`group_of_execution`], for results that also depend on the symbol files and the QEMU build in use.
pub(crate) async fn group(execution: &Execution, purpose: &str) -> Option<Group> {
    execution.cache.as_ref()?;
    let attached = execution.manifest.labels.get(SymbolFile::LABEL);
    let local = execution.symbol_files.iter().map(|file| (&file.name, file.hash, file.address));
    group_of_execution(
        execution,
        (purpose, attached, Vec::from_iter(local), execution.replayer.emulator_name().await),
    )
}

/// The place of one result. It stores nothing if the result cannot be cached.
pub(crate) struct Entry {
    group: Option<Group>,
    name: String,
}

impl Entry {
    /// Returns the place of the answer to `question` in `group`.
    pub(crate) fn new(group: Option<Group>, question: impl Debug) -> Entry {
        Entry { group, name: Hash::of(format!("{question:?}").as_bytes()).to_string() }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.group.is_some()
    }

    /// Returns the stored value, if `decode` accepts it.
    pub(crate) async fn get<T: Send + 'static>(&self, decode: fn(&[u8]) -> Option<T>) -> Option<T> {
        let group = self.group.clone()?;
        let name = self.name.clone();
        spawn_blocking(move || decode(&group.get(&name)?)).await.ok()?
    }

    /// Stores a value, unless the task has left out a part of a result.
    pub(crate) async fn put(self, value: Vec<u8>, execution: &Execution) {
        if let Some(group) = self.group.filter(|_| execution.is_complete()) {
            let _only_slower = spawn_blocking(move || group.put(&self.name, &value)).await;
        }
    }
}

/// Returns the cached answer to `question`, or else awaits `compute`, which must use `execution`, and caches its result.
pub async fn cached<T: Serialize + DeserializeOwned + Send + 'static>(
    execution: &Execution,
    question: impl Debug,
    compute: impl Future<Output = Result<T>>,
) -> Result<T> {
    let entry = Entry::new(group(execution, "answers").await, question);
    if let Some(known) = entry.get(|json| serde_json::from_slice(json).ok()).await {
        return Ok(known);
    }
    let computed = compute.await?;
    if entry.is_enabled() {
        entry.put(serde_json::to_vec(&computed)?, execution).await;
    }
    Ok(computed)
}
