//! Recordings by name, label, state and age: in memory, so that who looks for one need not read them all.
//!
//! Made from the rows and the manifests at the first question, and brought up to date from the rows that
//! have changed since. A manifest that changes lies elsewhere then. The work is done on a thread for it, and to its
//! end, also if whoever asked goes away.

use crate::catalog::Catalog;
use crate::error::Error;
use crate::journal::{Location, Segments};
use crate::mend::Reader;
use crate::schema::{Key, RecordingRow, RecordingState, decode};
use heddle_proto::{RecordingId, v1, wire};
use parking_lot::Mutex;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Shorter beginnings of an id are not taken for one.
const ID_DIGITS_MIN: usize = 4;
/// More rows than a reply ever holds.
const LISTED_MAX: usize = 64 << 10;

/// Which recordings there are. Clones share it.
#[derive(Clone, Default)]
pub struct Directory(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    is_made: bool,
    all: BTreeMap<RecordingId, Entry>,
    by_name: BTreeMap<String, BTreeSet<RecordingId>>,
    by_age: BTreeSet<(u64, RecordingId)>,
    open: BTreeSet<RecordingId>,
    /// Those whose manifests can't be read: they may have any name.
    nameless: BTreeSet<RecordingId>,
    /// Those whose blocks are not all let go yet.
    deleted: BTreeSet<(RecordingId, u32)>,
}

struct Entry {
    shard: u32,
    state: RecordingState,
    manifest: Location,
    about: About,
}

/// What is looked for in a manifest.
#[derive(Default, Deserialize)]
struct About {
    name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    created_unix_ms: u64,
}

impl Directory {
    /// The recordings that are asked for, behind `after`, each with its shard, in the order of their ids.
    pub(crate) async fn find(
        &self,
        reader: &Reader,
        request: v1::ListRequest,
        after: Option<RecordingId>,
    ) -> Result<Vec<(RecordingId, u32)>, Error> {
        self.with(reader, move |known| known.find(&request, after)).await
    }

    /// The recordings whose deletion is not finished, each with its shard.
    pub(crate) async fn deleted(&self, reader: &Reader) -> Result<BTreeSet<(RecordingId, u32)>, Error> {
        self.with(reader, |known| known.deleted.clone()).await
    }

    /// Looks at what is up to date.
    async fn with<T: Send + 'static>(
        &self,
        reader: &Reader,
        look: impl FnOnce(&Known) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (known, catalog, segments) = (self.0.clone(), reader.catalog.clone(), reader.segments.clone());
        let looked = tokio::task::spawn_blocking(move || {
            let mut known = known.lock();
            known.update(&catalog, &segments)?;
            Ok(look(&known))
        });
        looked.await.map_err(|_| Error::Stopped)?
    }
}

impl Known {
    fn update(&mut self, catalog: &Catalog, segments: &Segments) -> Result<(), Error> {
        // Asked first: what changes while all are read is looked at again.
        let changed = catalog.take_changed_recordings();
        if self.is_made {
            for (shard, id) in changed {
                self.take(segments, shard, id, catalog.get(&Key::recording(shard, id))?);
            }
            return Ok(());
        }
        let mut rows = vec![];
        catalog.visit_kinds(b"r", |key, value| {
            rows.push((Key::group_of(key), Key::id_of(key), decode::<RecordingRow>(key, value)?));
            Ok(())
        })?;
        // In the order in which they lie on the disk.
        rows.sort_unstable_by_key(|(_, _, row)| (row.manifest.segment, row.manifest.offset));
        for (shard, id, row) in rows {
            self.take(segments, shard, id, Some(row));
        }
        self.is_made = true;
        Ok(())
    }

    fn find(&self, request: &v1::ListRequest, after: Option<RecordingId>) -> Vec<(RecordingId, u32)> {
        let is_wanted = |id: &RecordingId| {
            let entry = self.all.get(id)?;
            let labels = &entry.about.labels;
            // Who can't be read may have them.
            let has_labels = self.nameless.contains(id)
                || request.labels.iter().all(|(key, value)| labels.get(key) == Some(value));
            let is_in_state = request.state.is_empty() || request.state == word(entry.state);
            (has_labels && is_in_state).then_some((*id, entry.shard))
        };
        let is_behind = |id: &RecordingId| after.is_none_or(|after| *id > after);
        let mut found: Vec<(RecordingId, u32)> = if !request.name.is_empty() {
            self.named(&request.name).iter().filter_map(is_wanted).collect()
        } else if request.state == wire::RecordingState::Recording.as_str() {
            self.open.iter().filter_map(is_wanted).collect()
        } else if request.newest > 0 {
            let newest_first = self.by_age.iter().rev().map(|(_, id)| id);
            newest_first.filter_map(is_wanted).take(request.newest as usize).collect()
        } else {
            let behind = self.all.range(after.unwrap_or_default()..).map(|(id, _)| id);
            return behind.filter(|id| is_behind(id)).filter_map(is_wanted).take(LISTED_MAX).collect();
        };
        found.retain(|(id, _)| is_behind(id));
        found.sort_unstable();
        found
    }

    fn take(&mut self, segments: &Segments, shard: u32, id: RecordingId, row: Option<RecordingRow>) {
        if row.as_ref().is_some_and(|row| row.state == RecordingState::Deleted) {
            self.deleted.insert((id, shard));
        } else {
            self.deleted.remove(&(id, shard));
        }
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            // An id that is used again may be on another shard.
            if self.all.get(&id).is_some_and(|entry| entry.shard == shard) {
                self.forget(id);
            }
            return;
        };
        let is_same = |entry: &Entry| (entry.shard, entry.manifest) == (shard, row.manifest);
        if let Some(entry) = self.all.get_mut(&id).filter(|entry| is_same(entry)) {
            entry.state = row.state;
            if row.state != RecordingState::Recording {
                self.open.remove(&id);
            }
            return;
        }
        self.forget(id);
        // What has rotted here is mended by who reads it, and then lies elsewhere.
        let manifest = segments.read(row.manifest).ok();
        let about = manifest.and_then(|bytes| serde_json::from_slice::<About>(&bytes).ok());
        match &about {
            Some(about) => drop(self.by_name.entry(about.name.clone()).or_default().insert(id)),
            None => drop(self.nameless.insert(id)),
        }
        let about = about.unwrap_or_default();
        self.by_age.insert((about.created_unix_ms, id));
        if row.state == RecordingState::Recording {
            self.open.insert(id);
        }
        self.all.insert(id, Entry { shard, state: row.state, manifest: row.manifest, about });
    }

    fn forget(&mut self, id: RecordingId) {
        let Some(Entry { about, .. }) = self.all.remove(&id) else { return };
        if let Some(of_name) = self.by_name.get_mut(&about.name) {
            of_name.remove(&id);
            if of_name.is_empty() {
                self.by_name.remove(&about.name);
            }
        }
        self.by_age.remove(&(about.created_unix_ms, id));
        self.open.remove(&id);
        self.nameless.remove(&id);
    }

    /// Those of a name, those whose ids begin with it, and those that may have it.
    fn named(&self, name: &str) -> BTreeSet<RecordingId> {
        let mut found = self.by_name.get(name).cloned().unwrap_or_default();
        found.extend(&self.nameless);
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

/// A state as it is told.
pub(crate) fn word(state: RecordingState) -> String {
    match state {
        RecordingState::Recording => wire::RecordingState::Recording,
        RecordingState::Sealed => wire::RecordingState::Sealed,
        RecordingState::Cut => wire::RecordingState::Cut,
        RecordingState::Deleted => wire::RecordingState::Deleted,
    }
    .into()
}
