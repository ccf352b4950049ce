//! An in-memory index of recordings by name, label, state and age, so that a search need not read every
//! manifest.
//!
//! The first query builds the index from the catalog and the manifests. Later queries update it from the rows
//! that have changed. A changed manifest is detected by its new location. Updates run on a blocking thread,
//! and complete even if the client cancels its request.

use crate::error::Error;
use crate::journal::{Location, Segments};
use crate::repair::reader::Reader;
use crate::state::catalog::Catalog;
use crate::state::schema::{Key, RecordingRow, RecordingState, decode};
use heddle_proto::trash::is_in_trash;
use heddle_proto::{RecordingId, v1, wire};
use heddle_store::wire::TrashScope;
use parking_lot::Mutex;
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// The minimum number of hex digits for a name to be treated as a prefix of a recording id.
const ID_DIGITS_MIN: usize = 4;
/// The maximum number of results of an unfiltered search. This is more than fits in one reply.
const LISTED_MAX: usize = 64 << 10;
/// The largest number of recordings for which a label counts as rare. A search for common labels visits all recordings
/// until it has found enough.
const RARE_MAX: usize = 256;

/// A shared handle to the index of recordings.
#[derive(Clone, Default)]
pub struct NameIndex(Arc<Mutex<Index>>);

#[derive(Default)]
struct Index {
    is_built: bool,
    all: BTreeMap<RecordingId, Entry>,
    by_name: BTreeMap<String, BTreeSet<RecordingId>>,
    by_age: BTreeSet<(u64, RecordingId)>,
    /// An element for each label of each recording, with the label's hash.
    by_label: BTreeSet<(u64, RecordingId)>,
    open: BTreeSet<RecordingId>,
    trash: BTreeSet<RecordingId>,
    /// The recordings whose manifests cannot be read. They match any name and any labels.
    unreadable: BTreeSet<RecordingId>,
    /// The id and shard of each deleted recording whose blocks have not all been released.
    deleted: BTreeSet<(RecordingId, u32)>,
}

struct Entry {
    shard: u32,
    state: RecordingState,
    manifest: Location,
    fields: ManifestFields,
}

/// The fields of a manifest that are indexed.
#[derive(Default, Deserialize)]
struct ManifestFields {
    name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    created_unix_ms: u64,
}

impl NameIndex {
    /// Returns the id and shard of each matching recording with an id greater than `after`, ordered by id.
    pub(crate) async fn find(
        &self,
        reader: &Reader,
        request: v1::ListRequest,
        scope: TrashScope,
        after: Option<RecordingId>,
    ) -> Result<Vec<(RecordingId, u32)>, Error> {
        self.with(reader, move |index| index.find(&request, scope, after)).await
    }

    /// Returns the id and shard of each recording whose deletion is unfinished.
    pub(crate) async fn deleted(&self, reader: &Reader) -> Result<BTreeSet<(RecordingId, u32)>, Error> {
        self.with(reader, |index| index.deleted.clone()).await
    }

    /// Updates the index, and then runs `query` on it.
    async fn with<T: Send + 'static>(
        &self,
        reader: &Reader,
        query: impl FnOnce(&Index) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let index = self.0.clone();
        let catalog = reader.catalog.clone();
        let segments = reader.segments.clone();
        let task = tokio::task::spawn_blocking(move || {
            let mut index = index.lock();
            index.update(&catalog, &segments)?;
            Ok(query(&index))
        });
        task.await.map_err(|_| Error::Stopped)?
    }
}

impl Index {
    fn update(&mut self, catalog: &Catalog, segments: &Segments) -> Result<(), Error> {
        // Take the list of changed recordings before scanning the catalog. A recording that changes during
        // the scan is then still listed for the next update.
        let changed = catalog.take_changed_recordings();
        if self.is_built {
            for (shard, id) in changed {
                self.update_recording(segments, shard, id, catalog.get(&Key::recording(shard, id))?);
            }
            return Ok(());
        }
        let mut rows = vec![];
        catalog.visit_kinds(b"r", |key, value| {
            rows.push((Key::group_of(key), Key::id_of(key), decode::<RecordingRow>(key, value)?));
            Ok(())
        })?;
        // Read the manifests in the order in which they are stored on disk.
        rows.sort_unstable_by_key(|(_, _, row)| (row.manifest.segment, row.manifest.offset));
        for (shard, id, row) in rows {
            self.update_recording(segments, shard, id, Some(row));
        }
        self.is_built = true;
        Ok(())
    }

