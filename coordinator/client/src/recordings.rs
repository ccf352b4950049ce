//! Lists recordings and finds them by name or id.

use crate::{Error, Result};
use heddle_proto::trash::is_in_trash;
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use serde_json::Value;

/// The minimum number of hex digits that select a recording by its id. Shorter text is only compared with names.
const ID_PREFIX_MIN: usize = 4;
/// The number of recordings with one name that are read in order to find the newest.
const NEWEST_NAMED: u32 = 16;

/// A recording in the store, with its decoded manifest.
#[derive(Clone)]
pub struct Recording {
    /// The store's row, which has the state, size and snapshots of the recording.
    pub row: v1::RecordingRow,
    /// The manifest, which describes the guest and the emulator.
    pub manifest: Manifest,
}

impl Recording {
    /// Decodes the manifest in a row of the store.
    pub fn from_row(row: v1::RecordingRow) -> Result<Recording> {
        match Manifest::decode(&row.manifest) {
            Ok(manifest) => Ok(Recording { row, manifest }),
            Err(error) => Err(Error::Manifest { id: RecordingId::from_slice(&row.recording)?, error }),
        }
    }

    /// Returns the id of the recording.
    pub fn id(&self) -> RecordingId {
        self.manifest.id
    }

    /// Returns the full name of the emulator build that a user specified. A name that starts with `+`, such
    /// as `+flip:...`, names a fault to inject into the build that made the recording.
    pub fn resolve_build(&self, name: Option<&str>) -> Option<String> {
        let name = name?;
        Some(if name.starts_with('+') { format!("{}{name}", self.manifest.build) } else { name.into() })
    }
}

/// A recording whose manifest cannot be decoded.
pub struct Unreadable {
    /// The id of the recording.
    pub id: RecordingId,
    /// The reason why the manifest cannot be decoded.
    pub error: Error,
    /// Whether the request selects this recording, either by its name or id, or by giving no name at all.
    is_requested: bool,
}

/// The recordings that the store returned for a request.
pub struct Listing {
    /// The readable recordings, oldest first.
    pub recordings: Vec<Recording>,
    /// The recordings with unreadable manifests. Those that match the requested name come first.
    pub unreadable: Vec<Unreadable>,
}

impl Listing {
    /// Lists the recordings that match a request.
    ///
    /// Stores of older releases ignore the filters and return all recordings, so the caller must check the result.
    pub async fn fetch(store: &StoreClient, request: v1::ListRequest) -> Result<Listing> {
        Listing::fetch_in(store, request, TrashScope::Excluded).await
    }

    /// Like [`Listing::fetch`], but `scope` decides about the recordings in the trash.
    pub async fn fetch_in(
        store: &StoreClient,
        request: v1::ListRequest,
        scope: TrashScope,
    ) -> Result<Listing> {
        let name = request.name.clone();
        Listing::from_rows(store.find_in(request, scope).await?, &name, scope)
    }

    /// Decodes the rows that the store returned for a request with this name, which may be empty, and this scope.
    pub fn from_rows(rows: Vec<v1::RecordingRow>, name: &str, scope: TrashScope) -> Result<Listing> {
        let mut recordings = vec![];
        let mut unreadable = vec![];
        for row in rows {
            let id = RecordingId::from_slice(&row.recording)?;
            let manifest = row.manifest.clone();
            match Recording::from_row(row) {
                Ok(recording) if scope.covers(is_in_trash(&recording.manifest.labels)) => {
                    recordings.push(recording)
                }
                // A replica of release 0.6.0 ignores the scope.
                Ok(_) => {}
                Err(error) => {
                    // Read the name from the raw JSON, which works even for a manifest from a newer release.
                    let has_name =
                        || serde_json::from_slice::<Value>(&manifest).is_ok_and(|json| json["name"] == name);
                    let is_requested = name.is_empty() || is_id_prefix(name, id) || has_name();
                    unreadable.push(Unreadable { id, error, is_requested });
                }
            }
        }
        recordings.sort_by_key(|recording| (recording.manifest.created_unix_ms, recording.id()));
        unreadable.sort_by_key(|recording| !recording.is_requested);
        Ok(Listing { recordings, unreadable })
    }

    /// Lists the newest recordings that have `name` as their name, and those that have it as a prefix of their id.
    pub async fn fetch_named(store: &StoreClient, name: &str) -> Result<Listing> {
        Listing::fetch_newest(store, v1::ListRequest { name: name.into(), ..Default::default() }).await
    }

    /// Like [`Listing::fetch`] for a request with a name, but may leave out the older recordings with that name.
    pub async fn fetch_newest(store: &StoreClient, request: v1::ListRequest) -> Result<Listing> {
        let newest =
            Listing::fetch(store, v1::ListRequest { newest: NEWEST_NAMED, ..request.clone() }).await?;
        // The store also counts recordings that it then leaves out, such as those with this value in a label `name`.
        match newest.recordings.iter().any(|recording| recording.manifest.name == request.name) {
            true => Ok(newest),
            false => Listing::fetch(store, request).await,
        }
    }

    /// Returns an error if the request matches only unreadable recordings. If it also matches a readable
    /// recording, returns the listing, so that the caller can still use the readable ones.
    pub fn require_readable(mut self) -> Result<Listing> {
        if self.recordings.is_empty() && self.unreadable.first().is_some_and(|first| first.is_requested) {
            return Err(self.unreadable.swap_remove(0).error);
        }
        Ok(self)
    }

    /// Returns the newest recording with this name. If there is none, returns the oldest recording whose id starts
    /// with `name`.
    pub fn into_named(mut self, name: &str) -> Result<Recording> {
        let by_name = self.recordings.iter().rposition(|recording| recording.manifest.name == name);
        let by_id = || self.recordings.iter().position(|recording| is_id_prefix(name, recording.id()));
        let index = by_name.or_else(by_id).ok_or_else(|| Error::RecordingNotFound(name.into()))?;
        Ok(self.recordings.swap_remove(index))
    }

    /// Returns the id of an unreadable recording whose id starts with `prefix`.
    pub fn unreadable_id(&self, prefix: &str) -> Option<RecordingId> {
        self.unreadable.iter().map(|recording| recording.id).find(|id| is_id_prefix(prefix, *id))
    }
}

/// Returns whether `text` is a prefix of `id` and is long enough to select a recording.
fn is_id_prefix(text: &str, id: RecordingId) -> bool {
    text.len() >= ID_PREFIX_MIN && id.to_string().starts_with(text)
}
