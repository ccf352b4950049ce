//! Builds the views of recordings, and adds the coordinator's notes about their replays.

use crate::catalog::archive::readable_error;
use crate::cluster::Cluster;
use crate::exit::is_denied;
use anyhow::Result;
use heddle_archive::format::is_current;
use heddle_coordinator_client::Recording;
use heddle_proto::RecordingId;
use heddle_proto::archive::{DAMAGED_NOTES, Damaged};
use heddle_proto::report::LastReplay;
use heddle_proto::verification::VerificationNote;
use heddle_proto::view::RecordingView;
use heddle_proto::wire::notes;
use serde::de::DeserializeOwned;
use std::collections::HashMap;

/// The maximum number of recordings to look up one by one. For more recordings, one request fetches all of them.
const LOOKUPS_MAX: usize = 32;
/// The same limit if the notes of all recordings need more than one request.
pub(super) const LOOKUPS_IN_LARGE_CLUSTER_MAX: usize = 4096;

/// Each recording's most recent replay, most recent matching replay, verification and damage.
pub struct ReplayResults<'a> {
    cluster: &'a Cluster,
    replays: Notes<LastReplay>,
    matches: Notes<LastReplay>,
    verifications: Notes<VerificationNote>,
    damage: Notes<Damaged>,
}

/// The notes under one key prefix that have been read so far.
struct Notes<T> {
    prefix: &'static str,
    by_recording: HashMap<RecordingId, T>,
    has_all: bool,
}

/// Returns the view of a recording, without replay results.
pub fn recording_view(recording: &Recording) -> RecordingView {
    RecordingView::new(&recording.row, &recording.manifest, is_current(&recording.row))
}

/// Returns the views of `recordings`, and fetches their replay results if `with_results` is true.
pub async fn recording_views(
    cluster: &Cluster,
    recordings: &[Recording],
    with_results: bool,
) -> Result<Vec<RecordingView>> {
    let mut views: Vec<RecordingView> = recordings.iter().map(recording_view).collect();
    if with_results {
        ReplayResults::new(cluster).add_to(&mut views).await?;
    }
    Ok(views)
}

impl<'a> ReplayResults<'a> {
    /// Creates a reader, which sends no request until it is used.
    pub fn new(cluster: &'a Cluster) -> Self {
        ReplayResults {
            cluster,
            replays: Notes::new(notes::LAST_REPLAY),
            matches: Notes::new(notes::LAST_MATCH),
            verifications: Notes::new(notes::VERIFIED),
            damage: Notes::new(DAMAGED_NOTES),
        }
    }

    /// Adds the results to `views`. A caller may pass one page after another.
    pub async fn add_to(&mut self, views: &mut [RecordingView]) -> Result<()> {
        let (replays, matches, verifications, damage) = tokio::join!(
            self.replays.read(self.cluster, views),
            self.matches.read(self.cluster, views),
            self.verifications.read(self.cluster, views),
            self.damage.read(self.cluster, views),
        );
        replays.and(matches)?;
        // A coordinator of release 0.5.0 has no such notes, and denies unknown prefixes to a label-scoped user.
        for read in [verifications, damage] {
            read.or_else(|error| if is_denied(&error) { Ok(()) } else { Err(error) })?;
        }
        for view in views {
            let id = view.id;
            view.set_replay_results(self.replays.get(id), self.matches.get(id), self.verifications.get(id));
            view.archive_damage = self.damage.get(id).map(|note| note.reason.clone());
        }
        Ok(())
    }
}

impl<T: DeserializeOwned> Notes<T> {
    fn new(prefix: &'static str) -> Self {
        Notes { prefix, by_recording: HashMap::new(), has_all: false }
    }

    fn get(&self, id: RecordingId) -> Option<&T> {
        self.by_recording.get(&id)
    }

    /// Reads the notes of the recordings in `views`, or those of all recordings if that is faster.
    async fn read(&mut self, cluster: &Cluster, views: &[RecordingView]) -> Result<()> {
        if self.has_all {
            return Ok(());
        }
        let catalog = cluster.catalog();
        let prefix = self.prefix;
        // In a large cluster, looking more recordings up is still faster than reading all notes.
        let reads_all = views.len() > LOOKUPS_IN_LARGE_CLUSTER_MAX
            || views.len() > LOOKUPS_MAX && !catalog.has_many_notes(prefix).await.map_err(readable_error)?;
        let prefixes = if reads_all {
            vec![prefix.into()]
        } else {
            Vec::from_iter(views.iter().map(|view| format!("{prefix}{}", view.id)))
        };
        for key in prefixes {
            let notes = catalog.notes(&key).await.map_err(readable_error)?;
            self.by_recording.extend(notes.into_iter().filter_map(|note| {
                Some((
                    note.key.strip_prefix(prefix)?.parse().ok()?,
                    serde_json::from_slice(&note.value).ok()?,
                ))
            }));
        }
        self.has_all = reads_all;
        Ok(())
    }
}