    fn find(
        &self,
        request: &v1::ListRequest,
        scope: TrashScope,
        after: Option<RecordingId>,
    ) -> Vec<(RecordingId, u32)> {
        let is_wanted = |id: &RecordingId| {
            let entry = self.all.get(id)?;
            let labels = &entry.fields.labels;
            // A recording with an unreadable manifest might have the labels, so include it.
            let has_labels = self.unreadable.contains(id)
                || request.labels.iter().all(|(key, value)| labels.get(key) == Some(value));
            let is_in_state = request.state.is_empty() || request.state == state_name(entry.state);
            // A restore opens a recording with its mark. The coordinator must see it, in case the restore is abandoned.
            let is_in_scope =
                scope.covers(self.trash.contains(id) && entry.state != RecordingState::Recording);
            (has_labels && is_in_state && is_in_scope).then_some((*id, entry.shard))
        };
        let is_after = |id: &RecordingId| after.is_none_or(|after| *id > after);
        let mut found: Vec<(RecordingId, u32)> = if !request.name.is_empty() {
            self.named(&request.name).iter().filter_map(is_wanted).collect()
        } else if request.state == wire::RecordingState::Recording.as_str() {
            self.open.iter().filter_map(is_wanted).collect()
        } else if let Some(candidates) = self.with_rare_label(request) {
            let mut found = Vec::from_iter(candidates.iter().filter_map(is_wanted));
            if request.newest > 0 {
                found.sort_by_key(|(id, _)| Reverse((self.all[id].fields.created_unix_ms, *id)));
                found.truncate(request.newest as usize);
            }
            found
        } else if request.newest > 0 {
            let newest_first = self.by_age.iter().rev().map(|(_, id)| id);
            newest_first.filter_map(is_wanted).take(request.newest as usize).collect()
        } else if scope == TrashScope::Only {
            let remaining = self.trash.range(after.unwrap_or_default()..);
            return remaining.filter(|id| is_after(id)).filter_map(is_wanted).take(LISTED_MAX).collect();
        } else {
            let remaining = self.all.range(after.unwrap_or_default()..).map(|(id, _)| id);
            return remaining.filter(|id| is_after(id)).filter_map(is_wanted).take(LISTED_MAX).collect();
        };
        found.retain(|(id, _)| is_after(id));
        found.sort_unstable();
        found
    }

    fn update_recording(
        &mut self,
        segments: &Segments,
        shard: u32,
        id: RecordingId,
        row: Option<RecordingRow>,
    ) {
        if row.as_ref().is_some_and(|row| row.state == RecordingState::Deleted) {
            self.deleted.insert((id, shard));
        } else {
            self.deleted.remove(&(id, shard));
        }
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            // Remove the index entry only if it belongs to this shard, because a new recording on another
            // shard may have reused the id.
            if self.all.get(&id).is_some_and(|entry| entry.shard == shard) {
                self.forget(id);
            }
            return;
        };
        let is_same = |entry: &Entry| (entry.shard, entry.manifest) == (shard, row.manifest);
        if let Some(entry) = self.all.get_mut(&id).filter(|entry| is_same(entry)) {
            entry.state = row.state;
            match row.state {
                RecordingState::Recording => self.open.insert(id),
                _ => self.open.remove(&id),
            };
            return;
        }
        self.forget(id);
        // If the manifest is corrupt, the next request that reads it repairs it. The repair stores the
        // manifest at a new location, which causes it to be indexed again.
        let manifest = segments.read(row.manifest).ok();
        let fields = manifest.and_then(|bytes| serde_json::from_slice::<ManifestFields>(&bytes).ok());
        match &fields {
            Some(fields) => drop(self.by_name.entry(fields.name.clone()).or_default().insert(id)),
            None => drop(self.unreadable.insert(id)),
        }
        let fields = fields.unwrap_or_default();
        self.by_age.insert((fields.created_unix_ms, id));
        self.by_label.extend(fields.labels.iter().map(|label| (label_hash(label), id)));
        if row.state == RecordingState::Recording {
            self.open.insert(id);
        }
        if is_in_trash(&fields.labels) {
            self.trash.insert(id);
        }
        self.all.insert(id, Entry { shard, state: row.state, manifest: row.manifest, fields });
    }

    fn forget(&mut self, id: RecordingId) {
        let Some(Entry { fields, .. }) = self.all.remove(&id) else { return };
        if let Some(same_name) = self.by_name.get_mut(&fields.name) {
            same_name.remove(&id);
            if same_name.is_empty() {
                self.by_name.remove(&fields.name);
            }
        }
        self.by_age.remove(&(fields.created_unix_ms, id));
        for label in &fields.labels {
            self.by_label.remove(&(label_hash(label), id));
        }
        self.open.remove(&id);
        self.trash.remove(&id);
        self.unreadable.remove(&id);
    }

    /// Returns the recordings that may have all labels of a request, or `None` unless one of the labels is rare.
    fn with_rare_label(&self, request: &v1::ListRequest) -> Option<BTreeSet<RecordingId>> {
        request.labels.iter().map(label_hash).find_map(|hash| {
            let labelled =
                self.by_label.range((hash, RecordingId::default())..).take_while(|(other, _)| *other == hash);
            let is_rare = labelled.clone().nth(RARE_MAX).is_none();
            is_rare.then(|| labelled.map(|(_, id)| id).chain(&self.unreadable).copied().collect())
        })
    }

    /// Returns the recordings that have this name, have an id that starts with it, or are unreadable.
    fn named(&self, name: &str) -> BTreeSet<RecordingId> {
        let mut found = self.by_name.get(name).cloned().unwrap_or_default();
        found.extend(&self.unreadable);
        let is_hex =
            name.len() >= ID_DIGITS_MIN && name.len() <= 32 && name.bytes().all(|b| b.is_ascii_hexdigit());
        if is_hex {
            let bound = |fill: &str| {
                let digits = format!("{name}{}", fill.repeat(32 - name.len()));
                u128::from_str_radix(&digits, 16)
                    .map_or(RecordingId::default(), |n| RecordingId(n.to_be_bytes()))
            };
            found.extend(self.all.range(bound("0")..=bound("f")).map(|(id, _)| *id));
        }
        found
    }
}

fn label_hash(label: (&String, &String)) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(label)
}

/// Returns the name of a recording state in the gRPC API.
pub(crate) fn state_name(state: RecordingState) -> String {
    match state {
        RecordingState::Recording => wire::RecordingState::Recording,
        RecordingState::Sealed => wire::RecordingState::Sealed,
        RecordingState::Truncated => wire::RecordingState::Cut,
        RecordingState::Deleted => wire::RecordingState::Deleted,
    }
    .into()
}
