//! Reads the row and the manifest of a recording, and converts them to their gRPC form.

use crate::repair::reader::Reader;
use crate::service::internal;
use crate::state::catalog::Catalog;
use crate::state::schema::{ArchivedRow, Key, RecordingRow, RecordingState};
use bytes::Bytes;
use heddle_proto::{RecordingId, v1, wire};
use tonic::Status;

pub(crate) fn recording_row(catalog: &Catalog, shard: u32, id: RecordingId) -> Result<RecordingRow, Status> {
    let row = catalog.get::<RecordingRow>(&Key::recording(shard, id)).map_err(internal)?;
    row.filter(|row| row.state != RecordingState::Deleted)
        .ok_or_else(|| Status::not_found(format!("no recording {id}")))
}

/// Returns the gRPC description of a recording, with an empty manifest.
pub(crate) fn describe(
    catalog: &Catalog,
    shard: u32,
    id: RecordingId,
    row: RecordingRow,
) -> Result<v1::RecordingRow, Status> {
    let snapshots = catalog.snapshots(shard, id).map_err(internal)?;
    Ok(v1::RecordingRow {
        recording: id.to_vec().into(),
        manifest: Bytes::new(),
        state: state_name(row.state),
        committed_events: row.chain.events,
        committed_icount: row.chain.icount,
        chunks: row.chain.chunks,
        bytes_stored: row.chain.bytes_stored,
        bytes_raw: row.chain.bytes_raw,
        epoch: row.epoch,
        snapshots: snapshots.iter().map(v1::SnapshotRow::from).collect(),
        last_chunk: row.chain.last_chunk.to_vec().into(),
        rewritten_from: row.rewritten_from.to_vec().into(),
        counts: row.chain.counts,
        archived: archived_row(catalog, shard, id)?,
    })
}

pub(crate) fn archived_row(
    catalog: &Catalog,
    shard: u32,
    id: RecordingId,
) -> Result<Option<v1::ArchivedRow>, Status> {
    let row = catalog.get::<ArchivedRow>(&Key::archived(shard, id)).map_err(internal)?;
    Ok(row.map(|row| v1::ArchivedRow {
        generation: row.generation,
        revision: row.revision.to_vec().into(),
        unix_ms: row.unix_ms,
        bytes: row.bytes,
        shelved: row.is_evicted,
    }))
}

pub(crate) async fn read_manifest(
    reader: &Reader,
    shard: u32,
    id: RecordingId,
    row: &RecordingRow,
) -> Result<Bytes, Status> {
    reader.read(&Key::recording(shard, id).0, row.manifest).await.map_err(internal)
}

/// Returns the name of a recording state in the gRPC API.
fn state_name(state: RecordingState) -> String {
    match state {
        RecordingState::Recording => wire::RecordingState::Recording,
        RecordingState::Sealed => wire::RecordingState::Sealed,
        RecordingState::Truncated => wire::RecordingState::Cut,
        RecordingState::Deleted => wire::RecordingState::Deleted,
    }
    .into()
}
