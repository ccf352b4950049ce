//! Stores the console index in the coordinator's rows, and deletes it with its recording.
//!
//! `console/ID/FROM-TO` holds one piece. `console-of/ID` marks a recording that has pieces, so that the sweep does not
//! have to read them.

use crate::service::commits::Commits;
use crate::service::rolling_scan::RollingScan;
use crate::service::store_unavailable;
use heddle_proto::manifest::Manifest;
use heddle_proto::query::console::{ConsolePiece, PIECE_BYTES_MAX};
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::HashSet;
use tonic::Status;

const MARKER_PREFIX: &str = "console-of/";
/// The amount of text above which a node searches a console instead, so that the coordinator's memory is bounded.
const SEARCHED_BYTES_MAX: usize = 2 << 20;
/// The number of pieces that the coordinator remembers. At this limit it forgets all of them.
const REMEMBERED_MAX: usize = 200_000;

fn pieces_prefix(id: impl std::fmt::Display) -> String {
    format!("console/{id}/")
}

/// The console output of the recordings that nodes have replayed.
pub(in crate::service) struct ConsoleIndex {
    store: StoreClient,
    commits: Commits,
    /// The hashes of the pieces that this coordinator has written, so that repeated replays cause no writes.
    indexed: Mutex<HashSet<(RecordingId, Hash)>>,
    sweep: RollingScan,
}

impl ConsoleIndex {
    pub(in crate::service) fn new(store: StoreClient, commits: Commits) -> ConsoleIndex {
        ConsoleIndex { store, commits, indexed: Mutex::default(), sweep: RollingScan::default() }
    }

    /// Queues the write of a piece. Does not wait for it, because a lost piece only makes a search replay the recording.
    pub(super) fn store_piece(&self, request: v1::IndexConsoleRequest) -> Result<(), Status> {
        let v1::IndexConsoleRequest { recording, from_icount, to_icount, piece } = request;
        let id = RecordingId::from_slice(&recording)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if piece.len() > PIECE_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "a piece of the console index has at most {PIECE_BYTES_MAX} bytes"
            )));
        }
        self.commits.can_write()?;
        let mut indexed = self.indexed.lock();
        if indexed.len() >= REMEMBERED_MAX {
            indexed.clear();
        }
        if indexed.insert((id, Hash::of(&piece))) {
            let key = format!("{}{from_icount:020}-{to_icount:020}", pieces_prefix(id));
            self.commits
                .add_encoded([(format!("{MARKER_PREFIX}{id}"), vec![1]), (key, piece.into())].into_iter());
        }
        Ok(())
    }

    /// Returns the whole console output of a recording, if the index has it.
    pub(super) async fn console(
        &self,
        row: &v1::RecordingRow,
        manifest: &Manifest,
    ) -> Result<Option<ConsolePiece>, Status> {
        let rows = self.store.meta_scan(&pieces_prefix(manifest.id)).await.map_err(store_unavailable)?;
        let first = manifest.first_icount(&row.snapshots);
        let mut pieces = vec![];
        let mut from = first;
        let mut bytes = 0;
        while bytes <= SEARCHED_BYTES_MAX {
            // Replays with different spans leave pieces that overlap. The last row for a start has the longest piece.
            let start = format!("{}{from:020}-", pieces_prefix(manifest.id));
            let candidates = rows.iter().rev().filter(|stored| stored.key.starts_with(&start));
            let follows = |piece: &ConsolePiece| {
                piece.end == row.committed_icount && (piece.is_last || piece.to > from)
            };
            let Some(piece) =
                candidates.filter_map(|stored| ConsolePiece::decode(&stored.value)).find(follows)
            else {
                break;
            };
            let is_last = piece.is_last;
            from = piece.to;
            bytes += piece.text.len();
            pieces.push(piece);
            if is_last {
                return Ok(ConsolePiece::join(&pieces, first, row.committed_icount));
            }
        }
        Ok(None)
    }

    /// Deletes the console output of the recordings that the store no longer has.
    pub(in crate::service) async fn sweep(&self) -> Result<(), Status> {
        let recording_of = |marker: &v1::MetaRow| marker.key[MARKER_PREFIX.len()..].parse().ok();
        for marker in self.sweep.orphans(&self.store, MARKER_PREFIX, recording_of).await? {
            let prefix = pieces_prefix(&marker[MARKER_PREFIX.len()..]);
            let pieces = self.store.meta_scan(&prefix).await.map_err(store_unavailable)?;
            self.indexed.lock().clear();
            let keys = pieces.into_iter().map(|row| row.key).chain([marker]);
            self.commits.written(self.commits.delete(keys)).await?;
        }
        Ok(())
    }
}
